"""Applies the options of a migration to the schema and the records of its source."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy
from msgspec.structs import replace

from .._client import Client
from .._collection import Collection
from .._errors import AlreadyExistsError, invalid
from .._models import Distance, Record, VectorParams
from .._values import SparseVector, show
from .source import Cursor, Notes, Page, Source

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

    def pages(self, cursor: Cursor, notes: Notes) -> Iterator[Page]:
        while True:
            page = self.source.read(cursor, self._batch_size, notes)
            yield Page([self._convert(record, notes) for record in page.records], page.next)
            if page.next is None:
                return
            if page.next == cursor:
                raise invalid("source_client", f"returns the page at {cursor!r} repeatedly")
            cursor = page.next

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


def _matches_nothing(vector: Any, params: VectorParams) -> bool:
    """The server rejects these vectors."""
    if isinstance(vector, SparseVector):
        return not numpy.asarray(vector.indices).size
    return not len(vector) or (params.distance == "cosine" and not numpy.any(vector))
