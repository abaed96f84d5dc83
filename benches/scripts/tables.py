"""Measures the cost of whole tables through the Python package, and compares the values that it returns.

  python tables.py --bin FLOTILLA --records R.records.parquet --vectors base.npy --described P.records.parquet cost stream

cost    CPU seconds of the caller and of all servers: writes until they are at rest, and the median of three reads. `--shapes` selects
        one server ("single") or three nodes with a router ("3"). For an older program, also use its Python package
stream  writes `--gigabytes` of vectors as one HTTP request, and reads them as one response, through a router and three nodes. Prints the
        growth of each process's anonymous memory, and the latency of gets in another collection meanwhile

Prints one JSON line per measurement. Requires Linux, pyarrow, and what scaleout.py requires.
"""
import argparse
import contextlib
import http.client
import json
import os
import re
import threading
import time
from pathlib import Path

import flotilla_db
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from scaleout import Deployment, report

ARROW = "application/vnd.apache.arrow.stream"
STREAM_DIMS, STREAM_BATCH_ROWS = 1_024, 1_000


def timed(server, work, waits=False):
    caller, served = time.process_time(), server.cpu_seconds().sum()
    result = work()
    caller = time.process_time() - caller
    if waits:
        server.wait_until_idle(9)
    return result, np.array([caller, server.cpu_seconds().sum() - served])


def assert_equal(found, expected):
    assert found["key"].equals(expected["id"].cast(pa.int64()))
    for name in expected.column_names:
        if name == "vector":
            # The server stores them with the length 1.
            np.testing.assert_allclose(pc.list_flatten(found[name]), pc.list_flatten(expected[name]), atol=1e-6)
        else:
            assert found[name].equals(expected[name].cast(found[name].type)), name


def measure_cost(options):
    records = pq.read_table(options.records)
    matrix = np.load(options.vectors)
    vectors = pq.read_table(options.described).append_column("vector", pa.FixedSizeListArray.from_arrays(matrix.ravel(), matrix.shape[1]))
    if "id" not in vectors.column_names:
        vectors = vectors.append_column("id", pa.array(range(len(vectors))))
    reads = {
        "records_read": ("r", {}, records),
        "two_columns": ("r", {"fields": ["name", "month"]}, records.select(["id", "name", "month"])),
        "filtered": ("r", {"filter": "month >= '2025'"}, records.filter(pc.field("month") >= "2025")),
        "vectors_read": ("v", {"with_vectors": True}, vectors),
    }
    for shape in options.shapes.split(","):
        with contextlib.ExitStack() as stack:
            server = Deployment(stack, options, shape)
            db = stack.enter_context(flotilla_db.connect(f"http://127.0.0.1:{server.port}", timeout=300))

            def show(name, seconds):
                caller, served = seconds.round(3).tolist()
                report(shape=shape, partitions=options.partitions, part=name, caller=caller, servers=served, total=round(caller + served, 3))

            server.run("collections", "create", "r", f"--partitions={options.partitions}")
            server.run("collections", "create", "v", f"--partitions={options.partitions}", f"--vector=default:{matrix.shape[1]}:cosine:flat")
            show("records_write", timed(server, lambda: db["r"].upsert(records, key="id"), waits=True)[1])
            show("vectors_write", timed(server, lambda: db["v"].upsert(vectors, key="id"), waits=True)[1])
            for name, (collection, arguments, expected) in reads.items():
                rounds = []
                for attempt in range(3):
                    if "filter" in arguments:
                        # The nodes cache the rows of a repeated filter.
                        arguments = {"filter": f"month >= '2025{' ' * attempt}'"}
                    table, seconds = timed(server, db[collection].scan(**arguments).to_arrow)
                    rounds.append(seconds)
                assert_equal(table if "id" in table.column_names else table.append_column("id", table["key"]), expected)
                show(name, sorted(rounds, key=sum)[1])


@contextlib.contextmanager
def watched(server, other, name):
    """Reports the memory and the latency of gets during the block."""
    pids = [os.getpid(), *(process.pid for process in server.routers + server.nodes)]

    def megabytes():
        return np.array([int(re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) // 1024 for pid in pids])

    def watch():
        while not is_done.wait(0.05):
            started = time.monotonic()
            other.get([1])
            latencies.append(time.monotonic() - started)
            sizes.append(megabytes())

    is_done, latencies, sizes, started = threading.Event(), [], [megabytes()], time.monotonic()
    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
    caller, router, *nodes = (np.max(sizes, axis=0) - sizes[0]).tolist()
    get_ms = (np.percentile(latencies, [50, 99]) * 1e3).round(1).tolist()
    report(part=name, seconds=round(time.monotonic() - started), caller_mb=caller, router_mb=router, nodes_mb=nodes, get_ms=get_ms)


def measure_stream(options):
    batches = int(options.gigabytes * 1e9 / (4 * STREAM_DIMS * STREAM_BATCH_ROWS))
    values = pa.FixedSizeListArray.from_arrays(np.random.default_rng(1).random(STREAM_DIMS * STREAM_BATCH_ROWS, np.float32), STREAM_DIMS)

    def batch(number):
        return pa.record_batch({"key": np.arange(STREAM_BATCH_ROWS) + number * STREAM_BATCH_ROWS, "vector": values})

    def body():
        yield batch(0).schema.serialize().to_pybytes()
        yield from (batch(number).serialize().to_pybytes() for number in range(batches))
        yield b"\xff\xff\xff\xff\0\0\0\0"

    with contextlib.ExitStack() as stack:
        server = Deployment(stack, options, "3")
        db = stack.enter_context(flotilla_db.connect(f"http://127.0.0.1:{server.port}", timeout=300))
        server.run("collections", "create", "c", f"--vector=default:{STREAM_DIMS}:dot:flat", "--partitions=3", "--replicas=1")
        server.run("collections", "create", "other")
        db["other"].upsert([{"key": 1}])
        with watched(server, db["other"], "idle"):
            time.sleep(3)
        with watched(server, db["other"], "stream_write"):
            connection = http.client.HTTPConnection("127.0.0.1", server.port)
            connection.request("POST", "/v1/records/upsert_stream?collection=c", body(), {"content-type": ARROW})
            response = json.load(connection.getresponse())
            assert response.get("batches") == batches, response
        server.wait_until_idle(6)
        with watched(server, db["other"], "stream_read"):
            rows = 0
            for found in db["c"].scan(with_vectors=True).to_batches():
                positions = found["key"].to_numpy() % STREAM_BATCH_ROWS
                assert found["vector"].equals(values.take(positions))
                rows += len(found)
            assert rows == batches * STREAM_BATCH_ROWS


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=["cost", "stream"])
    parser.add_argument("--bin", required=True, type=os.path.abspath)
    for name in ("records", "vectors", "described"):
        parser.add_argument(f"--{name}")
    parser.add_argument("--shapes", default="single")
    parser.add_argument("--partitions", type=int, default=1)
    parser.add_argument("--gigabytes", type=float, default=5)
    parser.add_argument("--log", default=os.devnull)
    options = parser.parse_args()
    for part in options.parts:
        {"cost": measure_cost, "stream": measure_stream}[part](options)
