"""Runs the Python blocks of a page as one program, and compares its output with the text blocks."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("page", ["docs/src/python.md", "docs/src/neighbors.md", "client/python/README.md"])
def test_examples_print_the_shown_output(page, tmp_path):
    # This section needs a local model. tests/packages/test_tutorials.py runs it.
    text = re.sub(r"(?ms)^## Search by meaning.*?(?=^## )", "", (ROOT / page).read_text("utf-8"))

    def blocks(language):
        return "".join(re.findall(rf"^```{language}\n(.*?)^```$", text, re.M | re.S))

    command = [sys.executable, "-Xutf8", "-Werror", "-c", blocks("python")]
    assert subprocess.check_output(command, cwd=tmp_path, encoding="utf-8", timeout=120) == blocks("text")
