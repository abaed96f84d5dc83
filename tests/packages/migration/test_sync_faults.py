"""`flotilla sync` under kills, frozen runners, lost slots and failovers."""

import collections
import os
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psycopg
from model_endpoint import ModelEndpoint
from suite import IS_LONG

from servers import single_server, started_cluster, wait_until
from syncs import Postgres, Sync, repeated

TABLE = "create table t (id int primary key, body text); insert into t select id, id from generate_series(1, 300) id;"
EMBED = ["--embed=body", "--model=m"]
VECTOR = "array(select sin(id * k + {}) from generate_series(1, 520) k)"
KEYS = 600


def await_free_slot(sync):
    wait_until(lambda: sync.sql("select from pg_replication_slots where not active"), "the slot is free")


def test_killed_copy_resumes_after_its_last_row(sync):
    # The copy waits at the row 250. A condition can call the immutable functions of an extension.
    sync.sql("""create function pause(int) returns bool immutable language plpgsql
        as 'begin perform pg_advisory_xact_lock_shared(1); return true; end'; alter extension vector add function pause""")
    condition = "--where=id <> 250 or pause(id)"
    sync.sql(f"{TABLE} alter database {sync.url.rpartition('/')[2]} set enable_sort = off")
    with psycopg.connect(sync.url, autocommit=True) as connection:
        connection.execute("select pg_advisory_lock(1)")
        sync.start(condition)
        wait_until(lambda: sync.status()["tables"][0]["copied_rows"] > 0, "the copy has begun")
        sync.kill()
    [first] = sync.db["t"].get([1])
    assert sync.db["t"].count() < 250
    # Within the snapshot of the slot, the rewritten table would be empty.
    sync.sql("delete from t where id in (2, 299); alter table t alter body type varchar(9)")
    sync.start(condition)
    sync.assert_equal()
    assert sync.db["t"].get([1])[0].version == first.version


def test_late_write_of_a_former_runner_is_rejected(postgres):
    with (
        ModelEndpoint() as endpoint,
        single_server(endpoint.environment("m")) as server,
        postgres.database() as url,
        Sync(url, server) as sync,
    ):
        sync.sql(TABLE)
        frozen = sync.start(*EMBED)
        sync.assert_equal()
        # The write waits in the router for the model, while another runner deletes its row.
        endpoint.fault = "slow"
        requests = endpoint.requests
        sync.sql("update t set body = 'late' where id = 1")
        wait_until(lambda: endpoint.requests > requests, "the write is under way")
        frozen.send_signal(signal.SIGSTOP)
        sync.sql("delete from t where id = 1; select pg_terminate_backend(active_pid) from pg_replication_slots")
        sync.start(*EMBED)
        sync.assert_equal()
        assert "upsert" in str(server.call("cluster/list_requests"))
        endpoint.fault = None
        wait_until(lambda: "upsert" not in str(server.call("cluster/list_requests")), "the write has ended")
        frozen.send_signal(signal.SIGCONT)
        sync.apply("delete from t where id = 2")
        sync.command("remove", "t")
        assert [runner.wait(60) for runner in sync.runners] == [0, 0]
        assert not sync.sql("select from pg_publication union select from pg_replication_slots")


def test_commit_that_waits_for_a_standby_is_applied_when_it_is_visible(own_postgres):
    postgres, sync = own_postgres
    sync.sql(TABLE)
    postgres.configure("synchronous_standby_names", "*")
    assert "commits would wait for the sync" in sync.command(sync.url, "--table=t", succeeds=False)
    postgres.configure("synchronous_standby_names", "")
    sync.start()
    sync.assert_equal()
    postgres.configure("synchronous_standby_names", "absent")
    postgres.execute("checkpoint")
    with ThreadPoolExecutor() as threads:
        threads.submit(sync.sql, "delete from t where id = 1")
        try:
            wait_until(lambda: sync.status()["lag_ms"] > 500, "the runner waits")
        finally:
            postgres.configure("synchronous_standby_names", "")
    sync.assert_equal()


def test_advanced_slot_invalid_slot_and_failover_are_repaired(own_postgres):
    postgres, sync = own_postgres
    sync.sql(TABLE)
    sync.start()
    [untouched] = sync.current().get([9])
    for key, statements in enumerate(
        [
            ["select pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) from pg_replication_slots"],
            ["alter system set max_slot_wal_keep_size = 0", "select pg_reload_conf()", *["select pg_switch_wal()", "checkpoint"] * 3],
        ]
    ):
        sync.kill()
        await_free_slot(sync)
        for statement in [f"delete from t where id = {key + 1}", *statements]:
            sync.sql(statement)
        assert sync.sql("select wal_status = 'lost' from pg_replication_slots") == [(key == 1,)]
        postgres.configure("max_slot_wal_keep_size", "-1")
        sync.start()
        sync.assert_equal()
    with Postgres(primary=postgres) as standby:
        standby.crash()
        sync.apply("update t set body = 'lost' where id = 3; insert into t values (0)")
        postgres.crash()
        sync.await_error("cannot connect")
        standby.port = postgres.port
        standby.start()
        standby.run("pg_ctl", "promote")
        sync.apply("delete from t where id = 4")
    assert sync.db["t"].get([9])[0].version == untouched.version


def test_verification_ends_if_its_runner_is_killed(sync):
    sync.sql(TABLE)
    sync.start()
    sync.assert_equal()
    sync.kill()
    assert "does not run" in sync.command("verify", "t", succeeds=False)


def test_stored_sync_moves_to_another_node(postgres):
    with postgres.database() as url, started_cluster() as cluster, Sync(url, cluster.routers[0]) as sync:
        sync.sql(TABLE)
        sync.command(url, "--table=t", "--store")
        sync.assert_equal()
        runner = sync.status()["runner"]
        addresses = {f"node {node['id']}": node["address"] for node in sync.server.call("cluster/describe")["placement"]["nodes"]}
        next(node for node in cluster.nodes if node.address == addresses[runner]).kill()
        sync.sql("update t set id = id + 1000")
        sync.assert_equal()
        assert sync.status()["runner"] != runner


def random_write(rng):
    """Each write gives its rows a higher `serial`."""
    key, other = rng.sample(range(KEYS), 2)
    vector = VECTOR.format(other)
    return rng.choice(
        [
            f"insert into t (id, n, v) select id, id % 9, {vector} from generate_series({key}, {key + 5}) id on conflict do nothing",
            f"update t set serial = default, n = {other % 9} where id between {key} and {key + 9}",
            f"update t set serial = default, v = {vector} where id = {key}",
            f"update t set serial = default, id = {other} where id = {key}",
            f"delete from t where id between {key} and {key + 3}",
            f"savepoint s; delete from t where id > {key}; rollback to s",
        ]
    )


def random_schema_change(rng):
    column = rng.choice("xyz")
    return rng.choice(
        [
            f"alter table t add if not exists {column} int default {rng.randrange(99)}",
            f"alter table t drop if exists {column}",
            f"alter table t alter v type {rng.choice(['vector', 'halfvec'])}(520)",
            f"alter table t alter n type {rng.choice(['int', 'bigint'])} using (n + 1) % 9",
            "truncate a",
            "alter table t detach partition b; delete from b where n = 3; alter table t attach partition b default",
        ]
    )


def test_random_writes_schema_changes_and_kills(own_postgres):
    """Compares after each fault, because the repair after a later one would hide a difference."""
    postgres, sync = own_postgres
    seconds = int(os.environ.get("FLOTILLA_TEST_SYNC_SECONDS", 120 if IS_LONG else 0))
    rng = random.Random(seconds)
    write_rng = random.Random(seconds + 1)
    counts = collections.Counter()
    serials = {}
    sync.sql("""
        create extension vector;
        create table t (id int primary key, n int, serial bigserial, v vector(520)) partition by range (id);
        create table a partition of t for values from (0) to (100);
        create table b partition of t default""")
    sync.db.create_collection("t", partitions=3)
    sync.start("--where=n > 1")

    def write():
        statements = [f"set local synchronous_commit = {write_rng.choice(['on', 'off'])}"]
        statements += [random_write(write_rng) for _ in range(write_rng.randint(1, 4))]
        with suppress(psycopg.OperationalError, psycopg.errors.UniqueViolation):
            sync.sql(f"begin; {'; '.join(statements)}; commit")
            counts["transactions"] += 1

    def read():
        for record in sync.db["t"].get(list(range(0, KEYS, 13))):
            assert record.payload["serial"] >= serials.get(record.key, 0), "a record has returned to an older version"
            serials[record.key] = record.payload["serial"]

    def await_writes():
        goal = counts["transactions"] + rng.randint(1, 150 if seconds else 10)
        wait_until(lambda: counts["transactions"] >= goal, "further transactions commit")

    def start_runners():
        sync.runners = [runner for runner in sync.runners if runner.poll() is None]
        for _ in range(2 - len(sync.runners)):
            sync.spawn("--where=n > 1")

    def start_server():
        sync.server.start()
        wait_until(sync.server.is_ready, "the server is ready")

    faults = {
        "runners": (sync.kill, start_runners),
        "server": (sync.server.kill, start_server),
        "postgres": (lambda: (postgres.crash(), postgres.start()), start_runners),
        "connections": (lambda: sync.sql("select pg_terminate_backend(active_pid) from pg_replication_slots"), start_runners),
    }
    end = time.monotonic() + seconds
    while not counts or time.monotonic() < end:
        for name in rng.sample(list(faults), len(faults)):
            # A crash of PostgreSQL takes back asynchronous commits.
            with repeated(write) if name == "postgres" else repeated(write, read):
                await_writes()
                if rng.random() < 0.4:
                    with suppress(psycopg.errors.DeadlockDetected):
                        sync.sql(random_schema_change(rng))
                        counts["schema changes"] += 1
                for step in faults[name]:
                    step()
                    await_writes()
                assert "0 different" in sync.command("verify", "t")
            sync.assert_equal("(select * from t where n > 1)")
            serials.clear()
            counts[name] += 1
    print(dict(counts))
