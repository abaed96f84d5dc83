"""The background fill of derived vectors: on one server, and in a cluster under load that loses a node."""

import json
import os
import random
import re
import runpy
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import requests

from servers import ROOT, TIMEOUT_S, single_server, started_cluster, wait_until
from suite import IS_LONG

ModelEndpoint, embed = map(runpy.run_path(ROOT / "tests/clients/model_endpoint.py").get, ["ModelEndpoint", "embed"])
OLD, NEW = "old-8", "new-model"
RECORDS = 20_000 if IS_LONG else 4_000
# The killed node loses the batches in progress. Their size does not depend on the number of records.
REPEATED_MAX = 1_000
WRITERS = 2


def derived(model):
    return {"distance": "cosine", "embedding": {"model": model, "fields": ["text"]}}


class Collection:
    def __init__(self, server, name="notes"):
        self.server = server
        self.name = name

    def create(self, vectors, **spec):
        self.server.call("collections/create", {"spec": {"name": self.name, "vectors": vectors, **spec}})
        return self

    def call(self, method, **request):
        field = "name" if method.startswith("collections/") else "collection"
        return self.server.call(method, {field: self.name, **request})

    def upsert(self, texts, **options):
        records = [{"key": key, "payload": {"text": text}} for key, text in texts.items()]
        for start in range(0, len(records), 200):
            self.call("records/upsert", records=records[start : start + 200], **options)

    def records(self):
        found = {}
        token = ""
        while True:
            page = self.call("records/scan", limit=1_000, with_payload=True, with_vectors=True, next=token)
            found.update((record["key"], record) for record in page["records"])
            if not (token := page["next"]):
                return found

    def search(self, text, **options):
        return self.call("search/search", near_text=text, **options)["hits"]

    def progress(self):
        response = self.call("collections/get")
        embedding = response["collection"]["spec"]["vectors"]["v2"]["embedding"]
        return {**response["status"]["embeddings"]["v2"], "filling": embedding["filling"]}

    def wait_for(self, condition):
        """Fails if the fill has no new minimum of pending records for the timeout."""
        pending_min = float("inf")
        while not condition(progress := self.progress()):
            if progress["pending"] < pending_min:
                pending_min = progress["pending"]
                deadline = time.monotonic() + TIMEOUT_S
            assert time.monotonic() < deadline, progress
            time.sleep(0.1)
        return progress

    def wait_until_filled(self):
        return self.wait_for(lambda progress: not progress["filling"] and not progress["pending"])

    def assert_contains(self, texts):
        """Compares the vectors with those of a new collection with the same texts."""
        reference = Collection(self.server, "reference").create({"v2": derived(NEW)})
        reference.upsert(texts)
        records = self.records()
        assert {key: record["payload"]["text"] for key, record in records.items()} == texts
        for key, expected in reference.records().items():
            vectors = [record["vectors"].get("v2", []) for record in (records[key], expected)]
            np.testing.assert_allclose(*vectors, atol=1e-5, err_msg=f"record {key}")


@pytest.fixture
def endpoint():
    with ModelEndpoint() as started:
        yield started


@pytest.fixture
def notes(endpoint):
    with single_server(endpoint.environment(OLD, NEW, retries=0)) as server:
        yield Collection(server).create({"default": derived(OLD)}, partitions=2)


def test_documented_steps_change_the_model(endpoint, notes):
    page = (ROOT / "docs/src/embeddings.md").read_text("utf-8")
    change, get = [(method, json.loads(body)) for method, body in re.findall(r"/v1/(\S+) --json '([^']*)'", page)]
    notes.upsert({1: "note"})
    notes.server.call(*change)
    wait_until(lambda: list(notes.server.call(*get)["status"]["embeddings"]) == ["default"], "the switch")
    assert notes.records()[1]["vectors"] == {"default": pytest.approx(embed(NEW, "note"), abs=1e-6)}


def test_vector_with_another_name_replaces_the_searched_one(endpoint, notes):
    texts = {key: f"note {key}" for key in range(150)} | {150: "", 151: " \n", 152: None, 153: {"a": 1}}
    notes.upsert(texts, ttl_ms=3_600_000)
    expiry = notes.records()[0]["expires_at_ms"]
    empty = Collection(notes.server, "empty").create({"default": derived(OLD)})
    empty.call("collections/update", add_vectors={"v2": derived(NEW)})
    endpoint.texts.clear()
    notes.call("collections/update", add_vectors={"v2": derived(NEW)})
    notes.wait_until_filled()
    empty.wait_until_filled()
    assert notes.call("collections/get")["status"]["embeddings"]["v2"] == {"embedded": 150, "pending": 0, "error": ""}
    assert sorted(endpoint.texts) == sorted((NEW, texts[key]) for key in range(150))
    assert notes.records()[0]["expires_at_ms"] == expiry
    assert notes.search("note 7") == notes.search("note 7", vector_name="v2")
    notes.call("collections/update", drop_vectors=["default"])
    notes.call("records/patch", matching={"filter": 'text = "note 7"', "set": {"text": "changed"}})
    notes.wait_until_filled()
    notes.assert_contains(texts | {7: "changed"})


def test_fill_survives_an_outage_a_crash_and_a_rejected_text(endpoint, notes):
    texts = {key: f"note {key}" for key in range(40)}
    notes.upsert(texts)
    notes.call("records/patch", matching={"filter": 'text = "note 7"', "set": {"text": "unreadable"}})
    notes.call("collections/update", add_vectors={"v2": derived(NEW)})
    endpoint.fault = 503
    assert NEW in notes.wait_for(lambda progress: "503" in progress["error"])["error"]
    notes.server.kill()
    notes.server.start()
    wait_until(notes.server.is_ready, "the server is ready")
    notes.wait_for(lambda progress: "503" in progress["error"])
    endpoint.fault = None
    assert notes.wait_for(lambda progress: progress["pending"] == 1 and "`7`" in progress["error"])["filling"]
    assert notes.search("note 8") == notes.search("note 8", vector_name="default")
    assert "embedding_stuck" in [notice["code"] for notice in notes.server.call("cluster/summary")["notices"]]
    metrics = requests.get(f"{notes.server.url}/metrics", timeout=TIMEOUT_S).text
    assert re.search(r"^flotilla_partition_pending_embeddings\S+ [1-9]", metrics, re.M)
    notes.upsert({7: texts[7]})
    assert notes.wait_until_filled()["error"] == ""
    notes.assert_contains(texts)


def test_writes_during_a_batch_are_kept(endpoint):
    with single_server(endpoint.environment(NEW, dims=16)) as server:
        notes = Collection(server).create({}, partitions=1)
        notes.upsert({1: "kept", 2: "deleted", 3: "before"})
        endpoint.fault = "slow"
        notes.call("collections/update", add_vectors={"v2": derived(NEW)})
        wait_until(lambda: endpoint.requests, "the fill waits for the model")
        notes.call("records/patch", patches={"patches": [{"key": 1, "set": {"stars": 5}}]})
        notes.call("records/delete", keys=[2])
        notes.call("records/patch", matching={"filter": 'text = "before"', "set": {"text": "after"}})
        endpoint.fault = None
        notes.wait_until_filled()
        assert notes.records()[1]["payload"]["stars"] == 5
        notes.assert_contains({1: "kept", 3: "after"})


def replace(notes, texts, meanwhile):
    """Replaces all records. Calls `meanwhile` after the server has embedded the new texts, and before it commits them."""

    def lines():
        yield {"collection": notes.name, "filter": "exists text"}
        yield {"records": [{"key": key, "payload": {"text": text}} for key, text in texts.items()]}
        meanwhile()

    body = (json.dumps(line).encode() + b"\n" for line in lines())
    headers = {"content-type": "application/x-ndjson"}
    response = requests.post(f"{notes.server.url}/v1/records/replace", data=body, headers=headers, timeout=TIMEOUT_S)
    assert response.ok, response.text
    return response.json()


@pytest.mark.parametrize("cause", ["second model", "patch by filter"])
def test_fill_is_no_newer_write(endpoint, cause):
    may_fill = threading.Event()
    respond = endpoint.respond

    def respond_later(path, authorization, request):
        if any(text.startswith("old") for text in request["input"]):
            may_fill.wait(TIMEOUT_S)
        return respond(path, authorization, request)

    with single_server(endpoint.environment(OLD, NEW)) as server:
        vectors = {"v2": derived(NEW)} if cause == "patch by filter" else {"default": derived(OLD)}
        notes = Collection(server).create(vectors, partitions=2)
        notes.upsert({key: f"old {key}" for key in range(1_000)})
        endpoint.respond = respond_later
        if cause == "second model":
            notes.call("collections/update", add_vectors={"v2": derived(NEW)})
        else:
            notes.call("records/patch", matching={"filter": "exists text", "set": {"text": "old again"}})
        versions = {key: record["version"] for key, record in notes.records().items()}
        texts = {key: f"new {key}" for key in range(750, 1_250)}

        def fill():
            wait_until(lambda: (NEW, "new 1249") in endpoint.texts, "the replacement has begun")
            may_fill.set()
            notes.wait_until_filled()
            assert {key: record["version"] for key, record in notes.records().items()} == versions

        result = replace(notes, texts, fill)
        assert [result[name] for name in ("written", "removed", "kept")] == [500, 750, 0]
        notes.assert_contains(texts)


def test_replacement_reports_kept_records_and_skips_unchanged_ones(endpoint, notes):
    texts = {key: f"note {key}" for key in range(50)}
    notes.upsert(texts)
    before = notes.records()
    endpoint.texts.clear()

    def write():
        wait_until(lambda: endpoint.texts, "the replacement has begun")
        notes.upsert({1: "newer", 99: "newer"})
        notes.call("records/delete", keys=[2])

    result = replace(notes, texts | {0: "changed"}, write)
    assert [result[name] for name in ("written", "unchanged", "kept", "removed")] == [2, 47, 2, 0]
    assert [warning[-7:] for warning in result["coverage"]["warnings"]] == ["kept: 2"]
    assert {text for _, text in endpoint.texts} <= {"changed", "newer", "note 1", "note 2"}
    after = notes.records()
    assert {key: record["payload"]["text"] for key, record in after.items()} == texts | {0: "changed", 1: "newer", 99: "newer"}
    assert all(after[key] == before[key] for key in range(3, 50))


def write_until(stop, notes, texts, writer):
    """Changes only the keys of this writer, so that `texts` has their final state. Returns the number of writes."""
    generator = random.Random(writer)
    count = 0
    while not stop.wait(0.01):
        count += 1
        key = generator.randrange(writer, RECORDS + 500, WRITERS)
        text = f"note {key} edit {count}"
        kind = generator.choice(["upsert", "patch", "matching", "stars", "delete"]) if key in texts else "upsert"
        if kind == "upsert":
            notes.upsert({key: text})
        elif kind == "matching":
            notes.call("records/patch", matching={"filter": {"keys": {"keys": [key]}}, "set": {"text": text}})
        elif kind == "delete":
            notes.call("records/delete", keys=[key])
            del texts[key]
        else:
            patch = {"key": key, "set": {"text": text} if kind == "patch" else {"stars": count}}
            assert notes.call("records/patch", patches={"patches": [patch]})["patched"] == 1
        if kind not in ("delete", "stars"):
            texts[key] = text
    return count


def search_until(stop, notes):
    count = 0
    while not stop.wait(0.01):
        count += 1
        assert len(notes.search(f"note {count}")) == 10
    return count


def hold_last_quarter(endpoint):
    """Delays the end of the fill until the returned event is set."""
    released = threading.Event()
    respond = endpoint.respond
    filled = []

    def respond_later(path, authorization, request):
        texts = [text for text in request["input"] if "topic" in text]
        # A single text can belong to a writer.
        if request["model"] == NEW and len(texts) > 1:
            if len(filled) > RECORDS * 3 / 4:
                released.wait(TIMEOUT_S)
            filled.extend(texts)
        return respond(path, authorization, request)

    endpoint.respond = respond_later
    return released


def test_model_changes_under_load_while_a_node_is_killed(endpoint, pytestconfig):
    settings = endpoint.environment(OLD, NEW)
    if local_models := pytestconfig.getoption("--local-models"):
        settings = {name: value for name, value in os.environ.items() if name.startswith(("HF_", "SSL_"))}
        settings["FLOTILLA_MODELS_LOCAL"] = json.dumps(dict(zip([OLD, NEW], json.loads(local_models))))
    texts = {key: f"note {key} topic {key % 97}" for key in range(RECORDS)}
    released = hold_last_quarter(endpoint)
    with started_cluster(settings) as cluster, ThreadPoolExecutor(2 * WRITERS) as pool:
        notes, other = [Collection(router) for router in cluster.routers]
        notes.create({"default": derived(OLD)}, partitions=6, replication_factor=3).upsert(texts)
        stop = threading.Event()
        writers = [pool.submit(write_until, stop, via, texts, n) for n, via in enumerate([notes, other])]
        searchers = [pool.submit(search_until, stop, via) for via in (notes, other)]
        try:
            started = time.monotonic()
            notes.call("collections/update", add_vectors={"v2": derived(NEW)})
            notes.wait_for(lambda progress: progress["embedded"] > RECORDS / 4)
            layout = notes.call("cluster/partitions")
            leaders = [partition["leader"] for partition in layout["partitions"]]
            busiest = max(layout["nodes"], key=lambda node: leaders.count(node["id"]))
            victim = next(node for node in cluster.nodes if node.address == busiest["address"])
            victim.kill()
            assert other.progress()["filling"]
            released.set()
            other.wait_for(lambda progress: not progress["filling"])
            seconds = time.monotonic() - started
            other.call("collections/update", drop_vectors=["default"])
            victim.start()
            wait_until(victim.is_ready, "the node has returned")
        finally:
            stop.set()
        writes, searches = [sum(task.result() for task in tasks) for tasks in (writers, searchers)]
        assert notes.wait_until_filled()["embedded"] == len(texts)
        filled = [text for model, text in endpoint.texts if model == NEW and "topic" in text]
        repeated = len(filled) - len(set(filled))
        print(f"filled in {seconds:.0f} s, with {writes} writes, {searches} searches and {repeated} repeated texts")
        assert repeated < REPEATED_MAX
        notes.assert_contains(texts)

        def is_idle():
            partitions = notes.call("cluster/partitions")["partitions"]
            return all(replica["state"] == "idle" for partition in partitions for replica in partition["replicas"])

        wait_until(is_idle, "all replicas hibernate")
