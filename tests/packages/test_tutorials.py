"""Runs the Python tutorials and the first example of the README, and compares their output with the pages."""

import os
import re
import subprocess
import sys

import pytest
from servers import ROOT

EXAMPLE = re.compile(r"^```python\n(.*?)^```\n(?:(?:(?!```).)*^```text\n(.*?)^```$)?", re.M | re.S)
SEPARATOR = "-- end of the example"


def examples_of(page):
    """Returns each Python block, with the next block if that is text."""
    examples = EXAMPLE.findall((ROOT / page).read_text("utf-8"))
    assert any(output for _, output in examples)
    return examples


def check_examples(examples, folder):
    """Runs the examples as one script with the bundled program. A first line such as `# name.py` marks a module."""
    script = ""
    expected = ""
    for code, output in examples:
        if module := re.match(r"# (\w+\.py)\n", code):
            (folder / module[1]).write_text(code, "utf-8")
        else:
            script += f"{code}print({SEPARATOR!r})\n"
            expected += f"{output}{SEPARATOR}\n"
    (folder / "main.py").write_text(script, "utf-8")
    environment = {name: value for name, value in os.environ.items() if name != "FLOTILLA_BIN"}
    command = [sys.executable, "main.py"]
    assert subprocess.check_output(command, cwd=folder, env=environment, text=True, timeout=300) == expected


@pytest.mark.parametrize("name", ["documents", "inventory"])
def test_tutorial_prints_documented_output(name, tmp_path):
    check_examples(examples_of(f"docs/src/tutorials/{name}.md"), tmp_path)


def test_readme_example_prints_documented_output(tmp_path):
    check_examples(examples_of("README.md")[:1], tmp_path)
