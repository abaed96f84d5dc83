"""Starts real servers and clusters in temporary folders."""

import os
import signal
import subprocess
import tempfile
import time
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import requests
from suite import free_port

ROOT = Path(__file__).resolve().parents[2]
BINARY = Path(os.environ.get("FLOTILLA_BIN", ROOT / "target/debug/flotilla"))
TIMEOUT_S = 90


def wait_until(condition, description):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timeout while waiting until {description}"
        time.sleep(0.02)


class Server:
    """A process of `flotilla up`, `node` or `router`. It runs within a `with` block."""

    def __init__(self, arguments, settings=None, api_key=None):
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.url = f"http://{self.address}"
        self._command = [BINARY, *arguments, f"--port={self.port}"]
        self._settings = settings or {}
        self._headers = {"authorization": f"Bearer {api_key}"} if api_key else {}

    def __enter__(self):
        self._folder = tempfile.TemporaryDirectory(prefix="flotilla-packages-")
        self._log = Path(self._folder.name, "server.log")
        self.start()
        return self

    def __exit__(self, *_):
        self.kill()
        log = self._log.read_text()
        self._folder.cleanup()
        assert "panicked" not in log, log

    def start(self):
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                self._command,
                cwd=self._folder.name,
                env=self._settings,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    @property
    def pid(self):
        return self._process.pid

    def kill(self, number=signal.SIGKILL):
        self._process.send_signal(number)
        self._process.wait()

    def is_ready(self):
        assert self._process.poll() is None, f"the server has ended:\n{self._log.read_text()}"
        try:
            return requests.get(f"{self.url}/readyz", timeout=TIMEOUT_S).ok
        except requests.ConnectionError:
            return False

    def call(self, method, request=None):
        """Calls `service/method` without any of the clients under test."""
        url = f"{self.url}/v1/{method}"
        response = requests.post(url, json=request or {}, headers=self._headers, timeout=TIMEOUT_S)
        assert response.ok, f"{method}: {response.text}"
        return response.json()


@contextmanager
def single_server(settings=None, api_key=None):
    with Server(["up", "--data=data"], settings, api_key) as server:
        wait_until(server.is_ready, "the server is ready")
        yield server


def run_javascript(server, node_project, collection, code):
    """Runs code in which `flotilla` is the npm package and `items` the collection. Returns its output."""
    start = f"import * as flotilla from 'flotilla-db'; const items = flotilla.connect('{server.url}').collection('{collection}');"
    options = {"cwd": node_project, "text": True, "timeout": TIMEOUT_S}
    return subprocess.check_output(["node", "--input-type=module"], input=start + code, **options)


@dataclass
class Cluster:
    nodes: list[Server]
    routers: list[Server]


@contextmanager
def started_cluster(settings=None):
    """Runs three nodes and two routers."""
    peer_ports = [free_port() for _ in range(3)]
    with ExitStack() as stack:
        nodes = []
        for port in peer_ports:
            arguments = ["node", "--data=data", f"--peer-port={port}"]
            arguments += [f"--seed=127.0.0.1:{other}" for other in peer_ports if other != port]
            if not nodes:
                arguments.append("--bootstrap")
            nodes.append(stack.enter_context(Server(arguments, settings)))
        wait_until(lambda: all(node.is_ready() for node in nodes), "the nodes are ready")
        arguments = ["router", *(f"--node={node.address}" for node in nodes)]
        routers = [stack.enter_context(Server(arguments, settings)) for _ in range(2)]
        wait_until(lambda: all(router.is_ready() for router in routers), "the routers are ready")
        wait_until(
            lambda: len(routers[0].call("cluster/describe")["placement"]["meta"]) == len(nodes),
            "all nodes vote in the meta group",
        )
        yield Cluster(nodes, routers)
