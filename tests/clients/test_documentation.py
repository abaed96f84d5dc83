"""Runs the examples of the page about LangChain and LlamaIndex, and compares their output with the page."""

import re
from pathlib import Path

import pytest

PAGE = Path(__file__).resolve().parents[2] / "docs/src/qdrant-frameworks.md"
URL = "http://127.0.0.1:6333"


@pytest.mark.parametrize("title", ["LangChain", "LlamaIndex"])
def test_example_prints_documented_output(server, capsys, title):
    section = PAGE.read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]
    (program,), (expected,) = (re.findall(rf"^```{kind}\n(.*?)^```$", section, re.M | re.S) for kind in ("python", "text"))
    assert URL in program
    variables = {"__name__": "__main__"}
    exec(compile(program.replace(URL, server.url), f"example for {title}", "exec"), variables)
    store = variables["store"]
    store.client.delete_collection(store.collection_name)
    assert capsys.readouterr().out == expected
