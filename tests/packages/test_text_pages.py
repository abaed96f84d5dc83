"""Runs the commands of the page about full-text search, and compares their output with the page."""

import os
import re
import subprocess

from servers import BINARY, ROOT, single_server

EXAMPLE = re.compile(r"^```sh\n(.*?)^```\n(?:\n```text\n(.*?)^```$)?", re.M | re.S)


def without_times(output):
    return re.sub(r"[\d.]+ ms", "", output)


def test_commands_print_documented_output(tmp_path):
    examples = EXAMPLE.findall((ROOT / "docs/src/full-text.md").read_text("utf-8"))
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
