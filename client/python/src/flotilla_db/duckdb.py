"""Collections as lazy tables of DuckDB. Requires the extra `duckdb`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pyarrow

# The public way is a pyarrow dataset. It receives no `>`, `>=` or `!=` on floats, and its filters are opaque.
from duckdb._sources import ArrowScanSource, nodes
from duckdb._sources.to_arrow import to_arrow

from ._collection import Collection
from ._filters import FilterLike
from ._pushdown import Comparison, Junction, LazyTable, Predicate, negate, time_constant
from ._table_plan import plan_table

__all__ = ["table"]

_OPERATORS = {"=": "in", "!=": "except", "<": "lt", "<=": "lte", ">": "gt", ">=": "gte"}


def _constant(node: object) -> object:
    if not isinstance(node, nodes.Lit):
        return None
    is_time = node.type == "TIMESTAMP WITH TIME ZONE" and isinstance(node.value, int)
    return time_constant(node.value) if is_time else node.value


def _predicate(node: nodes.Node) -> Predicate:
    match node:
        case nodes.Binary("AND" | "OR" as op, left, right):
            return Junction("all" if op == "AND" else "any", [_predicate(left), _predicate(right)])
        case nodes.Unary("NOT", operand):
            return negate(_predicate(operand))
        case nodes.Postfix("IS NULL" | "IS NOT NULL" as op, nodes.Col(path)):
            return Comparison("missing" if op == "IS NULL" else "exists", path)
        case nodes.Binary(op, nodes.Col(path), nodes.Lit() as value) if op in _OPERATORS:
            return Comparison(_OPERATORS[op], path, [_constant(value)])
        case nodes.In(nodes.Col(path), values):
            return Comparison("in", path, list(map(_constant, values)))
        case _:
            return None


def _columns(node: object) -> set[str]:
    if isinstance(node, nodes.Col):
        return {node.parts[0]}
    children = vars(node).values() if isinstance(node, nodes.Node) else ()
    return {name for child in children for name in _columns(child)}


class _Source(ArrowScanSource):
    schema_is_stable = True

    def __init__(self, table: LazyTable) -> None:
        super().__init__(table)
        self._table = table
        self.schema = table.plan.schema

    def rows(self) -> int:
        return self._table.plan.rows

    def accepts(self, predicate: nodes.Node) -> bool:
        try:
            to_arrow(predicate, self.schema)
            return bool(self._table.narrowing(_predicate(predicate)))
        except (nodes.Untranslatable, RecursionError):
            return False

    def stream(self, columns: Sequence[int] | None, filters: Sequence[nodes.Node]) -> tuple[object, bool]:
        names = [self.schema.names[column] for column in columns] if columns else self.schema.names
        needed = [*names, *(name for each in filters for name in _columns(each))]
        predicate = Junction("all", list(map(_predicate, filters))) if filters else None
        tests = [to_arrow(each, self.schema) for each in filters]

        def matching(batch: Any) -> list[Any]:
            rows = pyarrow.Table.from_batches([batch])
            # DuckDB does not test the predicates that a source has accepted.
            for test in tests:
                rows = rows.filter(test)
            return rows.select(names).to_batches()

        received = self._table.batches(needed, predicate, is_sorted=False)
        batches = (part for batch in received for part in matching(batch))
        schema = pyarrow.schema(map(self.schema.field, names))
        reader: Any = pyarrow.RecordBatchReader.from_batches(schema, batches)
        return reader.__arrow_c_stream__(), bool(columns)

    def __arrow_c_schema__(self) -> object:
        return self.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.stream(None, [])[0]


def table(
    collection: Collection,
    filter: FilterLike | None = None,
    *,
    fields: Sequence[str] | None = None,
    with_vectors: bool = False,
) -> object:
    """Returns a table that SQL finds by the name of its variable, or after `connection.register`.

    The call reads the records once to find the columns. Each query then reads the present records, and only
    the columns and rows that it needs. The arguments are those of `Collection.scan`.
    """
    return _Source(LazyTable(collection, plan_table(collection, filter, fields, with_vectors)))
