"""Reads a table or a view with psycopg 3.

PostgreSQL converts all values to text or JSON, so the adapters of the connection have no effect.
"""

import decimal
import json
import re
from typing import Any

import numpy
from msgspec.structs import replace

from .._errors import invalid
from .._models import Distance, Record, VectorParams
from .._results import optional_module
from .._values import SparseVector, to_json
from .source import Cursor, Notes, Page, Source

# By the middle of an operator class, such as `vector_l2_ops`.
_DISTANCES: dict[str, Distance] = {
    "cosine": "cosine",
    "ip": "dot",
    "l2": "euclidean",
    "l1": "manhattan",
    "hamming": "hamming",
}
_VECTORS = {
    "vector": VectorParams(),
    "halfvec": VectorParams(datatype="f16"),
    "_vector": VectorParams(kind="multi"),
    "_halfvec": VectorParams(kind="multi", datatype="f16"),
    "bit": VectorParams(distance="hamming", datatype="bit"),
    "sparsevec": VectorParams(kind="sparse"),
}
_FIELDS = {
    **dict.fromkeys(["int2", "int4", "int8"], "integer"),
    **dict.fromkeys(["float4", "float8", "numeric"], "float"),
    **dict.fromkeys(["text", "varchar", "bpchar", "enum"], "keyword"),
    **dict.fromkeys(["date", "timestamp", "timestamptz"], "datetime"),
    "bool": "bool",
    "uuid": "uuid",
}
# Floats keep all digits, and a policy that hides rows causes an error.
_SETTINGS = ["extra_float_digits = 3", "row_security = off", "timezone = 'UTC'", "datestyle = 'ISO'"]
_COLUMNS = """
    select attname, case typtype when 'e' then 'enum' else typname end, atttypmod
    from pg_attribute join pg_type on pg_type.oid = atttypid
    where attrelid = {}::regclass and attnum > 0 and not attisdropped order by attnum"""
_INDEXED_COLUMNS = """
    select attname, indisprimary and indnkeyatts = 1, opcname, pg_get_indexdef(indexrelid, n + 1, true)
    from pg_index cross join generate_series(0, indnkeyatts - 1) n
    join pg_opclass on pg_opclass.oid = indclass[n]
    left join pg_attribute on attrelid = indrelid and attnum = indkey[n]
    where indrelid = {}::regclass order by indexrelid, n"""


class PgvectorSource(Source):
    has_own_keys = False

    def _query(self, template: str, *parts: Any) -> list[Any]:
        # The rollback restores the settings, also within a transaction of the caller.
        with (
            self.client.transaction(force_rollback=True),
            self.client.cursor(row_factory=optional_module("psycopg.rows").tuple_row) as cursor,
        ):
            cursor.execute(";".join(f"set local {setting}" for setting in _SETTINGS), prepare=False)
            return cursor.execute(self._sql.SQL(template).format(*parts), prepare=False).fetchall()

    def describe(self) -> None:
        self._sql = optional_module("psycopg.sql")
        self._table = self._sql.SQL(self._query("select {}::regclass::text", self.name)[0][0])
        self._types: dict[str, str] = {}
        for name, kind, modifier in self._query(_COLUMNS, self.name):
            self._types[name] = kind
            self._add_column(name, kind, modifier)
        for name, is_key, operators, expression in self._query(_INDEXED_COLUMNS, self.name):
            if is_key:
                self.key = self.key or name
            self._add_index(name, operators, expression)
        if self.key not in self._types:
            raise invalid("key", f"must be a unique column from {list(self._types)}, got {self.key!r}")
        self.schema.omit("constraints, defaults, triggers and privileges")

    def _add_column(self, name: str, kind: str, modifier: int) -> None:
        # The type of an array starts with an underscore.
        item = kind.removeprefix("_")
        if kind == "sparsevec":
            self.schema.vectors[name] = _VECTORS[kind]
            self.schema.notes.append(f"the indices of the vector {name!r} start at 0, not at 1 as in SQL")
        elif kind in _VECTORS:
            dims = modifier if modifier > 0 else self._first_dims(name, kind)
            self.schema.vectors[name] = replace(_VECTORS[kind], dims=dims)
        elif _FIELDS.get(item) in ("datetime", "uuid"):
            # Without a declaration, they would compare as text.
            self.schema.index(name, _FIELDS[item])
        elif item not in (*_FIELDS, "json", "jsonb"):
            self.schema.notes.append(f"the column {name!r} of the type {kind} is stored as by to_json()")

    def _first_dims(self, name: str, kind: str) -> int | None:
        query = "select to_json({0})::text from {1} where {0}::text <> '{{}}' limit 1"
        rows = self._query(query, self._sql.Identifier(name), self._table)
        return _parse_vector(kind, json.loads(rows[0][0])).shape[-1] if rows else None

    def _add_index(self, name: str | None, operators: str, expression: str) -> None:
        words = re.fullmatch(r"to_tsvector\('(\w+)'::regconfig, (\w+)(?:::text)?\)", expression)
        metric = re.fullmatch(r"[a-z]+_(\w+)_ops", operators)
        if words:
            self.schema.index_words(words[2], words[1])
        elif name is None:
            self.schema.omit(f"the index on {expression}")
        elif name in self.schema.vectors and metric:
            first = self.schema.distances.setdefault(name, metric[1])
            if first != metric[1]:
                self.schema.distances[name] = f"{first} and {metric[1]}"
            distance = _DISTANCES.get(self.schema.distances[name])
            self.schema.vectors[name] = replace(self.schema.vectors[name], distance=distance)
        else:
            self.schema.index(name, _FIELDS.get(self._types[name].removeprefix("_")))

    def count(self) -> int:
        return self._query("select count(*) from {}", self._table)[0][0]

    def read(self, cursor: Cursor, limit: int, notes: Notes) -> Page:
        after = "t.{0} is not null" if cursor is None else "t.{0} > {2}"
        # The inner query selects the rows first, so that only these are converted.
        page = "select * from {1} t where " + after + " order by t.{0} limit {3}"
        query = "select t.{0}::text, to_json(t.*)::text from (" + page + ") t order by t.{0}"
        rows = self._query(query, self._sql.Identifier(self.key), self._table, cursor, limit)
        return Page([self._record(text, notes) for _, text in rows], rows[-1][0] if rows else None)

    def _record(self, text: str, notes: Notes) -> Record:
        rounded: list[str] = []

        def parse_float(digits: str) -> float:
            if decimal.Decimal(repr(float(digits))) != decimal.Decimal(digits):
                rounded.append(digits)
            return float(digits)

        row = json.loads(text, parse_float=parse_float)
        record = Record(row[self.key])
        if rounded:
            notes.add("decimal numbers are rounded to 64-bit floats", record.key)
        for name, value in row.items():
            kind = self._types[name]
            if kind in _VECTORS:
                record.vectors[name] = None if value is None else _parse_vector(kind, value)
            else:
                record.payload[name] = _restore_type(kind.removeprefix("_"), value)
        return record


def _restore_type(kind: str, value: Any) -> Any:
    """In JSON, the float 3 is an integer, NaN is a text, and timestamps have the notation of PostgreSQL."""
    if issubclass(value.__class__, list):
        return [_restore_type(kind, item) for item in value]
    if value is None or (kind == "numeric" and isinstance(value, int)):
        return value
    # Infinite timestamps, and those outside the years 1 to 9999, remain unchanged.
    if kind in ("timestamp", "timestamptz") and re.fullmatch(r"\d{4}-[\d.:T+-]+", value):
        return to_json(numpy.datetime64(value.removesuffix("+00:00"), "us"), kind)
    return float(value) if _FIELDS.get(kind) == "float" else value


def _parse_vector(kind: str, value: Any) -> Any:
    if kind == "sparsevec":
        entries = re.findall(r"(\d+):([^,}]+)", value)
        return SparseVector([int(index) - 1 for index, _ in entries], [float(each) for _, each in entries])
    if kind == "bit":
        return numpy.frombuffer(value.encode(), numpy.uint8) == ord("1")
    numbers = json.loads(value) if isinstance(value, str) else [json.loads(member) for member in value]
    return numpy.array(numbers, numpy.float32)
