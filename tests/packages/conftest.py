"""Fixtures and settings for all tests of the installed packages."""

import os
import signal
from pathlib import Path

import pytest

from runner import CLIENTS, Runner
from servers import ROOT, single_server


def pytest_addoption(parser):
    parser.addoption("--long", action="store_true", help="also run the slow tests")
    parser.addoption("--local-models", help="change between real models: a JSON list of two entries of models.local")
    parser.addoption("--seed", type=int, default=1, help="seed of the requests that schemathesis generates")


def pytest_configure():
    # By default, SIGTERM ends Python without the teardown of fixtures.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def pytest_runtest_setup(item):
    if item.get_closest_marker("long") and not item.config.getoption("--long"):
        pytest.skip("runs only with --long")


@pytest.fixture(scope="module")
def server():
    """An empty server without keys."""
    with single_server() as started:
        yield started


@pytest.fixture(scope="session")
def node_project():
    """A folder with the installed npm package."""
    return Path(os.environ.get("FLOTILLA_NODE_PROJECT", ROOT / "target/packages/javascript"))


@pytest.fixture(scope="session")
def runners(node_project):
    """The runner of each client, by name."""
    by_name = {client: Runner(client, node_project) for client in CLIENTS}
    yield by_name
    for runner in by_name.values():
        runner.close()
