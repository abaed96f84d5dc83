"""Flotilla and PostgreSQL in temporary folders. The other sources run within the process."""

import os
import subprocess
import tempfile

import psycopg
import pytest

import flotilla_db


def pytest_configure():
    os.environ["ANONYMIZED_TELEMETRY"] = "False"


@pytest.fixture
def db(monkeypatch):
    """Opens the folder `data` in a new working folder."""
    with tempfile.TemporaryDirectory() as folder:
        monkeypatch.chdir(folder)
        with flotilla_db.open("data") as client:
            yield client


@pytest.fixture(scope="session", autouse=True)
def postgres():
    """`psycopg.connect()` reaches this server through a Unix socket."""
    with tempfile.TemporaryDirectory() as folder:
        # PostgreSQL does not run as root. In a user namespace, it has another id and can still read its installation.
        prefix = ["unshare", "--map-user=65534"] if os.geteuid() == 0 else []

        def run(*command):
            subprocess.run([*prefix, *command, "-D", folder], cwd=folder, check=True, timeout=120)

        os.environ.update(PGHOST=folder, PGUSER="postgres", PGDATABASE="postgres")
        run("initdb", "--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")
        run("pg_ctl", "start", "--log=server.log", f"--options=-F -h '' -k {folder}")
        try:
            with psycopg.connect() as connection:
                connection.execute("create extension vector")
            yield
        finally:
            run("pg_ctl", "stop", "--mode=immediate")
