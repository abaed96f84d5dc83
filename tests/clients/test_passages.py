"""Long texts in a vector with passages, and changes of its model, compared with a model in Python."""

import json
import random
import subprocess
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from conftest import BINARY, running_server
from model_endpoint import ModelEndpoint, embed, relevance
from test_backup_s3 import wait_until
from test_embeddings import Tickets, embedded

MODELS = ["a64", "b64", "c32"]


class Documents(Tickets):
    def write(self, texts, **fields):
        return self.records("upsert", records=[{"key": key, "payload": {"text": text, **fields}} for key, text in texts.items()])

    def search(self, query, **options):
        return self.post("search/search", collection=self.name, near_text=query, **options)["hits"]

    def describe(self):
        response = self.post("collections/get", name=self.name)
        return response["collection"]["spec"]["vectors"], response["status"]["embeddings"]

    def change_model(self, model):
        self.post("collections/update", name=self.name, add_vectors={"default": {"embedding": {"model": model, "replaces": "default"}}})

    def copy_through(self, file, *options):
        copy = Documents(self.http, f"copy-{self.name}")
        for command in [["export", "--collection", self.name, "--file"], ["import", "--collection", copy.name, "--create", *options, "--records"]]:
            subprocess.run([BINARY, *command, file, f"--to={self.http.base_url}"], check=True)
        return copy

    def wait_for(self, model):
        def is_complete():
            vectors, status = self.describe()
            return [vector["embedding"]["model"] for vector in vectors.values()] == [model] and not status["default"]["pending"]

        wait_until(is_complete, "the end of the fill")


@pytest.fixture(scope="module")
def endpoint():
    with ModelEndpoint() as endpoint:
        yield endpoint


@pytest.fixture(scope="module")
def http(endpoint):
    with running_server(endpoint.environment(*MODELS, max_chars=200)) as server, httpx.Client(base_url=server.url, timeout=60) as http:
        yield http


@pytest.fixture
def documents(http, endpoint):
    documents = Documents(http, uuid.uuid4().hex)
    vectors = {"default": {"embedding": {"model": MODELS[0], "fields": ["text"]}}}
    spec = {"name": documents.name, "partitions": 2, "vectors": vectors, "fields": {"text": "text"}}
    documents.post("collections/create", spec=spec | {"annotations": {"part_delimiter": "#part="}})
    embedded(endpoint)
    return documents


def paragraphs(rng, count):
    """Each one fills more than half of a passage."""
    return [" ".join(f"é{rng.randrange(100, 1000)}" for _ in range(12)) for _ in range(count)]


def similarity(model, a, b):
    return sum(x * y for x, y in zip(embed(model, a), embed(model, b)))


def test_random_operations_equal_the_model(documents, endpoint):
    rng = random.Random(1)
    model = MODELS[0]
    state = {}
    for operation in ["upsert"] * 5 + rng.sample(["upsert", "edit", "patch"] * 6 + ["delete", "fill", "model"] * 2, 24):
        key = rng.randrange(12) if operation == "upsert" else rng.choice(list(state))
        embedded(endpoint)
        if operation == "upsert":
            state[key] = paragraphs(rng, rng.choice([1, 2, 9]))
            documents.write({key: "\n\n".join(state[key])})
        elif operation == "delete":
            del state[key]
            documents.records("delete", keys=[key])
        elif operation == "model":
            model = MODELS[MODELS.index(model) + 1]
            documents.change_model(model)
        else:
            new = paragraphs(rng, 1)
            state[key].insert(rng.randrange(len(state[key])), new[0])
            text = "\n\n".join(state[key])
            if operation == "fill":
                documents.records("patch", matching={"filter": f"key = {key}", "set": {"text": text}})
            else:
                documents.write({key: text}) if operation == "edit" else documents.patch({"key": key, "set": {"text": text}})
                assert embedded(endpoint) == new
        documents.wait_for(model)

        query = " ".join(paragraphs(rng, 3))[:190]
        ranking = sorted(((similarity(model, query, text), key, text) for key in state for text in state[key]), reverse=True)
        hits = documents.search(query, limit=4)
        assert [hit["record"]["key"] for hit in hits] == list(dict.fromkeys(key for _, key, _ in ranking))[:4]
        for hit in hits:
            own = [(score, text) for score, key, text in ranking if key == hit["record"]["key"]][:3]
            whole = "\n\n".join(state[hit["record"]["key"]])
            assert hit["score"] == pytest.approx(own[0][0], abs=1e-5)
            for passage, (score, text) in zip(hit["passages"], own, strict=True):
                assert passage["text"] == whole[passage["start"] : passage["end"]] == whole.split("\n")[passage["line"] - 1] == text
                assert passage["score"] == pytest.approx(score, abs=1e-5)
        hits = documents.search(query, limit=5, offset=2, passages={"as_hits": True})
        assert [(hit["record"]["key"], *(passage["text"] for passage in hit["passages"])) for hit in hits] == [row[1:] for row in ranking[2:7]]


def test_words_and_rerankers_select_passages(documents):
    texts = paragraphs(random.Random(2), 30)
    texts[-1] += " needle"
    documents.write({1: "\n\n".join(texts)}, kind="x")
    assert documents.search(texts[3], text={"query": "needle"})[0]["passages"][0]["text"] == texts[-1]
    (hit,) = documents.search(f"{texts[20]} {texts[20]} {texts[25]}", rerank={"model": MODELS[0], "query": texts[25]})
    assert [passage["text"] for passage in hit["passages"]] == [texts[25], texts[20]]
    assert hit["score"] == relevance(texts[25], texts[25])
    (group,) = documents.post("search/search", collection=documents.name, near_text=texts[7], group_by="kind")["groups"]
    assert group["hits"][0]["passages"][0]["text"] == texts[7]
    documents.write({2: "\n\n".join(texts[20:])})
    found = documents.post("search/search", collection=documents.name, text={"query": "needle"}, passages={"as_hits": True})
    assert [(hit["record"]["key"], hit["passages"][0]["text"]) for hit in found["hits"]] == [(2, texts[-1]), (1, texts[-1])]
    assert documents.search("x", passages={"limit": 0})[0]["passages"] == []
    with pytest.raises(ValueError, match="passages.limit.*100.*101"):
        documents.search("x", passages={"limit": 101})


def test_words_count_less_in_long_texts(documents):
    for words, weight, bonus in [(10, 1, 0), (1_600, 0.5, 1), (8_000, 0.3, 1)]:
        documents.write({1: "disk " * words})
        assert documents.search("disk", text={"query": "disk"})[0]["score"] == pytest.approx(1 + weight + bonus)
    assert documents.search("disk", text={"query": "disk"}, fusion={"text_weight": 1})[0]["score"] == 2


def test_words_in_one_passage_count_more_on_all_pages(documents):
    texts = paragraphs(random.Random(4), 150)
    ends = {"apart": ["disk x", "full y"], "together": ["disk full", "x y"]}
    documents.write({key: "\f".join([first, *texts, last]) for key, (first, last) in ends.items()})
    hits = documents.search(texts[5], text={"query": "disk full"})
    assert [hit["record"]["key"] for hit in hits] == ["together", "apart"]
    assert [hit["score"] for hit in documents.search(texts[5], text={"query": "dis"})] == [1, 1], "no word matches"
    assert documents.search(texts[5], text={"query": "disk full"}, limit=1, offset=1) == hits[1:]
    assert documents.search(texts[5], text={"query": "disk full"}, passages={"limit": 0}) == [hit | {"passages": []} for hit in hits]


def test_parts_are_one_hit_with_positions_in_the_document(documents):
    documents.write({"a": "# One\ndisk full today\f", "b": "disk and many other words"})
    documents.write({"a#part=2": "other\fdisk full\f"}, origin={"start": 22, "line": 2, "page": 2, "heading": "One"})
    first, second = documents.search("disk full", limit=2)
    assert (first["record"]["key"], second["record"]["key"]) == ("a#part=2", "b")
    assert [(passage["start"], passage["page"], passage["heading"]) for passage in first["passages"]] == [(28, 3, "One"), (0, 1, "One"), (22, 2, "One")]
    assert documents.search("disk full", limit=1, offset=1) == [second]


@pytest.mark.parametrize("suffix", ["jsonl", "parquet", "csv"])
def test_export_keeps_passages(documents, endpoint, tmp_path, suffix):
    documents.write({1: "\n\n".join(paragraphs(random.Random(3), 5)), 2: "short", 0: "first"})
    embedded(endpoint)
    schema = ["--key=key", "--vector-field=vector:default", "--embed=text", f"--model={MODELS[0]}"] if suffix == "csv" else []
    copy = documents.copy_through(tmp_path / f"file.{suffix}", *schema)
    assert embedded(endpoint) == []
    assert [copy.vector(1), copy.vector(2)] == [documents.vector(1), documents.vector(2)]
    assert len(copy.vector(1)["spans"]) == 10
    point = copy.http.get(f"/collections/{copy.name}/points/1").json()["result"]
    assert len(point["vector"]) == 64
    copy.http.put(f"/collections/{copy.name}/points?wait=true", json={"points": [point | {"id": 3}]}).raise_for_status()
    assert copy.vector(3) == copy.vector(1)
    assert len(copy.post("search/search", collection=copy.name, recommend={"positive": [{"key": 1}]})["hits"]) == 3


def test_single_vector_of_a_long_text_is_reported(documents):
    record = {"key": 1, "payload": {"text": "\n\n".join(paragraphs(random.Random(3), 5))}, "vectors": {"default": embed(MODELS[0], "x")}}
    assert "several passages" in json.dumps(documents.records("upsert", records=[record]))
    assert len(documents.vector(1)["spans"]) == 10


def test_supplied_spans_are_checked(documents):
    def upsert(spans):
        vector = {"members": [embed(MODELS[0], "x")] * 2, "spans": spans}
        documents.records("upsert", records=[{"key": 1, "payload": {"text": "ééé"}, "vectors": {"default": vector}}])

    for spans, error in [([0, 1, 2], "2 members need 4 spans"), ([0, 3, 2, 4], "without overlap")]:
        with pytest.raises(ValueError, match=error):
            upsert(spans)
    upsert([1, 3, 50, 90])
    assert [passage["text"] for passage in documents.search("x")[0]["passages"]] == ["é"]


def test_switch_waits_for_records_that_would_lose_their_vector(documents, tmp_path):
    documents.write({1: "disk"})
    documents.records("upsert", records=[{"key": 2, "vectors": {"default": embed(MODELS[0], "login")}}])
    for model in [MODELS[2], MODELS[0], MODELS[1], MODELS[1]]:
        documents.change_model(model)
        assert {vector["embedding"]["model"] for vector in documents.describe()[0].values()} == {MODELS[0], model}
    wait_until(lambda: "would lose their vector: 1" in json.dumps(documents.describe()[1]), "the refusal")
    assert documents.search("login")[0]["record"]["key"] == 2
    assert list(documents.copy_through(tmp_path / "file.jsonl").describe()[0]) == ["default"]
    documents.records("delete", filter='has_vector("default") and not has_vector("default.next")')
    documents.wait_for(MODELS[1])
    assert documents.vector(1) == pytest.approx(embed(MODELS[1], "disk"), abs=1e-6)


def test_switch_never_mixes_models(documents):
    finished = threading.Event()

    def write_and_search(key):
        rng = random.Random(key)
        while not finished.is_set():
            texts = paragraphs(rng, 2)
            documents.write({key: "\n\n".join(texts)})
            (hit,) = documents.search(texts[1], limit=1)
            assert (hit["record"]["key"], hit["score"]) == (key, pytest.approx(1, abs=1e-5))

    with ThreadPoolExecutor() as pool:
        workers = [pool.submit(write_and_search, key) for key in range(2)]
        try:
            for model in [MODELS[1], MODELS[0], MODELS[2]]:
                documents.change_model(model)
                documents.wait_for(model)
        finally:
            finished.set()
        for worker in workers:
            worker.result()
