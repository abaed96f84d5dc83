"""`flotilla sync`: the types, the changes that PostgreSQL sends in part or not at all, and the checks of the source."""

import os
import re
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
import requests
from model_endpoint import ModelEndpoint

from servers import BINARY, ROOT, TIMEOUT_S, single_server, wait_until
from syncs import LONG_TEXT, Postgres, Sync, execute

TABLE = f"""
    create table t (id int primary key, n int, body text);
    insert into t select id, id, {LONG_TEXT} from generate_series(1, 20) id;"""


def test_types_have_equal_values_in_the_copy_and_the_stream(sync):
    sync.sql("""
        create type mood as enum ('sad', 'ok');
        create domain point2 as vector(2);
        create table t (at timestamptz, raw bytea, x float8, mood mood, moods mood[], n numeric[], day date, j jsonb,
            span interval, clock time, flag bool, "my v" point2, h halfvec(2), s sparsevec(5), b bit(3), m vector(2)[],
            primary key (at, raw, x))""")
    for setting in ["datestyle = german", "timezone = 'Asia/Tokyo'", "bytea_output = escape", "extra_float_digits = 0"]:
        sync.sql(f"alter database {sync.url.rpartition('/')[2]} set {setting}")
    insert = """insert into t values ('2025-01-31 09:00:00.5+01', 'a', 0.30000000000000004, 'ok', '{sad,NULL}',
        '{NaN,7,1.50}', 'infinity', '{"a": [1, -0.0, {}]}', '1 day', '09:30', true, '[3,4]', '[0.1,2]', '{1:2,5:1}/5', '101',
        array['[1,2]', '[3,4]']::vector[])"""
    sync.sql(insert)
    sync.start()
    for _ in range(2):
        [record] = sync.current().scan(with_vectors=True)
        assert record.key == r"2025-01-31 08\:00\:00.5+00:\\x61:0.30000000000000004"
        assert record.payload == {
            **{"at": "2025-01-31T08:00:00.500Z", "raw": "\\x61", "x": 0.1 + 0.2, "mood": "ok", "moods": ["sad", None]},
            **{"n": ["NaN", 7, 1.5], "day": "infinity", "j": {"a": [1, 0, {}]}, "span": "1 day", "clock": "09:30:00"},
            "flag": True,
        }
        assert list(record.vectors.pop("s").indices) == [0, 4]
        vectors = {name: vector.tolist() for name, vector in record.vectors.items()}
        assert vectors == {"my_v": [3, 4], "h": [0.0999755859375, 2], "b": [1, 0, 1], "m": [[1, 2], [3, 4]]}
        assert "0 different" in sync.command("verify", "t")
        sync.sql("delete from t")
        assert sync.current().count() == 0
        sync.sql(insert)


@pytest.mark.parametrize("identity", ["default", "full"])
def test_unchanged_values_survive_updates_new_keys_and_the_filter(any_sync, identity):
    any_sync.sql(f"{TABLE} alter table t add copy text generated always as (upper(body)) stored, replica identity {identity}")
    any_sync.start("--where=n > 5")
    any_sync.apply(
        "update t set n = n + 1 where id = 10",
        "update t set body = body",
        "update t set id = 30 where id = 11",
        f"update t set body = {LONG_TEXT} || 'new' where id = 12; update t set id = 31 where id = 12",
        "update t set id = 32 where id = 13; update t set id = 13 where id = 14; update t set id = 14 where id = 32",
        "update t set n = 9 where id = 1",
        "update t set n = 0 where id = 15",
        "delete from t where id = 16",
        rows="(select * from t where n > 5)",
    )


def test_writes_are_no_steps_of_an_undo(sync):
    sync.sql(TABLE)
    sync.start()
    sync.apply("update t set n = 0", "delete from t where id < 5", "delete from t where id = 9")
    events = sync.db.history("t").events
    assert {event.is_step for event in events if event.operation in ("upsert", "delete")} == {False}


def test_vectors_follow_updates_and_new_types(sync):
    sync.sql(f"""{TABLE} alter table t add v vector(600), add twice int generated always as (2 * n) virtual;
        update t set v = array(select sin(id * k) from generate_series(1, 600) k)""")
    sync.start("--where=n > 5")
    sync.apply(
        "update t set n = n + 3",
        "update t set id = id + 100 where id > 15",
        "alter table t alter v type halfvec(600)",
        "alter table t alter v type vector(3) using subvector(v, 1, 3)",
        "alter table t add v2 vector",
        "update t set v2 = '[1,2]' where id = 9",
        "alter table t drop v",
        rows="(select * from t where n > 5)",
    )
    assert "0 different" in sync.command("verify", "t")


def test_changes_without_messages_are_repaired(any_sync):
    any_sync.sql(f"{TABLE} create type mood as enum ('ok'); alter table t add mood mood default 'ok'")
    any_sync.start()
    any_sync.apply(
        "alter table t add extra int default 5",
        "alter table t alter n type text using n || '!'",
        "alter table t rename n to label",
        "alter type mood rename value 'ok' to 'fine'",
        "alter table t drop body",
        "alter table t rename id to other; delete from t where other = 1; alter table t rename other to id",
        "alter table t alter id type uuid using md5(id::text)::uuid",
        "create table u (id int primary key); insert into u values (1); alter table t rename to old; alter table u rename to t",
        "insert into t values (2)",
        "alter publication flotilla_t drop table t; insert into t values (3); alter publication flotilla_t add table t",
        "drop publication flotilla_t; insert into t values (4)",
        "truncate t; insert into t values (5)",
    )
    any_sync.sql("drop table t")
    any_sync.await_error("does not exist")
    assert any_sync.db["t"].count() == 1


def test_unlogged_rows_under_a_publication_of_all_tables(any_sync):
    any_sync.sql(f"{TABLE} create publication flotilla_t for all tables")
    any_sync.start()
    any_sync.apply("alter table t set unlogged; insert into t values (21); alter table t set logged")


def test_partitions_and_several_tables_in_one_slot(any_sync):
    any_sync.sql("""
        create table t (n int, id int primary key) partition by range (id);
        alter table t replica identity full;
        create table a partition of t for values from (0) to (10);
        create table b partition of t for values from (10) to (20);
        create table c (id int primary key, n int);
        create table u (id text primary key);
        insert into t select id, id from generate_series(0, 18) id;
        insert into c values (25, 1), (26, 2)""")
    any_sync.start("--table=u")
    any_sync.apply(
        "update t set id = 19 where id = 1; insert into u values ('it''s \\')",
        "update t set n = 0",
        "alter table t attach partition c for values from (20) to (30)",
        "delete from t where id = 25",
        "alter table t detach partition c; update c set n = 7; alter table t attach partition c for values from (20) to (30)",
        "truncate a",
        "alter table t detach partition b",
        "drop table c",
    )
    any_sync.assert_equal("u", "u")
    assert len(any_sync.sql("select from pg_replication_slots")) == 1
    any_sync.command("remove", "t", "--collection=u")
    assert any_sync.sql("select tablename from pg_publication_tables") == [("t",)]
    any_sync.apply("insert into t values (1, 1)")


def test_large_transaction_appears_only_after_its_commit(any_sync):
    any_sync.sql(f"{TABLE} alter database {any_sync.url.rpartition('/')[2]} set logical_decoding_work_mem = '64kB'")
    any_sync.start("--columns=n")
    any_sync.current().count()
    with psycopg.connect(any_sync.url) as connection:
        connection.execute("insert into t select generate_series(100, 25000)")
        connection.execute("savepoint s; delete from t where id > 24000; rollback to s")
        any_sync.apply("delete from t where id = 1", rows="(select id, n from t)")
    any_sync.assert_equal("(select id, n from t)")


def test_write_from_before_the_publication_of_its_table_arrives(any_sync):
    any_sync.sql(f"{TABLE} create table u (id int primary key)")
    any_sync.start()
    with psycopg.connect(any_sync.url) as connection:
        connection.execute("insert into u values (1)")
        any_sync.kill()
        any_sync.start("--table=u")
        any_sync.current().count()
    any_sync.assert_equal("u", "u")


def test_rejected_rows_are_listed_removed_and_stored_after_a_correction(sync):
    sync.sql(f"{TABLE} alter table t add v vector default '[1,2]'")
    sync.start()
    sync.current().count()
    sync.sql("update t set v = '[1]' where id = 1; update t set body = repeat('x', 2000000) where id = 2")
    sync.assert_equal("(select * from t where id > 2)")
    sync.sql("update t set body = repeat('x', 13000000) where id = 3")
    sync.assert_equal("(select * from t where id > 3)")
    rejected = sync.table_status()["rejected"]
    assert "expected 2 dimensions, got 1" in rejected["1"] and "1048576" in rejected["2"] and "limit" in rejected["3"]
    wait_until(lambda: 'flotilla_sync_rejected_rows{sync="t"} 3' in requests.get(f"{sync.server.url}/metrics").text, "it counts")
    assert "sync_rejected_rows" in [notice["code"] for notice in sync.server.call("cluster/summary")["notices"]]
    sync.sql("update t set body = ''; insert into t (id, v) select generate_series(21, 170), '[1]'")
    assert "0 different, 151 rejected" in sync.command("verify", "t")
    sync.sql("update t set v = '[2,1]'")
    sync.assert_equal()
    wait_until(lambda: sync.table_status()["rejected_rows"] == 0, "no row is rejected")


def test_numbers_are_exact_or_their_rows_are_rejected(sync):
    exact = ["0.000", "-19.990", "0.30000000000000004", "18446744073709551615", "25000000000000000000", "1e300", "1e-7"]
    inexact = ["25000000000000000001", "-9223372036854775809", "1.000000000000000001", "99999999999999.99", "1e400", "1e-400"]
    forms = {"n": "%s", "list": "array[1, %s]", "j": "'[%s]'", "b": """'{"a": %s}'""", "p": "row(%s)"}
    sync.sql("""create domain amount as numeric; create type price as (a numeric);
        create table t (id text primary key, n amount, list numeric[], j json, b jsonb, p price);
        insert into t (id, n, b) values ('texts', '-Infinity', '"25000000000000000001"')""")
    sync.start()
    for column, form in forms.items():
        sync.sql(";".join(f"insert into t (id, {column}) values ('{column} {n}', {form % n})" for n in exact + inexact))
    assert {record.key for record in sync.current().scan()} == {"texts", *(f"{column} {n}" for column in forms for n in exact)}
    report = sync.command("verify", "t")
    assert "n: the number 25000000000000000001 would be rounded" in report and "0 different, 30 rejected" in report


def test_long_numbers_in_a_key_remain_texts(sync):
    keys = [str(base + n) for base in [25 * 10**18, 10**31] for n in [1, 2]]
    sync.sql(f"create table t (id numeric(78, 0) primary key); insert into t select unnest(array[{','.join(keys)}])")
    sync.start()
    assert {record.payload["id"] for record in sync.current().scan()} == set(keys)
    sync.sql("delete from t where id % 2 = 0")
    assert {record.payload["id"] for record in sync.current().scan()} == set(keys[::2])
    assert "0 different, 0 rejected" in sync.command("verify", "t")


def test_condition_must_depend_only_on_the_row_and_its_joins(any_sync):
    any_sync.sql(f"""{TABLE} alter table t add at timestamptz default '2025-01-31', add today date; create table u (id int);
        create function listed(int) returns bool immutable language sql as 'select $1 in (table u)';
        create operator ### (function = listed, rightarg = int)""")
    for reason, conditions in {
        "all rows of public.u": ["id not in (select id from u)", "n > 0 and exists (table u)"],
        "listed(integer)": ["listed(id)", "listed(1)", "### id"],
        "the function": ["at < now()", "age(at) > '1 day'", "random() < 0.5", "body = current_setting('port')"],
        "the current": ["at < current_date", "body = user"],
        "the time": ["today < 'Today'", "at <@ '[yesterday,)'::tstzrange", "today - 'now'::text::date > 3"],
        "a system column": ["ctid < '(1,1)'"],
        "syntax error": ["n > 5) or (true"],
    }.items():
        for condition in conditions:
            assert reason in any_sync.command(any_sync.url, "--table=t", f"--where={condition}", succeeds=False), condition
    assert not any_sync.db.collections() and not any_sync.sql("select from pg_publication")
    any_sync.start("""--where=n > 5 and lower(body) || n not in ('now', '(select 1)') and today is null
        and at + interval '1 day' > date '2025-01-01' and extract(year from at) = 2025 -- now()""")
    assert any_sync.current().count() == 15


def test_text_keys_without_a_record_of_their_own_are_rejected(sync):
    sync.sql("create table t (id text primary key); insert into t values (md5('a')), (md5('b')), ('42'), ('')")
    sync.start()
    assert sync.current().count() == 3
    sync.sql("insert into t values (upper(md5('a'))); delete from t where id = md5('b')")
    assert (sync.current().count(), sync.table_status()["rejected_rows"]) == (1, 2)
    sync.sql("delete from t where id in (upper(md5('a')), '')")
    assert (sync.current().count(), sync.table_status()["rejected_rows"]) == (2, 0)


@pytest.mark.parametrize("key", ["(case n % 2 when 0 then 'a' else 'B' end || n)::hidden.citext", "(n, 'a')::pair"])
def test_key_with_a_user_defined_type(sync, key):
    sync.sql(f"""create schema hidden; create extension citext schema hidden; create type pair as (a int, b text);
        create table t as select {key} id, n, (1, 'a')::pair p from generate_series(1, 200) n; alter table t add primary key (id)""")
    sync.start()
    assert sync.current().count() == 200
    sync.sql("delete from t where n < 3; update t set n = 0")
    assert sync.current().count() == sync.current().count("n = 0") == 198
    sync.sql("alter type pair rename attribute a to c")
    assert sync.current().count("p.c = 1") == 198


def test_rows_that_fail_their_query_are_rejected(postgres_15):
    with single_server() as server, postgres_15.database("encoding SQL_ASCII template template0") as url, Sync(url, server) as sync:
        sync.sql(f"{TABLE} update t set n = 0 where id = 5")
        sync.start("--where=100 / n > 0")
        assert sync.current().count() == 19
        sync.sql(r"update t set body = E'caf\xe9' where id = 7")
        assert sync.current().count() == 18
        assert "0 different, 2 rejected" in sync.command("verify", "t")


def test_locked_table_causes_no_deadlock_and_stalls_no_other(sync):
    sync.sql("""create table t (id int primary key) partition by list (id); create table u (id int primary key);
        create table a partition of t for values in (1); create table b partition of t default; insert into t values (1), (2)""")
    sync.start("--table=u")
    sync.assert_equal()
    with psycopg.connect(sync.url) as connection:
        connection.execute("truncate b")
        sync.sql("insert into u values (1)")
        sync.assert_equal("u", "u")
        sync.sql("delete from a")
        wait_until(lambda: sync.status()["lag_ms"] > 1500, "the runner has waited beyond the search for deadlocks")
        connection.execute("truncate a")
    sync.assert_equal()


def test_slot_advances_despite_constant_truncations(sync):
    sync.sql(TABLE)
    sync.start()
    [(position,)] = sync.sql("delete from t where id = 1 returning pg_current_wal_insert_lsn()")

    def has_advanced():
        sync.apply("truncate t")
        return sync.sql(f"select from pg_replication_slots where confirmed_flush_lsn > '{position}'")

    wait_until(has_advanced, "the slot advances")


def test_table_of_another_server_does_not_replace_the_records(sync, postgres_15):
    sync.sql(TABLE)
    sync.start()
    sync.assert_equal()
    with postgres_15.database() as url:
        execute(url, "create table t (id int primary key)")
        assert "--overwrite" in sync.command(url, "--table=t", "--name=t", succeeds=False)


def test_planted_differences_are_named_and_repaired(sync):
    def plant():
        sync.assert_equal()
        sync.db["t"].upsert([{"key": 1, "n": 0}, {"key": "stray"}, {"key": 2**40}])
        sync.db["t"].delete([2])

    sync.sql(TABLE)
    sync.start()
    plant()
    lines = sync.command("verify", "t", succeeds=False).splitlines()
    assert lines[:4] == ["t: 1: changed", "t: 2: missing", f"t: {2**40}: surplus", "t: stray: surplus"]
    [untouched] = sync.db["t"].get([3])
    sync.command("verify", "t", "--repair")
    plant()
    sync.kill()
    sync.start("--verify-every=2s")
    wait_until(lambda: sync.status()["tables"][0]["differing_rows"] == 4, "the schedule repairs")
    sync.assert_equal()
    assert sync.db["t"].get([3])[0].version == untouched.version


def test_text_is_embedded_once(postgres):
    with (
        ModelEndpoint() as endpoint,
        single_server(endpoint.environment("m")) as server,
        postgres.database() as url,
        Sync(url, server) as sync,
    ):
        sync.sql(f"{TABLE} update t set body = 'word' || id where id > 5")
        sync.start("--embed=body", "--model=m", "--field=body:text")
        assert sync.current().search("word7")[0].key == sync.db["t"].search(text="word7")[0].key == 7
        endpoint.texts.clear()
        sync.apply("update t set n = 0", "update t set id = id + 100", "alter table t add extra int default 1")
        sync.kill()
        wait_until(lambda: sync.sql("select from pg_replication_slots where not active"), "the slot is free")
        sync.sql("select pg_drop_replication_slot(slot_name) from pg_replication_slots")
        sync.sql("update t set body = 'new' where id = 107; delete from t where id = 108")
        sync.start("--embed=body", "--model=m", "--field=body:text")
        sync.assert_equal()
        assert endpoint.texts == [("m", "new")]
        sync.sql("update t set body = case id when 110 then 'unreadable' else 'fine' end")
        sync.assert_equal("(select * from t where id <> 110)")
        assert "0 different, 1 rejected" in sync.command("verify", "t")
        sync.sql("alter table t rename body to text")
        sync.await_error("vector `default` needs its column")
        assert sync.db["t"].search("fine")


def test_read_waits_for_its_position_until_the_deadline(sync):
    sync.sql(f"{TABLE} create table other (n int)")
    sync.start()
    with psycopg.connect(sync.url, autocommit=True) as connection:
        for n in range(20):
            connection.execute(f"update t set n = {n} where id = 1")
            [(position,)] = connection.execute("select pg_current_wal_lsn()")
            assert sync.db.with_options(postgres_lsn=position)["t"].get([1])[0].payload["n"] == n
    [(position,)] = sync.sql("insert into other values (1) returning pg_current_wal_insert_lsn()")
    sync.db.branch("t", "trial")
    for name, wanted, message in [("t", "FF/0", "has not reached"), ("t", "7", "0/16B3748"), ("trial", "0/1", "follow")]:
        request = {"collection": name, "read": {"postgres_lsn": wanted}}
        response = requests.post(f"{sync.server.url}/v1/records/count?timeout_ms=2000", json=request, timeout=TIMEOUT_S)
        assert not response.ok and message in response.text
    confirmed = f"select from pg_replication_slots where confirmed_flush_lsn > '{position}'"
    wait_until(lambda: sync.sql(confirmed), "the idle slot advances")


def test_table_is_not_published_if_its_updates_would_fail(sync):
    for definition, advice in [
        ("(id int)", "ALTER TABLE public.t ADD PRIMARY KEY"),
        ("(id int primary key deferrable)", "ALTER TABLE public.t REPLICA IDENTITY FULL;"),
        (
            "(id int primary key); create unique index i on t (id); alter table t replica identity using index i; drop index i",
            "REPLICA IDENTITY FULL;",
        ),
        ("(id int primary key, n int generated always as (id) virtual); alter table t replica identity full", "DEFAULT;"),
        (
            "(id int primary key) partition by list (id); create table a partition of t default; alter table a replica identity nothing",
            "ALTER TABLE public.a REPLICA IDENTITY FULL;",
        ),
        ("(id int primary key); create table child () inherits (t)", "inherit"),
    ]:
        sync.sql(f"drop table if exists t cascade; create table t {definition}; insert into t values (1)")
        assert advice in sync.command(sync.url, "--table=t", succeeds=False), definition
        sync.sql("update t set id = 2")
        assert not sync.sql("select from pg_publication union select from pg_replication_slots")
    assert not sync.db.collections()


def test_table_that_loses_its_key_leaves_the_publication(sync):
    sync.sql(TABLE)
    sync.start()
    sync.sql("alter table t drop constraint t_pkey")
    sync.await_error("has no primary key")
    sync.sql("update t set n = 0; alter table t add primary key (id)")
    sync.assert_equal()


def test_other_records_are_overwritten_only_on_request(sync):
    sync.sql(TABLE)
    sync.db.create_collection("t").upsert([{"key": "precious"}])
    assert "--overwrite" in sync.command(sync.url, "--table=t", succeeds=False)
    sync.start("--overwrite")
    sync.apply("delete from t where id = 1")
    sync.db.undo("t", next(event.undo for event in sync.db.history("t").events if event.is_step))
    sync.assert_equal()
    sync.db.delete_collection("t")
    sync.db.create_collection("t").upsert([{"key": "precious"}])
    sync.await_error("is not a copy of")
    assert sync.db["t"].count() == 1


def test_printed_statements_suffice_with_a_password_and_tls(tmp_path):
    secrets = {"PGPASSFILE": str(tmp_path / "passwords")}
    (tmp_path / "passwords").write_text("localhost:*:*:app:s3cret\n")
    with Postgres(options="-F -c wal_level=replica") as postgres, single_server(secrets) as server, Sync(postgres.url(), server) as sync:
        sync.sql(f"create role app login password 's3cret'; create schema shop; set search_path = shop; {TABLE}")
        assert "SET wal_level = logical" in sync.command(sync.url, "--table=shop.t", succeeds=False)
        certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout server.key -out server.crt"
        names = "-subj /CN=localhost -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:false"
        subprocess.run(f"{certificate} {names}".split(), cwd=postgres.folder, check=True)
        Path(postgres.folder, "pg_hba.conf").write_text("hostssl all app all scram-sha-256\nhost all postgres all trust\n")
        postgres.crash()
        postgres.options = "-F -c ssl=on"
        postgres.start()
        url = f"postgres://app@localhost:{postgres.port}/postgres?sslmode=verify-full&sslrootcert={postgres.folder}/server.crt"
        for wrong, message in [
            (url, "a password is required"),
            (url.replace("app@", "app:s3cret@"), "must not contain a password"),
            (url.replace("localhost", "127.0.0.1"), "NotValidForName"),
            (url.partition("&")[0], "invalid peer certificate"),
        ]:
            output = sync.command(wrong, "--table=shop.t", succeeds=False)
            assert message in output and "s3cret" not in output
        sync.environment |= secrets
        for statement in ["GRANT USAGE", "GRANT SELECT", "ALTER ROLE", "CREATE PUBLICATION"]:
            sql = sync.command(url, "--table=shop.t", succeeds=False).partition("\n")[2]
            assert sql.strip().startswith(statement)
            sync.sql(sql)
        assert "max_slot_wal_keep_size" in sync.command(url, "--table=shop.t", "--store")
        sync.apply("delete from shop.t where id = 1", rows="shop.t")
        assert "s3cret" not in sync.command("verify", "t") + sync.command("status") + str(sync.db.syncs())
        assert "DROP PUBLICATION" in sync.command("remove", "t")
        assert not sync.sql("select from pg_replication_slots")


def test_tutorial_prints_the_shown_output(postgres, tmp_path, monkeypatch):
    page = (ROOT / "docs/src/postgres.md").read_text()
    blocks = re.findall(r"^```(\w+)\n(.*?)^```$", page, re.M | re.S)
    monkeypatch.setenv("PATH", str(BINARY.parent), prepend=":")
    model = re.search(r"(FLOTILLA_MODELS_LOCAL)='(.*?)' flotilla up", page)
    with postgres.database() as url, single_server({**os.environ, model[1]: model[2]}) as server:
        monkeypatch.setenv("FLOTILLA_URL", server.url)
        for kind, code in blocks[1:]:
            code = code.replace("postgres://postgres@localhost/shop", url).replace("http://localhost:15002", server.url)
            if kind != "text":
                program = {"sh": ["bash", "-ec"], "sql": ["psql", url, "-c"], "python": [sys.executable, "-c"]}[kind]
                output = subprocess.check_output([*program, code], cwd=tmp_path, text=True, timeout=3 * TIMEOUT_S)
            else:
                assert re.sub(r"\w+/\w+", "", output) == re.sub(r"\w+/\w+", "", code)
        assert not postgres.execute("select from pg_replication_slots")
