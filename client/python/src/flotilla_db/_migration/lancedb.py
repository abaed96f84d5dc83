"""Reads a table with a connection of LanceDB."""

from typing import Any

from msgspec.structs import replace

from .._errors import invalid
from .._models import Distance, VectorParams
from .._results import optional_module
from .source import Cursor, Notes, Page, Source

_DISTANCES: dict[str, Distance] = {"cosine": "cosine", "dot": "dot", "l2": "euclidean", "hamming": "hamming"}
# By the predicates of `pyarrow.types`.
_FIELDS = {
    "is_integer": "integer",
    "is_floating": "float",
    "is_boolean": "bool",
    "is_string": "keyword",
    "is_large_string": "keyword",
    "is_timestamp": "datetime",
    "is_date": "datetime",
}


class LanceSource(Source):
    has_own_keys = False

    def describe(self) -> None:
        self._table = self.client.open_table(self.name)
        columns = self._table.schema
        self.key = self.key or "id"
        if self.key not in columns.names:
            raise invalid("key", f"must be a unique column from {columns.names}, got {self.key!r}")
        for column in columns:
            self._add_column(column.name, column.type)
        for index in self._table.list_indices():
            self._add_index(index, columns)
        if columns.metadata:
            self.schema.omit(f"the metadata {[name.decode() for name in columns.metadata]} of the table")

    def _add_column(self, name: str, kind: Any) -> None:
        is_multi = hasattr(_item_type(kind), "list_size")
        vector = _item_type(kind) if is_multi else kind
        component = str(_item_type(vector)) if hasattr(vector, "list_size") else None
        if component == "uint8" and not is_multi:
            self.schema.vectors[name] = VectorParams(8 * vector.list_size, "hamming", datatype="bit")
        elif component in ("halffloat", "float", "double"):
            self.schema.vectors[name] = VectorParams(
                vector.list_size,
                kind="multi" if is_multi else "dense",
                datatype="f16" if component == "halffloat" else "f32",
            )
            if component == "double":
                self.schema.notes.append(f"the vector {name!r} is rounded from 64 to 32 bits")
        elif _field_type(kind) == "datetime":
            self.schema.index(name, "datetime")
        elif component or (hasattr(kind, "value_type") and _field_type(kind) == "float"):
            self.schema.notes.append(f"the column {name!r} of the type {kind} is a field, not a vector")

    def _add_index(self, index: Any, columns: Any) -> None:
        name = index.columns[0].replace("`", "")
        if name in self.schema.vectors:
            metric = self.schema.distances[name] = self._table.index_stats(index.name).distance_type
            self.schema.vectors[name] = replace(self.schema.vectors[name], distance=_DISTANCES.get(metric))
        elif index.index_type == "FTS":
            details: dict[str, Any] = getattr(index, "index_details", None) or {}
            language = details["language"].lower() if details.get("stem") else None
            self.schema.index_words(name, language, details.get("ascii_folding", False))
        else:
            self.schema.index(name, _field_type(columns.field(name).type) if name in columns.names else None)

    def count(self) -> int:
        return self._table.count_rows()

    def read(self, cursor: Cursor, limit: int, notes: Notes) -> Page:
        offset = int(cursor or 0)
        rows = self._table.search().offset(offset).limit(limit).to_arrow()
        return Page([], offset + len(rows) if len(rows) else None, rows)


def _item_type(kind: Any) -> Any:
    return getattr(kind, "value_type", kind)


def _field_type(kind: Any) -> str | None:
    types = optional_module("pyarrow").types
    return next((name for test, name in _FIELDS.items() if getattr(types, test)(_item_type(kind))), None)
