"""Tests qdrant-haystack with Haystack's standard suites for document stores, and with its three retrievers."""

from dataclasses import replace

import numpy
import pytest
from haystack import Document
from haystack.dataclasses import SparseEmbedding
from haystack.document_stores.errors import DuplicateDocumentError
from haystack.errors import FilterError
from haystack.testing import document_store as suites
from haystack_integrations.components.retrievers.qdrant import (
    QdrantEmbeddingRetriever,
    QdrantHybridRetriever,
    QdrantSparseEmbeddingRetriever,
)
from haystack_integrations.document_stores.qdrant import QdrantDocumentStore

from stub_models import ARTICLES, DIMS, TEXTS, assert_ranking, cosine_scores, dense, rrf_scores, sparse, sparse_scores

REJECTS_NONE = pytest.mark.xfail(raises=FilterError, reason="qdrant-haystack rejects comparisons with None")
# These tests also fail with Qdrant's in-process client.
EXPECTED_FAILURES = {
    "test_comparison_equal_with_none": REJECTS_NONE,
    "test_comparison_not_equal_with_none": REJECTS_NONE,
    "test_comparison_greater_than_with_none": REJECTS_NONE,
    "test_comparison_greater_than_equal_with_none": REJECTS_NONE,
    "test_comparison_less_than_with_none": REJECTS_NONE,
    "test_comparison_less_than_equal_with_none": REJECTS_NONE,
    "test_not_operator": pytest.mark.xfail(raises=AssertionError, reason="qdrant-haystack translates NOT to 'none' instead of 'not all'"),
    "test_missing_top_level_operator_key": pytest.mark.xfail(raises=ValueError, reason="qdrant-haystack raises another type of error"),
}


def unit_vector(document):
    vector = numpy.array(document.embedding or [])
    return vector / (numpy.linalg.norm(vector) or 1.0)


class TestStandardSuites(
    suites.DocumentStoreBaseExtendedTests,
    suites.CountDocumentsByFilterTest,
    suites.CountUniqueMetadataByFilterTest,
    suites.GetMetadataFieldsInfoTest,
    suites.GetMetadataFieldMinMaxTest,
    suites.GetMetadataFieldUniqueValuesTest,
):
    @pytest.fixture
    def document_store(self, request, connection, collection_name):
        if failure := EXPECTED_FAILURES.get(request.node.name):
            request.applymarker(failure)
        store = QdrantDocumentStore(**connection, index=collection_name, return_embedding=True, progress_bar=False)
        yield store
        store.close()

    @staticmethod
    def assert_documents_are_equal(received, expected):
        """Ignores the order of the documents, and the length of vectors, which the distance Cosine may change."""
        received, expected = (sorted(documents, key=lambda document: document.id) for documents in (received, expected))
        assert [replace(one, embedding=None) for one in received] == [replace(one, embedding=None) for one in expected]
        for left, right in zip(received, expected):
            assert numpy.allclose(unit_vector(left), unit_vector(right), atol=1e-6)

    def test_write_documents(self, document_store):
        """The suite requires this test of the store's default policy."""
        documents = [Document(content="text")]
        assert document_store.write_documents(documents) == 1
        with pytest.raises(DuplicateDocumentError):
            document_store.write_documents(documents)


def embed_sparse(text):
    return SparseEmbedding(*sparse(text))


def articles():
    return [
        Document(content=text, meta={"topic": topic, "year": year}, embedding=dense(text), sparse_embedding=embed_sparse(text))
        for text, topic, year in ARTICLES
    ]


def create_store(connection, name, **options):
    return QdrantDocumentStore(
        **connection,
        index=name,
        embedding_dim=DIMS,
        use_sparse_embeddings=True,
        sparse_idf=True,
        progress_bar=False,
        scroll_size=2,
        payload_fields_to_index=[{"field_name": "meta.topic", "field_schema": "keyword"}],
        **options,
    )


@pytest.fixture(scope="module", params=["rest", "grpc"])
def store(request, connection, rest_client):
    uses_grpc = request.param == "grpc" and "url" in connection
    grpc = {"prefer_grpc": True, "grpc_port": request.getfixturevalue("server").port} if uses_grpc else {}
    store = create_store(connection, f"haystack-{request.param}", **grpc)
    assert store.write_documents(articles()) == len(ARTICLES)
    yield store
    store.close()
    rest_client.delete_collection(store.index)


def hits(result):
    return [(document.content, document.score) for document in result["documents"]]


def test_scroll_returns_all_pages_with_vectors(store):
    documents = {document.content: document for document in store.filter_documents()}
    assert sorted(documents) == sorted(TEXTS)
    for text, document in documents.items():
        vector = document.sparse_embedding
        assert dict(zip(vector.indices, vector.values)) == dict(zip(*sparse(text)))


def test_dense_retriever(store):
    retriever = QdrantEmbeddingRetriever(store)
    assert_ranking(hits(retriever.run(dense("disk"))), cosine_scores("disk"))
    assert_ranking(hits(retriever.run(dense("disk"), score_threshold=0.9)), cosine_scores("disk", TEXTS[:2]))
    recent = {"field": "meta.year", "operator": ">", "value": 2022}
    assert_ranking(hits(retriever.run(dense("disk"), filters=recent)), cosine_scores("disk", TEXTS[2:]))


def test_sparse_retriever_with_idf(store):
    query = "the error e28"
    assert_ranking(hits(QdrantSparseEmbeddingRetriever(store).run(embed_sparse(query))), sparse_scores(query, idf=True))


def test_hybrid_retriever(store):
    query = "router packets error"
    result = QdrantHybridRetriever(store).run(dense(query), embed_sparse(query))
    assert_ranking(hits(result), rrf_scores(cosine_scores(query), sparse_scores(query, idf=True)))


def test_retrievers_return_groups(store):
    def texts(result):
        return [text for text, _ in hits(result)]

    groups = {"group_by": "meta.topic", "top_k": 2}
    assert texts(QdrantEmbeddingRetriever(store, **groups, group_size=2).run(dense("disk"))) == [TEXTS[0], TEXTS[1], TEXTS[3]]
    query = "router packets error"
    assert texts(QdrantSparseEmbeddingRetriever(store, **groups, group_size=1).run(embed_sparse(query))) == [TEXTS[3], TEXTS[1]]
    assert texts(QdrantHybridRetriever(store, **groups, group_size=1).run(dense(query), embed_sparse(query))) == [TEXTS[3], TEXTS[1]]


@pytest.mark.needs_server
def test_second_store_validates_collection(store, connection):
    assert create_store(connection, store.index).count_documents() == len(ARTICLES)
    with pytest.raises(ValueError, match="similarity"):
        create_store(connection, store.index, similarity="l2").count_documents()


async def test_asynchronous_methods(connection, collection_name):
    store = create_store(connection, collection_name)
    assert await store.write_documents_async(articles()) == len(ARTICLES)
    query = "router packets error"
    result = await QdrantHybridRetriever(store).run_async(dense(query), embed_sparse(query))
    assert_ranking(hits(result), rrf_scores(cosine_scores(query), sparse_scores(query, idf=True)))
    storage = {"field": "meta.topic", "operator": "==", "value": "storage"}
    assert await store.update_by_filter_async(storage, {"year": 2000}) == 3
    assert await store.delete_by_filter_async({"field": "meta.year", "operator": "<", "value": 2001}) == 3
    assert sorted(document.content for document in await store.filter_documents_async()) == sorted(TEXTS[3:])
    await store.close_async()
