"""Measures the CPU time of the server for a hybrid search, and for a query of the Qdrant API with two prefetches.

  python staged_queries.py --data FOLDER --bin PREVIOUS --bin CURRENT [--partitions 1] [--records 30000]

FOLDER contains `P.base.f16.npy` and `P.records.parquet` with the column `summary`. The servers get copies of the same
folder, and run in turns. Each query is new, so that no cache answers it. Prints the median over the rounds in microseconds per call,
its ratio to that of the first server, and the share of the first server's hits that each one returns. Requires grpcio, protobuf,
numpy and pyarrow.
"""
import argparse
import contextlib
import pathlib
import shutil
import statistics
import subprocess
import tempfile
import time

import numpy
import pyarrow.parquet

from instructions import DIMS, MESSAGES, Server

ROUNDS = 7
CALLS = 500


def fill(args, folder, vectors, texts):
    with Server([args.bin[0]], folder) as server:
        schema = ["--vector", f"default:{DIMS}", "--field", "summary:text", "--partitions", str(args.partitions)]
        target = ["--to", f"http://127.0.0.1:{server.port}"]
        subprocess.run([args.bin[0], "collections", "create", "c", *schema, *target], check=True, capture_output=True)
        for first in range(0, args.records, 1_000):
            records = [
                {"key": {"number": n}, "vectors": {"default": {"values": vectors[n].tolist()}}, "payload": {"summary": {"text": texts[n]}}}
                for n in range(first, first + 1_000)
            ]
            server.call("Records/Upsert", "UpsertRequest", collection="c", records=records)
        server.connect()
        while server.rest("GET", "")["indexed_vectors_count"] < args.records:
            time.sleep(1)


def hybrid(server, vectors, text):
    query = {"vector": {"values": vectors[0]}, "text": {"field": "summary", "query": text}, "fusion": {}}
    response = server.call("Search/Search", "SearchRequest", collection="c", with_payload=True, **query)
    return [hit.record.key.number for hit in MESSAGES["flotilla.v1.SearchResponse"].FromString(response).hits]


def prefetches(server, vectors, _):
    query = {"prefetch": [{"query": vector, "limit": 100} for vector in vectors], "query": {"fusion": "rrf"}, "with_payload": True}
    return [point["id"] for point in server.rest("POST", "/points/query", query)["points"]]


def cpu_seconds(server):
    tasks = pathlib.Path(f"/proc/{server.process.pid}/task").glob("*/schedstat")
    return sum(int(task.read_text().split()[0]) for task in tasks) / 1e9


def measure(servers, workload, queries):
    """Returns for each server its CPU time per call, and its hits."""
    times, hits = [[] for _ in servers], [[] for _ in servers]
    for first in range(0, len(queries), CALLS):
        for server, server_times, server_hits in zip(servers, times, hits):
            server.connect()
            before = cpu_seconds(server)
            server_hits += [set(workload(server, *query)) for query in queries[first:first + CALLS]]
            server_times.append((cpu_seconds(server) - before) / CALLS)
    return [statistics.median(server_times) for server_times in times], hits


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=pathlib.Path, required=True)
    parser.add_argument("--bin", action="append", required=True)
    parser.add_argument("--partitions", type=int, default=1)
    parser.add_argument("--records", type=int, default=30_000, help="a multiple of 1,000, at most 80,000")
    args = parser.parse_args()
    vectors = numpy.load(args.data / "P.base.f16.npy").astype("float64")
    texts = [text or "none" for text in pyarrow.parquet.read_table(args.data / "P.records.parquet")["summary"].to_pylist()]
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        fill(args, f"{folder}/0", vectors, texts)
        for n in range(1, len(args.bin)):
            shutil.copytree(f"{folder}/0", f"{folder}/{n}")
        servers = [stack.enter_context(Server([binary], f"{folder}/{n}")) for n, binary in enumerate(args.bin)]
        # The queries are records that the collection does not contain, with the first words of their texts.
        for index, workload in enumerate([hybrid, prefetches]):
            first = args.records + index * 2 * ROUNDS * CALLS
            rows = range(first, first + 2 * ROUNDS * CALLS, 2)
            queries = [(vectors[n:n + 2].round(5).tolist(), " ".join(texts[n].split()[:4])[:200]) for n in rows]
            times, hits = measure(servers, workload, queries)
            shares = [sum(len(a & b) for a, b in zip(hits[0], own)) / sum(map(len, hits[0])) for own in hits]
            columns = (f"{cpu * 1e6:8.0f} us {cpu / times[0]:6.3f} {share:6.3f}" for cpu, share in zip(times, shares))
            print(f"{workload.__name__:12}", *columns, flush=True)


if __name__ == "__main__":
    main()
