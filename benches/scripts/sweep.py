"""Measures how the cost and the recall of default searches change with the partitions, the limit and the share of a filter.

  python sweep.py --bin PREVIOUS --bin CURRENT --vectors base.npy --queries query.npy --partitions 1,16 --plot sweep.svg

The vectors must have the length 1. A `random` filter is independent of the vectors. An `opposite` one selects records at one end of
their first principal direction, for queries at the other end. A `foreign` query is the mean of three queries, moved by a common offset.
Prints one line per point, with the server's CPU time per search. Requires Linux, numpy, matplotlib and the Python client.
"""
import argparse
import collections
import contextlib
import os
import socket
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

import flotilla_db
import numpy as np
from matplotlib import pyplot

QUERIES = 100
LIMITS = [1, 10, 100, 300, 1000]
PERCENTS = [0.01, 0.1, 1, 3, 10, 50, 99]
PIECE_ROWS = 50_000
Point = collections.namedtuple("Point", "kind x queries limit filter truth")


def unit(vectors):
    return (vectors / np.linalg.norm(vectors, axis=-1, keepdims=True)).astype("f4")


def prepare(vectors, queries):
    """Returns the fields of the records, and the points with their true neighbours."""
    random = np.random.default_rng(1)
    rows = len(vectors)
    direction = np.linalg.svd(vectors[:2000] - vectors[:2000].mean(axis=0), full_matrices=False)[2][0]
    fields = {"random": random.permutation(rows), "opposite": (vectors @ direction).argsort().argsort()}
    usual = queries[:QUERIES]
    foreign = unit(usual + np.roll(usual, 1, axis=0) + np.roll(usual, 2, axis=0)) + unit(random.normal(size=usual.shape[1]))
    points = []
    for kind, chosen in {"limit": usual, "foreign": foreign, "random": usual, "opposite": queries[np.argsort(queries @ -direction)[:QUERIES]]}.items():
        distances = -chosen @ vectors.T
        for x in PERCENTS if kind in fields else LIMITS if kind == "limit" else [1, 10, 100]:
            count = max(round(rows * x / 100), 10)
            keys, limit, condition = (np.flatnonzero(fields[kind] < count), 10, f"{kind} < {count}") if kind in fields else (np.arange(rows), x, None)
            truth = [set(keys[np.argpartition(row[keys], limit - 1)[:limit]].tolist()) for row in distances]
            points.append(Point(kind, x, chosen, limit, condition, truth))
    return fields, points


@contextlib.contextmanager
def loaded_server(binary, partitions, vectors, fields):
    """Yields the collection after its last merge, and a function that returns the server's CPU seconds."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    url = f"http://127.0.0.1:{port}"
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        environment = os.environ | {"FLOTILLA_CACHE_ENABLED": "false"}
        server = subprocess.Popen([binary, "up", f"--data={folder}", f"--port={port}"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment)
        stack.callback(server.wait)
        stack.callback(server.kill)
        assert server.stdout.readline(), "the server did not start"
        # The result of `clock_getcpuclockid`.
        cpu_s = lambda: time.clock_gettime(~server.pid << 3 | 2)
        schema = [f"--vector=default:{vectors.shape[1]}:cosine", f"--partitions={partitions}"]
        schema += [f"--field={name}:{'keyword' if values.dtype.kind == 'U' else 'integer'}" for name, values in fields.items()]
        subprocess.run([binary, "collections", "create", "c", f"--to={url}", *schema], check=True, capture_output=True)
        collection = flotilla_db.connect(url, timeout=300)["c"]
        columns = fields | {"key": np.arange(len(vectors)), "vector": vectors}
        for start in range(0, len(vectors), PIECE_ROWS):
            collection.upsert({name: np.asarray(values[start : start + PIECE_ROWS]) for name, values in columns.items()})
        # A merge at rest waits for a pause that grows with its size.
        pause_s = 8 + len(vectors) / partitions / 80_000
        before_s = -pause_s
        while cpu_s() - before_s > 0.03 * pause_s:
            before_s = cpu_s()
            time.sleep(pause_s)
        yield collection, cpu_s


def measure(collection, cpu_s, point):
    """Returns the recall, and the CPU milliseconds per search in the median of three passes."""
    search = lambda query: collection.search(query, limit=point.limit, filter=point.filter, fields=[])
    times_ms = []
    with ThreadPoolExecutor(4) as pool:
        for _ in range(3):
            before_s = cpu_s()
            results = list(pool.map(search, point.queries))
            times_ms.append(1000 * (cpu_s() - before_s) / len(results))
    found = sum(len({hit.key for hit in hits} & truth) for hits, truth in zip(results, point.truth))
    return found / point.limit / len(results), np.median(times_ms)


def plot(curves, path):
    pyplot.rcParams["svg.fonttype"] = "none"
    figure, panels = pyplot.subplots(1, 4, figsize=(13, 3.5), sharey=True, layout="constrained")
    labels = {"limit": "hits", "foreign": "hits of foreign queries", "random": "random filter, %", "opposite": "opposite filter, %"}
    for panel, (kind, label) in zip(panels, labels.items()):
        for name, values in curves[kind].items():
            panel.loglog(*zip(*values), marker=".", label=name)
        panel.set_xlabel(label)
        panel.minorticks_off()
    panels[0].set_ylabel("CPU ms per search")
    panels[0].legend()
    figure.savefig(path)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", action="append", required=True)
    parser.add_argument("--vectors", required=True)
    parser.add_argument("--queries", required=True)
    parser.add_argument("--rows", type=int, help="use only the first vectors")
    parser.add_argument("--partitions", default="1,3,16")
    parser.add_argument("--plot")
    options = parser.parse_args()
    vectors = np.load(options.vectors, mmap_mode="r")[: options.rows]
    fields, points = prepare(vectors, np.load(options.queries))
    curves = collections.defaultdict(dict)
    for partitions in map(int, options.partitions.split(",")):
        for binary in options.bin:
            name = f"{os.path.basename(binary)}, partitions: {partitions}"
            with loaded_server(binary, partitions, vectors, fields) as (collection, cpu_s):
                print(f"== {name}, load: {cpu_s():.1f} CPU s", flush=True)
                for point in points:
                    recall, cost_ms = measure(collection, cpu_s, point)
                    print(f"{point.kind:8} {point.x:6}  recall {recall:.3f} {cost_ms:9.2f} ms", flush=True)
                    curves[point.kind].setdefault(name, []).append((point.x, cost_ms))
    if options.plot:
        plot(curves, options.plot)


if __name__ == "__main__":
    main()
