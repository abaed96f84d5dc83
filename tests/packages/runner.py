"""Controls the programs in `runners/`, each of which calls one client.

A runner reads one step on each line, `{"call": "service/method", "with": REQUEST}`, and prints one line,
`{"returns": RESULT}` or `{"fails": ERROR}`. The call `connect` replaces its client.
"""

import json
import os
import select
import subprocess
import sys
from pathlib import Path

from servers import ROOT, TIMEOUT_S

FOLDER = Path(__file__).with_name("runners")
CLIENTS = {
    "rust": [ROOT / os.environ.get("FLOTILLA_EXAMPLES", "target/debug/examples") / "case_runner"],
    "python": [sys.executable, FOLDER / "python.py"],
    "asyncio": [sys.executable, FOLDER / "python.py", "--async"],
    "typescript": ["node", FOLDER / "typescript.mjs"],
}
DEFAULT_OPTIONS = {
    "replicas": [],
    "read_preference": "balanced",
    "timeout_ms": 50_000,
    "try_timeout_ms": 20_000,
}


class Runner:
    """Starts its process on first use, and again after a failure."""

    def __init__(self, client, node_project):
        self.client = client
        self._environment = os.environ | {"FLOTILLA_NODE_PROJECT": str(node_project)}
        self._process = None

    def connect(self, **options):
        self.call("connect", DEFAULT_OPTIONS | options)

    def call(self, method, request):
        """Returns the result of a call that must succeed."""
        outcome = self.outcome(method, request)
        assert "returns" in outcome, f"{self.client}: {method}: {outcome}"
        return outcome["returns"]

    def outcome(self, method, request):
        if self._process is None:
            self._process = subprocess.Popen(
                CLIENTS[self.client],
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                encoding="utf-8",
            )
        print(json.dumps({"call": method, "with": request}), file=self._process.stdin, flush=True)
        readable, _, _ = select.select([self._process.stdout], [], [], TIMEOUT_S)
        line = self._process.stdout.readline() if readable else ""
        if not line:
            self.close()
            raise AssertionError(f"{self.client}: the runner has ended or hangs in {method}")
        return json.loads(line)

    def close(self):
        if self._process is not None:
            self._process.kill()
            self._process.communicate()
            self._process = None
