"""Measures what idle collections cost the three nodes of a cluster, and how fast their partitions elect leaders with little CPU time.

  python idle_cluster.py --bin FLOTILLA [--collections 100] [--seconds 30] [CASE ...]

Cases: `idle`, `dead` (one node is killed) and `backups` (continuous) print the share of one core that each node uses. `elections`
limits all nodes together to a quarter of a core, kills one, and prints the time until each partition has a leader. It needs root and
the CPU controller of cgroup v1. Prints one JSON line per case.
"""
import argparse
import contextlib
import json
import os
import socket
import subprocess
import tempfile
import time
from pathlib import Path

CASES = ("idle", "dead", "backups", "elections")
# The replicas of a partition compare their digests once after its last entry, within two rounds of 60 s. That wakes the partition.
SETTLE_SECONDS = 170
ELECTION_SECONDS_MAX = 120


def free_ports(count):
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [listener.getsockname()[1] for listener in sockets]


def cpu_seconds(process):
    fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Cluster:
    """Three nodes and a router. Each collection has three partitions with records."""

    def __init__(self, stack, binary, collections, has_backups):
        self.stack = stack
        self.binary = binary
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        *ports, router_port = free_ports(7)
        self.url = f"http://127.0.0.1:{router_port}"
        backups = {"FLOTILLA_BACKUP_TO": str(self.folder / "backups"), "FLOTILLA_BACKUP_CONTINUOUS": "true"} if has_backups else {}
        self.nodes = []
        for index in range(3):
            seed = [f"--seed=127.0.0.1:{ports[3]}"] if index else ["--bootstrap"]
            self.nodes.append(self.start(["node", f"--data={self.folder / str(index)}", f"--port={ports[index]}",
                                          f"--peer-port={ports[3 + index]}", *seed], backups))
        self.start(["router", f"--port={router_port}", *(f"--node=127.0.0.1:{port}" for port in ports[:3])], {})
        while sum(node["votes"] for node in self.report()["nodes"]) < 3:
            time.sleep(0.5)
        records = self.folder / "records.jsonl"
        records.write_text("".join(json.dumps({"id": key, "v": [key, 1, 2, 3]}) + "\n" for key in range(30)))
        for number in range(collections):
            self.run("collections", "create", f"c{number}", "--vector=default:4", "--partitions=3", "--replicas=3")
            self.run("import", f"--collection=c{number}", f"--records={records}", "--key=id", "--vector-field=v")

    def start(self, args, environment):
        process = subprocess.Popen([self.binary, *args], env=os.environ | environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        assert b"ready" in process.stdout.readline(), args
        return process

    def run(self, *args):
        return subprocess.run([self.binary, *args, f"--to={self.url}"], check=True, capture_output=True, text=True).stdout

    def report(self):
        return json.loads(self.run("ctl", "nodes", "--output=json"))


def measure_cpu(nodes, seconds):
    time.sleep(SETTLE_SECONDS)
    before = [cpu_seconds(node) for node in nodes]
    time.sleep(seconds)
    return {"percent_of_a_core": [round(100 * (cpu_seconds(node) - start) / seconds, 1) for node, start in zip(nodes, before)]}


def measure_elections(cluster, group):
    time.sleep(SETTLE_SECONDS)
    (group / "cpu.cfs_quota_us").write_text(str(int((group / "cpu.cfs_period_us").read_text()) // 4))
    for node in cluster.nodes:
        (group / "cgroup.procs").write_text(str(node.pid))
    cluster.nodes[2].kill()
    cluster.nodes[2].wait()
    start = time.monotonic()
    without_leader = None
    while without_leader != 0 and time.monotonic() - start < ELECTION_SECONDS_MAX:
        time.sleep(1)
        with contextlib.suppress(subprocess.CalledProcessError):
            without_leader = len(cluster.report()["partitions_without_leader"])
    return {"partitions_without_leader": without_leader, "seconds": round(time.monotonic() - start, 1)}


def measure(case, args):
    with contextlib.ExitStack() as stack:
        if case == "elections":
            group = Path(tempfile.mkdtemp(prefix="flotilla-", dir="/sys/fs/cgroup/cpu"))
            stack.callback(group.rmdir)
            return measure_elections(Cluster(stack, args.bin, args.collections, False), group)
        cluster = Cluster(stack, args.bin, args.collections, case == "backups")
        if case == "dead":
            cluster.nodes.pop().kill()
        return measure_cpu(cluster.nodes, args.seconds)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", required=True)
    parser.add_argument("--collections", type=int, default=100)
    parser.add_argument("--seconds", type=int, default=30)
    parser.add_argument("cases", nargs="*", metavar="CASE")
    args = parser.parse_args()
    for case in args.cases or CASES:
        if case not in CASES:
            parser.error(f"CASE: must be one of {', '.join(CASES)}, got {case}")
        print(json.dumps({"case": case, "collections": args.collections} | measure(case, args)), flush=True)


if __name__ == "__main__":
    main()
