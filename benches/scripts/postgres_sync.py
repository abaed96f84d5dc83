"""Compares `flotilla sync` with PostgreSQL's own subscriber, and measures the time from a commit to a search.

  FLOTILLA_BIN=FLOTILLA python postgres_sync.py DATA_FOLDER [--sets R,P] [--changes 500000] [--peer-seconds 120] [--imports]

Both receivers index id, name, month and rank, and for P the vector with their default HNSW settings. Their CPU time includes the
background work, and for Flotilla the command. Half of the changes are updates, and a quarter each inserts and deletes, in transactions
of 100. The subscriber's catch-up ends after --peer-seconds, and counts the changes until then. Requires PostgreSQL with pgvector in
PATH, and the packages of tests/packages/migration. --imports also measures another design of the first copy of R: COPY into `flotilla import`.
"""
import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import psycopg
import pyarrow.parquet

sys.path += [str(Path(__file__).resolve().parents[2] / "tests" / folder) for folder in ("harness", "packages", "packages/migration")]
from servers import BINARY, single_server
from syncs import Postgres, Sync

SETTINGS = "-c shared_buffers=2GB -c max_wal_size=8GB -c autovacuum=off -c wal_retrieve_retry_interval=100ms"
COLUMNS = ["name", "version", "month", "rank", "summary"]
LATENCY_SECONDS = 30


def cpu_s(pid):
    """Includes the running and the ended children."""
    total = 0
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = path.read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if str(pid) in (path.parent.name, fields[1]):
            total += sum(map(int, fields[11:15]))
    return total / os.sysconf("SC_CLK_TCK")


def postgres_cpu_s(server):
    server.execute("checkpoint")
    return cpu_s(Path(server.folder, "postmaster.pid").read_text().split()[0])


def load(source, peer, folder, name):
    rows = pyarrow.parquet.read_table(folder / f"{name}.records.parquet", columns=COLUMNS).to_pylist()
    vectors = np.load(folder / "P.base.f16.npy") if name == "P" else None
    for server in (source, peer):
        server.execute(f"""create extension vector; create table t (id bigint primary key, name text, version text, month text,
            rank int, summary text {", v vector(384)" if name == "P" else ""});
            create index on t (name); create index on t (month); create index on t (rank)""")
    if name == "P":
        peer.execute("create index on t using hnsw (v vector_cosine_ops)")
        rows = ({**row, "v": json.dumps(vector.tolist())} for row, vector in zip(rows, vectors))
    with psycopg.connect(source.url()) as connection, connection.cursor().copy("copy t from stdin") as copy:
        for key, row in enumerate(rows):
            copy.write_row([key, *row.values()])
    source.execute("create table original as table t; alter table original add primary key (id); create publication p for table t")
    source.execute("vacuum analyze")
    return key + 1


def change(source, rows, changes, columns):
    """The keys are a window that moves on."""
    rng = np.random.default_rng(1)
    with psycopg.connect(source.url(), autocommit=True, options="-c synchronous_commit=off") as connection:
        for first in range(0, changes // 4, 25):
            updated = ",".join(map(str, first + rng.choice(rows, 50, replace=False)))
            connection.execute(f"""
                update t set ({columns}) = (select {columns} from original o where o.id = (t.id + {first + 1}) % {rows}) where id in ({updated});
                insert into t select n, {columns} from generate_series({rows + first}, {rows + first + 24}) n join original on id = n % {rows};
                delete from t where id between {first} and {first + 24}""")


def run_flotilla(source, sync):
    """Returns the CPU seconds of the server, the command and the source, and the seconds until the rows are searchable."""
    before = np.array([cpu_s(sync.server.pid), 0, postgres_cpu_s(source), time.monotonic()])
    runner = sync.start()
    [(position,)] = sync.sql("select pg_current_wal_lsn()")
    sync.db.with_options(postgres_lsn=position, timeout=1800)["t"].count()
    ended_s = time.monotonic()
    command_s = cpu_s(runner.pid)
    source_s = postgres_cpu_s(source)
    server_s = cpu_s_at_rest(sync.server)
    sync.kill()
    return np.array([server_s, command_s, source_s, ended_s]) - before


def cpu_s_at_rest(server):
    started_s = time.monotonic()
    server_s = -1
    # A server seals and reclaims after up to 20 s without writes.
    while time.monotonic() < started_s + 25 or cpu_s(server.pid) - server_s > 0.15:
        server_s = cpu_s(server.pid)
        time.sleep(3)
    return server_s


def run_import(source, fields):
    """Returns the same figures as `run_flotilla`."""
    with single_server() as server:
        before = np.array([cpu_s(server.pid), sum(os.times()[2:4]), postgres_cpu_s(source), time.monotonic()])
        script = f"""{BINARY} collections create t --to {server.url} {fields} &&
            psql {source.url()} -c 'copy t to stdout (format csv, header)' | {BINARY} import t --to {server.url} --records - --format csv --key id"""
        subprocess.run(script, shell=True, check=True, stdout=sys.stderr)
        ended = [sum(os.times()[2:4]), postgres_cpu_s(source), time.monotonic()]
        return np.array([cpu_s_at_rest(server), *ended]) - before


def run_peer(source, peer, start, is_done):
    before = np.array([postgres_cpu_s(peer), postgres_cpu_s(source)])
    started_s = time.monotonic()
    peer.execute(start)
    with psycopg.connect(peer.url(), autocommit=True) as connection:
        while not is_done(connection, time.monotonic() - started_s):
            time.sleep(0.5)
    peer.execute("alter subscription s disable")
    return np.array([postgres_cpu_s(peer), postgres_cpu_s(source)]) - before


def report(name, phase, rows, ours, peer_rows, peer):
    rate = rows / (ours[0] + ours[1])
    figures = dict(zip(["server_s", "command_s", "source_s", "wall_s", "peer_s", "peer_source_s"], np.round([*ours, *peer], 2)))
    rates = {"rows_per_cpu_s": round(rate), "peer_rows_per_cpu_s": round(peer_rows / peer[0]), "ratio": round(rate * peer[0] / peer_rows, 2)}
    print(json.dumps({"set": name, "phase": phase, "rows": rows, "peer_rows": peer_rows, **figures, **rates}), flush=True)


def latency(source, sync, name, keys):
    """pgbench updates 1,000 rows per second. The time includes the search."""
    script = Path(source.folder, "load.sql")
    script.write_text(f"\\set id random({keys[0]}, {keys[-1]})\nupdate t set rank = :id where id = :id;\n")
    times_ms = []
    command = ["pgbench", "-n", "-c8", "-Mprepared", "-R1000", f"-T{LATENCY_SECONDS}", f"-f{script}", source.url()]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as pgbench, psycopg.connect(source.url(), autocommit=True) as connection:
        while pgbench.poll() is None:
            key = keys[len(times_ms)]
            connection.execute(f"update t set name = 'probe{key}' where id = {key}")
            committed_s = time.monotonic()
            table = sync.db.with_options(postgres_lsn=connection.execute("select pg_current_wal_lsn()").fetchone()[0])["t"]
            condition = f'name = "probe{key}"'
            assert len(table.search(np.ones(384), filter=condition)) if name == "P" else table.count(condition)
            times_ms.append(1000 * (time.monotonic() - committed_s))
            time.sleep(0.001 * (key % 30))
        rate = round(float(pgbench.stdout.read().split("tps = ")[1].split()[0]))
    p50, p99 = np.percentile(times_ms, [50, 99]).round(1)
    print(json.dumps({"set": name, "phase": "latency", "tps": rate, "probes": len(times_ms), "p50_ms": p50, "p99_ms": p99}), flush=True)


def measure(options, name):
    with Postgres(options=SETTINGS) as source, Postgres(options=SETTINGS) as peer, single_server() as server, Sync(source.url(), server) as sync:
        rows = load(source, peer, options.folder, name)
        subscribe = f"create subscription s connection '{source.url()}' publication p"
        copied = "select from pg_subscription_rel where srsubstate in ('s', 'r')"
        peer_s = run_peer(source, peer, subscribe, lambda db, _: db.execute(copied).rowcount)
        report(name, "copy", rows, run_flotilla(source, sync), rows, peer_s)
        if options.imports and name == "R":
            fields = "--field id:integer --field name:keyword --field month:keyword --field rank:integer"
            report(name, "COPY and import", rows, run_import(source, fields), rows, peer_s)
            report(name, "COPY and import without indexes", rows, run_import(source, ""), rows, peer_s)

        change(source, rows, options.changes, ", ".join(COLUMNS + ["v"] * (name == "P")))
        applied = f"select 4 * (max(id) + 1 - {rows}) from t"

        def has_caught_up(db, seconds):
            return seconds > options.peer_seconds or db.execute(applied).fetchone()[0] >= options.changes

        peer_s = run_peer(source, peer, "alter subscription s enable", has_caught_up)
        report(name, "catch-up", options.changes, run_flotilla(source, sync), peer.execute(applied)[0][0], peer_s)
        sync.start()
        started_s = time.monotonic()
        print(sync.command("verify", "t").strip(), f"in {time.monotonic() - started_s:.1f} s")
        if name == "P":
            queries = np.load(options.folder / "P.query.npy")[:100]
            # The changes repeat vectors, so a hit counts by its score.
            found = [hit.score >= least - 1e-5 for query in queries for least in [sync.db["t"].search(query, exact=True)[-1].score] for hit in sync.db["t"].search(query)]
            print(json.dumps({"set": name, "recall": np.mean(found)}))
        latency(source, sync, name, range(options.changes // 4, options.changes // 4 + rows))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--sets", default="R,P")
    parser.add_argument("--changes", type=int, default=500_000)
    parser.add_argument("--peer-seconds", type=int, default=120)
    parser.add_argument("--imports", action="store_true")
    options = parser.parse_args()
    for name in options.sets.split(","):
        measure(options, name)


if __name__ == "__main__":
    main()
