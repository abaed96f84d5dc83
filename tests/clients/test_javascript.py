"""Runs the tests of the scripts javascript_*.mjs with Node.js."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

FOLDER = Path(__file__).resolve().parent
PACKAGES = FOLDER.parents[1] / "target/tools/javascript/node_modules"


@pytest.mark.parametrize("script", sorted(FOLDER.glob("javascript_*.mjs")), ids=lambda script: script.stem)
def test_javascript_client(server, tmp_path, script):
    count = len(re.findall(r"^test\(", script.read_text(), re.M))
    # Node.js only finds packages next to the script or above it.
    script = shutil.copy(script, tmp_path)
    (tmp_path / "node_modules").symlink_to(PACKAGES)
    command = ["node", "--test-reporter=tap", script]
    result = subprocess.run(command, env={**os.environ, "FLOTILLA_URL": server.url}, capture_output=True, text=True, timeout=120)
    if result.returncode != 0 or f"\n# pass {count}\n" not in result.stdout:
        pytest.fail(result.stdout + result.stderr, pytrace=False)
    # The client prints a warning if it cannot read the server's version, or if the version is incompatible.
    assert "version" not in result.stderr.lower()
