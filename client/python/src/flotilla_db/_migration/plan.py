"""Applies the options of a migration to the schema and the records of its source."""

from collections.abc import Callable, Iterator, Mapping
from itertools import compress
from typing import Any

import numpy
from msgspec.structs import replace

from .._client import Client
from .._collection import Collection
from .._errors import AlreadyExistsError, invalid
from .._frame_layout import PAYLOAD_PREFIX, VECTOR_PREFIX
from .._models import Distance, Record, VectorParams
from .._results import optional_module
from .._values import SparseVector, show, to_list, vector_rows
from .source import Cursor, Notes, Page, Source, unpack_bits

_FIELDS_MAX = 256


class Plan:
    def __init__(
        self,
        source: Source,
        distances: Mapping[str, Distance],
        exclude: list[str],
        transform: Callable[[Record], object] | None,
        batch_size: int,
    ) -> None:
        self.source = source
        self.notes = list(source.schema.notes)
        self.vectors: dict[str, VectorParams] = {}
        self.unseen_exclusions = set(exclude) - source.schema.vectors.keys()
        self._exclude = set(exclude)
        self._transform = transform
        self._batch_size = batch_size
        names = list(source.schema.vectors)
        if not set(distances) <= set(names):
            raise invalid("distances", f"must be a dict with names from {names}, got {distances!r}")
        for name, params in source.schema.vectors.items():
            if name not in exclude:
                self._add_vector(name, replace(params, distance=distances.get(name, params.distance)))
        if self.vectors:
            self.notes.append("not copied: the settings for vector indexes, quantization and storage")

    def _add_vector(self, name: str, params: VectorParams) -> None:
        choices = ["cosine", "dot", "euclidean", "manhattan"]
        if params.kind == "sparse":
            choices = ["dot"]
        elif params.datatype == "bit":
            choices = ["hamming"]
        if params.distance not in choices:
            found = params.distance or self.source.schema.distances.get(name, "no index with a distance")
            advice = f"pass distances={{{name!r}: ...}} with one of {choices}, or exclude=[{name!r}]"
            raise invalid("distances", f"the vector {name!r} has {found}; {advice}")
        if params.dims is None and params.kind != "sparse":
            self.notes.append(f"not copied: the vector {name!r}, which has neither dimensions nor values")
            return
        stored = self.source.vector_name(name)
        if name and stored != name:
            self.notes.append(f"the vector {name!r} has the name {stored!r}")
        self.vectors[stored] = params

    def create(self, db: Client, name: str) -> Collection:
        """Accepts an existing collection with the same vectors, and with any indexes and partitions."""
        target = db.create_collection(name, vectors=self.vectors, exist_ok=True)
        existing = target.info().spec.vectors
        for vector, params in self.vectors.items():
            for option, wanted in [("datatype", params.datatype or "f32"), ("idf", bool(params.idf))]:
                if (actual := getattr(existing[vector], option)) != wanted:
                    problem = f"vectors.{vector}.{option} is {actual!r}, not {wanted!r}"
                    raise AlreadyExistsError(f"collection {name!r} has another schema: {problem}")
        return target

    def declare_fields(self, target: Collection) -> None:
        """Keeps existing declarations. New ones are lenient, because most sources allow mixed types."""
        declared = target.info().spec.fields
        added: dict[str, str] = {}
        for path, kind in self.source.schema.fields.items():
            if path in declared or self._exclude & {path, path.partition(".")[0]}:
                continue
            if len(declared) + len(added) < _FIELDS_MAX and all(path.split(".")):
                added[path] = kind
            else:
                reason = f"the limit is {_FIELDS_MAX} paths, without empty steps"
                self.notes.append(f"not copied: the index of the field {path!r}; {reason}")
        if added:
            target.alter(add_fields=added, lenient=True)

    def pages(self, cursor: Cursor, notes: Notes, keeps_tables: bool = False) -> Iterator[Page]:
        """With `keeps_tables`, a table stays one unless single records must change."""
        while True:
            page = self.source.read(cursor, self._batch_size, notes)
            if keeps_tables and page.table is not None and (table := self._convert_table(page.table)):
                yield Page([], page.next, table)
            else:
                records = page.records if page.table is None else self._records(page.table)
                yield Page([self._convert(record, notes) for record in records], page.next)
            if page.next is None:
                return
            if page.next == cursor:
                raise invalid("source_client", f"returns the page at {cursor!r} repeatedly")
            cursor = page.next

    def _convert_table(self, table: Any) -> Any:
        """Returns the columns with the names for `upsert`, or `None` if `_convert` must change records."""
        keys = table[self.source.key]
        if self._transform or (str(keys.type).startswith("int") and (keys.to_numpy() < 0).any()):
            return None
        columns = {"key": keys}
        for name in table.column_names:
            if name in self._exclude:
                continue
            if name not in self.source.schema.vectors:
                columns[PAYLOAD_PREFIX + name] = table[name]
            elif _is_stored_unchanged(table[name], self.vectors[stored := self.source.vector_name(name)]):
                columns[VECTOR_PREFIX + stored] = table[name]
            else:
                return None
        return optional_module("pyarrow").table(columns)

    def _records(self, table: Any) -> list[Record]:
        records = [Record(key) for key in table[self.source.key].to_pylist()]
        for name, column in zip(table.column_names, table.columns, strict=True):
            params = self.source.schema.vectors.get(name)
            values = to_list(column, name) if params is None else vector_rows(column, name)
            for record, value in compress(zip(records, values, strict=True), column.is_valid().to_pylist()):
                if params is None:
                    record.payload[name] = value
                else:
                    record.vectors[name] = unpack_bits(value) if params.datatype == "bit" else value
        return records

    def _convert(self, original: Record, notes: Notes) -> Record:
        self.unseen_exclusions.difference_update(original.payload)
        payload = {name: value for name, value in original.payload.items() if name not in self._exclude}
        vectors = {
            self.source.vector_name(name): vector
            for name, vector in original.vectors.items()
            if vector is not None and name not in self._exclude
        }
        record = Record(original.key, payload, vectors)
        if self._transform:
            record = self._transform(record)
            if not isinstance(record, Record):
                raise invalid("transform", f"must return a Record, got {show(record)}")
        if isinstance(record.key, int) and record.key < 0:
            notes.add("negative keys are text", record.key)
            record.key = str(record.key)
        for name, vector in list(record.vectors.items()):
            if vector is None:
                del record.vectors[name]
            elif name in self.vectors and _matches_nothing(vector, self.vectors[name]):
                notes.add(f"not copied: empty or zero values of the vector {name!r}", record.key)
                del record.vectors[name]
        return record


def _is_stored_unchanged(column: Any, params: VectorParams) -> bool:
    if params.kind != "dense" or params.datatype == "bit":
        return False
    matrix = column.combine_chunks().flatten().to_numpy(zero_copy_only=False).reshape(-1, params.dims)
    return params.distance != "cosine" or matrix.any(axis=1).all()


def _matches_nothing(vector: Any, params: VectorParams) -> bool:
    """The server rejects these vectors."""
    if isinstance(vector, SparseVector):
        return not numpy.asarray(vector.indices).size
    return not len(vector) or (params.distance == "cosine" and not numpy.any(vector))
