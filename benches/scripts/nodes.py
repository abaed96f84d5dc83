"""Measures default searches in a cluster of node processes and a router, with one partition per node and one replica.

  python nodes.py --bin FLOTILLA --folder DATA --nodes 4 --rows 100000000 --dims 128 --bytes
  python nodes.py --bin FLOTILLA --folder DATA --nodes 1 --rows 1000000 --dims 384 --writes --replace

It generates the vectors of large.py in pieces, and finds the exact neighbours on the way. A second run with the same folder continues
the load, or only repeats the searches. --bytes stores 8 bits per component. --writes also searches while 1,000 records per second
are written again. --replace then gives all records vectors of other topics, which `--topics 8` loads directly.
Prints one JSON line per phase. Requires Linux, numpy, grpcio and the Python client.
"""
import argparse
import contextlib
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from large import PIECE_ROWS, Mixture, np, report

import flotilla_db

sys.path.append(str(Path(__file__).parents[2] / "tests/harness"))
from suite import free_port  # noqa: E402

QUERIES = 200
WRITTEN_ROWS = 100
WRITE_INTERVAL_S = 0.1


class Cluster:
    """The last process is the router. A folder keeps its ports. `variables` has further ones for some processes, by their number."""

    def __init__(self, options, stack, variables=None):
        self.options = options
        path = options.folder / "ports"
        if not path.exists():
            path.write_text(" ".join(str(free_port()) for _ in range(2 * options.nodes + 1)))
        router, *ports = path.read_text().split()
        commands = [["node", f"--data={port}", f"--port={port}", f"--peer-port={peer}"] for port, peer in zip(ports[::2], ports[1::2])]
        commands[0].append("--bootstrap")
        for command in commands[1:]:
            command.append(f"--seed=127.0.0.1:{ports[1]}")
        commands.append(["router", f"--port={router}", *(f"--node=127.0.0.1:{port}" for port in ports[::2])])
        self.url = f"http://127.0.0.1:{router}"
        self.log = stack.enter_context(open(options.folder / "log", "a"))
        self.stack = stack
        self.commands = commands
        self.variables = variables or {}
        self.processes = [self.start(number) for number in range(len(commands))]
        assert all(process.stdout.readline() for process in self.processes), f"a process did not start: see {self.log.name}"

    def start(self, number):
        environment = os.environ | {"FLOTILLA_CACHE_ENABLED": "false"} | self.variables.get(number, {})
        command = [self.options.bin, *self.commands[number]]
        process = subprocess.Popen(command, cwd=self.options.folder, env=environment, stdout=subprocess.PIPE, stderr=self.log)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    @property
    def pids(self):
        return [process.pid for process in self.processes]

    def run(self, *arguments):
        done = subprocess.run([self.options.bin, *arguments, f"--to={self.url}"], cwd=self.options.folder, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr[-500:]
        return done.stdout

    def cpu_s(self):
        # The results of `clock_getcpuclockid`.
        return np.array([time.clock_gettime(~pid << 3 | 2) for pid in self.pids])

    def counter(self, file, name):
        """Returns the sum of a value of /proc/PID/io in bytes, or of /proc/PID/status in KiB."""
        return sum(int(Path(f"/proc/{pid}/{file}").read_text().split(f"\n{name}:")[1].split()[0]) for pid in self.pids)

    def wait_for_rest(self):
        # A merge at rest waits for a pause that grows with its size.
        pause_s = self.options.quiet_seconds or 8 + min(self.options.rows // self.options.nodes, 16_000_000) // 80_000
        samples = []
        while len(samples) <= pause_s or max(samples[-1] - samples[-1 - pause_s]) > 0.03 * pause_s:
            samples.append(self.cpu_s())
            time.sleep(1)


class Workload:
    """The vectors of one set of topics, and the progress of their load."""

    def __init__(self, cluster, topics):
        self.cluster = cluster
        self.options = cluster.options
        self.mixture = Mixture(self.options.dims, topics)
        self.queries = self.draw(QUERIES, 1 << 40)
        self.path = self.options.folder / f"topics-{topics}.npz"
        self.state = dict(np.load(self.path)) if self.path.exists() else {"rows": 0, "cpu_s": 0, "best": np.full((QUERIES, 10), -1, "f4")}

    def draw(self, count, seed):
        vectors = self.mixture.draw(count, seed)
        return (vectors * (32 * self.options.dims**0.5)).round().clip(-127, 127) if self.options.bytes else vectors

    def piece(self, start):
        return self.draw(min(PIECE_ROWS, self.options.rows - start), start)

    def write_piece(self, start, best):
        """Writes the files of an import. Returns their path, and the ten best scores of each query after it."""
        vectors = self.piece(start)
        best = best.copy()
        for part in np.array_split(vectors, 50):
            scores = unit(self.queries) @ unit(part).T
            improved = scores.max(axis=1, initial=-1) > best.min(axis=1)
            best[improved] = np.partition(np.hstack([best[improved], scores[improved]]), -10, axis=1)[:, -10:]
        path = self.options.folder.resolve() / f"piece-{start // PIECE_ROWS % 2}"
        np.save(path, vectors.astype("i1" if self.options.bytes else "f4"))
        path.with_suffix(".csv").write_text("id\n" + "\n".join(map(str, range(start, start + len(vectors)))))
        return path, best

    def save(self, cpu_before_s):
        self.state["cpu_s"] = self.cluster.cpu_s().sum() - cpu_before_s
        np.savez(self.path.with_stem("new"), **self.state)
        self.path.with_stem("new").replace(self.path)

    def load(self):
        before_s = self.cluster.cpu_s().sum() - self.state["cpu_s"]
        piece = None
        with ThreadPoolExecutor(1) as pool:
            for start in range(int(self.state["rows"]), self.options.rows, PIECE_ROWS):
                path, best = piece.result() if piece else self.write_piece(start, self.state["best"])
                end = min(start + PIECE_ROWS, self.options.rows)
                piece = end < self.options.rows and pool.submit(self.write_piece, end, best)
                self.cluster.run("import", "--collection=c", f"--records={path}.csv", "--key=id", f"--vectors={path}.npy")
                self.state.update(rows=end, best=best)
                self.save(before_s)
                print(f"{end} rows, {self.state['cpu_s']:.0f} CPU s", end="\r", file=sys.stderr, flush=True)
        self.cluster.wait_for_rest()
        self.save(before_s)
        disk_bytes = sum(path.stat().st_blocks * 512 for path in self.options.folder.glob("*/**/*"))
        rows = self.options.rows
        report("load", rows=rows, nodes=self.options.nodes, cpu_us_per_vector=round(self.state["cpu_s"] * 1e6 / rows), disk_bytes_per_vector=disk_bytes // rows)

    def search(self, queries):
        """Returns the hits, and the CPU microseconds of each process per search."""
        with flotilla_db.connect(self.cluster.url, timeout=300) as client, ThreadPoolExecutor(4) as pool:
            collection = client["c"]
            before_s = self.cluster.cpu_s()
            results = list(pool.map(lambda query: collection.search(query, limit=10, fields=[]), queries))
            return results, (self.cluster.cpu_s() - before_s) * 1e6 / len(queries)

    def recall(self, results):
        found = sum(hit.score >= tenth - 2e-6 for hits, tenth in zip(results, self.state["best"].min(axis=1)) for hit in hits)
        return round(found / 10 / QUERIES, 4)

    def measure(self, phase):
        """Searches with new queries, after others have filled the caches, and then with repeated ones."""
        self.search(self.draw(10 * QUERIES, 1 << 41))
        read_bytes = self.cluster.counter("io", "read_bytes")
        results, new_us = self.search(self.queries)
        read_bytes = self.cluster.counter("io", "read_bytes") - read_bytes
        repeated_us = np.median([self.search(self.queries)[1] for _ in range(5)], axis=0)
        report(
            phase,
            recall=self.recall(results),
            cpu_us=round(new_us.sum()),
            repeated_cpu_us=round(repeated_us.sum()),
            busiest_node_us=round(repeated_us[:-1].max()),
            router_us=round(repeated_us[-1]),
            read_kib_per_new_search=read_bytes // 1024 // QUERIES,
            resident_bytes_per_vector=self.cluster.counter("status", "VmRSS") * 1024 // self.options.rows,
        )

    def write_again(self, stop):
        """Writes the same vectors, so that the true neighbours stay the same."""
        vectors = self.piece(0)
        keys = np.arange(WRITTEN_ROWS)
        due_s = time.monotonic()
        with flotilla_db.connect(self.cluster.url, timeout=300) as client:
            while not stop.wait(due_s - time.monotonic()):
                client["c"].upsert({"key": keys, "vector": vectors[keys]})
                keys = (keys + WRITTEN_ROWS) % len(vectors)
                due_s += WRITE_INTERVAL_S

    def during_writes(self, step, seconds=60):
        """Repeats a step. Returns its results, and the CPU seconds of all processes."""
        stop = threading.Event()
        results = []
        before_s = self.cluster.cpu_s().sum()
        with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
            stack.callback(pool.submit(self.write_again, stop).result)
            stack.callback(stop.set)
            end_s = time.monotonic() + seconds
            while time.monotonic() < end_s:
                results.append(step())
        return results, self.cluster.cpu_s().sum() - before_s

    def measure_during_writes(self):
        # With one search per second, the nodes index the writes in the same way.
        _, writes_s = self.during_writes(lambda: (self.search(self.queries[:1]), time.sleep(1)))
        recalls, all_s = self.during_writes(lambda: self.recall(self.search(self.queries)[0]))
        searches = QUERIES * len(recalls)
        report("writes", recall_min=min(recalls), searches=searches, writes_cpu_s=round(writes_s, 1), repeated_cpu_us=round((all_s - writes_s) * 1e6 / searches))


def unit(vectors):
    return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", required=True, type=os.path.abspath)
    parser.add_argument("--folder", required=True, type=Path)
    for name in ("nodes", "rows", "dims"):
        parser.add_argument("--" + name, required=True, type=int)
    parser.add_argument("--topics", type=int, default=7, help="the seed of the clusters")
    parser.add_argument("--quiet-seconds", type=int)
    for name in ("bytes", "writes", "replace"):
        parser.add_argument("--" + name, action="store_true")
    options = parser.parse_args()
    options.folder.mkdir(exist_ok=True)
    with contextlib.ExitStack() as stack:
        cluster = Cluster(options, stack)
        workload = Workload(cluster, options.topics)
        if not workload.path.exists():
            vector = f"--vector=default:{options.dims}{'/i8' * options.bytes}:cosine"
            cluster.run("collections", "create", "c", vector, "--replicas=1", f"--partitions={options.nodes}")
            workload.save(0)
        workload.load()
        workload.measure("search")
        print(cluster.run("collections", "describe", "c"), flush=True)
        if options.writes:
            workload.measure_during_writes()
        if options.replace:
            workload = Workload(cluster, options.topics + 1)
            workload.load()
            workload.measure("replaced")


if __name__ == "__main__":
    main()
