"""Converts the columns of NumPy, pandas, polars and Arrow to lists, with the values of the Parquet import.

A float of 16 or 32 bits becomes the shortest decimal that denotes it. The libraries return the 32-bit 4.7 as
4.699999809, which the filter `x = 4.7` would not match. A point in time becomes RFC 3339 text in UTC, because
fields without a declaration compare as text.
"""

import array
import datetime
import itertools
import operator
import re
from collections.abc import Iterable
from typing import Any, cast

import msgspec
import numpy
from numpy.typing import NDArray

from ._columns import drop_nulls, flatten, map_column, restore_nulls, set_column

# By the names of the types in all libraries, in lower case.
_NARROW_FLOATS = {"float16": "f2", "halffloat": "f2", "float32": "f4", "float": "f4"}
_DATE_UNITS = ("Y", "M", "W", "D")


def shortest_floats(values: Any, dtype: Any = None) -> Any:
    """Returns a float, or lists of the same shape. Masked values become `None`."""
    # The legacy mode prints too few digits.
    with numpy.printoptions(legacy=False):
        return numpy.asanyarray(values, dtype).astype(str).astype(float).tolist()


def _with_zone(texts: Iterable[str]) -> list[str]:
    """Converts ISO 8601 in UTC. The fraction keeps 0, 3, 6 or 9 digits."""
    lines = "\n".join([*texts, ""]).replace("+00:00\n", "\n")
    while "000\n" in lines:
        lines = lines.replace("000\n", "\n")
    return lines.replace(".\n", "\n").replace("\n", "Z\n").splitlines()


def datetime_texts(times: list[datetime.datetime]) -> list[str]:
    """Either all or none of the values have a time zone."""
    if times and times[0].utcoffset() is not None:
        times = list(map(operator.methodcaller("astimezone", datetime.timezone.utc), times))
    return _with_zone(map(operator.methodcaller("isoformat"), times))


def datetime64_texts(times: NDArray[Any]) -> Any:
    """Returns a text, or lists of the same shape. NaT and masked values become `None`."""
    is_valid = ~(numpy.isnat(numpy.asarray(times)) | numpy.ma.getmaskarray(times))
    valid = numpy.asarray(times)[is_valid]
    texts = numpy.full(times.shape, None)
    if numpy.datetime_data(times.dtype)[0] in _DATE_UNITS:
        texts[is_valid] = valid.astype(str).tolist()
    else:
        with_seconds = valid.astype(numpy.promote_types(times.dtype, "M8[s]"))
        texts[is_valid] = _with_zone(with_seconds.astype(str).tolist())
    return texts.tolist()


def _time_text(nanoseconds: int) -> str:
    """`datetime.time` would drop the last three digits."""
    return str(numpy.datetime64(nanoseconds, "ns")).partition("T")[2].rstrip("0").removesuffix(".")


def plain_list(column: Any) -> list[Any]:
    """Returns the values as the library converts them. Floats keep their binary value, as vectors require."""
    if isinstance(column, numpy.ndarray):
        values = cast(NDArray[Any], column)
        # `tolist` would turn nanoseconds into integers, and drop the types of a structured array.
        return list(values) if values.dtype.kind in "MmV" else values.tolist()
    if hasattr(column, "notna"):
        objects = numpy.array(column.astype(object))
        objects[~numpy.asarray(column.notna())] = None
        return objects.tolist()
    if hasattr(column, "to_pylist"):
        return column.to_pylist(maps_as_pydicts="strict" if "map<" in str(column.type) else None)
    return column.to_list() if hasattr(column, "to_list") else list(column)


def typed_list(column: Any) -> list[Any]:
    """Like `plain_list`, but converts the values that lose their type in a list."""
    if issubclass(column.__class__, numpy.ndarray | array.array):
        values: NDArray[Any] = numpy.asanyarray(column)
        if values.dtype.kind == "M":
            return datetime64_texts(values)
        return shortest_floats(values) if values.dtype.name in _NARROW_FLOATS else plain_list(values)
    if hasattr(column, "to_pylist"):
        if str(column.type) == "time64[ns]":
            return map_column(_time_text, column.cast("int64").to_pylist())
        return _convert(plain_list(column), column.type)
    kind: Any = getattr(column, "dtype", None)
    if hasattr(kind, "pyarrow_dtype"):
        return typed_list(getattr(column, "array", column).__arrow_array__())
    # polars would widen floats and drop nanoseconds.
    if hasattr(column, "n_chunks") and re.search(r"Float16|Float32|Datetime|Time|arrow\.json", str(kind)):
        return typed_list(column.to_arrow())
    if str(kind) == "category":
        kind = kind.categories.dtype
    return _convert(plain_list(column), getattr(kind, "subtype", kind))


def _convert(values: list[Any], kind: Any) -> list[Any]:
    """`kind` is a type of Arrow, or a type without children of another library."""
    # The text of a NumPy type also shows a foreign byte order.
    name = kind.name if hasattr(kind, "byteorder") else str(kind).lower()
    if not re.search(r"float(?!64)|arrow\.json", name):
        return values
    present = drop_nulls(values)
    if name in _NARROW_FLOATS:
        present = shortest_floats(present, _NARROW_FLOATS[name])
    elif name == "extension<arrow.json>":
        present = list(map(msgspec.json.decode, present))
    elif hasattr(kind, "storage_type"):
        present = _convert(present, kind.storage_type)
    elif name.startswith(("dictionary", "run_end_encoded")):
        present = _convert(present, kind.value_type)
    elif name.startswith("map"):
        items = iter(_convert(flatten(map(operator.methodcaller("values"), present)), kind.item_type))
        present = [dict(zip(entries, items, strict=False)) for entries in present]
    elif hasattr(kind, "value_type"):
        items = iter(_convert(flatten(present), kind.value_type))
        present = list(map(list, map(itertools.islice, itertools.repeat(items), map(len, present))))
    elif hasattr(kind, "get_field_index"):
        for field in kind:
            members = list(map(operator.itemgetter(field.name), present))
            set_column(present, field.name, _convert(members, field.type))
    return restore_nulls(present, values)
