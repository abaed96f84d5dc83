"""Operations on whole columns, in which `None` is a missing value. Their loops run in C."""

import itertools
import operator
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

Columns = dict[str, list[Any]]


def attribute(rows: Iterable[Any], name: str) -> list[Any]:
    return list(map(operator.attrgetter(name), rows))


def transpose(rows: Sequence[dict[str, Any]]) -> Columns:
    names = dict.fromkeys(itertools.chain.from_iterable(rows))
    return {name: list(map(operator.methodcaller("get", name), rows)) for name in names}


def kinds_of(values: Iterable[Any]) -> set[Any]:
    kinds: set[Any] = set(map(type, values))
    return kinds - {type(None)}


def have_kind(values: Iterable[Any], kind: type[Any]) -> Iterator[bool]:
    return map(operator.is_, map(type, values), itertools.repeat(kind))


def flatten(lists: Iterable[Iterable[Any]]) -> list[Any]:
    return list(itertools.chain.from_iterable(lists))


def validity(values: list[Any]) -> Iterator[bool]:
    return map(operator.is_not, values, itertools.repeat(None))


def drop_nulls(values: list[Any]) -> list[Any]:
    return list(itertools.compress(values, validity(values)))


def restore_nulls(converted: Iterable[Any], original: list[Any]) -> list[Any]:
    """`converted` has one element for each element of `drop_nulls(original)`."""
    rows = range(len(original))
    by_row = dict(zip(itertools.compress(rows, validity(original)), converted, strict=True))
    return list(map(by_row.get, rows))


def map_column(function: Callable[[Any], Any], values: list[Any]) -> list[Any]:
    return restore_nulls(map(function, drop_nulls(values)), values)


def set_column(rows: Sequence[dict[str, Any]], name: str, values: Iterable[Any]) -> None:
    """Replaces the value of `name` in the rows that have one."""
    targets = itertools.compress(rows, map(operator.contains, rows, itertools.repeat(name)))
    list(map(operator.setitem, targets, itertools.repeat(name), values))
