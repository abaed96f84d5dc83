"""Compares a collection in object storage with the same one on the disks. A proxy delays each request to the S3 server by 60 ms.

  python objects.py --bin FLOTILLA --folder DATA [--rows 1000000] [--dims 768] [--server seaweedfs]

It loads the vectors of large.py with a text for each, in one partition with a replica on each of three nodes. Then it moves the segments to the
store. Each cold search follows a start of the cluster, which empties the cache. Prints one JSON line per phase. Requires the same as
nodes.py, and the packages and S3 servers that `tests/clients/run install` provides.
"""
import argparse
import asyncio
import contextlib
import os
import re
import shutil
import sys
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from large import np, report
from nodes import Cluster, Workload

import flotilla_db

sys.path.append(str(Path(__file__).parents[2] / "tests/clients"))
from s3_servers import SERVERS  # noqa: E402

DELAY_S = 0.06
NODES = 3
WORDS, TEXT_WORDS = 50_000, 40
COLD_STARTS = 5
TRICKLE_S = 130


def start_proxy(upstream_port):
    """Returns the port of a TCP proxy that delays the start of each request."""

    async def copy(reader, writer, is_delayed):
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            while data := await reader.read(1 << 20):
                if is_delayed and re.match(rb"(GET|PUT|POST|DELETE|HEAD) /", data):
                    await asyncio.sleep(DELAY_S)
                writer.write(data)
                await writer.drain()

    async def serve(reader, writer):
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", upstream_port, limit=1 << 20)
        await asyncio.gather(copy(reader, upstream_writer, True), copy(upstream_reader, writer, False))

    loop = asyncio.new_event_loop()
    server = loop.run_until_complete(asyncio.start_server(serve, "127.0.0.1", 0, backlog=1024, limit=1 << 20))
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return server.sockets[0].getsockname()[1]


def texts(count, words, seed):
    """The frequencies of the words follow Zipf's law."""
    ranks = np.exp(np.random.default_rng([2, seed]).uniform(0, np.log(WORDS), (count, words))).astype(int)
    return [" ".join(f"w{rank}" for rank in row) for row in ranks.tolist()]


class TextWorkload(Workload):
    def write_piece(self, start, best):
        path, best = super().write_piece(start, best)
        keys = path.with_suffix(".csv").read_text().split()[1:]
        rows = (f"{key},{int(key) % 100},{text}" for key, text in zip(keys, texts(len(keys), TEXT_WORDS, start)))
        path.with_suffix(".csv").write_text("id,part,text\n" + "\n".join(rows))
        return path, best

    def calls(self):
        """Returns functions of a collection and the number of a query. All results contain their payloads."""
        words = texts(len(self.queries), 3, 1 << 40)
        return {
            "vector": lambda c, n: c.search(self.queries[n], explain=True),
            "text": lambda c, n: c.search(text=words[n], explain=True),
            "filtered": lambda c, n: c.search(self.queries[n], filter="part < 10", explain=True),
        }


def ports(cluster):
    return (cluster.options.folder / "ports").read_text().split()[1::2]


def metric(cluster, name):
    """Returns the sum of the series for each node."""
    pages = [urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics").read().decode() for port in ports(cluster)]
    return np.array([sum(map(float, re.findall(rf"^flotilla_{re.escape(name)}\S* (\S+)$", page, re.M))) for page in pages])


def disk_mb(cluster, folder):
    return sum(path.stat().st_blocks for path in (cluster.options.folder / ports(cluster)[0] / folder).rglob("*")) * 512 // 10**6


def timed(call, *arguments):
    start_s = time.perf_counter()
    return call(*arguments), 1e3 * (time.perf_counter() - start_s)


@contextlib.contextmanager
def started(options, with_store=range(NODES), **settings):
    """Runs the cluster. The nodes with the numbers in `with_store` use the store, with these further settings of the storage."""
    variables = {f"FLOTILLA_STORAGE_{name.upper()}": str(value) for name, value in (settings | {"objects": "s3://segments/c"}).items()}
    with contextlib.ExitStack() as stack:
        own = {number: {"SHARD_ID": str(number)} | (variables if number in with_store else {}) for number in range(NODES)}
        cluster = Cluster(options, stack, own)
        cluster.run("ctl", "health", "--wait=60")
        yield cluster, TextWorkload(cluster, topics=7), stack.enter_context(flotilla_db.connect(cluster.url, timeout=300))


def load(options):
    """Returns the size of one replica in MB, and the numbers of the leader and of the followers."""
    with started(options, with_store=[]) as (cluster, workload, _):
        layout = [f"--vector=default:{options.dims}:cosine", "--field=text:text", "--field=part:integer"]
        cluster.run("collections", "create", "c", *layout, f"--replicas={NODES}", "--partitions=1")
        workload.save(0)
        workload.load()
        return disk_mb(cluster, "partitions"), np.argsort(-metric(cluster, "partition_is_leader")).tolist()


def compare_searches(cluster, workload, client, local_node):
    """Searches in turns on the leader and on the followers. One of these has the data on its disk."""
    collections = [client["c"], client.with_options(consistency="any", read_preference="replica")["c"]]
    turns = [(collection, number) for number in range(len(workload.queries)) for collection in collections]
    for name, call in workload.calls().items():
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(call, *zip(*turns * 4)))
        before_s = cluster.cpu_s()
        results = [timed(call, *turn) for turn in turns * 4]
        cpu_s = (cluster.cpu_s() - before_s)[:NODES]
        figures = {}
        for place, total_s in [("warm", cpu_s.sum() - cpu_s[local_node]), ("local", cpu_s[local_node])]:
            times_ms = [time_ms for hits, time_ms in results if ("objects" in hits.cost) == (place == "warm")]
            figures[place] = {"searches": len(times_ms), "cpu_ms": round(1e3 * total_s / len(times_ms), 2), "median_ms": round(np.median(times_ms), 2)}
        recall = {"recall": workload.recall([hits for hits, _ in results[::2]])} if name == "vector" else {}
        report("warm", search=name, **figures, **recall)


def compare_writes(cluster, client):
    """Writes a few records again and again, in turns to a collection on the disks. They stay in the growing segments."""
    found = client["c"].get(range(200), with_vectors=True)
    records = [{"key": record.key, **record.payload, "vector": record.vectors["default"]} for record in found]
    client.create_collection("local", cluster.options.dims, fields={"text": "text", "part": "integer"}, partitions=1)
    cluster.run("collections", "update", "local", "--storage=local")
    times_ms = np.array([[timed(client[name].upsert, [record])[1] for name in ("c", "local")] for record in records * 10])
    objects_ms, local_ms = np.round(np.percentile(times_ms, [50, 99], axis=0), 2).T.tolist()
    report("writes, median and p99", objects_ms=objects_ms, local_ms=local_ms)
    client.delete_collection("local")


def measure_warm(options, bucket, local_mb, nodes):
    with started(options, with_store=nodes[:2], upload_seconds=2) as (cluster, workload, client):
        while (metric(cluster, "partition_object_bytes") > options.rows * options.dims * 4).tolist() != [n != nodes[2] for n in range(NODES)]:
            time.sleep(1)
        cluster.wait_for_rest()
        compare_searches(cluster, workload, client, nodes[2])
        compare_writes(cluster, client)
    with started(options, upload_seconds=2, cache_bytes=1) as (cluster, _, _):
        while metric(cluster, "partition_object_bytes").min() < options.rows * options.dims * 4:
            time.sleep(1)
        stored_mb = sum(item.size for item in bucket.objects.all()) // 10**6
        report("offloaded", local_mb=local_mb, stored_mb=stored_mb, remaining_mb=disk_mb(cluster, "partitions"))


def measure_cold(options):
    for name in ("vector", "text", "filtered"):
        figures = []
        for number in range(COLD_STARTS):
            with started(options) as (_, workload, client):
                client["c"].count()
                hits, time_ms = timed(workload.calls()[name], client["c"], number)
                reads = hits.cost["objects"]
                figures.append([time_ms, reads["round_trips"], reads["requests"], reads["bytes"] / 1e6])
        medians = dict(zip(["median_ms", "round_trips", "requests", "mb"], np.round(np.median(figures, axis=0), 1)))
        report("cold", search=name, **medians, all_ms=[round(row[0]) for row in figures], round_trips_max=max(row[1] for row in figures))


def measure_small_cache(options, local_mb):
    with started(options, cache_bytes=local_mb * 10**5) as (cluster, workload, _):
        recall = workload.recall(workload.search(workload.queries)[0])
        report("a tenth in the cache", recall=recall, cache_mb=metric(cluster, 'cache_bytes{cache="objects"').max() // 10**6, peak_resident_mb=cluster.counter("status", "VmHWM") // 1000)


def measure_backup(options, bucket):
    """The repository is in the bucket of the segments, and the caches are empty."""
    with started(options) as (cluster, _, _):
        before_s = cluster.cpu_s()
        _, time_ms = timed(cluster.run, "backup", "create", "--into=s3://segments/backups")
        sizes = {f"{name}_mb": sum(item.size for item in bucket.objects.filter(Prefix=f"backups/{name}/")) // 10**6 for name in ("copies", "data")}
        read_mb = metric(cluster, "object_bytes_total").sum() // 10**6
        report("backup", seconds=round(time_ms / 1e3, 1), **sizes, read_mb=read_mb, cpu_s=round((cluster.cpu_s() - before_s).sum(), 1))


def measure_replacement(options):
    """The last node starts again without its data. It serves when it has all records."""
    with started(options) as (cluster, _, _):
        cluster.processes[NODES - 1].kill()
        cluster.processes[NODES - 1].wait()
        shutil.rmtree(options.folder / ports(cluster)[-1])
        cluster.run("count", "--collection=c")
        start_s = time.monotonic()
        cluster.start(NODES - 1).stdout.readline()
        while metric(cluster, "partition_records")[-1] < options.rows:
            time.sleep(0.1)
        report("replaced node", seconds=round(time.monotonic() - start_s, 1))


def measure_trickle(options, bucket):
    with started(options) as (cluster, workload, client):
        while metric(cluster, "object_store_read_only").any():
            time.sleep(1)
        names = lambda: {item.key.rsplit(".", 1)[0] for item in bucket.objects.filter(Prefix="c/partitions/")}
        before, seen = names(), set()
        for second in range(TRICKLE_S):
            client["c"].upsert({"key": np.arange(10) + options.rows + 10 * second, "vector": workload.draw(10, second)})
            seen |= names()
            time.sleep(1)
        report("trickle", seconds=TRICKLE_S, records=10 * TRICKLE_S, new_objects=len(seen - before))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", required=True, type=os.path.abspath)
    parser.add_argument("--folder", required=True, type=lambda path: Path(path).resolve())
    for name, default in [("rows", 1_000_000), ("dims", 768)]:
        parser.add_argument("--" + name, type=int, default=default)
    parser.add_argument("--server", choices=SERVERS, default="minio")
    parser.set_defaults(nodes=NODES, bytes=False, quiet_seconds=None)
    options = parser.parse_args()
    (options.folder / "s3").mkdir(parents=True)
    local_mb, nodes = load(options)
    with SERVERS[options.server](options.folder / "s3") as server:
        bucket = server.connect().create_bucket(Bucket="segments")
        endpoint = f"http://127.0.0.1:{start_proxy(server.port)}"
        os.environ.update(server.credentials, AWS_ENDPOINT_URL=endpoint, AWS_ALLOW_HTTP="true")
        measure_warm(options, bucket, local_mb, nodes)
        measure_cold(options)
        measure_small_cache(options, local_mb)
        measure_backup(options, bucket)
        measure_replacement(options)
        measure_trickle(options, bucket)


if __name__ == "__main__":
    main()
