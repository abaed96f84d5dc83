"""Translates the predicates of SQL engines into filters.

A filter matches at least the rows for which its predicate is true, and the engine tests these rows again.
So a part without a translation can be left out. NOT moves down to the comparisons, because a negated
comparison with null is not true in SQL, but `not` matches a missing field.
"""

from __future__ import annotations

import contextlib
import datetime
import itertools
import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

import pyarrow

from ._caller import Message
from ._collection import Collection
from ._errors import InvalidArgumentError
from ._table_plan import TablePlan, caller_of

_PAIRS = [("lt", "gte"), ("gt", "lte"), ("in", "except"), ("exists", "missing")]
_OPPOSITES = dict(_PAIRS) | {second: first for first, second in _PAIRS}
# The types of a column's constants and of its declared field. UUIDs and words are not compared as the text in
# their column.
_COMPARABLE = {
    pyarrow.bool_(): (bool, "bool"),
    pyarrow.int64(): (int, "integer"),
    pyarrow.uint64(): (int, "integer"),
    pyarrow.float64(): (float, "float"),
    pyarrow.string(): (str, "keyword"),
    pyarrow.timestamp("us", "UTC"): (datetime.datetime, "datetime"),
}
_TIME_TEXT = re.compile(r"[\d./-]{10}.\d\d:")


def time_constant(microseconds: Any) -> datetime.datetime | None:
    """Returns `None`, which has no translation, beyond the years 1 to 9999."""
    with contextlib.suppress(OverflowError):
        epoch = datetime.datetime(1970, 1, 1, tzinfo=datetime.timezone.utc)
        return epoch + datetime.timedelta(microseconds=microseconds)


@dataclass(frozen=True)
class Comparison:
    operator: str
    """`prefix`, or a key of `_OPPOSITES`."""
    path: Sequence[str]
    """A column, and members of its structs."""
    values: Sequence[Any] = ()


@dataclass(frozen=True)
class Junction:
    kind: Literal["all", "any"]
    parts: Sequence[Predicate]


# `None` is a predicate without a translation.
Predicate: TypeAlias = Comparison | Junction | None


def negate(predicate: Predicate) -> Predicate:
    if isinstance(predicate, Junction):
        return Junction("any" if predicate.kind == "all" else "all", list(map(negate, predicate.parts)))
    if predicate and predicate.operator in _OPPOSITES:
        return Comparison(_OPPOSITES[predicate.operator], predicate.path, predicate.values)
    return None


def _operands(predicate: Predicate, kind: str) -> list[Predicate]:
    """A flat list keeps long chains below the limit of 32 levels."""
    if isinstance(predicate, Junction) and predicate.kind == kind:
        return [operand for part in predicate.parts for operand in _operands(part, kind)]
    return [predicate]


class LazyTable:
    """The present records of a collection, with the columns of a plan."""

    def __init__(self, collection: Collection, plan: TablePlan) -> None:
        self.plan = plan
        self._collection = collection
        self._declared: dict[str, str] | None = None

    def _is_comparable(self, comparison: Comparison) -> bool:
        path = comparison.path
        column: Any = self.plan.schema.field(path[0])
        for member in path[1:]:
            column = column.type.field(member)
        if path[0].startswith("$") or b"flotilla.json" in (column.metadata or {}):
            return False
        constant, declared = _COMPARABLE.get(column.type, (None, None))
        kind = declared if path[0] == "key" or self._declared is None else self._declared.get(".".join(path))
        # An undeclared field compares with a time neither like a column of texts, nor like one of timestamps.
        has_time = constant is datetime.datetime or any(map(_TIME_TEXT.match, map(str, comparison.values)))
        return (
            constant is not None
            and (kind == declared or (kind is None and not has_time))
            and all(type(value) is constant for value in comparison.values)
            and (constant is not float or all(map(math.isfinite, comparison.values)))
            and (constant is not bool or comparison.operator in ("in", "except", "exists", "missing"))
        )

    def _filter(self, predicate: Predicate) -> Message | None:
        if isinstance(predicate, Junction):
            filters = [self._filter(operand) for operand in _operands(predicate, predicate.kind)]
            known = [each for each in filters if each]
            return {predicate.kind: known} if known and (predicate.kind == "all" or all(filters)) else None
        if not predicate or not self._is_comparable(predicate):
            return None
        operator, field, values = predicate.operator, ".".join(predicate.path), predicate.values
        if predicate.path[0] == "key":
            return {"keys": {"keys": values}} if operator == "in" else None
        match operator:
            case "in" | "except":
                return {operator: {"field": field, "values": values}}
            case "exists":
                return {"exists": {"field": field}}
            case "missing":
                # The path `a.b` finds both a member of `a` and a field with this name.
                return None if "." in field else {"not": {"exists": {"field": field}}}
            case "prefix":
                return {"prefix": {"field": field, "prefix": values[0]}}
            case _:
                return {"range": {"field": field, operator: values[0]}}

    def narrowing(self, predicate: Predicate) -> dict[str, Any]:
        """Returns the fields of a `ScanRequest` that omit rows for which the predicate is not true."""
        options: dict[str, Any] = {}
        if pushed := self._filter(predicate):
            selected = self.plan.request.get("filter")
            options["filter"] = {"all": [selected, pushed]} if selected else pushed
        for part in _operands(predicate, "all"):
            # A column of texts can contain numbers, which scans do not sort as texts.
            if isinstance(part, Comparison) and list(part.path) == ["key"] and len(part.values) == 1:
                if type(part.values[0]) is int and self._is_comparable(part):
                    bound = part.values[0] + (part.operator in ("gt", "lte"))
                    if part.operator in ("gt", "gte", "lt", "lte") and 0 <= bound < 2**64:
                        options["from_key" if part.operator.startswith("g") else "before_key"] = bound
        return options

    def batches(
        self, columns: Sequence[str], predicate: Predicate, *, is_sorted: bool, limit: int | None = None
    ) -> Iterator[pyarrow.RecordBatch]:
        """Reads the columns of at least those rows for which the predicate is true."""
        if predicate:
            # A declaration can change the meaning of a filter between two queries.
            self._declared = self._collection.info().spec.fields
        caller = caller_of(self._collection)
        options = self.narrowing(predicate)
        batches = self.plan.batches(caller, columns, is_sorted=is_sorted, limit=limit, **options)
        try:
            return itertools.chain([next(batches)], batches)
        except InvalidArgumentError as error:
            # The filter exceeds a limit, or a strict collection does not declare its field.
            if not options or not (error.field or "").startswith("filter"):
                raise
            return self.plan.batches(caller, columns, is_sorted=is_sorted, limit=limit)
