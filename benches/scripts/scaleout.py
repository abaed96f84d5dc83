"""Measures what further nodes add to one server.

  python scaleout.py --bin FLOTILLA --vectors base.npy --queries query.npy [--records base.jsonl --bench FLOTILLA_BENCH] cpu room limited

cpu      the CPU time of each process per call, for each of --shapes: `single`, a number of shard nodes, or shard nodes + read replicas.
         `6x` is the control: six independent servers, which scale perfectly, but share the cores and caches of this machine too.
         Each process could have its own machine, so `gain` is the time of the single server divided by that of the busiest node.
         `total` also contains the router. With --records, which need the fields `summary` and `month_num`, it adds text, hybrid
         and filtered searches. With --bench, it adds searches while 1,000 records per second are written, and subtracts the
         time of these. With --previous, it adds a single server of that program.
room     the same for 3 and 6 nodes and one voting replica, on disks that hold half of the collection
limited  searches and gets per second of 1 to 6 nodes with --cores each
learners the seconds until six nodes add learners for searches, and until they drop them afterwards; takes 7 minutes
split    the seconds until the writes of --bench split a collection on three nodes with --cores each; takes 12 minutes

The load keeps 32 calls in flight; with fewer, the figures would mostly measure how threads wake up. Prints one JSON line per
measurement. Requires numpy, grpcio, grpcio-tools and matplotlib, and for `room`, `limited` and `split` root on Linux.
"""
import argparse
import contextlib
import itertools
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from operator import methodcaller
from pathlib import Path

import grpc
import numpy as np
from matplotlib import pyplot
from overload import CpuGroup, report, shell

SEARCH, GET = "/flotilla.v1.Search/Search", "/flotilla.v1.Records/Get"
IN_FLIGHT = 32
QUERIES = 500

sys.path.append(str(Path(__file__).parents[2] / "proto"))
record_pb2, records_pb2, search_pb2 = (grpc.protos(f"flotilla/v1/{name}.proto") for name in ("record", "records", "search"))


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


class Deployment:
    def __init__(self, stack, options, shape, has_own_disks=False, groups=()):
        self.stack, self.options, self.has_own_disks, self.groups = stack, options, has_own_disks, iter(groups)
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.nodes, self.routers, self.ports = [], [], []
        self.port = free_port()
        self.program = options.previous if shape == "previous" else options.bin
        self.copies = int(shape[:-1]) if shape.endswith("x") else 1
        if shape in ("single", "previous") or self.copies > 1:
            self.nodes.append(self.start("up", "--data=data", f"--port={self.port}"))
        else:
            shards, replicas = map(int, f"{shape}+0".split("+")[:2])
            for role in ["node"] * shards + ["replica"] * replicas:
                self.add_node(role)
            self.routers.append(self.start("router", f"--port={self.port}", *(f"--node=127.0.0.1:{port}" for port, _ in self.ports[:shards])))
            self.run("ctl", "health", f"--nodes={shards}", "--wait=120")
        self.channels = [stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{self.port}"))]

    def add_copies(self, count):
        """Starts further single servers with the same data."""
        for port in [free_port() for _ in range(count)]:
            shutil.copytree(self.folder / "data", self.folder / str(port))
            self.nodes.append(self.start("up", f"--data={port}", f"--port={port}"))
            self.channels.append(self.stack.enter_context(grpc.insecure_channel(f"127.0.0.1:{port}")))

    def add_node(self, role):
        port, peer_port = free_port(), free_port()
        if self.has_own_disks:
            shell(f"mkdir {self.folder}/{port} && mount -t tmpfs disk {self.folder}/{port}")
            self.stack.callback(shell, f"umount {self.folder}/{port}")
        seed = [f"--seed=127.0.0.1:{first}" for _, first in self.ports[:1]] or ["--bootstrap"]
        self.nodes.append(self.start(role, f"--data={port}/data", f"--port={port}", f"--peer-port={peer_port}", *seed))
        self.ports.append((port, peer_port))

    def start(self, *arguments):
        log = self.stack.enter_context(open(self.options.log, "a"))
        variables = os.environ | {"FLOTILLA_CACHE_ENABLED": "false"}
        # A node reads its limit of CPUs at its start.
        group = next(self.groups, None)
        join = group and (lambda: (group.path / "cgroup.procs").write_text(str(os.getpid())))
        process = subprocess.Popen([self.program, *arguments], cwd=self.folder, env=variables, stdout=subprocess.PIPE, stderr=log, preexec_fn=join)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        assert process.stdout.readline(), f"a process did not start: see {self.options.log}"
        return process

    def run(self, *arguments):
        done = subprocess.run([self.program, *arguments, f"--to=127.0.0.1:{self.port}"], capture_output=True, text=True)
        assert done.returncode == 0, done.stderr[-500:]
        return done.stdout

    def seconds_until(self, condition, work):
        """Repeats the work until the list of the partitions satisfies the condition."""
        started = time.monotonic()
        while not condition(json.loads(self.run("ctl", "partitions", "--output=json"))["partitions"]):
            assert time.monotonic() - started < 1_200, "the placement has not changed"
            work()
        return round(time.monotonic() - started)

    def fill(self, workload, *settings):
        """Returns the CPU seconds of each process until the indexes are built."""
        fields = ["--field=summary:text", "--field=month_num:integer"] if self.options.records else []
        self.run("collections", "create", "c", f"--vector=default:{workload.dims}:cosine", *fields, *settings)
        self.run("import", "--collection=c", *workload.files, "--row-numbers", "--workers=2")
        self.wait_until_idle(15 + workload.rows // 20_000)
        self.add_copies(self.copies - 1)
        return self.cpu_seconds()

    def cpu_seconds(self):
        return np.array([time.clock_gettime(~process.pid << 3 | 2) for process in self.nodes + self.routers])

    def wait_until_idle(self, seconds):
        quiet = 0
        while quiet < seconds:
            before = self.cpu_seconds()
            time.sleep(3)
            quiet = quiet + 3 if max(self.cpu_seconds() - before) < 0.15 else 0

    def call(self, method, messages, in_flight=IN_FLIGHT, metadata=None):
        """Returns the responses as bytes."""
        slots, futures = threading.Semaphore(in_flight), []
        for message, send in zip(messages, itertools.cycle([channel.unary_unary(method) for channel in self.channels])):
            slots.acquire()
            futures.append(send.future(message, timeout=120, metadata=metadata))
            futures[-1].add_done_callback(lambda _: slots.release())
        return [future.result() for future in futures]

    def warm(self, workload):
        """Searches until each node takes its share of whole searches, for at most --warm seconds. Returns the recall."""
        end = time.monotonic() + self.options.warm
        while True:
            responses = [search_pb2.SearchResponse.FromString(response) for response in self.call(*workload.calls["vector"])]
            nodes = [index.node for response in responses for index in response.coverage.indexes]
            is_even = np.count_nonzero(np.bincount(nodes) > len(nodes) / len(self.nodes) / 2) == len(self.nodes) // self.copies
            is_whole = all(len({index.node for index in response.coverage.indexes}) == 1 for response in responses)
            if is_even and is_whole or time.monotonic() > end:
                break
        self.wait_until_idle(3)
        found = [{hit.record.key.number for hit in response.hits} for response in responses]
        return round(np.mean([len(keys & truth) / 10 for keys, truth in zip(found, workload.truth)]), 3)

    def micros_per_call(self, method, messages, in_flight=IN_FLIGHT, other_cores=0, rounds=1):
        self.call(method, messages[: 4 * in_flight], in_flight)
        repeated = list(itertools.islice(itertools.cycle(messages), rounds * self.options.calls * min(in_flight, 4) // 4))
        before, started = self.cpu_seconds(), time.monotonic()
        self.call(method, repeated, in_flight)
        return (self.cpu_seconds() - before - other_cores * (time.monotonic() - started)) * 1e6 / len(repeated)

    def micros_during_writes(self, workload):
        # Single writes would share more messages beside the searches, and then cost less than the time that is subtracted.
        command = [self.options.bench, "load", f"--to=127.0.0.1:{self.port}", "--collection=c", f"--dims={workload.dims}", "--batch=50"]
        with subprocess.Popen([*command, "--rate=20", "--clients=1", "--keys=2000", "--seconds=600"], stdout=subprocess.DEVNULL) as writer:
            try:
                time.sleep(3)
                rounds = []
                for _ in range(3):
                    before = self.cpu_seconds()
                    time.sleep(2)
                    rounds.append(self.micros_per_call(*workload.calls["vector"], other_cores=(self.cpu_seconds() - before) / 2))
                # The median omits a round with the build of an index.
                return np.median(rounds, axis=0)
            finally:
                writer.kill()

    def summary(self, micros):
        nodes = len(self.nodes)
        return {"busiest": round(max(micros[:nodes])), "router": round(sum(micros[nodes:])), "total": round(sum(micros))}


class Workload:
    def __init__(self, folder, options):
        base, queries = np.load(options.vectors, mmap_mode="r")[: options.rows], np.load(options.queries)[:QUERIES]
        self.rows, self.dims = base.shape
        np.save(folder / "base.npy", base)
        self.files = [f"--vectors={folder}/base.npy"]
        self.truth = [set(np.argpartition(-scores, 10)[:10].tolist()) for scores in queries @ base.T]
        vectors = [{"vector": record_pb2.Vector(values=query)} for query in queries]
        searches = {"vector": vectors}
        if options.records:
            lines = Path(options.records).read_text().split("\n")[: self.rows]
            (folder / "base.jsonl").write_text("\n".join(lines))
            self.files.append(f"--records={folder}/base.jsonl")
            records = [json.loads(line) for line in lines[:: self.rows // QUERIES]]
            texts = [{"text": search_pb2.TextQuery(query=record["summary"] or "none")} for record in records]
            newest = record_pb2.Filter(expression=f"month_num >= {np.percentile([record['month_num'] for record in records], 90):.0f}")
            searches["text"] = texts
            searches["hybrid"] = [vector | text for vector, text in zip(vectors, texts)]
            searches["filtered"] = [vector | {"filter": newest} for vector in vectors]
        self.calls = {
            name: (SEARCH, [search_pb2.SearchRequest(collection="c", limit=10, with_payload=True, **one).SerializeToString() for one in all_fields])
            for name, all_fields in searches.items()
        }
        keys = [record_pb2.Key(number=number) for number in range(0, self.rows, self.rows // QUERIES)]
        self.calls["get"] = (GET, [records_pb2.GetRequest(collection="c", keys=[key], with_payload=True).SerializeToString() for key in keys])


def measure_cpu(options, workload):
    with contextlib.ExitStack() as stack:
        deployments = {shape: Deployment(stack, options, shape) for shape in ["previous"] * bool(options.previous) + options.shapes.split(",")}
        settings = [f"--partitions={options.partitions}"] * bool(options.partitions)
        loads = [deployment.fill(workload, *settings) for deployment in deployments.values()]
        for (shape, deployment), load in zip(deployments.items(), loads):
            report(shape=shape, load_cpu_s=load.round(1).tolist(), recall=str(deployment.warm(workload)))
        kinds = {name: methodcaller("micros_per_call", *calls) for name, calls in workload.calls.items()}
        kinds["lone client"] = methodcaller("micros_per_call", *workload.calls["vector"], in_flight=1)
        if options.bench:
            kinds["during writes"] = methodcaller("micros_during_writes", workload)
        for name, measure in (kind for kind in kinds.items() if re.search(options.kinds, kind[0])):
            # The speed of a shared machine drifts, so the shapes take turns.
            rounds = [[measure(deployment) for deployment in deployments.values()] for _ in range(1 if "writes" in name else options.rounds)]
            costs = {shape: deployments[shape].summary(np.mean(micros, axis=0)) for shape, micros in zip(deployments, zip(*rounds))}
            alone = costs[options.shapes.split(",")[0]]["total"]
            for shape, cost in costs.items():
                report(shape=shape, calls=name, **cost, gain=alone / cost["busiest"], total_of_single=cost["total"] / alone)


def measure_room(options, workload):
    for shape in ("3", "6"):
        with contextlib.ExitStack() as stack:
            deployment = Deployment(stack, options, shape, has_own_disks=True)
            deployment.fill(workload, "--partitions=6", "--replicas=1")
            disks = [deployment.folder / str(port) for port, _ in deployment.ports]

            def sizes(part):
                return [int(shell(f"du -s -B1 {disk}/{part}").split()[0]) for disk in disks]

            stored = sizes("data/partitions")
            for disk, used, own in zip(disks, sizes(""), stored):
                shell(f"mount -o remount,size={used - own + sum(stored) // 2} {disk}")
            recall = deployment.warm(workload)
            cost = deployment.summary(deployment.micros_per_call(*workload.calls["vector"], rounds=options.rounds))
            report(shape=shape, **cost, recall=str(recall), largest_share=max(sizes("data/partitions")) / sum(stored))


def measure_limited(options, workload):
    rates = {}
    with contextlib.ExitStack() as stack:
        groups = [CpuGroup(stack, number, 2) for number in range(6)]
        deployment = Deployment(stack, options, "1")
        deployment.fill(workload)
        for nodes in range(1, 7):
            if nodes > 1:
                deployment.add_node("node")
            (groups[nodes - 1].path / "cgroup.procs").write_text(str(deployment.nodes[-1].pid))
            recall = deployment.warm(workload)
            for group in groups:
                group.limit(options.cores)
            for name, rounds in (("vector", 2), ("get", 4)):
                method, messages = workload.calls[name]
                started = time.monotonic()
                rate = len(deployment.call(method, messages * rounds * nodes, IN_FLIGHT * nodes)) / (time.monotonic() - started)
                rates.setdefault(name, {})[nodes] = rate
                report(nodes=nodes, calls=name, per_s=rate, of_one_node=rate / rates[name][1], recall=str(recall))
            for group in groups:
                group.limit(2)
    if options.plot:
        rates = rates["vector"]
        pyplot.rcParams["svg.fonttype"] = "none"
        figure, panel = pyplot.subplots(figsize=(5.5, 3.2), layout="constrained")
        panel.plot(rates.keys(), rates.values(), marker="o", label="measured")
        panel.plot(rates.keys(), [rates[1] * nodes for nodes in rates], "--", color="gray", linewidth=0.7, label="linear")
        panel.set(xlabel=f"shard nodes with {options.cores} cores each", ylabel="searches per second", ylim=0)
        panel.legend()
        figure.savefig(options.plot)


def measure_learners(options, workload):
    with contextlib.ExitStack() as stack:
        deployment = Deployment(stack, options, "6")
        deployment.fill(workload)
        added = deployment.seconds_until(lambda partitions: partitions[0]["learners"], lambda: deployment.call(*workload.calls["vector"]))
        recall = deployment.warm(workload)
        # Rare searches continue, and none of them may fail.
        rare = lambda: (deployment.call(SEARCH, workload.calls["vector"][1][:12]), time.sleep(2))
        dropped = deployment.seconds_until(lambda partitions: not partitions[0]["learners"], rare)
        time.sleep(10)
        copies = sum(any(folder.glob("*/seg-*")) or any(folder.glob("*/*/seg-*")) for folder in deployment.folder.glob("*/data/partitions"))
        report(added_after_s=added, recall=str(recall), dropped_after_s=dropped, nodes_with_segments=copies)


def measure_split(options, workload):
    with contextlib.ExitStack() as stack:
        groups = [CpuGroup(stack, number, options.cores) for number in range(3)]
        deployment = Deployment(stack, options, "3", groups=groups)
        deployment.run("collections", "create", "c", "--vector=default:32:cosine")
        command = [options.bench, "load", f"--to=127.0.0.1:{deployment.port}", "--collection=c", "--dims=32", "--bytes=100", "--batch=5"]
        rounds = []

        def write():
            rounds.append(json.loads(subprocess.check_output([*command, "--clients=4", "--keys=2000", "--seconds=20"])))

        seconds = deployment.seconds_until(lambda partitions: len(partitions) > 1, write)
        write()
        deployment.run("verify", "--collection=c")
        count = json.loads(deployment.run("count", "--collection=c"))["count"]
        report(split_after_s=seconds, records=count, records_per_s=rounds[0]["records_per_s"], failed=sum(one["failed"] for one in rounds))


def main():
    parts = {"cpu": measure_cpu, "room": measure_room, "limited": measure_limited, "learners": measure_learners, "split": measure_split}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=parts)
    for name in ("bin", "previous", "vectors", "queries", "records", "bench", "plot"):
        parser.add_argument(f"--{name}", type=os.path.abspath, required=name in ("bin", "vectors", "queries"))
    parser.add_argument("--rows", type=int)
    parser.add_argument("--partitions", type=int)
    parser.add_argument("--shapes", default="single,3,6,3+3", help="the first one is the reference")
    parser.add_argument("--calls", type=int, default=1_500)
    parser.add_argument("--kinds", default="", help="a pattern for the names of the calls")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--warm", type=int, default=60, help="seconds in which the replicas may follow the load")
    parser.add_argument("--cores", type=float, default=0.08)
    parser.add_argument("--log", default=os.devnull, help="file for the logs of the servers")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        workload = Workload(Path(folder), options)
        for part in options.parts:
            parts[part](options, workload)


if __name__ == "__main__":
    main()
