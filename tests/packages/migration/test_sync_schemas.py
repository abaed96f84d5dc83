"""`flotilla sync` with whole schemas: later tables, tables that fail alone, places, and backups."""

import subprocess

import psycopg
import requests

from servers import BINARY, TIMEOUT_S, single_server, wait_until
from syncs import Sync

TABLES = """create table t (id int primary key, n int); create table u (id int primary key, n int);
    insert into t values (1, 1), (2, 2); insert into u table t;"""


def await_table(sync, name):
    wait_until(lambda: name in [table["collection"] for table in sync.status()["tables"]], f"the sync has {name}")
    sync.assert_equal(name, name)


def term_of(sync, name):
    return next(table["term"] for table in sync.status()["tables"] if table["collection"] == name)


def test_schema_includes_later_tables_and_reports_omitted_ones(any_sync):
    any_sync.sql(f"""{TABLES} create table keyless (id int); insert into keyless values (1); create table taken (id int primary key);
        create table parted (id int primary key) partition by list (id); create table part partition of parted default;
        create view seen as table t; create schema other; create table other.hidden (id int primary key)""")
    any_sync.db.create_collection("taken")
    assert "no options for a table" in any_sync.command(any_sync.url, "--table=public.*", "--columns=n", succeeds=False)
    assert "does not exist" in any_sync.command(any_sync.url, "--table=absent.*", succeeds=False)
    output = any_sync.command(any_sync.url, "--table=public.*", "--store")
    assert "public.keyless: omitted: " in output and "collection `taken` exists" in output
    assert [table["collection"] for table in any_sync.status()["tables"]] == ["parted", "t", "u"]
    any_sync.assert_equal()
    term = term_of(any_sync, "t")
    with psycopg.connect(any_sync.url) as connection:
        any_sync.sql("create table later (id int primary key); create table bare (id int); insert into bare values (1)")
        connection.execute("insert into later values (1)")
        wait_until(lambda: "public.bare" in any_sync.status()["omitted"], "the table without a key is reported")
    any_sync.sql("update bare set id = 2; update keyless set id = 2; alter table keyless add primary key (id)")
    await_table(any_sync, "later")
    await_table(any_sync, "keyless")
    assert not any_sync.sql("select from pg_publication_namespace") and term_of(any_sync, "t") == term
    any_sync.command("remove", "public", "--collection=u")
    any_sync.sql("create table newest (id int primary key)")
    await_table(any_sync, "newest")
    assert not any_sync.sql("select from pg_publication_tables where tablename = 'u'")
    assert "u: " not in any_sync.command("verify", "public")


def test_problem_of_one_table_neither_stops_nor_restarts_another(sync):
    sync.sql(TABLES)
    sync.store("--table=public.*")
    sync.assert_equal("u", "u")
    sync.assert_equal()
    before = term_of(sync, "t"), sync.table_status()["verified_ms"]
    for statement in ["alter table u add extra int default 3", "truncate u; insert into u values (7)"]:
        sync.sql(statement)
        sync.assert_equal("u", "u")
    sync.apply("update u set n = 5", "update t set n = n + 1")
    sync.db["u"].delete([7])
    sync.db.undo("u", next(event.undo for event in sync.db.history("u").events if event.is_step))
    sync.assert_equal("u", "u")
    for statement, error in [("alter table u drop constraint u_pkey", "has no primary key"), ("drop table u", "does not exist")]:
        sync.sql(statement)
        wait_until(lambda: error in sync.table_status("u")["error"], "the table has the error")
        sync.apply("update t set n = n + 1")
        assert sync.status()["running"] and not sync.sql("select from pg_publication_tables where tablename = 'u'")
    assert "u: stopped: " in sync.command("status")
    assert "sync_table_stopped" in [notice["code"] for notice in sync.server.call("cluster/summary")["notices"]]
    wait_until(lambda: 'flotilla_sync_stopped_tables{sync="public"} 1' in requests.get(f"{sync.server.url}/metrics").text, "it counts")
    sync.sql("create table u (id int primary key); insert into u values (9)")
    sync.assert_equal("u", "u")
    assert (term_of(sync, "t"), sync.table_status()["verified_ms"]) == before


def test_table_with_a_full_queue_gives_way_and_is_repaired(sync):
    sync.sql(f"{TABLES} create table locked (id int primary key); create view v as select id, n from u left join locked using (id)")
    sync.start("--table=v")
    sync.assert_equal("v", "v")
    with psycopg.connect(sync.url) as connection:
        connection.execute("lock table locked")
        sync.sql("insert into u select generate_series(3, 41000)")
        sync.apply("update t set n = 9")
    assert sync.current("v").count() == 41000


def test_failed_table_does_not_pause_the_stream(sync):
    sync.sql(TABLES)
    sync.store("--table=t", "--table=u")
    sync.assert_equal("u", "u")
    sync.sql("alter table u rename to other")
    wait_until(lambda: sync.table_status("u")["error"], "the table has an error")
    # At 10 s for each full queue, the read would reach its deadline.
    sync.sql("insert into other select generate_series(3, 250000)")
    sync.apply("update t set n = 9")


def test_table_that_its_owner_has_published_in_advance_stays_published(sync):
    role = sync.url.rpartition("/")[2]
    sync.sql(f"""{TABLES} create role {role} login replication connection limit 3; alter table t owner to {role};
        grant create on database {role} to {role}; grant select on u to {role}""")
    url = sync.url.replace("postgres@", f"{role}@")
    assert "ALTER PUBLICATION flotilla_public ADD TABLE public.u;" in sync.command(url, "--table=public.*", "--store")
    sync.sql("alter publication flotilla_public add table u")
    sync.await_save()
    assert sync.sql("select from pg_publication_tables where tablename = 'u'")
    await_table(sync, "u")


def test_points_and_geographies_are_places(postgres_15):
    with postgres_15.database() as url, single_server() as server, Sync(url, server) as sync:
        sync.sql("""create extension postgis; create table t (id int primary key, p point, g geography, stops point[]);
            insert into t values (1, '(13.4,52.5)', 'POINT(13.4 52.5)', array[point(-9, 38), point(13.4, 52.5)]),
                (2, '(2.35,48.85)', 'POINT(2.35 48.85)', null), (3, '(500,500)', 'LINESTRING(0 0, 1 1)', null)""")
        assert "spatial_ref_sys: omitted: it belongs to an extension" in sync.command(url, "--table=public.*", "--store")
        for field in ["p", "g", "stops"]:
            assert [record.key for record in sync.current().scan(filter=f"within({field}, 52.52, 13.41, 10000)")] == [1]
        first, third = sync.db["t"].get([1, 3])
        assert first.payload["p"] == first.payload["g"] == {"lat": 52.5, "lon": 13.4}
        assert third.payload["p"] == {"lat": 500, "lon": 500} and isinstance(third.payload["g"], str)


def test_backup_restores_a_stored_sync_on_request(postgres, tmp_path):
    def run(server, *arguments):
        command = [BINARY, *arguments, f"file://{tmp_path}"]
        result = subprocess.run(command, env={"FLOTILLA_URL": server.url}, text=True, capture_output=True, timeout=TIMEOUT_S)
        assert result.returncode == 0, result.stderr
        return result.stderr

    with postgres.database() as url:
        with single_server({"PGPASSWORD": "s3cret"}) as server, Sync(url, server) as sync:
            sync.sql(TABLES)
            sync.store("--table=public.*")
            sync.store("--table=u", "--name=public", "--where=n > 1")
            sync.assert_equal("(select * from u where n > 1)", "u")
            versions = sync.versions()
            [former] = sync.db.syncs()
            run(server, "backup", "create", "--into")
        with single_server() as server, Sync(url, server) as sync:
            sync.sql("update u set n = 3 - n; delete from t where id = 2; create table later (id int primary key)")
            assert "only --apply-syncs restores" in run(server, "restore", "--from") and not sync.db.syncs()
            assert f"pg_drop_replication_slot('{former['spec']['slot']}')" in run(server, "restore", "--apply-syncs", "--from")
            sync.assert_equal("(select * from u where n > 1)", "u")
            await_table(sync, "later")
            assert sync.versions() == {1: versions[1]}
            assert "s3cret" not in str(sync.db.syncs())
