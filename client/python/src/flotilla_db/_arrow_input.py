"""Puts the columns of a write into IPC streams of Arrow. The server converts and checks their values."""

from typing import Any

import numpy

from ._columns import attribute, drop_nulls, flatten, kinds_of
from ._results import optional_module
from ._typed_columns import plain_list
from ._values import has_mask

_END_OF_STREAM = b"\xff\xff\xff\xff\0\0\0\0"


def _have_one_type(values: list[Any]) -> bool:
    """Otherwise, Arrow would change values: it converts integers to floats, and adds members to dicts."""
    kinds = kinds_of(values)
    if kinds == {numpy.ndarray}:
        dtypes = set(attribute(drop_nulls(values), "dtype"))
        if dtypes != {numpy.dtype(object)}:
            return len(dtypes) == 1 and dtypes.pop().kind in "fiub"
    elif kinds != {list}:
        return len(kinds) <= 1 and kinds <= {str, bool, int, float}
    return _have_one_type(flatten(drop_nulls(values)))


def _arrow_column(column: Any) -> Any:
    arrow = optional_module("pyarrow")
    if hasattr(column, "to_pylist"):
        return column
    dtype: Any = getattr(column, "dtype", numpy.dtype(object))
    if str(getattr(getattr(dtype, "categories", None), "dtype", dtype)).lower() == "object":
        values = plain_list(column)
        if not _have_one_type(values):
            raise TypeError("the values have several types")
        return arrow.array(values)
    if hasattr(column, "to_arrow"):
        return column.to_arrow()
    if column.ndim > 1 and not has_mask(column):
        values = arrow.array(numpy.ravel(column.astype("f4") if dtype.name == "bfloat16" else column))
        for size in reversed(column.shape[1:]):
            values = arrow.FixedSizeListArray.from_arrays(values, max(size, 1))
        return values
    converted = arrow.array(column)
    if "extension<pandas." in str(converted.type):
        raise TypeError("periods and intervals have no value in a record")
    return converted


def arrow_table(columns: dict[str, Any], metadata: dict[str, Any]) -> Any:
    """Returns `None` if Arrow has no type for exactly these values. `metadata` is by column."""
    arrow = optional_module("pyarrow")
    try:
        arrays = list(map(_arrow_column, columns.values()))
    except (TypeError, ValueError, OverflowError, NotImplementedError):
        return None
    types = zip(columns, attribute(arrays, "type"), strict=True)
    fields = [arrow.field(name, kind, metadata=metadata.get(name)) for name, kind in types]
    return arrow.Table.from_arrays(arrays, schema=arrow.schema(fields))


def _shares_buffers(kind: Any) -> bool:
    """Whether a slice of this type refers to the values of the whole column."""
    kind = getattr(kind, "storage_type", kind)
    is_shared = str(kind).partition("<")[0].endswith(("dictionary", "_view"))
    return is_shared or any(_shares_buffers(kind.field(n).type) for n in range(kind.num_fields))


def _compact(array: Any) -> Any:
    """Returns the same values without dictionaries and views."""
    arrow = optional_module("pyarrow")
    if not _shares_buffers(array.type):
        return array
    if isinstance(array, arrow.JsonArray):
        return arrow.json_(arrow.large_string()).wrap_array(_compact(array.storage))
    if isinstance(array, arrow.DictionaryArray):
        return _compact(array.dictionary).take(array.indices)
    if isinstance(array, arrow.StructArray):
        members = list(map(_compact, array.flatten()))
        return arrow.StructArray.from_arrays(members, array.type.names, mask=array.is_null())
    if isinstance(array, arrow.MapArray):
        offsets = array.offsets.to_numpy()
        keys, items = _compact(array.values[offsets[0] : offsets[-1]]).flatten()
        return arrow.MapArray.from_arrays(offsets - offsets[0], keys, items, mask=array.is_null())
    if hasattr(array, "value_lengths"):
        offsets = numpy.concatenate(([0], array.value_lengths().fill_null(0))).cumsum()
        return arrow.LargeListArray.from_arrays(offsets, _compact(array.flatten()), mask=array.is_null())
    return array.cast(arrow.large_string()) if isinstance(array, arrow.StringViewArray) else array


def record_batch(table: Any, start: int, stop: int) -> Any:
    """Returns the rows as a single batch, so that the positions in errors and conflicts are its rows."""
    arrow = optional_module("pyarrow")
    columns: list[Any] = []
    for column in table.slice(start, stop - start).columns:
        chunks = [_compact(chunk) for chunk in column.chunks if len(chunk)]
        columns.append(chunks[0] if len(chunks) == 1 else arrow.concat_arrays(chunks))
    fields = [field.with_type(column.type) for field, column in zip(table.schema, columns, strict=True)]
    return arrow.RecordBatch.from_arrays(columns, schema=arrow.schema(fields))


def to_stream(batch: Any) -> bytes:
    return b"".join([batch.schema.serialize(), batch.serialize(), _END_OF_STREAM])
