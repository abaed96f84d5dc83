"""Collections with derived vectors, with models at a deterministic endpoint."""

import asyncio
import json
import os
import runpy
import subprocess
import warnings
from pathlib import Path

import pandas
import pyarrow.parquet
import pytest

import flotilla_db
from flotilla_db import Embedding, F, FlotillaWarning, Patch, Record, Reranker, VectorParams, stage
from flotilla_db._transport import Transport

NOTES = {"key": [1, 2, 3], "text": ["disk is full", "slow network", "new disk"]}
MANUAL = "".join(f"# {topic}\n\n{f'Prüfe {topic}. ' * 40}\n\n\f" for topic in ["power", "router", "cable"])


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
    settings = {"url": endpoint.url, "retries": 0, "max_chars": 1000}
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


@pytest.mark.parametrize("keeps_schema", [True, False])
def test_edited_parquet_export_gets_new_vectors(create, notes, folder, endpoint, tmp_path, keeps_schema):
    def run(*words):
        subprocess.run([os.environ["FLOTILLA_BIN"], *words, "--data", folder], check=True, timeout=120)

    path = tmp_path / "notes.parquet"
    run("export", notes.name, "--file", path)
    table = pyarrow.parquet.read_table(path)
    texts = pyarrow.array([text.replace("slow network", "lost key") for text in table["text"].to_pylist()])
    table = table.set_column(table.column_names.index("text"), "text", texts)
    pyarrow.parquet.write_table(table if keeps_schema else table.replace_schema_metadata(), path)
    copy = create(embedding="m64")
    endpoint.texts.clear()
    options = [] if keeps_schema else ["--key", "key", "--vector-field", "vector"]
    run("import", copy.name, "--records", path, *options)
    assert [text for _, text in endpoint.texts] == ["lost key"]
    best = copy.search("lost key")[0]
    assert (best.key, best.payload, round(best.score, 2)) == (2, {"text": "lost key"}, 1)
    copy.upsert(table.filter(pyarrow.array([text == "disk is full" for text in texts.to_pylist()])))
    assert copy.get([1])[0].payload == {"text": "disk is full"}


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


def test_ingest_embeds_only_changed_passages(db, create, endpoint, tmp_path):
    docs = create(embedding="m64")
    (tmp_path / "a.md").write_text(MANUAL, "utf-8")
    assert db.ingest(tmp_path, docs.name, fields={"team": "1"}) == flotilla_db.IngestReport(added=1)
    (tmp_path / "a.md").write_text(f"Preface\f{MANUAL}", "utf-8")
    (tmp_path / "b.pdf").touch()
    endpoint.texts.clear()
    with flotilla_db.connect(db.url, api_key=db.api_key) as remote:
        report = remote.ingest(tmp_path, docs.name, model="m64")
    assert (report.updated, report.skipped[0].file) == (1, f"{tmp_path.name}/b.pdf")
    assert endpoint.texts == [("m64", "Preface")]
    assert docs.count('team = "1"') == 1
    with pytest.raises(flotilla_db.InvalidArgumentError, match=r"^model: .* m128, m64"):
        db.ingest(tmp_path)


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
    impatient._inner._schema.spec = notes.info().spec
    monkeypatch.setattr(endpoint, "fault", "slow")
    with pytest.raises(flotilla_db.UnavailableError) as raised:
        impatient.upsert({"key": range(100), "text": "word"})
    assert raised.value.uncertain == [range(32)]


def test_vector_can_have_name_of_its_field(create):
    notes = create(vectors={"text": Embedding("m64", "text"), "image": 2})
    notes.upsert([{"key": 1, "text": "disk", "image": [1, 0]}])
    (hit,) = notes.search("disk", with_vectors=True)
    assert (hit.payload, set(hit.vectors)) == ({"text": "disk"}, {"text", "image"})


def test_dense_vector_is_kept_and_cuts_texts_with_warning(db, create):
    name = create(vectors={"default": VectorParams(kind="dense", embedding=Embedding("m64"))}).name
    notes = db.create_collection(name, embedding="m64", exist_ok=True)
    with pytest.warns(FlotillaWarning, match="m64"):
        notes.upsert([{"key": 1, "text": "long " * 500}])
    with pytest.warns(FlotillaWarning, match="m64"):
        notes.replace(F.text.exists(), [{"key": 1, "text": "longer " * 500}])


def test_existing_collection_must_have_same_embedding(db, notes):
    db.create_collection(notes.name, embedding="m64", exist_ok=True)
    with pytest.raises(flotilla_db.AlreadyExistsError, match="embedding.model is m64, not m128"):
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


def test_hits_contain_and_show_passages(notes):
    notes.upsert([{"key": "a.pdf", "file": "a.pdf", "text": MANUAL, "size": 7}])
    hits = notes.search("cable", limit=1)
    best = hits[0].passages[0]
    assert (best.text, best.page, best.heading) == (MANUAL[best.start : best.end], 3, "cable")
    titles, row = repr(hits).splitlines()
    assert titles.split() == ["file", "score", "page", "heading", "passage"]
    assert row.startswith("a.pdf") and "Prüfe cable." in row
    mixed = repr(notes.search("cable"))
    assert "size" in mixed and "slow network" in mixed and "power" not in mixed
    assert [len(notes.search("cable", passages=count)[0].passages) for count in (None, 0, 2)] == [3, 0, 2]
    hits = notes.query(stage.nearest("cable cable router").limit(2), passages_as_hits=True)
    assert [[passage.page for passage in hit.passages] for hit in hits] == [[3], [2]]


@pytest.mark.parametrize("form", ["copy", "to_pandas", "to_arrow", "to_polars"])
def test_copy_keeps_vectors_of_passages(notes, create, endpoint, form):
    notes.upsert([{"key": 4, "text": MANUAL}])
    copy = create(embedding="m64")
    for records in [notes.get([4], with_vectors=True), notes.search("disk", with_vectors=True)]:
        endpoint.texts.clear()
        copy.upsert(getattr(records, form)())
        assert endpoint.texts == []
    expected, actual = (each.scan(with_vectors=True).to_list() for each in (notes, copy))
    assert [record.payload for record in actual] == [record.payload for record in expected]
    assert actual[0].vectors["default"] == pytest.approx(expected[0].vectors["default"])
    assert actual[3].vectors["default"].members == pytest.approx(expected[3].vectors["default"].members)
    assert actual[3].vectors["default"].spans == expected[3].vectors["default"].spans
    with pytest.raises(flotilla_db.InvalidArgumentError, match="row 3.*several passages"):
        actual.to_numpy()


def test_size_of_texts_limits_batches_and_extends_timeout(db, notes, monkeypatch):
    calls = []
    begin = Transport.begin
    monkeypatch.setattr(Transport, "begin", lambda self, call: calls.append(call) or begin(self, call))
    payload = {"text": "Größen. " * 7000}
    db[notes.name].upsert({"key": [1, 2], **payload})
    db[notes.name].upsert([Record(1, payload), Record(2, payload)])
    db[notes.name].patch([Patch(1, payload), Patch(2, payload)])
    assert [call.timeout for call in calls] == [30 + 70] * 6


def test_existing_collection_is_accepted_during_and_after_change_of_model(db, notes, endpoint):
    notes.upsert([{"key": 4, "text": "rejected " * 50}])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(endpoint, "chars_max", 400)
        notes.change_model("m128", wait=False)
        for model in ("m64", "m128"):
            db.create_collection(notes.name, embedding=model, exist_ok=True)
        with pytest.raises(FlotillaWarning, match="m128"):
            notes.change_model("m128", timeout=60)
        notes.delete([4])
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FlotillaWarning)
        notes.change_model("m128", timeout=60)
    db.create_collection(notes.name, embedding="m128", exist_ok=True).change_model("m128")
    with pytest.warns(FlotillaWarning, match="from m64 to m128"):
        db.create_collection(notes.name, embedding="m64", exist_ok=True)
    assert notes.search("disk", with_vectors=True).to_numpy("default").shape == (3, 128)
