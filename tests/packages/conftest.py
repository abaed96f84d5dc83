"""Fixtures and settings for all tests of the installed packages."""

import os
from pathlib import Path

import pytest

from runner import CLIENTS, Runner
from servers import single_server


def pytest_addoption(parser):
    parser.addoption("--local-models", help="change between real models: a JSON list of two entries of models.local")
    parser.addoption("--seed", type=int, default=1, help="seed of the requests that schemathesis generates")


@pytest.fixture(scope="module")
def server():
    """An empty server without keys."""
    with single_server() as started:
        yield started


@pytest.fixture(scope="session")
def node_project():
    """A folder with the installed npm package."""
    return Path(os.environ["FLOTILLA_NODE_PROJECT"])


@pytest.fixture(scope="session")
def runners(node_project):
    """The runner of each client, by name."""
    by_name = {client: Runner(client, node_project) for client in CLIENTS}
    yield by_name
    for runner in by_name.values():
        runner.close()
