"""Reads and writes by Ray Data and by Spark."""

import os
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import flotilla_db
import flotilla_db.ray
import pyarrow
import pytest
from flotilla_db import Record, SparseVector, VectorParams
from flotilla_db._jobs import WriteJob
from pyspark import TaskContext
from servers import BINARY, started_cluster

only_ray = pytest.mark.parametrize("engine", ["ray"], indirect=True)
only_spark = pytest.mark.parametrize("engine", ["spark"], indirect=True)


def numbers(count):
    return pyarrow.table({"key": range(count), "n": range(count)})


def contents(collection):
    def plain(vector):
        return vector.tolist() if hasattr(vector, "tolist") else (list(vector.indices), list(vector.values))

    # The text distinguishes 1 from 1.0.
    return [
        (each.key, repr(sorted(each.payload.items())), {name: plain(v) for name, v in each.vectors.items()})
        for each in collection.scan(with_vectors=True)
    ]


def versions(collection):
    return {record.key: record.version for record in collection.scan(fields=[])}


@pytest.mark.parametrize("last_key", [2**64 - 1, "text"])
def test_copy_keeps_all_kinds_of_values(engine, db, last_key):
    vectors = {"default": 2, "words": VectorParams(kind="sparse"), "tokens": VectorParams(2, kind="multi")}
    source, copy = (db.create_collection(name, vectors=vectors, partitions=2) for name in ("source", "copy"))
    payloads = [
        {"large": 2**64 - 1, "x": 1, "mixed": "a", "none": None, "map": {"a": [1]}, "key": 5, "a.b": 1},
        {"large": 0, "x": 0.5, "mixed": [1], "list": [], "map": {"b": None}, "flag": True},
        {},
    ]
    values = {"default": [1, 2], "words": SparseVector([2**32 - 1], [0.5]), "tokens": [[1, 2], [3, 4]]}
    records = [Record(n, payloads[n % 3], values) for n in range(30)]
    source.upsert([*records, Record(last_key, {}, {"default": [1, 0]})])
    engine.write(engine.read(db, "source", with_vectors=True, split_rows=10), db, "copy")
    assert contents(copy) == contents(source)


def test_read_selects_rows_and_fields_and_hides_the_key(engine, db, capfd):
    db.create_collection("items").upsert(numbers(50).append_column("other", [["a"] * 50]))
    rows = engine.read(db, "items", filter="n >= 40", fields=["n"])
    expected = [row | {"$fields": ["n"]} for row in numbers(50)[40:].to_pylist()]
    assert engine.collect(rows).sort_by("key").to_pylist() == expected
    engine.write(rows, db, "items")
    assert db["items"].count("other = 'a'") == 50
    assert engine.read(db, "items", filter="n < 0").count() == 0
    engine.describe(rows)
    output = "".join(capfd.readouterr())
    assert "flotilla" in output.lower() and db.api_key not in output


def test_read_requires_a_history(engine, db):
    db.create_collection("items").alter(history_seconds=0)
    with pytest.raises(Exception, match="history"):
        engine.read(db, "items")


def test_patch_of_an_opened_folder_is_published_atomically(engine, tmp_path):
    with flotilla_db.open(tmp_path) as db:
        items = db.create_collection("items", partitions=2)
        items.upsert(numbers(20))
        before = contents(items)
        columns = {"key": range(21), "square": [n * n for n in range(21)], "v": [[1.0, n] for n in range(21)]}

        def publish(table):
            with db.publish("items", "job") as branch:
                branch.alter(add_vectors={"v": VectorParams(2, "dot")})
                engine.write(engine.create(table), db, "job", patch=True)
                assert contents(items) == before

        with pytest.raises(Exception, match="patched 20 records of 'job', but not 1 others, such as key 20"):
            publish(pyarrow.table(columns))
        assert (contents(items), db.collections()) == (before, ["items"])
        publish(pyarrow.table(columns)[:20])
        assert contents(items) == [(n, repr([("n", n), ("square", n * n)]), {"v": [1, n]}) for n in range(20)]


def test_splits_show_one_moment_during_writes_a_growth_and_failovers(engine):
    with started_cluster() as cluster, flotilla_db.connect([each.url for each in cluster.routers]) as db:
        items = db.create_collection("items", partitions=2, replication_factor=3)
        expected = numbers(5_000)
        items.upsert(expected)
        rows = engine.read(db, "items", split_rows=1_000)
        is_finished = threading.Event()

        def write():
            for n in range(5_000):
                items.upsert([{"key": n * 7 % 5_000, "n": -1}, {"key": 5_000 + n, "n": -1}])
                items.delete([n * 11 % 5_000])
                if is_finished.wait(0.05):
                    return n

        def grow():
            command = [BINARY, "grow", "items", "--partitions=4", "--to", cluster.routers[1].url]
            subprocess.run(command, check=True)

        def kill():
            cluster.nodes[0].kill()
            cluster.routers[0].kill()

        with ThreadPoolExecutor() as threads:
            writes = threads.submit(write)
            try:
                for event in (grow, kill, items.count):
                    running = threads.submit(event)
                    while True:
                        assert engine.collect(rows).sort_by("key").to_pylist() == expected.to_pylist()
                        if running.done():
                            break
                    running.result()
            finally:
                is_finished.set()
            assert writes.result() > 0 and items.info().spec.partitions == 4


@only_ray
def test_repeated_task_of_ray_writes_nothing_twice(engine, db, tmp_path, monkeypatch):
    items = db.create_collection("items", partitions=2)

    class CrashingJob(WriteJob):
        def write(self, task, tables):
            result = super().write(task, tables)
            if not (file := tmp_path / "versions").exists():
                with self.endpoint.connect() as client:
                    file.write_text(repr([record.version for record in client["items"].scan()]))
                os._exit(1)
            return result

    db.create_collection("source", partitions=2).upsert(numbers(3_000))
    monkeypatch.setattr(flotilla_db.ray, "WriteJob", CrashingJob)
    result = flotilla_db.ray.write(engine.read(db, "source", override_num_blocks=1), items)
    assert (result.written, result.inserted) == (3_000, 3_000)
    assert repr(list(versions(items).values())) == (tmp_path / "versions").read_text()


@only_ray
def test_ray_reads_only_selected_columns_and_writes_tensors(engine, db):
    multi = VectorParams(2, "dot", kind="multi")
    items = db.create_collection(
        "items", vectors={"v": VectorParams(2, "dot"), "even": multi, "ragged": multi}
    )
    items.upsert(numbers(9), vectors={})
    rows = engine.read(db, "items").select_columns(["key"])
    assert "Project" not in rows.materialize().stats()

    def compute(batch):
        vectors = batch["key"][:, None] + [[1.0, 2.0]]
        ragged = [vector[None].repeat(int(vector[0]) % 2 + 1, axis=0) for vector in vectors]
        return {
            "key": batch["key"],
            "v": vectors,
            "even": vectors[:, None].repeat(3, axis=1),
            "ragged": ragged,
        }

    flotilla_db.ray.write(rows.materialize().repartition(1).map_batches(compute), items, patch=True)
    assert contents(items)[8][2] == {"v": [9, 10], "even": [[9, 10]] * 3, "ragged": [[9, 10]] * 2}


@only_spark
def test_repeated_task_of_spark_writes_nothing_twice(engine, db, tmp_path):
    items = db.create_collection("items", partitions=2)
    url, api_key = db.url, db.api_key

    def fail_once(_):
        yield pyarrow.record_batch({"key": range(35_000)})
        if not TaskContext.get().attemptNumber():
            with flotilla_db.connect(url, api_key=api_key) as client:
                while client["items"].count() < 10_000:
                    time.sleep(0.05)
                written = client["items"].scan(limit=10_000)
                (tmp_path / "versions").write_text(repr([record.version for record in written]))
            raise RuntimeError("planned failure")

    engine.write(engine.session.range(1, numPartitions=1).mapInArrow(fail_once, "key long"), db, "items")
    stored = list(versions(items).values())
    assert (len(stored), repr(stored[:10_000])) == (35_000, (tmp_path / "versions").read_text())


@only_spark
def test_filter_of_spark_does_not_affect_other_uses_of_the_frame(engine, db):
    db.create_collection("items").upsert(numbers(10))
    engine.session.conf.set("spark.sql.python.filterPushdown.enabled", "true")
    frame = engine.read(db, "items")
    assert frame.union(frame.filter("n > 6")).count() == 13
    narrow = engine.session.read.load(format="flotilla", schema="n int", collection="items")
    assert sorted(narrow.toArrow()["n"].to_pylist()) == list(range(10))
    with pytest.raises(Exception, match="got .*filtre"):
        engine.read(db, "items", filtre="n > 6")
    with pytest.raises(Exception, match="must be append"):
        frame.write.save(format="flotilla", mode="overwrite", collection="items")
