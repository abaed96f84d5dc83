"""The calls that applications make to Qdrant, text IDs, and invalid requests.

The applications are too large to install. Each test repeats the calls in the source code of one of them.
"""

import importlib.metadata
import json
import uuid

import grpc
import httpx
import pytest
from pytest import approx
from qdrant_client import grpc as messages
from qdrant_client import models
from qdrant_client.common.version_check import is_compatible
from qdrant_client.http.exceptions import UnexpectedResponse

from comparison import ids
from engines import connect

COSINE = models.VectorParams(size=3, distance=models.Distance.COSINE)
VECTORS = [[1.0, 0.0, 0.0], [0.8, 0.6, 0.0], [0.0, 0.0, 1.0]]
UUIDS = [str(uuid.UUID(int=n)) for n in (1, 2, 3)]
NO_LIMIT = 999_999_999


@pytest.fixture(scope="module")
def client(server):
    with connect(server, "rest") as client:
        yield client


@pytest.fixture
def name(client):
    """The name of a collection that does not exist yet."""
    name = f"application_{uuid.uuid4().hex}"
    yield name
    client.delete_collection(name)


@pytest.fixture(scope="module")
def http(server):
    with httpx.Client(base_url=server.url, timeout=60) as http:
        yield http


@pytest.fixture
def rest(http, name):
    """Returns a function that sends a request for the collection, and returns its result."""

    def call(method, path, body=None):
        response = http.request(method, f"/collections/{name}{path}", json=body)
        assert response.status_code == 200, response.text
        assert response.json()["status"] == "ok"
        return response.json()["result"]

    return call


@pytest.fixture
def stubs(server):
    with grpc.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        yield messages.CollectionsStub(channel), messages.PointsStub(channel)


def points(*payloads):
    return [{"id": point_id, "vector": vector, "payload": payload} for point_id, vector, payload in zip(UUIDS, VECTORS, payloads)]


def structs(*payloads):
    return [models.PointStruct(**point) for point in points(*payloads)]


def equals(key, value):
    return {"key": key, "match": {"value": value}}


def must(*conditions):
    return models.Filter(must=list(conditions))


def found(records):
    return [record.id for record in records]


def collection_names(client):
    return [collection.name for collection in client.get_collections().collections]


def test_client_accepts_the_version_of_the_server(client):
    assert is_compatible(importlib.metadata.version("qdrant-client"), client.info().version)


def test_roo_code(http, rest, name):
    assert http.get(f"/collections/{name}").status_code == 404
    config = {
        "vectors": {"size": 3, "distance": "Cosine", "on_disk": True},
        "hnsw_config": {"m": 64, "ef_construct": 512, "on_disk": True},
    }
    assert rest("PUT", "", config) is True
    assert rest("GET", "")["config"]["params"]["vectors"]["size"] == 3
    # The application creates the indexes at each start.
    for key in ["type", *(f"pathSegments.{n}" for n in range(5))] * 2:
        rest("PUT", "/index", {"field_name": key, "field_schema": "keyword"})
    paths = ["src/main.rs", "src/disk/file.rs", "docs/index.md"]
    payloads = [{"filePath": path, "codeChunk": "text", "pathSegments": dict(enumerate(path.split("/")))} for path in paths]
    assert rest("PUT", "/points?wait=true", {"points": points(*payloads)})["status"] == "completed"

    query = {
        "query": VECTORS[0],
        "filter": {"must": [equals("pathSegments.0", "src")], "must_not": [equals("type", "metadata")]},
        "score_threshold": 0.4,
        "limit": 50,
        "params": {"hnsw_ef": 128, "exact": False},
        "with_payload": {"include": ["filePath", "startLine", "pathSegments"]},
    }
    hits = rest("POST", "/points/query", query)["points"]
    assert [hit["score"] for hit in hits] == approx([1.0, 0.8])
    assert hits[0]["payload"] == {"filePath": "src/main.rs", "pathSegments": {"0": "src", "1": "main.rs"}}

    files = [{"must": [equals(f"pathSegments.{n}", part) for n, part in enumerate(path.split("/"))]} for path in paths[1:]]
    rest("POST", "/points/delete?wait=true", {"filter": {"should": files}})
    assert ids(rest("POST", "/points/scroll", {})["points"]) == UUIDS[:1]
    rest("POST", "/points/delete?wait=true", {"filter": {"must": []}})
    assert rest("GET", "")["points_count"] == 0
    assert rest("DELETE", "") is True


def test_open_webui(client, name):
    def create():
        client.create_collection(name, vectors_config=COSINE, hnsw_config=models.HnswConfigDiff(payload_m=16, m=0, on_disk=False))

    with pytest.raises(UnexpectedResponse) as missing:
        client.count(name)
    error = missing.value.structured()["status"]["error"]
    assert missing.value.status_code == 404 and "Collection" in error and "doesn't exist" in error
    create()
    with pytest.raises(UnexpectedResponse) as repeated:
        create()
    assert repeated.value.status_code == 409 and "already exists" in repeated.value.structured()["status"]["error"]
    assert client.get_collection(name).config.params.vectors.size == 3
    client.create_payload_index(name, "tenant_id", models.KeywordIndexParams(type="keyword", is_tenant=True, on_disk=False))
    for key in ("metadata.hash", "metadata.file_id"):
        client.create_payload_index(name, key, models.KeywordIndexParams(type="keyword", on_disk=False))
    payloads = [{"tenant_id": tenant, "text": "text", "metadata": {"file_id": file}} for tenant, file in ["ax", "ay", "bx"]]
    client.upload_points(name, structs(*payloads))

    tenant = must(equals("tenant_id", "a"))
    assert found(client.query_points(name, query_filter=tenant, limit=NO_LIMIT).points) == UUIDS[:2]
    prefetch = models.Prefetch(filter=tenant, limit=NO_LIMIT)
    assert found(client.query_points(name, query=VECTORS[1], prefetch=prefetch, limit=5).points) == [UUIDS[1], UUIDS[0]]
    records, next_id = client.scroll(name, scroll_filter=tenant, limit=NO_LIMIT)
    assert ([record.payload for record in records], next_id) == (payloads[:2], None)
    client.delete(name, models.FilterSelector(filter=models.Filter(must=tenant.must, should=[equals("metadata.file_id", "x")])))
    assert found(client.scroll(name)[0]) == UUIDS[1:]


def test_dify(client, rest, name):
    assert name not in collection_names(client)
    graph = models.HnswConfigDiff(
        m=0, payload_m=16, ef_construct=100, full_scan_threshold=10000, max_indexing_threads=0, on_disk=False
    )
    client.create_collection(
        name, vectors_config=COSINE, hnsw_config=graph, replication_factor=1, write_consistency_factor=1, timeout=20
    )
    for key in ("group_id", "metadata.doc_id", "metadata.document_id"):
        client.create_payload_index(name, key, field_schema=models.PayloadSchemaType.KEYWORD)
    text_index = models.TextIndexParams(type="text", tokenizer="multilingual", min_token_len=2, max_token_len=20, lowercase=True)
    client.create_payload_index(name, "page_content", field_schema=text_index)
    texts = ["Vector Databases store embeddings", "向量数据库可以存储和检索文本的嵌入向量", "東京の天気は晴れです"]
    payloads = [{"page_content": text, "group_id": "set", "metadata": {"doc_id": f"doc-{n}"}} for n, text in enumerate(texts)]
    client.upsert(name, structs(*payloads))
    assert found(client.retrieve(name, [UUIDS[0]])) == UUIDS[:1]

    search = {"vector": VECTORS[0], "filter": {"must": [equals("group_id", "set")]}, "limit": 4, "score_threshold": 0.5}
    hits = rest("POST", "/points/search", {**search, "offset": 0, "with_payload": True, "with_vector": True})
    assert [(hit["id"], hit["payload"]) for hit in hits] == list(zip(UUIDS[:2], payloads))
    assert hits[1]["vector"] == approx(VECTORS[1])
    for words, expected in [("databases", UUIDS[:1]), ("数据库", UUIDS[1:2]), ("天気", UUIDS[2:]), ("大阪", [])]:
        text_filter = must(equals("group_id", "set"), {"key": "page_content", "match": {"text": words}})
        assert found(client.scroll(name, scroll_filter=text_filter, limit=2, with_vectors=True)[0]) == expected, words
    client.delete(name, models.FilterSelector(filter=must({"key": "metadata.doc_id", "match": {"any": ["doc-0", "doc-2"]}})))
    assert found(client.scroll(name)[0]) == UUIDS[1:2]


def test_spring_ai(stubs, name):
    collections, points_service = stubs
    assert name not in [collection.name for collection in collections.List(messages.ListCollectionsRequest()).collections]
    assert collections.Create(
        messages.CreateCollection(collection_name=name, vectors_config={"params": {"size": 3, "distance": "Cosine"}})
    ).result
    # Older Java clients send a vector in the member `data`.
    documents = [
        {"id": {"uuid": UUIDS[n]}, "vectors": {"vector": {"data": VECTORS[n]}}, "payload": {"year": {"integer_value": 2020 + n}}}
        for n in range(3)
    ]
    assert (
        points_service.Upsert(messages.UpsertPoints(collection_name=name, wait=True, points=documents)).result.status
        == messages.Completed
    )

    def search(**members):
        request = messages.SearchPoints(
            collection_name=name, vector=VECTORS[0], limit=4, with_payload={"enable": True}, **members
        )
        return [(hit.id.uuid, hit.payload["year"].integer_value, hit.score) for hit in points_service.Search(request).result]

    assert search(filter={}, score_threshold=0.5) == [(UUIDS[0], 2020, approx(1.0)), (UUIDS[1], 2021, approx(0.8))]
    assert search(filter={"must": [{"field": {"key": "year", "range": {"gt": 2021}}}]}) == [(UUIDS[2], 2022, approx(0.0))]
    points_service.Delete(
        messages.DeletePoints(collection_name=name, wait=True, points={"points": {"ids": [{"uuid": UUIDS[0]}]}})
    )
    assert search(score_threshold=0.5) == [(UUIDS[1], 2021, approx(0.8))]


def test_mastra(client, rest, name):
    rest("PUT", "", {"vectors": {"size": 3, "distance": "Euclid"}})
    assert name in collection_names(client)
    rest("PUT", "/index?wait=true", {"field_name": "price", "field_schema": "float"})
    rest(
        "PUT",
        "/points?wait=true",
        {"points": points({"price": 1.5, "tags": ["a", "b"]}, {"price": 7, "tags": None}, {"price": "free"})},
    )
    description = rest("GET", "")
    assert (description["points_count"], description["config"]["params"]["vectors"]["distance"]) == (3, "Euclid")
    assert description["payload_schema"]["price"]["data_type"] == "float"

    def query(condition):
        request = {"query": VECTORS[0], "limit": 10, "filter": {"must": [condition]}, "with_payload": True, "with_vector": False}
        return ids(rest("POST", "/points/query", request)["points"])

    assert query({"key": "price", "range": {"gte": 1}}) == UUIDS[:2]
    assert query({"key": "tags", "values_count": {"gt": 1}}) == UUIDS[:1]
    assert query({"is_null": {"key": "tags"}}) == UUIDS[1:2]
    rest("POST", "/points/payload", {"payload": {"price": 2}, "points": UUIDS[2:]})
    rest("PUT", "/points/vectors", {"points": [{"id": UUIDS[2], "vector": [1.0, 0.0, 0.25]}]})
    page = rest("POST", "/points/scroll", {"filter": {"must": [equals("price", 2)]}, "limit": 100, "with_vector": True})
    assert [point["vector"] for point in page["points"]] == [[1.0, 0.0, 0.25]]
    rest("DELETE", "/index/price?wait=true")
    assert rest("GET", "")["payload_schema"] == {}
    assert query({"key": "price", "range": {"gte": 2}}) == [UUIDS[2], UUIDS[1]]
    assert rest("DELETE", "") is True


def test_mcp_server(server, name):
    vector_name = "fast-all-minilm-l6-v2"
    with connect(server, "async_rest") as client:
        assert not client.collection_exists(name)
        client.create_collection(name, vectors_config={vector_name: COSINE})
        client.create_payload_index(name, "metadata.topic", models.PayloadSchemaType.KEYWORD)
        assert client.collection_exists(name) and name in collection_names(client)
        payloads = [{"document": "first", "metadata": None}, {"document": "second", "metadata": {"topic": "disks"}}]
        for point in points(*payloads):
            client.upsert(
                name,
                [
                    models.PointStruct(
                        id=uuid.UUID(point["id"]).hex, vector={vector_name: point["vector"]}, payload=point["payload"]
                    )
                ],
            )
        hits = client.query_points(name, query=VECTORS[0], using=vector_name, limit=10).points
        assert [(hit.id, hit.payload) for hit in hits] == list(zip(UUIDS, payloads))
        hits = client.query_points(
            name, query=VECTORS[0], using=vector_name, query_filter=must(equals("metadata.topic", "disks"))
        ).points
        assert found(hits) == UUIDS[1:2]


def test_migration_tool(server, name):
    offsets = f"{name}_offsets"
    with connect(server, "grpc") as client:
        assert not client.collection_exists(name)
        client.create_collection(
            name, vectors_config={"dense": COSINE}, sparse_vectors_config={"words": models.SparseVectorParams()}
        )
        assert client.get_collection(name).config.params.vectors["dense"].size == 3
        client.create_payload_index(name, "source", models.PayloadSchemaType.KEYWORD)
        with pytest.raises(grpc.RpcError, match="already exists") as repeated:
            client.create_collection(name, vectors_config=COSINE)
        assert repeated.value.code() == grpc.StatusCode.ALREADY_EXISTS

        # The tool stores its progress in a collection without vectors.
        client.create_collection(offsets, vectors_config={})
        assert client.retrieve(offsets, UUIDS[:1]) == []
        for start in range(0, 150, 50):
            vectors = {"dense": VECTORS[0], "words": models.SparseVector(indices=[start], values=[1.0])}
            client.upsert(
                name, [models.PointStruct(id=n, vector=vectors, payload={"source": "old"}) for n in range(start, start + 50)]
            )
            client.upsert(offsets, [models.PointStruct(id=UUIDS[0], vector={}, payload={"offset": start + 50})])
        assert client.retrieve(offsets, UUIDS[:1])[0].payload == {"offset": 150}
        assert client.count(name, exact=True).count == 150
        first, next_id = client.scroll(name, limit=100, with_vectors=True)
        second, end = client.scroll(name, limit=100, offset=next_id)
        assert (found(first + second), end) == (list(range(150)), None)
        assert first[50].vector["words"].indices == [50]
        assert client.delete_collection(offsets)


@pytest.mark.parametrize("mode", ["rest", "grpc"])
def test_text_ids(server, name, mode):
    texts = ["chunk-1", "file-17/000003", "größe ?#%"]
    with connect(server, mode) as client:
        client.create_collection(name, vectors_config=COSINE, shard_number=3)
        client.upsert(
            name,
            [
                models.PointStruct(id=point_id, vector=vector)
                for point_id, vector in zip([*texts, 17], [*VECTORS, [-1.0, 0.0, 0.0]])
            ],
        )
        first, next_id = client.scroll(name, limit=2)
        assert (found(first), next_id) == ([17, texts[0]], texts[1])
        assert found(client.scroll(name, offset=next_id)[0]) == texts[1:]
        assert found(client.query_points(name, query=texts[1], limit=1).points) == texts[:1]
        client.set_payload(name, {"seen": True}, points=texts[1:2])
        assert [(record.id, record.payload) for record in client.retrieve(name, texts[1:2])] == [(texts[1], {"seen": True})]
        assert client.count(name, must({"has_id": texts[1:]})).count == 2
        client.delete(name, texts)
        assert found(client.scroll(name)[0]) == [17]


def after_valid_point(point):
    return '{"points": [{"id": 1, "vector": [1, 0, 0]}, ' + point + "]}"


VALID_UPSERT = {"upsert": {"points": [{"id": 1, "vector": [1, 0, 0]}]}}
INVALID_REQUESTS = {
    "truncated JSON": ("PUT", "/points", after_valid_point('{"id": 2, "vector": [1, 0, 0]}')[:-2], 400),
    "text after the JSON": ("PUT", "/points", after_valid_point('{"id": 2, "vector": [1, 0, 0]}') + "x", 400),
    "empty body": ("PUT", "/points", "", 400),
    "invalid UTF-8": (
        "PUT",
        "/points",
        after_valid_point('{"id": 2, "vector": [1, 0, 0], "payload": {"a": "\xff"}}').encode("latin-1"),
        400,
    ),
    "wrong dimensions": ("PUT", "/points", after_valid_point('{"id": 2, "vector": [1, 0]}'), 400),
    "text in a vector": ("PUT", "/points", after_valid_point('{"id": 2, "vector": [1, 0, "0"]}'), 400),
    "NaN": ("PUT", "/points", after_valid_point('{"id": 2, "vector": [1, 0, NaN]}'), 400),
    "unknown vector": ("PUT", "/points", after_valid_point('{"id": 2, "vector": {"other": [1, 0, 0]}}'), 400),
    "negative ID": ("PUT", "/points", after_valid_point('{"id": -2, "vector": [1, 0, 0]}'), 400),
    "deep payload": (
        "PUT",
        "/points",
        after_valid_point('{"id": 2, "vector": [1, 0, 0], "payload": ' + '{"a":' * 10_000 + "1" + "}" * 10_001),
        400,
    ),
    "deep vector": ("PUT", "/points", after_valid_point('{"id": 2, "vector": ' + "[" * 10_000 + "]" * 10_000 + "}"), 400),
    "unequal lists": ("PUT", "/points", '{"batch": {"ids": [1, 2], "vectors": [[1, 0, 0]]}}', 422),
    "unknown operation": ("POST", "/points/batch", json.dumps({"operations": [VALID_UPSERT, {"merge": {}}]}), 400),
    "wrong dimensions in a list": (
        "POST",
        "/points/batch",
        json.dumps({"operations": [VALID_UPSERT, {"upsert": {"points": [{"id": 2, "vector": [1]}]}}]}),
        400,
    ),
    "missing point": ("POST", "/points/payload?wait=true", '{"payload": {"a": 1}, "points": [1]}', 404),
    "deep filter": ("POST", "/points/delete", '{"filter": ' + '{"must": [' * 10_000 + "]}" * 10_000 + "}", 400),
    "unknown clause": ("POST", "/points/delete", '{"filter": {"musts": []}}', 400),
    "deep prefetch": ("POST", "/points/query", '{"prefetch":' * 10_000 + "{}" + "}" * 10_000, 400),
    "query with wrong dimensions": ("POST", "/points/query", '{"query": [1, 0]}', 400),
    "query with an unknown vector": ("POST", "/points/query", '{"query": [1, 0, 0], "using": "other"}', 400),
    "query with a missing point": ("POST", "/points/query", '{"query": 1}', 404),
    "unknown collection": ("PUT", "_other/points", json.dumps(VALID_UPSERT["upsert"]), 404),
    "unknown distance": ("PUT", "_other", '{"vectors": {"size": 3, "distance": "Near"}}', 400),
    "no dimensions": ("PUT", "_other", '{"vectors": {"size": 0, "distance": "Dot"}}', 422),
}


def test_invalid_rest_requests_change_nothing(client, http, name):
    client.create_collection(name, vectors_config=COSINE, shard_number=3)
    client.upsert(name, structs({}))
    codes = {}
    for case, (method, path, body, _) in INVALID_REQUESTS.items():
        response = http.request(method, f"/collections/{name}{path}", content=body, headers={"content-type": "application/json"})
        codes[case] = response.status_code
        assert response.json()["status"]["error"], case
        assert found(client.scroll(name)[0]) == UUIDS[:1], case
    assert codes == {case: request[-1] for case, request in INVALID_REQUESTS.items()}
    assert not client.collection_exists(f"{name}_other")


@pytest.mark.parametrize(
    ("suffix", "vector", "code"),
    [
        ("", [1.0, 0.0, float("nan")], grpc.StatusCode.INVALID_ARGUMENT),
        ("", {"other": VECTORS[0]}, grpc.StatusCode.INVALID_ARGUMENT),
        ("_other", VECTORS[0], grpc.StatusCode.NOT_FOUND),
    ],
    ids=["NaN", "unknown vector", "unknown collection"],
)
def test_invalid_grpc_upsert_writes_nothing(server, name, suffix, vector, code):
    with connect(server, "grpc") as client:
        client.create_collection(name, vectors_config=COSINE)
        with pytest.raises(grpc.RpcError) as error:
            client.upsert(name + suffix, [*structs({}), models.PointStruct(id=2, vector=vector)])
        assert error.value.code() == code
        assert client.count(name).count == 0
