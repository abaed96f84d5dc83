"""Tests mem0ai with stubs for the language model, the embedder and the BM25 encoder."""

import json
import sys
from types import SimpleNamespace

import numpy
import pytest
from mem0 import Memory
from mem0.utils.factory import EmbedderFactory, LlmFactory

from stub_models import ARTICLES, DIMS, TEXTS, assert_ranking, cosine_scores, dense, sparse, sparse_scores

ADA = {"user_id": "ada"}


class LanguageModelStub:
    """Extracts the same facts from every conversation."""

    def generate_response(self, messages, **_):
        return json.dumps({"memory": [{"text": text} for text in TEXTS[:2]]})


class EmbedderStub:
    def embed(self, text, _action=None):
        return dense(text)

    def embed_batch(self, texts, _action=None):
        return [dense(text) for text in texts]


class Bm25Stub:
    def __init__(self, model_name):
        pass

    def embed(self, texts):
        return [SimpleNamespace(indices=numpy.array(indices), values=numpy.array(values)) for indices, values in map(sparse, texts)]


@pytest.fixture
def empty_memory(monkeypatch, rest_client, collection_name):
    monkeypatch.setattr(LlmFactory, "create", lambda *_: LanguageModelStub())
    monkeypatch.setattr(EmbedderFactory, "create", lambda *_: EmbedderStub())
    monkeypatch.setitem(sys.modules, "fastembed", SimpleNamespace(SparseTextEmbedding=Bm25Stub))
    # mem0 requires a path also if it has a client, but does not use it then.
    store = {"client": rest_client, "path": "unused", "collection_name": collection_name, "embedding_model_dims": DIMS}
    with Memory.from_config({"vector_store": {"provider": "qdrant", "config": store}, "history_db_path": ":memory:"}) as memory:
        yield memory
    rest_client.delete_collection(f"{collection_name}_entities")


@pytest.fixture
def memory(empty_memory):
    for text, topic, year in ARTICLES:
        empty_memory.add(text, **ADA, metadata={"topic": topic, "year": year, "date": f"{year}-01-01T01:00:00+02:00"}, infer=False)
    return empty_memory


def texts(response):
    return [item["memory"] for item in response["results"]]


def hits(points):
    return [(point.payload["data"], point.score) for point in points]


def id_of(memory, text):
    return next(item["id"] for item in memory.get_all(filters=ADA)["results"] if item["memory"] == text)


def test_collection_has_indexes_and_idf(empty_memory, connection):
    # mem0 ignores errors when it creates the indexes.
    info = empty_memory.vector_store.col_info()
    assert info.config.params.sparse_vectors["bm25"].modifier == "idf"
    if "url" in connection:
        assert sorted(info.payload_schema) == ["actor_id", "agent_id", "run_id", "user_id"]


def test_add_stores_each_fact_once_per_user(empty_memory):
    assert texts(empty_memory.add("my disk is full", **ADA)) == TEXTS[:2]
    assert texts(empty_memory.add("my disk is still full", **ADA)) == []
    assert texts(empty_memory.add("my disk is full", user_id="bob")) == TEXTS[:2]
    assert sorted(texts(empty_memory.get_all(filters=ADA))) == TEXTS[:2]


def test_search_combines_vectors_and_keywords(memory):
    query = "disk error e28"
    assert_ranking(hits(memory.vector_store.search(query, dense(query), filters=ADA)), cosine_scores(query))
    # mem0 ignores errors of the keyword search, so only this call detects them.
    assert_ranking(hits(memory.vector_store.keyword_search(query, filters=ADA)), sparse_scores(query, idf=True))
    # The dense search alone prefers the first text.
    assert texts(memory.search(query, filters=ADA))[0] == TEXTS[1]
    assert texts(memory.search(query, filters={"user_id": "bob"})) == []


def test_search_with_filters(memory):
    for filters, expected in [
        ({"topic": "network"}, [3]),
        ({"topic": {"ne": "storage"}}, [3, 4]),
        ({"topic": {"in": ["network", "security"]}}, [3, 4]),
        ({"topic": {"nin": ["network", "security"]}}, [0, 1, 2]),
        ({"year": {"gte": 2022, "lt": 2024}}, [1, 2]),
        ({"data": {"contains": "error"}}, [1, 3]),
        # In UTC, each date is still in the previous year.
        ({"date": {"gte": "2024-01-01T00:00:00Z"}}, [4]),
        ({"OR": [{"year": 2021}, {"topic": "security"}]}, [0, 4]),
        ({"NOT": [{"topic": "storage"}]}, [3, 4]),
    ]:
        found = texts(memory.search("disk", filters={**ADA, **filters}, threshold=0))
        assert sorted(map(TEXTS.index, found)) == expected, filters


def test_batch_search(memory, caplog):
    queries = ["disk", "router"]
    results = memory.vector_store.search_batch(queries, [dense(query) for query in queries], filters=ADA)
    assert [points[0].payload["data"] for points in results] == [TEXTS[0], TEXTS[3]]
    assert "Batch search failed" not in caplog.text


def test_update_replaces_both_vectors(memory):
    key, text = id_of(memory, TEXTS[0]), "replace the certificate key"
    memory.update(key, text)
    assert memory.get(key)["memory"] == text
    assert texts(memory.search("replace the key", filters=ADA))[0] == text
    query = "resize replace disk"
    assert_ranking(hits(memory.vector_store.keyword_search(query, filters=ADA)), sparse_scores(query, [text, *TEXTS[1:]], idf=True))


def test_partial_updates_keep_other_data(memory):
    key, store = id_of(memory, TEXTS[0]), memory.vector_store
    store.update(key, payload={"topic": "other"})
    store.update(key, vector=dense("certificate key"))
    (point,) = store.search("", dense("certificate key"), top_k=1)
    assert (point.id, point.payload["topic"], point.payload["year"]) == (key, "other", 2021)
    assert [point.id for point in store.keyword_search("resize")] == [key]


def test_delete_and_reset(memory):
    memory.add("a key", user_id="bob", infer=False)
    key = id_of(memory, TEXTS[0])
    memory.delete(key)
    assert memory.get(key) is None
    assert sorted(texts(memory.get_all(filters=ADA))) == sorted(TEXTS[1:])
    memory.delete_all(**ADA)
    assert texts(memory.get_all(filters=ADA)) == []
    assert texts(memory.get_all(filters={"user_id": "bob"})) == ["a key"]
    memory.reset()
    assert texts(memory.get_all(filters={"user_id": "bob"})) == []
    assert texts(memory.add("my disk is full", **ADA)) == TEXTS[:2]
