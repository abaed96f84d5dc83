"""Measures one server and a cluster of three nodes under overload, and with one slow node.

  python overload.py --bin FLOTILLA --bench FLOTILLA_BENCH --plot overload.svg load import slow healthy

load     offers searches, single writes and bulk writes at multiples of the capacity, and counts the calls that succeed in time
import   imports 12,000 vectors of 384 dimensions into three nodes and a router that share a quarter of a core
slow     makes the CPU, the syncs or the link of one node ten times slower during writes
healthy  compares calls and an import without limits with the program --previous

Prints one JSON line per measurement. Requires root on Linux, a C compiler, iproute2, numpy and matplotlib. It runs in its own
network namespace, and limits the CPU with control groups.
"""
import argparse
import collections
import contextlib
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

import numpy as np
from matplotlib import pyplot

HOST, FAR_HOST = "10.0.0.1", "10.0.0.2"
ROUTER_PORT = 15_010
DIMS = 384
ROWS = 12_000
CALLS = {
    "searches": ["--collection=read", "--verb=search", "--timeout-ms=1000"],
    "single writes": ["--collection=written", "--batch=1", "--timeout-ms=1000"],
    "bulk writes": ["--collection=written", "--batch=100", "--timeout-ms=5000"],
}
# Each sync lasts as many further microseconds as the file SYNC_DELAY has bytes.
SLOW_SYNCS = """
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) {
    struct stat delay;
    if (stat(getenv("SYNC_DELAY"), &delay) == 0) usleep(delay.st_size);
    return syscall(SYS_fdatasync, file);
}
"""


def report(**values):
    print(json.dumps({name: round(value, 2) if isinstance(value, float) else value for name, value in values.items()}), flush=True)


def shell(command):
    return subprocess.run(command, shell=True, check=True, stdout=subprocess.PIPE, text=True).stdout


class CpuGroup:
    def __init__(self, stack, name, cores):
        self.is_version_1 = Path("/sys/fs/cgroup/cpu/tasks").exists()
        self.path = Path("/sys/fs/cgroup", "cpu" if self.is_version_1 else "", f"flotilla-{os.getpid()}-{name}")
        self.path.mkdir()
        stack.callback(self.path.rmdir)
        self.limit(cores)

    def limit(self, cores):
        (self.path / ("cpu.cfs_quota_us" if self.is_version_1 else "cpu.max")).write_text(str(int(cores * 100_000)))


class Deployment:
    """One server, or three nodes and a router. The third node has its own network namespace, behind the link `near` to `far`."""

    def __init__(self, stack, options, nodes, cores, is_shared=False, program=None):
        self.options = options
        self.program = program or options.bin
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.addresses = [f"{FAR_HOST if number == 2 else HOST}:{15_100 + number}" for number in range(nodes)]
        if nodes == 1:
            self.addresses = [f"{HOST}:{ROUTER_PORT}"]
            commands = [["up", "--data=0", f"--port={ROUTER_PORT}", f"--bind={HOST}"]]
        else:
            commands = [
                ["node", f"--data={number}", f"--port={15_100 + number}", f"--peer-port={15_200 + number}", f"--bind={address[:-6]}"]
                + [f"--seed={HOST}:15200" if number > 0 else "--bootstrap"]
                for number, address in enumerate(self.addresses)
            ]
            commands.append(["router", f"--port={ROUTER_PORT}", f"--bind={HOST}", *(f"--node={address}" for address in self.addresses)])
        self.groups = [CpuGroup(stack, number, cores) for number in range(1 if is_shared else len(commands))]
        self.processes = []
        for number, command in enumerate(commands):
            variables = {"FLOTILLA_CACHE_ENABLED": "false", "LD_PRELOAD": options.shim, "SYNC_DELAY": str(self.folder / f"delay-{number}")}
            process = subprocess.Popen(
                options.far * (number == 2) + [self.program, *command, "--insecure-bind"],
                cwd=self.folder,
                env=os.environ | variables,
                stdout=subprocess.PIPE,
                stderr=stack.enter_context(open(options.log, "a")),
            )
            stack.callback(process.wait)
            stack.callback(process.kill)
            assert process.stdout.readline(), f"a process did not start: see {options.log}"
            self.processes.append(process)
        for name in ("read", "written"):
            self.run("collections", "create", name, f"--vector=default:{DIMS}:cosine:flat", f"--partitions={nodes}")

    def apply_limits(self):
        for number, process in enumerate(self.processes):
            (self.groups[number % len(self.groups)].path / "cgroup.procs").write_text(str(process.pid))

    def run(self, *arguments):
        done = subprocess.run([self.program, *arguments, f"--to={HOST}:{ROUTER_PORT}"], capture_output=True, text=True)
        assert done.returncode == 0, done.stderr[-500:]
        return done.stdout

    def import_s(self, name, *arguments):
        started = time.monotonic()
        self.run("import", f"--collection={name}", f"--vectors={self.options.vectors}", *arguments)
        return time.monotonic() - started

    def start_load(self, *arguments):
        command = [self.options.bench, "load", f"--to={HOST}:{ROUTER_PORT}", f"--dims={DIMS}", "--bytes=100", "--keys=2000", *arguments]
        return subprocess.Popen(command, stdout=subprocess.PIPE)

    def load(self, *arguments):
        return json.loads(self.start_load(*arguments).communicate()[0])

    def terms(self):
        pages = [urllib.request.urlopen(f"http://{address}/metrics").read().decode() for address in self.addresses]
        return sum(float(term) for page in pages for term in re.findall(r"^flotilla_raft_term\S* (\S+)", page, re.M))

    def cpu_seconds(self):
        return np.array([time.clock_gettime(~process.pid << 3 | 2) for process in self.processes])

    def peak_mib(self):
        return max(int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) for process in self.processes) >> 10

    def sent_by_router(self):
        return sum(map(int, re.findall(r"bytes_sent:(\d+)", shell("ss -Htin 'dport >= 15100 and dport <= 15102'"))))


def measure_load(options):
    curves = collections.defaultdict(dict)
    for nodes, cores in ((1, 0.2), (3, 0.15)):
        with contextlib.ExitStack() as stack:
            deployment = Deployment(stack, options, nodes, cores)
            deployment.import_s("read")
            time.sleep(3)
            deployment.apply_limits()
            for calls, arguments in CALLS.items():
                # The first seconds lack the background work that the writes cause.
                closed = deployment.load(*arguments[:-1], "--clients=8" if "bulk" in calls else "--clients=32", "--seconds=12")
                capacity = statistics.mean(calls for calls, _ in closed["per_second"][4:])
                terms = deployment.terms()

                def offer(factor, *more):
                    return deployment.load(*arguments, "--clients=2", f"--rate={factor * capacity}", f"--seconds={options.seconds}", *more)

                normal = offer(0.5)
                rates = {"client": {0.5: normal["calls_per_s"]}, "plain gRPC": {}}
                # The share of its limit that each process uses. The router is the last one.
                used = {}
                for way, factor in [("client", 1), ("plain gRPC", 1), ("plain gRPC", 2), ("client", 2), ("client", 5), ("client", 10)]:
                    before = deployment.cpu_seconds()
                    rates[way][factor] = round(offer(factor, *["--plain"] * (way != "client"))["calls_per_s"], 1)
                    used[f"{way} {factor}"] = ((deployment.cpu_seconds() - before) / options.seconds / cores).round(2).tolist()
                after = deployment.load(*arguments, "--clients=2", f"--rate={capacity / 2}", "--seconds=5")["per_second"]
                peak = max(rate for curve in rates.values() for rate in curve.values())
                lowest = min(rate for curve in rates.values() for factor, rate in curve.items() if factor > 1)
                report(nodes=nodes, calls=calls, capacity=capacity, rates=rates, lowest_of_peak=lowest / peak, cpu_used=used)
                by_second = [round(p50_ms) for _, p50_ms in normal["per_second"]]
                latencies = {"normal_p50_ms": normal["p50_ms"], "normal_by_second": by_second, "p50_ms_after": [round(p50_ms, 1) for _, p50_ms in after]}
                report(**latencies, elections=deployment.terms() - terms, peak_mib=deployment.peak_mib())
                for way, curve in rates.items():
                    curves[calls][f"{nodes} node{'s' * (nodes > 1)}, {way}"] = {factor: rate / peak for factor, rate in curve.items()}
    if options.plot:
        plot(curves, options.plot)


def plot(curves, path):
    pyplot.rcParams["svg.fonttype"] = "none"
    figure, panels = pyplot.subplots(1, len(curves), figsize=(11, 3.2), sharey=True, layout="constrained")
    for panel, (calls, lines) in zip(panels, curves.items()):
        for name, points in lines.items():
            panel.semilogx(points.keys(), points.values(), "--" if "plain" in name else "-", marker=".", label=name)
        panel.axhline(0.8, color="gray", linewidth=0.5)
        panel.set(xlabel=f"offered {calls} / capacity", ylim=(0, 1.05))
        panel.set_xticks([0.5, 1, 2, 5, 10], ["0.5", "1", "2", "5", "10"])
        panel.minorticks_off()
    panels[0].set_ylabel("calls in time / peak")
    panels[0].legend()
    figure.savefig(path)


def measure_import(options):
    for workers in (1, 2, 4, "default"):
        with contextlib.ExitStack() as stack:
            deployment = Deployment(stack, options, 3, 0.25, is_shared=True)
            deployment.apply_limits()
            seconds = deployment.import_s("written", *[f"--workers={workers}"] * (workers != "default"))
            report(workers=workers, import_s=seconds, sent_of_data=deployment.sent_by_router() / (ROWS * DIMS * 4))


def measure_slow_node(options):
    def limit_link(bytes_per_s):
        for prefix, device in (("", "near"), (" ".join(options.far), "far")):
            shell(f"{prefix} tc qdisc replace dev {device} root tbf rate {int(bytes_per_s)}bps burst 32k latency 100ms")

    for part in ("CPU", "syncs", "link"):
        with contextlib.ExitStack() as stack:
            deployment = Deployment(stack, options, 3, 0.3)
            deployment.apply_limits()
            for number in range(3):
                (deployment.folder / f"delay-{number}").write_bytes(bytes(4_000))
            limit_link(5e6)
            load = deployment.start_load("--collection=written", "--batch=4", "--clients=4", "--seconds=45")
            time.sleep(10)
            if part == "CPU":
                deployment.groups[2].limit(0.03)
            elif part == "syncs":
                (deployment.folder / "delay-2").write_bytes(bytes(45_000))
            else:
                limit_link(5e5)
            result = json.loads(load.communicate()[0])
            rates = [calls for calls, _ in result["per_second"]]
            notices = [line.strip() for line in deployment.run("status").splitlines() if "leaderships" in line]
            healthy = statistics.mean(rates[2:9])
            report(slow=part, after_30_s_of_healthy=statistics.mean(rates[35:]) / healthy, failed=result["failed"], notices=notices, rates=rates)
            limit_link(1e10)


def measure_healthy(options):
    figures = collections.defaultdict(lambda: collections.defaultdict(list))
    for program in [options.previous, options.bin] * 5:
        with contextlib.ExitStack() as stack:
            deployment = Deployment(stack, options, 3, 2, program=program)
            # Otherwise, some imports wait for the first election.
            deployment.run("count", "--collection=read")
            figures["import_s"][program].append(deployment.import_s("read"))
            for calls, arguments in CALLS.items():
                figures[f"{calls}, p50_ms"][program].append(deployment.load(*arguments, "--clients=1", "--seconds=2")["p50_ms"])
    for name, values in figures.items():
        previous, present = (statistics.median(values[program]) for program in (options.previous, options.bin))
        report(figure=name, previous=previous, present=present, ratio=present / previous, runs=[np.round(runs, 2).tolist() for runs in values.values()])


def main():
    parts = {"load": measure_load, "import": measure_import, "slow": measure_slow_node, "healthy": measure_healthy}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=parts)
    parser.add_argument("--bin", type=os.path.abspath, required=True)
    parser.add_argument("--bench", type=os.path.abspath, required=True)
    parser.add_argument("--previous", type=os.path.abspath)
    parser.add_argument("--seconds", type=int, default=30, help="duration of each offered rate; shorter ones depend on the background work")
    parser.add_argument("--plot")
    parser.add_argument("--log", default=os.devnull, help="file for the logs of the servers")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        holder = subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; exec cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.enter_context(holder).stdout.readline()
        options.far = ["nsenter", f"--net=/proc/{holder.pid}/ns/net"]
        shell(f"ip link add near type veth peer name far netns {holder.pid}")
        for prefix, device, host in (("", "near", HOST), (" ".join(options.far), "far", FAR_HOST)):
            shell(f"{prefix} sh -c 'ip link set lo up && ip address add {host}/24 dev {device} && ip link set {device} up'")
        options.shim = str(folder / "slow_syncs.so")
        subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", options.shim], input=SLOW_SYNCS, text=True, check=True)
        options.vectors = folder / "vectors.npy"
        np.save(options.vectors, np.random.default_rng(1).standard_normal((ROWS, DIMS), "f4"))
        for part in options.parts:
            parts[part](options)


if __name__ == "__main__":
    if os.readlink("/proc/self/ns/net") == os.readlink(f"/proc/{os.getppid()}/ns/net"):
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv])
    main()
