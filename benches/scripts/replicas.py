"""Measures the CPU time of a load with one replica and with three, until all indexes are built and merged.

  python replicas.py --bin FLOTILLA [--rows 200000] [--dims 384]

Each load gets a new cluster of three nodes and a router, and one partition. A load without a vector index shows the cost of
replication alone; the difference is that of building and merging. The vectors are those of large.py. Each replica answers a part of
the searches for the recall. Prints one JSON line per load, and then the ratios. Requires the same as nodes.py; the data is in TMPDIR.
"""
import argparse
import contextlib
import os
import re
import tempfile
import urllib.request
from pathlib import Path

from large import np, report
from nodes import Cluster, Workload

import flotilla_db

NODES = 3


def copies(folder):
    """Returns the sums of the counters of copied segments."""
    sums = {}
    for port in (folder / "ports").read_text().split()[1::2]:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as response:
            for name, count in re.findall(r'^flotilla_segment_cop\w+\{\w+="(\w+)"\} (\d+)', response.read().decode(), re.M):
                name = "copied_bytes" if name == "replica" else name
                sums[name] = sums.get(name, 0) + int(count)
    return sums


def measure(options, replicas, index):
    with tempfile.TemporaryDirectory(prefix="flotilla-replicas-") as folder, contextlib.ExitStack() as stack:
        options.folder = Path(folder)
        cluster = Cluster(options, stack)
        workload = Workload(cluster, topics=7)
        cluster.run("ctl", "health", "--wait=60")
        vector = f"--vector=default:{options.dims}:cosine{index}"
        cluster.run("collections", "create", "c", vector, "--partitions=1", f"--replicas={replicas}")
        before_s = cluster.cpu_s()
        with contextlib.redirect_stdout(None):
            workload.load()
        cpu_s = cluster.cpu_s() - before_s
        with flotilla_db.connect(cluster.url, timeout=300) as client:
            collection = client.with_options(consistency="any")["c"]
            hits = [collection.search(query, limit=10, fields=[]) for query in workload.queries]
        figures = {"cpu_s": round(cpu_s.sum(), 1), "by_process": np.round(cpu_s, 1).tolist(), "recall": workload.recall(hits)}
        report("load", replicas=replicas, indexed=not index, **figures, **copies(options.folder))
        return cpu_s.sum()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", required=True, type=os.path.abspath)
    parser.add_argument("--rows", type=int, default=200_000)
    parser.add_argument("--dims", type=int, default=384)
    parser.set_defaults(nodes=NODES, bytes=False, quiet_seconds=None)
    options = parser.parse_args()
    three, one, three_flat, one_flat = (measure(options, replicas, index) for index in ("", ":flat") for replicas in (NODES, 1))
    report("three to one", load=round(three / one, 2), building=round((three - three_flat) / (one - one_flat), 2))


if __name__ == "__main__":
    main()
