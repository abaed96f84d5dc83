"""Measures the costs of branches, diffs, watches and the history.

  python branches.py --bin FLOTILLA --folder DATA [--rows 1000000] [--dims 768] [--phases branch,diff,watch,many,backup]
  python branches.py --bin FLOTILLA --folder DATA --nodes 1 --rows 200000 --dims 384 --phases history

It loads the vectors of large.py into a collection with the default settings. A second run with the same folder skips the load. The phase
`history` instead loads new collections with and without a history in turns, and writes half of their records again. Memory is the
proportional set size of all processes, and disk space counts each file once. Prints one JSON line per phase. Requires the same as nodes.py.
"""
import argparse
import contextlib
import os
import resource
import shutil
import threading
import time
from pathlib import Path

from large import np, report
from nodes import Cluster, Workload

import flotilla_db

CHANGED_ROWS = 100
BRANCHES = 1_000
WATCHED_WRITES = 300
HISTORY_ROUNDS = 3
USAGES = ("disk", "memory", "anonymous_memory")


def usage(cluster):
    """Returns the bytes for each of USAGES."""
    blocks = {}
    for path in cluster.options.folder.glob("[0-9]*/**/*"):
        with contextlib.suppress(FileNotFoundError):
            status = path.stat()
            blocks[status.st_ino] = status.st_blocks
    return np.array([sum(blocks.values()) * 512, *(cluster.counter("smaps_rollup", name) * 1024 for name in ("Pss", "Pss_Anon"))])


def cpu_s(cluster):
    """Includes the commands."""
    return cluster.cpu_s().sum() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def timed(cluster, work):
    """Returns the result, the seconds and the CPU seconds."""
    start_s, before_s = time.monotonic(), cpu_s(cluster)
    result = work()
    return result, round(time.monotonic() - start_s, 3), round(cpu_s(cluster) - before_s, 3)


def branch(cluster, workload, db):
    """The CPU time includes the following 10 s, less that of 10 s without a branch."""
    workload.search(workload.queries)
    cluster.wait_for_rest()
    idle_s = timed(cluster, lambda: time.sleep(10))[2]
    before = usage(cluster)
    _, seconds, spent_s = timed(cluster, lambda: db.branch("c", "b").search(workload.queries[0], fields=[]))
    spent_s += timed(cluster, lambda: time.sleep(10))[2] - idle_s
    added = lambda: dict(zip(USAGES, np.round((usage(cluster) - before) / 1e6, 1).tolist()))  # noqa: E731
    report("branch", searchable_s=seconds, cpu_s=round(spent_s, 3), mb_before=dict(zip(USAGES, (before // 10**6).tolist())), added_mb=added())
    recall = workload.recall([db["b"].search(query, limit=10, fields=[]) for query in workload.queries])
    report("searched branch", recall=recall, added_mb=added())
    db.delete_collection("b", permanent=True)


def diff(cluster, workload, db):
    keys = np.random.default_rng(1).choice(cluster.options.rows, CHANGED_ROWS, replace=False)
    copy = db.branch("c", "d")
    moment = copy.delete(keys[:1].tolist()).undo
    copy.upsert({"key": keys[1:], "vector": workload.draw(CHANGED_ROWS - 1, 1 << 42)})
    for old in ("c", f"d@{moment}"):
        count, seconds, spent_s = timed(cluster, lambda: len(list(db.diff(old, "d"))))
        report("diff", of="a branch" if old == "c" else "a moment", changes=count, seconds=seconds, cpu_s=spent_s)
    count, seconds, spent_s = timed(cluster, lambda: sum(1 for _ in copy.scan()))
    report("scan without vectors", records=count, seconds=seconds, cpu_s=spent_s)
    db.delete_collection("d", permanent=True)


def watch(cluster, workload, db):
    """Measures from the start of each write."""
    copy = db.branch("c", "w")
    pages = db.watch("w")
    next(pages)
    vectors = workload.draw(WATCHED_WRITES, 1 << 43)
    delays = []
    for key, vector in zip(np.random.default_rng(2).choice(cluster.options.rows, WATCHED_WRITES).tolist(), vectors):
        write = lambda: copy.upsert([flotilla_db.Record(key, {"sent": time.monotonic()}, {"default": vector})])  # noqa: E731
        writer = threading.Timer(0.02, write)
        writer.start()
        [change] = next(page.changes for page in pages if page.changes)
        delays.append(time.monotonic() - change.record.payload["sent"])
        writer.join()
    report("watch", **{f"p{share}_ms": round(1e3 * np.percentile(delays, share), 1) for share in (50, 99)})
    db.delete_collection("w", permanent=True)


def many(cluster, workload, db):
    workload.search(workload.queries)
    before = usage(cluster)
    _, seconds, spent_s = timed(cluster, lambda: [db.branch("c", f"m{number}") for number in range(BRANCHES)])
    time.sleep(60)
    disk_mb, memory_mb, _ = ((usage(cluster) - before) // 10**6).tolist()
    report("branches", count=BRANCHES, seconds=seconds, cpu_s=spent_s, disk_mb=disk_mb, memory_mb=memory_mb)
    for number in range(BRANCHES):
        db.delete_collection(f"m{number}", permanent=True)


def backup(cluster, workload, db):
    _, backup_s, backup_cpu_s = timed(cluster, lambda: cluster.run("backup", "create", "--into=backups", "--collection=c"))
    _, restore_s, restore_cpu_s = timed(cluster, lambda: cluster.run("restore", "--from=backups", "--collection=c", "--as=r"))
    report("backup and restore", seconds=round(backup_s + restore_s, 1), cpu_s=round(backup_cpu_s + restore_cpu_s, 1))
    db.delete_collection("r", permanent=True)
    shutil.rmtree(cluster.options.folder / "backups")


def history(cluster, workload, db):
    rows = cluster.options.rows
    vectors = workload.draw(rows, 0)
    rewritten = np.random.default_rng(3).choice(rows, rows // 2, replace=False)
    figures = {0: [], 3_600: []}
    for seconds in HISTORY_ROUNDS * list(figures):
        collection = db.create_collection("c", cluster.options.dims, partitions=2)
        collection.alter(history_seconds=seconds)
        before_s = cpu_s(cluster)
        _, insert_s, _ = timed(cluster, lambda: collection.upsert({"key": np.arange(rows), "vector": vectors}))
        _, update_s, _ = timed(cluster, lambda: collection.upsert({"key": rewritten, "vector": vectors[rewritten]}))
        cluster.wait_for_rest()
        spent_s = cpu_s(cluster) - before_s
        search_us = min(workload.search(workload.queries)[1].sum() for _ in range(15))
        idle_percent = 10 * timed(cluster, lambda: time.sleep(10))[2]
        figures[seconds].append({"insert_s": insert_s, "update_s": update_s, "cpu_s": spent_s, "search_us": search_us, "idle_percent": idle_percent})
        report("writes", history_seconds=seconds, history_mb=collection.info().history_bytes // 10**6, **{name: round(value, 2) for name, value in figures[seconds][-1].items()})
        db.delete_collection("c", permanent=True)
    median = lambda seconds, name: np.median([each[name] for each in figures[seconds]])  # noqa: E731
    report("with a history to without", **{name: round(median(3_600, name) / median(0, name), 3) for name in figures[0][0]})


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", required=True, type=os.path.abspath)
    parser.add_argument("--folder", required=True, type=Path)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--dims", type=int, default=768)
    parser.add_argument("--phases", default="branch,diff,watch,many,backup")
    parser.add_argument("--quiet-seconds", type=int, help="the time without work after which the cluster is at rest")
    parser.set_defaults(bytes=False)
    options = parser.parse_args()
    options.folder.mkdir(exist_ok=True)
    with contextlib.ExitStack() as stack:
        cluster = Cluster(options, stack)
        workload = Workload(cluster, topics=7)
        cluster.run("ctl", "health", "--wait=120")
        db = stack.enter_context(flotilla_db.connect(cluster.url, timeout=600))
        if options.phases != "history" and workload.state["rows"] < options.rows:
            db.create_collection("c", options.dims, exist_ok=True)
            workload.load()
        for phase in options.phases.split(","):
            globals()[phase](cluster, workload, db)


if __name__ == "__main__":
    main()
