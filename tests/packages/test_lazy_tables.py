"""Compares generated queries on lazy tables with the same engine on an exported file."""

import base64
import contextlib
import datetime
import operator
import random
import subprocess
from types import SimpleNamespace

import duckdb
import flotilla_db
import flotilla_db.duckdb
import flotilla_db.polars
import polars as pl
import pyarrow
import pytest
from flotilla_db import F, Record
from flotilla_db._jobs import Endpoint, WriteJob, splits_of
from flotilla_db._table_plan import caller_of, plan_table
from polars.testing import assert_frame_equal
from proxies import HttpProxy, Script
from servers import BINARY
from suite import IS_LONG

QUERIES = 600 if IS_LONG else 60
ROWS = 150
UUID = "550e8400-e29b-41d4-a716-446655440000"
TEXTS = ["", "a", "A", "ab", "a*", "b c", "c b", "é", "\uffff", "😀", "7", "42"]
INTEGERS = [-(2**63), -1, 0, 1, 2, 2**53, 2**53 + 1, 2**63 - 1]
FLOATS = [-1.5, -0.0, 0.0, 0.1, 1, 1.0, 2, 2.0**53, 1e300]
DAY = datetime.datetime(2025, 1, 31, tzinfo=datetime.UTC)
TIMES = [DAY.replace(day=1), DAY, DAY.replace(microsecond=500_000), DAY.replace(year=1970)]
# Each column of single values, with these values. They are also the constants of the queries.
COLUMNS = {
    "n": INTEGERS,
    "indexed_n": INTEGERS,
    "large": [0, 1, 2**63 - 1, 2**63, 2**64 - 1],
    "x": FLOATS,
    "indexed_x": FLOATS,
    "whole_x": [1, 2, 2**53, 2**53 + 1],
    "s": TEXTS,
    "indexed_s": TEXTS,
    "words": TEXTS,
    "flag": [False, True],
    "indexed_flag": [False, True],
    "at": ["2025", "2025-01-31", "31.01.2025", "2025-01-31T00:00:00Z", "2025-01-31 01:00:00.5+01", 0],
    "time_text": ["2025-01-31", "2025-01-31T00:00:00Z", "2025-01-31T00:00:00.500Z", "2025-01-31 01:00+01"],
    "id": [UUID, UUID.upper(), UUID.replace("-", "")],
    "mixed": ["1", "a", 1, True, [1]],
    "map.n": [0, 1, 2],
}
FIELDS = {"indexed_n": "integer", "large": "integer", "indexed_x": "float", "whole_x": "float"}
FIELDS |= {"indexed_s": "keyword", "words": "text", "indexed_flag": "bool", "at": "datetime", "id": "uuid"}
OTHERS = {
    "tags": [[], ["a"], ["a", None]],
    "map": [{"n": 0}, {"n": 1}, {"n": None}, {"s": "a"}],
    "key": [1, 2],
}
KEYS = {"numbers": list(range(ROWS)), "texts": [*TEXTS[1:], UUID, *range(100, ROWS)]}
OPERATORS = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, "<=": operator.le}
OPERATORS |= {">": operator.gt, ">=": operator.ge}


@pytest.fixture(scope="module")
def proxy(server):
    with contextlib.closing(HttpProxy("proxy", Script(), server)) as started:
        yield started


@pytest.fixture(scope="module")
def db(server):
    with flotilla_db.connect(server.url) as client:
        yield client


@pytest.fixture(scope="module")
def watched(proxy):
    """A client of which the proxy records the requests."""
    with flotilla_db.connect(proxy.url) as client:
        yield client


@pytest.fixture(scope="module")
def data(db, server, watched, tmp_path_factory):
    """The lazy tables and the file for each kind of keys."""
    tables = {}
    for name, keys in KEYS.items():
        rng = random.Random(1)
        values = {name: [*values, None] for name, values in (COLUMNS | OTHERS).items()}
        payloads = [{name: rng.choice(values[name]) for name in values if rng.random() < 0.8} for _ in keys]
        items = db.create_collection(name, fields=FIELDS, partitions=3)
        items.upsert([Record(key, payload) for key, payload in zip(keys, payloads, strict=True)])
        file = tmp_path_factory.mktemp("export") / "items.parquet"
        subprocess.run([BINARY, "export", name, "--to", server.url, "--file", file], check=True)
        lazy = watched[name]
        tables[name] = SimpleNamespace(
            file=file, sql=flotilla_db.duckdb.table(lazy), frame=flotilla_db.polars.scan(lazy)
        )
    return tables


def scans(proxy):
    """Returns and forgets the scans that the server has received."""
    requests = [each.request for each in proxy.script.attempts if each.method == "records/scan_stream"]
    proxy.script.begin([])
    return requests


def sql_constant(value):
    if isinstance(value, datetime.datetime):
        return f"'{value}'::TIMESTAMPTZ"
    return f"'{value!r}'::DOUBLE" if isinstance(value, float) else repr(value).replace("\\uffff", "\uffff")


def generate_predicate(rng, keys, depth=0):
    """Returns the same predicate in SQL and for Polars."""
    kind = rng.random() if depth < 3 else 1
    if kind < 0.5:
        (sql, test), (other_sql, other) = (generate_predicate(rng, keys, depth + 1) for _ in range(2))
        if kind < 0.15:
            return f"NOT ({sql})", ~test
        return (
            (f"({sql} AND {other_sql})", test & other)
            if kind < 0.35
            else (f"({sql} OR {other_sql})", test | other)
        )
    columns = COLUMNS | {
        "key": keys,
        "at": TIMES,
        "$payload.key": [1, 2],
        "mixed": ["1", '"a"', "a"],
        "member": [0, 1],
        "tags": [],
    }
    name = rng.choice([*columns, "key"])
    sql, column = ("map.n", pl.col("map").struct["n"]) if name == "member" else (f'"{name}"', pl.col(name))
    if not columns[name] or rng.random() < 0.2:
        return rng.choice(
            [(f"{sql} IS NULL", column.is_null()), (f"{sql} IS NOT NULL", column.is_not_null())]
        )
    convert = float if name in ("x", "indexed_x") else type(columns[name][0])
    unusual = [float("nan"), float("inf")] if convert is float else []
    a, b = (rng.choice(columns[name] + unusual) for _ in range(2))
    a, b = (a, b) if name == "at" else (convert(a), convert(b))
    dtype = pl.UInt64 if name == "large" else pl.Int64 if convert is int else None
    choices = [(f"{sql} {op} {sql_constant(a)}", test(column, a)) for op, test in OPERATORS.items()]
    choices.append((f"{sql_constant(a)} < {sql}", pl.lit(a) < column))
    closed = rng.choice(["both", "left", "right", "none"])
    between = column.is_between(pl.lit(a), pl.lit(b), closed)
    choices.append((f"{sql} BETWEEN {sql_constant(a)} AND {sql_constant(b)}", between))
    for values in ([a, b], [a, b], [a, None]):
        listed = ", ".join("NULL" if value is None else sql_constant(value) for value in values)
        member = column.is_in(pl.Series(values, dtype=dtype).implode(), nulls_equal=rng.random() < 0.3)
        choices.append((f"{sql} IN ({listed})", member))
    if convert is str:
        choices.append((f"starts_with({sql}, {sql_constant(a)})", column.str.starts_with(a)))
    if convert is bool:
        choices.append((sql, column))
    return rng.choice(choices)


@pytest.mark.parametrize("keys", KEYS)
def test_generated_queries_equal_those_on_an_exported_file(data, proxy, keys):
    rng = random.Random(2)
    connection = duckdb.connect()
    connection.register("lazy", data[keys].sql)
    connection.read_parquet(str(data[keys].file)).to_table("file")
    file = pl.read_parquet(data[keys].file).sort("key").lazy()
    pushed = {"duckdb": 0, "polars": 0}

    def count_pushdown(engine):
        requests = scans(proxy)
        # A second scan would replace a filter that the server has rejected.
        assert len(requests) <= 1 or "keys" in str(requests[0]["filter"])
        pushed[engine] += any("filter" in request for request in requests)

    scans(proxy)
    for _ in range(QUERIES):
        sql, test = generate_predicate(rng, KEYS[keys][:20])
        names = ["key", *rng.sample([*COLUMNS, "tags", "map", "$original.x", "$original.map"], 2)]
        columns = ", ".join(f'"{name}"' for name in names)
        query = f"SELECT {columns} FROM {{}} WHERE {sql} ORDER BY key"
        actual, expected = (connection.sql(query.format(table)).fetchall() for table in ("lazy", "file"))
        assert actual == expected, query
        count_pushdown("duckdb")
        actual = data[keys].frame.filter(test).select(names).collect()
        assert actual.sort("key").rows() == file.filter(test).select(names).collect().rows(), test
        count_pushdown("polars")
    assert min(pushed.values()) > QUERIES / 4, pushed


@pytest.mark.parametrize(
    ("sql", "test", "received"),
    [
        ("x > 1", pl.col("x") > 1, {"range": {"field": "x", "gt": 1.0}}),
        ("s != 'a'", pl.col("s") != "a", {"except": {"field": "s", "values": ["a"]}}),
        ("n IS NULL", pl.col("n").is_null(), {"not": {"exists": {"field": "n"}}}),
        ("key IN (3, 9)", pl.col("key").is_in([3, 9]), {"keys": {"keys": [3, 9]}}),
        ("map.n < 1", pl.col("map").struct["n"] < 1, {"range": {"field": "map.n", "lt": 1}}),
        (f'"at" > {sql_constant(DAY)}', pl.col("at") > DAY, {"range": {"field": "at", "gt": "2025-01-31T00:00:00Z"}}),
        ("time_text > '2025-01-31T00:00:00Z'", pl.col("time_text") > "2025-01-31T00:00:00Z", None),
        (f"id = '{UUID}'", pl.col("id") == UUID, None),
    ],
)
def test_server_receives_the_filter(data, proxy, sql, test, received):
    lazy = data["numbers"].sql  # noqa: F841
    scans(proxy)
    duckdb.sql(f"SELECT key FROM lazy WHERE {sql}").fetchall()
    data["numbers"].frame.filter(test).collect()
    assert [request.get("filter") for request in scans(proxy)] == [received and {"all": [received]}, received]


def test_engines_and_filters_agree_on_datetimes(db):
    items = db.create_collection("times", fields={"seen": "datetime"})
    seen = ["2026-03-01T08:00:00Z", "2026-03-01T12:00:00.500Z", "2026-03-01 13:00+01:00", "2026-03-01T12:30+01"]
    items.upsert({"key": [1, 2, 3, 4], "seen": seen, "free": seen})
    noon = datetime.datetime(2026, 3, 1, 12, tzinfo=datetime.UTC)
    connection = duckdb.connect().execute("SET TimeZone = 'UTC'").register("lazy", flotilla_db.duckdb.table(items))
    query = "SELECT key FROM lazy WHERE seen >= '2026-03-01 12:00:00' ORDER BY key"
    frame, pandas_frame = flotilla_db.polars.scan(items), items.scan().to_pandas()
    found = [
        [key for (key,) in connection.sql(query).fetchall()],
        frame.filter(pl.col("seen") >= noon).collect()["key"].to_list(),
        pandas_frame[pandas_frame["seen"] >= noon]["key"].tolist(),
        [record.key for record in items.scan(F.seen >= noon)],
        [record.key for record in items.scan(F.free >= noon)],
    ]
    assert found == [[2, 3]] * len(found)
    items.upsert(connection.sql("FROM lazy"))
    assert [record.payload["seen"] for record in items.scan()] == seen


def test_negations_keep_bounds_and_nulls(data):
    n = pl.col("n")
    file = pl.scan_parquet(data["numbers"].file).sort("key")
    ranges = [n.is_between(0, 2, closed) for closed in ("both", "left", "right", "none")]
    for test in [*ranges, n.is_in([1], nulls_equal=True), n.is_in([]), pl.col("flag")]:
        assert_frame_equal(*(each.filter(~test).select("key") for each in (data["numbers"].frame, file)))


def test_server_receives_columns_key_ranges_and_limits(data, proxy):
    lazy = data["numbers"].sql  # noqa: F841
    scans(proxy)
    assert len(duckdb.sql("SELECT s FROM lazy WHERE key > 3 AND key <= 9").fetchall()) == 6
    first = data["numbers"].frame.head(5).filter(pl.col("key") > 2).select("key").collect()
    assert first["key"].to_list() == [3, 4]
    ranged, limited = scans(proxy)
    assert (ranged["from_key"], ranged["before_key"], limited["limit"]) == (4, 10, 5)
    streams = (base64.b64decode(request["table"]["schema"]) for request in (ranged, limited))
    assert [pyarrow.ipc.open_stream(stream).schema.names for stream in streams] == [["key", "s"], ["key"]]


def test_engine_tests_a_filter_that_the_server_rejects(db):
    items = db.create_collection("strict", fields={"n": "integer"}, strict=True)
    items.upsert({"key": range(4), "n": range(4)})
    frame = flotilla_db.polars.scan(items)
    assert frame.filter(pl.col("n").is_in(range(2, 20_000))).collect().height == 2
    items.alter(drop_fields=["n"])
    assert frame.filter(pl.col("n") > 0).collect().height == 3


def test_queries_see_present_records_with_the_first_columns(db):
    items = db.create_collection("changing")
    items.upsert([{"key": 1, "day": "2025"}, {"key": 2, "day": "2025-03-01"}, {"key": 3, "day": "2024"}])
    lazy = flotilla_db.duckdb.table(items, ~F.key.is_in([3]))  # noqa: F841
    frame = flotilla_db.polars.scan(items)
    past = flotilla_db.polars.scan(db.branch("changing", "changing@before"))
    items.upsert([{"key": 4, "day": "2025", "new": 1}])
    items.alter(add_fields={"day": "datetime"})
    assert duckdb.sql("FROM lazy WHERE day <= '2025-02' ORDER BY key").fetchall() == [
        (1, "2025"),
        (4, "2025"),
    ]
    assert frame.filter(pl.col("day") > "2025").collect().rows() == [(2, "2025-03-01")]
    items.upsert([{"key": 5, "day": 2025}])
    with pytest.raises(duckdb.Error, match="day"):
        duckdb.sql("FROM lazy").fetchall()
    with pytest.raises((pl.exceptions.ComputeError, flotilla_db.FlotillaError), match="day"):
        frame.collect()
    assert past.filter(pl.col("day") == "2025").collect().rows() == [(1, "2025")]


@pytest.mark.parametrize("keys", [[1, 2, 3], ["a", "b", "c"], [1, 2, "c"], [1, 2, 2**63]])
@pytest.mark.parametrize("limit", [0, 2])
def test_hits_join_with_a_lazy_table(db, keys, limit):
    db.delete_collection("joined", missing_ok=True)
    items = db.create_collection("joined", dims=2, distance="dot")
    items.upsert({"n": [0, 1, 2]}, keys=keys, vectors=[[3, 0], [2, 0], [1, 0]])
    hits = items.search([1, 0], filter=F.n < limit, fields=[])
    expected = [(3.0, 0, [3.0, 0.0]), (2.0, 1, [2.0, 0.0])][:limit]
    lazy, found = flotilla_db.duckdb.table(items, with_vectors=True), hits.to_arrow()  # noqa: F841
    query = 'SELECT "$score", n, vector::FLOAT[] FROM lazy JOIN found ON lazy.key = found.key::TEXT'
    assert duckdb.sql(query).order("n").fetchall() == expected
    frame = flotilla_db.polars.scan(items, with_vectors=True)
    joined = hits.to_polars().lazy().cast({"key": frame.collect_schema()["key"]}).join(frame, on="key")
    assert joined.select("$score", "n", "vector").sort("n").collect().rows() == expected
    assert_frame_equal(frame.collect(), items.scan(with_vectors=True).to_polars())


@pytest.fixture(scope="module")
def large(db, watched):
    """Its scan has several batches, and both kinds of keys."""
    keys = [*range(3_000), *(f"k{n}" for n in range(3_000))]
    db.create_collection("large", partitions=2).upsert({"text": "x" * 1_000, "n": range(6_000)}, keys=keys)
    return watched["large"]


def test_broken_stream_fails_the_query(large, proxy):
    lazy, frame = flotilla_db.duckdb.table(large), flotilla_db.polars.scan(large)  # noqa: F841
    proxy.script.begin([{"after_bytes": 5_000_000, "disconnect": True}] * 2)
    with pytest.raises(duckdb.Error, match="closed the connection"):
        duckdb.sql("SELECT max(text) FROM lazy").fetchall()
    with pytest.raises(
        (pl.exceptions.ComputeError, flotilla_db.FlotillaError), match="closed the connection"
    ):
        frame.collect()


def test_split_continues_its_moment_after_a_broken_stream(db, large, proxy):
    expected = large.scan().to_arrow()
    [split] = splits_of(Endpoint.of(caller_of(large)), plan_table(large, None, None, False, pin=True))
    db["large"].delete(filter=F.n >= 5_990)
    proxy.script.begin([{"after_bytes": size, "disconnect": True} for size in (5_000_000, 1_000)])
    assert pyarrow.concat_tables(split.read(expected.column_names)) == expected
    assert ["from_key" in request for request in scans(proxy)] == [False, True, True]


def test_repeated_task_writes_nothing_however_its_rows_arrive(db):
    items = db.create_collection("repeated", partitions=2)
    table = pyarrow.table({"key": range(2_500), "n": range(2_500)})
    job = WriteJob(Endpoint.of(caller_of(items)), "repeated", "key", is_patch=False)
    first = job.write(0, [table])
    versions = [record.version for record in items.scan()]
    assert job.write(0, [table[:700], table[700:]]) == first
    assert [record.version for record in items.scan()] == versions
    other = WriteJob(job.endpoint, "repeated", "key", is_patch=True)
    other.write(0, [table])
    assert all(record.version > old for record, old in zip(items.scan(), versions, strict=True))
    # A task can compute other values in its second attempt.
    job.write(0, [table.set_column(1, "n", [[-1] * 2_500])])
    assert items.count(F.n == -1) == 2_500


@pytest.mark.parametrize("engine", ["duckdb", "polars"])
def test_write_of_a_partial_read_keeps_the_other_fields(db, engine):
    def read(*fields):
        if engine == "polars":
            return flotilla_db.polars.scan(items, fields=fields).collect()
        connection = duckdb.connect().register("lazy", flotilla_db.duckdb.table(items, fields=fields))
        assert connection.sql('SELECT "$fields" FROM lazy').fetchall() == [(list(fields),)]
        return connection.sql("FROM lazy")

    payload = {"x": 1, "title": "t", "map": {"a": 1, "b": 2}}
    items = db.create_collection(f"partial-{engine}")
    items.upsert([Record(1, payload)])
    assert items.upsert(read("x")).written == 1
    with pytest.raises(flotilla_db.InvalidArgumentError, match="only in part"):
        items.patch(read("map.a"))
    assert items.get([1])[0].payload == payload
