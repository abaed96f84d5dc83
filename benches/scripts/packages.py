"""Measures the Python package beside `flotilla import`, qdrant-client, LanceDB and Chroma, and HTTP beside gRPC.

  python packages.py --wheel FILE --data FOLDER --work FOLDER [start] [load] [cpu] [latency]

Run it on Linux, in an environment with this wheel, chromadb, lancedb, pyarrow and qdrant-client. The data folder contains
`P.base.f16.npy`, `P.query.npy`, the exact neighbours `P.truth.npy`, and `P.records.parquet` with the row number as `id`. The work
folder keeps the indexes for later runs. The competitors take turns, and each figure is the median of the rounds. All queries of a
round differ, and the server's cache is off.
"""
import argparse
import ctypes
import functools
import importlib.metadata
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import time

import flotilla_db
import numpy
import pyarrow.parquet
import qdrant_client
from flotilla_db._program import find_program

from instructions import Server
from packages_peers import Chroma, LanceDB, build_once

ROUNDS = 5
RECALL = 0.95
EFFORTS = [10, 12, 16, 20, 24, 28, 32, 40, 48, 56, 64, 80, 96, 128, 192, 256, 512]
GUIDE = pathlib.Path(__file__).parents[2] / "docs/src/python.md"
PEER_PROGRAMS = {
    "LanceDB": """import lancedb
notes = lancedb.connect("data").create_table("notes", [{"key": 1, "vector": [0.6, 0.8], "title": "Disk full"}])
print(notes.search([0.5, 0.9]).to_list())""",
    "Chroma": """import chromadb
notes = chromadb.PersistentClient("data", chromadb.Settings(anonymized_telemetry=False)).create_collection("notes")
notes.add(["1"], [[0.6, 0.8]], [{"title": "Disk full"}])
print(notes.query([[0.5, 0.9]]))""",
}


def compare(title, measurements):
    """Runs the functions in turns. Prints their results, and returns the median of each."""
    rounds = [[measure() for measure in measurements.values()] for _ in range(ROUNDS)]
    print(f"\n{title} (load average {os.getloadavg()[0]:.1f})")
    for name, values in zip(measurements, zip(*rounds)):
        print(f"  {name:44} {statistics.median(values):9.2f}   rounds: {' '.join(f'{value:.2f}' for value in values)}")
    return [statistics.median(values) for values in zip(*rounds)]


def check(name, value, at_least=0, at_most=float("inf")):
    goal = f"at least {at_least}" if at_least else f"at most {at_most}"
    print(f"{'MET   ' if at_least <= value <= at_most else 'MISSED'} {name}: {value:.3g} ({goal})", flush=True)


def seconds_to_first_line(program):
    with tempfile.TemporaryDirectory() as folder:
        started = time.perf_counter()
        with subprocess.Popen([sys.executable, "-uc", program], cwd=folder, stdout=subprocess.PIPE) as process:
            assert process.stdout.readline()
            seconds = time.perf_counter() - started
            process.stdout.read()
    return seconds


def cpu_clock(pid):
    clock = ctypes.c_int()
    assert ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)) == 0
    return functools.partial(time.clock_gettime, clock.value)


class Flotilla:
    """Has the interface of the classes in packages_peers.py."""

    name = "Flotilla"

    def __init__(self, db):
        self.collection = db["packages"]
        while self.collection.info().index_progress < 1:
            time.sleep(1)

    def searcher(self, ef):
        return lambda vector: [hit.key for hit in self.collection.search(vector, ef=ef)]


class Benchmark:
    def __init__(self, args):
        self.args = args
        self.vectors = numpy.load(args.data / "P.base.f16.npy").astype("f4")
        self.queries = numpy.load(args.data / "P.query.npy").astype("f4")
        self.truth = numpy.load(args.data / "P.truth.npy")[:, :10]
        self.payloads = pyarrow.parquet.read_table(args.data / "P.records.parquet")

    def start(self):
        programs = re.findall(r"^```python\n(.*?)^```$", GUIDE.read_text(), re.M | re.S)
        document_job = next(program for program in programs if ".replace(" in program)
        check("megabytes of the wheel", self.args.wheel.stat().st_size / 1e6, at_most=40)
        check("lines to the first hit", len(re.findall(".+", programs[0])), at_most=5)
        check("lines of the document job, without the model", len(re.findall(".+", document_job)), at_most=10)
        starts = {"Flotilla": programs[0], **PEER_PROGRAMS}
        ours, *_ = compare("Seconds from the start of Python to the first hit, in a new folder",
                           {name: functools.partial(seconds_to_first_line, program) for name, program in starts.items()})
        check("seconds to the first hit", ours, at_most=1.5)

    def load_seconds(self, load):
        with tempfile.TemporaryDirectory(dir=self.args.work) as folder, Server([find_program()], folder) as server:
            address = f"127.0.0.1:{server.port}"
            collection = flotilla_db.connect(address).create_collection("packages", dims=self.vectors.shape[1])
            os.sync()
            started = time.perf_counter()
            load(collection, address)
            seconds = time.perf_counter() - started
            assert collection.count(flotilla_db.Filter.has_vector()) == len(self.vectors)
            server.process.kill()
        return seconds

    def compare_load(self, source, arguments, **upsert):
        def run_import(collection, address):
            command = [find_program(), "import", "--to", address, "--collection", collection.name, *arguments]
            subprocess.run(command, check=True, capture_output=True)

        ours, command = compare(f"Seconds to load {self.vectors.shape} from {source}", {
            "upsert, from memory": lambda: self.load_seconds(lambda collection, _: collection.upsert(**upsert)),
            "flotilla import, from cached files": lambda: self.load_seconds(run_import),
        })
        check(f"speed from {source} / flotilla import", command / ours, at_least=0.8)

    def load(self):
        matrix = self.args.work / "vectors.npy"
        numpy.save(matrix, self.vectors)
        self.compare_load("NumPy", ["--vectors", matrix, "--row-numbers"], keys=range(len(self.vectors)), vectors=self.vectors)
        column = pyarrow.FixedSizeListArray.from_arrays(self.vectors.ravel(), self.vectors.shape[1])
        arguments = ["--vectors", matrix, "--records", self.args.data / "P.records.parquet", "--key", "id"]
        self.compare_load("Arrow with payloads", arguments, data=self.payloads.append_column("vector", column), key="id")

    def indexed_folder(self):
        folder = self.args.work / "Flotilla"

        def build():
            with flotilla_db.open(folder / "data") as db:
                db.create_collection("packages", dims=self.vectors.shape[1]).upsert(self.payloads, key="id", vectors=self.vectors)
                Flotilla(db)

        build_once(folder, build)
        return folder

    def tune(self, engine):
        """Returns the least ef that reaches the recall, and a description."""
        for ef in EFFORTS:
            search = engine.searcher(ef)
            recall = numpy.mean([numpy.isin(truth, search(query)) for query, truth in zip(self.queries, self.truth)])
            if recall >= RECALL:
                return ef, f"{engine.name}, ef {ef}, recall {recall:.3f}"
        raise SystemExit(f"{engine.name} reaches only a recall of {recall}")

    def compare_searches(self, title, clock, searches):
        def microseconds(search):
            search(self.vectors[0])
            started = clock()
            for query in self.queries:
                search(query)
            return (clock() - started) / len(self.queries) * 1e6

        return compare(title, {name: functools.partial(microseconds, search) for name, search in searches.items()})

    def cpu(self):
        with Server([find_program()], self.indexed_folder()) as server:
            engine = Flotilla(flotilla_db.connect(f"127.0.0.1:{server.port}"))
            ef, description = self.tune(engine)
            print(f"\n{description}")
            for with_payload in (True, False):
                self.compare_cpu(server, engine.collection, ef, with_payload)

    def compare_cpu(self, server, collection, ef, with_payload):
        case = "with payloads" if with_payload else "without payloads"
        search = functools.partial(collection.search, ef=ef, fields=None if with_payload else [])
        qdrant = qdrant_client.QdrantClient("127.0.0.1", grpc_port=server.port, prefer_grpc=True, check_compatibility=False)
        params = qdrant_client.models.SearchParams(hnsw_ef=ef)
        ours, peer = self.compare_searches(f"CPU of Python in µs per search, {case}, with the same server", time.process_time, {
            "flotilla_db": search,
            f"qdrant-client {importlib.metadata.version('qdrant-client')}, gRPC":
                functools.partial(qdrant.query_points, "packages", search_params=params, with_payload=with_payload),
        })
        check(f"CPU of Python / qdrant-client, {case}", ours / peer, at_most=0.7)
        request = {"collection": "packages", "ef": ef, "with_payload": with_payload}
        db = flotilla_db.connect(f"127.0.0.1:{server.port}")
        binary, numbers, grpc = self.compare_searches(f"CPU of the server in µs per search, {case}", cpu_clock(server.process.pid), {
            "HTTP, vector as base64": search,
            "HTTP, vector as numbers": lambda query: db.call("search/search", {**request, "vector": query}),
            "gRPC": lambda query: server.call("Search/Search", "SearchRequest", vector={"values": query.tolist()}, **request),
        })
        check(f"HTTP with base64 / gRPC, {case}", binary / grpc, at_most=1.3)
        check(f"HTTP with numbers / gRPC, {case}", numbers / grpc, at_most=1.3)

    def latency(self):
        peers = [peer(self.args.work / peer.__name__, self.vectors, self.payloads) for peer in (LanceDB, Chroma)]
        with flotilla_db.open(self.indexed_folder() / "data") as db:
            searches = {}
            for engine in [Flotilla(db), *peers]:
                ef, description = self.tune(engine)
                searches[description] = engine.searcher(ef)
            ours, *others = self.compare_searches("Wall time in µs per search in a folder, with payloads", time.perf_counter, searches)
        for peer, other in zip(peers, others):
            check(f"wall time / {peer.name}", ours / other, at_most=0.5)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("--wheel", "--data", "--work"):
        parser.add_argument(name, type=pathlib.Path, required=True)
    parser.add_argument("parts", nargs="*", default=["start", "load", "cpu", "latency"])
    args = parser.parse_args()
    args.work.mkdir(parents=True, exist_ok=True)
    os.environ["FLOTILLA_CACHE_ENABLED"] = "false"
    print(f"{args.wheel.name}, Python {sys.version.split()[0]}, {os.cpu_count()} cores\n")
    benchmark = Benchmark(args)
    for part in args.parts:
        getattr(benchmark, part)()


if __name__ == "__main__":
    main()
