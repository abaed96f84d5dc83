"""Compares Flotilla's record queries with those of PostgreSQL in one run.

  python records.py --bin FLOTILLA --bench FOLDER --out benches/results/NAME [--core 1] [--partitions N] [--skip-peer]

FOLDER contains `records.py`, which runs PostgreSQL, and the rows in data/R.records.parquet. `records.py` also defines the parameters
of 50 queries per query type. The Flotilla server uses its own folder and is loaded with `flotilla import`. Both servers are pinned to
the same core, and the client uses another core. The servers take turns after ten queries, because the speed of a shared machine
changes within minutes. Flotilla gets its queries over one stream and PostgreSQL over one connection. The lookup by name is also
measured with separate calls. Wall time is measured in the client, and CPU time includes all threads of the server. The script writes
NAME.json with all raw figures and prints the ratios. It requires grpcio-tools, psycopg and pyarrow.
"""
import argparse
import glob
import importlib
import json
import os
import queue
import shutil
import statistics
import subprocess
import sys
import tempfile
import time

PROTO = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "proto")
BARS = dict(eq_name=1, eq_month=2, complex=5, agg=10, agg_filter=10, substr=2, fts_count=1, fts_top10=2)
# Number of queries before the other server takes its turn.
TURN = 10
FIELDS = {"name": "keyword", "version": "keyword", "month": "keyword", "rank": "integer", "summary": "text:english"}


def stubs(folder):
    """Generates the client code from the .proto files of the repository and returns its modules."""
    files = glob.glob(f"{PROTO}/flotilla/v1/*.proto")
    command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{PROTO}", f"--python_out={folder}", f"--grpc_python_out={folder}"]
    subprocess.run([*command, *files], check=True)
    sys.path.insert(0, folder)
    names = ["record_pb2", "aggregate_pb2", "records_pb2_grpc", "records_pb2", "search_pb2", "search_pb2_grpc"]
    return {name: importlib.import_module(f"flotilla.v1.{name}") for name in names}


def cpu(pid):
    """Returns the CPU time of all threads of a process in nanoseconds, including threads that have ended."""
    return time.clock_gettime_ns((~pid << 3) | 2)  # The clock id that clock_getcpuclockid returns for the process.


class Server:
    def __init__(self, args, folder):
        self.folder = folder
        command = ["taskset", "-c", str(args.core), args.bin, "up", "--data", folder, "--port", "0"]
        # The benchmark measures query execution, not the query cache.
        environment = {**os.environ, "FLOTILLA_CACHE_ENABLED": "false"}
        self.process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        line = self.process.stdout.readline()
        self.address = line.split("http://")[1].split(",")[0].strip()

    def close(self):
        self.process.terminate()
        self.process.wait()


def load(args, server):
    """Imports the rows. Returns the duration."""
    to = f"http://{server.address}"
    fields = [word for name, kind in FIELDS.items() for word in ("--field", f"{name}:{kind}")]
    subprocess.run([args.bin, "collections", "create", "t", "--to", to, "--partitions", str(args.partitions), *fields], check=True)
    started, cpu_before = time.perf_counter(), cpu(server.process.pid)
    rows = os.path.join(args.bench, "data", "R.records.parquet")
    subprocess.run([args.bin, "import", "--to", to, "--collection", "t", "--records", rows, "--key", "id"], check=True)
    wall, cpu_s = time.perf_counter() - started, (cpu(server.process.pid) - cpu_before) / 1e9
    # Waits until the server uses less than 20 ms of CPU time within one second.
    for _ in range(120):
        before = cpu(server.process.pid)
        time.sleep(1)
        if cpu(server.process.pid) - before < 20_000_000:
            break
    return dict(load_s_wall=wall, load_s_cpu=cpu_s)


def disk_usage(server):
    """Call it after the queries: the server writes the last records to segments only after a pause."""
    # The log is counted separately, as for PostgreSQL, because log files are preallocated and reused.
    sizes = {True: 0, False: 0}
    for path, _, names in os.walk(server.folder):
        is_log = os.path.relpath(path, server.folder).split(os.sep)[0] == "log"
        sizes[is_log] += sum(os.stat(os.path.join(path, name)).st_blocks * 512 for name in names)
    return dict(disk_bytes=sizes[False], log_bytes=sizes[True])


def queries(pb):
    """Returns one function per query type, which creates a request from the parameters of a query."""
    record, records, search, agg = pb["record_pb2"], pb["records_pb2"], pb["search_pb2"], pb["aggregate_pb2"]
    text = lambda value: record.Value(text=value)
    integer = lambda value: record.Value(integer=value)
    filter_ = record.Filter
    equal = lambda field, value: filter_(equal=filter_.Equal(field=field, value=text(value)))
    between = lambda field, low, high: filter_(range=filter_.Range(field=field, gte=low, lte=high))
    all_of = lambda *parts: filter_(all=filter_.List(filters=parts))
    kinds = agg.Aggregation
    from_month = lambda month: filter_(range=filter_.Range(field="month", gte=text(month)))
    # Returns the same fields as the SQL statement for PostgreSQL.
    scan = lambda f, fields=(): records.ScanRequest(collection="t", filter=f, limit=10_000, with_payload=True, fields=fields)
    count = lambda f: records.CountRequest(collection="t", filter=f)
    terms = lambda f, field, prefix, inner: records_aggregate(agg, f, kinds(
        field=field, terms=kinds.Terms(size=1_000, prefix_chars=prefix), aggregations=inner))
    shapes = dict(
        eq_name=lambda p: ("Scan", scan(equal("name", p[0]))),
        eq_month=lambda p: ("Scan", scan(equal("month", p[0]), ["name"])),
        complex=lambda p: ("Scan", scan(all_of(
            between("month", text(p[0]), text(p[1])), between("rank", integer(p[2]), integer(p[3])),
            filter_(prefix=filter_.Prefix(field="name", prefix=p[4]))), ["name"])),
        agg=lambda p: ("Aggregate", terms(None, "month", 0, {})),
        agg_filter=lambda p: ("Aggregate", terms(from_month(p[0]), "name", 1, {"avg": kinds(field="rank", metric=kinds.METRIC_AVG)})),
        substr=lambda p: ("Count", count(filter_(glob=filter_.Glob(field="summary", pattern=f"*{p[0]}*")))),
    )
    if "match" in filter_.DESCRIPTOR.fields_by_name:
        words = lambda p: f"{p[0]} {p[1]}"
        match = lambda p: filter_(match=filter_.Match(field="summary", query=words(p)))
        shapes["fts_count"] = lambda p: ("Count", count(match(p)))
    if "text" in search.SearchRequest.DESCRIPTOR.fields_by_name:
        kind = search.TextQuery.DESCRIPTOR.fields_by_name["operator"].enum_type.values_by_name
        all_words = next(value.number for name, value in kind.items() if name.endswith("_ALL"))
        query = lambda p: search.TextQuery(field="summary", query=words(p), operator=all_words)
        shapes["fts_top10"] = lambda p: ("Search", search.SearchRequest(collection="t", text=query(p), limit=10))
    return shapes


def records_aggregate(agg, filter_, aggregation):
    return agg.AggregateRequest(collection="t", filter=filter_, aggregations={"a": aggregation})


class Pipeline:
    """A stream of reads. It is reopened when the server has closed the previous stream because of its age."""

    def __init__(self, stub):
        self.stub = stub
        self.begin()

    def begin(self):
        self.requests = queue.SimpleQueue()
        self.responses = self.stub.Pipeline(iter(self.requests.get, None))

    def send(self, request):
        for _ in range(2):
            self.requests.put(request)
            for response in self.responses:
                return response
            self.close()
            self.begin()
        raise RuntimeError("a new stream ended without a response")

    def close(self):
        self.requests.put(None)


def size_of(verb, response):
    if verb == "Count":
        return response.count
    if verb == "Aggregate":
        return len(response.results["a"].buckets.buckets)
    return len(response.records if verb == "Scan" else response.hits)


def measure(server, pb, params, peer=None, peer_cpu=None):
    import grpc

    options = [("grpc.max_receive_message_length", 64 << 20)]
    records = pb["records_pb2_grpc"].RecordsStub(grpc.insecure_channel(server.address, options=options))
    pipeline = Pipeline(records)
    wrap = lambda verb, message: pb["records_pb2"].PipelineRequest(**{verb.lower(): message})
    shapes = queries(pb)
    senders = {shape: (make, lambda verb: pipeline.send, wrap) for shape, make in shapes.items()}
    by_call = lambda verb: getattr(records, verb)
    senders["eq_name_by_call"] = (shapes["eq_name"], by_call, lambda verb, message: message)
    out = {}
    for shape, (make, send, wrap_message) in senders.items():
        requests = [(send(verb), wrap_message(verb, message), verb) for verb, message in map(make, params[shape.removesuffix("_by_call")])]
        latencies, peer_latencies = Latencies(lambda: cpu(server.process.pid)), Latencies(peer_cpu)

        def run_request(request):
            call, message, verb = request
            response = call(message)
            return size_of(verb, response if send is by_call else getattr(response, verb.lower()))

        peer_params = params[shape.removesuffix("_by_call")] if peer else []
        run_peer_query = lambda parameters: peer(shape.removesuffix("_by_call"), parameters)
        for request in requests[:3]:
            run_request(request)
        for request in peer_params[:3]:
            run_peer_query(request)
        for turn in range(0, len(requests), TURN):
            for request in peer_params[turn:turn + TURN]:
                peer_latencies.time(run_peer_query, request)
            for request in requests[turn:turn + TURN]:
                latencies.time(run_request, request)
        out[shape] = latencies.summary(), peer_latencies.summary() if peer else None
        print(shape, *out[shape], flush=True)
    pipeline.close()
    return out


class Latencies:
    """The latencies of one query type, in microseconds."""

    def __init__(self, cpu):
        self.cpu, self.wall, self.used, self.rows = cpu, [], [], 0

    def time(self, run, parameter):
        cpu_before, started = self.cpu(), time.perf_counter_ns()
        self.rows += run(parameter)
        self.wall.append((time.perf_counter_ns() - started) / 1e3)
        self.used.append((self.cpu() - cpu_before) / 1e3)

    def summary(self):
        median = statistics.median
        return dict(p50_us=median(self.wall), p50_cpu_us=median(self.used), p99_us=max(self.wall), rows_or_count=self.rows)


def measure_with_postgres(args, bench, measure_server):
    """Loads the rows into PostgreSQL on the server core, and calls `measure_server` while PostgreSQL is running."""
    cores, results = os.sched_getaffinity(0), {}

    def measure(run, _, cpu):
        os.sched_setaffinity(0, cores - {int(args.core)} or cores)
        results.update(measure_server(run, cpu))
        return {}

    bench.measure = measure
    # The processes of PostgreSQL inherit the core.
    os.sched_setaffinity(0, {int(args.core)})
    return bench.postgres(), results


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", required=True)
    parser.add_argument("--bench", required=True)
    parser.add_argument("--out", required=True)
    parser.add_argument("--core", default="1")
    parser.add_argument("--partitions", type=int, default=4)
    parser.add_argument("--skip-peer", action="store_true")
    args = parser.parse_args()
    args.bin = os.path.abspath(args.bin)
    sys.path.insert(0, args.bench)
    bench = importlib.import_module("records")
    params = bench.params(bench.rows())
    with tempfile.TemporaryDirectory() as stubs_folder:
        pb = stubs(stubs_folder)
        folder = os.path.join(os.environ["BENCH_WORK"], "records-ours")
        shutil.rmtree(folder, ignore_errors=True)
        server = Server(args, folder)
        try:
            loaded = load(args, server)
            measure_server = lambda *peer: measure(server, pb, params, *peer)
            peer, results = ({}, measure_server()) if args.skip_peer else measure_with_postgres(args, bench, measure_server)
            loaded |= disk_usage(server)
        finally:
            server.close()
    rows = bench.N
    print(f"load: {rows / loaded['load_s_wall']:.0f} rows/s; bytes per row {loaded['disk_bytes'] / rows:.0f}, peer {peer.get('disk_bytes', 0) / rows:.0f}")
    with open(args.out + ".json", "w") as file:
        json.dump(dict(loaded, q=results, partitions=args.partitions, peer=peer), file, indent=1)
    if args.skip_peer:
        return
    print(f"\n{'shape':<16}{'bar':>5}{'cpu ratio':>11}{'wall ratio':>12}   ours cpu/wall us, peer cpu/wall us")
    for shape, (ours, theirs) in results.items():
        ratios = theirs["p50_cpu_us"] / ours["p50_cpu_us"], theirs["p50_us"] / ours["p50_us"]
        values = [round(v) for v in (ours["p50_cpu_us"], ours["p50_us"], theirs["p50_cpu_us"], theirs["p50_us"])]
        same = "" if ours["rows_or_count"] == theirs["rows_or_count"] else f"  rows {ours['rows_or_count']} vs {theirs['rows_or_count']}"
        print(f"{shape:<16}{BARS.get(shape, ''):>5}{ratios[0]:>11.2f}{ratios[1]:>12.2f}   {values}{same}")


if __name__ == "__main__":
    main()
