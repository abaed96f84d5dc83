"""Results of reads: lists that display as tables, and convert to NumPy, pandas, polars and Arrow."""

from __future__ import annotations

import abc
import contextlib
import datetime
import html
import importlib.util
import itertools
import operator
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, cast

import msgspec
import numpy
from numpy.typing import NDArray

from ._columns import Columns, attribute, drop_nulls, kinds_of, map_column, set_column, transpose
from ._errors import invalid, warn
from ._frame_layout import (
    EXPIRY,
    FIELDS,
    HIGHLIGHTS,
    ORIGINAL_PREFIX,
    PASSAGES,
    SCORE,
    VECTOR_PREFIX,
    field_column,
    json_texts,
    originals,
    restore,
    timestamps,
)
from ._models import Bucket, Cardinality, Hit, Percentiles, Record, Stats
from ._schema import NEXT_SUFFIX
from ._schema_cache import SchemaCache
from ._typed_columns import plain_list
from ._values import PassageVectors, to_json, vectors_from_json

if TYPE_CHECKING:
    import pandas
    import polars
    import pyarrow

T = TypeVar("T")
R = TypeVar("R", bound=Record)
# Takes the name of a column, its values, and the same with timestamps if it has any.
_Converter = Callable[[str, list[Any], list[Any] | None], Any]

_ROWS_SHOWN_MAX = 20
_CELL_CHARACTERS_MAX = 60
_PASSAGE_CHARACTERS_MAX = 200
_PASSAGE = "$passage"


def optional_module(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise ImportError(f"this conversion requires {name}: pip install {name}") from error


def has_pyarrow() -> bool:
    return importlib.util.find_spec("pyarrow") is not None


def _add_columns(columns: Columns, added: Columns, prefix: str) -> Columns:
    for name, values in added.items():
        while name in columns:
            name = f"{prefix}.{name}"
        columns[name] = values
    return columns


def _is_dense(values: list[Any]) -> bool:
    return kinds_of(values) == {numpy.ndarray} and set(attribute(drop_nulls(values), "ndim")) == {1}


def _join_vectors(values: list[Any]) -> NDArray[numpy.float32] | None:
    """Returns `None` unless all rows are dense vectors of one length."""
    if _is_dense(values) and len(drop_nulls(values)) == len(values) and len(set(map(len, values))) == 1:
        return numpy.concatenate(values).reshape(len(values), -1)
    return None


def _is_unsigned(values: list[Any]) -> bool:
    return kinds_of(values) == {int} and max(drop_nulls(values)) >= 2**63


def _pandas_column(name: str, values: list[Any], times: list[Any] | None) -> Any:
    pandas = optional_module("pandas")
    if times:
        is_flat = kinds_of(times) == {datetime.datetime}
        return pandas.Series(times, dtype="datetime64[us, UTC]" if is_flat else object)
    kinds = kinds_of(values)
    if kinds == {int} and None in values:
        return pandas.Series(values, dtype=object if _is_unsigned(values) else "Int64")
    is_rounded = kinds == {int, float} and map_column(float, values) != values
    return pandas.Series(values, dtype=object if is_rounded else None)


def _arrow_column(name: str, values: list[Any], times: list[Any] | None) -> Any:
    pyarrow = optional_module("pyarrow")
    if (matrix := _join_vectors(values)) is not None:
        return pyarrow.FixedSizeListArray.from_arrays(matrix.ravel(), matrix.shape[1])
    if _is_dense(values):
        return pyarrow.array(values)
    if PassageVectors in kinds_of(values):
        values = map_column(_as_passage_vectors, values)
    builtins = msgspec.to_builtins(values, enc_hook=operator.methodcaller("tolist"))
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        if times:
            column = pyarrow.array(times)
            if _are_restorable(msgspec.to_builtins(column.to_pylist()), msgspec.to_builtins(times)):
                return column
        column = pyarrow.array(builtins, type=pyarrow.uint64() if _is_unsigned(values) else None)
        # Arrow converts some values instead of rejecting them, such as a text among lists.
        if _has_one_type(values) or _are_restorable(column.to_pylist(), builtins):
            return column
    warn_of_json(name)
    return pyarrow.array(json_texts(builtins))


def warn_of_json(column: str) -> None:
    warn(f"the column {column!r} has values of several types, and is converted to JSON text")


def _as_passage_vectors(vector: Any) -> PassageVectors:
    return vector if isinstance(vector, PassageVectors) else PassageVectors(vector[numpy.newaxis], [])


def _has_one_type(values: list[Any]) -> bool:
    kinds = kinds_of(values)
    return len(kinds) <= 1 and kinds.isdisjoint({list, dict}) and not _is_unsigned(values)


def _boolean_count(values: list[Any]) -> int:
    return len(re.findall(rb"[:,\[](?:true|false)", msgspec.json.encode(values)))


def _are_restorable(cells: list[Any], values: list[Any]) -> bool:
    # Among floats, Arrow converts true to 1.0, which is equal only in Python.
    if _boolean_count(cells) != _boolean_count(values):
        return False
    return cells == values or restore(cells, json_texts(values), "") == values


def _cell(value: Any, column: str) -> str:
    if isinstance(value, PassageVectors):
        value = value.members
    if hasattr(value, "shape"):
        return f"float32{list(value.shape)}"
    text = "" if value is None else " ".join(str(value).split())
    width = _PASSAGE_CHARACTERS_MAX if column == _PASSAGE else _CELL_CHARACTERS_MAX
    return text if len(text) <= width else text[: width - 1] + "…"


def is_file(record: Record) -> bool:
    """Whether the record has the layout of `ingest`."""
    return str(record.key).partition("#part=")[0] == record.payload.get("file")


def _contains_passage(value: object, hit: Hit) -> bool:
    # A passage can begin in an earlier field.
    ends = (passage.text.strip().rpartition("\n")[2] for passage in hit.passages)
    return isinstance(value, str) and any(end in value for end in ends)


class Table(list[T], abc.ABC):
    """A list that displays as a table, and converts to data frames."""

    @abc.abstractmethod
    def _columns(self, rows: list[T]) -> Columns: ...

    def _frame_columns(self, convert: _Converter) -> dict[str, Any]:
        return {name: convert(name, values, None) for name, values in self._columns(self).items()}

    def to_pandas(self) -> pandas.DataFrame:
        """Integer columns with missing values get a nullable type, so that no value is rounded."""
        return optional_module("pandas").DataFrame(self._frame_columns(_pandas_column))

    def to_arrow(self) -> pyarrow.Table:
        """Dense vectors become fixed-size lists. A mixed column becomes JSON text, with a warning."""
        return optional_module("pyarrow").table(self._frame_columns(_arrow_column))

    def to_polars(self) -> polars.DataFrame:
        """Has the types of `to_arrow`, and also requires pyarrow."""
        return optional_module("polars").DataFrame(self.to_arrow())

    def _shown_columns(self, rows: list[T]) -> Columns:
        return self._columns(rows)

    def _cells(self) -> list[tuple[str, ...]]:
        columns = self._shown_columns(self[:_ROWS_SHOWN_MAX])
        if SCORE in columns:
            columns[SCORE] = [f"{score:.3f}" for score in columns[SCORE]]
        added = (SCORE, HIGHLIGHTS, _PASSAGE, "$page", "$heading")
        titles = {name: name[1:] for name in added if name[1:] not in columns}
        cells = (
            [titles.get(name, name), *(_cell(value, name) for value in values)]
            for name, values in columns.items()
        )
        return list(zip(*cells, strict=True))

    def _footer(self) -> str:
        return f"\n… {len(self):,} rows in total" if len(self) > _ROWS_SHOWN_MAX else ""

    def __repr__(self) -> str:
        rows = self._cells()
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows) + self._footer()

    def _repr_html_(self) -> str:
        lines: list[str] = []
        for row in self._cells():
            tag = "td" if lines else "th"
            lines.append("<tr>" + "".join(f"<{tag}>{html.escape(cell)}</{tag}>" for cell in row) + "</tr>")
        return f"<table>{''.join(lines)}</table>{self._footer()}"


class Records(Table[R]):
    """Records with the columns `key`, the vectors, and the payload fields. `upsert` accepts their frames.

    In frames, `datetime` fields have timestamps in UTC.
    The vector `default` is the column `vector`. The names of all other columns start with `$`:

    - `$score`, `$highlights` and `$passages` for hits.
    - `$expires_at_ms`, and `$fields` after a read with `fields`.
    - `$payload.key` for a field with a reserved name, and `$vectors.NAME` for a vector named like a field.
    - `$original.NAME` with the JSON of values that their column changes, such as null or 5 among floats.
    """

    _schema: SchemaCache | None = None

    def _score_columns(self, rows: list[R]) -> Columns:
        return {}

    def _columns(self, rows: list[R]) -> Columns:
        keys = attribute(rows, "key")
        # A number and its text are the same key, so mixed keys fit into one column.
        columns = {
            "key": list(map(str, keys)) if len(kinds_of(keys)) > 1 else keys,
            **self._score_columns(rows),
        }
        fields = transpose(attribute(rows, "payload"))
        vectors = transpose(attribute(rows, "vectors"))
        if "default" in vectors and "vector" not in vectors:
            columns["vector"] = vectors.pop("default")
        for name, values in vectors.items():
            is_ambiguous = name == "key" or name in fields or name.endswith(NEXT_SUFFIX)
            columns[VECTOR_PREFIX + name if is_ambiguous else name] = values
        return columns | {field_column(name): values for name, values in fields.items()}

    def _timestamps(self, fields: Columns) -> Columns:
        """Returns the columns that contain values of `datetime` fields."""
        paths = self._schema.datetime_fields() if self._schema and fields else []
        if paths is None and re.search(rb'"\d{4}-\d\d-\d\d', msgspec.json.encode(fields)):
            warn("datetimes stay text, because the schema is unavailable; convert before the server stops")
        converted = {name: timestamps(values, name, paths or []) for name, values in fields.items()}
        return {field_column(name): values for name, values in converted.items() if values != fields[name]}

    def _frame_columns(self, convert: _Converter) -> dict[str, Any]:
        payloads = attribute(self, "payload")
        fields = transpose(payloads)
        times = self._timestamps(fields)
        columns = {
            name: convert(name, values, times.get(name)) for name, values in self._columns(self).items()
        }
        added = {EXPIRY: attribute(self, "expires_at_ms"), FIELDS: attribute(self, "fields")}
        for name, values in fields.items():
            column = field_column(name)
            if column in times:
                cells = to_json(plain_list(columns[column]), name)
            else:
                cells = values if _has_one_type(values) else plain_list(columns[column])
            added[ORIGINAL_PREFIX + name] = originals(payloads, name, values, cells)
        return columns | {
            name: convert(name, values, None) for name, values in added.items() if kinds_of(values)
        }

    def to_numpy(self, vector_name: str | None = None) -> NDArray[numpy.float32]:
        """Returns a dense vector of all records, in the shape (rows, dims). Default: the only vector.

        Raises `InvalidArgumentError` if a record lacks it, for example after a read without `with_vectors`.
        """
        if not self:
            return numpy.empty((0, 0), dtype=numpy.float32)
        name = vector_name or default_vector_name(list(self[0].vectors))
        vectors = list(map(operator.methodcaller("get", name), attribute(self, "vectors")))
        if (matrix := _join_vectors(vectors)) is None:
            row = next((row for row, vector in enumerate(vectors) if not _is_dense([vector])), None)
            if isinstance(vectors[row or 0], PassageVectors):
                raise invalid("vector_name", f"{name!r} has several passages; use Record.vectors", row)
            raise invalid("vector_name", f"no dense vector {name!r}; read with with_vectors=True", row)
        return matrix


class Hits(Records[Hit]):
    """The hits of a search, best first. With `group_by`, the hits of all groups, one group after another."""

    def __init__(
        self,
        response: Mapping[str, Any],
        fields: Sequence[str] | None = None,
        schema: SchemaCache | None = None,
    ) -> None:
        self._schema = schema
        records = map(operator.itemgetter("record"), response["hits"])
        flat: list[Any] = list(map(cast(Any, operator).or_, response["hits"], records))
        # A score that is not finite arrives as text, which the strict mode rejects.
        super().__init__(_finish(msgspec.convert(flat, list[Hit], strict=False), fields))
        self.groups: list[tuple[Any, Hits]] = [
            (group["value"], Hits(group, fields, schema)) for group in response.get("groups", ())
        ]
        """With `group_by`: the value and the hits of each group."""
        for _, hits in self.groups:
            self.extend(hits)
        self.total: int | None = response.get("total")
        """With `with_total`: the number of all matches."""
        self.suggestion: str | None = response.get("suggestion") or None
        """With `with_suggestion`: the corrected text, if it seems to have typing errors."""
        self.aggregations = aggregations_from_json(response.get("results", {}))
        """The results of `aggregations`, by name."""
        self.is_truncated = bool(response.get("groups_truncated") or response.get("matches_truncated"))
        """The groups, the total or the aggregations may lack matches."""
        self.plan: dict[str, Any] = {name: response.get(name) for name in ("stages", "plans", "text_plan")}
        """With `explain`: these fields of the message `SearchResponse`."""
        self.cost: dict[str, Any] | None = response.get("cost")
        """With `explain`: `cpu_micros`, `memory_bytes`, `bytes_read`, `model_tokens`, `objects` if any."""

    def _score_columns(self, rows: list[Hit]) -> Columns:
        columns: Columns = {SCORE: attribute(rows, "score")}
        if any(highlights := attribute(rows, "highlights")):
            columns[HIGHLIGHTS] = highlights
        if any(passages := attribute(rows, "passages")):
            columns[PASSAGES] = msgspec.to_builtins(passages)
        return columns

    def _shown_columns(self, rows: list[Hit]) -> Columns:
        """Replaces long texts by their best passages, and the fields of files by the source."""
        columns = self._columns(rows)
        if not (passages := columns.pop(PASSAGES, None)):
            return columns
        if all(map(is_file, rows)):
            columns = {name: columns[name] for name in ("file", SCORE, HIGHLIGHTS) if name in columns}
        elif any(passage.end > _CELL_CHARACTERS_MAX for hit in rows for passage in hit.passages):
            for name, values in transpose(attribute(rows, "payload")).items():
                if any(map(_contains_passage, values, rows)):
                    del columns[field_column(name)]
        else:
            return columns
        best = transpose([each[0] if each else {} for each in passages])
        for name in ("page", "heading"):
            if any(best[name]):
                columns[f"${name}"] = [value or None for value in best[name]]
        return columns | {_PASSAGE: best["text"]}


class Buckets(Table[Bucket]):
    """Groups with the columns `value`, `count`, and one for each nested aggregation."""

    def __init__(self, result: Mapping[str, Any]) -> None:
        super().__init__(
            Bucket(bucket["value"], bucket["count"], aggregations_from_json(bucket["results"]))
            for bucket in result["buckets"]
        )
        self.other_count: int = result["other_count"]
        """The records in buckets beyond the requested size."""
        self.missing_count: int = result["missing_count"]
        """The records that belong to no bucket."""
        self.count_error_max: int = result["count_error_max"]
        """Always 0, because the counts are exact."""

    def _columns(self, rows: list[Bucket]) -> Columns:
        columns: Columns = {"value": attribute(rows, "value"), "count": attribute(rows, "count")}
        return _add_columns(columns, transpose(attribute(rows, "results")), "results")


def default_vector_name(names: Sequence[str]) -> str:
    lasting = set(names) - {name + NEXT_SUFFIX for name in names}
    return lasting.pop() if len(lasting) == 1 else "default"


def _finish(records: list[R], fields: Sequence[str] | None) -> list[R]:
    """Decodes the vectors, and stores the selection of the read."""
    if fields is not None:
        list(map(setattr, records, itertools.repeat("fields"), itertools.repeat(list(fields))))
    vectors = attribute(records, "vectors")
    for name, column in transpose(vectors).items():
        set_column(vectors, name, vectors_from_json(drop_nulls(column)))
    return records


def records_from_json(
    records: Iterable[Mapping[str, Any]], fields: Sequence[str] | None, schema: SchemaCache | None = None
) -> Records[Record]:
    result = Records(_finish(msgspec.convert(records, list[Record]), fields))
    result._schema = schema  # pyright: ignore[reportPrivateUsage]
    return result


def _aggregation_from_json(result: Mapping[str, Any]) -> Any:
    if "buckets" in result:
        return Buckets(result["buckets"])
    for name, kind in [("stats", Stats), ("percentiles", Percentiles), ("cardinality", Cardinality)]:
        if name in result:
            return kind(**result[name])
    return result.get("value")


def aggregations_from_json(results: Mapping[str, Any]) -> dict[str, Any]:
    return {name: _aggregation_from_json(results[name]) for name in sorted(results)}
