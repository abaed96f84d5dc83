"""Searches by text and reranking in Flotilla's own API, and documents in the Qdrant API."""

import re
import subprocess
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import grpc
import httpx
import pytest
from conftest import BINARY, ROOT, running_server
from model_endpoint import ModelEndpoint, embed, relevance
from qdrant_client import QdrantClient, models
from qdrant_client.http.exceptions import UnexpectedResponse

TEXTS = ["disk is full today", "disk", "slow login on the host", "the disk of the host is slow", "full backup"]
LONG = "disk " * 50
RANKER = {"model": "ranker"}
REJECTED = (UnexpectedResponse, grpc.RpcError)


@pytest.fixture(scope="module")
def endpoint():
    with ModelEndpoint() as endpoint:
        yield endpoint


@pytest.fixture(scope="module")
def server(endpoint):
    settings = {"max_chars": 100, "retries": 0, "batch_size": 100, "query_prefix": "q: ", "passage_prefix": "p: "}
    with running_server(endpoint.environment("Org/M64", "new64", "m384", "ranker", **settings)) as server:
        yield server


@pytest.fixture(scope="module")
def http(server):
    with httpx.Client(base_url=server.url, timeout=60) as http:
        yield http


class Notes:
    """A collection with a derived vector and two partitions."""

    def __init__(self, http, **params):
        self.http = http
        self.name = f"notes-{uuid.uuid4().hex}"
        spec = {"name": self.name, "partitions": 2, "fields": {"body": "text"}, "vectors": {"default": derived("Org/M64") | params}}
        self.call("collections/create", spec=spec)
        self.upsert({key: {"body": text, "parity": key % 2} for key, text in enumerate(TEXTS)})

    def call(self, method, **request):
        response = self.http.post(f"/v1/{method}", json=request)
        if response.is_error:
            raise ValueError(f"{response.status_code} {response.text}")
        return response.json()

    def upsert(self, payloads):
        records = [{"key": key, "payload": payload} for key, payload in payloads.items()]
        self.call("records/upsert", collection=self.name, records=records)

    def search(self, **request):
        return self.call("search/search", collection=self.name, **request)

    def query(self, **stage):
        return self.call("search/query", collection=self.name, stage=stage)


@pytest.fixture
def notes(http, endpoint):
    notes = Notes(http)
    yield notes
    endpoint.fault = None
    notes.call("collections/delete", name=notes.name)


def derived(model, **settings):
    return {"embedding": {"model": model, "fields": ["body"], **settings}}


def keys(response):
    return [hit["record"]["key"] for hit in response["hits"]]


def warnings(response):
    return " ".join(response["coverage"].get("warnings", []))


def near(text, **stage):
    return {"source": {"nearest": {"text": text}}, **stage}


def test_text_equals_its_vector(notes):
    hybrid = {"text": {"query": "host"}, "highlight": {}}
    for options in [{}, {"offset": 2}, {"group_by": "parity"}, {"score_threshold": 0.3, "with_total": True}, hybrid]:
        by_text = notes.search(near_text="full disk", **options)
        assert by_text == notes.search(vector=embed("Org/M64", "q: full disk"), **options)
    assert keys(notes.query(rescore={"inputs": [near("disk")], "by": near("backup")["source"]}))[0] == 4
    assert "truncated" in warnings(notes.search(near_text=LONG))


def test_batch_calls_model_once(notes, endpoint):
    before = endpoint.requests
    searches = [{"collection": notes.name, "near_text": text} for text in [LONG, *TEXTS * 10]]
    responses = notes.call("search/search_batch", searches=searches)["responses"]
    assert endpoint.requests == before + 1
    assert [keys(response)[0] for response in responses[1:]] == [0, 1, 2, 3, 4] * 10
    assert [n for n, response in enumerate(responses) if warnings(response)] == [0]


def test_rejected_text_is_attributed_to_its_search_or_record(notes):
    searches = [{"collection": notes.name, "near_text": text} for text in ["disk", "unreadable", "host"]]
    with pytest.raises(ValueError, match=r"searches\[1\]: model `Org/M64`: status 400"):
        notes.call("search/search_batch", searches=searches)
    notes.upsert({9: {"body": "disk", "title": "unreadable"}})
    with pytest.raises(ValueError, match="record `9`: model `ranker`: status 400"):
        notes.search(near_text="disk", rerank={"model": "ranker", "fields": ["body", "title"]})


@pytest.mark.parametrize("limit, value", [("texts_max", 10), ("chars_max", 100)])
def test_limits_of_the_provider_fail_no_call(limit, value):
    with ModelEndpoint() as endpoint, running_server(endpoint.environment("Org/M64", "ranker", dims=64)) as server:
        setattr(endpoint, limit, value)
        with httpx.Client(base_url=server.url, timeout=60) as http:
            notes = Notes(http)
            texts = {key: f"note {key}" for key in range(100)}
            endpoint.texts.clear()
            notes.upsert({key: {"body": text} for key, text in texts.items()})
            assert sorted(text for _, text in endpoint.texts) == sorted(texts.values())
            searches = [{"collection": notes.name, "near_text": text, "limit": 1} for text in texts.values()]
            responses = notes.call("search/search_batch", searches=searches)["responses"]
            assert [response["hits"][0]["score"] for response in responses] == pytest.approx([1] * 100, abs=1e-3)
            hits = notes.search(near_text="note 42", limit=50, rerank={"model": "ranker"})["hits"]
            assert [hit["score"] for hit in hits] == [1] + [0.5] * 49


def test_invalid_search_calls_no_model(notes, endpoint):
    before = endpoint.requests
    for reason, request in [
        ("near_text: is blank", {"near_text": " "}),
        ("near_text: .*65536", {"near_text": "a" * 65537}),
        ("near_text: cannot be combined", {"vector": [1.0] * 64}),
        ("highlight", {"highlight": {}}),
        ("requires rerank", {"rerank_candidates": 20}),
        ("must be 10 to 1000, got 9", {"rerank": RANKER, "rerank_candidates": 9}),
        ("1000 with rerank", {"rerank": RANKER, "limit": 1001}),
        ("rerank.model: is missing", {"rerank": {}}),
        ("rerank.query: is missing", {"near_text": "", "sample_seed": 1, "rerank": RANKER}),
        ("rerank.fields: is missing", {"near_text": "", "sample_seed": 1, "rerank": {**RANKER, "query": "a"}}),
    ]:
        with pytest.raises(ValueError, match=f"400 .*{reason}"):
            notes.search(**{"near_text": "disk", **request})
    for reason, inputs in [("stage.rerank.by.query: .*different", [near("a"), near("b")]), ("1000", [near("a", limit=501)] * 2)]:
        with pytest.raises(ValueError, match=reason):
            notes.query(rerank={"inputs": inputs, "by": RANKER})
    assert endpoint.requests == before


def test_reranking_combines_with_other_options(notes, endpoint):
    request = {"near_text": "full disk", "rerank": RANKER}
    response = notes.search(**request, text={"query": "disk"}, highlight={}, explain=True)
    assert keys(response) == [1, 0, 4, 3, 2]
    assert [hit.get("score", 0) for hit in response["hits"]] == pytest.approx([relevance("full disk", TEXTS[n]) for n in keys(response)])
    assert response["hits"][0]["highlights"] == ["<em>disk</em>"]
    assert not response["hits"][0]["record"].get("payload")
    assert [stage["kind"] for stage in response["stages"]] == ["rerank", "fuse", "nearest", "text", "embed"]
    assert keys(notes.search(**request, offset=1, limit=2)) == [0, 4]
    assert "rerank_candidates" in warnings(notes.search(**request, offset=50))
    assert [keys(group) for group in notes.search(**request, group_by="parity", group_size=2)["groups"]] == [[1, 3], [0, 4]]
    assert keys(notes.query(rerank={"inputs": [near("full disk")] * 2, "by": RANKER}, filter="parity = 0")) == [0, 4, 2]
    assert notes.search(**request, limit=1, with_total=True)["total"] == 5
    before = endpoint.requests
    counted = notes.search(**request, limit=1, with_total=True, score_threshold=0.5, aggregations={"n": {"metric": "count"}})
    assert (counted["total"], endpoint.requests) == (3, before + 2)
    for endpoint.fault in [503, "nan"]:
        with pytest.raises(ValueError, match="model `ranker`"):
            notes.search(text={"query": "disk"}, rerank=RANKER)


def test_missing_and_long_texts_are_reported(http):
    notes = Notes(http, kind="dense")
    notes.upsert({5: {}, 6: {"body": ""}, 7: {"body": LONG}})
    stage = {"inputs": [{"source": {"scan": {}}}], "by": {**RANKER, "query": "disk", "fields": ["body"]}}
    response = notes.query(rerank=stage)
    assert keys(response)[-2:] == [5, 6]
    assert re.search("1 of 8 .* truncated.* 2 of 8 hits have no text", warnings(response))
    response = notes.query(rerank=stage, score_threshold=-1)
    assert len(keys(response)) == 6 and "omits them" in warnings(response)


def test_change_of_model_fails_no_search(notes):
    finished = threading.Event()

    def search():
        while not finished.is_set():
            assert len(keys(notes.query(diversify={"input": near("disk")}))) == len(TEXTS)

    with ThreadPoolExecutor() as pool:
        searches = [pool.submit(search) for _ in range(3)]
        try:
            notes.call("collections/update", name=notes.name, add_vectors={"new": derived("new64")})
            assert any("still fills" not in warnings(notes.search(near_text="a", vector_name="new")) for _ in range(10_000))
            notes.call("collections/update", name=notes.name, drop_vectors=["default"])
        finally:
            finished.set()
        for running in searches:
            running.result()
    vector = embed("new64", "q: disk")
    assert notes.search(near_text="disk")["hits"] == notes.search(vector=vector, vector_name="new")["hits"]
    assert len(keys(notes.search(recommend={"positive": [{"key": 1}]}))) == 4
    for request in [{"vector": vector}, {"recommend": {"positive": [{"vector": vector}]}}]:
        with pytest.raises(ValueError, match="vector_name: is missing, and the model"):
            notes.search(**request)
    for query, status in [(vector, 400), ({"text": "a", "model": "Org/M64"}, 400), ({"text": "a", "model": "new64"}, 200)]:
        assert notes.http.post(f"/collections/{notes.name}/points/query", json={"query": query}).status_code == status


def test_incomplete_vector_has_warning(notes, endpoint):
    endpoint.fault = "slow"
    notes.call("collections/update", name=notes.name, add_vectors={"new": derived("Org/M64")})
    assert "still fills vector `new`" in warnings(notes.search(vector=[1.0] * 64, vector_name="new"))


@pytest.fixture(scope="module", params=["rest", "grpc"])
def client(server, request):
    client = QdrantClient(url=server.url, grpc_port=server.port, prefer_grpc=request.param == "grpc", cloud_inference=True, timeout=60)
    yield client
    client.close()


@pytest.fixture
def plain(client):
    client.create_collection("plain", vectors_config=models.VectorParams(size=64, distance="Dot"))
    client.upsert("plain", [models.PointStruct(id=n, vector=document(text), payload={"n": n}) for n, text in enumerate(TEXTS)])
    yield "plain"
    client.delete_collection("plain")


def document(text, model="org/m64", **options):
    return models.Document(text=text, model=model, options=options or None)


def upsert(key, vector, **payload):
    return models.UpsertOperation(upsert=models.PointsList(points=[models.PointStruct(id=key, vector=vector, payload=payload)]))


def test_documents_are_written(client, plain):
    client.upsert(plain, models.Batch(ids=list(range(10, 1011)), vectors=[document(f"w{n}") for n in range(10, 1011)]))
    client.update_vectors(plain, [models.PointVectors(id=0, vector=document("w0"))])
    update = models.UpdateVectors(points=[models.PointVectors(id=1, vector=document("w1"))])
    operations = [upsert(2, embed("Org/M64", "p: w2")), models.UpdateVectorsOperation(update_vectors=update), upsert(3, document("w3"))]
    client.batch_update_points(plain, operations)
    for key in [0, 1, 2, 3, 10, 1010]:
        assert client.retrieve(plain, [key], with_vectors=True)[0].vector == pytest.approx(embed("Org/M64", f"p: w{key}"))


def test_documents_in_queries_equal_their_vectors(client, plain, endpoint):
    def results(convert):
        disk, host = convert("disk"), convert("host")
        pair = models.ContextPair(positive=host, negative=4)
        queries = [
            models.NearestQuery(nearest=disk, mmr=models.Mmr()),
            models.RecommendQuery(recommend=models.RecommendInput(positive=[disk, 4], negative=[host])),
            models.DiscoverQuery(discover=models.DiscoverInput(target=disk, context=[pair])),
            models.ContextQuery(context=[pair]),
        ]
        requests = [models.QueryRequest(query=query) for query in queries]
        requests.append(models.QueryRequest(query=disk, prefetch=models.Prefetch(query=host, limit=2)))
        groups = client.query_points_groups(plain, "n", disk)
        return client.query_points(plain, disk), client.query_batch_points(plain, requests), groups

    before = endpoint.requests
    assert results(document) == results(lambda text: embed("Org/M64", f"q: {text}"))
    assert endpoint.requests == before + 3


def test_failed_document_writes_nothing(client, plain):
    for reason, invalid in [
        ("begins with `unreadable`: model `Org/M64`", document("unreadable")),
        ("not allowed", document("a", "other")),
        ("384", document("a", "m384")),
        ("blank", document(" ")),
        ("options.openai-api-key: is not allowed", document("a", **{"openai-api-key": "hunter2"})),
    ]:
        with pytest.raises(REJECTED, match=reason) as error:
            client.batch_update_points(plain, [upsert(10, document("fine")), upsert(11, invalid)])
        assert "hunter2" not in str(error.value)
    assert client.count(plain).count == len(TEXTS)


def test_derived_vector_in_qdrant_api(client, notes, http):
    client.upsert(notes.name, [models.PointStruct(id=5, vector={}, payload={"body": "raid"})])
    assert client.query_points(notes.name, document("raid")).points[0].id == 5
    with pytest.raises(REJECTED, match="Org/M64"):
        client.query_points(notes.name, document("raid", "new64"))
    with pytest.raises(REJECTED, match="Org/M64"):
        client.batch_update_points(notes.name, [upsert(6, {}, body="fine"), upsert(7, {}, body="unreadable")])
    assert client.count(notes.name).count == 6
    client.batch_update_points(notes.name, [upsert(6, {}, body="fan"), upsert(7, document("cable"), body="cable")])
    assert [client.query_points(notes.name, document(text)).points[0].id for text in ["fan", "cable"]] == [6, 7]

    points = f"/collections/{Notes(http, kind='dense').name}/points"
    assert "Org/M64" in http.put(points, json={"points": [{"id": 8, "payload": {"body": LONG}}]}).headers["flotilla-warning"]
    query = {"query": {"text": LONG, "model": "Org/M64"}}
    assert "truncated" in http.post(f"{points}/query", json=query).headers["flotilla-warning"]
    assert "header `jina-api-key`" in http.post(f"{points}/query", json=query, headers={"jina-api-key": "k"}).text


def test_denied_request_calls_no_model(endpoint, tmp_path):
    def key(name, *grants):
        command = [BINARY, "keys", "create", "--file", tmp_path / "keys", "--name", name, *(f"--grant={grant}" for grant in grants)]
        return {"Authorization": f"Bearer {subprocess.check_output(command, text=True).split()[0]}"}

    admin, reader, stranger = key("admin", "admin"), key("reader", "read", "write:other"), key("stranger", "read:other")
    environment = {**endpoint.environment("Org/M64"), "FLOTILLA_SECURITY_API_KEYS_FILE": str(tmp_path / "keys")}
    with running_server(environment) as server, httpx.Client(base_url=server.url, headers=admin, timeout=60) as http:
        name = Notes(http).name
        text = {"text": "new", "model": "Org/M64"}
        before = endpoint.requests
        for point in [{"id": 1, "vector": text}, {"id": 1, "payload": {"body": "new"}}]:
            batch = {"operations": [{"upsert": {"points": [point]}}] * 2}
            assert http.post(f"/collections/{name}/points/batch", json=batch, headers=reader).status_code == 403
        batch = {"searches": [{"collection": name, "near_text": "new"}] * 2}
        assert http.post("/v1/search/search_batch", json=batch, headers=stranger).status_code == 403
        assert http.post(f"/collections/{name}/points/query", json={"query": text}, headers=stranger).status_code == 403
        assert endpoint.requests == before
        assert http.post(f"/collections/{name}/points/query", json={"query": text}, headers=reader).is_success


@pytest.mark.parametrize(
    ("page", "title"), [("embeddings.md", "Search by meaning"), ("embeddings.md", "Reranking"), ("qdrant.md", "Embeddings")]
)
def test_example_prints_documented_output(server, capsys, page, title):
    section = (ROOT / "docs/src" / page).read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]
    program, expected = re.findall(r"^```\w+\n(.*?)^```$", section, re.M | re.S)
    exec(re.sub(r"http://[\d.:]+", server.url, program).replace("Xenova/all-MiniLM-L6-v2", "m384"), {})
    assert capsys.readouterr().out == expected
