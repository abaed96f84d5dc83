"""Runs the program of each platform, as a command or as a server."""

import json
import os
import re
import signal
import socket
import subprocess
import tempfile
import time
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path
from weakref import WeakSet

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
BUILDS = Path(os.environ["CARGO_TARGET_DIR"])
TIMEOUT_S = 300


def wait_until(condition, description):
    """Returns the first true result of the condition."""
    start = time.monotonic()
    while not (result := condition()):
        elapsed_s = time.monotonic() - start
        assert elapsed_s < TIMEOUT_S, f"timeout while waiting until {description}"
        # Frequent requests would slow down an emulated server.
        time.sleep(min(0.02 + elapsed_s / 10, 1))
    return result


def environment(settings=None):
    """Returns the variables of a process. The setting `log_lanes` becomes FLOTILLA_LOG_LANES."""
    inherited = {name: text for name, text in os.environ.items() if not re.match("FLOTILLA_|RUST_LOG", name)}
    # In an emulator, slow requests are no reason for a warning.
    settings = {"log_slow_ms": 0, "gpu_device": "none"} | (settings or {})
    return inherited | {f"FLOTILLA_{name.upper()}": str(value) for name, value in settings.items()}


@dataclass(frozen=True)
class Platform:
    name: str
    command: tuple

    def argument(self, value):
        if self is WINDOWS and isinstance(value, Path) and value.is_absolute():
            return "Z:" + str(value).replace("/", "\\")
        return str(value)

    def start(self, *arguments, settings=None):
        settings = {name: self.argument(value) for name, value in (settings or {}).items()}
        return Process([*self.command, *map(self.argument, arguments)], settings)

    def run(self, *arguments, settings=None):
        """Returns the output of a command, which must succeed."""
        with self.start(*arguments, settings=settings) as process:
            return process.finish()

    @contextmanager
    def serve(self, *arguments, settings=None):
        with self.start(*arguments, settings=settings) as process:
            yield Server(self, process, process.wait_for(r"ready on (http://[\d.:]+)[,\s]")[1])

    def up(self, data, **settings):
        return self.serve("up", "--port=0", "--data", data, settings=settings)


NATIVE = Platform("native", (os.environ["FLOTILLA_BIN"],))
ARM = Platform("arm", (HERE / "qemu", BUILDS / "aarch64-unknown-linux-gnu/ci/flotilla"))
WINDOWS = Platform("windows", (HERE / "wine", BUILDS / "x86_64-pc-windows-gnu/ci/flotilla.exe"))
ARM_VARIANTS = [
    # This CPU lacks the dot product instructions.
    Platform("arm_cortex_a53", ("env", "QEMU_CPU=cortex-a53", *ARM.command)),
    Platform("arm_16k_pages", ("env", "QEMU_PAGESIZE=16384", *ARM.command)),
    Platform("arm_64k_pages", ("env", "QEMU_PAGESIZE=65536", *ARM.command)),
]
OLD_X86 = [Platform(cpu, ("qemu-x86_64", "-cpu", cpu, *NATIVE.command)) for cpu in ("Nehalem", "qemu64")]


class Process(subprocess.Popen):
    """A process with pipes for its input and output. The end of its `with` block kills its process group."""

    def __init__(self, command, settings=None):
        self._log = tempfile.NamedTemporaryFile("a", prefix="flotilla-platforms-")
        self._output = b""
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": self._log}
        super().__init__(command, bufsize=0, env=environment(settings), start_new_session=True, **streams)
        os.set_blocking(self.stdout.fileno(), False)

    def __exit__(self, error_type, *details):
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        super().__exit__(error_type, *details)
        log = self.log()
        self._log.close()
        if error_type:
            print(*self.args, f"\n{log[-8000:]}")
        assert "panicked" not in log, log

    def log(self):
        return Path(self._log.name).read_text(errors="replace")

    def wait_for(self, pattern):
        """Returns the first match in the output."""

        def search():
            is_running = self.poll() is None
            self._output += self.stdout.read() or b""
            match = re.search(pattern, self._output.decode(errors="replace"))
            assert match or is_running, f"the process has ended with {self.returncode}: {self._output}"
            return match

        return wait_until(search, f"the process prints {pattern}")

    def finish(self, code=0):
        """Ends the input, and returns the output. Fails if a child keeps the pipe of the output open."""
        output = (self._output + self.communicate(timeout=TIMEOUT_S)[0]).decode()
        assert self.returncode == code, output + self.log()
        return output


class Overloaded(Exception):
    """The server has refused a request with the status 429."""


@dataclass
class Server:
    platform: Platform
    process: Process
    url: str
    api_key: str = ""
    sockets: WeakSet = field(default_factory=WeakSet)

    def disconnect(self):
        """Ends the requests that wait for a response."""
        for waiting in list(self.sockets):
            with suppress(OSError):
                waiting.shutdown(socket.SHUT_RDWR)

    def request(self, path, body=None):
        """Returns the status and the text of the response."""
        headers = {"content-type": "application/json"}
        if self.api_key:
            headers["authorization"] = f"Bearer {self.api_key}"
        with closing(HTTPConnection(self.url.removeprefix("http://"), timeout=TIMEOUT_S)) as connection:
            connection.request("POST" if body else "GET", path, body, headers)
            self.sockets.add(connection.sock)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def call(self, method, **request):
        status, text = self.request(f"/v1/{method}?timeout_ms={TIMEOUT_S * 1000}", json.dumps(request))
        if status == 429:
            raise Overloaded(f"{method}: {text}")
        assert status == 200, f"{method}: {text}"
        return json.loads(text)

    def run(self, *arguments):
        """Runs a command of the same platform with this server."""
        settings = {"api_key": self.api_key} if self.api_key else {}
        return self.platform.run(*arguments, "--to", self.url, settings=settings)

    def upsert(self, collection, records):
        return self.call("records/upsert", collection=collection, records=records)

    def records(self, collection):
        """Returns the payload and the vectors of each key."""
        options = {"limit": 10_000, "with_payload": True, "with_vectors": True}
        page = self.call("records/scan", collection=collection, **options)
        assert not page["next"]
        return {record["key"]: (record["payload"], record["vectors"]) for record in page["records"]}

    def status(self, collection):
        return self.call("collections/get", name=collection)["status"]

    def verify(self, collection):
        """Checks all files, and that the replicas are equal. Returns their digests."""
        report = self.call("cluster/verify", collection=collection, deep=True)
        assert report["divergent"] == 0, report
        assert not any(replica["error"] or replica["repairs"] for replica in report["replicas"]), report
        return report["replicas"]

    def stop(self):
        """Sends Ctrl-C. The server must end successfully, without any warning since its start."""
        self.process.send_signal(signal.SIGINT)
        self.process.finish()
        assert not re.findall(r".*\b(?:WARN|ERROR)\b.*", self.process.log())


def processes_of(folder):
    """Returns the Linux ids of the processes that have this temporary folder in their arguments."""
    ids = set()
    for file in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if folder.name.encode() in (file / "cmdline").read_bytes():
                ids.add(int(file.name))
    return ids
