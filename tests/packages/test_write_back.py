"""Writing back the result of a read changes nothing, in each format."""

import itertools
import subprocess

import flotilla_db
import numpy
import pandas
import polars
import pyarrow
import pytest
from flotilla_db import Filter, InvalidArgumentError, Record, SparseVector, VectorParams, stage
from servers import BINARY, TIMEOUT_S, run_javascript
from values import STORED, exact

pytestmark = pytest.mark.filterwarnings("ignore:the column .* has values of several types")

VECTORS = {
    "default": VectorParams(2, "dot"),
    "image": VectorParams(2, "dot", "multi"),
    "words": VectorParams(kind="sparse"),
}
NAMES = ["score", "key", "vector", "default", "highlights", "payload.key", "$score", "$original.n", "", "a.b"]
SHAPES = [None, 42, "42", 42.0, 0.5, -0.0, True, "", -1, 2**53 + 1, 2**64 - 1, [], {}, [None], ["a"], [1, 2.5]]
SHAPES += [{"a": 1}, {"b": None}, {"a": {"b": 1.0}}, [{"a": 1}, {"b": 2}]]
# One field for each pair of shapes, including a missing value.
PAIRS = list(itertools.combinations_with_replacement(SHAPES, 2))
RECORDS = [
    Record(
        1,
        {**STORED, **dict.fromkeys(NAMES, 87), **{f"pair{n}": pair[0] for n, pair in enumerate(PAIRS)}},
        {"default": [4.7, 0.1], "image": [[1, 2], [3, 4.7]], "words": SparseVector([3, 7], [0.1, 2])},
        expires_at_ms=4_102_444_800_001,
    ),
    Record("0042", {"image": "cat.png", **{f"pair{n}": pair[1] for n, pair in enumerate(PAIRS)}}, {"default": [1, 0]}),
    Record(2**64 - 1, {"words": None}, {"default": [0, 1]}),
]
READS = {
    "search": lambda items, **options: items.search([1, 1], **options),
    "query": lambda items, **options: items.query(stage.scan(), **options),
    "scan": lambda items, **options: items.scan(**options),
    "get": lambda items, **options: items.get([record.key for record in RECORDS], **options),
}
SELECTIONS = {
    "whole": {"with_vectors": True},
    "without vectors": {},
    "some fields": {"fields": ["score", "struct.x", "f32_whole"]},
}
CONVERSIONS = [None, "to_pandas", "to_polars", "to_arrow"]
# Contains each pair of a read, a selection and a conversion.
VARIANTS = [
    (read, list(SELECTIONS)[(row + column) % len(SELECTIONS)], conversion)
    for row, read in enumerate(READS)
    for column, conversion in enumerate(CONVERSIONS)
]
names = (f"c{n}" for n in itertools.count())


@pytest.fixture(scope="module")
def db(server):
    with flotilla_db.connect(server.url) as client:
        yield client


@pytest.fixture(scope="module")
def shared(db):
    return db.create_collection(next(names), vectors=VECTORS)


@pytest.fixture
def items(shared):
    shared.upsert(RECORDS)
    return shared


def contents(server, collection):
    request = {"collection": collection.name, "with_payload": True, "with_vectors": True}
    records = server.call("records/scan", request)["records"]
    return [(each["key"], exact(each["payload"]), each["vectors"], each.get("expires_at_ms")) for each in records]


def command(server, *arguments):
    return subprocess.run([BINARY, *arguments, "--to", server.url], capture_output=True, text=True, timeout=TIMEOUT_S)


@pytest.mark.parametrize(("read", "selection", "conversion"), VARIANTS)
def test_python(server, items, read, selection, conversion):
    before = contents(server, items)
    result = READS[read](items, **SELECTIONS[selection])
    assert items.upsert(getattr(result, conversion)() if conversion else result).written == len(RECORDS)
    assert contents(server, items) == before


@pytest.mark.parametrize("options", ["with_vectors: true", "", "fields: ['score', 'struct.x', 'f32_whole']"])
def test_typescript(server, node_project, items, options):
    before = contents(server, items)
    code = f"""
        const options = {{ {options} }};
        const results = [
          (await items.search({{ vector: [1, 1], ...options }})).hits,
          (await items.searchBatch([{{ vector: [1, 1], ...options }}]))[0].hits.map((hit) => hit.record),
          await items.get([1, "0042", 2n ** 64n - 1n], options),
          items.scan(options),
        ];
        for (const result of results) console.log((await items.upsert(result)).upserted);
        console.log((await items.replace("true", items.scan(options))).unchanged);
    """
    assert run_javascript(server, node_project, items.name, code).split() == ["3"] * 5
    assert contents(server, items) == before


def test_http(server, items):
    before = contents(server, items)
    request = {"collection": items.name, "with_payload": True, "with_vectors": True}
    server.call(
        "records/upsert", {"collection": items.name, "records": server.call("records/scan", request)["records"]}
    )
    assert contents(server, items) == before


@pytest.mark.parametrize("name", ["f.jsonl", "f.parquet"])
def test_export(server, items, tmp_path, name):
    before = contents(server, items)
    assert command(server, "export", "--collection", items.name, "--file", tmp_path / name).returncode == 0
    items.delete(filter="true")
    assert command(server, "import", "--collection", items.name, "--records", tmp_path / name).returncode == 0
    assert contents(server, items) == before


@pytest.mark.parametrize("name", ["f.csv", "f.tsv"])
def test_csv_keeps_text_that_looks_like_other_types(db, server, tmp_path, name):
    items = db.create_collection(next(names))
    texts = ["42", "4.70", "true", "NA", "1,5", "1,234.56", "", " 7"]
    first = {**STORED, **{f"text{n}": text for n, text in enumerate(texts)}, "n": 1, "at": "2026-01-31"}
    items.upsert([Record(1, first), Record(2, {"text0": "7", "n": 2.0, "at": "-"})])
    before = contents(server, items)
    assert command(server, "export", "--collection", items.name, "--file", tmp_path / name).returncode == 0
    finished = command(server, "import", "--collection", items.name, "--records", tmp_path / name, "--key", "key")
    assert finished.returncode == 0, finished.stderr
    assert contents(server, items) == before


@pytest.mark.parametrize(
    ("values", "problem"),
    [
        ([42, "a"], "fields with values of several types"),
        ([1, [2]], "fields with values of several types"),
        ([1, {"a": 2}], "fields with values of several types"),
        (["a", '["b"]'], "texts that look like lists"),
    ],
)
def test_csv_rejects_values_that_an_import_would_change(db, server, values, problem):
    items = db.create_collection(next(names))
    items.upsert({"key": [1, 2], "x": values})
    finished = command(server, "export", "--collection", items.name, "--format", "csv")
    assert finished.returncode != 0 and f"CSV cannot contain {problem} (`x`)" in finished.stderr


def test_edits_of_a_frame_win_over_the_original_values(db):
    items = db.create_collection(next(names), dims=2)
    payloads = [{"score": 87, "n": 1, "m": {"a": 1}, "x": None}, {"n": 0.5, "m": {"b": 2}, "x": 5}]
    items.upsert([Record(key, payload, {"default": [1, 0]}) for key, payload in enumerate(payloads)])
    edited = (
        items.search([1, 0])
        .to_polars()
        .with_columns(polars.col("score", "n") + 1, polars.col("m").struct.with_fields(polars.field("a") * 3), x=7)
    )
    items.upsert(edited)
    expected = [{"score": 88, "n": 2.0, "m": {"a": 3}, "x": 7}, {"n": 1.5, "m": {"b": 2}, "x": 7}]
    assert exact([record.payload for record in items.scan()]) == exact(expected)
    items.upsert(items.scan().to_pandas().drop(columns=["score", "n", "m"]).to_dict("records"))
    assert [record.payload for record in items.scan(Filter.has_vector())] == [{"x": 7}] * 2


TIMES = ["2026-03-01T12:00:00Z", "2026-03-01T12:00:00.000Z", "2026-03-01t12:00:00.123456789z", "2016-12-31T23:59:60Z"]
TIMES += ["2026-03-01 12:00 -0130", "2026/03/01 12:00:05.5+01", "2026-03-01 12:00:00 UTC", "31.01.2026 08:00", "2026-03"]
TIMES += ["0001-01-01", "9999-12-31T23:59:59.999999Z", "2026", 2026, 1_772_325_000_001, -1, None]


@pytest.mark.filterwarnings("ignore:the datetime -1")
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("form", ["arrow", "polars", "pandas", "dicts", "parquet"])
def test_timestamps_keep_their_notation(db, server, tmp_path, form, is_nested):
    fields = ["at", "list", "map.at"] if is_nested else ["at"]
    items = db.create_collection(next(names), fields=dict.fromkeys(fields, "datetime"))
    payloads = [{"at": at, "list": [at, 0], "map": {"at": at}} if is_nested else {"at": at} for at in TIMES]
    items.upsert([Record(key, payload) for key, payload in enumerate([*payloads, {}])])
    before = contents(server, items)
    table = items.scan().to_arrow()
    assert table["at"].type == pyarrow.timestamp("us", "UTC")
    if form == "parquet":
        file = tmp_path / "f.parquet"
        assert command(server, "export", "--collection", items.name, "--file", file).returncode == 0
        assert polars.read_parquet(file).equals(polars.DataFrame(table))
        items.delete(filter="true")
        assert command(server, "import", "--collection", items.name, "--records", file).returncode == 0
    else:
        items.upsert(table.to_pylist()[:-1] if form == "dicts" else getattr(items.scan(), f"to_{form}")())
    assert contents(server, items) == before


def test_wide_table_is_readable(db):
    items = db.create_collection(next(names))
    table = pyarrow.table({"key": [1], **{f"c{n:05}": [n] for n in range(5_000)}})
    items.upsert(table)
    assert pyarrow.table(items.scan()) == table
    items.upsert([Record(2, {f"d{n:05}": n for n in range(12_000)})])
    assert items.scan().to_arrow().shape == (2, 17_001)


def test_own_column_named_score_is_a_field(db):
    items = db.create_collection(next(names))
    items.upsert(pandas.DataFrame({"key": [1], "score": [87], "payload.score": [5]}))
    assert items.get([1])[0].payload == {"score": 87, "payload.score": 5}


def test_parts_that_cannot_be_completed_are_rejected(server, node_project, items):
    before = contents(server, items)
    with pytest.raises(InvalidArgumentError, match="row 0: payload.struct.rows: was read only in part"):
        items.upsert(items.get([1], fields=["struct.rows.y"]))
    with pytest.raises(InvalidArgumentError, match="lacks stored vectors"):
        items.replace("true", items.get([1]))
    code = "await items.upsert(await items.get([1], { fields: ['struct.rows.y'] })).catch((e) => console.log(e.field));"
    assert run_javascript(server, node_project, items.name, code) == "records[0].payload.struct.rows\n"
    assert contents(server, items) == before


def test_vectors_can_be_removed_explicitly(items):
    items.upsert(items.get([1]), vectors={})
    assert items.get([1], with_vectors=True)[0].vectors == {}


def test_edits_that_resemble_the_original_are_written(db):
    items = db.create_collection(next(names))
    items.upsert([Record(1, {"x": 1, "maps": [{"a": 1}, {"b": 2}]}), Record(2, {"x": 2.5, "maps": [{"b": 3}]})])
    items.upsert(items.scan().to_polars().with_columns(polars.col("maps").list.reverse()))
    items.upsert(items.scan().to_pandas().assign(x=[True, False]))
    expected = [{"x": True, "maps": [{"b": 2}, {"a": 1}]}, {"x": False, "maps": [{"b": 3}]}]
    assert [exact(record.payload) for record in items.scan()] == list(map(exact, expected))


def test_byte_order_and_nanoseconds_keep_their_values(db):
    items = db.create_collection(next(names))
    times = pyarrow.table({"key": [1, 2], "x": pyarrow.array([123_456_789, 60 * 10**9], pyarrow.time64("ns"))})
    for frame in (times, polars.DataFrame(times)):
        items.upsert(frame)
        assert [record.payload["x"] for record in items.scan()] == ["00:00:00.123456789", "00:01:00"]
    items.upsert(pandas.DataFrame({"key": [1, 2], "x": numpy.array([4.7, 4.7], ">f4")}))
    assert items.count("x = 4.7") == 2
