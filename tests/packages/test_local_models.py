"""Local models: the real all-MiniLM-L6-v2 against onnxruntime, and downloads from a faulty hub."""

import json
import os
import shutil
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pytest
import requests

from servers import TIMEOUT_S, single_server, wait_until

MODEL = "Xenova/all-MiniLM-L6-v2"
TOKEN = "secret-of-the-hub"
# Three texts have equal lengths. The last one has exactly 256 tokens.
TEXTS = ["the disk is full", "Grüße aus 東京 🙂", "a cat is asleep", "x", "my boat is red", "sea " * 254]


def download(name):
    from huggingface_hub import hf_hub_download

    return hf_hub_download(MODEL, name)


def reference_encoder():
    from tokenizers import Tokenizer, Truncation

    tokenizer = Tokenizer.from_file(download("tokenizer.json"))
    tokenizer.padding = None
    tokenizer.truncation = Truncation(max_length=256)
    return tokenizer.compile()


def reference_vectors(texts):
    from onnxruntime import InferenceSession

    session = InferenceSession(download("onnx/model.onnx"))
    encoder = reference_encoder()
    for text in texts:
        ids = np.array([encoder.encode(text).ids], dtype=np.int64)
        inputs = {"input_ids": ids, "attention_mask": np.ones_like(ids), "token_type_ids": np.zeros_like(ids)}
        mean = session.run(None, inputs)[0][0].mean(axis=0)
        yield mean / np.linalg.norm(mean)


def create(server, name, model="m"):
    # The dot product stores the model's vectors unchanged. A dense vector cuts long texts like the reference.
    vector = {"kind": "dense", "distance": "dot", "embedding": {"model": model, "fields": ["text"]}}
    request = {"spec": {"name": name, "vectors": {"default": vector}}}
    return requests.post(f"{server.url}/v1/collections/create", json=request, timeout=TIMEOUT_S)


def embed(server, texts):
    """Returns the vectors and the warnings, and leaves no vector that a later call could reuse."""
    records = [{"key": key, "payload": {"text": text}} for key, text in enumerate(texts)]
    coverage = server.call("records/upsert", {"collection": "c", "records": records})["coverage"]
    selection = {"collection": "c", "keys": list(range(len(texts)))}
    stored = server.call("records/get", selection | {"with_vectors": True})["records"]
    server.call("records/upsert", {"collection": "c", "records": [{"key": key} for key in selection["keys"]]})
    return [record["vectors"]["default"] for record in stored], coverage.get("warnings", [])


@pytest.mark.parametrize("file", [None, "onnx/model.onnx"])
def test_vectors_equal_reference_and_do_not_depend_on_batch(file):
    settings = {name: value for name, value in os.environ.items() if not name.startswith("FLOTILLA_")}
    settings["FLOTILLA_MODELS_LOCAL"] = json.dumps({"m": {"hub": MODEL, "file": file}})
    with single_server(settings) as server:
        wait_until(lambda: create(server, "c").status_code != 503, "the model is downloaded")
        vectors, warnings = embed(server, TEXTS)
        assert warnings == []
        assert embed(server, TEXTS[:1])[0] == vectors[:1]

        long_text = "Storms delay the unloading of ships. " * 1000
        cut, warnings = embed(server, [long_text])
        assert len(warnings) == 1
        expected = list(reference_vectors([*TEXTS, long_text]))
        np.testing.assert_allclose(vectors + cut, expected, rtol=0, atol=1e-5 if file else 0.05)

        with pytest.raises(AssertionError, match="requires a cross-encoder"):
            server.call("records/upsert", {"collection": "c", "records": [{"key": 1, "payload": {"text": "a"}}]})
            server.call("search/search", {"collection": "c", "near_text": "a", "rerank": {"model": "m"}})


def identity(server):
    return server.call("collections/get", {"name": "c"})["collection"]["spec"]["vectors"]["default"]["embedding"]["identity"]


def test_collection_keeps_its_weights_and_bad_8_bit_weights_are_not_used(tmp_path):
    import onnx

    for name in ["config.json", "tokenizer.json", "onnx/model.onnx"]:
        (tmp_path / Path(name).name).symlink_to(download(name))
    model = {"folder": str(tmp_path), "pooling": "mean"}
    with single_server({"FLOTILLA_MODELS_LOCAL": json.dumps({"m": model})}) as server:

        def restart_with(weights):
            server.kill()
            onnx.save(weights, tmp_path / "model_quantized.onnx")
            server.start()
            wait_until(server.is_ready, "the server is ready")

        weights = onnx.load(download("onnx/model_quantized.onnx"))
        bias = next(each for each in weights.graph.initializer if each.name == "embeddings.LayerNorm.bias")
        bias.CopyFrom(onnx.numpy_helper.from_array(np.full(384, 3, "f4"), bias.name))
        restart_with(weights)
        wait_until(lambda: create(server, "c").ok, "the model is loaded")
        original, vectors = identity(server), embed(server, TEXTS[:2])
        assert not original.startswith("8bit-")

        restart_with(onnx.load(download("onnx/model_quantized.onnx")))
        wait_until(lambda: '"8bit-' in create(server, "new").text, "a new collection has the 8-bit weights")
        same = {"default": {"embedding": {"model": "m", "replaces": "default"}}}
        assert "8bit-" not in json.dumps(server.call("collections/update", {"name": "c", "add_vectors": same}))
        assert (identity(server), embed(server, TEXTS[:2])) == (original, vectors)


def write_cross_encoder(folder):
    """Adds a random linear head to the model. The part `reranking` of `run` uses a trained one, which requires PyTorch."""
    import onnx

    model = onnx.load(download("onnx/model.onnx"))
    constants = {"first": np.array(0), "head": np.random.default_rng(1).normal(size=(384, 1)).astype("f4")}
    model.graph.initializer.extend(onnx.numpy_helper.from_array(value, name) for name, value in constants.items())
    model.graph.node.append(onnx.helper.make_node("Gather", ["last_hidden_state", "first"], ["pooled"], axis=1))
    model.graph.node.append(onnx.helper.make_node("MatMul", ["pooled", "head"], ["logits"]))
    model.graph.output[0].CopyFrom(onnx.helper.make_tensor_value_info("logits", onnx.TensorProto.FLOAT, [None, 1]))
    onnx.save(model, folder / "model.onnx")
    config = {"architectures": ["BertForSequenceClassification"], "max_position_embeddings": 512}
    (folder / "config.json").write_text(json.dumps(config))
    shutil.copy(download("tokenizer.json"), folder)


def reference_scores(folder, query, texts):
    from onnxruntime import InferenceSession

    session = InferenceSession(folder / "model.onnx")
    encoder = reference_encoder()
    first = list(encoder.encode(query).ids)
    for text in texts:
        # BERT reads a pair as `[CLS] query [SEP] text [SEP]`.
        second = list(encoder.encode(text).ids)[1:]
        ids = np.array([first + second], dtype=np.int64)
        types = np.array([[0] * len(first) + [1] * len(second)], dtype=np.int64)
        yield session.run(None, {"input_ids": ids, "attention_mask": np.ones_like(ids), "token_type_ids": types})[0].item()


def test_reranking_scores_equal_reference(tmp_path):
    write_cross_encoder(tmp_path)
    query = "disk aus cat x boat sea"
    with single_server({"FLOTILLA_MODELS_LOCAL": json.dumps({"m": {"folder": str(tmp_path)}})}) as server:
        server.call("collections/create", {"spec": {"name": "c", "fields": {"text": "text"}}})
        records = [{"key": key, "payload": {"text": text}} for key, text in enumerate(TEXTS)]
        server.call("records/upsert", {"collection": "c", "records": records})
        request = {"collection": "c", "text": {"field": "text", "query": query}, "rerank": {"model": "m"}}
        hits = server.call("search/search?timeout_ms=80000", request)["hits"]
    expected = dict(enumerate(reference_scores(tmp_path, query, TEXTS)))
    assert {hit["record"]["key"]: hit["score"] for hit in hits} == pytest.approx(expected, abs=1e-4)
    assert [hit["record"]["key"] for hit in hits] == sorted(expected, key=expected.get, reverse=True)


class HubHandler(BaseHTTPRequestHandler):
    """Serves the model as `org/model`, and `org/torch` without weights. The weights are behind a redirect."""

    def do_GET(self):
        hub = self.server
        hub.requests.append((self.path, self.headers["authorization"]))
        name = self.path.removeprefix("/org/model/resolve/abc/")
        if self.path.startswith("/api/models/org/"):
            files = hub.files if "/model/" in self.path else ["model.safetensors"]
            self.answer(200, json.dumps({"sha": "abc", "siblings": [{"rfilename": f} for f in files]}).encode())
        elif name == "onnx/model.onnx":
            self.answer(302, b"", {"location": f"http://localhost:{hub.server_port}/weights"})
        elif name == "/weights" and hub.is_broken:
            self.answer(200, b"a part", {"content-length": 1000})
        elif file := hub.files.get("onnx/model.onnx" if name == "/weights" else name):
            self.answer(200, Path(file).read_bytes())
        else:
            self.answer(404, b"")

    def answer(self, status, body, headers=None):
        self.send_response(status)
        for name, value in ({"content-length": len(body)} | (headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def hub():
    with ThreadingHTTPServer(("127.0.0.1", 0), HubHandler) as server:
        server.files = {name: download(name) for name in ["config.json", "tokenizer.json", "onnx/model.onnx"]}
        server.requests = []
        server.is_broken = True
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        yield server
        server.shutdown()


def test_download_is_atomic_retried_shared_and_final(hub, tmp_path):
    models = {"m": {"hub": "org/model", "pooling": "mean"}}
    settings = {"HF_ENDPOINT": f"http://127.0.0.1:{hub.server_port}", "HF_TOKEN": TOKEN, "HF_HOME": str(tmp_path)}
    settings["FLOTILLA_MODELS_LOCAL"] = json.dumps(models)
    errors = {"org/torch": "no ONNX weights", "no/model": "status 404"}
    others = {"FLOTILLA_MODELS_ALLOWED": ",".join(errors)}
    with single_server(settings) as first, single_server(settings | others) as second:
        for model, expected in (errors | {"m": "the connection failed"}).items():
            message = create(second, "c", model).text
            assert expected in message
            assert not any(secret in message for secret in [TOKEN, "127.0.0.1", "localhost", str(tmp_path)])
        assert create(first, "c").status_code == 503
        assert not [*tmp_path.rglob("*.onnx"), *tmp_path.rglob("partial")]

        assert all(token == (None if path == "/weights" else f"Bearer {TOKEN}") for path, token in hub.requests)
        hub.requests.clear()
        hub.is_broken = False
        wait_until(lambda: create(first, "c").ok, "the first server has the model")
        wait_until(lambda: create(second, "c").ok, "the second server has the model")
        assert hub.requests.count(("/weights", None)) == 1
        # Existing collections reject a model with another identity.
        assert "c07dfd6456874723ecb630f482de01b3" in json.dumps(first.call("collections/get", {"name": "c"}))

        hub.requests.clear()
        first.kill()
        first.start()
        wait_until(first.is_ready, "the server is ready")
        assert embed(first, ["a text"]) == embed(second, ["a text"])
        assert hub.requests == []
    next(tmp_path.rglob("*.onnx")).unlink()

    with single_server(settings | {"HF_HUB_OFFLINE": "1"}) as offline:
        assert "HF_HUB_OFFLINE" in create(offline, "c").text
        assert hub.requests == []
