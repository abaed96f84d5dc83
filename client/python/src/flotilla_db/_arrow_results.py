"""Converts the record batches of a scan to the results that `Records` has for the same records."""

import itertools
import types
from typing import Any

import msgspec
import numpy
from numpy.typing import NDArray

from ._columns import drop_nulls, flatten, map_column, restore_nulls, validity
from ._frame_layout import FIELDS, ORIGINAL_PREFIX, PAYLOAD_PREFIX, VECTOR_PREFIX
from ._results import default_vector_name, optional_module
from ._values import vectors_from_json

_KEY_MAX = str(2**64 - 1)


def is_json(field: Any) -> bool:
    return b"flotilla.json" in (field.metadata or {})


def _key_order(keys: Any) -> Any:
    """Returns the positions in the order of a scan. In a column of texts, numbers precede the other keys."""
    arrow = optional_module("pyarrow")
    compute = optional_module("pyarrow.compute")
    if arrow.types.is_integer(keys.type):
        return compute.sort_indices(keys)
    lengths = compute.binary_length(keys)
    fits = compute.or_(compute.less(lengths, len(_KEY_MAX)), compute.less_equal(keys, _KEY_MAX))
    is_number = compute.and_(compute.match_substring_regex(keys, "^(0|[1-9][0-9]{0,19})$"), fits)
    ranks = arrow.table({"digits": compute.if_else(is_number, lengths, len(_KEY_MAX) + 1), "key": keys})
    return compute.sort_indices(ranks, [("digits", "ascending"), ("key", "ascending")])


def sort_by_key(table: Any) -> Any:
    """Each record batch must be sorted. Raises `ValueError` if a column exceeds 2 GiB and needs sorting."""
    chunks = [chunk for chunk in table["key"].chunks if len(chunk)]
    if len(chunks) < 2:
        return table
    ends = optional_module("pyarrow").concat_arrays(flatten((chunk[:1], chunk[-1:]) for chunk in chunks))
    if _key_order(ends).to_pylist() == list(range(len(ends))):
        return table
    return table.take(_key_order(table["key"]))


def _is_dense(column: Any) -> bool:
    # Only vectors have lists of a fixed size.
    return hasattr(column.type, "list_size") and not column.null_count


def _matrix(vectors: Any) -> NDArray[numpy.float32]:
    """Returns a view. Arrow marks the received buffer as read-only, but nothing else refers to it."""
    view = vectors.flatten().to_numpy().reshape(-1, vectors.type.list_size)
    interface = {**view.__array_interface__, "data": (view.ctypes.data, False)}
    return numpy.asarray(types.SimpleNamespace(__array_interface__=interface, owner=view))


def to_numpy(table: Any, vector_name: str | None) -> NDArray[numpy.float32] | None:
    """`table` has no fields. Returns `None` unless it has rows, and all of them have this dense vector."""
    columns = {
        "default" if name == "vector" else name.removeprefix(VECTOR_PREFIX): table[name]
        for name in table.column_names
        if name.startswith(VECTOR_PREFIX) or not (name == "key" or name.startswith("$"))
    }
    column = columns.get(vector_name or default_vector_name(list(columns)))
    if column is None or not len(table) or not _is_dense(column):
        return None
    parts = [_matrix(chunk) for chunk in column.chunks if len(chunk)]
    return parts[0] if len(parts) == 1 else numpy.concatenate(parts)


def _exact_values(column: Any, originals: Any) -> list[Any]:
    texts = originals.to_pylist()
    exact = dict(itertools.compress(enumerate(map_column(msgspec.json.decode, texts)), validity(texts)))
    return list(map(exact.get, itertools.count(), column.to_pylist()))


def _pandas_column(table: Any, field: Any) -> Any:
    arrow = optional_module("pyarrow")
    pandas = optional_module("pandas")
    column = table[field.name]
    original = ORIGINAL_PREFIX + field.name.removeprefix(PAYLOAD_PREFIX)
    if is_json(field):
        values = map_column(msgspec.json.decode, column.to_pylist())
    elif not arrow.types.is_nested(field.type):
        nullable = {arrow.int64(): pandas.Int64Dtype(), arrow.uint64(): pandas.UInt64Dtype()}
        return column.to_pandas(types_mapper=nullable.get if column.null_count else None)
    elif field.name == FIELDS:
        values = column[:1].to_pylist() * len(column)
    elif _is_dense(column):
        values = flatten(map(_matrix, column.chunks))
    elif _has_float32(field.type) and column.null_count < len(column):
        cells = column.to_pylist()
        values = restore_nulls(vectors_from_json(drop_nulls(cells)), cells)
    else:
        # `to_pandas` would round the integers of lists with nulls.
        values = (
            _exact_values(column, table[original]) if original in table.schema.names else column.to_pylist()
        )
    return pandas.Series(values, dtype=object)


def _has_float32(kind: Any) -> bool:
    """Only vectors have this type."""
    return str(kind) == "float" or any(_has_float32(kind.field(n).type) for n in range(kind.num_fields))


def to_pandas(table: Any) -> Any:
    return optional_module("pandas").DataFrame(
        {each.name: _pandas_column(table, each) for each in table.schema}
    )
