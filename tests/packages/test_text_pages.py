"""Runs the commands of the pages about full-text search, and compares their output with the pages."""

import os
import re
import subprocess

import pytest
from servers import BINARY, ROOT, single_server

EXAMPLE = re.compile(r"^```sh\n(.*?)^```\n(?:\n```text\n(.*?)^```$)?", re.M | re.S)


def without_times(output):
    return re.sub(r"[\d.]+ ms", "", output)


@pytest.mark.parametrize("page", ["full-text", "text-analysis"])
def test_commands_print_documented_output(page, tmp_path):
    examples = EXAMPLE.findall((ROOT / f"docs/src/{page}.md").read_text("utf-8"))
    assert any(output for _, output in examples)
    with single_server() as server:
        environment = {"PATH": f"{BINARY.parent}:{os.environ['PATH']}", "FLOTILLA_URL": server.url}
        for script, expected in examples:
            command = ["sh", "-ec", f"exec 2>&1\n{script}"]
            result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, timeout=90)
            output = result.stdout.decode()
            if expected:
                assert without_times(output) == without_times(expected), script
            else:
                assert result.returncode == 0, script + output
