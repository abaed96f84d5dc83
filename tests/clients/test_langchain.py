"""Tests langchain-qdrant with LangChain's standard suite, and with sparse, hybrid and MMR searches."""

import uuid

import pytest
from langchain_core.embeddings import Embeddings
from langchain_qdrant import QdrantVectorStore, RetrievalMode, SparseEmbeddings, SparseVector
from langchain_qdrant.qdrant import QdrantVectorStoreError
from langchain_tests.integration_tests.vectorstores import EMBEDDING_SIZE, VectorStoreIntegrationTests
from pydantic import ValidationError
from qdrant_client import models

from stub_models import ARTICLES, TEXTS, assert_ranking, cosine_scores, dense, rrf_scores, sparse, sparse_scores

# These tests use IDs such as "1". Flotilla accepts them.
USE_TEXT_IDS = {
    "test_add_documents_by_id_with_mutation",
    "test_add_documents_with_ids_is_idempotent",
    "test_deleting_bulk_documents",
    "test_deleting_documents",
    "test_get_by_ids",
}


class StoreWithDocumentIds(QdrantVectorStore):
    """Returns documents in the form that the standard suite expects, so that the suite also checks the stored data."""

    @classmethod
    def _document_from_point(cls, *arguments, **options):
        document = super()._document_from_point(*arguments, **options)
        del document.metadata["_collection_name"]
        # The store generates UUIDs without hyphens. Flotilla returns the ID "1" as the number 1.
        document.id = str(document.metadata.pop("_id")).replace("-", "")
        return document


class TestStandardSuite(VectorStoreIntegrationTests):
    @pytest.fixture
    def vectorstore(self, request, connection, rest_client, collection_name):
        def expect_failure(error, reason):
            request.applymarker(pytest.mark.xfail(raises=error, reason=reason))

        test = request.node.originalname.removesuffix("_async")
        if test == "test_add_documents_with_existing_ids":
            expect_failure(ValidationError, "langchain-qdrant cannot add documents with and without IDs in one call")
        elif test in USE_TEXT_IDS and "url" not in connection:
            expect_failure(ValueError, "Qdrant only accepts numbers and UUIDs as IDs")
        rest_client.create_collection(collection_name, models.VectorParams(size=EMBEDDING_SIZE, distance=models.Distance.COSINE))
        return StoreWithDocumentIds(rest_client, collection_name, self.get_embeddings())


class DenseStub(Embeddings):
    def embed_documents(self, texts):
        return [dense(text) for text in texts]

    def embed_query(self, text):
        return dense(text)


class SparseStub(SparseEmbeddings):
    def embed_documents(self, texts):
        return [self.embed_query(text) for text in texts]

    def embed_query(self, text):
        indices, values = sparse(text)
        return SparseVector(indices=indices, values=values)


@pytest.fixture(params=["rest", "grpc"])
def options(request, connection, collection_name):
    """The arguments that select the server, the API and the collection."""
    options = {**connection, "collection_name": collection_name}
    if request.param == "grpc" and "url" in connection:
        options.update(prefer_grpc=True, grpc_port=request.getfixturevalue("server").port)
    return options


def create_store(options, mode=RetrievalMode.DENSE, **more):
    return QdrantVectorStore.from_texts(
        TEXTS,
        embedding=DenseStub(),
        sparse_embedding=SparseStub(),
        metadatas=[{"topic": topic, "details": {"year": year}} for _, topic, year in ARTICLES],
        retrieval_mode=mode,
        **options,
        **more,
    )


def search(store, query, k=10, **options):
    return [(document.page_content, score) for document, score in store.similarity_search_with_score(query, k=k, **options)]


def test_dense_search_with_filter_offset_and_threshold(options):
    store = create_store(options)
    assert_ranking(search(store, "disk"), cosine_scores("disk"))
    assert_ranking(search(store, "disk", k=2, offset=1), cosine_scores("disk", TEXTS[1:3]))
    assert_ranking(search(store, "disk", score_threshold=0.9), cosine_scores("disk", TEXTS[:2]))
    recent_storage = models.Filter(must=[
        models.FieldCondition(key="metadata.topic", match=models.MatchValue(value="storage")),
        models.FieldCondition(key="metadata.details.year", range=models.Range(gte=2022)),
    ])
    assert_ranking(search(store, "disk", filter=recent_storage), cosine_scores("disk", TEXTS[1:3]))


@pytest.mark.parametrize("idf", [False, True], ids=["plain", "idf"])
def test_sparse_search(options, idf):
    store = create_store(options, RetrievalMode.SPARSE, sparse_vector_params={"modifier": models.Modifier.IDF} if idf else {})
    assert_ranking(search(store, "the error e28"), sparse_scores("the error e28", idf=idf))


def test_hybrid_search_fuses_ranks(options):
    store = create_store(options, RetrievalMode.HYBRID)
    query = "router packets error"
    assert_ranking(search(store, query), rrf_scores(cosine_scores(query), sparse_scores(query, idf=False)))


def test_mmr_prefers_different_texts(options):
    store = create_store(options)
    documents = store.max_marginal_relevance_search("disk volume", k=2, fetch_k=4, lambda_mult=0.9)
    assert documents[0].page_content == TEXTS[1]
    assert documents[1].page_content == TEXTS[3]


def test_ids_without_hyphens_are_uuids(options):
    store = create_store(options)
    (key,) = store.add_texts(["a new key"])
    (document,) = store.get_by_ids([key])
    assert (document.page_content, document.metadata["_id"]) == ("a new key", str(uuid.UUID(key)))
    assert store.delete([str(uuid.UUID(key))])
    assert store.get_by_ids([key]) == []


@pytest.mark.needs_server
def test_existing_collection_is_validated_and_recreated(options):
    create_store(options, RetrievalMode.HYBRID)
    models_of_store = {"embedding": DenseStub(), "sparse_embedding": SparseStub(), "retrieval_mode": RetrievalMode.HYBRID}
    assert len(search(QdrantVectorStore.from_existing_collection(**models_of_store, **options), "disk")) == len(TEXTS)
    with pytest.raises(QdrantVectorStoreError, match="COSINE"):
        QdrantVectorStore.from_existing_collection(**models_of_store, **options, distance=models.Distance.DOT)
    store = create_store(options, distance=models.Distance.DOT, force_recreate=True)
    assert store.client.count(store.collection_name).count == len(TEXTS)
