"""Splits the input of a write into encoded batches. Tables are sent as Arrow if it has their types."""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias, cast

import msgspec
import numpy
from numpy.typing import NDArray

from ._arrow_input import arrow_table, record_batch, to_stream
from ._columns import drop_nulls, kinds_of, restore_nulls
from ._errors import InvalidArgumentError, invalid
from ._frame_layout import (
    EXPIRY,
    FIELDS,
    ORIGINAL_PREFIX,
    PAYLOAD_PREFIX,
    VECTOR_PREFIX,
    VERSION,
    field_column,
    is_reserved,
    restore,
)
from ._models import Patch, Record, VectorParams
from ._results import default_vector_name, has_pyarrow, optional_module
from ._schema import has_embedding
from ._values import (
    SupportsArray,
    Vector,
    column_to_json,
    fits_float32,
    has_mask,
    is_column,
    key_to_json,
    keys_to_json,
    present,
    serialize,
    show,
    to_base64,
    to_json,
    to_list,
    vector_rows,
    vector_to_json,
)


class DataFrame(Protocol):
    @property
    def columns(self) -> Any: ...


class ArrowStream(Protocol):
    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any: ...


Data: TypeAlias = Iterable[Mapping[str, Any] | Record] | Record | Mapping[str, Any] | DataFrame | ArrowStream
VectorColumn: TypeAlias = str | SupportsArray | Iterable[Vector | None]
Vectors: TypeAlias = VectorColumn | Mapping[str, VectorColumn]

BATCH_ROWS_MAX = 1000
# For rows that the server embeds. At 20 texts per second, a batch needs 1.6 s.
BATCH_TEXTS_MAX = 32
# Such a batch also ends with the row that exceeds this size.
BATCH_TEXT_BYTES = 64 * 1024
_SHORT_TEXT_BYTES = 8 * 1024
# A small local model on one idle core is about 3 times as fast.
_EMBEDDED_BYTES_PER_S = 1000
_BATCH_BYTES_MAX = 8 * 1024 * 1024


@dataclass
class Omission:
    """The parts of a stored record that a row lacks, and that an upsert keeps."""

    vectors: list[str]
    fields: list[str] | None
    """The only paths of the payload that the row contains. `None` for the whole payload."""
    problem_if_new: str | None
    """A new record without a column of vectors is probably a mistake."""


@dataclass
class Batch:
    rows: range
    keys: list[int | str]
    encoded: Any
    """JSON as `msgspec.Raw`, or an IPC stream of Arrow as `bytes`."""
    text_bytes: int = 0
    """The size of the texts in the payloads. 0 without a derived vector."""
    omissions: dict[int, Omission] = dataclasses.field(default_factory=dict[int, Omission])
    """By row. If there are any, `encoded` is a list of records."""

    def content(self, json_field: str) -> dict[str, Any]:
        """Returns the field of the request."""
        return {"table" if isinstance(self.encoded, bytes) else json_field: self.encoded}

    @property
    def embedding_s(self) -> float:
        """The time that the server gets in addition to the timeout."""
        return self.text_bytes / _EMBEDDED_BYTES_PER_S


def _text_bytes(value: Any) -> int:
    kind: type[Any] = value.__class__
    if issubclass(kind, str):
        return len(value.encode(errors="replace"))
    if issubclass(kind, Record | Patch):
        return _text_bytes(value.payload if issubclass(kind, Record) else value.set)
    if issubclass(kind, Mapping):
        return sum(map(_text_bytes, value.values()))
    return sum(map(_text_bytes, value)) if issubclass(kind, list | tuple) else 0


def is_small(rows: Any) -> bool:
    """Whether the rows fit into one batch and the usual timeout, with any schema."""
    return rows.__class__ is list and len(rows) <= BATCH_TEXTS_MAX and _text_bytes(rows) <= _SHORT_TEXT_BYTES


def pack(
    items: Iterable[tuple[int | str, Any]],
    field: str,
    is_embedded: bool,
    first_row: int = 0,
    divisor: Callable[[], int] = lambda: 1,
) -> Iterator[Batch]:
    """Groups converted records or patches, each with its key, into JSON lists of bounded size."""
    rows_max = BATCH_TEXTS_MAX if is_embedded else BATCH_ROWS_MAX
    numbered = enumerate(items, first_row)
    while True:
        keys: list[int | str] = []
        parts: list[bytes] = []
        size = text_bytes = row = 0
        for row, (key, item) in itertools.islice(numbered, rows_max // divisor()):
            keys.append(key)
            parts.append(serialize(item, field, row))
            size += len(parts[-1])
            if is_embedded:
                text_bytes += _text_bytes(item.get("payload") or item.get("set"))
            if size > _BATCH_BYTES_MAX or text_bytes > BATCH_TEXT_BYTES:
                break
        if not keys:
            return
        encoded = msgspec.Raw(b"[%b]" % b",".join(parts))
        yield Batch(range(row + 1 - len(keys), row + 1), keys, encoded, text_bytes)


def key_batches(keys: list[int | str]) -> Iterator[Batch]:
    for start in range(0, len(keys), BATCH_ROWS_MAX):
        batch = keys[start : start + BATCH_ROWS_MAX]
        try:
            encoded = serialize(batch, "keys")
        except InvalidArgumentError:
            # Repeats the error with its row.
            for row, key in enumerate(batch, start):
                serialize(key, "keys", row)
            raise
        yield Batch(range(start, start + len(batch)), batch, msgspec.Raw(encoded))


def vectors_to_json(vectors: Mapping[str, Any], row: int) -> dict[str, Any]:
    return {
        name: vector_to_json(vector, f"vectors.{name}", row)
        for name, vector in vectors.items()
        if vector is not None
    }


def patch_to_json(patch: object, row: int) -> tuple[int | str, Any]:
    if not isinstance(patch, Patch):
        raise invalid("patches", f"must contain Patch objects, got {show(patch)}", row)
    key = key_to_json(patch.key, "key", row)
    vectors = vectors_to_json(patch.vectors or {}, row)
    return key, to_json(msgspec.structs.replace(patch, key=key, vectors=vectors), "", row)


def _slice(column: Any, start: int, stop: int) -> Any:
    if hasattr(column.__class__, "n_chunks"):
        # Early versions of polars ignore the offset of a slice when they convert lists to NumPy.
        return column.gather(numpy.arange(start, stop))
    return getattr(column, "iloc", column)[start:stop]


def _sliceable(column: Any, field: str) -> Any:
    if hasattr(column, "columns"):
        return numpy.asarray(column)
    return column if hasattr(column, "__array__") and is_column(column) else to_list(column, field)


def _as_matrix(column: Any) -> NDArray[Any] | None:
    """Returns `None` unless all rows are valid dense vectors of one length."""
    if has_mask(column):
        return None
    try:
        matrix: NDArray[Any] = numpy.asarray(column)
        if matrix.dtype == object:
            matrix = numpy.asarray(matrix.tolist())
    except ValueError:
        return None
    return matrix if matrix.ndim == 2 and matrix.size and fits_float32(matrix) else None


def _vector_column_to_json(column: Any, field: str, first_row: int) -> Any:
    if (matrix := _as_matrix(column)) is not None:
        return to_base64(matrix)
    vectors = vector_rows(column, field)
    if (matrix := _as_matrix(drop_nulls(vectors))) is not None:
        # msgspec encodes bytes as base64.
        return restore_nulls(map(bytes, numpy.ascontiguousarray(matrix, dtype="<f4")), vectors)
    return [vector_to_json(vector, field, row) for row, vector in enumerate(vectors, first_row)]


def _is_frame(data: Any) -> bool:
    return any(hasattr(data.__class__, name) for name in ("iloc", "get_column", "column_names"))


def is_table(data: Any) -> bool:
    return isinstance(data, Mapping) or _is_frame(data) or hasattr(data.__class__, "__arrow_c_stream__")


def _metadata(frame: Any) -> dict[str, Any]:
    """Returns the metadata of the columns of an Arrow table, by the names of their fields."""
    fields: Any = frame.schema if hasattr(frame.__class__, "column_names") else ()
    return {field.name.removeprefix(PAYLOAD_PREFIX): field.metadata for field in fields}


def _frame_columns(frame: Any) -> dict[str, Any]:
    names = list(frame.column_names if hasattr(frame.__class__, "column_names") else frame.columns)
    # As in an import, `Nr.` is the field `Nr`.
    plain = [name if is_reserved(name) else name.rstrip(".") for name in names if isinstance(name, str)]
    if len(set(plain)) < len(names):
        raise invalid("data", f"the names of the columns must be distinct texts, got {show(names)}")
    columns = {field: frame[name] for field, name in zip(plain, names, strict=True)}
    if hasattr(frame, "iloc"):
        for name in frame.index.names:
            if isinstance(name, str):
                columns.setdefault(name, frame.index.get_level_values(name).to_series())
    return columns


@dataclass
class _Parts:
    """The key, the vectors and the payload: values of one record, or columns of a table."""

    key: Any
    vectors: dict[str, Any]
    payload: dict[str, Any]
    originals: dict[str, Any] = dataclasses.field(default_factory=dict[str, Any])
    expires_at_ms: Any = None
    version: Any = None
    fields: Any = None
    lacks_vectors: bool = False
    vector_problem: str | None = None

    def attributes(self) -> dict[str, Any]:
        return present(expires_at_ms=self.expires_at_ms, version=self.version)


class Input:
    """The arguments of `upsert`, `replace` or `patch`. `declared` contains the vectors of the collection.

    Unless `accepts_omissions` is set, rows that lack stored vectors or fields are errors.
    """

    def __init__(
        self,
        data: Any,
        key: str,
        keys: Any,
        vectors: Any,
        declared: Mapping[str, VectorParams],
        is_patch: bool = False,
    ) -> None:
        self._data: Any = [data] if isinstance(data, Record) else {} if data is None else data
        self._key = key
        self._keys = None if keys is None else _sliceable(keys, "keys")
        self.has_embedding = has_embedding(declared)
        self.accepts_omissions = False
        self.is_merge = False
        """The server then keeps the parts that the rows lack."""
        self.accepts_arrow = True
        self.is_patch = is_patch
        self._declared = declared
        self._omissions: dict[int, Omission] = {}
        self._plain_vectors = [name for name, params in declared.items() if not params.embedding]
        self._rows_max = BATCH_TEXTS_MAX if self.has_embedding else BATCH_ROWS_MAX
        self.batch_divisor: Callable[[], int] = lambda: 1
        default_name = default_vector_name(list(declared))
        # The vector name of each column, and the vectors that are passed beside the data.
        self._vector_names = {name: name for name in declared}
        if default_name in declared:
            self._vector_names.setdefault("vector", default_name)
        # A derived vector can have the name of its source field.
        for params in declared.values():
            for path in params.embedding.fields if params.embedding else ():
                self._vector_names.pop(path.partition(".")[0], None)
        self._vectors: dict[str, Any] = {}
        self._is_explicit = vectors is not None
        if vectors is not None:
            self._vector_names.clear()
            named = (
                cast(Mapping[str, Any], vectors) if isinstance(vectors, Mapping) else {default_name: vectors}
            )
            for name, source in named.items():
                if isinstance(source, str):
                    self._vector_names[source] = name
                else:
                    self._vectors[name] = _sliceable(source, "vectors")
        self.row_count: int | None = None
        """Known after the first batch, except for streams."""

    def batches(self) -> Iterator[Batch]:
        for batch in self._batches():
            batch.omissions = self._omissions
            self._omissions = {}
            yield batch

    def _note_omission(self, parts: _Parts, fields: Any, row: int) -> None:
        vectors = self._plain_vectors if parts.lacks_vectors and not self._is_explicit else []
        if self.is_merge or (not vectors and fields is None):
            return
        if not self.accepts_omissions:
            problem = "lacks stored vectors or fields; read whole records, or pass vectors={} for no vectors"
            raise invalid("vectors" if vectors else "data", parts.vector_problem or problem, row)
        paths = None if fields is None else to_list(fields, FIELDS)
        self._omissions[row] = Omission(vectors, paths, parts.vector_problem)

    def _batches(self) -> Iterator[Batch]:
        data = self._data
        kind: type[Any] = data.__class__
        has_side_columns = self._keys is not None or bool(self._vectors)
        if issubclass(kind, Mapping):
            yield from self._table_batches(self._dict_columns(data))
        elif _is_frame(data):
            yield from self._table_batches(_frame_columns(data), _metadata(data))
        elif hasattr(kind, "__arrow_c_stream__"):
            reader = optional_module("pyarrow").RecordBatchReader.from_stream(data)
            first_row = 0
            for frame in [reader.read_all()] if has_side_columns else reader:
                parts = self._split(_frame_columns(frame), self._keys, self._vectors)
                yield from self._column_batches(parts, first_row, _metadata(frame))
                first_row += len(frame)
        elif is_column(data) and not issubclass(kind, numpy.ndarray):
            yield from pack(
                self._records(list(data) if has_side_columns else data),
                "data",
                self.has_embedding,
                divisor=self.batch_divisor,
            )
        else:
            raise invalid("data", f"must be rows or a table, got {kind.__name__}; pass a matrix as vectors=")

    def _split(
        self, fields: Mapping[str, Any], key: Any, vectors: dict[str, Any], row: int | None = None
    ) -> _Parts:
        payload = dict(fields)
        if self._keys is None:
            if self._key not in payload and self._key.rstrip(".") in payload:
                self._key = self._key.rstrip(".")
            if self._key not in payload:
                raise invalid("key", f"no column {self._key!r} in {list(fields)}; pass key= or keys=", row)
            key = payload.pop(self._key) if self._key == "key" or self.is_patch else payload[self._key]
        reserved = {name: payload.pop(name) for name in fields if is_reserved(name)}
        originals = _with_prefix(reserved, ORIGINAL_PREFIX)
        vectors = _with_prefix(reserved, VECTOR_PREFIX) | vectors
        for column, name in self._vector_names.items():
            if column in payload and name not in vectors:
                # After a read without vectors, a column can contain a field with the name of a vector.
                if column != "vector" and not self._is_explicit:
                    cell = _first_value(payload[column]) if row is None else payload[column]
                    if column in originals or isinstance(cell, str | int | float):
                        continue
                vectors[name] = payload.pop(column)
            elif self._is_explicit:
                raise invalid("vectors", f"no column {column!r} in {list(fields)}", row)
        payload |= _with_prefix(reserved, PAYLOAD_PREFIX)
        parts = _Parts(key, vectors, payload, originals, reserved.get(EXPIRY), reserved.get(VERSION))
        if self.is_patch:
            _reject_partial_fields(reserved.get(FIELDS, []), payload)
            return parts
        parts.fields = reserved.get(FIELDS)
        parts.lacks_vectors = not vectors and not self._is_explicit
        if parts.lacks_vectors and self._vector_names and not self.has_embedding:
            expected = list(self._vector_names)[-1]
            advice = "pass the name of the column as vectors=, or vectors={} for records without vectors"
            parts.vector_problem = f"no column {expected!r} in {list(fields)}; {advice}"
        return parts

    def _records(self, rows: Iterable[Any]) -> Iterator[tuple[int | str, Any]]:
        keys = None if self._keys is None else to_list(self._keys, "keys")
        side_vectors = {name: vector_rows(column, "vectors") for name, column in self._vectors.items()}
        if isinstance(rows, Sized):
            self.row_count = len(rows)
            _check_lengths(_Parts(rows if keys is None else keys, side_vectors, {}), len(rows))
        for row, item in enumerate(rows):
            key = None if keys is None else keys[row]
            vectors = {name: column[row] for name, column in side_vectors.items()}
            record: dict[str, Any] = {}
            if isinstance(item, Record):
                if is_column(item.vectors):
                    raise invalid("vectors", "a Record has them by name, such as {'default': vector}", row)
                parts = _Parts(item.key if keys is None else key, item.vectors | vectors, item.payload)
                parts.expires_at_ms = item.expires_at_ms
                parts.fields = item.fields
                parts.lacks_vectors = may_lack_vectors(item)
                parts.version = item.version
            elif isinstance(item, Mapping):
                parts = self._split(cast(Mapping[str, Any], item), key, vectors, row)
            else:
                raise invalid("data", f"must contain dicts or Records, got {show(item)}", row)
            record["key"] = key_to_json(parts.key, "key", row)
            record["vectors"] = vectors_to_json(parts.vectors, row)
            payload = record["payload"] = to_json(parts.payload, "payload", row)
            for name, text in parts.originals.items():
                # pandas represents a missing text as NaN.
                if name in payload and isinstance(text, str):
                    (payload[name],) = restore([payload[name]], [text], ORIGINAL_PREFIX + name)
            for name, value in parts.attributes().items():
                record[name] = to_json(value, name, row)
            self._note_omission(parts, parts.fields, row)
            yield record["key"], record

    def _dict_columns(self, data: Mapping[str, Any]) -> dict[str, Any]:
        if self._keys is None and self._key in data and not is_column(data[self._key]):
            return {name: [value] for name, value in data.items()}
        columns = {name: _sliceable(value, name) for name, value in data.items() if is_column(value)}
        count = len(columns.get(self._key, ()) if self._keys is None else self._keys)
        return {name: columns[name] if name in columns else [data[name]] * count for name in data}

    def _table_batches(self, columns: dict[str, Any], metadata: Any = None) -> Iterator[Batch]:
        parts = self._split(columns, self._keys, self._vectors)
        self.row_count = len(parts.key)
        return self._column_batches(parts, 0, metadata)

    def _has_omissions(self, table: _Parts) -> bool:
        lacks_parts = table.fields is not None or bool(table.lacks_vectors and self._plain_vectors)
        return lacks_parts and not self.is_merge

    def _to_arrow(self, table: _Parts, metadata: dict[str, Any] | None) -> Any:
        """Returns `None` for columns that need JSON. `metadata` is `None` for a dict of columns."""
        names = {
            name: PAYLOAD_PREFIX + name if name in self._declared else field_column(name)
            for name in table.payload
        }
        columns = {"key": table.key}
        columns |= {f"${name}": column for name, column in table.attributes().items()}
        columns |= {VECTOR_PREFIX + name: column for name, column in table.vectors.items()}
        columns |= {names[name]: column for name, column in table.payload.items()}
        columns |= {ORIGINAL_PREFIX + name: texts for name, texts in table.originals.items() if name in names}
        # The import of pyarrow costs more than it saves for lists and NumPy.
        is_frame = metadata is not None or any(hasattr(column, "to_pylist") for column in columns.values())
        if is_frame and self.accepts_arrow and not self._has_omissions(table) and has_pyarrow():
            return arrow_table(columns, {names[name]: (metadata or {}).get(name) for name in names})
        return None

    def _column_batches(self, table: _Parts, first_row: int, metadata: Any) -> Iterator[Batch]:
        count = len(table.key)
        _check_lengths(table, count)
        if (converted := self._to_arrow(table, metadata)) is not None:
            encode = functools.partial(self._arrow_batches, converted, first_row)
        else:
            encode = functools.partial(self._json_batches, table, first_row)
        start = 0
        while start < count:
            stop = min(start + self._rows_max // self.batch_divisor(), count)
            yield from _bounded(encode, start, stop)
            start = stop

    def _arrow_batches(self, table: Any, first_row: int, start: int, stop: int) -> list[Batch]:
        batch = record_batch(table, start, stop)
        text_bytes = 0
        if self.has_embedding:
            fields = [name for name in batch.column_names if not name.startswith(VECTOR_PREFIX)]
            text_bytes = batch.select(fields).nbytes
        keys = batch["key"].to_numpy(zero_copy_only=False).tolist()
        rows = range(first_row + start, first_row + stop)
        return _if_small(Batch(rows, keys, to_stream(batch), text_bytes))

    def _json_batches(self, table: _Parts, first_row: int, start: int, stop: int) -> Iterable[Batch]:
        rows = range(first_row + start, first_row + stop)
        part = _slice_table(table, start, stop)
        part.key = keys_to_json(part.key, "key", rows.start)
        payload = part.payload = {
            name: column_to_json(column, f"payload.{name}", rows.start)
            for name, column in part.payload.items()
        }
        has_nulls = False
        for name in part.originals.keys() & payload.keys():
            payload[name] = restore(
                payload[name], to_list(part.originals[name], name), ORIGINAL_PREFIX + name
            )
            has_nulls |= msgspec.Raw in kinds_of(payload[name])
        for name, column in part.attributes().items():
            setattr(part, name, column_to_json(column, f"${name}", rows.start))
        if has_nulls or self.is_patch or self._has_omissions(part):
            return pack(self._table_records(part, rows), "data", self.has_embedding, rows.start)
        vectors = {
            name: _vector_column_to_json(column, f"vectors.{name}", rows.start)
            for name, column in part.vectors.items()
        }
        columns = {"key": part.key, "vectors": vectors, "payload": payload, **part.attributes()}
        try:
            encoded = serialize(columns, "data", rows.start)
        except InvalidArgumentError:
            # The halves narrow the error down to its row.
            if len(rows) == 1:
                raise
            return []
        text_bytes = _text_bytes(payload) if self.has_embedding else 0
        return _if_small(Batch(rows, part.key, msgspec.Raw(encoded), text_bytes))

    def _table_records(self, table: _Parts, rows: range) -> Iterator[tuple[int | str, Any]]:
        """For patches, stored nulls and omissions, which the JSON columns of a request cannot contain."""
        columns = {name: vector_rows(column, "vectors") for name, column in table.vectors.items()}
        fields = [None] * len(rows) if table.fields is None else to_list(table.fields, FIELDS)
        attributes = table.attributes()
        for index, row in enumerate(rows):
            vectors = vectors_to_json({name: column[index] for name, column in columns.items()}, row)
            payload = {
                name: cells[index] for name, cells in table.payload.items() if cells[index] is not None
            }
            record: dict[str, Any] = {"key": table.key[index], "vectors": vectors}
            if self.is_patch:
                record["set"] = payload
                record["unset"] = [name for name in table.payload if name not in payload]
                record["unset_vectors"] = [name for name in columns if name not in vectors]
                record |= present(if_version=table.version and table.version[index])
            else:
                record |= present(payload=payload, **{name: attributes[name][index] for name in attributes})
                self._note_omission(table, fields[index], row)
            yield record["key"], record


def _if_small(batch: Batch) -> list[Batch]:
    is_small = len(batch.encoded) <= _BATCH_BYTES_MAX and batch.text_bytes <= BATCH_TEXT_BYTES
    return [batch] if is_small or len(batch.rows) == 1 else []


def _bounded(encode: Callable[[int, int], Iterable[Batch]], start: int, stop: int) -> Iterator[Batch]:
    """Halves the rows for which `encode` returns an empty list."""
    if batches := encode(start, stop):
        yield from batches
    else:
        yield from _bounded(encode, start, (start + stop) // 2)
        yield from _bounded(encode, (start + stop) // 2, stop)


def may_lack_vectors(record: Record) -> bool:
    """Whether the record can be the result of a read without `with_vectors`."""
    return bool(record.version) and not record.vectors


def _reject_partial_fields(selections: Any, payload: dict[str, Any]) -> None:
    for path in _first_value(selections) or ():
        if (name := path.partition(".")[0]) != path and name in payload:
            problem = f"was read only in part, and would replace the whole field; name the column {path!r}"
            raise invalid(f"payload.{name}", problem)


def _with_prefix(columns: dict[str, Any], prefix: str) -> dict[str, Any]:
    return {name.removeprefix(prefix): columns[name] for name in columns if name.startswith(prefix)}


def _first_value(column: Any) -> Any:
    for start in range(0, len(column), BATCH_ROWS_MAX):
        stop = min(start + BATCH_ROWS_MAX, len(column))
        # Most columns have a value in their first row, and converting vectors to lists is slow.
        for end in (start + 1, stop):
            if values := drop_nulls(vector_rows(_slice(column, start, end), "vectors")):
                return values[0]
    return None


def _slice_table(table: _Parts, start: int, stop: int) -> _Parts:
    def part(columns: Any) -> Any:
        if isinstance(columns, dict):
            return {name: part(column) for name, column in cast(dict[str, Any], columns).items()}
        return None if columns is None else _slice(columns, start, stop)

    names = ("key", "vectors", "payload", "originals", "expires_at_ms", "version", "fields")
    return dataclasses.replace(table, **{name: part(getattr(table, name)) for name in names})


def _check_lengths(table: _Parts, count: int) -> None:
    for name, column in table.vectors.items():
        if getattr(column, "ndim", 0) == 1 and len(column) and numpy.asarray(column).dtype.kind in "fiu":
            raise invalid(f"vectors.{name}", f"must have the shape ({count}, dims), got {column.shape}")
    for prefix, columns in [
        ("", {"keys": table.key}),
        ("vectors.", table.vectors),
        ("payload.", table.payload),
    ]:
        for name, column in columns.items():
            if len(column) != count:
                raise invalid(f"{prefix}{name}", f"must have {count} rows, got {len(column)}")
