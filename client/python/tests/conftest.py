"""One opened folder for all tests, with a collection for each test."""

import pytest

import flotilla_db


@pytest.fixture(scope="session")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("shared")


@pytest.fixture(scope="session")
def db(folder):
    with flotilla_db.open(folder) as client:
        yield client


@pytest.fixture
def create(db):
    names = []

    def create(**schema):
        names.append(f"c{len(names)}")
        return db.create_collection(names[-1], **schema)

    yield create
    for name in names:
        db.delete_collection(name, missing_ok=True)


@pytest.fixture
def items(create):
    return create(dims=2, distance="dot", fields={"n": "integer"})
