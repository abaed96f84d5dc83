"""Collections with derived vectors, with models at a deterministic endpoint."""

import asyncio
import json
import runpy
import warnings
from pathlib import Path

import pandas
import pytest

import flotilla_db
from flotilla_db import Embedding, F, FlotillaWarning, Patch, Record, Reranker, stage
from flotilla_db._transport import Transport

NOTES = {"key": [1, 2, 3], "text": ["disk is full", "slow network", "new disk"]}


@pytest.fixture(scope="module")
def endpoint():
    module = runpy.run_path(str(Path(__file__).parents[3] / "tests/clients/model_endpoint.py"))
    with module["ModelEndpoint"]() as started:
        yield started


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("embeddings")


@pytest.fixture(scope="module")
def db(endpoint, folder, tmp_path_factory):
    settings = {"url": endpoint.url, "retries": 0, "max_chars": 2000}
    config = tmp_path_factory.mktemp("config") / "config.yaml"
    endpoints = {f"m{dims}": {**settings, "dims": dims} for dims in (64, 128)}
    config.write_text(json.dumps({"models": {"endpoints": endpoints}}))
    with flotilla_db.open(folder, config=config) as client:
        yield client


@pytest.fixture
def notes(create):
    notes = create(embedding="m64")
    notes.upsert(NOTES)
    return notes


def test_searches_accept_texts(notes):
    assert [hits[0].key for hits in notes.search_batch(["network", "is full"] * 20)] == [2, 1] * 20
    assert notes.search("network", rerank=Reranker("m64", "disk"))[0].key == 3
    best = notes.query(stage.rerank(stage.nearest("disk"), by="m64"))[0]
    assert (best.key, best.score) == (3, 0.5)
    with pytest.raises(flotilla_db.InvalidArgumentError, match="list of queries"):
        notes.search_batch("disk")


@pytest.mark.parametrize("with_vectors", [False, True])
def test_frame_of_hits_keeps_derived_and_own_vectors(create, with_vectors):
    notes = create(vectors={"text": Embedding("m64"), "image": 2})
    notes.upsert({**NOTES, "image": [[0, 1]] * 3})
    notes.upsert(notes.search("disk", with_vectors=with_vectors).to_pandas())
    records = notes.scan(with_vectors=True).to_list()
    assert [record.payload for record in records] == [{"text": text} for text in NOTES["text"]]
    assert (records.to_numpy("image").tolist(), notes.search("network")[0].key) == ([[0, 1]] * 3, 2)


def test_only_changed_passages_are_embedded_again(create, endpoint, tmp_path):
    docs = create(embedding="m64")

    def embedded(text):
        (tmp_path / "a.md").write_text(text)
        endpoint.texts.clear()
        docs.replace(F.file.exists(), flotilla_db.read_passages(tmp_path))
        return [text for _, text in endpoint.texts]

    text = "".join(f"# Part {n}\nText\n" for n in range(100))
    assert len(embedded(text)) == 100
    assert embedded(text) == []
    assert embedded(f"Preface\n{text}") == ["Preface"]
    assert embedded("Preface") == []
    assert docs.count() == 1


def test_all_inputs_use_small_batches(db, notes, monkeypatch):
    calls = []
    begin = Transport.begin
    monkeypatch.setattr(Transport, "begin", lambda self, call: calls.append(call) or begin(self, call))
    rows = [{"key": key, "text": "word"} for key in range(40)]
    for data in [iter(rows), pandas.DataFrame(rows), [Record(key, {"text": "word"}) for key in range(40)]]:
        db[notes.name].upsert(data)
    db[notes.name].patch(Patch(key, set={"text": "word"}) for key in range(40))
    assert [call.body.count(b"word") for call in calls] == [32, 8] * 4


def test_slow_model_receives_one_batch_at_a_time(db, notes, endpoint, monkeypatch):
    impatient = db.with_options(timeout=0.5)[notes.name]
    impatient._inner._cached_spec = notes.info().spec
    monkeypatch.setattr(endpoint, "fault", "slow")
    with pytest.raises(flotilla_db.UnavailableError) as raised:
        impatient.upsert({"key": range(100), "text": "word"})
    assert raised.value.uncertain == [range(32)]


def test_vector_can_have_name_of_its_field(create):
    notes = create(vectors={"text": Embedding("m64", "text"), "image": 2})
    notes.upsert([{"key": 1, "text": "disk", "image": [1, 0]}])
    (hit,) = notes.search("disk", with_vectors=True)
    assert (hit.payload, set(hit.vectors)) == ({"text": "disk"}, {"text", "image"})


def test_cut_text_causes_warning(notes):
    with pytest.warns(FlotillaWarning, match="m64"):
        notes.upsert([{"key": 1, "text": "long " * 500}])
    with pytest.warns(FlotillaWarning, match="m64"):
        notes.replace(F.text.exists(), [{"key": 1, "text": "longer " * 500}])


def test_existing_collection_must_have_same_embedding(db, notes):
    db.create_collection(notes.name, embedding="m64", exist_ok=True)
    with pytest.raises(flotilla_db.AlreadyExistsError, match="embedding.model is 'm64', not 'm128'"):
        db.create_collection(notes.name, embedding="m128", exist_ok=True)


def test_running_server_must_have_requested_models(db, folder):
    with pytest.raises(flotilla_db.UnavailableError, match="already runs without the model `org/other`"):
        flotilla_db.open(folder, models=["m64", "org/other"])
    assert db.models() == ["m128", "m64"]


def test_wait_reports_failure_and_progress(notes, endpoint, folder, capsys):
    endpoint.fault = 503
    notes.alter(add_vectors={"v2": Embedding("m128")})
    # In these tests, a warning is an exception.
    with pytest.raises(FlotillaWarning, match="m128.*503"):
        notes.wait_for_embeddings(timeout=60)
    with pytest.warns(FlotillaWarning), pytest.raises(flotilla_db.UnavailableError, match="3 pending"):
        notes.wait_for_embeddings(timeout=0)
    endpoint.fault = None

    async def wait():
        async with await flotilla_db.open_async(folder, models=["m128"]) as db:
            await db[notes.name].wait_for_embeddings(timeout=60, progress=True)

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FlotillaWarning)
        asyncio.run(wait())
    assert "3/3" in capsys.readouterr().err
    assert notes.search("network")[0].key == 2
    assert endpoint.texts[-1] == ("m128", "network")
