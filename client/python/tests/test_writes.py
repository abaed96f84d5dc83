"""The forms of input, their errors, and the order and the outcome of batches."""

import datetime
import decimal
import pickle
import uuid

import numpy
import pandas
import polars
import pyarrow
import pytest

from flotilla_db import (
    F,
    FlotillaWarning,
    InvalidArgumentError,
    NotFoundError,
    Patch,
    Record,
    SparseVector,
    VectorParams,
)
from flotilla_db._input import Input

COUNT = 2500
MATRIX = numpy.arange(2 * COUNT, dtype="f4").reshape(COUNT, 2)
FORMS = {
    "columns": lambda columns: columns,
    "rows": lambda columns: (
        dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)
    ),
    "pandas": lambda columns: pandas.DataFrame(columns).set_index("key"),
    "polars": polars.DataFrame,
    "arrow": pyarrow.table,
    "stream": lambda columns: pyarrow.table(columns).to_reader(1200),
}


def columns():
    return {"key": list(range(COUNT)), "vector": MATRIX.tolist(), "n": list(range(COUNT))}


def rows_of(ranges):
    return [row for rows in ranges for row in rows]


@pytest.mark.parametrize("form", FORMS)
def test_each_form_stores_the_same_records(items, form):
    assert items.upsert(FORMS[form](columns())).inserted == COUNT
    records = items.scan(with_vectors=True).to_list()
    assert [(record.key, record.payload) for record in records] == [(n, {"n": n}) for n in range(COUNT)]
    assert numpy.array_equal(records.to_numpy(), MATRIX)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("vector", [[1.0, float("nan")], [1.0, 2.0, 3.0]], ids=["by client", "by server"])
def test_rejected_row_is_named_with_the_written_rows(items, form, vector):
    data = columns()
    data["vector"][1300] = vector
    with pytest.raises(
        InvalidArgumentError, match=r"row 1300: vectors\.default.*rows written: 0 to"
    ) as caught:
        items.upsert(FORMS[form](data))
    error = pickle.loads(pickle.dumps(caught.value))
    assert (error.row, error.uncertain) == (1300, [])
    assert rows_of(error.written) == [record.key for record in items.scan()]


@pytest.mark.parametrize(
    "matrix",
    [
        MATRIX.astype(">f8"),
        numpy.asfortranarray(MATRIX, dtype="i2"),
        pandas.DataFrame(MATRIX),
        polars.Series(MATRIX),
        pyarrow.FixedSizeListArray.from_arrays(MATRIX.ravel(), 2),
    ],
)
@pytest.mark.parametrize("data", [None, [{}] * 1100])
def test_matrix_beside_the_data(items, matrix, data):
    items.upsert(data, keys=numpy.arange(1100), vectors=matrix[3:1103])
    assert numpy.array_equal(items.get(range(1100), with_vectors=True).to_numpy(), MATRIX[3:1103])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"vectors": numpy.ones((3, 2))}, "vectors.default: must have 2 rows, got 3"),
        ({"vectors": numpy.ones(2)}, r"shape \(2, dims\), got \(2,\)"),
        ({"vectors": numpy.ones((2, 3))}, "row 0: vectors.default.*2.*3"),
        ({"vectors": numpy.ones((2, 2), complex)}, "row 0: .* dtype complex128"),
        ({"vectors": [[1, 2], ["1", "2"]]}, "row 1: .* real numbers"),
        ({"vectors": [[1, 2], [1, 1e39]]}, r"row 1: .* component 1 .* 1e\+39"),
        ({"vectors": numpy.array([[1, 2], [numpy.inf, 1]], "f2")}, "row 1: .* component 0 .* inf"),
        ({"vectors": "embedding"}, "vectors: no column 'embedding'"),
        ({"vectors": None, "data": {"embedding": MATRIX[:2]}}, r"no column 'vector' in \['embedding'\]"),
        ({"keys": None, "data": [{"id": 1}, {"id": 2}]}, r"row 0: key: no column 'key' in \['id'\]"),
        ({"keys": [1, 2.0]}, "row 1: key: .* 2.0"),
        ({"keys": [1, -1]}, "row 1: key: .* -1"),
        ({"keys": [1, ""]}, "row 1: key"),
        ({"keys": "ab"}, "keys: must be a list"),
        ({"data": [Record(1), Record(2, {}, [1, 2])]}, "row 1: vectors: .* by name"),
        ({"data": MATRIX}, "pass a matrix as vectors="),
        ({"data": {"n": [1, "x"]}}, "row 1: payload.n"),
        ({"data": {"a": [1.0, float("nan")]}}, "row 1: payload.a: .* nan"),
        ({"data": {"a": [1, 2**64]}}, "row 1: payload.a: .* 18446744073709551616"),
        ({"data": {"a": ["\ud800", ""]}}, "row 0: .* valid Unicode"),
        ({"data": [{}, {"a": {"b": [b"x"]}}]}, "row 1: payload.a.b: .*bytes"),
        ({"data": [{}, {"a": decimal.Decimal("0.12345678901234567890")}]}, "row 1: .* would round"),
    ],
)
def test_bad_input(items, arguments, message):
    with pytest.raises(InvalidArgumentError, match=f"{message}.*rows written: none"):
        items.upsert(**{"keys": [1, 2], "vectors": MATRIX[:2], **arguments})
    assert items.count() == 0


@pytest.mark.parametrize("conversion", ["to_pandas", "to_polars", "to_arrow"])
def test_frames_copy_a_collection_exactly(create, conversion):
    vectors = {
        "dense": VectorParams(2, "dot"),
        "sparse": VectorParams(kind="sparse"),
        "multi": VectorParams(2, "dot", "multi"),
    }
    source = create(vectors=vectors)
    values = {"dense": [1, 2], "sparse": SparseVector([7, 3], numpy.array([1, 2])), "multi": MATRIX[:3]}
    payload = {"big": 2**53 + 1, "huge": 2**64 - 1, "float": 1.0, "no": False, "tags": ["a"], "map": {"a": 1}}
    source.upsert([Record(2**64 - 1, payload, values), Record("empty")])
    copy = create(vectors=vectors)
    copy.upsert(getattr(source.scan(with_vectors=True), conversion)())
    full, empty = copy.scan(with_vectors=True)
    assert (full.key, repr(sorted(full.payload.items()))) == (2**64 - 1, repr(sorted(payload.items())))
    assert full.vectors["sparse"] == SparseVector([3, 7], [2, 1])
    assert numpy.array_equal(full.vectors["multi"], MATRIX[:3])
    assert (empty.payload, empty.vectors) == ({}, {})


def test_mixed_columns_and_reserved_names_keep_their_values(items):
    items.upsert([Record(1, {"key": 1}), Record(2, {"key": "1"})])
    with pytest.warns(FlotillaWarning, match="several types"):
        table = items.scan().to_arrow()
    texts = ["1", '"1"']
    assert table.to_pydict() == {
        "key": [1, 2],
        "n": [None] * 2,
        "$payload.key": texts,
        "$original.key": texts,
    }


def test_table_without_vectors_keeps_them_but_adds_no_record(items):
    items.upsert(columns())
    with pytest.raises(InvalidArgumentError, match=f"row {COUNT}: vectors: no column 'vector'.*0 to 1999"):
        items.upsert({"key": range(COUNT + 1), "n": pandas.array([7] * (COUNT + 1))})
    assert items.count("n = 7") == 2000
    assert numpy.array_equal(items.scan(with_vectors=True).to_numpy(), MATRIX)


def test_arrow_map_is_a_dict(items):
    labels = pyarrow.array([{"a": 1}], pyarrow.map_(pyarrow.string(), pyarrow.int8()))
    items.upsert(pyarrow.table({"key": [1], "labels": labels}), vectors={})
    assert items.count(F.labels.a == 1) == 1


def test_datetimes_of_all_libraries_are_equal(create):
    events = create(fields={"at": "datetime"})
    at = datetime.datetime(2026, 1, 31, 8)
    events.upsert({"key": 1, "at": at})
    events.upsert({"key": [2], "at": numpy.array([at], "M8[ns]")})
    events.upsert(pandas.DataFrame({"key": [3, 4], "at": [pandas.Timestamp("2026-01-31T09:00+01:00"), None]}))
    events.upsert(polars.DataFrame({"key": [5], "at": [at]}))
    assert [record.key for record in events.scan(F.at == at)] == [1, 2, 3, 5]


@pytest.mark.parametrize(
    "notations", [(7, "7"), (uuid.UUID(int=2**127 + 10), uuid.UUID(int=2**127 + 10).hex.upper())]
)
def test_small_batch_does_not_overtake_large_one_with_the_same_key(create, notations):
    items = create()
    keys = [*range(100, 1099), *notations]
    with pytest.warns(FlotillaWarning, match="same key in 1 of 1001 rows"):
        items.upsert({"key": keys, "n": range(1001), "padding": [list(range(200))] * 1001})
    assert items.get(notations[:1])[0].payload["n"] == 1000


@pytest.mark.parametrize("form", FORMS)
def test_repeated_keys_are_reported(items, form):
    data = columns() | {"key": ["a-1", "A1", *map(str, range(COUNT - 4)), "0", "2000"]}
    with pytest.warns(FlotillaWarning, match="same key in 2 of 2500 rows"):
        items.upsert(FORMS[form](data))
    assert (items.count(), items.get([0])[0].payload["n"]) == (COUNT - 2, COUNT - 2)


@pytest.mark.parametrize("form", ["columns", "rows"])
def test_large_rows_get_smaller_batches(form):
    data = FORMS[form]({"key": range(30), "text": ["x" * 1_000_000] * 30})
    batches = list(Input(data, "key", None, None, {}).batches())
    assert rows_of(batch.rows for batch in batches) == list(range(30))
    assert max(len(batch.encoded) for batch in batches) < 10_000_000


def test_conflicts_have_rows_of_the_input(items, capsys):
    items.upsert([Record(2100)])
    result = items.upsert(columns(), mode="insert_only", progress=True)
    assert (result.written, [(each.key, each.row) for each in result.conflicts]) == (
        COUNT - 1,
        [(2100, 2100)],
    )
    assert "2500/2500" in capsys.readouterr().err
    records = items.get([1])
    assert [items.upsert(records, mode="if_version").written for _ in range(2)] == [1, 0]


def test_patch_and_delete(items):
    items.upsert(columns())
    result = items.patch(
        [Patch(0, set={"a.b": False}, unset=["n"], vectors={"default": [9, 9]}), Patch("x", {"n": 1})]
    )
    assert [conflict.row for conflict in result.conflicts] == [1]
    assert items.patch_matching(F.n < 3, set={"n": -1}).written == 2
    assert items.delete(filter="n = -1").removed == 2
    with pytest.raises(InvalidArgumentError, match="either keys or filter"):
        items.delete()
    assert items.delete(range(1, COUNT)).removed == COUNT - 3
    (record,) = items.scan(with_vectors=True)
    assert (record.payload, list(record.vectors["default"])) == ({"a": {"b": False}}, [9, 9])


@pytest.mark.parametrize("bad_value", [float("nan"), "text", -1])
def test_failed_replacement_keeps_the_old_set(items, bad_value):
    items.upsert([Record("old", {"n": 1})])
    data = columns()
    data["n"][1300] = bad_value
    with pytest.raises(InvalidArgumentError) as caught:
        items.replace(F.n >= 0, data)
    assert (caught.value.row, caught.value.written, caught.value.uncertain) == (1300, [], [])
    assert [record.key for record in items.scan()] == ["old"]
    assert items.replace(F.n >= 0, columns()).removed == 1
    assert items.replace(F.n >= 0, {"key": [], "n": 1, "vector": numpy.array([])}).removed == COUNT


def test_first_write_creates_the_collection_from_its_template(db):
    db.create_collection("customer-*", dims=2)
    rows = [{"key": key, "vector": [1, 1]} for key in range(COUNT)]
    for count in (0, 1, COUNT):
        upserted, replaced = db[f"customer-u{count}"], db[f"customer-r{count}"]
        assert upserted.upsert(rows[:count]).written == upserted.count() == count
        assert replaced.replace("true", rows[:count]).written == replaced.count() == count
    # The object still has the schema of the deleted collection, and the record lacks its vector.
    db.delete_collection(upserted.name)
    assert upserted.upsert(replaced.get([1])).written == 1
    with pytest.raises(NotFoundError):
        db["customer-patched"].patch(Patch(key, set={"a": 1}) for key in range(COUNT))
    with pytest.raises(NotFoundError):
        db["no-customer"].upsert(rows)
    for name in db.collections():
        if name.startswith("customer-"):
            db.delete_collection(name)


@pytest.mark.parametrize("has_columns", [False, True])
def test_slow_batches_shrink_and_keep_their_rows(items, monkeypatch, has_columns):
    sizes = []

    def adapt(write, pending):
        sizes.append(len(pending.rows))
        write._batch_divisor = 8

    monkeypatch.setattr("flotilla_db._bulk.BulkWrite._adapt", adapt)
    items.upsert([{"key": 6_500}], vectors={})
    data = {"key": list(range(7_000))} if has_columns else [{"key": key} for key in range(7_000)]
    result = items.upsert(data, vectors={}, mode="insert_only")
    assert (result.written, items.count(), sizes[-1]) == (6_999, 7_000, 125)
    assert [conflict.row for conflict in result.conflicts] == [6_500]
