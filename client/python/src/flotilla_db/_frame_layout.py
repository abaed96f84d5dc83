"""The columns of a result, which a write accepts back. Only names carry meaning: polars has no metadata.

A column has one type, and null stands for a missing field. So a cell can differ from its value: an integer
among floats is a float, a struct has all members of its column, and a mixed column is JSON text. The column
`$original.NAME` then contains these values as JSON. A write uses them, except for the parts that were edited.
"""

import datetime
import itertools
import operator
import re
from typing import Any

import msgspec

from ._columns import (
    drop_nulls,
    flatten,
    kinds_of,
    map_column,
    restore_nulls,
    set_column,
    transpose,
    validity,
)
from ._errors import invalid
from ._typed_columns import datetime_texts

SCORE = "$score"
HIGHLIGHTS = "$highlights"
PASSAGES = "$passages"
EXPIRY = "$expires_at_ms"
FIELDS = "$fields"
VERSION = "$version"
_DERIVED_FROM = "$derived_from"
PAYLOAD_PREFIX = "$payload."
VECTOR_PREFIX = "$vectors."
ORIGINAL_PREFIX = "$original."
NULL = msgspec.Raw(b"null")
"""A stored null, in a column in which `None` is a missing field."""

_ENCODER = msgspec.json.Encoder(order="sorted")
_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.timezone.utc)
_DATETIME = re.compile(
    r"(\d{4})(?:[-/](\d\d)(?:[-/](\d\d)(?:.(\d\d):(\d\d)(?::(\d\d)(?:\.(\d+))?)?"
    r" ?(?:[Zz]|UTC|([+-])(\d\d):?(\d\d)?)?)?)?)?"
)


def is_reserved(name: object) -> bool:
    prefixes = (PAYLOAD_PREFIX, VECTOR_PREFIX, ORIGINAL_PREFIX)
    return isinstance(name, str) and (
        name in (SCORE, HIGHLIGHTS, PASSAGES, EXPIRY, FIELDS, VERSION, _DERIVED_FROM)
        or name.startswith(prefixes)
    )


def field_column(name: str) -> str:
    # polars renames a column without a name.
    has_prefix = name in ("", "key", "vector", "default") or name[0] == "$" or name[-1] == "."
    return PAYLOAD_PREFIX + name if has_prefix else name


def json_texts(values: list[Any]) -> list[Any]:
    return map_column(bytes.decode, map_column(_ENCODER.encode, values))


def originals(payloads: list[dict[str, Any]], name: str, values: list[Any], cells: list[Any]) -> list[Any]:
    """Returns the JSON of the values of a field that are null or differ from their cells, else `None`."""
    rows = range(len(values))
    has_field = map(operator.contains, payloads, itertools.repeat(name))
    by_row = dict.fromkeys(itertools.compress(rows, map(operator.gt, has_field, validity(values))), "null")
    if cells is not values:
        texts = json_texts(values)
        by_row.update(itertools.compress(enumerate(texts), map(operator.ne, texts, json_texts(cells))))
    return list(map(by_row.get, rows))


def restore(cells: list[Any], texts: list[Any], field: str) -> list[Any]:
    """Applies the result of `originals` to cells that may have been edited."""
    rows = list(itertools.compress(range(len(cells)), validity(texts)))
    texts = drop_nulls(texts)
    try:
        values = list(map(msgspec.json.decode, texts))
    except (TypeError, msgspec.DecodeError) as error:
        raise invalid(field, f"must contain JSON text: {error}") from None
    current = list(map(cells.__getitem__, rows))
    # `True` equals 1.
    if (current != values or bool in kinds_of(current)) and current != texts:
        triples = zip(current, texts, values, strict=True)
        values = [value if cell == text else _restore_cell(cell, value) for cell, text, value in triples]
    by_row = dict(enumerate(cells)) | dict(zip(rows, values, strict=True))
    for row in itertools.compress(rows, map(operator.eq, texts, itertools.repeat("null"))):
        by_row[row] = NULL if by_row[row] is None else by_row[row]
    return list(by_row.values())


def _restore_cell(cell: Any, original: Any) -> Any:
    kinds = (cell.__class__, original.__class__)
    if kinds == (dict, dict):
        members = ((name, item) for name, item in cell.items() if item is not None or name in original)
        return {name: _restore_cell(item, original.get(name)) for name, item in members}
    if kinds == (list, list):
        return [_restore_element(item, position, original) for position, item in enumerate(cell)]
    if cell.__class__ is str and cell.endswith("Z") and (time := _timestamp(original)):
        return original if [cell] == datetime_texts([time]) else cell
    return original if cell == original and cell.__class__ is not bool else cell


def timestamps(values: list[Any], path: str, datetime_fields: list[str]) -> list[Any]:
    """Converts the values of `datetime` fields at and below `path`, where all of them are datetimes."""
    if not any(f"{field}.".startswith(f"{path}.") for field in datetime_fields):
        return values
    present = drop_nulls(values)
    kinds = kinds_of(present)
    if kinds == {list}:
        items = iter(timestamps(flatten(present), path, datetime_fields))
        return restore_nulls([list(itertools.islice(items, len(each))) for each in present], values)
    if kinds == {dict}:
        maps = [dict(each) for each in present]
        for name, members in transpose(maps).items():
            converted = timestamps(members, f"{path}.{name}", datetime_fields)
            set_column(maps, name, itertools.compress(converted, [name in each for each in maps]))
        return restore_nulls(maps, values)
    if path in datetime_fields and kinds <= {str, int} and all(times := list(map(_timestamp, present))):
        return restore_nulls(times, values)
    return values


def _timestamp(value: object) -> datetime.datetime | None:
    """Returns the time that this value has in a `datetime` field."""
    match = _DATETIME.fullmatch(re.sub(r"^(\d\d)\.(\d\d)\.(\d{4})", r"\3-\2-\1", str(value)))
    try:
        if match:
            year, month, day, hour, minute, second, fraction, sign, hours, minutes = match.groups("0")
            time = datetime.datetime(int(year), int(month) or 1, int(day) or 1, int(hour), int(minute))
            # A leap second is the last microsecond of its minute.
            micros = min(int(second + fraction[:6].ljust(6, "0")), 59_999_999)
            offset = int(sign + hours) * 60 + int(sign + minutes)
            return time.replace(tzinfo=_EPOCH.tzinfo) + datetime.timedelta(
                microseconds=micros, minutes=-offset
            )
        if type(value) is int:
            return _EPOCH + datetime.timedelta(milliseconds=value)
    except (OverflowError, ValueError):
        pass
    return None


def _restore_element(cell: Any, position: int, originals: list[Any]) -> Any:
    original = originals[position] if position < len(originals) else None
    restored = _restore_cell(cell, original)
    if cell.__class__ is not dict or restored == original:
        return restored
    # An edit can have moved the element.
    moved = (other for other in originals if _restore_cell(cell, other) == other)
    return next(moved, restored)
