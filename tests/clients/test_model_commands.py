"""The commands that create, import, search and export derived vectors."""

import json
import os
import re
import shlex
import subprocess
import time

import pytest
from conftest import BINARY, ROOT, running_server
from model_endpoint import ModelEndpoint

ROWS = [{"id": 1, "body": "disk is full today"}, {"id": 2, "body": "disk"}, {"id": 3, "body": "slow login"}]


@pytest.fixture(scope="module")
def models():
    with ModelEndpoint() as endpoint:
        yield endpoint


@pytest.fixture(scope="module")
def url(models):
    with running_server(models.environment("small", "large", "ranker", dims=16, max_chars=100, retries=0)) as server:
        yield server.url


@pytest.fixture(autouse=True)
def shell(url, tmp_path, monkeypatch):
    (tmp_path / "flotilla").symlink_to(BINARY)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("FLOTILLA_URL", url)
    monkeypatch.chdir(tmp_path)
    write_rows(ROWS)


def write_rows(rows):
    with open("rows.jsonl", "w") as file:
        file.writelines(json.dumps(row) + "\n" for row in rows)


def run(line, status=0):
    result = subprocess.run(["flotilla", *shlex.split(line)], capture_output=True, text=True, timeout=60)
    assert result.returncode == status, result.stderr
    return result


def output(line):
    return json.loads(run(f"{line} --output json").stdout)


def create(name, options=""):
    return output(f"import --collection {name} --records rows.jsonl --key id --create --embed body --model small {options}")


def best(name, options):
    hit = output(f"search --collection {name} {options}")["hits"][0]
    return hit["key"], round(hit["score"], 2)


def test_documented_commands_succeed():
    section = (ROOT / "docs/src/embeddings.md").read_text().split("\n## On the command line\n")[1]
    blocks = re.findall(r"^```sh\n(.*?)^```", section, re.M | re.S)
    assert "Uploads fail" in subprocess.check_output(["sh", "-ec", "".join(blocks)], text=True, timeout=60)
    run("collections delete notes --yes")


def test_import_and_search():
    assert output("models")["models"][0] == {"name": "large", "provider": "endpoint"}
    assert "without_vector" not in create("found", "--datatype f16")
    assert best("found", "--near-text 'slow login'") == (3, 1)
    assert best("found", "--near-text 'disk is full' --rerank ranker") == (2, 1)
    assert best("found", "--key 1 --rerank ranker --rerank-query login --rerank-field body") == (3, 0.5)
    assert re.search(r"16 dims of f16.*\n +model +small\n.* body\n +embedded +3 records, 0 pending\n", run("collections describe found").stdout)
    again = run("import --collection found --records rows.jsonl --create --dry-run", status=1)
    assert "`found` already exists" in again.stderr


def test_mistakes_create_no_collection():
    start = "import --collection wrong --records rows.jsonl"
    assert "`body`" in run(f"{start} --create --embed boby --model small", status=1).stderr
    assert "small" in run(f"{start} --create --embed body --model other", status=1).stderr
    assert "requires --create" in run(f"{start} --embed body --model small", status=1).stderr
    assert "derived from body by small" in run(f"{start} --create --embed body --model small --dry-run").stdout
    run("collections describe wrong", status=1)


@pytest.mark.parametrize(("name", "options"), [("upsert", ""), ("merge", "--mode merge"), ("replace", "--replace true")])
def test_import_reports_cut_texts(name, options):
    run(f"collections create {name} --vector default:16 --embed body --model small")
    run(f"import --collection {name} --records rows.jsonl --key id")
    write_rows(row | {"body": "long " * 50} for row in ROWS)
    assert re.search("warning: .*small", run(f"import --collection {name} --records rows.jsonl --key id {options}").stderr)


def test_import_uses_small_batches_and_limits_its_warnings():
    run("collections create many --vector default:16 --embed body --model small")
    write_rows({"body": f"text {row} " * 50} for row in range(7 * 32))
    assert "first 5 of 7 warnings" in run("import --collection many --records rows.jsonl").stderr


@pytest.mark.parametrize("kind", ["jsonl", "parquet"])
def test_export_keeps_definition_and_vectors(kind, models):
    create(kind, "--query-prefix 'q: ' --passage-prefix 'p: '")
    run(f"export --collection {kind} --file all.{kind}")
    models.texts.clear()
    run(f"import --collection {kind}-copy --records all.{kind} --create")
    assert ("small", "p: disk") not in models.texts
    vectors = output(f"collections describe {kind}-copy")["vectors"]
    assert vectors == output(f"collections describe {kind}")["vectors"]
    assert vectors["default"]["embedding"]["query_prefix"] == "q: "
    assert best(f"{kind}-copy", "--near-text disk") == best(kind, "--near-text disk")
    # The other model has the same number of dimensions.
    run(f"collections create {kind}-other --embed body --model large")
    run(f"import --collection {kind}-other --records all.{kind}")
    assert best(f"{kind}-other", "--near-text 'slow login'") == (3, 1)


def test_change_of_the_model(models):
    create("live")
    run("export --collection live --file old.jsonl")
    run("collections update live --embed body --model large --vector-name v2")
    deadline = time.monotonic() + 60
    while "filling" in run("collections describe live").stdout:
        assert time.monotonic() < deadline
        time.sleep(0.1)
    assert output("collections describe live")["status"]["embeddings"]["v2"] == {"embedded": 3, "pending": 0, "error": ""}
    run("export --collection live --file both.jsonl")
    run("import --collection both --records both.jsonl --create")
    run("collections update live --drop-vector default --yes")
    run("import --collection live --records old.jsonl")
    for name in ["live", "both"]:
        best(name, f"--near-text {name}")
        assert ("large", name) in models.texts
