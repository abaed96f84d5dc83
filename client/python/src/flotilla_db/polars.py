"""Collections as lazy frames of Polars. Requires the extra `polars`."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any

import polars
from polars.io.plugins import register_io_source

from ._collection import Collection
from ._filters import FilterLike
from ._pushdown import Comparison, Junction, LazyTable, Predicate, negate, time_constant
from ._table_plan import plan_table

__all__ = ["scan"]

_OPERATORS = {"Eq": "in", "NotEq": "except", "Lt": "lt", "LtEq": "lte", "Gt": "gt", "GtEq": "gte"}
_JUNCTIONS: dict[str, Any] = {"And": "all", "LogicalAnd": "all", "Or": "any", "LogicalOr": "any"}


def _path(tree: Any) -> list[str]:
    match tree:
        case {"Column": str(name)}:
            return [name]
        case {"Function": {"function": {"StructExpr": {"FieldByName": str(name)}}, "input": [struct]}}:
            return [*outer, name] if (outer := _path(struct)) else []
        case _:
            return []


def _comparison(operator: str, column: Any, constant: Any) -> Predicate:
    match constant:
        case {"Literal": {"Scalar": {"List": stream}}}:
            series = polars.read_ipc_stream(bytes(stream)).to_series()
            if series.dtype == polars.Datetime("us", "UTC"):
                values = list(map(time_constant, series.drop_nulls().to_physical()))
            else:
                values = [] if series.dtype.is_temporal() else series.to_list()
        case {"Literal": {"Scalar": {"Datetime": [int(count), "Microseconds", {"inner": _}]}}}:
            values = [time_constant(count)]
        case {"Literal": {"Scalar": scalar}} if scalar.keys() & {
            "Int64",
            "UInt64",
            "Float64",
            "String",
            "Boolean",
        }:
            values = list(scalar.values())
        case _:
            return None
    return Comparison(operator, path, values) if values and (path := _path(column)) else None


def _predicate(tree: Any) -> Predicate:
    """Reads the JSON of an expression. Polars can change this format; unknown nodes have no translation."""
    match tree:
        case {"BinaryExpr": {"op": op, "left": left, "right": right}} if op in _JUNCTIONS:
            return Junction(_JUNCTIONS[op], [_predicate(left), _predicate(right)])
        case {"BinaryExpr": {"op": op, "left": left, "right": right}} if op in _OPERATORS:
            operator = _OPERATORS[op]
            mirrored = operator.translate(str.maketrans("lg", "gl"))
            return _comparison(operator, left, right) or _comparison(mirrored, right, left)
        case {"Function": {"function": function, "input": [first, *others]}} if not _path(tree):
            return _call(function, first, others)
        case _:
            return Comparison("in", path, [True]) if (path := _path(tree)) else None


def _call(function: Any, first: Any, others: list[Any]) -> Predicate:
    match function:
        case {"Boolean": "Not"}:
            return negate(_predicate(first))
        case {"Boolean": "IsNull" | "IsNotNull" as name} if path := _path(first):
            return Comparison("missing" if name == "IsNull" else "exists", path)
        case {"Boolean": {"IsIn": {"nulls_equal": False}}}:
            return _comparison("in", first, others[0])
        case {"Boolean": {"IsBetween": {"closed": closed}}}:
            low = _comparison("gte" if closed in ("Both", "Left") else "gt", first, others[0])
            high = _comparison("lte" if closed in ("Both", "Right") else "lt", first, others[1])
            return Junction("all", [low, high])
        case {"StringExpr": "StartsWith"}:
            return _comparison("prefix", first, others[0])
        case _:
            return None


def _translate(expression: polars.Expr) -> Predicate:
    try:
        return _predicate(json.loads(expression.meta.serialize(format="json")))
    except (polars.exceptions.PolarsError, RecursionError):
        return None


def scan(
    collection: Collection,
    filter: FilterLike | None = None,
    *,
    fields: Sequence[str] | None = None,
    with_vectors: bool = False,
) -> polars.LazyFrame:
    """Returns a lazy frame, in the order of the keys.

    The call reads the records once to find the columns. Each query then reads the present records, and only
    the columns and rows that it needs. The arguments are those of `Collection.scan`.
    """
    table = LazyTable(collection, plan_table(collection, filter, fields, with_vectors))

    def frames(
        columns: list[str] | None, test: polars.Expr | None, limit: int | None, batch_rows: int | None
    ) -> Iterator[polars.DataFrame]:
        if limit == 0:
            return
        names = columns or table.plan.schema.names
        # The limit counts the rows before the test.
        predicate = None if test is None or limit else _translate(test)
        # Two scans in one query can be combined by position, so they need the same order.
        for batch in table.batches(names, predicate, is_sorted=True, limit=limit):
            frame = polars.DataFrame(batch.select(names))  # pyright: ignore[reportArgumentType]
            yield frame if test is None else frame.filter(test)

    return register_io_source(frames, schema=polars.DataFrame(table.plan.schema.empty_table()).schema)
