"""Sends each request of the hostile benchmark once, and checks statuses, memory, the log and the neighbour's responses, but no times.

A debug build also panics if a request computes for too long on a thread of the runtime.
"""

import subprocess
import sys

import pytest
from conftest import BINARY, ROOT
from suite import IS_LONG


@pytest.mark.parametrize("options", ["--seed=2", "--small --cluster --keys"] if IS_LONG else ["--small"])
def test_hostile_requests_harm_nobody(options):
    command = [sys.executable, ROOT / "benches/scripts/hostile", "--bin", BINARY, "--check", "--seconds=1", *options.split()]
    subprocess.run(command, check=True, timeout=1800)
