"""Aggregations for `Collection.aggregate` and for searches. `field` is a dotted path into the payload.

A metric returns its value, or `None` without numbers. `terms`, `ranges` and the histograms return `Buckets`,
and compute their `aggregations` within each bucket, on at most 3 levels.
"""

from collections.abc import Mapping, Sequence
from typing import Literal, TypeAlias

from ._values import Expression, present


class Aggregation(Expression):
    """A metric, or a way to group records."""

    def ignore_own_filter(self) -> "Aggregation":
        """In a search, ignores the conditions of the filter on this field, as check boxes need."""
        return Aggregation({**self.message, "ignore_own_filter": True})


class Grouping(Aggregation):
    """An aggregation with buckets. `metric` names a nested aggregation; empty is the number of records."""

    def order_by(self, metric: str = "", *, ascending: bool = False, size: int | None = None) -> "Grouping":
        """Sorts the buckets, and keeps `size` of them. Terms have their own size."""
        return Grouping({**self.message, "order_by": present(metric=metric, ascending=ascending, size=size)})

    def having(
        self,
        metric: str = "",
        *,
        gt: object = None,
        gte: object = None,
        lt: object = None,
        lte: object = None,
    ) -> "Grouping":
        """Keeps the buckets with a metric within the bounds, which are numbers or datetimes."""
        condition = present(metric=metric, gt=gt, gte=gte, lt=lt, lte=lte)
        return Grouping({**self.message, "having": [*self.message.get("having", []), condition]})


Aggregations: TypeAlias = Mapping[str, Aggregation]


def count(field: str | None = None) -> Aggregation:
    """The number of values other than null, or without a field the number of records."""
    return Aggregation(present(field=field, metric="count"))


def sum(field: str) -> Aggregation:
    """The exact sum. It is an integer if all values are integers and it fits 64 bits."""
    return Aggregation({"field": field, "metric": "sum"})


def avg(field: str) -> Aggregation:
    """The mean of numbers or datetimes."""
    return Aggregation({"field": field, "metric": "avg"})


def min(field: str) -> Aggregation:
    """The least number or datetime."""
    return Aggregation({"field": field, "metric": "min"})


def max(field: str) -> Aggregation:
    """The greatest number or datetime."""
    return Aggregation({"field": field, "metric": "max"})


def stats(field: str) -> Aggregation:
    """Returns `Stats` with the count, sum, mean, minimum and maximum."""
    return Aggregation({"field": field, "metric": "stats"})


def percentiles(field: str, percents: Sequence[float] = (1, 5, 25, 50, 75, 95, 99)) -> Aggregation:
    """Returns `Percentiles`, which are estimates beyond 1,024 values. Percents are 0 to 100."""
    return Aggregation({"field": field, "percentiles": {"percents": percents}})


def cardinality(field: str, *, exact: bool = False) -> Aggregation:
    """Returns `Cardinality`. Without `exact`, it is an estimate beyond 4,096 distinct values."""
    return Aggregation({"field": field, "cardinality": {"exact": exact}})


def terms(
    field: str,
    size: int = 10,
    *,
    order: Literal["count", "value"] | None = None,
    prefix_chars: int | None = None,
    aggregations: Aggregations | None = None,
) -> Grouping:
    """Buckets for the `size` most frequent values, or for their first `prefix_chars` characters."""
    options = present(size=size, order=order, prefix_chars=prefix_chars)
    return Grouping(present(field=field, terms=options, aggregations=aggregations))


def ranges(
    field: str, bounds: Mapping[str, tuple[object, object]], *, aggregations: Aggregations | None = None
) -> Grouping:
    """One bucket for each `name: (start, stop)`. It excludes `stop`, and `None` is unbounded."""
    named = [present(name=name, **{"from": start, "to": stop}) for name, (start, stop) in bounds.items()]
    return Grouping(present(field=field, ranges={"ranges": named}, aggregations=aggregations))


def histogram(
    field: str,
    interval: float,
    *,
    offset: float = 0,
    with_empty: bool = False,
    aggregations: Aggregations | None = None,
) -> Grouping:
    """Buckets over numbers, which start at `offset + n * interval`."""
    options = present(interval=interval, offset=offset, with_empty=with_empty)
    return Grouping(present(field=field, histogram=options, aggregations=aggregations))


def date_histogram(
    field: str,
    unit: Literal["day", "week", "month", "quarter", "year"] | None = None,
    *,
    interval_ms: int | None = None,
    time_zone: str | None = None,
    utc_offset_minutes: int | None = None,
    with_empty: bool = False,
    aggregations: Aggregations | None = None,
) -> Grouping:
    """Buckets over a datetime field, by `unit` or `interval_ms`. `time_zone` is an IANA name."""
    options = present(
        unit=unit,
        interval_ms=interval_ms,
        time_zone=time_zone,
        utc_offset_minutes=utc_offset_minutes,
        with_empty=with_empty,
    )
    return Grouping(present(field=field, date_histogram=options, aggregations=aggregations))
