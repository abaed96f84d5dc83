"""Measures `flotilla sync` with a view of five tables: the delay of a change beside that of a single table, and a large change.

  FLOTILLA_BIN=FLOTILLA python postgres_views.py [--products 100000] [--seconds 30] [--parts delay,rename] [--forms subqueries,groups]

The delay lasts from a commit until a filtered read finds its change: with the position of the commit, or by repeating the read. pgbench
commits 500 transactions per second meanwhile, to all five tables. The single table contains the rows of the view. The large change renames
a brand with all products but 1,000, and another connection changes these 1,000. Requires PostgreSQL with pgvector in PATH, and the packages
of tests/packages/migration.
"""
import argparse
import itertools
import json
import random
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import psycopg
from postgres_sync import SETTINGS, cpu_s
from servers import single_server
from syncs import Postgres, Sync

BRANDS = 2000
TAGS = 5000
TABLES = """
    create table brands (id int primary key, name text);
    create table products (id int primary key, brand_id int, title text, price int, description text);
    create table tags (id int primary key, name text);
    create table product_tags (product_id int, tag_id int, primary key (product_id, tag_id));
    create table reviews (id serial primary key, product_id int, stars int, body text);
    alter table reviews replica identity full;
    select setseed(0);
    insert into brands select id, 'brand' || id from generate_series(1, {brands}) id;
    insert into tags select id, 'tag' || id from generate_series(1, {tags}) id;
    insert into products select id, {brand}, 'product' || id, id % 500, repeat(md5(id::text), 5) from generate_series(1, {products}) id;
    insert into product_tags select distinct id, 1 + floor(random() * {tags}) from products, generate_series(1, 3);
    insert into reviews (product_id, stars, body) select 1 + floor(random() * {products}), n % 5, md5(n::text) from generate_series(1, 2 * {products}) n;
    create index on products (brand_id); create index on product_tags (tag_id); create index on reviews (product_id);"""
REVIEWS = "json_agg(json_build_object('stars', stars, 'body', body) order by id)"
VIEWS = {
    "subqueries": f"""select p.id, title, price, description, b.name brand,
            (select array_agg(name order by name) from product_tags join tags on id = tag_id where product_id = p.id) tags,
            (select {REVIEWS} from reviews where product_id = p.id) reviews
        from products p join brands b on b.id = brand_id""",
    "groups": f"""select p.id, title, price, description, b.name brand, tags, reviews from products p join brands b on b.id = brand_id
        left join (select product_id, array_agg(name order by name) tags from product_tags join tags on id = tag_id group by 1) t on t.product_id = p.id
        left join (select product_id, {REVIEWS} reviews from reviews group by 1) r on r.product_id = p.id""",
    "join": "select p.id, title, price, description, b.name brand from products p join brands b on b.id = brand_id",
}
# The weights in per cent, and the statements. A brand has 50 products, and a tag 60.
LOAD = [
    (50, "update products set price = :n where id = :id"),
    (30, "insert into reviews (product_id, stars, body) values (:id, :n % 5, md5(:n::text))"),
    (18, f"insert into product_tags values (:id, 1 + :n % {TAGS}) on conflict do nothing"),
    (1, f"update brands set name = 'brand' || :n where id = 1 + :id % {BRANDS // 2}"),
    (1, f"update tags set name = 'tag' || :n where id = 1 + :id % {TAGS // 2}"),
]
# The statement for a number, and the filter that finds its effect. The load renames only the other brands and tags.
PROBES = [
    ("update products set title = 'probe{0}' where id = {0}", 'title = "probe{0}"'),
    (f"update brands set name = 'probe{{0}}' where id = {BRANDS} - {{0}} % {BRANDS // 2}", 'brand = "probe{0}"'),
    (f"update tags set name = 'probe{{0}}' where id = {TAGS} - {{0}} % {TAGS // 2}", 'tags = "probe{0}"'),
    ("insert into reviews (product_id, stars, body) values ({0}, 1, 'probe{0}')", 'reviews.body = "probe{0}"'),
]
FIELDS = [f"--field={path}:keyword" for path in ["title", "brand", "tags", "reviews.body"]]


@contextmanager
def started_sync(options, brand, definition, fields=FIELDS):
    with Postgres(options=SETTINGS) as source, single_server() as server, Sync(source.url(), server) as sync:
        sync.sql(TABLES.format(brands=BRANDS, tags=TAGS, products=options.products, brand=brand) + definition)
        sync.sql("vacuum analyze")
        runner = sync.start(*fields)
        assert sync.current().count() == options.products
        # The server indexes the copy.
        time.sleep(10)
        yield source, sync, runner


def percentiles(times_ms):
    return dict(zip(["p50_ms", "p99_ms"], np.percentile(times_ms, [50, 99]).round(1)), probes=len(times_ms))


def probe(sync, connection, statement, condition, uses_position):
    """Returns the delay in milliseconds."""
    connection.execute(statement)
    committed_s = time.monotonic()
    if uses_position:
        assert sync.db.with_options(postgres_lsn=connection.execute("select pg_current_wal_lsn()").fetchone()[0])["t"].count(condition)
    while not uses_position and not sync.db["t"].count(condition):
        time.sleep(0.001)
    return 1000 * (time.monotonic() - committed_s)


def delay(options, form):
    is_table = form == "table"
    definition = f"create table t as {VIEWS['subqueries']}; alter table t add primary key (id)" if is_table else f"create view t as {VIEWS[form]}"
    load = [(100, LOAD[0][1].replace("products", "t"))] if is_table else LOAD
    probes = [(PROBES[0][0].replace("products", "t"), PROBES[0][1])] if is_table else PROBES
    numbers = itertools.count(1)
    with started_sync(options, f"1 + id % {BRANDS}", definition) as (source, sync, _), psycopg.connect(sync.url, autocommit=True) as connection:
        command = ["pgbench", "-n", "-c8", "-R500", f"-T{options.seconds}", sync.url]
        for index, (weight, statement) in enumerate(load):
            script = Path(source.folder, f"load{index}.sql")
            script.write_text(f"\\set id random(1, {options.products})\n\\set n random(1, 1000000)\n{statement};\n")
            command.append(f"-f{script}@{weight}")
        for uses_position in [True, False]:
            times_ms = []
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as pgbench:
                while pgbench.poll() is None:
                    number = next(numbers)
                    times_ms.append(probe(sync, connection, *(text.format(number) for text in probes[number % len(probes)]), uses_position))
                    time.sleep(0.001 * (number % 29))
                rate = round(float(pgbench.stdout.read().split("tps = ")[1].split()[0]))
            wait = "position" if uses_position else "repeated reads"
            print(json.dumps({"part": "delay", "form": form, "wait": wait, "tps": rate, **percentiles(times_ms)}), flush=True)
        print(sync.command("verify", "t").strip())


def resident_mb(pid, field):
    return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) // 1000


def rename(options, form):
    options = argparse.Namespace(products=options.products + 1000)
    with started_sync(options, "case when id <= 1000 then 2 else 1 end", f"create view t as {VIEWS[form]}", FIELDS[:2]) as (source, sync, runner):
        postmaster = Path(source.folder, "postmaster.pid").read_text().split()[0]
        reads_s = []
        with psycopg.connect(sync.url, autocommit=True, options="-c jit=off") as connection:
            for _ in range(5):
                before_s = cpu_s(postmaster)
                assert connection.execute("select * from t where brand = 'brand1'").rowcount == options.products - 1000
                reads_s.append(cpu_s(postmaster) - before_s)
            for round_number, has_probes in enumerate([False, False, False, True]):
                before_s = cpu_s(postmaster)
                started_s = time.monotonic()
                connection.execute(f"update brands set name = 'renamed{round_number}' where id = 1")
                times_ms = []
                while has_probes and sync.db["t"].count(f'brand = "renamed{round_number}"') < options.products - 1000:
                    times_ms.append(probe(sync, connection, *(text.format(len(times_ms) + 1) for text in PROBES[0]), False))
                    time.sleep(random.uniform(0, 0.03))
                assert sync.current().count(f'brand = "renamed{round_number}"') == options.products - 1000
                figures = {"wall_s": round(time.monotonic() - started_s, 2), "peak_mb": resident_mb(runner.pid, "VmHWM")}
                source_s = cpu_s(postmaster) - before_s
                costs = {"source_s": round(source_s, 2), "read_s": round(np.median(reads_s), 2), "ratio": round(source_s / np.median(reads_s), 2)}
                print(json.dumps({"part": "rename", "form": form, **figures, **(percentiles(times_ms) if has_probes else costs)}), flush=True)
        print(sync.command("verify", "t").strip())


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--products", type=int, default=100_000)
    parser.add_argument("--seconds", type=int, default=30)
    parser.add_argument("--parts", default="delay,rename")
    parser.add_argument("--forms", default="table,subqueries,groups,join")
    options = parser.parse_args()
    for part, form in itertools.product(options.parts.split(","), options.forms.split(",")):
        if (part, form) not in [("rename", "table"), ("delay", "join")]:
            {"delay": delay, "rename": rename}[part](options, form)


if __name__ == "__main__":
    main()
