"""Filters as Python expressions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NoReturn, TypeAlias

from ._errors import invalid
from ._values import Expression, Key, keys_to_json, present, to_list


class Filter(Expression):
    """A condition on records. Combine conditions with `&`, `|` and `~`, also with filters as text."""

    def _join(self, kind: str, other: FilterLike) -> Filter:
        # A flat list keeps long chains below the limit of 32 levels.
        return Filter({kind: [*self.message.get(kind, [self]), other]})

    def __and__(self, other: FilterLike) -> Filter:
        return self._join("all", other)

    def __or__(self, other: FilterLike) -> Filter:
        return self._join("any", other)

    __rand__ = __and__
    __ror__ = __or__

    def __invert__(self) -> Filter:
        return Filter({"not": self})

    def __bool__(self) -> NoReturn:
        raise TypeError(
            "combine filters as `(F.a > 1) & (F.b < 2)`, not with and, or, not, in, or a < F.x < b"
        )

    @staticmethod
    def keys(keys: Iterable[Key]) -> Filter:
        """The record has one of these keys, at most 10,000."""
        return Filter({"keys": {"keys": keys_to_json(keys)}})

    @staticmethod
    def has_vector(name: str = "default") -> Filter:
        """The record has a value for this vector of the collection."""
        return Filter({"has_vector": {"name": name}})

    @staticmethod
    def at_least(count: int, *filters: FilterLike) -> Filter:
        """At least `count` of the filters match."""
        return Filter({"at_least": {"count": count, "filters": filters}})


FilterLike: TypeAlias = Filter | str | Mapping[str, Any]


class Field:
    """A path into the payload: `F.price`, `F.owner.name` or `F["net price"]`. Comparisons return a `Filter`.

    A condition on a list holds if any element satisfies it. `F.key` is the key of the record in `==`, `!=`
    and `is_in`, as in filters as text.
    """

    # Makes NumPy scalars on the left of a comparison defer to this class.
    __array_ufunc__ = None

    def __init__(self, path: str) -> None:
        self._path = path

    def __getitem__(self, name: str) -> Field:
        return Field(f"{self._path}.{name}")

    def __getattr__(self, name: str) -> Field:
        if name.startswith("_"):
            raise AttributeError(name)
        return self[name]

    def __bool__(self) -> NoReturn:
        raise TypeError(f"{self!r} is not a condition; use a comparison, is_in() or match()")

    __iter__ = __bool__

    def __repr__(self) -> str:
        return f"F[{self._path!r}]"

    def _condition(self, kind: str, **arguments: Any) -> Filter:
        # The server treats null as absent, so a prefix or a bound of None would match more records.
        if any(value is None for value in arguments.values()):
            raise invalid("filter", f"the {kind} condition on {self!r} requires a value, got None")
        return Filter({kind: {"field": self._path, **arguments}})

    def __eq__(self, value: object) -> Filter:  # pyright: ignore[reportIncompatibleMethodOverride]
        if value is None:
            return ~self.exists()
        return self.is_in([value]) if self._path == "key" else self._condition("equal", value=value)

    def __ne__(self, value: object) -> Filter:  # pyright: ignore[reportIncompatibleMethodOverride]
        return ~(self == value)

    def __lt__(self, value: object) -> Filter:
        return self._condition("range", lt=value)

    def __le__(self, value: object) -> Filter:
        return self._condition("range", lte=value)

    def __gt__(self, value: object) -> Filter:
        return self._condition("range", gt=value)

    def __ge__(self, value: object) -> Filter:
        return self._condition("range", gte=value)

    def between(self, low: object, high: object) -> Filter:
        """Includes both bounds."""
        return self._condition("range", gte=low, lte=high)

    def is_in(self, values: Iterable[Any]) -> Filter:
        """A value equals one of `values`, at most 10,000."""
        listed = to_list(values, "values")
        return Filter.keys(listed) if self._path == "key" else self._condition("in", values=listed)

    def has_other_than(self, values: Iterable[Any]) -> Filter:
        """A value equals none of `values`. Unlike `~is_in`, it does not hold for a missing field."""
        return self._condition("except", values=to_list(values, "values"))

    def exists(self) -> Filter:
        """The field has a value other than null or an empty list."""
        return self._condition("exists")

    def has_null(self) -> Filter:
        """The field is null, or a list that contains null. A missing field does not count."""
        return self._condition("has_null")

    def starts_with(self, prefix: str) -> Filter:
        """Distinguishes upper and lower case."""
        return self._condition("prefix", prefix=prefix)

    def glob(self, pattern: str, *, ignore_case: bool = False) -> Filter:
        """The whole text matches the pattern: `*` is any run of characters, and `?` one character."""
        return self._condition("glob_ignoring_case" if ignore_case else "glob", pattern=pattern)

    def regex(self, pattern: str) -> Filter:
        """A part of the text matches the regular expression. `^` and `$` match at each line."""
        return self._condition("regex", pattern=pattern)

    def match(self, words: str, *, any: bool = False) -> Filter:
        """The text contains all words in any order, or with `any` at least one."""
        return self._condition("match", query=words, any=any)

    def phrase(self, words: str) -> Filter:
        """The text contains the words next to each other, in this order."""
        return self._condition("phrase", query=words)

    def value_count(self, min: int, max: int | None = None) -> Filter:
        """The list has `min` to `max` elements."""
        return self._condition("value_count", **present(min=min, max=max))

    def element(self, filter: FilterLike, *, index: int | None = None) -> Filter:
        """One element of the list, or that at `index`, matches the whole filter, which uses whole paths."""
        return self._condition("element", **present(filter=filter, index=index))

    def within(self, lat: float, lon: float, radius_m: float) -> Filter:
        """The point is at most `radius_m` metres from a centre in degrees."""
        return self._condition("within", lat=lat, lon=lon, radius_m=radius_m)

    def within_box(self, top: float, left: float, bottom: float, right: float) -> Filter:
        """The point lies in a box in degrees, including its edges."""
        return self._condition("within_box", top=top, left=left, bottom=bottom, right=right)

    def within_polygon(
        self, exterior: Iterable[tuple[float, float]], *holes: Iterable[tuple[float, float]]
    ) -> Filter:
        """Each ring consists of at least 3 corners `(lat, lon)` in degrees."""
        rings = [[degrees for corner in ring for degrees in corner] for ring in (exterior, *holes)]
        return self._condition("within_polygon", exterior=rings[0], holes=rings[1:])


class Fields:
    """Has no methods, so that each name is a field."""

    def __getitem__(self, path: str) -> Field:
        return Field(path)

    def __getattr__(self, name: str) -> Field:
        if name.startswith("_"):
            raise AttributeError(name)
        return Field(name)


F = Fields()
"""The fields of the payload: `(F.price < 10) & F.tags.is_in(["new", "sale"])`. See `Field`."""
