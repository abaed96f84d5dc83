"""Reads a collection with `MilvusClient`."""

import json
import re
from typing import Any

import numpy
from msgspec.structs import replace

from .._models import Distance, Record, VectorParams
from .._typed_columns import shortest_floats
from .._values import SparseVector
from .source import Cursor, Notes, Page, Source, unpack_bits

_DISTANCES: dict[str, Distance] = {"COSINE": "cosine", "IP": "dot", "L2": "euclidean", "HAMMING": "hamming"}
_VECTORS = {
    "FLOAT_VECTOR": VectorParams(),
    "FLOAT16_VECTOR": VectorParams(datatype="f16"),
    "BFLOAT16_VECTOR": VectorParams(),
    "INT8_VECTOR": VectorParams(datatype="i8"),
    "BINARY_VECTOR": VectorParams(datatype="bit"),
    "SPARSE_FLOAT_VECTOR": VectorParams(distance="dot", kind="sparse"),
}
_FIELDS = {
    **dict.fromkeys(["INT8", "INT16", "INT32", "INT64"], "integer"),
    "FLOAT": "float",
    "DOUBLE": "float",
    "BOOL": "bool",
    "VARCHAR": "keyword",
    "TIMESTAMPTZ": "datetime",
}


class MilvusSource(Source):
    _iterator: Any = None
    _last_key: Cursor = None

    def describe(self) -> None:
        description = self.client.describe_collection(self.name)
        self._types: dict[str, str] = {}
        # A Milvus server does not return the vectors of a BM25 function.
        self._bm25_outputs: list[str] = []
        for function in description.get("functions", ()):
            if function["type"].name == "BM25":
                self._bm25_outputs.extend(function["output_field_names"])
            else:
                self.schema.omit(f"the function {function['name']!r}; its stored results are copied")
        for field in description["fields"]:
            self._add_field(field)
        for index in self.client.list_indexes(self.name):
            self._add_index(self.client.describe_index(self.name, index))
        has_partition_key = any(field.get("is_partition_key") for field in description["fields"])
        if not has_partition_key and len(self.client.list_partitions(self.name)) > 1:
            self.schema.omit("the partition names of the records")
        for setting in ("aliases", "properties", "description", "auto_id"):
            if description.get(setting):
                self.schema.omit(f"the setting {setting} = {description[setting]!r}")

    def _add_field(self, field: dict[str, Any]) -> None:
        name = field["name"]
        params = field.get("params", {})
        kind = self._types[name] = (field.get("element_type") or field["type"]).name
        if field.get("is_primary"):
            self.key = name
        if "default_value" in field:
            self.schema.omit(f"the default value of the field {name!r} for new records")
        if name in self._bm25_outputs:
            self.schema.omit(f"the BM25 vector {name!r}; search its text with text=")
        elif kind in _VECTORS:
            self.schema.vectors[name] = replace(_VECTORS[kind], dims=int(params.get("dim", 0)) or None)
        elif str(params.get("enable_analyzer")).lower() == "true":
            analyzer = params.get("analyzer_params", "{}")
            analyzer = json.loads(analyzer) if isinstance(analyzer, str) else analyzer
            self.schema.index_words(name, analyzer.get("type"))
        elif field.get("is_partition_key") or kind == "TIMESTAMPTZ":
            self.schema.index(name, _FIELDS[kind])
        elif kind not in (*_FIELDS, "JSON", "TEXT"):
            self.schema.notes.append(f"the field {name!r} of the type {kind} is a plain payload value")

    def _add_index(self, index: dict[str, Any]) -> None:
        name = index["field_name"]
        if name in self.schema.vectors:
            metric = self.schema.distances[name] = index["metric_type"]
            self.schema.vectors[name] = replace(self.schema.vectors[name], distance=_DISTANCES.get(metric))
        elif "json_cast_type" in index:
            path = re.sub(r"""\[["'](.*?)["']\]""", r".\1", index.get("json_path", name))
            kind = _FIELDS.get(index["json_cast_type"].upper().removeprefix("ARRAY_"))
            self.schema.index(path.removeprefix("$meta."), None if "[" in path else kind)
        elif name not in self._bm25_outputs:
            self.schema.index(name, _FIELDS.get(self._types.get(name, "")))

    def count(self) -> int:
        rows = self.client.query(self.name, filter="", output_fields=["count(*)"], consistency_level="Strong")
        return rows[0]["count(*)"]

    def read(self, cursor: Cursor, limit: int, notes: Notes) -> Page:
        literal = json.dumps(cursor, ensure_ascii=False)
        # An iterator cannot continue after a key that requires escapes.
        if cursor is None or cursor != self._last_key or "\\" in literal:
            if self._iterator:
                self._iterator.close()
            after = "" if cursor is None else f"{self.key} > {literal}"
            self._iterator = self.client.query_iterator(
                self.name, batch_size=limit, filter=after, output_fields=["*"], consistency_level="Strong"
            )
        records = [self._record(row) for row in self._iterator.next()]
        self._last_key = records[-1].key if records else None
        return Page(records, self._last_key)

    def _record(self, row: Any) -> Record:
        record = Record(row[self.key])
        for name, value in row.items():
            kind = self._types.get(name, "JSON")
            if name in self.schema.vectors:
                record.vectors[name] = decode_vector(kind, value)
            elif name not in self._bm25_outputs:
                # Some versions of the client return arrays as containers of Protocol Buffers.
                value = list(value) if hasattr(value, "extend") else value
                is_float32 = kind == "FLOAT" and value is not None
                record.payload[name] = shortest_floats(value, numpy.float32) if is_float32 else value
        return record


def decode_vector(kind: str, value: Any) -> Any:
    if value is None or kind == "FLOAT_VECTOR":
        return value
    if kind == "SPARSE_FLOAT_VECTOR":
        return SparseVector(list(value), list(value.values()))
    packed = value if isinstance(value, bytes) else b"".join(value)
    if kind == "BINARY_VECTOR":
        return unpack_bits(packed)
    if kind == "BFLOAT16_VECTOR":
        # A bfloat16 is the upper half of a float32.
        return (numpy.frombuffer(packed, "<u2").astype(numpy.uint32) << 16).view(numpy.float32)
    return numpy.frombuffer(packed, "<f2" if kind == "FLOAT16_VECTOR" else "i1")
