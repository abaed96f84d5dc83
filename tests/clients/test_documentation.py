"""Runs the examples of the pages about Qdrant's API, and compares their output with the pages."""

import re
from pathlib import Path

import pytest

DOCS = Path(__file__).resolve().parents[2] / "docs/src"
URL = "http://127.0.0.1:6333"


@pytest.mark.parametrize(
    ("page", "title"),
    [
        ("qdrant.md", "LangChain"),
        ("qdrant.md", "LlamaIndex"),
        ("qdrant.md", "Snapshots"),
        ("qdrant-compatibility.md", "Strict mode"),
        ("qdrant.md", "The query `text`"),
        ("qdrant.md", "The model `Qdrant/bm25`"),
    ],
)
def test_example_prints_documented_output(server, capsys, page, title):
    section = (DOCS / page).read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]
    (program,), (expected,) = (re.findall(rf"^```{kind}\n(.*?)^```$", section, re.M | re.S) for kind in ("python", "text"))
    assert URL in program
    variables = {"__name__": "__main__"}
    exec(compile(program.replace(URL, server.url), f"example for {title}", "exec"), variables)
    if "store" in variables:
        variables["store"].client.delete_collection(variables["store"].collection_name)
    for name in re.findall(r'create_collection\("(\w+)"', program):
        variables["client"].delete_collection(name)
    assert capsys.readouterr().out == expected
