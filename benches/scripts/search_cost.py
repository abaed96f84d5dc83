"""Measures the CPU time of one server per search and per get, and that of its callers in Python, beside the peers.

  python search_cost.py --bin FLOTILLA --previous FLOTILLA --vectors base.npy --queries query.npy --records base.jsonl

calls    both programs in turns, by gRPC and by HTTP with JSON, with 32 calls in flight and with one
edge     the server beside qdrant-edge within this process, with 8-bit codes and payloads, for several efforts
callers  the Python package, qdrant-client with the same server, and LanceDB, which searches within this process
tokens   gets from both programs with an API key, and with a token that the key has signed

Prints one JSON line per measurement, with medians in microseconds. Requires what scaleout.py requires, the Python package with
its extra `tokens`, qdrant-edge-py, qdrant-client and lancedb.
"""
import argparse
import collections
import contextlib
import functools
import itertools
import json
import os
import socket
import subprocess
import tempfile
import time
from pathlib import Path
from unittest import mock

import flotilla_db
import lancedb
import numpy as np
import pyarrow
import qdrant_client
import qdrant_edge as edge
from scaleout import GET, IN_FLIGHT, QUERIES, SEARCH, Deployment, Workload, record_pb2, report, search_pb2

ROUNDS = 7


def post(deployment, path, bodies, in_flight):
    """Sends the requests over several connections of HTTP/1, with little work in this process."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_connection(("127.0.0.1", deployment.port))) for _ in range(in_flight)]
        waiting = collections.deque()
        for body, connection in zip(bodies, itertools.cycle([(one, stack.enter_context(one.makefile("rb"))) for one in sockets])):
            if len(waiting) == in_flight:
                read_response(waiting.popleft())
            head = f"POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n"
            connection[0].sendall((head + body).encode())
            waiting.append(connection[1])
        for reader in waiting:
            read_response(reader)


def read_response(reader):
    assert b" 200 " in reader.readline()
    headers = dict(line.split(b": ", 1) for line in iter(reader.readline, b"\r\n"))
    reader.read(int(headers[b"content-length"]))


def in_turns(measurements, count):
    """Each measurement is a clock and a function that makes `count` calls. Returns the median for each."""
    rounds = []
    for _ in range(ROUNDS + 1):
        rounds.append([])
        for clock, work in measurements:
            before = clock()
            work()
            rounds[-1].append((clock() - before) * 1e6 / count)
    return np.median(rounds[1:], axis=0).round().tolist()


def clock_of(deployment):
    return lambda: deployment.cpu_seconds().sum()


def recall(results, workload):
    return round(np.mean([len(set(keys) & truth) / 10 for keys, truth in zip(results, workload.truth)]), 3)


def measure_calls(deployments, workload, queries):
    common = {"collection": "c", "with_payload": True}
    searches = [json.dumps(common | {"vector": query.astype(float).round(6).tolist()}) for query in queries]
    gets = [json.dumps(common | {"keys": [key]}) for key in range(0, workload.rows, workload.rows // QUERIES)]
    kinds = {
        "search, gRPC": (Deployment.call, *workload.calls["vector"]),
        "filtered search, gRPC": (Deployment.call, *workload.calls["filtered"]),
        "search, HTTP": (post, "/v1/search/search", searches),
        "get, gRPC": (Deployment.call, *workload.calls["get"]),
        "get, HTTP": (post, "/v1/records/get", gets),
    }
    for (name, (send, path, messages)), in_flight in itertools.product(kinds.items(), (IN_FLIGHT, 1)):
        measurements = [(clock_of(one), functools.partial(send, one, path, 2 * messages, in_flight)) for one in deployments]
        previous, current = in_turns(measurements, 2 * len(messages))
        report(calls=name, in_flight=in_flight, previous=previous, current=current, ratio=current / previous)


def measure_edge(deployment, workload, queries, folder, vectors, payloads):
    (folder / "edge").mkdir()
    shard = edge.EdgeShard.create(str(folder / "edge"), edge.EdgeConfig(
        vectors=edge.EdgeVectorParams(workload.dims, edge.Distance.Dot, on_disk=False),
        quantization_config=edge.ScalarQuantizationConfig(edge.ScalarType.Int8, quantile=0.99, always_ram=True),
        hnsw_config=edge.HnswIndexConfig(m=16, ef_construct=200, full_scan_threshold=10_000),
        optimizers=edge.EdgeOptimizersConfig(default_segment_number=1, max_segment_size=10_000_000, indexing_threshold=1_000),
        max_search_threads=1,
    ))
    for keys in np.array_split(np.arange(workload.rows), 100):
        shard.update(edge.UpdateOperation.upsert_points([edge.Point(key, vectors[key].tolist(), payloads[key]) for key in keys.tolist()]))
    shard.optimize()
    quantization = edge.QuantizationSearchParams(ignore=False, rescore=True, oversampling=2.0)
    efforts, measurements, recalls = (32, 64, 100, 160), [], []
    for ef in efforts:
        params = edge.SearchParams(hnsw_ef=ef, quantization=quantization)
        requests = [edge.SearchRequest(edge.Query.Nearest(query.tolist()), limit=10, params=params, with_payload=True) for query in queries]
        fields = {"collection": "c", "limit": 10, "with_payload": True, "ef": ef}
        messages = [search_pb2.SearchRequest(vector=record_pb2.Vector(values=query), **fields).SerializeToString() for query in queries]
        served = functools.partial(deployment.call, SEARCH, messages)
        embedded = lambda requests=requests: [shard.search(request) for request in requests]
        measurements += [(clock_of(deployment), served), (time.process_time, embedded)]
        found = [[hit.record.key.number for hit in search_pb2.SearchResponse.FromString(response).hits] for response in served()]
        recalls.append((recall(found, workload), recall([[hit.id for hit in hits] for hits in embedded()], workload)))
    # Equal recalls need different efforts, so all efforts take turns.
    micros = in_turns(measurements, len(queries))
    for ef, ours, theirs, (our_recall, edge_recall) in zip(efforts, micros[::2], micros[1::2], recalls):
        report(ef=ef, server=ours, recall=str(our_recall), edge=theirs, edge_recall=str(edge_recall))
    shard.close()


def measure_callers(deployment, workload, queries, folder, vectors, payloads):
    column = pyarrow.FixedSizeListArray.from_arrays(vectors.ravel(), workload.dims)
    table = lancedb.connect(folder / "lance").create_table("c", pyarrow.Table.from_pylist(payloads).append_column("vector", column))
    table.create_index("vector", config=lancedb.index.IvfHnswSq(distance_type="dot", num_partitions=1, m=16, ef_construction=100))
    qdrant = qdrant_client.QdrantClient("127.0.0.1", grpc_port=deployment.port, prefer_grpc=True, check_compatibility=False)
    with flotilla_db.connect(f"127.0.0.1:{deployment.port}") as db:
        callers = {
            "flotilla_db": db["c"].search,
            "qdrant_client": functools.partial(qdrant.query_points, "c"),
            "lancedb": lambda query: table.search(query).select([*payloads[0], "_distance"]).limit(10).to_arrow(),
        }
        some = queries[:200]
        micros = in_turns([(time.process_time, lambda search=search: list(map(search, some))) for search in callers.values()], len(some))
    report(**dict(zip(callers, micros)))


def measure_tokens(stack, options, workload, folder):
    create = ["keys", "create", "--name=bench", "--grant=admin"]
    first_key = subprocess.check_output([options.previous, *create, f"--file={folder}/keys.json"], text=True).strip()
    variables = {"FLOTILLA_SECURITY_API_KEYS_FILE": f"{folder}/keys.json", "FLOTILLA_API_KEY": first_key}
    measurements = []
    with mock.patch.dict(os.environ, variables):
        for shape in ("previous", "single"):
            deployment = Deployment(stack, options, shape)
            deployment.fill(workload)
            key = deployment.run(*create).strip()
            for credential in (key, flotilla_db.derive_token(key, "ann")):
                gets = functools.partial(deployment.call, GET, 2 * workload.calls["get"][1], metadata=[("api-key", credential)])
                measurements.append((clock_of(deployment), gets))
    report(**dict(zip(("previous_key", "previous_token", "key", "token"), in_turns(measurements, 2 * QUERIES))))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("bin", "previous", "vectors", "queries", "records"):
        parser.add_argument("--" + name, required=True, type=os.path.abspath)
    parser.add_argument("parts", nargs="*", default=["calls", "edge", "callers", "tokens"])
    parser.set_defaults(rows=None, warm=0, log=os.devnull)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        workload = Workload(folder, options)
        queries = np.load(options.queries)[:QUERIES]
        records = np.load(options.vectors), [json.loads(line) for line in open(options.records)]
        deployments = [Deployment(stack, options, shape) for shape in ("previous", "single")]
        for deployment in deployments:
            report(load_cpu_s=deployment.fill(workload).sum(), recall=str(deployment.warm(workload)))
        if "calls" in options.parts:
            measure_calls(deployments, workload, queries)
        if "edge" in options.parts:
            measure_edge(deployments[1], workload, queries, folder, *records)
        if "callers" in options.parts:
            measure_callers(deployments[1], workload, queries, folder, *records)
        if "tokens" in options.parts:
            measure_tokens(stack, options, workload, folder)


if __name__ == "__main__":
    main()
