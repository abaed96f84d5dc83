"""Tests llama-index-vector-stores-qdrant: dense and hybrid searches, filters, deletions and the asynchronous methods."""

import uuid

import pytest
from llama_index.core.schema import NodeRelationship, RelatedNodeInfo, TextNode
from llama_index.core.vector_stores import MetadataFilter, MetadataFilters, VectorStoreQuery
from llama_index.vector_stores.qdrant import QdrantVectorStore
from qdrant_client import AsyncQdrantClient, models

from stub_models import ARTICLES, TEXTS, assert_ranking, cosine_scores, dense, sparse, sparse_scores

IDS = [str(uuid.UUID(int=number + 1)) for number in range(len(ARTICLES))]
TAGS = [["howto"], ["howto", "alert"], [], ["alert"], None]


def encode_sparse(texts):
    vectors = [sparse(text) for text in texts]
    return [indices for indices, _ in vectors], [values for _, values in vectors]


HYBRID = {
    "enable_hybrid": True,
    "sparse_doc_fn": encode_sparse,
    "sparse_query_fn": encode_sparse,
    "sparse_config": models.SparseVectorParams(modifier=models.Modifier.IDF),
}


def nodes():
    """Returns a node for each article. The topic is also the ID of the source document."""
    return [
        TextNode(
            id_=key,
            text=text,
            embedding=dense(text),
            metadata={"topic": topic, "year": year, "rating": (year - 2020) / 2, "tags": tags, "title": text},
            excluded_embed_metadata_keys=["topic", "year", "rating", "tags", "title"],
            relationships={NodeRelationship.SOURCE: RelatedNodeInfo(node_id=topic)},
        )
        for key, tags, (text, topic, year) in zip(IDS, TAGS, ARTICLES)
    ]


def query(text, **options):
    return VectorStoreQuery(query_embedding=dense(text), query_str=text, similarity_top_k=10, **options)


def hits(result):
    return [(node.text, score) for node, score in zip(result.nodes, result.similarities)]


def numbers(found):
    return sorted(TEXTS.index(node.text) for node in found)


def where(key, operator, value):
    return MetadataFilters(filters=[MetadataFilter(key=key, operator=operator, value=value)])


def combine(condition, *filters):
    return MetadataFilters(filters=list(filters), condition=condition)


def create_store(client, name, **options):
    store = QdrantVectorStore(name, client=client, **options)
    assert store.add(nodes()) == IDS
    return store


@pytest.fixture(scope="module", params=["without-indexes", "with-indexes"])
def read_only_store(request, rest_client):
    types = {"topic": "keyword", "year": "integer", "rating": "float", "tags": "keyword", "title": "text"}
    indexes = [{"field_name": name, "field_schema": models.PayloadSchemaType(kind)} for name, kind in types.items()]
    name = f"llama-index-{request.param}"
    yield create_store(rest_client, name, payload_indexes=indexes if request.param == "with-indexes" else None)
    rest_client.delete_collection(name)


def test_dense_search(read_only_store):
    assert_ranking(hits(read_only_store.query(query("disk"))), cosine_scores("disk"))
    assert numbers(read_only_store.query(query("disk", doc_ids=["network", "security"])).nodes) == [3, 4]
    assert numbers(read_only_store.query(query("disk", node_ids=IDS[1:3])).nodes) == [1, 2]


FILTERS = {
    "equal": (where("topic", "==", "storage"), [0, 1, 2]),
    "equal-float": (where("rating", "==", 1.5), [2]),
    "equal-in-list": (where("tags", "==", "alert"), [1, 3]),
    "not-equal": (where("topic", "!=", "storage"), [3, 4]),
    "not-equal-in-list": (where("tags", "!=", "howto"), [1, 3]),
    "greater": (where("year", ">", 2023), [3, 4]),
    "at-most": (where("rating", "<=", 1.0), [0, 1]),
    "in": (where("year", "in", [2021, 2025]), [0, 4]),
    "not-in": (where("topic", "nin", ["storage", "network"]), [4]),
    "text": (where("title", "text_match", "error"), [1, 3]),
    "empty": (where("tags", "is_empty", None), [2, 4]),
    "or": (combine("or", where("year", "<", 2022), where("topic", "==", "security")), [0, 4]),
    "and-not": (combine("and", where("year", ">=", 2022), combine("not", where("topic", "==", "network"))), [1, 2, 4]),
}


@pytest.mark.parametrize("name", FILTERS)
def test_filter(read_only_store, name):
    filters, expected = FILTERS[name]
    assert numbers(read_only_store.query(query("disk", filters=filters)).nodes) == expected
    assert numbers(read_only_store.get_nodes(filters=filters)) == expected


def test_sparse_and_hybrid_search_with_idf(rest_client, collection_name):
    store = create_store(rest_client, collection_name, **HYBRID)
    text = "disk error e28"
    assert_ranking(hits(store.query(query(text))), cosine_scores(text))
    assert_ranking(hits(store.query(query(text, mode="sparse"))), sparse_scores(text, idf=True))
    # The dense search alone prefers the first text.
    assert store.query(query(text, mode="hybrid")).nodes[0].text == TEXTS[1]
    assert numbers(store.query(query(text, mode="hybrid", filters=where("year", ">", 2022))).nodes) == [2, 3, 4]


@pytest.mark.parametrize("options", [{}, HYBRID], ids=["dense", "hybrid"])
def test_second_store_detects_vector_names(rest_client, collection_name, options):
    create_store(rest_client, collection_name, **options)
    store = QdrantVectorStore(collection_name, client=rest_client, **options)
    assert_ranking(hits(store.query(query("router"))), cosine_scores("router"))


def test_store_accepts_collection_that_another_store_has_created(rest_client, collection_name):
    late_store = QdrantVectorStore(collection_name, client=rest_client)
    create_store(rest_client, collection_name)
    # The store ignores the error only if its text contains "already exists".
    assert late_store.add(nodes()) == IDS


def test_delete(rest_client, collection_name):
    store = create_store(rest_client, collection_name)
    store.delete("network")
    assert numbers(store.get_nodes()) == [0, 1, 2, 4]
    store.delete_nodes(node_ids=IDS[:1])
    assert numbers(store.get_nodes(node_ids=IDS[:3])) == [1, 2]
    store.delete_nodes(filters=where("year", ">=", 2023))
    assert numbers(store.get_nodes()) == [1]
    store.clear()
    assert not rest_client.collection_exists(collection_name)


@pytest.mark.parametrize("api", ["rest", "grpc"])
async def test_asynchronous_methods(request, connection, collection_name, api):
    uses_grpc = api == "grpc" and "url" in connection
    grpc = {"prefer_grpc": True, "grpc_port": request.getfixturevalue("server").port} if uses_grpc else {}
    client = AsyncQdrantClient(**connection, **grpc)
    store = QdrantVectorStore(collection_name, aclient=client, **HYBRID)
    assert await store.async_add(nodes()) == IDS
    text = "disk error e28"
    assert_ranking(hits(await store.aquery(query(text))), cosine_scores(text))
    assert_ranking(hits(await store.aquery(query(text, mode="sparse"))), sparse_scores(text, idf=True))
    assert (await store.aquery(query(text, mode="hybrid"))).nodes[0].text == TEXTS[1]
    await store.adelete("storage")
    await store.adelete_nodes(node_ids=IDS[4:])
    assert numbers(await store.aget_nodes()) == [3]
    await store.aclear()
    assert not await client.collection_exists(collection_name)
    await client.close()
