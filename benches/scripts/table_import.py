"""Compares the CPU time of a table import with that of DuckDB in one run.

  python table_import.py --bin FLOTILLA --records R.records.parquet [--previous FLOTILLA] [--rounds 3]

Each import uses a new server with the default settings. Its time includes the command, and the server until
it is idle. `all` runs `import --create`, which declares all columns; `three` declares name, month and rank.
A second import then overwrites all records. DuckDB loads the same file with one thread and writes a
checkpoint: without indexes, with a primary key, and also with an index for each declared field. The programs
take turns, and the script prints the medians. It requires duckdb.
"""
import argparse
import resource
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import duckdb
from records import cpu

THREE_FIELDS = {"name": "keyword", "month": "keyword", "rank": "integer"}
INDEXES = {"all": [*THREE_FIELDS, "version", "summary"], "three": list(THREE_FIELDS)}
COLUMNS = "id INTEGER, name VARCHAR, version VARCHAR, month VARCHAR, rank INTEGER, summary VARCHAR"
# Longer than the pause after which a server frees the space of deleted records.
IDLE_S = 12
IDLE_CPU_NS_PER_S = 20_000_000


def load_duckdb(records, has_key, indexes=()):
    with tempfile.TemporaryDirectory() as folder:
        with duckdb.connect(f"{folder}/table.duckdb", config={"threads": 1}) as db:
            before_s = time.process_time()
            db.execute(f"CREATE TABLE t({COLUMNS}{', PRIMARY KEY (id)' if has_key else ''})")
            db.read_parquet(records).insert_into("t")
            for column in indexes:
                db.execute(f"CREATE INDEX by_{column} ON t({column})")
            db.execute("CHECKPOINT")
            return {"cpu_s": time.process_time() - before_s}


def wait_until_idle(pid):
    idle_s = 0
    while idle_s < IDLE_S:
        before_ns = cpu(pid)
        time.sleep(1)
        idle_s = idle_s + 1 if cpu(pid) - before_ns < IDLE_CPU_NS_PER_S else 0


def timed(command, pid):
    """Returns the CPU seconds of the command and of the server."""
    children_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    server_ns = cpu(pid)
    subprocess.run(command, check=True, capture_output=True)
    wait_until_idle(pid)
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - children_s, (cpu(pid) - server_ns) / 1e9


def load_flotilla(program, records, fields):
    with tempfile.TemporaryDirectory() as folder:
        up = [program, "up", "--data", folder, "--port", "0"]
        server = subprocess.Popen(up, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        try:
            to = ["--to", "http://" + server.stdout.readline().split("http://")[1].split(",")[0].strip()]
            if fields == "three":
                declared = [f"--field={name}:{kind}" for name, kind in THREE_FIELDS.items()]
                create = [program, "collections", "create", "t", *to, *declared]
                subprocess.run(create, check=True, capture_output=True)
            command = [program, "import", *to, "--collection", "t", "--records", records, "--key", "id"]
            command_s, server_s = timed([*command, "--create"] if fields == "all" else command, server.pid)
            status = Path(f"/proc/{server.pid}/status").read_text()
            return {
                "cpu_s": command_s + server_s,
                "command_s": command_s,
                "server_s": server_s,
                "disk_mb": sum(path.stat().st_size for path in Path(folder).glob("partitions/**/*")) / 1e6,
                "peak_memory_mb": int(status.split("VmHWM:")[1].split()[0]) * 1024 / 1e6,
                "overwrite_server_s": timed(command, server.pid)[1],
            }
        finally:
            server.terminate()
            server.wait()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--bin", required=True)
    parser.add_argument("--previous")
    parser.add_argument("--records", required=True)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    programs = {name: path for name, path in (("previous", args.previous), ("flotilla", args.bin)) if path}
    times = defaultdict(list)

    def report(name, result):
        times[name].append(result["cpu_s"])
        print(f"{name:15}", *(f"{key}={value:.2f}" for key, value in result.items()), flush=True)

    for _ in range(args.rounds):
        for fields, indexes in INDEXES.items():
            report("duckdb plain", load_duckdb(args.records, False))
            report("duckdb key", load_duckdb(args.records, True))
            report(f"duckdb {fields}", load_duckdb(args.records, True, indexes))
            for name, program in programs.items():
                report(f"{name} {fields}", load_flotilla(program, args.records, fields))
    print(f"median CPU time, and its ratio to DuckDB {duckdb.__version__}: plain, with key, equal indexes")
    for fields in INDEXES:
        for name in programs:
            ours_s = statistics.median(times[f"{name} {fields}"])
            peers_s = [statistics.median(times[f"duckdb {peer}"]) for peer in ("plain", "key", fields)]
            print(f"{name} {fields:6} {ours_s:6.2f} s", *(f"{ours_s / peer_s:6.1f}" for peer_s in peers_s))


if __name__ == "__main__":
    main()
