"""Runs each test of javascript_client.mjs with Node.js."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().with_name("javascript_client.mjs")
PACKAGES = SCRIPT.parents[2] / "target/clients/javascript/node_modules"


@pytest.mark.parametrize("name", re.findall(r'^test\("(.+?)"', SCRIPT.read_text(), re.M))
def test_javascript_client(server, tmp_path, name):
    # Node.js only finds packages next to the script or above it.
    script = shutil.copy(SCRIPT, tmp_path)
    (tmp_path / "node_modules").symlink_to(PACKAGES)
    command = ["node", "--test-reporter=tap", f"--test-name-pattern=^{name}$", script]
    result = subprocess.run(command, env={**os.environ, "FLOTILLA_URL": server.url}, capture_output=True, text=True, timeout=60)
    if result.returncode != 0 or "\n# pass 1\n" not in result.stdout:
        pytest.fail(result.stdout + result.stderr, pytrace=False)
    # The client prints a warning if it cannot read the server's version, or if the version is incompatible.
    assert "version" not in result.stderr.lower()
