"""Starts one Flotilla server for each file, so that no test depends on the files that its worker has run before."""

import contextlib
import os
import subprocess
import tempfile
import time
import uuid
from dataclasses import dataclass
from pathlib import Path

import pytest
from qdrant_client import QdrantClient
from suite import IS_LONG, free_port

ROOT = Path(__file__).resolve().parents[2]
BINARY = os.environ.get("FLOTILLA_BIN", ROOT / "target/debug/flotilla")
START_TIMEOUT_S = 60
STOP_TIMEOUT_S = 10

# Switches off all telemetry. The packages read these variables when the tests import them.
os.environ.update(
    MEM0_TELEMETRY="False",
    HAYSTACK_TELEMETRY_ENABLED="False",
    LANGSMITH_TRACING="false",
    LANGCHAIN_TRACING_V2="false",
)


@dataclass(frozen=True)
class Server:
    """The address of a running server. REST and gRPC use the same port."""

    port: int

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"


def pytest_addoption(parser):
    parser.addoption("--in-process", action="store_true", help="test the frameworks with Qdrant's in-process client instead of Flotilla")


def pytest_collection_modifyitems(config, items):
    def is_selected(item):
        store = item.callspec.params.get("s3_server", "moto") if hasattr(item, "callspec") else "moto"
        if item.get_closest_marker("needs_server") and config.getoption("--in-process"):
            return False
        return IS_LONG or store == "moto" or item.get_closest_marker("every_store")

    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)


@pytest.fixture(scope="module")
def server():
    with running_server({}) as server:
        yield server


@contextlib.contextmanager
def running_server(environment, folder=None):
    """Runs a server with further environment variables. Its data and its log are in `folder`, or in a temporary one."""
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="flotilla-clients-") as temporary:
        folder = Path(folder or temporary)
        folder.mkdir(exist_ok=True)
        log = Path(folder, "server.log")
        command = [BINARY, "up", "--data", Path(folder, "data"), "--port", str(port)]
        with log.open("w") as output:
            process = subprocess.Popen(command, env=os.environ | environment, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT)
        try:
            wait_until_ready(process, log)
            yield Server(port)
            assert process.poll() is None, f"the server ended during the tests:\n{log.read_text()[-4000:]}"
        finally:
            stop(process)


@pytest.fixture(scope="module")
def connection(request):
    """The arguments that create a REST client for the tests of a framework."""
    if request.config.getoption("--in-process"):
        return {"location": ":memory:"}
    return {"url": request.getfixturevalue("server").url, "timeout": 60}


@pytest.fixture(scope="module")
def rest_client(connection):
    client = QdrantClient(**connection)
    yield client
    client.close()


@pytest.fixture
def collection_name(rest_client):
    """An unused name. The fixture deletes the collection with this name after the test."""
    name = f"test-{uuid.uuid4().hex}"
    yield name
    rest_client.delete_collection(name)


def wait_until_ready(process, log):
    deadline = time.monotonic() + START_TIMEOUT_S
    while "ready" not in log.read_text().replace(":", " ").split():
        if process.poll() is not None or time.monotonic() > deadline:
            pytest.fail(f"the server did not start:\n{log.read_text()}", pytrace=False)
        time.sleep(0.05)


def stop(process):
    process.terminate()
    try:
        process.wait(STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
