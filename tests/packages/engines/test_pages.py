"""Runs the pages with examples for Ray and Spark."""

import pytest
from test_tutorials import check_examples, examples_of


@pytest.mark.parametrize("page", ["tutorials/ray.md", "tables.md"])
def test_page_prints_documented_output(page, tmp_path):
    check_examples(examples_of(f"docs/src/{page}"), tmp_path)
