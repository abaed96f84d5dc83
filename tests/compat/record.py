#!/usr/bin/env python3
"""Records the files and the responses of one version: `record.py PROGRAM FOLDER`. See README.md."""

import contextlib
import hashlib
import http.client
import http.server
import json
import os
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from pathlib import Path

import scenario

TIMEOUT_SECONDS = 120


class ModelEndpoint(http.server.BaseHTTPRequestHandler):
    """Returns the same vectors as tests/process/feature_pairs/endpoint.rs."""

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        digests = [hashlib.sha256((request["model"] + text).encode()).digest() for text in request["input"]]
        data = [{"index": n, "embedding": [byte + 1 for byte in digest[:4]]} for n, digest in enumerate(digests)]
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"data": data}).encode())

    def log_message(self, *_):
        pass


def part(value, pointer):
    for step in pointer.split("/")[1:]:
        value = value[int(step) if isinstance(value, list) else step]
    return value


class Server:
    """Runs the program in `folder`, and writes recorded calls to `output`."""

    def __init__(self, program, folder, output):
        self.program = program
        self.folder = folder
        self.output = output
        self.process = None
        self.address = None
        self.calls = None
        # Apply to all later starts.
        self.settings = {}
        self.models = http.server.ThreadingHTTPServer(("127.0.0.1", 0), ModelEndpoint)
        threading.Thread(target=self.models.serve_forever, daemon=True).start()

    def command(self, line):
        return subprocess.check_output([self.program, *line.split()], cwd=self.folder, text=True)

    def start(self, **settings):
        endpoint = {"url": f"http://127.0.0.1:{self.models.server_port}", "dims": 4}
        settings = {
            "hub_enabled": "true",
            "security_api_keys_file": "keys.json",
            "models_endpoints": json.dumps({"model-0": endpoint, "model-1": endpoint}),
            "log_lanes": 2,
            "log_segment_bytes": 1 << 18,
            # Keeps the deleted records in the segments, and the entries in the log.
            "storage_reclaim_seconds": 1_000_000,
            **self.settings,
            **settings,
        }
        environment = {f"FLOTILLA_{name.upper()}": str(value) for name, value in settings.items()}
        self.process = subprocess.Popen([self.program, "up", "--data", "data", "--port", "0"], cwd=self.folder,
                                        env={**environment, "RUST_LOG": "warn"}, stdout=subprocess.PIPE, text=True)
        self.address = self.process.stdout.readline().split("http://")[1].split(",")[0]

    def stop(self):
        self.process.terminate()
        assert self.process.wait() == 0

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def send(self, request, body, caller="operator", headers=None):
        """Returns the connection without waiting for the response."""
        key = (self.folder / f"{caller}.key").read_text().strip()
        headers = {"content-type": "application/json", "authorization": f"Bearer {key}", **(headers or {})}
        connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS)
        connection.request(*request.split(), json.dumps(body, sort_keys=True) + "\n", headers)
        return connection

    def call(self, request, body, parts="", caller="operator", status=200):
        """`parts` contains the JSON pointers into the response that tests compare, separated by spaces."""
        request = request if " " in request else f"POST /v1/{request}"
        with contextlib.closing(self.send(request, body, caller)) as connection:
            response = connection.getresponse()
            result = json.load(response)
        assert response.status == status, (request, result)
        if self.calls and parts:
            expected = {pointer: part(result, pointer) for pointer in parts.split()}
            call = {"request": request, "caller": caller, "body": body, "status": status, "expected": expected}
            print(json.dumps(call, ensure_ascii=False, sort_keys=True, separators=(",", ":")), file=self.calls)
        return result

    def metric(self, name):
        with contextlib.closing(self.send("GET /metrics", {})) as connection:
            lines = connection.getresponse().read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(name))

    def knows_counters(self):
        return "--increment" in self.command("patch --help")

    @contextlib.contextmanager
    def recording(self, name):
        with open(self.output / f"{name}.jsonl", "w", encoding="utf-8") as self.calls:
            yield
        self.calls = None

    def wait(self, condition):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            assert time.monotonic() < deadline, "timeout"
            time.sleep(0.1)

    def archive(self):
        with tarfile.open(self.output / "files.tar.xz", "w:xz", preset=7) as archive:
            for name in sorted(os.listdir(self.folder)):
                archive.add(self.folder / name, name)


def main():
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    program, output = (Path(argument).resolve() for argument in sys.argv[1:])
    output.mkdir()
    with tempfile.TemporaryDirectory() as folder:
        server = Server(program, Path(folder), output)
        try:
            scenario.run(server)
        finally:
            server.kill()


if __name__ == "__main__":
    main()
