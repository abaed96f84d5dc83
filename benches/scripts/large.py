"""Measures what a large collection costs with default settings: the load, the disk, the memory, and warm and cold searches.

  python large.py --bin FLOTILLA --rows 10000000 --dims 384 --memory-mib 4096
  python large.py --bin FLOTILLA --vectors base.npy --queries query.npy [--cold-memory-mib 627] [--overwrite]

Without --vectors, it generates the vectors in pieces, so they never exist as one file: 2,000 clusters of very different sizes, which
spread in 64 subspaces of 24 dimensions. All vectors have the length 1. --memory-mib limits the server with a control group, page cache
included, and needs root. --cold-memory-mib sets another limit for the searches after a restart. --overwrite then writes each record
again while searches run, and repeats the searches. Prints one JSON line per phase. Requires numpy and grpcio-tools.
"""
import argparse
import json
import os
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

os.environ["OPENBLAS_NUM_THREADS"] = "1"
import grpc
import numpy as np

from records import cpu, stubs

PIECE_ROWS = 250_000
QUERIES = 500
EFS = (16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512, 768, 1024)


class Mixture:
    """Generates vectors. The same seed returns the same vectors."""

    def __init__(self, dims, topics=7):
        random = np.random.default_rng(topics)
        self.centres = random.standard_normal((2_000, dims), dtype=np.float32)
        self.centres /= np.linalg.norm(self.centres, axis=1, keepdims=True)
        self.subspaces = random.standard_normal((64, 24, dims), dtype=np.float32) / np.float32(np.sqrt(dims))
        self.weights = 1 / (np.arange(2_000) + 20)

    def draw(self, count, seed):
        random = np.random.default_rng([1, seed])
        dims = self.centres.shape[1]
        clusters = random.choice(len(self.weights), count, p=self.weights / self.weights.sum())
        vectors = np.empty((count, dims), np.float32)
        for number, subspace in enumerate(self.subspaces):
            rows = np.flatnonzero(clusters % 64 == number)
            part = random.standard_normal((len(rows), dims), dtype=np.float32) * np.float32(0.25 / np.sqrt(dims))
            part += random.standard_normal((len(rows), 24), dtype=np.float32) * np.float32(2.7 / np.sqrt(24)) @ subspace
            part += self.centres[clusters[rows]]
            vectors[rows] = part / np.linalg.norm(part, axis=1, keepdims=True)
        return vectors


class MemoryLimit:
    """A control group of version 1 or 2."""

    def __init__(self):
        is_v1 = os.path.isdir("/sys/fs/cgroup/memory")
        self.folder = f"/sys/fs/cgroup{'/memory' if is_v1 else ''}/flotilla-large-{os.getpid()}"
        self.file = "memory.limit_in_bytes" if is_v1 else "memory.max"

    def wrap(self, command, mib):
        """Returns the command that runs `command` within the limit."""
        if not mib:
            return command
        os.makedirs(self.folder, exist_ok=True)
        with open(f"{self.folder}/{self.file}", "w") as file:
            file.write(str(mib << 20))
        return ["sh", "-c", f'echo $$ > {self.folder}/cgroup.procs && exec "$@"', "sh", *command]

    def remove(self):
        if os.path.isdir(self.folder):
            os.rmdir(self.folder)


class Server:
    def __init__(self, binary, folder, pb):
        self.binary, self.data, self.pb = binary, f"{folder}/data", pb
        self.limit = MemoryLimit()

    def start(self, memory_mib):
        command = self.limit.wrap([self.binary, "up", "--data", self.data, "--port", "0"], memory_mib)
        environment = {**os.environ, "FLOTILLA_CACHE_ENABLED": "false"}
        with open(self.data + ".log", "a") as log:
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True, env=environment)
        ready = next(line for line in self.process.stdout if "ready" in line)
        self.address = next(word for word in ready.split() if "127.0.0.1:" in word).split("//")[-1].rstrip(",.")
        self.stub = self.pb["search_pb2_grpc"].SearchStub(grpc.insecure_channel(self.address))

    def stop(self):
        self.process.terminate()
        self.process.wait()
        self.limit.remove()

    def run(self, *arguments):
        done = subprocess.run([self.binary, *arguments, "--to", self.address], capture_output=True, text=True)
        if done.returncode:
            raise SystemExit(f"{arguments}: {done.stderr[-500:]}")
        return done.stdout

    def cpu_seconds(self):
        return cpu(self.process.pid) / 1e9

    def counter(self, file, name):
        """Returns a value of /proc/PID/io in bytes, or of /proc/PID/status in KiB."""
        with open(f"/proc/{self.process.pid}/{file}") as lines:
            return next(int(line.split()[1]) for line in lines if line.startswith(name + ":"))

    def files(self):
        return [os.path.join(folder, name) for folder, _, names in os.walk(self.data) for name in names]

    def wait_for_rest(self, quiet_seconds):
        """Returns when the server has used less than 2 % of a core for this long."""
        samples = []
        while len(samples) <= quiet_seconds or samples[-1] - samples[-1 - quiet_seconds] > 0.02 * quiet_seconds:
            samples.append(self.cpu_seconds())
            time.sleep(1)

    def evict_page_cache(self):
        for path in self.files():
            with open(path) as file:
                os.fsync(file)
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def search(self, query, ef=0):
        """Returns the scores of the hits."""
        request = self.pb["search_pb2"].SearchRequest(collection="c", limit=10, ef=ef, vector=self.pb["record_pb2"].Vector(values=query))
        return [hit.score for hit in self.stub.Search(request).hits]


class Benchmark:
    def __init__(self, args, server, folder):
        self.args, self.server, self.folder = args, server, folder
        if args.vectors:
            self.base = np.load(args.vectors, mmap_mode="r")[: args.rows]
            self.rows, self.dims = self.base.shape
            queries = np.load(args.queries)
        else:
            self.mixture = Mixture(args.dims)
            self.rows, self.dims = args.rows, args.dims
            queries = self.mixture.draw(2 * QUERIES, 1 << 40)
        # The other queries fill the caches before the reads of new searches are counted.
        self.queries, self.other_queries = queries[:QUERIES], queries[QUERIES:]

    def write_piece(self, start, keys):
        """Writes the files of one import, and updates the ten best scores of each query."""
        count = min(PIECE_ROWS, self.rows - start)
        vectors = self.base[start : start + count] if self.args.vectors else self.mixture.draw(count, start)
        for part in range(0, count, 25_000):
            scores = np.hstack([self.best, self.queries @ vectors[part : part + 25_000].T])
            self.best = np.partition(scores, -10, axis=1)[:, -10:]
        path = f"{self.folder}/piece-{start}"
        np.save(path + ".npy", vectors)
        with open(path + ".csv", "w") as file:
            file.write("id\n" + "\n".join(map(str, keys[start : start + count].tolist())))
        return path

    def load(self, keys):
        """Imports all vectors with these keys, prepares each piece during the import of the previous one, and waits for the rest."""
        self.best = np.full((len(self.queries), 10), -np.inf, np.float32)
        server, started, before = self.server, time.time(), self.server.cpu_seconds()
        with ThreadPoolExecutor(1) as pool:
            piece = pool.submit(self.write_piece, 0, keys)
            for end in range(PIECE_ROWS, self.rows + PIECE_ROWS, PIECE_ROWS):
                path = piece.result()
                piece = pool.submit(self.write_piece, end, keys) if end < self.rows else None
                server.run("import", "--collection", "c", "--records", path + ".csv", "--key", "id", "--vectors", path + ".npy")
                os.remove(path + ".npy")
        return {"acknowledged_wall_s": round(time.time() - started), "acknowledged_cpu_s": round(server.cpu_seconds() - before, 1)}

    def rest(self):
        self.server.wait_for_rest(self.args.quiet_seconds or 15 + self.rows // 80_000)

    def search(self, ef, repeat=1):
        """Returns the recall@10, with ties as hits, and the server's CPU microseconds per search."""
        before = self.server.cpu_seconds()
        with ThreadPoolExecutor(4) as pool:
            results = list(pool.map(lambda query: self.server.search(query, ef), [*self.queries] * repeat))
        micros = (self.server.cpu_seconds() - before) * 1e6 / len(results)
        hits = sum(score >= tenth - 2e-6 for scores, tenth in zip(results, self.best.min(axis=1)) for score in scores)
        return round(hits / 10 / len(self.queries), 4), round(micros)

    def warm_searches(self, phase):
        """Returns the lowest `ef` with a recall of 0.95."""
        self.search(0)
        recall, micros = self.search(0, repeat=2)
        report(phase, default_recall=recall, default_cpu_us=micros)
        for ef in EFS:
            self.search(ef)
            recall, micros = self.search(ef, repeat=2)
            report(phase, ef=ef, recall=recall, cpu_us=micros)
            if recall >= 0.95:
                break
        return ef

    def cold_searches(self, ef):
        server = self.server
        server.stop()
        server.evict_page_cache()
        started = time.time()
        server.start(self.args.cold_memory_mib or self.args.memory_mib)
        server.search(self.other_queries[0], ef)
        first_answer = round(time.time() - started, 2)
        before = server.counter("io", "read_bytes")
        for query in self.other_queries:
            server.search(query, ef)
        middle = server.counter("io", "read_bytes")
        recall, micros = self.search(ef)
        report(
            "restart",
            memory_mib=self.args.cold_memory_mib or self.args.memory_mib,
            first_answer_s=first_answer,
            cold_read_kib_per_search=(middle - before) // 1024 // len(self.other_queries),
            read_kib_per_new_search=(server.counter("io", "read_bytes") - middle) // 1024 // len(self.queries),
            recall=recall,
            cpu_us=micros,
            resident_bytes_per_vector=server.counter("status", "VmRSS") * 1024 // self.rows,
        )

    def overwrite(self):
        """Gives each vector to another key, in random order of the keys, while one client searches."""
        stop, counts = threading.Event(), []

        def search_until_stopped():
            while not stop.wait(0.05):
                counts.append(len(self.server.search(self.other_queries[len(counts) % len(self.other_queries)])))

        searcher = threading.Thread(target=search_until_stopped)
        searcher.start()
        before = self.server.cpu_seconds()
        try:
            figures = self.load(np.random.default_rng(1).permutation(self.rows))
        finally:
            stop.set()
            searcher.join()
        self.rest()
        report("overwrite", **figures, cpu_s=round(self.server.cpu_seconds() - before, 1), searches=len(counts), hits_min=min(counts))
        print(self.server.run("collections", "describe", "c"), flush=True)
        self.warm_searches("search after overwrite")

    def run(self):
        server = self.server
        server.run("collections", "create", "c", "--vector", f"default:{self.dims}:cosine")
        figures = self.load(np.arange(self.rows))
        self.rest()
        report(
            "load",
            rows=self.rows,
            dims=self.dims,
            memory_mib=self.args.memory_mib,
            **figures,
            cpu_s=round(server.cpu_seconds(), 1),
            cpu_us_per_vector=round(server.cpu_seconds() * 1e6 / self.rows),
            written_per_raw_byte=round(server.counter("io", "write_bytes") / (self.rows * self.dims * 4), 2),
            disk_bytes_per_vector=sum(os.stat(path).st_blocks * 512 for path in server.files()) // self.rows,
            peak_resident_mib=server.counter("status", "VmHWM") // 1024,
        )
        print(server.run("collections", "describe", "c"), flush=True)
        ef = self.warm_searches("search")
        self.cold_searches(ef)
        if self.args.overwrite:
            server.stop()
            server.start(self.args.memory_mib)
            self.overwrite()


def report(phase, **figures):
    print(json.dumps({"phase": phase, **figures}), flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", required=True)
    parser.add_argument("--vectors")
    parser.add_argument("--queries", help="with --vectors: at least 1,000 rows")
    for name in ("rows", "dims", "memory-mib", "cold-memory-mib", "quiet-seconds"):
        parser.add_argument("--" + name, type=int)
    parser.add_argument("--overwrite", action="store_true")
    args = parser.parse_args()
    if not (args.vectors and args.queries or args.rows and args.dims):
        parser.error("set --vectors and --queries, or --rows and --dims")
    with tempfile.TemporaryDirectory() as folder:
        server = Server(args.bin, folder, stubs(folder))
        server.start(args.memory_mib)
        try:
            Benchmark(args, server, folder).run()
        finally:
            server.stop()


if __name__ == "__main__":
    main()
