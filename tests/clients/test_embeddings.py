"""Writes to collections with a derived vector."""

import contextlib
import os
import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from conftest import BINARY, running_server, stop, wait_until_ready
from model_endpoint import ModelEndpoint, embed
from suite import free_port
from test_backup_s3 import wait_until

KEY = "key-of-the-provider"
SETTINGS = {"dims": 16, "max_chars": 100, "retries": 0, "passage_prefix": "p: "}
EMBEDDING = {"model": "m16", "fields": ["title", "doc.body"]}


class Tickets:
    def __init__(self, http, name):
        self.http = http
        self.name = name

    def post(self, method, **request):
        response = self.http.post(f"/v1/{method}", json=request)
        if response.is_error:
            raise ValueError(response.text)
        return response.json()

    def create(self, **params):
        vectors = {"default": {"embedding": EMBEDDING, **params}}
        return self.post("collections/create", spec={"name": self.name, "partitions": 3, "vectors": vectors})

    def records(self, method, **request):
        return self.post(f"records/{method}", collection=self.name, **request)

    def upsert(self, titles, **request):
        return self.records("upsert", records=titled(titles), **request)

    def patch(self, *patches, **options):
        return self.records("patch", patches={"patches": patches, **options})

    def get(self, key):
        return self.records("get", keys=[key], with_payload=True, with_vectors=True)["records"][0]

    def vector(self, key):
        return self.get(key).get("vectors", {}).get("default")


def titled(titles):
    return [{"key": key, "payload": {"title": title}} for key, title in enumerate(titles)]


def vector_of(text):
    return pytest.approx(embed("m16", f"p: {text}"), abs=1e-6)


def embedded(endpoint):
    """Returns the texts since the previous call."""
    texts, endpoint.texts = endpoint.texts, []
    return sorted(text.removeprefix("p: ") for _, text in texts)


@pytest.fixture(scope="module")
def endpoint():
    with ModelEndpoint(KEY) as endpoint:
        yield endpoint


@pytest.fixture(scope="module")
def http(endpoint, tmp_path_factory):
    """A router in its own process, which knows only the parts of a collection that the placement map contains."""
    folder = tmp_path_factory.mktemp("cluster")
    environment = os.environ | endpoint.environment("m16", **SETTINGS)
    with contextlib.ExitStack() as stack:
        def start(role, *arguments):
            port = free_port()
            with open(folder / role, "w") as log:
                process = subprocess.Popen([BINARY, role, f"--port={port}", *arguments], env=environment, stdout=log, stderr=log)
            stack.callback(stop, process)
            wait_until_ready(process, folder / role)
            return f"127.0.0.1:{port}"

        node = start("node", "--bootstrap", "--data", folder / "data", "--peer-port=0")
        yield stack.enter_context(httpx.Client(base_url="http://" + start("router", "--node", node), timeout=60))


@pytest.fixture
def tickets(http, endpoint, request):
    tickets = Tickets(http, f"tickets-{uuid.uuid4().hex}")
    tickets.create(**getattr(request, "param", {}))
    embedded(endpoint)
    yield tickets
    endpoint.fault = None
    tickets.post("collections/delete", name=tickets.name)


def test_only_new_texts_are_embedded(tickets, endpoint):
    tickets.upsert(["a", "b", "a"])
    assert embedded(endpoint) == ["a", "b"]
    tickets.upsert(["a", "c", "a"], ttl_ms=3_600_000)
    tickets.patch({"key": 0, "set": {"title": "a", "doc.other": "x"}})
    assert embedded(endpoint) == ["c"]
    tickets.records("replace", filter={"exists": {"field": "title"}}, records=titled(["a", "d"]))
    assert embedded(endpoint) == ["d"]
    assert [tickets.vector(0), tickets.vector(1)] == [vector_of("a"), vector_of("d")]


def test_every_kind_of_patch_changes_the_vector(tickets):
    tickets.upsert(["a", "b", "c", "d"])
    tickets.patch({"key": 0, "set": {"doc": {"body": "x"}}}, {"key": 0, "set": {"title": "y"}}, {"key": 1, "unset": ["title"]})
    assert [tickets.vector(0), tickets.vector(1)] == [vector_of("y\nx"), None]
    tickets.patch({"key": 2}, change={"replace": {"title": "z"}})
    assert tickets.vector(2) == vector_of("z")
    response = tickets.records("patch", matching={"filter": 'title = "d"', "set": {"doc.body": "e"}})
    assert "in the background" in response["coverage"]["warnings"][0]
    wait_until(lambda: tickets.vector(3), "the fill embeds the record")
    assert tickets.vector(3) == vector_of("d\ne")


def test_vector_of_a_caller_counts_only_for_a_new_record(tickets, endpoint):
    own = {"key": 0, "payload": {"title": "a"}, "vectors": {"default": [1.0] * 16}}
    tickets.records("upsert", records=[own])
    assert (tickets.vector(0), embedded(endpoint)) == ([1.0] * 16, [])
    for title in "bbc":
        tickets.records("upsert", records=[{**own, "payload": {"title": title}}])
        assert tickets.vector(0) == vector_of(title)
    for title in "dde":
        response = tickets.patch({"key": 0, "set": {"title": title}, "vectors": own["vectors"]})
        assert tickets.vector(0) == vector_of(title) and "is ignored" in response["coverage"]["warnings"][0]
    for title in "ffg":
        point = {"id": 0, "vector": [1.0] * 16, "payload": {"title": title}}
        tickets.http.put(f"/collections/{tickets.name}/points", json={"points": [point]}).raise_for_status()
        assert tickets.vector(0) == vector_of(title)
    assert embedded(endpoint) == list("bcdefg")


def test_replacement_without_any_text_reports_an_error(tickets):
    tickets.upsert(["a"])
    misspelled = {"model": "m16", "fields": ["titel"], "replaces": "default"}
    tickets.post("collections/update", name=tickets.name, add_vectors={"v2": {"embedding": misspelled}})
    assert tickets.post("collections/get", name=tickets.name)["status"]["embeddings"]["v2"]["error"] == "no record has text in `titel`"


def test_retry_is_recognized_although_its_vector_differs(tickets):
    request = {"client": 7, "serial": 1}
    tickets.upsert(["a"], request=request)
    tickets.patch({"key": 0, "vectors": {"default": [1.0] * 16}})
    assert tickets.upsert(["a"], request=request)["inserted"] == 1


@pytest.mark.parametrize("tickets", [{"kind": "dense"}], indirect=True)
def test_warnings_name_truncated_and_missing_texts(tickets):
    truncated, missing = tickets.upsert(["a", "long " * 30, " ", 5])["coverage"]["warnings"]
    assert truncated.endswith("for model `m16`, and were truncated: `1`")
    assert missing.endswith("no vector `default`: `2`, `3`")


def during_call_of_model(endpoint, write, concurrent):
    """Runs `concurrent` while `write` waits for the model."""
    endpoint.fault = "slow"
    requests = endpoint.requests
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(write)
        with endpoint.changed:
            assert endpoint.changed.wait_for(lambda: endpoint.requests > requests, 60)
        concurrent()
        endpoint.fault = None
        waiting.result()


def test_concurrent_patches_leave_the_vector_of_the_final_text(tickets, endpoint):
    tickets.upsert(["a"])
    other = {"filter": "key = 0", "set": {"title": "c"}}
    during_call_of_model(endpoint, lambda: tickets.patch({"key": 0, "set": {"doc.body": "b"}}), lambda: tickets.records("patch", matching=other))
    wait_until(lambda: tickets.vector(0), "the fill embeds the record")
    assert tickets.vector(0) == vector_of("c\nb")


def test_write_survives_the_replacement_of_its_vector(tickets, endpoint):
    change = {"drop_vectors": ["default"], "add_vectors": {"default": {"embedding": {**EMBEDDING, "passage_prefix": "p: new "}}}}
    during_call_of_model(endpoint, lambda: tickets.upsert(["a"]), lambda: tickets.post("collections/update", name=tickets.name, **change))
    wait_until(lambda: tickets.vector(0), "the fill embeds the record")
    assert tickets.vector(0) == vector_of("new a")


@pytest.mark.parametrize("fault, expected", [
    ("down", "closed the connection"), ("slow", "no result within"), (503, "status 503"), (429, "status 429"), (401, "status 401"),
    (400, "status 400"), ("dims", "15 dimensions, expected 16"), ("nan", "NaN"),
])
def test_failure_of_the_provider_writes_nothing(tickets, endpoint, fault, expected):
    tickets.upsert(["a"])
    before = tickets.get(0)
    endpoint.fault = fault
    with pytest.raises(ValueError, match=f"model `m16`.*{expected}") as error:
        tickets.records("upsert?timeout_ms=2000" if fault == "slow" else "upsert", records=titled(["a", *map(str, range(99))]))
    assert KEY not in str(error.value) and "record `" not in str(error.value)
    assert (tickets.records("count")["count"], tickets.get(0)) == (1, before)


def test_token_budget_of_a_tenant_rejects_requests_and_delays_fills(tmp_path):
    def client(server, key):
        return httpx.Client(base_url=server.url, headers={"authorization": f"Bearer {key}"}, timeout=60)

    def texts(letter, count):
        """The model reads 25 tokens of each."""
        return [f"{number} {letter * 200}" for number in range(count)]

    command = [BINARY, "keys", "create", "--file", tmp_path / "keys.json", "--grant", "admin"]
    keys = [subprocess.check_output([*command, "--name", name, "--tenant", name], text=True).strip() for name in "abc"]
    environment = {
        "FLOTILLA_HUB_ENABLED": "true",
        "FLOTILLA_HUB_TENANT_LIMITS_DEFAULT_MAX_REQUESTS_PER_MINUTE": "1000000",
        "FLOTILLA_HUB_TENANT_LIMITS_DEFAULT_MAX_MODEL_TOKENS_PER_MINUTE": "1200",
        "FLOTILLA_SECURITY_API_KEYS_FILE": str(tmp_path / "keys.json"),
    }
    with ModelEndpoint() as endpoint, running_server(environment | endpoint.environment("m16", **SETTINGS)) as server:
        with client(server, keys[0]) as first, client(server, keys[1]) as second:
            tickets, neighbour = Tickets(first, "tickets"), Tickets(second, "tickets")
            tickets.create(kind="dense")
            neighbour.create(kind="dense")
            with pytest.raises(ValueError, match="max_model_tokens_per_minute = 1200: the request alone needs 1225"):
                tickets.upsert(texts("a", 49))
            tickets.upsert(texts("a", 48))
            with pytest.raises(ValueError, match="max_model_tokens_per_minute = 1200; try again"):
                tickets.upsert(texts("b", 48))
            assert len(embedded(endpoint)) == 48
            neighbour.upsert(texts("a", 48))

            tickets.records("patch", matching={"filter": "key = 0", "set": {"title": "c" * 200}})
            wait_until(lambda: tickets.vector(0), "the fill embeds the record")
            [usage] = tickets.post("cluster/usage")["tenants"]
            assert usage["model_tokens_last_minute"] >= 1225 and usage["max_model_tokens_per_minute"] == 1200

        # The passages of one text need several batches of the fill, and none is embedded twice.
        with client(server, keys[2]) as third:
            tickets = Tickets(third, "tickets")
            tickets.create()
            tickets.upsert([""])
            embedded(endpoint)
            tickets.records("patch", matching={"filter": "key = 0", "set": {"title": " ".join(map(str, range(1000, 1150)))}})
            wait_until(lambda: tickets.vector(0), "the fill embeds the long text")
            assert len(embedded(endpoint)) == len(tickets.vector(0)["members"]) > 10


def test_rejection_names_the_record_that_is_the_cause(tickets):
    with pytest.raises(ValueError, match="record `1`: model `m16`: status 400"):
        tickets.upsert(["a", "unreadable", "the longest of these texts"])
    assert tickets.records("count")["count"] == 0


@pytest.mark.parametrize("fault", ["down", "slow", 429, "nan"])
def test_qdrant_batch_is_not_applied_in_part(tickets, endpoint, fault):
    def batch(*operations, timeout=30):
        return tickets.http.post(f"/collections/{tickets.name}/points/batch?timeout={timeout}", json={"operations": operations})

    keys = range(1, 13)
    tickets.upsert(["old"] * 13)
    changes = [{"set_payload": {"points": [key], "payload": {"title": f"new{key}"}}} for key in keys]
    deletion = {"delete": {"points": [0]}}
    endpoint.fault = fault
    assert batch(*changes, deletion, timeout=2).is_error
    assert tickets.records("count", filter='title = "old"')["count"] == 13

    applied = batch(deletion, *changes)
    assert applied.is_success, applied.text
    assert "model `m16`" in applied.headers["flotilla-warning"]
    assert tickets.records("count", filter='title = "old"')["count"] == 0
    assert not any(map(tickets.vector, keys))
    endpoint.fault = None
    wait_until(lambda: all(map(tickets.vector, keys)), "the fill embeds the records")
    assert list(map(tickets.vector, keys)) == [vector_of(f"new{key}") for key in keys]


def test_qdrant_batch_embeds_later_changes_before_its_response(tickets):
    tickets.upsert(["a", "b"])
    changes = [{"set_payload": {"points": [key], "payload": {"title": "c"}}} for key in range(2)]
    response = tickets.http.post(f"/collections/{tickets.name}/points/batch", json={"operations": changes})
    assert "flotilla-warning" not in response.headers
    assert tickets.vector(1) == vector_of("c")


def test_document_replaces_the_text_of_only_its_point_and_vector(tickets, endpoint):
    tickets.post("collections/update", name=tickets.name, add_vectors={"second": {"embedding": {**EMBEDDING, "replaces": ""}}})
    tickets.upsert(["old", "old"])
    old = tickets.vector(0)
    document = {"text": "document", "model": "m16"}
    # The last two points are in the second batch.
    points = [{"id": key, "vector": {}} for key in range(2, 1002)] + [
        {"id": 0, "payload": {"title": "a"}, "vector": {"": old, "second": old}},
        {"id": 1, "payload": {"title": "b"}, "vector": {"": old, "second": document}},
    ]
    embedded(endpoint)
    response = tickets.http.put(f"/collections/{tickets.name}/points", json={"points": points})
    assert response.is_success, response.text
    assert tickets.get(0)["vectors"] == {"default": vector_of("a"), "second": vector_of("a")}
    assert tickets.get(1)["vectors"] == {"default": vector_of("b"), "second": vector_of("document")}
    assert embedded(endpoint) == ["a", "a", "b", "document"]


@pytest.mark.parametrize("tickets", [{"kind": "dense"}], indirect=True)
def test_earlier_warnings_of_a_qdrant_batch_hide_no_truncation(tickets):
    operations = [{"upsert": {"points": [{"id": key, "payload": {"title": title}}]}} for key, title in enumerate(["", "", "long " * 30])]
    response = tickets.http.post(f"/collections/{tickets.name}/points/batch", json={"operations": operations})
    missing, truncated = response.headers["flotilla-warning"].split(" | ")
    assert "`0`, and others" in missing and truncated.endswith("were truncated: `2`")


@pytest.mark.parametrize("params, expected", [
    ({"dims": 8}, "has 16 dimensions, not 8"),
    ({"datatype": "i8"}, "requires a dense vector"),
    ({"embedding": {**EMBEDDING, "model": "other"}}, "model `other` is not allowed"),
    ({"embedding": {**EMBEDDING, "fields": []}}, "embedding.fields: is missing"),
    ({"embedding": {**EMBEDDING, "identity": "x"}}, "has the identity `m16`, not `x`"),
    ({"embedding": {**EMBEDDING, "query_prefix": "x" * 1025}}, "1025 bytes, the limit is 1024"),
])
def test_invalid_definition_is_rejected(http, params, expected):
    with pytest.raises(ValueError, match=expected):
        Tickets(http, "invalid").create(**params)


def test_definition_survives_a_restore_and_a_restart_without_the_key(endpoint, tmp_path):
    environment = endpoint.environment("m16", **SETTINGS)
    with running_server(environment, tmp_path / "first") as server, httpx.Client(base_url=server.url, timeout=60) as http:
        tickets = Tickets(http, "tickets")
        spec = tickets.create()["collection"]["spec"]
        tickets.upsert(["a"])
        endpoint.fault = 503
        with pytest.raises(ValueError):
            tickets.upsert(["b"])
        endpoint.fault = None
        subprocess.run([BINARY, "backup", "create", "--into", tmp_path / "backups"], env={"FLOTILLA_URL": server.url}, check=True)
    with running_server({}, tmp_path / "second") as server:
        subprocess.run([BINARY, "restore", "--from", tmp_path / "backups"], env={"FLOTILLA_URL": server.url}, check=True)
        assert "model_missing" in httpx.post(f"{server.url}/v1/cluster/summary", json={}, timeout=60).text
    changed = endpoint.environment("m16", model="other16")
    with running_server(changed, tmp_path / "second") as server, httpx.Client(base_url=server.url, timeout=60) as http:
        tickets = Tickets(http, "tickets")
        assert tickets.post("collections/get", name="tickets")["collection"]["spec"]["vectors"] == spec["vectors"]
        assert tickets.vector(0) == vector_of("a")
        with pytest.raises(ValueError, match="has the identity `other16`, not `m16`"):
            tickets.upsert(["b"])
    assert "cannot serve Bearer ***" in (tmp_path / "first/server.log").read_text()
    small_files = [path for path in tmp_path.rglob("*") if path.is_file() and path.stat().st_size < 1 << 20]
    assert not [path for path in small_files if KEY.encode() in path.read_bytes()]
