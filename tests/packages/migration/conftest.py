"""Flotilla and PostgreSQL in temporary folders. The other sources run within the process."""

import os
import tempfile

import pytest

import flotilla_db
from servers import single_server
from suite import IS_LONG
from syncs import DEBIAN_PROGRAMS, Postgres, Sync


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
    with Postgres() as server:
        os.environ.update(PGHOST=server.folder, PGPORT=str(server.port), PGUSER="postgres", PGDATABASE="postgres")
        server.execute("create extension vector")
        yield server


@pytest.fixture(scope="session")
def postgres_15():
    """Has no pgvector."""
    with Postgres(DEBIAN_PROGRAMS) as server:
        yield server


@pytest.fixture
def sync(postgres):
    with postgres.database() as url, single_server() as server, Sync(url, server) as created:
        yield created


# Other tests use the oldest version in each run.
@pytest.fixture(params=["postgres", "postgres_15"] if IS_LONG else ["postgres"])
def any_sync(request):
    with request.getfixturevalue(request.param).database() as url, single_server() as server, Sync(url, server) as created:
        yield created


@pytest.fixture
def own_postgres():
    with Postgres() as postgres, single_server() as server, Sync(postgres.url(), server) as sync:
        yield postgres, sync
