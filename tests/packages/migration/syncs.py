"""Real servers of PostgreSQL, and the commands of a sync with an independent comparison."""

import itertools
import json
import os
import shutil
import subprocess
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import numpy
import psycopg
from suite import free_port

import flotilla_db
from servers import BINARY, TIMEOUT_S, wait_until

DEBIAN_PROGRAMS = "/usr/lib/postgresql/15/bin"
# PostgreSQL does not run as root. In a user namespace, it has another id and can still read its installation.
PREFIX = ["unshare", "--map-user=65534"] if os.geteuid() == 0 else []
# A text that PostgreSQL stores outside its row, and therefore omits from an update.
LONG_TEXT = "(select string_agg(md5(id::text || n), ' ') from generate_series(1, 200) n)"


class Postgres:
    """Runs within a `with` block. With a `primary`, it is a standby of that server."""

    def __init__(self, programs=None, options="-F", primary=None):
        self.programs = programs
        self.options = options
        self.primary = primary
        self.port = free_port()
        self._numbers = itertools.count()

    def __enter__(self):
        self.folder = tempfile.mkdtemp()
        if self.primary:
            self.run("pg_basebackup", "-R", "--no-sync", "--checkpoint=fast", f"--dbname={self.primary.url()}")
            Path(self.folder, f".s.PGSQL.{self.primary.port}.lock").unlink()
        else:
            self.run("initdb", "--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")
        self.start()
        return self

    def __exit__(self, *_):
        self.crash()
        shutil.rmtree(self.folder)

    def run(self, program, *arguments):
        command = [*PREFIX, shutil.which(program, path=self.programs), *arguments, "-D", self.folder]
        subprocess.run(command, cwd=self.folder, check=True, timeout=TIMEOUT_S, stdout=subprocess.DEVNULL)

    def start(self):
        options = f"-h 127.0.0.1 -p {self.port} -k {self.folder} -c wal_level=logical {self.options}"
        self.run("pg_ctl", "start", "--log=server.log", f"--options={options}")

    def crash(self):
        if Path(self.folder, "postmaster.pid").exists():
            self.run("pg_ctl", "stop", "--mode=immediate")

    def url(self, database="postgres"):
        return f"postgres://postgres@127.0.0.1:{self.port}/{database}"

    def execute(self, sql):
        return execute(self.url(), sql)

    def configure(self, name, value):
        self.execute(f"alter system set {name} = '{value}'")
        self.execute("select pg_reload_conf()")
        wait_until(lambda: self.execute(f"show {name}") == [(value,)], "the setting applies")

    @contextmanager
    def database(self, options=""):
        name = f"test{next(self._numbers)}"
        self.execute(f"create database {name} {options}")
        if not self.programs:
            execute(self.url(name), "create extension vector")
        yield self.url(name)
        wait_until(lambda: not self.execute("select from pg_replication_slots where active"), "the slots are free")
        self.execute(f"drop database {name} with (force)")


def execute(url, sql):
    with psycopg.connect(url, autocommit=True, client_encoding="utf8") as connection:
        cursor = connection.execute(sql)
        while cursor.nextset():
            pass
        return cursor.fetchall() if cursor.description is not None else None


class Sync:
    """The sync `t`. Ends its commands at the end of a `with` block."""

    def __init__(self, url, server):
        self.url = url
        self.server = server
        self.db = flotilla_db.connect(server.url, timeout=TIMEOUT_S)
        self.environment = {"FLOTILLA_URL": server.url}
        self.runners = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()
        self.db.close()

    def sql(self, sql):
        return execute(self.url, sql)

    def command(self, *arguments, succeeds=True):
        """Returns the output of `flotilla sync`, followed by its messages."""
        options = {"env": self.environment, "text": True, "capture_output": True, "timeout": TIMEOUT_S}
        result = subprocess.run([BINARY, "sync", *arguments], **options)
        assert result.returncode == (0 if succeeds else 1), result.stdout + result.stderr
        return result.stdout + result.stderr

    def spawn(self, *arguments):
        self.runners.append(subprocess.Popen([BINARY, "sync", self.url, "--table=t", *arguments], env=self.environment))
        return self.runners[-1]

    def start(self, *arguments):
        runner = self.spawn(*arguments)
        wait_until(lambda: runner.poll() or self.status().get("runner") == f"process {runner.pid}", "the sync runs")
        assert runner.poll() is None
        return runner

    def kill(self):
        while self.runners:
            with self.runners.pop() as runner:
                runner.kill()

    def status(self):
        return next((sync.get("status") or {} for sync in self.db.syncs()), {})

    def table_status(self, name="t"):
        tables = json.loads(self.command("status", "--output=json"))["syncs"][0]["tables"]
        return next(table for table in tables if table["collection"] == name)

    def store(self, *arguments):
        """Runs the statements that the command prints until it accepts the tables. Returns them."""
        command = [BINARY, "sync", self.url, "--store", *arguments]
        statements = []
        while (result := subprocess.run(command, env=self.environment, text=True, capture_output=True, timeout=TIMEOUT_S)).returncode:
            sql = result.stderr.partition(" Run:\n")[2]
            assert sql and sql not in statements, result.stderr
            self.sql(sql)
            statements.append(sql)
        return "".join(statements)

    def versions(self, name="t"):
        return {record.key: record.version for record in self.current(name).scan()}

    def await_save(self):
        """Waits until the cluster has stored the present status."""
        [(position,)] = self.sql("select pg_logical_emit_message(true, 'test', '')")
        confirmed = f"select from pg_replication_slots where database = current_database() and confirmed_flush_lsn > '{position}'"
        wait_until(lambda: self.sql(confirmed), "the slot advances")

    def await_error(self, text):
        wait_until(lambda: text in self.status().get("error", ""), f"the error contains {text}")

    def current(self, name="t"):
        """Returns a collection that waits for all commits so far."""
        [(position,)] = self.sql("select pg_logical_emit_message(true, 'test', '')")
        return self.db.with_options(postgres_lsn=position)[name]

    def assert_equal(self, rows="t", name="t"):
        """Compares with PostgreSQL's own JSON. The key is `id`, and the names of vectors start with `v`."""
        expected = {row["id"]: row for (row,) in self.sql(f"select to_json(r) from {rows} r")}
        records = {record.key: record for record in self.current(name).scan(with_vectors=True)}
        assert records.keys() == expected.keys()
        for key, row in expected.items():
            vectors = {column: row.pop(column) for column in list(row) if column.startswith("v")}
            assert records[key].payload == row
            assert records[key].vectors.keys() - {"default"} == {column for column in vectors if vectors[column]}
            for column in filter(vectors.get, vectors):
                assert numpy.allclose(records[key].vectors[column], json.loads(vectors[column]), rtol=1e-6), key

    def apply(self, *statements, rows="t"):
        """Compares before the statements, so that no first copy hides a fault, and after each of them."""
        self.assert_equal(rows)
        for statement in statements:
            print(statement)
            self.sql(statement)
            self.assert_equal(rows)


@contextmanager
def repeated(*steps):
    """Repeats each step on its own thread, about 30 times per second."""
    stop = threading.Event()

    def repeat(step):
        while not stop.wait(0.03):
            step()

    with ThreadPoolExecutor() as threads:
        results = [threads.submit(repeat, step) for step in steps]
        try:
            yield
        finally:
            stop.set()
    for result in results:
        result.result()
