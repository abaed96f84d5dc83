"""Generates schemas and views, changes all their tables, and kills both sides. PostgreSQL's own result is the model."""

import collections
import itertools
import os
import random
import time
from contextlib import suppress

import psycopg
from suite import IS_LONG

from servers import wait_until
from syncs import repeated

VALUES = 12
# The types of a schema's columns, and the SQL that converts a number to them. The types of one line can be joined.
TYPES = [
    (["int", "bigint", "smallint"], "{}"),
    (["text", "varchar"], "'k:''' || {}"),
    (["uuid"], "md5({}::text)::uuid"),
    (["numeric"], "{} + 0.5"),
]


class Schema:
    """Each table and each generated relation has a unique `id`, two columns `a` and `b` to join, and a text `body`."""

    def __init__(self, rng, name):
        self.rng = rng
        self.name = name
        self.types, self.value_form = rng.choice(TYPES)
        self.tables = [f"{name}.t{n}" for n in range(rng.randint(2, 5))]
        self.numbers = itertools.count()
        self.statements = [f"create schema {name}"]
        for table in self.tables:
            id_type, a_type, b_type = rng.choices(self.types, k=3)
            definition = f"create table {table} (unused int, b {b_type}, id {id_type} primary key, a {a_type}, body text)"
            if rng.random() < 0.2:
                definition += " partition by hash (id)"
                for n in range(2):
                    definition += f"; create table {table}_{n} partition of {table} for values with (modulus 2, remainder {n})"
            self.statements += [definition, *(self.insert(rng, table) for _ in range(VALUES))]
        self.views = [self.view(self.relation(rng.randint(2, 3)), f"{name}_{n}") for n in range(3)]

    def value(self, rng, is_nullable=False):
        return "null" if is_nullable and rng.random() < 0.1 else self.value_form.format(rng.randrange(VALUES))

    def insert(self, rng, table):
        values = f"{self.value(rng)}, {self.value(rng, True)}, {self.value(rng, True)}, {rng.randrange(99)}"
        return f"insert into {table} (id, a, b, body) values ({values}) on conflict do nothing"

    def write(self, rng):
        table = rng.choice(self.tables)
        rows = f"where {rng.choice(['id', 'id', 'a'])} = {self.value(rng)}"
        return rng.choice(
            [
                *[self.insert(rng, table)] * 3,
                f"update {table} set body = {rng.randrange(99)} {rows}",
                f"update {table} set {rng.choice('ab')} = {self.value(rng, True)} {rows}",
                f"update {table} set id = {self.value(rng)} where id = {self.value(rng)}",
                f"update {table} set unused = {rng.randrange(99)} {rows}",
                f"delete from {table} {rows}",
            ]
        )

    def view(self, relation, name):
        self.statements.append(f"create view {self.name}.{name} as select id, a, b, body from {relation} x")
        return f"{self.name}.{name}"

    def relation(self, depth):
        rng = self.rng
        if depth == 0:
            return rng.choice(self.tables)
        left, right, third = self.relation(depth - 1), self.relation(rng.randrange(depth)), rng.choice(self.tables)
        x, y, z = (f"{letter}{next(self.numbers)}" for letter in "xyz")
        xa, ya, za = (f"{alias}.{rng.choice(['id', 'a', 'b'])}" for alias in (x, y, z))
        own = f"{x}.id, {x}.a, {x}.b"
        kept = f"select {own}, {x}.body from {left} {x}"
        joined = f"select {x}.id, {x}.a, {rng.choice([x, y])}.b, concat({x}.body, '/', {y}.body) body"
        latest = f"select max({z}.id) from {third} {z} where {za} = {xa}"
        if self.types == ["uuid"]:
            latest = f"select {z}.id from {third} {z} where {za} = {xa} order by 1 desc limit 1"
        listed = f"string_agg(concat({y}.id, {y}.body), ',' order by {y}.id, {y}.body)"

        def with_subquery(subquery):
            return f"select {own}, concat({x}.body, ({subquery})) body from {left} {x}"

        selects = [
            f"{joined} from {left} {x} {rng.choice(['', 'left'])} join {right} {y} on {y}.id = {xa}",
            f"{joined} from {right} {y} right join {left} {x} on {xa} = {y}.id and {y}.body < '7'",
            f"{joined} from {left} {x} full join {right} {y} on {y}.id = {xa} where {x}.id is not null",
            f"{joined} from {left} {x}, {right} {y} where {xa} = {y}.id",
            f"{joined} from {left} {x} left join {right} {y} using (id)",
            f"select {own}, concat({x}.body, {y}.body) body from {left} {x}"
            f" left join (select distinct on (a) * from {right} r order by a, id) {y} on {y}.a = {xa}",
            f"select {own}, concat({x}.body, {y}.body) body from {left} {x} left join lateral"
            f" (select body from {right} {y} where {ya} = {xa} order by id limit 1) {y} on true",
            f"select {own}, {listed} body from {left} {x} left join {right} {y} on {ya} = {xa} group by 1, 2, 3",
            f"with w as (select {ya} k, {listed} body from {right} {y} group by 1)"
            f" select {own}, concat({x}.body, w.body) body from {left} {x} left join w on k = {xa}",
            f"select {ya} id, {ya} a, {ya} b, {listed} body from {left} {y} where {ya} is not null group by 1",
            with_subquery(f"select json_agg({y} order by id) from {right} {y} where {ya} = {xa}"),
            with_subquery(f"select array_agg({y}.body order by {y}.body) from {third} {z} join {right} {y} on {ya} = {z}.b where {z}.a = {xa}"),
            with_subquery(f"select {listed} from {right} {y} where {ya} in (select {z}.b from {third} {z} where {z}.a = {xa})"),
            with_subquery(f"select {listed} from {right} {y} where exists (select from {third} {z} where {z}.a = {xa} and {ya} = {z}.b)"),
            with_subquery(f"select {listed} from {right} {y} where {ya} = (select {za} from {third} {z} where {z}.id = {xa})"),
            f"select {own}, concat({x}.body, {y}.body) body from {left} {x} left join {right} {y} on {y}.id = ({latest})",
            with_subquery(f"select max(n) from (select a, rank() over (partition by a order by body) n from {right} r) r where r.a = {xa}"),
            with_subquery(f"select count(*) from (select body from {right} {y} where {ya} = {xa} union select body from {third} {z} where {za} = {xa}) u"),
            f"{kept} where {x}.body < '3' or {xa} in (select {ya} from {right} {y})",
            f"{kept} where {rng.choice(['', 'not'])} exists (select from {right} {y} where {ya} = {xa} and {y}.body < '5')",
        ]
        relation = f"({rng.choice(selects)})"
        return self.view(relation, f"inner{next(self.numbers)}") if rng.random() < 0.3 else relation


def assert_equal(sync, view):
    expected = {str(key): row for key, row in sync.sql(f"select id::text, to_json(r) from {view} r")}
    assert {str(record.key): record.payload for record in sync.current(view.partition(".")[2]).scan()} == expected, view


def test_random_views_equal_their_collections_despite_kills(own_postgres):
    postgres, sync = own_postgres
    seconds = int(os.environ.get("FLOTILLA_TEST_SYNC_SECONDS", 120 if IS_LONG else 0))
    seed = int(os.environ.get("FLOTILLA_TEST_SEED", seconds))
    rng = random.Random(seed)
    write_rng = random.Random(seed + 1)
    counts = collections.Counter()

    def write():
        statements = [f"set local synchronous_commit = {write_rng.choice(['on', 'off'])}"]
        statements += [schema.write(write_rng) for _ in range(write_rng.randint(1, 3))]
        with suppress(psycopg.OperationalError, psycopg.errors.UniqueViolation):
            sync.sql(f"begin; {'; '.join(statements)}; commit")
            counts["transactions"] += 1

    def await_writes():
        goal = counts["transactions"] + write_rng.randint(1, 20 if seconds else 5)
        wait_until(lambda: counts["transactions"] >= goal, "further transactions commit")

    def start_server():
        sync.server.start()
        wait_until(sync.server.is_ready, "the server is ready")

    def compare():
        for view in schema.views:
            assert_equal(sync, view)
        return [table["verified_ms"] for table in sync.status()["tables"]]

    faults = {
        "none": [],
        "server": [sync.server.kill, start_server],
        "connections": [lambda: sync.sql("select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'flotilla'")],
        "postgres": [lambda: (postgres.crash(), postgres.start())],
    }
    end = time.monotonic() + seconds
    while not counts or time.monotonic() < end:
        schema = Schema(rng, f"s{counts['schemas']}")
        print(*(statement for statement in schema.statements if not statement.startswith("insert")), sep=";\n")
        sync.sql(";".join(schema.statements))
        sync.store("--name=t", "--key=id", *(f"--table={view}" for view in schema.views))
        with repeated(write):
            await_writes()
        for name in rng.sample(list(faults), len(faults)):
            # Later changes of the same documents would hide a lost one.
            for _ in range(20 if seconds else 5):
                write()
                verified = compare()
            if name in ("server", "connections"):
                sync.await_save()
            with repeated(write, write):
                await_writes()
                for step in faults[name]:
                    step()
                    await_writes()
            # Only a crash of PostgreSQL, which can lose commits, needs a comparison.
            assert compare() == verified or name == "postgres", "a repair can have hidden a difference"
            counts[name] += 1
        assert sync.command("verify", "t").count(" 0 different, 0 rejected") == len(schema.views)
        sync.command("remove", "t")
        for view in schema.views:
            sync.db.delete_collection(view.partition(".")[2])
        sync.sql(f"drop schema {schema.name} cascade")
        counts["schemas"] += 1
    print(dict(counts))
