"""The stores of the package `flotilla-db` for LangChain and LlamaIndex, on an opened folder."""

import json
import re
import subprocess
import uuid

import flotilla_db
import pytest
from flotilla_db import F, InvalidArgumentError
from flotilla_db.langchain import FlotillaVectorStore as LangChainStore
from flotilla_db.llama_index import FlotillaVectorStore as LlamaStore
from langchain_core.documents import Document
from langchain_tests.integration_tests.vectorstores import VectorStoreIntegrationTests
from llama_index.core.schema import NodeRelationship, RelatedNodeInfo, TextNode
from llama_index.core.vector_stores.types import MetadataFilter, MetadataFilters, VectorStoreQuery
from llama_index.core.vector_stores.utils import build_metadata_filter_fn

from conftest import BINARY, ROOT, running_server
from model_endpoint import ModelEndpoint
from stub_models import ARTICLES, TEXTS, dense
from test_langchain import DenseStub

MODEL = "words256"
IDS = ["0", "1", "2", "3", "4"]
METADATA = [{"key": topic, "year": year, "words": text.split()} for text, topic, year in ARTICLES]
MANUAL = "".join(f"# {topic}\n\n{f'Check the {topic}. ' * 16}\n\n\f" for topic in ["disk", "router", "cable"])


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("stores") / "data"


@pytest.fixture(scope="module")
def db(folder):
    with ModelEndpoint() as endpoint, pytest.MonkeyPatch.context() as patch:
        patch.setenv("FLOTILLA_BIN", str(BINARY))
        config = folder.with_name("config.yaml")
        config.write_text(json.dumps({"models": {"endpoints": {MODEL: {"url": endpoint.url, "max_chars": 400}}}}))
        with flotilla_db.open(folder, config=config) as client:
            yield client


@pytest.fixture
def name():
    return f"test-{uuid.uuid4().hex}"


class TestStandardSuite(VectorStoreIntegrationTests):
    @pytest.fixture(params=["server", "caller"])
    def vectorstore(self, request, db):
        store = LangChainStore(db, request.param, MODEL if request.param == "server" else self.get_embeddings())
        yield store
        store.delete(filter="true")


def ids(documents):
    return "".join(document.id for document in documents)


def test_examples_print_documented_output(db, folder, monkeypatch, capsys):
    monkeypatch.chdir(folder.parent)
    page = (ROOT / "docs/src/frameworks.md").read_text().replace("Xenova/all-MiniLM-L6-v2", MODEL)
    examples = re.findall(r"```python\n(.*?)```\n\n```text\n(.*?)```", page, re.S)
    assert len(examples) == 2
    for program, expected in examples:
        variables = {}
        exec(program, variables)
        variables["store"].client.close()
        assert capsys.readouterr().out == expected


def test_langchain_filters_and_search_types(db, name):
    store = LangChainStore.from_texts(TEXTS, DenseStub(), METADATA, ids=IDS, db=db, collection=name)
    for filter, expected in [
        ({}, "01234"),
        ({"key": "storage", "year": {"$gt": 2021, "$lte": 2024}}, "12"),
        ({"$or": [{"key": {"$nin": ["storage"]}}, {"year": [2021]}]}, "034"),
        ({"$not": {"words": {"$ne": "error"}}}, "13"),
        ("year < 2022", "0"),
        (F.year >= 2025, "4"),
    ]:
        assert sorted(ids(store.similarity_search("disk", 9, filter=filter))) == list(expected)
    assert ids(store.similarity_search("disk e28", 1)) == "0"
    assert ids(store.similarity_search("disk e28", 1, hybrid=True)) == "1"
    assert ids(store.similarity_search_by_vector(dense("router"), 1)) == "3"
    assert ids(store.search("disk", "similarity_score_threshold", score_threshold=0.9)) == "01"
    assert ids(store.search("disk volume", "mmr", k=2, lambda_mult=0.1, filter="year < 2025")) == "13"
    with pytest.raises(InvalidArgumentError, match="filter.year.*'like'"):
        store.delete(filter={"year": {"$like": 1}})
    with pytest.raises(InvalidArgumentError, match="either"):
        store.delete(filter={})


def test_ids_and_reserved_metadata_return_unchanged(db, name):
    store = LangChainStore(db, name, MODEL)
    document = Document(" disk\n", id="AB" * 16, metadata={"text": 1, "_flotilla": None, "vector": [1.5]})
    assert store.get_by_ids(store.add_documents([document])) == store.similarity_search("disk") == [document]


def test_collection_never_mixes_models(db, name):
    with pytest.raises(InvalidArgumentError, match="embedding: is required"):
        LangChainStore(db, name)
    LangChainStore(db, name, MODEL)
    with pytest.raises(InvalidArgumentError, match="embedding: must be omitted"):
        LangChainStore(db, name, DenseStub())


def test_key_that_only_reads_can_name_the_model(name, tmp_path):
    create_key = [BINARY, "keys", "create", "--file", tmp_path / "keys.json"]
    keys = [subprocess.check_output([*create_key, "--name", role, "--grant", role], text=True).strip() for role in ("admin", "read")]
    environment = {"FLOTILLA_SECURITY_API_KEYS_FILE": str(tmp_path / "keys.json")}
    with ModelEndpoint() as endpoint, running_server(environment | endpoint.environment(MODEL)) as server:
        admin, reader = (flotilla_db.connect(server.url, api_key=key) for key in keys)
        with admin, reader:
            LangChainStore(admin, name, MODEL).add_texts(TEXTS)
            assert len(LangChainStore(reader, name, MODEL).similarity_search(TEXTS[0], 2)) == 2
            with pytest.raises(flotilla_db.AccessDeniedError):
                LangChainStore(reader, name, "other")


@pytest.mark.parametrize("mode", ["default", "hybrid"])
async def test_long_document_returns_as_passages(db, name, mode):
    store = LangChainStore(db, name, MODEL, hybrid=mode == "hybrid")
    store.add_texts([MANUAL], [{"file": "manual.pdf"}], ids=["manual"])
    first, second = store.similarity_search("cable cable router", 2)
    assert first.metadata == {"file": "manual.pdf", "line": 9, "page": 3, "heading": "cable"}
    assert "router" in second.page_content and "disk" not in second.page_content
    assert store.max_marginal_relevance_search("cable") == [first]
    assert [each.page_content for each in store.similarity_search("cable", passages=0)] == [MANUAL]

    retriever = LlamaStore(db, name).as_index().as_retriever(vector_store_query_mode=mode)
    nodes = [each.node for each in await retriever.aretrieve("cable cable router")]
    assert [MANUAL[node.start_char_idx : node.end_char_idx] for node in nodes] == [first.page_content, second.page_content]
    assert (nodes[0].metadata, nodes[0].parent_node.node_id) == (first.metadata, "manual")


def test_ingested_files_have_only_their_source_as_metadata(db, name, tmp_path):
    (tmp_path / "manual.md").write_text(MANUAL.replace("\f", ""))
    db.ingest(tmp_path, collection=name, model=MODEL)
    (found,) = LangChainStore(db, name).similarity_search("cable", 1)
    assert found.metadata == {"file": f"{tmp_path.name}/manual.md", "title": "disk", "type": "markdown", "line": 9, "heading": "cable"}


def test_file_in_parts_is_read_and_deleted_whole(db, name, tmp_path):
    text = f"{'x' * 30}\n" * 5000
    (tmp_path / "long.txt").write_text(text)
    db.ingest(tmp_path, collection=name, model=MODEL)
    store = LangChainStore(db, name)
    ids = [f"{tmp_path.name}/long.txt"]
    assert [document.page_content for document in store.get_by_ids(ids)] == [text]
    store.delete(ids)
    assert store.similarity_search("x") == []


@pytest.fixture
def articles(db, name):
    store = LlamaStore(db, name)
    assert store.get_nodes() == []
    nodes = []
    for id, text, metadata in zip(IDS, TEXTS, METADATA):
        source = {NodeRelationship.SOURCE: RelatedNodeInfo(node_id=metadata["key"])}
        nodes.append(TextNode(id_=id, text=text, metadata=metadata, relationships=source, embedding=dense(text)))
    assert store.get_nodes(store.add(nodes)) == [node.model_copy(update={"embedding": None}) for node in nodes]
    return store


def test_llama_index_filters_equal_its_reference(articles):
    cases = [("year", operator, 2022) for operator in ["==", "!=", "<", "<=", ">", ">="]]
    cases += [("key", operator, ["network", "security"]) for operator in ["in", "nin"]]
    cases += [("words", operator, ["disk", "error"]) for operator in ["any", "all"]]
    cases += [("key", operator, text) for operator in ["text_match", "text_match_insensitive"] for text in ["or", "OR", "*"]]
    cases += [("words", "contains", "disk"), ("words", "is_empty", None)]
    conditions = [MetadataFilter(key=key, operator=operator, value=value) for key, operator, value in cases]
    single = [MetadataFilters(filters=[each]) for each in conditions]
    for filters in single + [MetadataFilters(filters=conditions[2:4], condition=each) for each in ["and", "or", "not"]]:
        matches = build_metadata_filter_fn(lambda id: METADATA[int(id)], filters)
        found = articles.get_nodes(filters=MetadataFilters(filters=[filters]))
        assert [node.node_id for node in found] == list(filter(matches, IDS)), filters


def test_llama_index_counts_an_empty_text_as_empty(db, name):
    store = LlamaStore(db, name, fields={"year": "integer"})
    metadata = [{"note": "", "year": 1}, {"note": "a"}, {"year": 2}]
    store.add([TextNode(id_=str(n), text="a", metadata=each, embedding=dense("a")) for n, each in enumerate(metadata)])
    for key, expected in [("note", ["0", "2"]), ("year", ["1"])]:
        filters = MetadataFilters(filters=[MetadataFilter(key=key, operator="is_empty", value=None)])
        assert [node.node_id for node in store.get_nodes(filters=filters)] == expected


def test_llama_index_modes_and_deletes(articles):
    def query(text, limit, **options):
        return "".join(articles.query(VectorStoreQuery(dense(text), limit, query_str=text, **options)).ids)

    assert query("disk e28", 1) == query("disk e28", 1, mode="hybrid", alpha=1) == "0"
    assert query("disk e28", 1, mode="hybrid", alpha=0.1) == query("e28", 9, mode="text_search") == "1"
    assert query("disk volume", 2, mode="mmr", mmr_threshold=0.1, doc_ids=["storage", "network"]) == "13"
    assert query("disk", 9, node_ids=["2"]) == "2"
    articles.delete_nodes()
    articles.delete("storage")
    articles.delete_nodes(["3", "4"], MetadataFilters(filters=[MetadataFilter(key="year", value=2025)]))
    assert query("disk", 9) == "3"
    articles.clear()
    assert query("disk", 9) == ""


def test_store_uses_the_template_of_its_name(db):
    db.create_collection("customer-*", embedding=MODEL, fields={"text": "text"})
    LangChainStore(db, "customer-a").add_texts(TEXTS)
    assert db["customer-a"].count() == len(TEXTS)
