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
    """Runs the examples as one script with the bundled program."""
    script = "".join(f"{code}print({SEPARATOR!r})\n" for code, _ in examples)
    expected = "".join(f"{output}{SEPARATOR}\n" for _, output in examples)
    (folder / "main.py").write_text(script, "utf-8")
    environment = {name: value for name, value in os.environ.items() if name != "FLOTILLA_BIN"}
    command = [sys.executable, "main.py"]
    assert subprocess.check_output(command, cwd=folder, env=environment, text=True, timeout=300) == expected


@pytest.mark.parametrize("name", ["documents", "inventory", "branches"])
def test_tutorial_prints_documented_output(name, tmp_path):
    check_examples(examples_of(f"docs/src/tutorials/{name}.md"), tmp_path)


def test_readme_example_prints_documented_output(tmp_path):
    files = examples_of("docs/src/tutorials/documents.md")[0]
    check_examples([files, examples_of("README.md")[0]], tmp_path)


def test_guide_example_with_model_prints_documented_output(tmp_path):
    check_examples([each for each in examples_of("docs/src/python.md") if "models=[" in each[0]], tmp_path)


def test_first_answer_needs_six_lines():
    code, _ = examples_of("docs/src/tutorials/documents.md")[1]
    assert code.startswith("import ") and "ingest" in code
    assert len([line for line in code.splitlines() if line]) <= 6
