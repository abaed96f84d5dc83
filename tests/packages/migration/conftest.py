"""Flotilla and PostgreSQL in temporary folders. The other sources run within the process."""

import os
import shutil
import signal
import subprocess
import tempfile

import psycopg
import pytest

import flotilla_db


def pytest_configure():
    # By default, SIGTERM ends Python without the teardown of fixtures.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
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
        # PostgreSQL does not run as root.
        user = "nobody" if os.geteuid() == 0 else None
        if user:
            shutil.chown(folder, user)

        def run(*command):
            subprocess.run([*command, "-D", folder], user=user, cwd=folder, check=True, timeout=120)

        os.environ.update(PGHOST=folder, PGUSER="postgres", PGDATABASE="postgres")
        run("initdb", "--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")
        run("pg_ctl", "start", "--log=server.log", f"--options=-F -h '' -k {folder}")
        try:
            with psycopg.connect() as connection:
                connection.execute("create extension vector")
            yield
        finally:
            run("pg_ctl", "stop", "--mode=immediate")
