"""Reads a collection with `QdrantClient`."""

import re
from typing import Any

from .._models import Distance, Record, VectorParams
from .._values import SparseVector
from .source import Cursor, Notes, Page, Source, stored_name

_DISTANCES: dict[str, Distance] = {
    "Cosine": "cosine",
    "Dot": "dot",
    "Euclid": "euclidean",
    "Manhattan": "manhattan",
}


class QdrantSource(Source):
    def describe(self) -> None:
        info = self.client.get_collection(self.name).model_dump(mode="json", exclude_none=True)
        config = info["config"]
        vectors = config["params"].get("vectors", {})
        if isinstance(vectors.get("size"), int):
            vectors = {"": vectors}
        for name, params in vectors.items():
            self._add_dense(name, params)
        for name, params in config["params"].get("sparse_vectors", {}).items():
            has_idf = params.get("modifier") == "idf"
            self.schema.vectors[name] = VectorParams(distance="dot", kind="sparse", idf=has_idf)
        for path, index in info["payload_schema"].items():
            self._add_index(path, index)
        if config["params"].get("sharding_method") == "custom":
            self.schema.omit("the shard keys of the points")
        if config.get("strict_mode_config", {}).get("enabled"):
            self.schema.omit("the strict mode")
        if config.get("metadata"):
            self.schema.omit(f"the metadata {sorted(config['metadata'])} of the collection")
        for alias in self.client.get_collection_aliases(self.name).aliases:
            self.schema.omit(f"the alias {alias.alias_name!r}")

    def _add_dense(self, name: str, params: dict[str, Any]) -> None:
        kind = "multi" if "multivector_config" in params else "dense"
        original = params.get("datatype", "float32")
        datatype = "f16" if original in ("float16", "uint8") else "f32"
        distance = _DISTANCES.get(params["distance"])
        self.schema.vectors[name] = VectorParams(params["size"], distance, kind, datatype=datatype)
        if not original.startswith("float"):
            self.schema.notes.append(f"the vector {name!r} has the datatype {datatype} instead of {original}")
        if kind == "multi" and distance == "euclidean":
            self.schema.notes.append(f"the multivector {name!r} ranks by summed distances, not their squares")

    def _add_index(self, path: str, index: dict[str, Any]) -> None:
        path = re.sub(r'\[\d*\]|"', "", path)
        if index["data_type"] == "text":
            params = index.get("params", {})
            language = params.get("stemmer", {}).get("language")
            self.schema.index_words(path, language, params.get("ascii_folding", False))
        else:
            self.schema.index(path, index["data_type"])

    def vector_name(self, name: str) -> str:
        return {"": "default", "default": "q--default"}.get(name) or stored_name(name)

    def count(self) -> int:
        return self.client.count(self.name, exact=True).count

    def read(self, cursor: Cursor, limit: int, notes: Notes) -> Page:
        points, offset = self.client.scroll(self.name, offset=cursor, limit=limit, with_vectors=True)
        return Page([Record(each.id, each.payload or {}, _vectors(each.vector)) for each in points], offset)


def _vectors(vectors: Any) -> dict[str, Any]:
    if not hasattr(vectors, "items"):
        return {"": vectors}
    return {
        name: SparseVector(vector.indices, vector.values) if hasattr(vector, "indices") else vector
        for name, vector in vectors.items()
    }
