"""Conversions of whole columns: no Python code for each row, exact values, and masked arrays."""

import sys

import numpy
import pandas
import pytest

from flotilla_db import FlotillaWarning, Hits, InvalidArgumentError, Patch, SparseVector, stage

MASKED = numpy.ma.array([[1, 2], [3, 4]], mask=[[0, 0], [0, 1]])


def executed_lines(function):
    count = 0

    def trace(frame, event, argument):
        nonlocal count
        count += frame.f_globals.get("__package__") == "flotilla_db"
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(previous)
    return count


@pytest.mark.parametrize("conversion", ["to_pandas", "to_polars", "to_arrow"])
def test_no_python_code_runs_for_each_row(create, conversion):
    items = create(vectors={"full": 2, "partial": 2})

    def round_trip(count):
        columns = {
            "key": numpy.arange(count),
            "full": numpy.ones((count, 2)),
            "partial": [None, [1, 2]] * (count // 2),
            "big": [2**64 - 1, None] * (count // 2),
            "number": [1, 0.5] * (count // 2),
            "nested": [{"tags": ["a"], "n": 1}] * count,
            "day": numpy.arange(count).astype("M8[D]"),
            "at": pandas.Series(pandas.date_range("2026-01-01", periods=count)),
        }
        items.upsert(columns)
        for result in (
            items.scan(limit=count, with_vectors=True),
            items.get(columns["key"], with_vectors=True),
            items.search([1, 1], vector_name="full", limit=count, exact=True, with_vectors=True),
        ):
            assert len(result.to_numpy("full")) == count
            assert items.upsert(getattr(result, conversion)()).written == count

    assert executed_lines(lambda: round_trip(1000)) - executed_lines(lambda: round_trip(20)) < 900


def test_types_and_fields_can_differ_between_pages(items):
    columns = {"key": [1, 2, 3], "vector": [[1, 2], None, [3, 4]], "late": [None, None, 2**53 + 1]}
    items.upsert({**columns, "mixed": [2**53 + 1, None, 0.5]})
    scan = items.scan(page_size=2, with_vectors=True)
    with pytest.warns(FlotillaWarning, match="'mixed'"):
        table = scan.to_arrow()
    texts = [str(2**53 + 1), None, "0.5"]
    assert table.to_pydict() == {**columns, "n": [None] * 3, "mixed": texts, "$original.mixed": texts}
    frame = scan.to_pandas()
    assert (int(frame["late"][2]), list(frame["mixed"])) == (2**53 + 1, [2**53 + 1, None, 0.5])
    with pytest.raises(InvalidArgumentError, match="row 1: vector_name"):
        scan.to_numpy()


def test_infinite_score_is_a_number_and_text_key_stays_text():
    (hit,) = Hits({"hits": [{"record": {"key": "1e3"}, "score": "-Infinity", "highlights": []}]})
    assert (hit.key, hit.score) == ("1e3", -numpy.inf)


@pytest.mark.parametrize("value", [[float("nan")], {"b": [2**64]}, {1: 2}])
def test_nested_columns_are_checked(items, value):
    with pytest.raises(InvalidArgumentError, match="row 1: payload.a"):
        items.upsert({"key": [1, 2], "a": [[1], value]}, vectors={})


@pytest.mark.parametrize("data", [None, [{}, {}]])
@pytest.mark.parametrize(
    "vectors",
    [
        MASKED,
        list(MASKED),
        pandas.Series(list(MASKED)),
        [None, MASKED[1]],
        [None, list(MASKED)],
        [None, SparseVector(MASKED[1], [1, 2])],
        [None, SparseVector([1, 2], MASKED[1])],
    ],
)
def test_masked_vector_is_rejected(items, data, vectors):
    with pytest.raises(InvalidArgumentError, match="row 1: vectors.default: .*masked"):
        items.upsert(data, keys=[1, 2], vectors=vectors)


def test_masks_in_other_arguments_are_rejected(items):
    for call, message in [
        (lambda: items.search(MASKED[1]), "vector: .*masked"),
        (lambda: items.search(MASKED[1:]), "vector: .*masked"),
        (lambda: items.search_batch(MASKED), "row 1: vectors: .*masked"),
        (lambda: stage.nearest(MASKED[1]), "vector: .*masked"),
        (lambda: stage.recommend(MASKED), "row 1: positive: .*masked"),
        (lambda: items.patch(Patch(1, vectors={"default": MASKED[1]})), "row 0: vectors.default: .*masked"),
        (lambda: items.upsert(keys=MASKED[1], vectors={}), "row 1: key: "),
        (lambda: items.get(MASKED[1]), "row 1: keys: "),
        (lambda: items.delete(MASKED[1]), "row 1: keys: "),
    ]:
        with pytest.raises(InvalidArgumentError, match=message):
            call()


def test_masked_payload_is_null_and_empty_mask_is_accepted(items):
    columns = {"n": MASKED[1], "day": MASKED[1].astype("M8[D]"), "at": numpy.array([0, "NaT"], "M8[D]")}
    items.upsert(columns, keys=MASKED[0], vectors=MASKED[[0, 0]])
    assert [each.payload for each in items.scan()] == [{"n": 3, "day": "1970-01-04", "at": "1970-01-01"}, {}]
