"""Measures the cost of a change of one small field, and its effect on later reads and backups.

  python patches.py --bin FLOTILLA --previous FLOTILLA --vectors base.npy --queries query.npy [--rows 300000] cost reads

cost   both programs, with the default history. Each of three rounds changes a declared counter in a random third of the records: by patches
       of records without and with vectors, and with 5 kB of indexed text instead, and by upserts with equal vectors. Prints the CPU time,
       the written bytes and the growth of the folder per change, until the server is at rest. Also prints the same for the load, per record,
       and the share of the vectors' bytes that a second backup adds after each record was patched. `--kinds` selects further changes:
       "title" of a text field beside the vector, "second vector" of 64 dimensions, "new vector" that no record had before, and "replace"
       of all records with another counter
reads  the CPU time of reads beside a fresh load: after ten patches of each record, and during 2,000 patches per second, the own time of
       which is subtracted
layers the same for searches of a text field and of a second vector, after a patch of both in 10 % of the records, and during such patches

Prints one JSON line per measurement, with times in microseconds. Requires Linux, the Python package, and what scaleout.py requires.
"""
import argparse
import contextlib
import itertools
import os
import threading
import time
from pathlib import Path

import flotilla_db
import grpc
import numpy as np
from scaleout import QUERIES, SEARCH, Deployment, record_pb2, records_pb2, report, search_pb2

aggregate_pb2 = grpc.protos("flotilla/v1/aggregate.proto")
PATCH, AGGREGATE = "/flotilla.v1.Records/Patch", "/flotilla.v1.Records/Aggregate"
VIEWS_MAX, GROUPS, SECOND_DIMS = 1_000, 10, 64
PATCHES_PER_SECOND, BATCH = 2_000, 100
ROUNDS, ROUND_SECONDS = 3, 3


def bytes_in(folder):
    """Counts files with several hard links once."""
    files = (os.stat(Path(parent, name)) for parent, _, names in os.walk(folder) for name in names)
    return sum({file.st_ino: file.st_blocks * 512 for file in files}.values())


def counters(server):
    io = dict(line.split(": ") for line in Path(f"/proc/{server.nodes[0].pid}/io").read_text().splitlines())
    return np.array([server.cpu_seconds().sum() * 1e6, int(io["write_bytes"]), bytes_in(server.folder / "data")])


def load(server, columns, has_second=False):
    rows = len(columns["key"])
    vector = [f"--vector=default:{columns['vector'].shape[1]}:cosine"] if "vector" in columns else []
    vector += [f"--vector=second:{SECOND_DIMS}:cosine"] * has_second
    kinds = {"views": "integer", "group": "integer", "text": "text", "title": "text"}
    fields = [f"--field={name}:{kind}" for name, kind in kinds.items() if name in columns]
    server.run("collections", "create", "c", *fields, *vector)
    collection = server.stack.enter_context(flotilla_db.connect(f"http://127.0.0.1:{server.port}", timeout=300))["c"]
    collection.upsert(columns)
    wait_for_rest(server, rows)
    return collection


def wait_for_rest(server, rows):
    server.wait_until_idle(12 + rows // 20_000)


def texts(rows, random, length=1_100):
    words = np.array([f"w{number}" for number in range(50_000)])
    return [" ".join(words[random.zipf(1.2, length) % len(words)]) for _ in range(rows)]


def measure_changes(options, shape, kind, base):
    random = np.random.default_rng(1)
    rows = min(len(base), 30_000) if kind == "text" else len(base)
    columns = {"key": np.arange(rows), "views": np.zeros(rows, int)}
    columns |= {"text": texts(rows, random)} if kind == "text" else {} if kind == "no vectors" else {"vector": base}
    columns |= {"title": texts(rows, random, 8)} if kind == "title" else {}
    with contextlib.ExitStack() as stack:
        server = Deployment(stack, options, shape)
        empty = counters(server)
        collection = load(server, columns, kind in ("second vector", "new vector"))
        if kind == "second vector":
            collection.patch([flotilla_db.Patch(key, vectors={"second": base[key, -SECOND_DIMS:]}) for key in range(rows)])
            wait_for_rest(server, rows)
        loaded = counters(server)
        if kind == "vectors":
            server.run("backup", "create", f"--into={server.folder}/backups")
        before = counters(server)
        thirds = np.array_split(random.permutation(rows), 3)
        for views, keys in enumerate(thirds, 1):
            if kind == "equal vectors":
                collection.upsert({"key": keys, "views": np.full(len(keys), views), "vector": base[keys]})
            elif kind == "replace":
                columns["views"][keys] = views
            elif kind == "title":
                changes = zip(keys.tolist(), texts(len(keys), random, 8))
                collection.patch([flotilla_db.Patch(key, set={"title": title}) for key, title in changes])
            elif kind.endswith(" vector"):
                collection.patch([flotilla_db.Patch(key, vectors={"second": base[key, :SECOND_DIMS]}) for key in keys.tolist()])
            else:
                collection.patch([flotilla_db.Patch(key, set={"views": views}) for key in keys.tolist()])
        if kind == "replace":
            collection.replace("views >= 0", columns)
        wait_for_rest(server, rows)
        costs = np.array([loaded - empty, counters(server) - before]) / rows
        assert collection.count("views = 3") == (0 if kind.endswith(("title", " vector")) else len(thirds[2]))
        backup = {}
        if kind == "vectors":
            first = bytes_in(server.folder / "backups")
            server.run("backup", "create", f"--into={server.folder}/backups")
            backup["backup_share"] = f"{(bytes_in(server.folder / 'backups') - first) / base.nbytes:.4f}"
        per_record, per_change = (dict(zip(("cpu", "written", "disk"), cost.round().astype(int).tolist())) for cost in costs)
        report(program=shape, kind=kind, load=per_record, change=per_change, **backup)


def measure_cost(options, base):
    for kind, shape in itertools.product(options.kinds.split(","), ["previous"] * bool(options.previous) + ["single"]):
        measure_changes(options, shape, kind, base)


def encode_patches(keys, changes):
    patches = [records_pb2.Patch(key=record_pb2.Key(number=key), **change) for key, change in zip(keys.tolist(), changes)]
    return records_pb2.PatchRequest(collection="c", patches=records_pb2.PatchList(patches=patches)).SerializeToString()


def patch_request(keys, random):
    numbers = random.integers(0, VIEWS_MAX, len(keys)).tolist()
    return encode_patches(keys, ({"set": {"views": record_pb2.Value(integer=views)}} for views in numbers))


@contextlib.contextmanager
def patching(server, requests):
    """Sends patches at a fixed rate until the end of the block."""
    is_done = threading.Event()

    def send():
        start = time.monotonic()
        for number, request in enumerate(itertools.cycle(requests)):
            if is_done.wait(start + number * BATCH / PATCHES_PER_SECOND - time.monotonic()):
                return
            server.call(PATCH, [request])

    writer = threading.Thread(target=send)
    writer.start()
    try:
        yield
    finally:
        is_done.set()
        writer.join()


def read_requests(queries):
    def searches(expression):
        filters = (expression and record_pb2.Filter(expression=expression.format(n % 100, n)) for n in range(len(queries)))
        fields = ({"vector": record_pb2.Vector(values=query), "filter": filter} for query, filter in zip(queries, filters))
        return SEARCH, [search_pb2.SearchRequest(collection="c", with_payload=True, **one).SerializeToString() for one in fields]

    stats = aggregate_pb2.Aggregation(field="views", metric=aggregate_pb2.Aggregation.METRIC_STATS)
    return {
        "search": searches(None),
        "filter on another field": searches("group = 3"),
        "filter on the patched field": searches("views < 100"),
        "changing filter on the patched field": searches("views >= {0} and views < 1{0:02}"),
        "aggregation": (AGGREGATE, [aggregate_pb2.AggregateRequest(collection="c", aggregations={"views": stats}).SerializeToString()] * 200),
    }


def micros_per_read(server, method, messages, other_cores=0):
    server.call(method, messages[:100])
    before, started, count = server.cpu_seconds().sum(), time.monotonic(), 0
    while time.monotonic() < started + ROUND_SECONDS:
        count += len(server.call(method, messages))
    return (server.cpu_seconds().sum() - before - other_cores * (time.monotonic() - started)) * 1e6 / count


def recall(collection, queries, filter):
    pairs = ([{hit.key for hit in collection.search(query, filter=filter, exact=exact)} for exact in (False, True)] for query in queries[:100])
    return f"{np.mean([len(found & truth) / 10 for found, truth in pairs]):.3f}"


def compare(fresh, patched, reads, state, other_cores=0):
    for name, (method, messages) in reads.items():
        rounds = [[micros_per_read(fresh, method, messages), micros_per_read(patched, method, messages, other_cores)] for _ in range(ROUNDS)]
        times = np.median(rounds, axis=0)
        report(state=state, read=name, fresh=round(times[0]), patched=round(times[1]), ratio=float(times[1] / times[0]))


def compare_during(requests, fresh, patched, reads):
    with patching(patched, requests):
        before, seconds = patched.cpu_seconds().sum(), 10
        time.sleep(seconds)
        cores = (patched.cpu_seconds().sum() - before) / seconds
        report(state="during patches", micros_per_patch=round(cores * 1e6 / PATCHES_PER_SECOND))
        compare(fresh, patched, reads, "during patches", cores)


def measure_reads(options, base):
    rows, queries, random = len(base), np.load(options.queries)[:QUERIES], np.random.default_rng(1)
    columns = {"key": np.arange(rows), "views": random.integers(0, VIEWS_MAX, rows), "group": random.integers(0, GROUPS, rows), "vector": base}
    with contextlib.ExitStack() as stack:
        fresh, patched = (Deployment(stack, options, shape) for shape in ("single", options.patched))
        collections = [load(server, columns) for server in (fresh, patched)]
        for _ in range(10):
            patched.call(PATCH, [patch_request(keys, random) for keys in np.array_split(random.permutation(rows), rows // 1_000)], in_flight=2)
        wait_for_rest(patched, rows)
        for filter in (None, "views < 100"):
            report(filter=filter, **{name: recall(one, queries, filter) for name, one in zip(("fresh_recall", "patched_recall"), collections)})
        reads = read_requests(queries)
        compare(fresh, patched, reads, "after ten patches")
        requests = [patch_request(random.choice(rows, BATCH, replace=False), random) for _ in range(3_000)]
        compare_during(requests, fresh, patched, reads)


def measure_layers(options, base):
    rows, queries, random = len(base), np.load(options.queries)[:QUERIES], np.random.default_rng(1)
    titles = texts(rows, random, 8)
    columns = {"key": np.arange(rows), "title": titles, "vector": base, "second": base[:, :SECOND_DIMS].copy()}
    searches = {
        "first vector": [{"vector": record_pb2.Vector(values=query)} for query in queries],
        "second vector": [{"vector": record_pb2.Vector(values=query[:SECOND_DIMS]), "vector_name": "second"} for query in queries],
        "text": [{"text": search_pb2.TextQuery(query=text)} for text in texts(QUERIES, random, 3)],
    }
    reads = {
        name: (SEARCH, [search_pb2.SearchRequest(collection="c", with_payload=True, **one).SerializeToString() for one in fields])
        for name, fields in searches.items()
    }

    def change(row):
        return {"set": {"title": record_pb2.Value(text=titles[row])}, "vectors": {"second": record_pb2.Vector(values=base[row, -SECOND_DIMS:])}}

    keys = [random.choice(rows, BATCH, replace=False) for _ in range(1_000)]
    requests = [encode_patches(batch, map(change, random.integers(0, rows, BATCH))) for batch in keys]
    with contextlib.ExitStack() as stack:
        fresh, patched = (Deployment(stack, options, shape) for shape in ("single", options.patched))
        for server in (fresh, patched):
            load(server, columns, has_second=True)
        patched.call(PATCH, requests[: rows // 10 // BATCH], in_flight=2)
        wait_for_rest(patched, rows)
        compare(fresh, patched, reads, "after patches")
        compare_during(requests, fresh, patched, reads)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("measurements", nargs="+", choices=["cost", "reads", "layers"])
    for name in ("bin", "vectors", "queries"):
        parser.add_argument(f"--{name}", required=True)
    parser.add_argument("--previous")
    parser.add_argument("--rows", type=int)
    parser.add_argument("--kinds", default="no vectors,vectors,text,equal vectors", help="the changes of `cost`")
    parser.add_argument("--patched", default="single", choices=["single", "previous"], help="the program that `reads` and `layers` patch")
    parser.add_argument("--log", default=os.devnull)
    options = parser.parse_args()
    base = np.asarray(np.load(options.vectors, mmap_mode="r")[: options.rows])
    for name in options.measurements:
        {"cost": measure_cost, "reads": measure_reads, "layers": measure_layers}[name](options, base)


if __name__ == "__main__":
    main()
