"""Results of reads: lists that display as tables, and convert to NumPy, pandas, polars and Arrow."""

from __future__ import annotations

import abc
import html
import importlib
import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec
import numpy
from numpy.typing import NDArray

from ._errors import invalid, warn
from ._models import Bucket, Cardinality, Hit, Percentiles, Record, Stats
from ._values import vector_from_json

if TYPE_CHECKING:
    import pandas
    import polars
    import pyarrow

T = TypeVar("T")
R = TypeVar("R", bound=Record)
Columns = dict[str, list[Any]]

_ROWS_SHOWN_MAX = 20
_CELL_CHARACTERS_MAX = 60


def optional_module(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise ImportError(f"this conversion requires {name}: pip install {name}") from error


def _transpose(rows: Sequence[Mapping[str, Any]]) -> Columns:
    names = dict.fromkeys(itertools.chain.from_iterable(rows))
    return {name: [row.get(name) for row in rows] for name in names}


def _add_columns(columns: Columns, added: Columns, prefix: str) -> Columns:
    for name, values in added.items():
        while name in columns:
            name = f"{prefix}.{name}"
        columns[name] = values
    return columns


def _kinds(values: list[Any]) -> set[Any]:
    kinds: set[Any] = set(map(type, values))
    return kinds - {type(None)}


def _is_matrix(values: list[Any]) -> bool:
    return bool(values) and all(getattr(value, "ndim", 0) == 1 for value in values)


def _to_builtins(values: list[Any]) -> list[Any]:
    return msgspec.to_builtins(values, enc_hook=lambda array: array.tolist())


def _is_unsigned(values: list[Any]) -> bool:
    return _kinds(values) == {int} and any(value and value >= 2**63 for value in values)


def _as_json_text(name: str, values: list[Any]) -> list[str | None]:
    warn(f"the column {name!r} has values of several types, and is converted to JSON text")
    return [None if value is None else msgspec.json.encode(value).decode() for value in values]


def _arrow_column(pyarrow: Any, name: str, values: list[Any]) -> Any:
    if _is_matrix(values):
        return pyarrow.FixedSizeListArray.from_arrays(numpy.concatenate(values), len(values[0]))
    values = _to_builtins(values)
    try:
        return pyarrow.array(values, type=pyarrow.uint64() if _is_unsigned(values) else None)
    except (TypeError, ValueError, OverflowError):
        return pyarrow.array(_as_json_text(name, values))


def _cell(value: Any) -> str:
    if hasattr(value, "shape"):
        return f"float32{list(value.shape)}"
    text = "" if value is None else " ".join(str(value).split())
    return text if len(text) <= _CELL_CHARACTERS_MAX else text[: _CELL_CHARACTERS_MAX - 1] + "…"


class Table(list[T], abc.ABC):
    """A list that displays as a table, and converts to data frames. Datetimes stay text."""

    @abc.abstractmethod
    def _columns(self, rows: list[T]) -> Columns: ...

    def to_pandas(self) -> pandas.DataFrame:
        """Integer columns with missing values get a nullable type, so that no value is rounded."""
        pandas = optional_module("pandas")
        columns = self._columns(self)
        for name, values in columns.items():
            if _kinds(values) == {int} and None in values:
                columns[name] = pandas.Series(values, dtype=object if _is_unsigned(values) else "Int64")
            elif _kinds(values) == {int, float} and any(value and float(value) != value for value in values):
                columns[name] = pandas.Series(values, dtype=object)
        return pandas.DataFrame(columns)

    def to_arrow(self) -> pyarrow.Table:
        """Dense vectors become fixed-size lists. A mixed column becomes JSON text, with a warning."""
        pyarrow = optional_module("pyarrow")
        columns = self._columns(self)
        return pyarrow.table({name: _arrow_column(pyarrow, name, columns[name]) for name in columns})

    def to_polars(self) -> polars.DataFrame:
        """Has the types of `to_arrow`, and also requires pyarrow."""
        return optional_module("polars").DataFrame(self.to_arrow())

    def _cells(self) -> list[tuple[str, ...]]:
        columns = self._columns(self[:_ROWS_SHOWN_MAX])
        if self and isinstance(self[0], Hit):
            columns["score"] = [f"{score:.3f}" for score in columns["score"]]
        return list(zip(*([name, *map(_cell, values)] for name, values in columns.items()), strict=True))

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
    """Records with the columns `key`, the vectors, and the payload fields.

    The vector `default` is the column `vector`. A payload field with the name of another column gets the
    prefix `payload.`.
    """

    def _score_columns(self, rows: list[R]) -> Columns:
        return {}

    def _columns(self, rows: list[R]) -> Columns:
        keys: list[Any] = [row.key for row in rows]
        # A number and its text are the same key, so mixed keys fit into one column.
        columns = {
            "key": list(map(str, keys)) if len(_kinds(keys)) > 1 else keys,
            **self._score_columns(rows),
        }
        vectors = _transpose([row.vectors for row in rows])
        if "default" in vectors and "vector" not in vectors:
            vectors["vector"] = vectors.pop("default")
        _add_columns(columns, vectors, "vectors")
        return _add_columns(columns, _transpose([row.payload for row in rows]), "payload")

    def to_numpy(self, vector_name: str | None = None) -> NDArray[numpy.float32]:
        """Returns a dense vector of all records, in the shape (rows, dims). Default: the only vector.

        Raises `InvalidArgumentError` if a record lacks it, for example after a read without `with_vectors`.
        """
        if not self:
            return numpy.empty((0, 0), dtype=numpy.float32)
        name = vector_name or default_vector_name(list(self[0].vectors))
        vectors: list[Any] = [record.vectors.get(name) for record in self]
        for row, vector in enumerate(vectors):
            if not _is_matrix([vector]):
                raise invalid("vector_name", f"no dense vector {name!r}; read with with_vectors=True", row)
        return numpy.stack(vectors)


class Hits(Records[Hit]):
    """The hits of a search, best first. With `group_by`, the hits of all groups, one group after another."""

    def __init__(self, response: Mapping[str, Any]) -> None:
        super().__init__(
            _with_arrays(Hit(**hit["record"], score=float(hit["score"]), highlights=hit["highlights"]))
            for hit in response["hits"]
        )
        self.groups: list[tuple[Any, Hits]] = [
            (group["value"], Hits(group)) for group in response.get("groups", ())
        ]
        """With `group_by`: the value and the hits of each group."""
        for _, hits in self.groups:
            self.extend(hits)
        self.total: int | None = response.get("total")
        """With `with_total`: the number of all matches."""
        self.aggregations = aggregations_from_json(response.get("results", {}))
        """The results of `aggregations`, by name."""
        self.is_truncated = bool(response.get("groups_truncated") or response.get("matches_truncated"))
        """The groups, the total or the aggregations may lack matches."""
        self.plan: dict[str, Any] = {name: response.get(name) for name in ("stages", "plans", "text_plan")}
        """With `explain`: these fields of the message `SearchResponse`."""

    def _score_columns(self, rows: list[Hit]) -> Columns:
        columns: Columns = {"score": [hit.score for hit in rows]}
        if any(hit.highlights for hit in rows):
            columns["highlights"] = [hit.highlights for hit in rows]
        return columns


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
        """Each count may be too low by at most this number."""

    def _columns(self, rows: list[Bucket]) -> Columns:
        columns: Columns = {"value": [row.value for row in rows], "count": [row.count for row in rows]}
        return _add_columns(columns, _transpose([row.results for row in rows]), "results")


def default_vector_name(names: Sequence[str]) -> str:
    return names[0] if len(names) == 1 else "default"


def _with_arrays(record: R) -> R:
    if record.vectors:
        record.vectors = {name: vector_from_json(vector) for name, vector in record.vectors.items()}
    return record


def records_from_json(records: Iterable[Mapping[str, Any]]) -> Records[Record]:
    return Records(map(_with_arrays, msgspec.convert(records, list[Record])))


def _aggregation_from_json(result: Mapping[str, Any]) -> Any:
    if "buckets" in result:
        return Buckets(result["buckets"])
    for name, kind in [("stats", Stats), ("percentiles", Percentiles), ("cardinality", Cardinality)]:
        if name in result:
            return kind(**result[name])
    return result.get("value")


def aggregations_from_json(results: Mapping[str, Any]) -> dict[str, Any]:
    return {name: _aggregation_from_json(results[name]) for name in sorted(results)}
