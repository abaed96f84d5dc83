"""Reads a collection with a client of Chroma."""

from typing import Any

from .._errors import invalid
from .._models import Distance, Record, VectorParams
from .source import Cursor, Notes, Page, Source

_DISTANCES: dict[str, Distance] = {"cosine": "cosine", "ip": "dot", "l2": "euclidean"}
# A field with values of several types has the first of them.
_FIELDS = {"string": "keyword", "float": "float", "int": "integer", "bool": "bool"}


class ChromaSource(Source):
    def describe(self) -> None:
        self._collection = self.client.get_collection(self.name, embedding_function=None)
        model = self._collection.get_model()
        config = model.configuration_json
        index: dict[str, Any] = config.get("hnsw") or config.get("spann") or {}
        self.schema.vectors["default"] = VectorParams(model.dimension, _DISTANCES.get(index.get("space", "")))
        schema = getattr(model, "serialized_schema", None)
        fields: dict[str, Any] = schema["keys"] if schema else {}
        self._listed_fields = set(fields)
        # Chroma reserves the prefix, so no metadata has it.
        self._names = {part: f"#{part}" if part in fields else part for part in ("document", "uri")}
        for part in self._names.keys() & fields.keys():
            self.schema.notes.append(f"the {part} is the field '#{part}', because the metadata has {part!r}")
        self.schema.index_words(self._names["document"])
        for name, types in sorted(fields.items()):
            indexed = [kind for kind in types if any(each["enabled"] for each in types[kind].values())]
            if indexed and not name.startswith("#"):
                self.schema.index(name, next((_FIELDS[kind] for kind in _FIELDS if kind in indexed), None))
        if config.get("embedding_function"):
            self.schema.omit("the embedding function; compute the vectors in your program")
        if metadata := sorted(name for name in model.metadata or () if not name.startswith("hnsw:")):
            self.schema.omit(f"the metadata {metadata} of the collection")

    def count(self) -> int:
        return self._collection.count()

    def read(self, cursor: Cursor, limit: int, notes: Notes) -> Page:
        offset = int(cursor or 0)
        parts = ["embeddings", "metadatas", "documents", "uris"]
        columns = self._collection.get(offset=offset, limit=limit, include=parts)
        records: list[Record] = []
        for row, key in enumerate(columns["ids"]):
            payload: dict[str, Any] = columns["metadatas"][row] or {}
            if not self._listed_fields.issuperset(payload):
                notes.add("not copied: the indexes of metadata that Chroma's schema does not list", key)
            for part, name in self._names.items():
                if (value := columns[f"{part}s"][row]) is not None:
                    if name in payload:
                        raise invalid(name, f"record {key!r} has a {part} and metadata with this name")
                    payload[name] = value
            records.append(Record(key, payload, {"default": columns["embeddings"][row]}))
        return Page(records, offset + len(records) if records else None)
