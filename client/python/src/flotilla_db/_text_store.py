"""The common part of the stores for LangChain and LlamaIndex.

A record has the field `text` beside the metadata, like those of `ingest`.
"""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from . import stage
from ._client import Client, connect, open
from ._errors import AccessDeniedError, NotFoundError, invalid
from ._filters import F, Filter, FilterLike
from ._hosts import FilePath
from ._models import Hit, Passage, Record
from ._results import is_file
from ._schema import derived_models
from ._values import Vector, normalized_key, to_list

# Contains the metadata with reserved names, and an id that differs from its key, such as an MD5 hash.
_ESCAPED = "_flotilla"
_RESERVED = ("text", _ESCAPED)
_INGEST_STATE = ("ingest", "origin")


@dataclass
class StoredText:
    id: str
    text: str
    metadata: dict[str, Any]
    score: float = 0
    passage: Passage | None = None
    """Set if `text` is only this part of the record."""

    @staticmethod
    def from_record(record: Record) -> "StoredText":
        escaped = record.payload.get(_ESCAPED, {})
        metadata = {name: value for name, value in record.payload.items() if name not in _RESERVED}
        metadata |= {name: escaped[name] for name in _RESERVED if name in escaped}
        if is_file(record) and "ingest" in metadata:
            metadata = {name: value for name, value in metadata.items() if name not in _INGEST_STATE}
        stored = StoredText(escaped.get("id", str(record.key)), record.payload.get("text", ""), metadata)
        if isinstance(record, Hit):
            stored.score = record.score
            best = next(iter(record.passages), None)
            if best and (best.page or best.text.strip() != stored.text.strip()):
                stored.text = best.text
                stored.passage = best
        return stored

    def to_record(self) -> Record:
        escaped = {name: self.metadata[name] for name in _RESERVED if name in self.metadata}
        if normalized_key(self.id) != self.id:
            escaped["id"] = self.id
        return Record(self.id, self.metadata | {"text": self.text} | ({_ESCAPED: escaped} if escaped else {}))

    def position(self) -> dict[str, Any]:
        """Returns the metadata for a citation of the passage."""
        values = {name: getattr(self.passage, name, None) for name in ("line", "page", "heading")}
        return {name: value for name, value in values.items() if value}


def comparison(field: str, operator: str, value: Any) -> Filter:
    """Unlike with `F`, the field `key` is part of the metadata."""
    if operator in ("ne", "nin"):
        return ~comparison(field, "eq" if operator == "ne" else "in", value)
    if operator == "eq":
        return ~F[field].exists() if value is None else Filter({"equal": {"field": field, "value": value}})
    if operator == "in":
        return Filter({"in": {"field": field, "values": to_list(value, f"filter.{field}")}})
    ranges = {"gt": F[field].__gt__, "gte": F[field].__ge__, "lt": F[field].__lt__, "lte": F[field].__le__}
    if operator not in ranges:
        problem = f"the operator must be eq, ne, in, nin, gt, gte, lt or lte, got {operator!r}"
        raise invalid(f"filter.{field}", problem)
    return ranges[operator](value)


class TextStore:
    """Without a model or a template, the collection is missing until a write determines the dimensions."""

    def __init__(
        self, db: Client | FilePath, name: str, model: str | None, fields: Mapping[str, str]
    ) -> None:
        if not isinstance(db, Client):
            db = connect(str(db)) if "://" in str(db) else open(db, models=[model] if model else [])
        self.client = db
        self.collection = db[name]
        self._fields = {"text": "text", **fields}
        self._exists = False
        models: list[str] = []
        with contextlib.suppress(NotFoundError):
            # Creates a missing collection from its template, unless the key may only read.
            with contextlib.suppress(AccessDeniedError):
                self.collection.upsert([])
            models += derived_models(self.collection.info().spec).values()
            self._exists = True
        self.has_model = bool(model or models)
        if model:
            try:
                self._create(embedding=model)
            except AccessDeniedError:
                # A key that may not create collections can still use one with this model.
                if model not in models:
                    raise

    def _create(self, **vector: Any) -> None:
        fields = None if self._exists else self._fields
        name = self.collection.name
        self.collection = self.client.create_collection(name, fields=fields, exist_ok=True, **vector)
        self._exists = True

    def _is_missing(self) -> bool:
        # Another process can have created it.
        self._exists = self._exists or self.collection.name in self.client.collections()
        return not self._exists

    def is_empty(self, field: str) -> Filter:
        """The field has no value, or an empty text. Fields of other types reject a comparison with a text."""
        kind = "text" if self._is_missing() else self.collection.info().spec.fields.get(field, "text")
        is_missing = ~F[field].exists()
        return (
            is_missing | comparison(field, "eq", "") if kind.startswith(("text", "keyword")) else is_missing
        )

    def upsert(self, texts: Sequence[StoredText], vectors: Sequence[Sequence[float]] | None) -> list[str]:
        if vectors is not None and len(vectors) and self._is_missing():
            self._create(dims=len(vectors[0]))
        if texts:
            self.collection.upsert([text.to_record() for text in texts], vectors=vectors)
        return [text.id for text in texts]

    def delete(self, ids: Sequence[str] | None, filter: FilterLike | None) -> None:
        if not self._is_missing():
            records = self.collection.get(ids) if ids and filter is None else ()
            for same_file in map(self._all_parts, records):
                if same_file is not None:
                    self.collection.delete(filter=same_file)
            self.collection.delete(ids, filter=filter)

    def get(self, ids: Sequence[str]) -> list[StoredText]:
        return [] if self._is_missing() else list(map(self._whole_text, self.collection.get(ids)))

    def _whole_text(self, record: Record) -> StoredText:
        stored = StoredText.from_record(record)
        if (same_file := self._all_parts(record)) is not None:
            parts = sorted(self.collection.scan(same_file), key=lambda part: part.payload["origin"]["start"])
            stored.text = "".join(part.payload["text"] for part in parts)
        return stored

    def _all_parts(self, record: Record) -> Filter | None:
        """Returns None unless the record is a part of a long file."""
        if not (is_file(record) and isinstance(record.payload.get("origin"), dict)):
            return None
        return comparison("file", "eq", record.payload["file"]) & F["origin.start"].exists()

    def scan(self, filter: FilterLike) -> list[StoredText]:
        return [] if self._is_missing() else list(map(StoredText.from_record, self.collection.scan(filter)))

    def search(self, query: Vector | str | None, **options: Any) -> list[StoredText]:
        """Returns long texts as their best passages, unless `options` contains `passages`."""
        if self._is_missing():
            return []
        options.setdefault(
            "passages_as_hits", self.has_model and query is not None and "passages" not in options
        )
        return list(map(StoredText.from_record, self.collection.search(query, **options)))

    def search_diverse(
        self, query: Vector | str, filter: FilterLike | None, limit: int, candidates: int, diversity: float
    ) -> list[StoredText]:
        if self._is_missing():
            return []
        diverse = stage.diversify(stage.nearest(query).limit(max(candidates, limit)), diversity).limit(limit)
        hits = self.collection.query(diverse if filter is None else diverse.where(filter))
        return list(map(StoredText.from_record, hits))
