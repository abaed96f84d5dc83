"""Converts Python values to the JSON of the API, and rejects those that JSON would change."""

import contextlib
import datetime
import decimal
import enum
import itertools
import math
import operator
import pathlib
import re
import reprlib
import uuid
from array import ArrayType
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol, TypeAlias

import msgspec
import numpy
from numpy.typing import NDArray

from ._columns import attribute, drop_nulls, flatten, have_kind, kinds_of, restore_nulls
from ._errors import invalid
from ._typed_columns import datetime_texts, plain_list, typed_list


class SupportsArray(Protocol):
    def __array__(self) -> NDArray[Any]: ...


class SparseVector(msgspec.Struct, frozen=True):
    """One value for each index. Indices are distinct, and below 2^32."""

    indices: Sequence[int] | SupportsArray
    values: Sequence[float] | SupportsArray


class PassageVectors(msgspec.Struct, frozen=True):
    """The derived vector of a text with several passages."""

    members: NDArray[numpy.float32]
    """The shape is (passages, dims)."""
    spans: Sequence[int]
    """The start and the end of each passage, in UTF-8 bytes."""


Key: TypeAlias = int | str | uuid.UUID | numpy.integer[Any]
Vector: TypeAlias = Sequence[float] | Sequence[Sequence[float]] | SupportsArray | SparseVector

_UNCHANGED = frozenset({str, bool, type(None), msgspec.Raw, datetime.date, uuid.UUID})
_INTEGERS = range(-(2**63), 2**64)
_UUID_DIGITS = r"(?:[0-9a-f]{32}|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})"
_UUID = re.compile(rf"(?:urn:uuid:)?{_UUID_DIGITS}|\{{{_UUID_DIGITS}\}}", re.ASCII | re.IGNORECASE)
_FLOAT32_MAX = numpy.finfo(numpy.float32).max


class Expression:
    """A part of a request, made by `F`, `agg` or `stage`."""

    def __init__(self, message: Mapping[str, Any]) -> None:
        self.message = message
        """The form of the HTTP API."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}({encode(self.message).decode()})"


def show(value: object) -> str:
    return f"{reprlib.repr(value)} ({type(value).__name__})"


def present(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def to_list(values: Any, field: str) -> list[Any]:
    """Accepts iterables and the columns of NumPy, pandas, polars and Arrow."""
    return typed_list(_checked_column(values, field))


def _checked_column(values: Any, field: str) -> Any:
    if not is_column(values):
        raise invalid(field, f"must be a list, got {show(values)}")
    return values


def is_column(value: object) -> bool:
    is_scalar = getattr(value, "ndim", 1) == 0 or isinstance(value, str | bytes | Mapping)
    return not is_scalar and isinstance(value, Iterable)


def to_json(value: Any, field: str, row: int | None = None) -> Any:
    kind: type[Any] = value.__class__
    if kind in _UNCHANGED:
        return value
    if kind is int:
        if value not in _INTEGERS:
            raise invalid(field, f"must be an integer from -2^63 to 2^64 - 1, got {value}", row)
        return value
    if kind is float:
        if not math.isfinite(value):
            raise invalid(field, f"must be a finite number or None, got {value}", row)
        return value
    if kind is list:
        return [to_json(item, field, row) for item in value]
    if kind is dict:
        converted: dict[str, Any] = {}
        for name, item in value.items():
            if not isinstance(name, str):
                raise invalid(field, f"names must be text, got {show(name)}", row)
            converted[str(name)] = to_json(item, f"{field}.{name}" if field else name, row)
        return converted
    return to_json(_to_builtin(value, field, row), field, row)


def _to_builtin(value: Any, field: str, row: int | None) -> Any:
    kind: type[Any] = value.__class__
    if issubclass(kind, Expression):
        return value.message
    if issubclass(kind, msgspec.Struct):
        return present(**msgspec.structs.asdict(value))
    if issubclass(kind, enum.Enum):
        return value.value
    if issubclass(kind, Mapping):
        return dict(value)
    if issubclass(kind, list | tuple | set | frozenset | range | numpy.ndarray | ArrayType):
        return typed_list(value)
    if issubclass(kind, str | pathlib.PurePath):
        return str(value)
    if kind in (numpy.datetime64, numpy.float16, numpy.float32):
        return typed_list(numpy.asarray(value))
    if issubclass(kind, numpy.void) and value.dtype.names:
        return {name: value[name] for name in value.dtype.names}
    if issubclass(kind, datetime.datetime):
        try:
            # Only `pandas.NaT` differs from itself.
            return datetime_texts([value])[0] if value == value else None
        except OverflowError:
            raise invalid(field, f"must be within the years 1 to 9999 in UTC, got {value}", row) from None
    if issubclass(kind, datetime.date | datetime.time):
        return re.sub(r"(\.\d*[1-9])0+\b", r"\1", value.isoformat())
    if issubclass(kind, numpy.floating):
        return float(value)
    if issubclass(kind, numpy.generic) and value.dtype.kind in "biu":
        return value.item()
    if issubclass(kind, decimal.Decimal) and value.is_finite():
        if value.as_tuple().exponent >= 0:
            return int(value)
        if decimal.Decimal(repr(float(value))) != value:
            raise invalid(field, f"a float would round {value}; convert it to text or to a float", row)
        return float(value)
    raise invalid(
        field, f"must be text, a number, a boolean, a date, a list or a dict, got {show(value)}", row
    )


def _is_json(values: list[Any]) -> bool:
    """Checks one level of nesting at a time. If true, `to_json` would return each value unchanged."""
    kinds = kinds_of(values) - _UNCHANGED
    if not kinds <= {int, float, list, dict}:
        return False
    for kind in kinds:
        group = list(itertools.compress(values, have_kind(values, kind)))
        if kind is int:
            is_valid = min(group) in _INTEGERS and max(group) in _INTEGERS
        elif kind is float:
            is_valid = all(map(math.isfinite, group))
        elif kind is list:
            is_valid = _is_json(flatten(group))
        else:
            members = flatten(map(operator.methodcaller("values"), group))
            is_valid = all(have_kind(flatten(group), str)) and _is_json(members)
        if not is_valid:
            return False
    return True


def column_to_json(column: Any, field: str, first_row: int) -> list[Any]:
    """Like `to_json` for each value, which only runs for rare types and to find the row of an error."""
    values = to_list(column, field)
    kinds = kinds_of(values)
    if len(kinds) == 1 and issubclass(kinds.pop(), datetime.datetime):
        times = drop_nulls(values)
        with contextlib.suppress(OverflowError):
            if all(map(operator.eq, times, times)) and len(set(map(type, attribute(times, "tzinfo")))) == 1:
                return restore_nulls(datetime_texts(times), values)
    if _is_json(values):
        return values
    return [to_json(value, field, row) for row, value in enumerate(values, first_row)]


def key_to_json(key: Any, field: str, row: int | None = None) -> int | str:
    kind: type[Any] = key.__class__
    if issubclass(kind, str | uuid.UUID):
        return str(key)
    if issubclass(kind, int | numpy.integer) and kind is not bool and 0 <= int(key) < 2**64:
        return int(key)
    raise invalid(field, f"must be text, a UUID or an integer from 0 to 2^64 - 1, got {show(key)}", row)


def normalized_key(key: object) -> str:
    """Equal for all notations of a key."""
    text = str(key)
    return str(uuid.UUID(text.lower())) if _UUID.fullmatch(text) else text


def keys_to_json(keys: Any, field: str = "keys", first_row: int = 0) -> list[int | str]:
    values = to_list(keys, field)
    kinds: set[Any] = set(map(type, values))
    if kinds == {str} or (kinds == {int} and min(values) >= 0 and max(values) < 2**64):
        return values
    return [key_to_json(key, field, row) for row, key in enumerate(values, first_row)]


def vector_rows(column: Any, field: str) -> list[Any]:
    return list(column) if getattr(column, "ndim", 1) > 1 else plain_list(_checked_column(column, field))


def _is_real(array: NDArray[Any]) -> bool:
    return array.dtype.kind in "fiub" or array.dtype.name == "bfloat16"


def fits_float32(array: NDArray[Any]) -> bool:
    if not _is_real(array):
        return False
    # For the vector of a search, this is faster than two reductions.
    if array.dtype == numpy.float32 and array.ndim == 1:
        return bool(numpy.count_nonzero(numpy.isfinite(array)) == array.size)
    # NaN fails both comparisons.
    return not array.size or bool(array.max() <= _FLOAT32_MAX and array.min() >= -_FLOAT32_MAX)


def to_base64(array: NDArray[Any]) -> msgspec.Raw:
    return msgspec.Raw(msgspec.json.encode(numpy.ascontiguousarray(array, dtype="<f4").data))


def has_mask(array: Any) -> bool:
    """Whether the array, or an array in a list, has masked values. `numpy.asarray` would unmask them."""
    if array.__class__ is numpy.ndarray and not array.dtype.hasobject:
        return False
    has_objects = getattr(getattr(array, "dtype", None), "kind", "") == "O" and is_column(array)
    parts: list[Any] = [array]
    if has_objects or issubclass(array.__class__, Sequence):
        parts.extend(array)
    if not any(issubclass(each, numpy.ma.MaskedArray) for each in kinds_of(parts)):
        return False
    return any(map(numpy.ma.is_masked, parts))


def reject_mask(vector: Any, field: str, row: int | None = None) -> None:
    if has_mask(vector):
        raise invalid(field, "must not have masked components; replace them with filled()", row)


def vector_to_json(vector: Any, field: str, row: int | None = None) -> Any:
    if vector is None:
        return None
    kind: type[Any] = vector.__class__
    if issubclass(kind, SparseVector | PassageVectors | dict):
        parts = msgspec.structs.asdict(vector) if isinstance(vector, msgspec.Struct) else vector
        if parts.keys() == {"members", "spans"}:
            return _passages_to_json(parts["members"], to_list(parts["spans"], field), field, row)
        exact = {name: plain_list(part) if is_column(part) else part for name, part in parts.items()}
        return _sparse_to_json(to_json(exact, field, row), field, row)
    reject_mask(vector, field, row)
    try:
        array: NDArray[Any] = numpy.asarray(vector)
        if array.dtype == object:
            array = numpy.asarray(array.tolist())
    except ValueError:
        raise invalid(field, "the vectors of a multivector must have the same length", row) from None
    if not _is_real(array):
        raise invalid(field, f"must contain real numbers, got dtype {array.dtype}: {show(vector)}", row)
    if array.ndim not in (1, 2):
        raise invalid(field, f"must have the shape (dims,) or (members, dims), got {array.shape}", row)
    if not fits_float32(array):
        index = int(numpy.argmin(numpy.abs(array) <= _FLOAT32_MAX))
        raise invalid(field, f"component {index} must be a finite 32-bit float, got {array.flat[index]}", row)
    return (
        to_base64(array)
        if array.ndim == 1
        else msgspec.Raw(msgspec.json.encode(array.astype(float).tolist()))
    )


def _passages_to_json(members: Any, spans: list[Any], field: str, row: int | None) -> Any:
    # In a column of Arrow, the plain vectors of short texts have the same type.
    if not spans and len(members) == 1:
        return vector_to_json(members[0], field, row)
    return {"members": vector_to_json(members, field, row), "spans": to_json(spans, field, row)}


def _sparse_to_json(vector: dict[str, Any], field: str, row: int | None) -> dict[str, Any]:
    has_lists = vector.keys() == {"indices", "values"} and all(map(is_column, vector.values()))
    if not has_lists or len(vector["indices"]) != len(vector["values"]):
        raise invalid(field, f"must have `indices` and `values` of the same length, got {show(vector)}", row)
    if None in vector["indices"] or None in vector["values"]:
        raise invalid(field, f"must not have masked or missing components, got {show(vector)}", row)
    order = sorted(range(len(vector["indices"])), key=vector["indices"].__getitem__)
    return {name: [values[position] for position in order] for name, values in vector.items()}


def vectors_from_json(vectors: list[Any]) -> Iterable[Any]:
    """Decodes vectors of one kind. Each owns its memory, so that a record does not keep its page alive."""
    if "spans" in next(itertools.compress(vectors, have_kind(vectors, dict)), ()):
        return map(_derived_from_json, vectors)
    if isinstance(vectors[0], str):
        buffers = msgspec.convert(vectors, list[bytearray])
        return map(numpy.frombuffer, buffers, itertools.repeat(numpy.dtype("<f4")))
    if isinstance(vectors[0], dict):
        return itertools.starmap(SparseVector, map(operator.itemgetter("indices", "values"), vectors))
    return map(numpy.array, vectors, itertools.repeat(numpy.float32))


def _derived_from_json(vector: Any) -> Any:
    if vector.__class__ is dict:
        return PassageVectors(numpy.array(list(vectors_from_json(vector["members"]))), vector["spans"])
    return next(iter(vectors_from_json([vector])))


def serialize(converted: Any, field: str, row: int | None = None) -> bytes:
    try:
        return msgspec.json.encode(converted)
    except UnicodeEncodeError as error:
        raise invalid(field, f"text must be valid Unicode, got {show(error.object)}", row) from None


def encode(message: Mapping[str, Any]) -> bytes:
    return serialize(to_json(message, ""), "request")
