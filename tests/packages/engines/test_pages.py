"""Runs the pages with examples for Ray and Spark."""

import tempfile

import pytest
from test_tutorials import check_examples, examples_of


@pytest.mark.parametrize("page", ["tutorials/ray.md", "import-export.md"])
def test_page_prints_documented_output(page, tmp_path, monkeypatch):
    # The sockets of Ray need a shorter path than `tmp_path`.
    with tempfile.TemporaryDirectory() as folder:
        monkeypatch.setenv("RAY_TMPDIR", folder)
        check_examples(examples_of(f"docs/src/{page}"), tmp_path)
