"""`flotilla sync` with views, joined conditions, and `--every`."""

import re

import psycopg
import pytest
import requests
from model_endpoint import ModelEndpoint

from servers import single_server, started_cluster, wait_until
from syncs import Postgres, Sync

SHOP = """
    create table makers (id int primary key, name text, hits int);
    create table brands (id int primary key, maker_id int, name text, hits int);
    create table products (id int primary key, brand_id int, title varchar, hits int);
    create table tags (id int primary key, name text, hits int);
    create table product_tags (product_id int, tag_id int, primary key (product_id, tag_id));
    create table reviews (id int primary key, product_id bigint not null, stars int, hits int);
    insert into makers select id, 'maker' || id from generate_series(1, 2) id;
    insert into brands select id, id % 2 + 1, 'brand' || id from generate_series(1, 4) id;
    insert into products select id, id % 4 + 1, 'product' || id from generate_series(1, 12) id;
    insert into tags select id, 'tag' || id from generate_series(1, 3) id;
    insert into product_tags values (1, 1), (1, 2), (2, 2), (3, 3);
    insert into reviews values (1, 1, 5), (2, 1, 3), (3, 2, 4);"""
DOCUMENTS = """
    create view named_brands as select b.id, b.name, m.name maker from brands b left join makers m on m.id = maker_id;
    create view t as select p.id, upper(title) title, b.id brand_id, b.name brand, maker,
        array(select name from product_tags join tags on id = tag_id where product_id = p.id order by 1) tags,
        (select json_agg(json_build_object('stars', stars) order by id) from reviews where product_id = p.id) reviews
    from products p join named_brands b on b.id = brand_id;"""
BRANDED = "create view t as select p.id, title, name from products p left join brands b on b.id = brand_id;"


@pytest.fixture
def embedding_sync(postgres):
    with (
        ModelEndpoint() as endpoint,
        postgres.database() as url,
        single_server(endpoint.environment("m")) as server,
        Sync(url, server) as sync,
    ):
        sync.sql(SHOP + BRANDED)
        yield endpoint, sync


def present_position(sync):
    return sync.sql("select (pg_current_wal_lsn() - '0/0')::int8")[0][0]


def test_change_rereads_exactly_the_affected_documents(any_sync):
    any_sync.sql(SHOP + DOCUMENTS)
    assert any_sync.store("--table=t").strip() == "ALTER TABLE public.reviews REPLICA IDENTITY FULL;"
    any_sync.assert_equal()
    for statement, affected in {
        "update products set title = 'new' where id = 5": {5},
        "update brands set name = 'new' where id = 1": {4, 8, 12},
        "update makers set name = 'new' where id = 1": {1, 3, 5, 7, 9, 11},
        "update tags set name = 'new' where id = 2": {1, 2},
        "update product_tags set product_id = 7 where product_id = 3": {3, 7},
        "update reviews set product_id = 6 where id = 2": {1, 6},
        "delete from reviews where id = 3": {2},
        "update reviews set hits = 1": set(),
        "insert into tags values (9, 'unused')": set(),
        "update brands set id = 9 where id = 3": {2, 6, 10},
    }.items():
        # Only a document that is read again loses this field.
        any_sync.db["t"].upsert([{"key": key, "mark": True} for key in range(1, 13)])
        any_sync.sql(statement)
        assert set(range(1, 13)) - {record.key for record in any_sync.current().scan(filter="mark = true")} == affected, statement
    any_sync.command("verify", "t", "--repair")
    before = any_sync.versions()
    any_sync.sql(";".join(f"update {table} set hits = 7" for table in ["makers", "brands", "products", "tags", "reviews"]))
    assert any_sync.versions() == before
    any_sync.assert_equal()


def test_changes_of_the_view_and_its_tables_are_repaired(any_sync):
    any_sync.sql(f"{SHOP} {DOCUMENTS} create function loud(text) returns text immutable language sql as 'select upper($1)'")
    any_sync.store("--table=t")
    any_sync.apply(
        "truncate product_tags",
        "create or replace view named_brands as select id, name, loud(name) maker from brands",
        "create or replace function loud(text) returns text immutable language sql as $$select $1 || '!'$$",
        "alter table brands rename to labels; update labels set name = 'label'",
        "alter view t rename column title to heading",
        "drop view t; create view t as select p.id, stars from products p left join reviews r on r.id = brand_id",
        "update reviews set stars = 1",
    )
    published = "select array_agg(tablename::text order by tablename) from pg_publication_tables"
    wait_until(lambda: any_sync.sql(published) == [(["products", "reviews"],)], "the other tables leave the publication")
    any_sync.sql("create or replace view t as select id, (rank() over ())::int stars from products")
    any_sync.await_error("a window function")


def test_condition_with_subqueries_follows_their_tables(any_sync):
    condition = """brand_id in (select id from brands where name like 'brand%') and id not in (select product_id from reviews)
        or exists (select from product_tags join tags on tags.id = tag_id where product_id = t.id and name = 'tag1')"""
    any_sync.sql(f"{SHOP} alter table products rename to t")
    any_sync.store("--table=t", f"--where={condition}")
    any_sync.apply(
        "update brands set name = '' where id = 1",
        "update reviews set product_id = 5 where id = 3",
        "update tags set name = 'tag' || (4 - id)",
        "alter table reviews rename to former; create table reviews (product_id int primary key)",
        "insert into reviews values (6)",
        rows=f"(select * from t where {condition})",
    )


def test_joins_with_several_columns_and_special_equalities(sync):
    sync.sql("""create extension citext; create collation loose (provider = icu, locale = 'und-u-ks-level1', deterministic = false);
        create table orders (tenant text, number int, code citext, price numeric, city text, primary key (tenant, number));
        create table lines (tenant varchar, "Order :" bigint, item int, primary key (tenant, "Order :", item));
        create table items (tenant text, id int, name text, primary key (tenant, id));
        create table codes (code citext primary key, n int); create table prices (price numeric primary key, n int);
        create table cities (city text collate loose primary key, n int);
        insert into orders values ('a:', 1, 'X', 1.0, 'Köln'), ('a:', 2, 'y', 2, 'Bonn'), ('b', 1, 'x', 1, 'KOLN');
        create view t as select o.tenant, number, codes.n + prices.n + cities.n as n, (select max(name) from items i, lines l
            where i.tenant = o.tenant and l.tenant = o.tenant and "Order :" = number and i.id = item) item
        from orders o left join codes using (code) left join prices using (price) left join cities on cities.city = o.city""")
    sync.store("--table=t")
    sync.current().count()
    sync.sql("insert into codes values ('x', 1); insert into lines values ('a:', 1, 7); insert into prices values (1.00, 10)")
    sync.current().count()
    sync.sql("insert into cities values ('koln', 100)")
    assert sync.current().count("n = 111") == 2
    sync.db["t"].upsert([{"key": r"a\::2", "mark": True}])
    sync.sql("insert into items values ('a:', 7, 'seven')")
    assert [record.key for record in sync.current().scan(filter='item = "seven" or mark = true')] == [r"a\::1", r"a\::2"]


def test_views_that_cannot_be_followed_are_refused_with_the_reason(any_sync):
    any_sync.sql(f"""{SHOP} create materialized view frozen as table brands;
        create function reads(int) returns bigint immutable language plpgsql as 'begin return (select count(*) from tags); end';
        create function calls(int) returns bigint immutable language sql return reads($1);
        create function years(timestamptz) returns text immutable language sql as 'select age($1)::text';
        create table events (product_id int) partition by list (product_id); alter table events replica identity full;
        create function undeclared(int) returns int language sql as 'select $1'""")
    for select, reason in {
        "id, now() from products": "the function now()",
        "id, current_date from products": "the current time",
        "id, 'now'::text::date from products": "the time 'now'",
        "id, calls(id) from products": "the function reads(integer)",
        "id, years('2020-01-01') from products": "the function years",
        "id, (select count(*) from events where product_id = id) from products": "the updates of a new partition would fail",
        "id, undeclared(id) from products": "not IMMUTABLE",
        "id, rank() over (order by title) from products": "such as a rank",
        "id, count(*) over (partition by brand_id) from products": "such as a rank",
        "id from products order by title limit 5": "LIMIT",
        "distinct on (brand_id) id from products": "DISTINCT ON",
        "id, (select avg(stars) from reviews) from products": "all rows of public.reviews",
        "id, brand_id in (select id from brands) from products": "write EXISTS or NOT EXISTS",
        "p.id, name from products p join brands b on b.id < brand_id": "all rows of public.brands",
        "p.id, name from products p left join (table brands limit 2) b on b.id = brand_id": "all rows of public.brands",
        "id, (select count(*) from tags t left join product_tags on t.id = tag_id and product_id = p.id) from products p": "of public.tags",
        "id from (with recursive r as (select 1 n union select n from r) select id from products, r) p": "a recursive query",
        "p.id, name from products p join frozen b on b.id = brand_id": "public.frozen is not a table",
        "id + 1 id from products": "pass --key",
        "p.id, name from products p join brands b on b.id = brand_id::numeric": "without a cast",
        "b.id, title from brands b join products on b.id = brand_id": '3 rows of public.t have "id" = ',
        "r.id, name from reviews r full join brands b on b.id = r.id": 'have "id" = NULL',
    }.items():
        any_sync.sql(f"drop view if exists t; create view t as select {select}")
        assert reason in any_sync.command(any_sync.url, "--table=t", succeeds=False), select
    assert not any_sync.db.collections() and not any_sync.sql("select from pg_publication")


def test_missing_indexes_and_rights_are_reported_before_the_copy(sync):
    role = sync.url.rpartition("/")[2]
    sync.sql(f"{SHOP} {BRANDED} create role {role} login replication; grant select on t to public")
    assert """GRANT SELECT ("brand_id") ON public.products""" in sync.command(sync.url.replace("postgres@", f"{role}@"), "--table=t", succeeds=False)
    assert "warning: without further indexes" in sync.command(sync.url, "--table=t", "--store", "--collection=small")
    sync.sql("insert into products select generate_series(100, 40000)")
    assert sync.store("--table=t", "--where=id < 100").strip() == 'CREATE INDEX ON public.products ("brand_id");'


def test_repeated_key_and_failing_subquery_reject_only_their_documents(sync):
    sync.sql(f"""{SHOP} delete from reviews where id = 2; delete from product_tags where tag_id = 1;
        create view t as select p.id, stars, (select tag_id from product_tags where product_id = p.id)
        from products p left join reviews on product_id = p.id""")
    sync.store("--table=t", "--key=id")
    sync.assert_equal()
    sync.sql("insert into reviews values (8, 2, 1); insert into product_tags values (3, 1)")
    sync.assert_equal("(select * from t where id not in (2, 3))")
    rejected = sync.table_status()["rejected"]
    assert "several rows" in rejected["2"] and "more than one row" in rejected["3"]
    sync.sql("delete from reviews where id = 8; delete from product_tags where tag_id = 1")
    sync.assert_equal()


def test_view_has_the_distances_and_the_fields_of_its_tables(sync):
    sync.sql(f"""{SHOP} alter table products add v vector(2) default '[1,2]'; create index on products using hnsw (v vector_l2_ops);
        create index on brands using gin (to_tsvector('english', name));
        create view t as select p.id, v v2, name brand from products p join brands b on b.id = brand_id""")
    sync.store("--table=t")
    sync.apply("update brands set name = 'running shoes' where id = 1")
    assert len(sync.db["t"].search(text="run")) == 3
    assert sync.db["t"].search([4, 6], limit=1)[0].score == -5


def test_position_waits_for_a_document_that_has_left_its_lookup(embedding_sync):
    endpoint, sync = embedding_sync
    sync.sql("delete from products where id in (8, 12); insert into brands values (5, 1, 'not yet embedded')")
    sync.store("--table=t", "--embed=name", "--model=m")
    sync.assert_equal()
    endpoint.fault = "slow"
    calls = endpoint.requests
    with psycopg.connect(sync.url) as connection:
        connection.execute("lock table products; update products set brand_id = 5 where id = 4")
        sync.sql("update brands set name = 'renamed' where id = 1")
        position = present_position(sync)
        wait_until(lambda: sync.status()["lag_ms"] > 300, "the lookup for the brand waits")
    wait_until(lambda: endpoint.requests > calls, "the product is being written")
    lag_ms = sync.status()["lag_ms"]
    wait_until(lambda: sync.status()["lag_ms"] != lag_ms, "the runner has reported again")
    status = sync.status()
    assert sync.db["t"].get([4])[0].payload["name"] == "brand1"
    assert status["tables"][0]["position"] < position and status["position"] < position
    endpoint.fault = None
    sync.assert_equal()


def test_change_of_many_documents_lets_others_pass_and_survives_a_kill(sync):
    # The reread of the brand waits at one product. A view can call the immutable functions of an extension.
    sync.sql(f"""{SHOP} insert into products select generate_series(100, 3000), 1; alter table products add v vector(1);
        create function pause(int) returns int immutable language plpgsql
        as 'begin if $1 = 2900 then perform pg_advisory_xact_lock_shared(1); end if; return 0; end';
        alter extension vector add function pause;
        create view t as select p.id, title, name, v, pause(p.id) from products p left join brands b on b.id = brand_id""")
    sync.start()
    sync.assert_equal()
    verified_ms = sync.table_status()["verified_ms"]
    sync.await_save()
    with psycopg.connect(sync.url, autocommit=True) as connection:
        connection.execute("select pg_advisory_lock(1)")
        sync.sql("update brands set name = 'renamed' where id = 1")
        position = present_position(sync)
        wait_until(lambda: sync.db["t"].count('name = "renamed"') >= 2000, "the first batches are written")
        sync.sql("update products set title = 'passed' where id = 1; update brands set name = 'passed' where id = 3")
        wait_until(lambda: sync.db["t"].count('title = "passed" or name = "passed"') == 4, "the other changes arrive")
        assert sync.status()["tables"][0]["position"] < position and sync.status()["position"] < position
        sync.kill()
    sync.start()
    sync.assert_equal()
    assert sync.table_status()["verified_ms"] == verified_ms


def test_stored_rows_of_a_large_change_do_not_overwrite_later_ones(embedding_sync):
    endpoint, sync = embedding_sync
    sync.sql("""insert into products select generate_series(100, 400), 1;
        create or replace view t as select p.id, title, name, 1 / (length(name) + p.id - 304) n from products p join brands b on b.id = brand_id
        where name <> 'hidden' or p.id % 2 = 0; delete from products where id = 298""")
    sync.store("--table=t", "--embed=name", "--model=m")
    sync.assert_equal()
    endpoint.fault = "slow"
    calls = endpoint.requests
    sync.sql("update brands set name = 'renamed a' where id = 1; delete from products where id = 295")
    wait_until(lambda: endpoint.requests > calls, "the first batch is being written")
    sync.sql("update products set title = 'later' where id % 9 = 0; delete from products where id % 7 = 0")
    wait_until(lambda: sync.status()["lag_ms"] > 300, "the later changes wait for that batch")
    endpoint.fault = None
    sync.apply("update brands set name = 'hidden' where id = 1")
    sync.sql("update brands set name = 'four' where id = 1")
    sync.assert_equal("(select * from t where id <> 300)")
    assert "division by zero" in sync.table_status()["rejected"]["300"]


def test_new_index_that_selects_another_link_loses_no_change(sync):
    sync.sql("""create table p (id int primary key, x int, y int); create table a (x int primary key, z int);
        create table b (id int primary key, y int, z int, body text); alter table b replica identity full;
        insert into p values (1, 2, 3); insert into a values (2, 4); insert into b values (5, 3, 4, 'old');
        create view t as select p.id, body from p join a using (x) join b on b.y = p.y and b.z = a.z""")
    sync.store("--table=t", "--key=id")
    sync.apply("create unique index on a (z)")
    sync.sql("alter table a rename to gone; alter view t rename to u")
    sync.await_error("does not exist")
    sync.sql("alter table gone rename to a; alter view u rename to t")
    sync.apply("update b set body = 'new'")


def test_identity_that_the_command_suggests_keeps_the_keys_of_its_table(sync):
    sync.sql(f"""{SHOP} alter table reviews add twice int generated always as (2 * stars) virtual;
        create view t as select id, (select avg(twice) from reviews where product_id = p.id) from products p""")
    sync.store("--table=reviews", "--name=t")
    advice = sync.command(sync.url, "--table=t", "--store", succeeds=False)
    sync.sql(advice.partition("\n")[2])
    assert "note: the column 'avg' is a computed numeric" in sync.command(sync.url, "--table=t", "--store")
    sync.apply("update reviews set product_id = 3 where id = 1")
    sync.assert_equal("reviews", "reviews")
    # PostgreSQL refuses the updates of a published table whose identity contains a virtual column.
    sync.sql("alter table reviews replica identity full")
    wait_until(lambda: not sync.sql("select from pg_publication_tables where tablename = 'reviews'"), "it leaves the publication")
    sync.sql("update reviews set stars = 1")


def test_publishing_causes_no_deadlock_with_a_migration(sync):
    sync.sql(SHOP + BRANDED)
    with psycopg.connect(sync.url) as connection:
        connection.execute("create index on brands (name)")
        sync.spawn()
        wait_until(lambda: sync.sql("select from pg_locks where not granted and waitstart < now() - interval '1.2 s'"), "it waits")
        connection.execute("create index on products (title)")
    wait_until(sync.status, "the sync runs")
    sync.assert_equal()


@pytest.mark.parametrize("kind", ["keyword", "text"])
def test_unchanged_vectors_are_not_written_again(sync, kind):
    def status():
        return sync.server.call("collections/get", {"name": "t"})["status"]

    def written_bytes():
        logged = re.search(r'flotilla_log{figure="bytes"} (.*)', requests.get(f"{sync.server.url}/metrics").text)
        present = status()
        return float(logged[1]) + present["disk_bytes"] + present["history_bytes"] + 2048 * present["growing_records"]

    sync.sql(f"""{SHOP} insert into products select generate_series(100, 3000), 1; alter table products add v vector(512);
        update products set v = array(select sin(id * k) from generate_series(1, 512) k);
        create view t as select p.id, v, name, case name when 'dotted' then 1 end "a.b" from products p join brands b on b.id = brand_id""")
    sync.store("--table=t", f"--field=name:{kind}")
    sync.assert_equal()
    wait_until(lambda: status()["growing_records"] + status()["unindexed_vectors"] == 0, "the copy is indexed")
    before = written_bytes()
    sync.apply("update brands set name = 'renamed' where id = 1", "update brands set name = null where id = 1")
    assert written_bytes() - before < 2900 * 2048 / 4
    sync.apply("update brands set name = 'dotted' where id = 2", "update products set v = null, brand_id = 3 where id = 100")


def test_view_follows_into_16_partitions_of_a_cluster(postgres):
    with postgres.database() as url, started_cluster() as cluster, Sync(url, cluster.routers[0]) as sync:
        sync.sql(f"""{SHOP} insert into products select generate_series(100, 3000), 1; alter table products add v vector(2) default '[1,2]';
            create view t as select p.id, v, name from products p join brands b on b.id = brand_id""")
        sync.db.create_collection("t", partitions=16)
        sync.store("--table=t")
        sync.apply(
            "delete from products where id % 3 = 0; update brands set name = 'renamed' where id = 1",
            "delete from brands where id = 1",
            "insert into brands values (1, 1, 'again')",
        )


def test_unchanged_text_of_a_document_is_not_embedded_again(embedding_sync):
    endpoint, sync = embedding_sync
    sync.sql("insert into products select id, 1, 'product' || id from generate_series(100, 300) id")
    sync.store("--table=t", "--embed=title", "--model=m")
    sync.assert_equal()
    endpoint.texts.clear()
    sync.apply(
        "update brands set name = 'renamed'",
        "update products set id = 50 where id = 1",
        "update products set title = 'new' where id = 2",
    )
    assert endpoint.texts == [("m", "new")]


@pytest.mark.parametrize(
    "definition",
    [
        "view t as select id, title, rank() over (order by title) from products",
        "materialized view t as select id, title from products; create unique index on t (id)",
    ],
)
def test_poll_writes_only_the_differences(sync, definition):
    sync.sql(f"{SHOP} create {definition}")
    sync.store("--table=t", "--every=1s")
    before = sync.versions()
    changes = "update products set title = 'z' where id = 9; delete from products where id = 8; insert into products values (20)"
    sync.apply(changes + "; refresh materialized view t" * definition.startswith("materialized"))
    assert {key for key, _ in before.items() ^ sync.versions().items()} == {8, 9, 20}
    assert "12 rows, 0 different" in sync.command("verify", "t")
    assert not sync.sql("select from pg_publication union select from pg_replication_slots")


def test_poll_needs_no_key_no_primary_and_no_logical_replication():
    with (
        Postgres(options="-F -c wal_level=replica") as primary,
        Postgres(options="-F -c wal_level=replica", primary=primary) as standby,
        single_server() as server,
        Sync(primary.url(), server) as sync,
    ):
        sync.sql("create table t as select id, 'a' body from generate_series(1, 2500) id")
        wait_until(lambda: standby.execute("select from pg_class where relname = 't'"), "the standby has the table")
        assert "--every" in sync.command(standby.url(), "--table=t", "--key=id", succeeds=False)
        assert "Pass --key" in sync.command(standby.url(), "--table=t", "--every=1s", succeeds=False)
        sync.command(standby.url(), "--table=t", "--key=id", "--every=1s", "--store")
        sync.apply("delete from t where id % 3 = 0; update t set body = 'b' where id % 5 = 0", "alter table t add n int default 1")
        sync.sql("insert into t values (1), (null); update t set body = repeat('x', 13000000) where id = 2")
        sync.assert_equal("(select * from t where id > 2)")
        rejected = sync.table_status()["rejected"]
        assert "several rows" in rejected["1"] and rejected.keys() == {"", "1"}
        assert "warning" not in sync.command("remove", "t")


def test_poll_evaluates_its_view_once_for_any_number_of_differences(sync):
    # The keys of the collection need several passes, because together they exceed 16 MiB.
    sync.sql("""create table u as select n from generate_series(1, 24000) n;
        create function noted() returns int language plpgsql as $$begin raise log 'evaluated in %', current_database(); return 1; end$$;
        create view t as select n || repeat('-', 1000) id, (select noted()) from u""")
    sync.store("--table=t", "--key=id", "--every=1d")
    wait_until(lambda: sync.table_status()["phase"] == "following", "the first poll has ended")
    sync.sql("delete from u where n % 10 > 0; insert into u values (0)")
    sync.command("verify", "t", "--repair")
    assert sync.db["t"].count() == 2401
    [(log,)] = sync.sql("select pg_read_file('server.log')")
    # The check of the key, two polls and two verifications.
    assert log.count(f"evaluated in {sync.url.rpartition('/')[2]}\n") == 5


def test_poll_needs_only_the_right_to_read_its_view(sync):
    role = sync.url.rpartition("/")[2]
    sync.sql(f"""create schema private; create table private.u (id int primary key); insert into private.u values (1);
        create view t as table private.u; create role {role} login; grant select on t to {role}""")
    sync.command(sync.url.replace("postgres@", f"{role}@"), "--table=t", "--key=id", "--every=1s", "--store")
    sync.apply("insert into private.u values (2)")


def test_sync_that_only_polls_gives_up_its_slot(sync):
    sync.sql(SHOP + BRANDED)
    sync.store("--table=t")
    sync.apply("delete from brands where id = 1")
    sync.store("--table=t", "--every=1s")
    sync.apply("delete from brands where id = 2")
    assert not sync.sql("select from pg_publication union select from pg_replication_slots")
    sync.store("--table=t")
    sync.apply("delete from brands where id = 3")
