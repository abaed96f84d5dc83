"""Measures what many small collections cost: creation, memory, idle CPU, restart, the first search, and failover.

  python collections_at_scale.py --bin FLOTILLA [--count 100000] [--nodes 1|3] [--vectors all|large|none]

Each collection has one partition and 384 dimensions. Every 20th has 100 vectors, and the others have 10. Three nodes have three
replicas and one router. Lists of figures have one value per process, with the router last. Memory is the resident anonymous memory
above that with one collection. Prints one JSON line per step. Needs Linux; the data is in TMPDIR.
"""
import argparse
import array
import base64
import contextlib
import http.client
import json
import os
import random
import statistics
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from idle_cluster import free_ports

DIMS = 384
SAMPLE = 200
TIMEOUT_S = 600
RANDOM = random.Random(1)
VALUES = array.array("f", (RANDOM.gauss(0, 1) for _ in range(100 * DIMS)))
VECTORS = {rows: base64.b64encode(VALUES[: rows * DIMS].tobytes()).decode() for rows in (1, 10, 100)}


def name_of(number):
    return f"customer-{number:07}"


def report(step, **figures):
    rounded = json.loads(json.dumps(figures), parse_float=lambda text: round(float(text), 3))
    print(json.dumps({"step": step} | rounded), flush=True)


class Cluster:
    def __init__(self, binary, nodes, folder):
        self.binary = os.path.abspath(binary)
        self.nodes = nodes
        self.folder = Path(folder)
        self.local = threading.local()
        self.processes = {}
        self.process_of_node = {}
        self.port, *ports = free_ports(7)
        self.commands = [["up", "--data=data", f"--port={self.port}"]]
        self.ports = [self.port]
        if nodes > 1:
            self.ports = [*ports[:3], self.port]
            self.commands = [["node", f"--data={port}", f"--port={port}", f"--peer-port={peer}"] for port, peer in zip(ports, ports[3:])]
            self.commands[0].append("--bootstrap")
            for command in self.commands[1:]:
                command.append(f"--seed=127.0.0.1:{ports[3]}")
            self.commands.append(["router", f"--port={self.port}", *(f"--node=127.0.0.1:{port}" for port in ports[:3])])

    def start(self):
        """Starts the processes that do not run."""
        with (self.folder / "log").open("a") as log:
            for index, command in enumerate(self.commands):
                if index not in self.processes:
                    self.processes[index] = subprocess.Popen([self.binary, *command], cwd=self.folder, stdout=log, stderr=log)

    def kill(self, *indexes):
        for index in indexes or list(self.processes):
            self.processes[index].kill()
            self.processes.pop(index).wait()

    def call(self, method, **request):
        """Retries while the server is unavailable or busy."""
        deadline = time.monotonic() + TIMEOUT_S
        if not hasattr(self.local, "connection"):
            self.local.connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)
        connection = self.local.connection
        while True:
            try:
                connection.request("POST", f"/v1/{method}", json.dumps(request).encode(), {"content-type": "application/json"})
                response = connection.getresponse()
                status, body = response.status, response.read()
            except (OSError, http.client.HTTPException) as error:
                connection.close()
                status, body = 503, error
            # An earlier attempt can have created the collection.
            if status == 200 or (status, method) == (409, "collections/create"):
                return json.loads(body)
            is_transient = status in (503, 504) or status == 429 and response.getheader("retry-after")
            has_died = any(process.poll() is not None for process in self.processes.values())
            if not is_transient or has_died or time.monotonic() > deadline:
                raise RuntimeError(f"{method}: {body}\n{(self.folder / 'log').read_text()[-2_000:]}")
            time.sleep(0.02)

    def create(self, number):
        vectors = {"default": {"dims": DIMS, "distance": "cosine"}}
        self.call("collections/create", spec={"name": name_of(number), "vectors": vectors, "partitions": 1, "replication_factor": self.nodes})

    def write(self, number, rows=1):
        self.call("records/upsert", collection=name_of(number), records={"key": list(range(rows)), "vectors": {"default": VECTORS[rows]}})

    def fill(self, number):
        self.write(number, 10 if number % 20 else 100)

    def search(self, number):
        return self.call("search/search", collection=name_of(number), vector=VECTORS[1])["hits"]

    def pids(self):
        return [process.pid for _, process in sorted(self.processes.items())]

    def cpu_s(self):
        # The id of the CPU clock of a process, as in clock_getcpuclockid(3).
        return [time.clock_gettime(~pid << 3 | 2) for pid in self.pids()]

    def memory_kb(self):
        return [1.024 * int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0]) for pid in self.pids()]

    def measure(self, action, numbers):
        """Returns the median duration of one action, and its mean CPU time in all processes."""
        before_s = sum(self.cpu_s())
        durations = [timed(action, number) for number in numbers]
        return {"ms": 1_000 * statistics.median(durations), "cpu_ms": 1_000 * (sum(self.cpu_s()) - before_s) / len(numbers)}


def timed(action, *arguments):
    start = time.monotonic()
    action(*arguments)
    return time.monotonic() - start


def wait_until(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "the cluster does not become healthy"
        time.sleep(0.1)


def measure_idle(step, cluster, base_kb, options):
    time.sleep(options.settle)
    before_s = cluster.cpu_s()
    time.sleep(options.seconds)
    percent = [100 * (after - before) / options.seconds for before, after in zip(before_s, cluster.cpu_s())]
    memory_kb = [(now - base) / options.count for base, now in zip(base_kb, cluster.memory_kb())]
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", cluster.ports[0])) as connection:
        connection.request("GET", "/metrics")
        lines = connection.getresponse().read().count(b"\n")
    report(step, percent_of_core=percent, kb_per_collection=memory_kb, metric_lines=lines)


def measure_failover(cluster, numbers):
    """Kills the leader of the first collection. Returns the time until a write to each collection has succeeded."""
    cluster.write(numbers[0])
    wait_until(lambda: not cluster.call("cluster/nodes")["problems"])
    leader = cluster.call("cluster/partitions", collection=name_of(numbers[0]))["partitions"][0]["leader"]
    cluster.kill(cluster.process_of_node[leader])
    with ThreadPoolExecutor(len(numbers)) as pool:
        seconds = timed(lambda: list(pool.map(cluster.write, numbers)))
    cluster.start()
    wait_until(lambda: not cluster.call("cluster/nodes")["problems"])
    return seconds


def run(cluster, options):
    cluster.start()
    wait_until(lambda: len(cluster.call("cluster/describe")["placement"]["meta"]) >= options.nodes)
    cluster.create(0)
    cluster.fill(0)
    if options.nodes > 1:
        nodes = cluster.call("cluster/describe")["placement"]["nodes"]
        cluster.process_of_node = {node["id"]: cluster.ports.index(int(node["address"].rpartition(":")[2])) for node in nodes}
        report("failover with one collection", seconds=[measure_failover(cluster, [0]) for _ in range(3)])
    base_kb = cluster.memory_kb()

    is_filled = lambda number: options.vectors == "all" or options.vectors == "large" and number % 20 == 0
    numbers = range(1, options.count)
    sample = min(SAMPLE, len(numbers) // 2)
    report("first creations", **cluster.measure(cluster.create, numbers[:sample]))

    def load(number):
        if number > sample:
            cluster.create(number)
        if is_filled(number):
            cluster.fill(number)

    with ThreadPoolExecutor(options.clients) as pool:
        for start in range(0, len(numbers) - sample, 10_000):
            batch = numbers[:-sample][start : start + 10_000]
            report("load", collections=batch[-1], seconds=timed(lambda: list(pool.map(load, batch))), cpu_s=cluster.cpu_s())
    report("last creations", **cluster.measure(cluster.create, numbers[-sample:]))
    for number in filter(is_filled, numbers[-sample:]):
        cluster.fill(number)
    measure_idle("idle", cluster, base_kb, options)

    # The older half is closed for the longest time.
    filled = list(filter(is_filled, numbers))
    older = (filled or numbers)[: len(filled or numbers) // 2]
    sample = min(sample, len(older))
    searched = RANDOM.sample(older, sample)
    for step in "first search", "second search":
        report(step, **cluster.measure(cluster.search, searched))
    calls = {"cluster/summary": {}, "collections/list": {"prefix": name_of(numbers[-1])[:-2], "page_size": 100}, "cluster/describe": {"collections": [name_of(1)]}}
    for method, request in calls.items():
        report(method, **cluster.measure(lambda _: cluster.call(method, **request), range(20)))
    if options.nodes > 1:
        report("failover", seconds=[measure_failover(cluster, RANDOM.sample(filled or numbers, 16)) for _ in range(3)])

    cluster.kill()
    cluster.start()
    report("search after kill -9 of all processes", seconds=timed(cluster.search, numbers[-1]), cpu_s=cluster.cpu_s())
    measure_idle("idle after the restart", cluster, base_kb, options)
    report("first search after the restart", **cluster.measure(cluster.search, RANDOM.sample(older, sample)))
    assert all(len(cluster.search(number)) == 10 for number in RANDOM.sample(filled, min(sample, len(filled)))), "records are lost"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", required=True)
    parser.add_argument("--count", type=int, default=100_000, help="at least 20")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--vectors", choices=("all", "large", "none"), default="all", help="the collections that get vectors; large: those with 100")
    parser.add_argument("--clients", type=int, default=8, help="concurrent requests of the load")
    parser.add_argument("--settle", type=float, default=90, help="seconds before an idle measurement")
    parser.add_argument("--seconds", type=float, default=30, help="duration of an idle measurement")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="flotilla-collections-") as folder:
        cluster = Cluster(options.bin, options.nodes, folder)
        try:
            run(cluster, options)
        finally:
            cluster.kill()


if __name__ == "__main__":
    main()
