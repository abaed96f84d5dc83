"""Each kind of write finishes under the quota of a provider, shows its pauses, and pays once."""

import json
import runpy
import subprocess

import flotilla_db
import pytest
from servers import BINARY, ROOT, TIMEOUT_S, run_javascript, single_server, wait_until

ModelEndpoint = runpy.run_path(ROOT / "tests/clients/model_endpoint.py")["ModelEndpoint"]
PAUSE = "asks for a pause"
TEXTS = [" ".join(f"w{key}x{word}" for word in range(800)) for key in range(12)]
RECORDS = [{"key": key, "payload": {"text": text}} for key, text in enumerate(TEXTS)]


@pytest.fixture
def endpoint():
    with ModelEndpoint() as endpoint:
        endpoint.quota = sum(map(len, TEXTS)) * 0.25
        yield endpoint


@pytest.fixture
def server(endpoint, tmp_path):
    """Passes each pause on to its caller."""
    with single_server(endpoint.environment("m", dims=16, retries=0, batch_size=8)) as server:
        rows = [json.dumps({"id": key, "text": text}) for key, text in enumerate(TEXTS)]
        (tmp_path / "rows.jsonl").write_text("\n".join(rows))
        vectors = {"default": {"embedding": {"model": "m", "fields": ["text"]}}}
        server.call("collections/create", {"spec": {"name": "notes", "vectors": vectors, "partitions": 2}})
        yield server


def command(server, *arguments):
    options = {"env": {"FLOTILLA_URL": server.url}, "timeout": TIMEOUT_S}
    result = subprocess.run([BINARY, *arguments], capture_output=True, text=True, **options)
    assert result.returncode == 0, result.stderr
    return result.stderr


def fill(server):
    return server.call("collections/get", {"name": "notes"})["status"]["embeddings"]["default"]


def assert_paid_once(server, endpoint):
    assert fill(server)["embedded"] == len(TEXTS)
    assert endpoint.pauses > 0
    paid = [word for _, text in endpoint.texts for word in text.split()]
    assert len(endpoint.texts) == len(set(endpoint.texts))
    assert set(paid) == {word for text in TEXTS for word in text.split()}


def test_import(server, endpoint, tmp_path):
    file = tmp_path / "rows.jsonl"
    assert PAUSE in command(server, "import", "--collection=notes", f"--records={file}", "--key=id")
    assert_paid_once(server, endpoint)


def test_ingest(server, endpoint, tmp_path):
    # After 10 s without progress, the command ends at any other error.
    endpoint.pause_s = 12
    endpoint.quota *= 3
    (tmp_path / "files").mkdir()
    for key, text in enumerate(TEXTS):
        (tmp_path / "files" / f"{key}.txt").write_text(text)
    assert PAUSE in command(server, "ingest", tmp_path / "files", "--collection=notes")
    assert_paid_once(server, endpoint)


def test_python(server, endpoint):
    with flotilla_db.connect(server.url) as db, pytest.warns(flotilla_db.FlotillaWarning, match=PAUSE):
        db["notes"].upsert({"key": list(range(len(TEXTS))), "text": TEXTS})
    assert_paid_once(server, endpoint)


def test_typescript(server, endpoint, node_project):
    code = f"console.warn = console.log; await items.upsert({json.dumps(RECORDS)});"
    assert PAUSE in run_javascript(server, node_project, "notes", code)
    assert_paid_once(server, endpoint)


def test_short_timeout_ends_with_the_delay_of_the_provider(server, endpoint):
    endpoint.quota = 0
    endpoint.pause_s = 600
    with flotilla_db.connect(server.url, timeout=20) as db:
        with pytest.raises(flotilla_db.OverloadedError) as error:
            db["notes"].upsert({"key": [1], "text": ["a"]})
    assert (error.value.reason, error.value.retry_after_ms) == ("MODEL_PAUSE", 600_000)


@pytest.mark.parametrize("method", ["replace", "upsert_stream"])
def test_stream_leaves_its_texts_to_the_fill(server, endpoint, method):
    scope = {"filter": "exists text"} if method == "replace" else {}
    response = server.call(f"records/{method}", {"collection": "notes", "records": RECORDS, **scope})
    assert PAUSE in str(response)
    wait_until(lambda: fill(server)["pending"] == 0, "the fill has ended")
    assert_paid_once(server, endpoint)


def test_second_model_pays_the_first_one_once(endpoint):
    settings = endpoint.environment("m", "n", dims=16, retries=0, batch_size=8)
    with single_server(settings) as server, flotilla_db.connect(server.url) as db:
        models = {"default": "m", "other": "n"}
        vectors = {name: {"embedding": {"model": models[name], "fields": ["text"]}} for name in models}
        server.call("collections/create", {"spec": {"name": "notes", "vectors": vectors}})
        with pytest.warns(flotilla_db.FlotillaWarning, match=PAUSE):
            db["notes"].upsert({"key": list(range(len(TEXTS))), "text": TEXTS})
        assert_paid_once(server, endpoint)
