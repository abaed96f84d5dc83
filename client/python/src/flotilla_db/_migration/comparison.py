"""Reads the source of a migration again, and compares each record with its copy."""

from collections.abc import Iterator
from typing import Any

import msgspec
import numpy

from .._bulk import Progress
from .._collection import Collection
from .._errors import MismatchError
from .._models import Record, VectorParams
from .._values import SparseVector, normalized_key, to_json
from .plan import Plan
from .source import Notes

# For the cosine distance, databases scale a vector to the length 1 and back, which changes its last bits.
_COSINE_RELATIVE_ERROR_MAX = 1e-6


def compare(plan: Plan, target: Collection, bar: Progress) -> tuple[int, list[str]]:
    """Returns the number of records and the notes on them, or raises `MismatchError`."""
    notes = Notes()
    differences = Notes()
    total = plan.source.count()
    compared = 0
    for page in plan.pages(None, notes):
        copies = target.get([record.key for record in page.records], with_vectors=True)
        by_key = {normalized_key(copy.key): copy for copy in copies}
        for record in page.records:
            copy = by_key.get(normalized_key(record.key))
            if copy is None:
                differences.add("the record is missing", record.key)
                continue
            if copy.key != record.key:
                form = "integers" if isinstance(copy.key, int) else "UUIDs with hyphens and in lower case"
                notes.add(f"text keys are returned as {form}", record.key)
            for part in _different_parts(record, copy, plan):
                differences.add(f"{part} differs", record.key)
        compared += len(page.records)
        bar.update(compared, total)

    problems = differences.lines() + _count_problems(compared, plan.source.count(), target.count())
    if problems:
        raise MismatchError(f"collection {target.name!r} differs from its source: {'; '.join(problems)}")
    unseen = [f"no record has the excluded field {name!r}" for name in sorted(plan.unseen_exclusions)]
    return compared, notes.lines() + unseen


def _count_problems(compared: int, in_source: int, in_target: int) -> list[str]:
    if compared != in_source:
        cause = "check that it is unchanged, and that its keys are unique and not null"
        return [f"the source counts {in_source} records but returns {compared}: {cause}"]
    counts = f"the source has {in_source} records and the copy {in_target}"
    if in_target < in_source:
        return [f"{counts}: check that the source is unchanged, and that its keys stay unique in Flotilla"]
    if in_target > in_source:
        return [f"{counts}: delete the additional records or the copy"]
    return []


def _different_parts(record: Record, copy: Record, plan: Plan) -> Iterator[str]:
    # As JSON, 1, 1.0 and true differ.
    payload = msgspec.json.encode(to_json(record.payload, "payload"), order="sorted")
    if payload != msgspec.json.encode(copy.payload, order="sorted"):
        yield "the payload"
    if record.vectors.keys() != copy.vectors.keys():
        yield "the set of vectors"
        return
    for name, vector in record.vectors.items():
        if not _is_same_vector(vector, copy.vectors[name], plan.vectors.get(name, VectorParams())):
            yield f"the vector {name!r}"


def _is_same_vector(vector: Any, copy: Any, params: VectorParams) -> bool:
    if isinstance(vector, SparseVector):
        return _entries(vector) == _entries(copy)
    expected = numpy.asarray(vector, numpy.float32)
    if params.datatype == "f16":
        expected = expected.astype(numpy.float16)
    if expected.shape != copy.shape:
        return False
    tolerance = _COSINE_RELATIVE_ERROR_MAX if params.distance == "cosine" else 0
    return bool((numpy.abs(expected - copy) <= tolerance * numpy.abs(copy)).all())


def _entries(vector: SparseVector) -> dict[int, float]:
    values = numpy.asarray(vector.values, numpy.float32).tolist()
    return dict(zip(numpy.asarray(vector.indices).tolist(), values, strict=True))
