"""Measures the latency of searches at rest and during a load, with a builder and without one.

  python builders.py --bin FLOTILLA [--rows 100000] [--dims 384]

The server has one core. The builder has another one, which it shares with the clients at a low priority. A collection gets `--rows` vectors
of large.py, and then as many again while a client searches it 100 times per second. The load is as fast as possible, has a fixed
rate, or waits for the index. Prints one JSON line per run. Requires the same as nodes.py; the data is in TMPDIR.
"""
import argparse
import contextlib
import os
import shutil
import subprocess
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor

from large import Mixture, np, report

import flotilla_db

BATCH = 250
PACED_ROWS_PER_S = 5_000
# The rate of the load, and the settings of the server.
LOADS = {"bulk": (np.inf, {}), "paced": (PACED_ROWS_PER_S, {}), "small backlog": (np.inf, {"FLOTILLA_INDEX_BACKLOG_MAX": "1000"})}
REST_S = 10
SEARCH_INTERVAL_S = 0.01


@contextlib.contextmanager
def running(command, **variables):
    """Returns the process, and the address in its first line."""
    environment = os.environ | variables | {"FLOTILLA_CACHE_ENABLED": "false"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        try:
            yield process, next(word for word in process.stdout.readline().split() if "127.0.0.1" in word).strip(",")
        finally:
            process.terminate()


def cpu_s(process):
    return time.clock_gettime(~process.pid << 3 | 2)


def load(url, options, start, rows_per_s):
    """Returns when all vectors are indexed."""
    vectors = Mixture(options.dims).draw(options.rows, start)
    with flotilla_db.connect(url, timeout=300) as client:
        start_s = time.monotonic()
        for row in range(0, options.rows, BATCH):
            time.sleep(max(0, start_s + row / rows_per_s - time.monotonic()))
            client["c"].upsert({"key": np.arange(row, row + BATCH) + start, "vector": vectors[row : row + BATCH]})
        while client["c"].info().index_progress < 1:
            time.sleep(0.2)


def latencies_ms(collection, queries, is_done):
    """Returns the median and the 99th percentile."""
    times_s = []
    while not is_done():
        start_s = time.perf_counter()
        collection.search(queries[len(times_s) % len(queries)], fields=[])
        times_s.append(time.perf_counter() - start_s)
        time.sleep(SEARCH_INTERVAL_S)
    return np.round(1e3 * np.percentile(times_s, [50, 99]), 2).tolist()


def measure(options, folder, has_builder, name, pool):
    rows_per_s, settings = LOADS[name]
    with contextlib.ExitStack() as stack:
        builder, address = stack.enter_context(running(["nice", "-n19", options.bin, "builder", "--port=0"]))
        command = ["taskset", "-c", "0", options.bin, "up", f"--data={folder}", "--port=0"]
        server, url = stack.enter_context(running(command, **settings, **({"FLOTILLA_INDEX_BUILDERS": address} if has_builder else {})))
        collection = stack.enter_context(flotilla_db.connect(url, timeout=300))["c"]
        queries = Mixture(options.dims).draw(1_000, 1 << 40)
        for query in queries:
            collection.search(query, fields=[])
        end_s = time.monotonic() + REST_S
        rest_ms = latencies_ms(collection, queries, lambda: time.monotonic() > end_s)
        before_s = cpu_s(server)
        loading = pool.submit(load, url, options, options.rows, rows_per_s)
        load_ms = latencies_ms(collection, queries, loading.done)
        loading.result()
        seconds = {"seconds": time.monotonic() - end_s, "server_cpu_s": cpu_s(server) - before_s, "builder_cpu_s": cpu_s(builder)}
        figures = {"rest_ms": rest_ms, "load_ms": load_ms, "p99_ratio": round(load_ms[1] / rest_ms[1], 1)}
        report(name, builder=has_builder, **figures, **{label: round(s, 1) for label, s in seconds.items()})


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", required=True, type=os.path.abspath)
    parser.add_argument("--rows", type=int, default=100_000)
    parser.add_argument("--dims", type=int, default=384)
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="flotilla-builders-") as folder:
        with running([options.bin, "up", f"--data={folder}/base", "--port=0"]) as (_, url), flotilla_db.connect(url) as client:
            client.create_collection("c", options.dims, partitions=1)
            load(url, options, 0, np.inf)
        os.sched_setaffinity(0, {1})
        with ProcessPoolExecutor(1, initializer=os.nice, initargs=(10,)) as pool:
            for name in options.loads:
                for has_builder in (False, True):
                    measure(options, shutil.copytree(f"{folder}/base", f"{folder}/{name}-{has_builder}"), has_builder, name, pool)


if __name__ == "__main__":
    main()
