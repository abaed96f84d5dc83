"""Runs the steady load of client/examples/steady_load.rs, which also verifies the acknowledged writes."""

import contextlib
import json
import os
import re
import subprocess
import time
from pathlib import Path

from kubernetes.release import COLLECTION, until
from report import Skip
from tools import ROOT

WRITE_MS_MAX = 3000


def program():
    path = Path(os.environ.get("FLOTILLA_EXAMPLES", ROOT / "target/debug/examples")) / "steady_load"
    if not os.access(path, os.X_OK):
        raise Skip(f"{path} does not exist; run cargo build -p flotilla-client --examples, or set FLOTILLA_EXAMPLES")
    return path.resolve()


class Load:
    def __init__(self, process, log):
        self.process = process
        self.log = log
        self.lines = 0
        self.summary = None

    def set_searchers(self, count):
        """Sets the number of additional clients that search without a pause."""
        self.process.stdin.write(f"{count}\n")
        self.process.stdin.flush()
        self.lines += 1

    def search_rate(self, searchers, seconds=15):
        """Returns the searches per second of these clients, which continue afterwards."""
        self.set_searchers(searchers)
        time.sleep(seconds)
        self.set_searchers(searchers)
        rates = until(30, "the load prints its rate", lambda: re.findall(r"searches per second: (\d+)", self.log.read_text())[self.lines - 1:])
        return int(rates[0])

    def __str__(self):
        return ("{failed} of {calls} calls failed, {lost} of {records} acknowledged records lost, "
                "slowest write {write_ms_max} ms").format(**self.summary)


@contextlib.contextmanager
def steady_load(release, write_ms_max=None, writes_per_second=10):
    """Writes and reads during the block. Fails if a call fails, a record is lost, or a write is slower than `write_ms_max`."""
    log = release.folder / "load.log"
    with open(log, "w") as output, release.kubernetes.process(
            "env", f"FLOTILLA_API_KEY={release.key('admin')}", program(), release.url, COLLECTION, writes_per_second,
            stdin=subprocess.PIPE, stdout=output, stderr=output) as process:
        load = Load(process, log)
        try:
            yield load
            assert process.poll() is None, "the load has ended early"
            process.communicate(timeout=300)
        finally:
            lines = log.read_text().splitlines()
            calls = [line for line in lines if not line.startswith("{")]
            for line in calls[:: len(calls) // 20 + 1]:
                print(f"        load: {line}", flush=True)
    assert process.returncode == 0, f"the load exits with {process.returncode}"
    load.summary = summary = json.loads(lines[-1])
    assert summary["records"] > 0 and summary["failed"] == summary["lost"] == 0, str(load)
    assert summary["stale"] == 0, f"{summary['stale']} records were missing right after their write; {load}"
    release.records += summary["records"]
    release.verify()
    assert write_ms_max is None or summary["write_ms_max"] <= write_ms_max, f"a write took more than {write_ms_max} ms: {load}"
