"""Sends the table in `values.py` through each way into a collection, and then through each reader."""

import csv
import json
import subprocess

import flotilla_db
import numpy
import pandas
import polars
import pyarrow
import pyarrow.parquet
import pytest
import requests
from flotilla_db import F, Patch, Record, agg, stage
from servers import BINARY, TIMEOUT_S, run_javascript
from values import STORED, VALUES, arrow_table, exact

OBJECTS = {name: value.python for name, value in VALUES.items()}


class Ways:
    """Each method writes one record with all values, and with its own name as the key."""

    def __init__(self, server, collection, folder, node_project):
        self._server = server
        self._collection = collection
        self._folder = folder
        self._node_project = node_project

    def _import(self, path):
        command = [BINARY, "import", "--to", self._server.url, "--collection", self._collection.name]
        subprocess.run([*command, "--records", path, "--key", "id"], check=True, timeout=TIMEOUT_S)

    def rows(self, key):
        self._collection.upsert([{"key": key, **OBJECTS}])

    def columns(self, key):
        self._collection.upsert({"key": [key], **{name: [value] for name, value in OBJECTS.items()}})

    def patch(self, key):
        self._collection.upsert([Record(key)])
        self._collection.patch(Patch(key, set=OBJECTS))

    def numpy(self, key):
        self._collection.upsert({name: numpy.array([value]) for name, value in OBJECTS.items()}, keys=[key])

    def pandas(self, key):
        self._collection.upsert(pandas.DataFrame([OBJECTS]), keys=[key])

    def pandas_nullable(self, key):
        frame = pandas.DataFrame([OBJECTS])
        self._collection.upsert(frame.astype({"f32": "Float32", "f32_tie": "category", "u64": "UInt64"}), keys=[key])

    def pandas_arrow(self, key):
        self._collection.upsert(arrow_table(key).to_pandas(types_mapper=pandas.ArrowDtype))

    def arrow(self, key):
        self._collection.upsert(arrow_table(key))

    def arrow_stream(self, key):
        table = arrow_table(key)
        encoded = table.drop_columns("f32").append_column("f32", table["f32"].dictionary_encode())
        self._collection.upsert(encoded.to_reader())

    def polars(self, key):
        # polars has no type for UUIDs.
        frame = polars.DataFrame(arrow_table(key)).with_columns(uuid=polars.Series([STORED["uuid"], None]))
        self._collection.upsert(frame)

    def parquet(self, key):
        pyarrow.parquet.write_table(arrow_table(key).rename_columns({"key": "id"}), self._folder / "f.parquet")
        self._import(self._folder / "f.parquet")

    def jsonl(self, key):
        (self._folder / "f.jsonl").write_text(json.dumps({"id": key, **STORED}))
        self._import(self._folder / "f.jsonl")

    def csv(self, key):
        row = pandas.json_normalize({"id": key, **STORED}).to_dict("records")[0]
        with (self._folder / "f.csv").open("w", newline="", encoding="utf-8") as file:
            cells = [value if isinstance(value, str) else json.dumps(value) for value in row.values()]
            csv.writer(file).writerows([row, cells])
        self._import(self._folder / "f.csv")

    def http(self, key):
        records = [{"key": key, "payload": STORED}]
        self._server.call("records/upsert", {"collection": self._collection.name, "records": records})

    def typescript(self, key):
        def source(value):
            return value.javascript or f"flotilla.parseExactJson({json.dumps(json.dumps(value.stored))})"

        payload = ", ".join(f"{name}: {source(value)}" for name, value in VALUES.items())
        code = f"await items.upsert([{{ key: '{key}', payload: {{ {payload} }} }}]);"
        run_javascript(self._server, self._node_project, self._collection.name, code)


WAYS = sorted(name for name in vars(Ways) if not name.startswith("_"))
ORDERED = [name for name, value in VALUES.items() if value.field_type]
NUMBERS = [name for name in ORDERED if type(STORED[name]) in (int, float)]


@pytest.fixture(scope="module")
def db(server):
    with flotilla_db.connect(server.url) as client:
        yield client


@pytest.fixture(scope="module", params=["undeclared", "declared"])
def filled(request, db, server, node_project, tmp_path_factory):
    # Without a declaration, the text 42 in a CSV file of another program is a number.
    names = ORDERED if request.param == "declared" else ["digits"]
    collection = db.create_collection(request.param, fields={name: VALUES[name].field_type for name in names})
    ways = Ways(server, collection, tmp_path_factory.mktemp("files"), node_project)
    for way in WAYS:
        getattr(ways, way)(way)
        for record in collection.get(["empty"]):
            assert record.payload.keys() <= {"id"}, f"{way}: a null in a column omits the field"
        collection.delete(["empty"])
    return collection


@pytest.mark.parametrize("way", WAYS)
def test_each_way_stores_the_same_values(filled, way):
    (record,) = filled.get([way])
    record.payload.pop("id", None)
    assert exact(record.payload) == exact(STORED)


@pytest.mark.parametrize("name", ORDERED)
def test_filters_order_and_groups_see_one_value(filled, name):
    is_list = isinstance(STORED[name], list)
    least = min(STORED[name]) if is_list else STORED[name]
    typed = OBJECTS[name]
    assert filled.count(f"`{name}` = {json.dumps(least, ensure_ascii=False)}") == len(WAYS)
    assert filled.count(F[name].is_in(typed) if is_list else F[name] == typed) == len(WAYS)
    if VALUES[name].field_type != "bool":
        assert filled.delete(filter=F[name] < least).removed == 0
    # Records with equal values are sorted by key.
    assert [record.key for record in filled.scan(order_by=name)] == WAYS
    assert {bucket.count for bucket in filled.aggregate({"all": agg.terms(name)})["all"]} == {len(WAYS)}


@pytest.mark.parametrize("name", NUMBERS)
def test_metrics_and_formulas_see_one_value(filled, name):
    stats = filled.aggregate({"stats": agg.stats(name)})["stats"]
    assert (stats.min, stats.max) == (STORED[name], STORED[name])
    difference = stage.formula(f"`{name}` - ({float(STORED[name])!r})", stage.scan()).limit(100)
    assert [hit.score for hit in filled.query(difference)] == [0] * len(WAYS)


@pytest.mark.parametrize("dtype", [numpy.float16, numpy.float32])
def test_each_implementation_finds_the_same_shortest_decimals(db, server, node_project, tmp_path, dtype):
    if dtype == numpy.float16:
        floats = numpy.arange(0x7C00, dtype="u2").view(dtype)
    else:
        random = numpy.random.default_rng(1).integers(0x7F80_0000, size=5000, dtype="u4").view(dtype)
        floats = numpy.concatenate([random, 2.0 ** numpy.arange(-149, 128), 2**21 + numpy.arange(40) / 4], dtype=dtype)
    collection = db.create_collection(dtype.__name__)
    collection.upsert([Record("python", {"x": floats})])
    pyarrow.parquet.write_table(pyarrow.table({"id": ["parquet"], "x": [floats]}), tmp_path / "f.parquet")
    Ways(server, collection, tmp_path, node_project)._import(tmp_path / "f.parquet")
    if dtype == numpy.float32:
        code = f"await items.upsert([{{ key: 'typescript', payload: {{ x: Float32Array.from({floats.tolist()}) }} }}]);"
        run_javascript(server, node_project, collection.name, code)
    expected = [float(str(each)) for each in floats]
    for record in collection.scan():
        assert [pair for pair in zip(record.payload["x"], expected, strict=True) if pair[0] != pair[1]] == [], (
            record.key
        )


def test_narrow_vectors_keep_their_binary_value(db, server, tmp_path):
    collection = db.create_collection("vectors", dims=2, distance="dot")
    vector = numpy.array([4.7, 0.1], numpy.float16)
    collection.upsert(pyarrow.table({"key": [1, 2], "vector": [vector, None]}))
    pyarrow.parquet.write_table(pyarrow.table({"id": [2], "v": [vector]}), tmp_path / "f.parquet")
    command = [BINARY, "import", "--to", server.url, "--collection", "vectors", "--key", "id", "--vector-field", "v"]
    subprocess.run([*command, "--records", tmp_path / "f.parquet"], check=True, timeout=TIMEOUT_S)
    assert collection.scan(with_vectors=True).to_numpy().tolist() == [vector.tolist()] * 2


BFLOAT16 = pyarrow.array([[b"\xc0\x3f", b"\x00\xc0"], None], pyarrow.list_(pyarrow.binary(2), 2))
FIXED_LISTS = pyarrow.array([[1.5, -2], None], pyarrow.list_(pyarrow.float32(), 2))
TENSORS = pyarrow.ExtensionArray.from_storage(
    pyarrow.fixed_shape_tensor(pyarrow.float32(), [3, 2]),
    pyarrow.array([[1, 2, 3, 4, 5, 6], None], pyarrow.list_(pyarrow.float32(), 6)),
)


@pytest.mark.parametrize(
    ("name", "column", "vector"),
    [
        ("bfloat16", BFLOAT16, [1.5, -2]),
        ("fixed", FIXED_LISTS, [1.5, -2]),
        ("tensors", TENSORS, [[1, 2], [3, 4], [5, 6]]),
    ],
)
def test_parquet_import_reads_each_type_of_vectors(db, server, tmp_path, name, column, vector):
    pyarrow.parquet.write_table(pyarrow.table({"id": [1, 2], "v": column}), tmp_path / "f.parquet")
    command = [BINARY, "import", "--to", server.url, name, "--create", "--distance", "dot", "--key", "id"]
    command += ["--vector-field", "v", "--records", tmp_path / "f.parquet"]
    subprocess.run(command, check=True, timeout=TIMEOUT_S)
    first, second = db.collection(name).scan(with_vectors=True)
    assert (numpy.array(first.vectors["default"]).tolist(), second.vectors) == (vector, {})


@pytest.mark.parametrize(
    ("fields", "options"),
    [
        ({}, []),
        ({"id": "keyword", "price": "float"}, ["--key", "id"]),
        ({"id": "integer", "code": "integer"}, ["--key", "code", "--batch", "300"]),
        ({"at": "datetime", "month": "datetime"}, ["--key", "id", "--mode", "insert"]),
        ({"seen": "datetime"}, ["--key", "id", "--skip-field", "tags"]),
    ],
)
def test_parquet_import_stores_its_columns_like_their_records(db, server, tmp_path, request, fields, options):
    rows = range(6_000)
    columns = {
        "id": [None if row == 1_100 else -7 if row == 5_500 else row % 5_900 for row in rows],
        "code": ["" if row == 1_100 else f"{row}" for row in rows],
        "price": [{2_200: float("nan"), 3_300: float("inf"), 5: None}.get(row, row / 4) for row in rows],
        "at": pyarrow.array([2**62 if row == 2_300 else row for row in rows], pyarrow.timestamp("us")),
        "month": ["never" if row == 3_400 else "2026-01-01" for row in rows],
        "seen": [3 if row == 700 else 1_700_000_000_000 for row in rows],
        "tags": [[None, "a"][: row % 3] for row in rows],
        "key": [{"a": row % 2 or None} for row in rows],
        "v": [{4_400: [0, 0], 4_401: [1], 9: None}.get(row, [row + 0.1, 1]) for row in rows],
    }
    pyarrow.parquet.write_table(pyarrow.table(columns), tmp_path / "f.parquet")
    results = []
    # With this option, the command converts each row to a record.
    for number, way in enumerate([[], ["--json-field", "absent"]]):
        collection = db.create_collection(f"columns-{request.node.callspec.id}-{number}", dims=2, fields=fields)
        command = [BINARY, "import", "--to", server.url, collection.name, "--records", tmp_path / "f.parquet"]
        command += ["--vector-field", "v", "--rejects", tmp_path / "rejects", "--allow-repeated-keys", *options, *way]
        summary = json.loads(subprocess.check_output(command, timeout=TIMEOUT_S))
        del summary["seconds"], summary["records_per_s"]
        records = collection.scan(with_vectors=True)
        stored = [(each.key, each.payload, [vector.tolist() for vector in each.vectors.values()]) for each in records]
        results.append((summary, sorted((tmp_path / "rejects").read_text().splitlines()), exact(stored)))
    assert results[0][0]["rejected"] >= 4
    assert results[0] == results[1]


def test_parquet_export_that_pandas_has_rewritten_keeps_its_values(db, server, tmp_path):
    collection = db.create_collection("rewritten")
    payloads = [{"mixed": 1, "map": {"a": 1.5}, "$x": 1}, {"mixed": "a", "map": {"b": "c"}, "$x": 2}]
    collection.upsert([Record(key, payload | {"n": 1}) for key, payload in enumerate(payloads)])
    path = tmp_path / "f.parquet"
    arguments = ["--to", server.url, "rewritten"]
    subprocess.run([BINARY, "export", *arguments, "--file", path], check=True, timeout=TIMEOUT_S)
    pandas.read_parquet(path).assign(n=7).to_parquet(path)
    arguments += ["--records", path, "--key", "key"]
    subprocess.run([BINARY, "import", *arguments], check=True, timeout=TIMEOUT_S)
    found = [record.payload for record in collection.scan()]
    assert exact(found) == exact([payload | {"n": 7} for payload in payloads])


def test_http_rejects_an_integer_that_it_would_round(db, server):
    db.create_collection("long")
    request = {"collection": "long", "records": [{"key": 1, "payload": {"n": 2**64 + 1}}]}
    response = requests.post(f"{server.url}/v1/records/upsert", json=request, timeout=TIMEOUT_S)
    assert response.status_code == 400
    assert f"the integer {2**64 + 1} needs more than 64 bits" in response.json()["error"]["message"]
