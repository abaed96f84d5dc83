"""The processes under test, and the endpoint of their models. All of them end with the benchmark, even if it is killed."""

import asyncio
import contextlib
import ctypes
import dataclasses
import json
import multiprocessing
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from calls import ROOT, http, mcp, rest, to_json
from client import Client

sys.path.append(str(ROOT / "tests/harness"))
from suite import free_port  # noqa: E402

HEAP_MB = 512
SETUP_TIMEOUT_S = 60
FORK = multiprocessing.get_context("fork")


class ServerFailure(Exception):
    """The server has died, hangs, or has rejected a request that prepares an attack."""


def end_with_parent():
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG


@contextlib.contextmanager
def child(function, *arguments):
    """Runs a function in another process. Yields the pipe that receives its result."""

    def run():
        end_with_parent()
        sender.send(function(*arguments))

    receiver, sender = FORK.Pipe(duplex=False)
    process = FORK.Process(target=run)
    process.start()
    sender.close()
    try:
        yield receiver
    finally:
        process.kill()
        process.join()


class ModelProvider(ThreadingHTTPServer):
    """Embeds and reranks with a fixed delay, and counts the texts of the attacker."""

    request_queue_size = 256

    def __init__(self, delay_s):
        super().__init__(("127.0.0.1", 0), ModelHandler)
        self.delay_s = delay_s
        self.texts = FORK.Value("q")

    def handle_error(self, *_):
        pass  # The server has cancelled its request.


class ModelHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        indexes = range(len(request.get("input") or request["documents"]))
        if not request.get("query", "").startswith("neighbour"):
            with self.server.texts.get_lock():
                self.server.texts.value += len(indexes)
        time.sleep(self.server.delay_s)
        if "input" in request:
            body = to_json({"data": [{"index": index, "embedding": [1, index, 2, 3]} for index in indexes]})
        else:
            body = to_json({"results": [{"index": index, "relevance_score": 1 / (1 + index)} for index in indexes]})
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))


class Server:
    """A single server, or three nodes and a router, with keys for `hostile`, `neighbour` and `operator`."""

    def __init__(self, options, provider):
        self.binary = options.bin
        self.temporary = tempfile.TemporaryDirectory(prefix="flotilla-hostile-")
        self.folder = Path(self.temporary.name)
        self.processes = []
        self.collections = set()
        self.attacks = []
        self.keys = {name: self.create_key(name, not options.keys and name != "operator") for name in ["hostile", "neighbour", "operator"]}
        settings = {
            "MEMORY_MAX_HEAP_MB": HEAP_MB,
            "HUB_ENABLED": json.dumps(not options.keys),
            # The rate limit must not protect the neighbour.
            "HUB_TENANT_LIMITS_DEFAULT_MAX_REQUESTS_PER_MINUTE": 10**9,
            # A move of a leader would count as an election.
            "CLUSTER_AUTO_BALANCE": "false",
            "SECURITY_API_KEYS_FILE": self.folder / "keys.json",
            "MODELS_ENDPOINTS": json.dumps({"model": {"url": f"http://127.0.0.1:{provider.server_port}/v1"}}),
            "QDRANT_SNAPSHOTS_DIR": self.folder / "snapshots",
            "BACKUP_TO": self.folder / "backups",
            "BACKUP_INTERVAL_SECONDS": 0,
        }
        self.port = free_port()
        self.node_ports = [free_port() for _ in range(3)] if options.cluster else []
        self.commands = [["up", "--data=data", f"--port={self.port}"]]
        if options.cluster:
            settings["SECURITY_CLUSTER_KEY_FILE"] = key_file = self.folder / "cluster.key"
            key_file.touch(0o600)
            key_file.write_text(os.urandom(32).hex())
            peers = [free_port() for _ in self.node_ports]
            self.commands = [["node", f"--data={port}", f"--port={port}", f"--peer-port={peer}"] for port, peer in zip(self.node_ports, peers)]
            self.commands[0].append("--bootstrap")
            for command in self.commands[1:]:
                command.append(f"--seed=127.0.0.1:{peers[0]}")
            self.commands.append(["router", f"--port={self.port}", *(f"--node=127.0.0.1:{port}" for port in self.node_ports)])
        self.environment = {f"FLOTILLA_{name}": str(value) for name, value in settings.items()} | os.environ

    def create_key(self, name, has_tenant):
        command = [self.binary, "keys", "create", "--file=keys.json", f"--name={name}", "--grant=admin", *[f"--tenant={name}"] * has_tenant]
        return subprocess.run(command, cwd=self.folder, check=True, capture_output=True, text=True).stdout.strip()

    def start(self):
        with (self.folder / "log").open("a") as log:
            for command in self.commands:
                self.processes.append(
                    subprocess.Popen(
                        [self.binary, *command],
                        cwd=self.folder,
                        env=self.environment,
                        stdout=log,
                        stderr=log,
                        stdin=subprocess.DEVNULL,
                        preexec_fn=end_with_parent,
                    )
                )
        self.wait_until("start", lambda: len(self.ask("Cluster/Describe")["placement"]["meta"]) >= len(self.node_ports))

    def kill(self):
        for process in self.processes:
            process.kill()
        while self.processes:
            self.processes.pop().wait()

    def close(self):
        self.kill()
        self.temporary.cleanup()

    def check_processes(self):
        if any(process.poll() is not None for process in self.processes):
            self.check()

    def check(self):
        log = (self.folder / "log").read_text(errors="replace")
        if panic := re.search(r".*panicked.*\n?.*", log):
            raise ServerFailure(panic[0])
        for process in self.processes:
            if process.poll() is not None:
                raise ServerFailure(f"the server has died with the code {process.returncode}: {log[-500:]}")

    def wait_until(self, purpose, condition, timeout_s=SETUP_TIMEOUT_S):
        deadline = time.monotonic() + timeout_s
        while not (result := condition()):
            self.check()
            if time.monotonic() > deadline:
                raise ServerFailure(f"the server hangs: {purpose}")
            time.sleep(0.05)
        return result

    def send(self, call, caller="operator", port=None, timeout_s=SETUP_TIMEOUT_S):
        """Returns the body of the response. Retries temporary failures."""

        def attempt():
            response = asyncio.run(Client(port or self.port, self.keys[caller], "reconnect").send(call, timeout_s))
            return response.status not in ("closed", "left", "deadline", "unavailable", "exhausted") and response

        response = self.wait_until(call.route, attempt, timeout_s)
        if response.status not in ("ok", *call.allowed):
            raise ServerFailure(f"{call.route}: {response.status}: {response.body[:300]}")
        return response.body

    def ask(self, method, caller="operator", **message):
        return json.loads(self.send(http(method, message), caller))

    def tools(self):
        """Returns the names of the MCP tools, if the build has them."""
        body = self.send(dataclasses.replace(mcp("tools/list"), allowed=("unimplemented", "not_found")))
        return [tool["name"] for tool in json.loads(body)["result"]["tools"]] if b'"jsonrpc"' in body else []

    def memory_mb(self):
        """Returns the anonymous memory of the largest process."""
        statuses = "".join(Path(f"/proc/{process.pid}/status").read_text() for process in self.processes)
        return max(map(int, re.findall(r"RssAnon:\s*(\d+)", statuses)), default=0) / 1024

    def cpu_s(self):
        # The result of `clock_getcpuclockid` on Linux. Unlike `/proc`, this clock has nanoseconds.
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in self.processes)

    def terms(self):
        """Returns the highest Raft term of each group of a cluster."""
        pages = b"".join(self.send(rest("GET /metrics"), port=port) for port in self.node_ports)
        return dict(sorted((group, int(term)) for group, term in re.findall(rb'flotilla_raft_term{partition="(\w+)"} (\d+)', pages)))
