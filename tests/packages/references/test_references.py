"""Compares each kind of local model with its reference library, and runs the tutorial with photos."""

import contextlib
import json
import os
import shutil
from pathlib import Path

import flotilla_db
import numpy as np
import pytest
import torch
import transformers
from huggingface_hub import hf_hub_download
from model2vec import StaticModel
from PIL import Image, ImageOps
from safetensors.numpy import save_file
from sentence_transformers import SentenceTransformer, models
from servers import single_server
from skimage import data
from test_tutorials import check_examples, examples_of
from tokenizers import Tokenizer

STATIC = "minishlab/potion-retrieval-32M"
SIGLIP = "google/siglip-base-patch16-224"
BERT = "sentence-transformers/all-MiniLM-L6-v2"
TEXTS = ["A photo of a cat.", "Grüße aus 東京 🙂", "the disk is full", "a cat is asleep", "sea boat " * 700]
SMALL = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 4}
SMALL_TEXT = SMALL | {"vocab_size": 30522, "initializer_range": 0.2}
DECODER = SMALL_TEXT | {"num_key_value_heads": 2, "head_dim": 8}


class Function(torch.nn.Module):
    def __init__(self, model, names, compute):
        super().__init__()
        self.model, self.names, self.compute = model.eval(), names, compute

    def forward(self, *values):
        return self.compute(self.model, dict(zip(self.names, values, strict=True)))


def export(path: Path, model, inputs: dict, outputs: list[str], compute) -> None:
    path.parent.mkdir(exist_ok=True, parents=True)
    axes = {name: {0: "batch"} | ({} if name == "pixel_values" else {1: "tokens"}) for name in inputs}
    axes |= {name: {0: "batch", 2: "past"} for name in inputs if name.startswith("past")}
    options = {"input_names": list(inputs), "output_names": outputs, "dynamic_axes": axes, "dynamo": False}
    with torch.no_grad():
        torch.onnx.export(Function(model, list(inputs), compute).eval(), (*inputs.values(),), path, **options)


@contextlib.contextmanager
def database(**source: str):
    settings = {name: value for name, value in os.environ.items() if not name.startswith("FLOTILLA_")}
    with single_server(settings | {"FLOTILLA_MODELS_LOCAL": json.dumps({"m": source})}) as server:
        vector = {"kind": "dense", "distance": "dot", "embedding": {"model": "m", "fields": ["text"]}}
        spec = {"name": "c", "vectors": {"default": vector}}
        server.call("collections/create?timeout_ms=80000", {"spec": spec})
        yield server


def embed(server, texts: list[str]) -> np.ndarray:
    for start in range(0, len(texts), 5):
        records = [{"key": key, "payload": {"text": text}} for key, text in enumerate(texts)][start:][:5]
        server.call("records/upsert?timeout_ms=80000", {"collection": "c", "records": records})
    return stored(server, "c", list(range(len(texts))))


def stored(server, collection: str, keys: list) -> np.ndarray:
    records = server.call("records/get", {"collection": collection, "keys": keys, "with_vectors": True})
    return np.array([record["vectors"]["default"] for record in records["records"]])


def check(expected: np.ndarray, texts: list[str] = TEXTS, **source: str) -> None:
    with database(**source) as server:
        np.testing.assert_allclose(embed(server, texts), expected, rtol=0, atol=1e-4)


def test_model2vec(tmp_path):
    for name in ["config.json", "tokenizer.json", "model.safetensors"]:
        shutil.copy(hf_hub_download(STATIC, name), tmp_path)
    check(StaticModel.from_pretrained(tmp_path).encode(TEXTS[:4]), TEXTS[:4], hub=STATIC)

    random = np.random.default_rng(1)
    tensors = {"embeddings": random.integers(-100, 100, (50, 8), "i1"), "weights": random.random(63091)}
    save_file(tensors | {"mapping": random.integers(0, 50, 63091)}, tmp_path / "model.safetensors")
    check(StaticModel.from_pretrained(tmp_path).encode(TEXTS[:4]), TEXTS[:4], folder=str(tmp_path))


def test_static_embedding(tmp_path):
    torch.manual_seed(1)
    tokenizer = Tokenizer.from_file(hf_hub_download(STATIC, "tokenizer.json"))
    model = SentenceTransformer(modules=[models.StaticEmbedding(tokenizer, embedding_dim=8)])
    model.save(str(tmp_path))
    check(model.encode(TEXTS), folder=str(tmp_path))


def pipeline(folder: Path, config, pooling: str, *modules) -> SentenceTransformer:
    torch.manual_seed(1)
    transformers.AutoModel.from_config(config).save_pretrained(folder)
    transformers.AutoTokenizer.from_pretrained(
        BERT, model_input_names=["input_ids", "attention_mask"]
    ).save_pretrained(folder)
    first = models.Transformer(str(folder), max_seq_length=128, model_args={"attn_implementation": "eager"})
    model = SentenceTransformer(modules=[first, models.Pooling(32, pooling), *modules])
    model.save(str(folder))
    return model


def text_inputs() -> dict:
    ids = torch.ones(2, 5, dtype=torch.int64)
    return {"input_ids": ids, "attention_mask": ids.clone()}


@pytest.mark.parametrize("is_in_graph", [False, True])
def test_dense_layers(tmp_path, is_in_graph):
    layers = [models.Dense(32, 64), models.Dense(64, 32, False, torch.nn.Identity()), models.Normalize()]
    model = pipeline(tmp_path, transformers.BertConfig(**SMALL_TEXT), "mean", *layers)
    expected = model.encode(TEXTS)
    outputs = ["token_embeddings", "sentence_embedding"][: 1 + is_in_graph]
    export(
        tmp_path / "model.onnx", model, text_inputs(), outputs, lambda m, x: [m(x)[name] for name in outputs]
    )
    check(expected, folder=str(tmp_path))
    if is_in_graph:
        # Like the conversion of EmbeddingGemma.
        (tmp_path / "modules.json").unlink()
        check(expected, folder=str(tmp_path))
        check(expected, folder=str(tmp_path), pooling="mean")
    else:
        (tmp_path / "2_Dense/config.json").write_text('{"activation_function": "torch.nn.Mish"}')
        with pytest.raises(AssertionError, match="Mish"):
            check(expected, folder=str(tmp_path))


@pytest.mark.parametrize("has_past", [False, True])
def test_decoder_with_positions(tmp_path, has_past):
    model = pipeline(tmp_path, transformers.Qwen3Config(**DECODER), "lasttoken", models.Normalize())
    expected = np.array([model.encode(text) for text in TEXTS])
    inputs = text_inputs() | {"position_ids": torch.arange(5).repeat(2, 1)}
    names = [f"past_key_values.{layer}.{part}" for layer in range(2 * has_past) for part in ["key", "value"]]

    def compute(decoder, values):
        past = [values.pop(name) for name in names]
        cache = transformers.DynamicCache(zip(past[::2], past[1::2], strict=True)) if past else None
        # The masks of the library cannot be traced.
        positions = values["position_ids"]
        is_later = positions[:, None, None, :] > positions[:, None, :, None]
        mask = (is_later | (values["attention_mask"][:, None, None, :] == 0)) * -1e9
        return decoder(**values | {"attention_mask": {"full_attention": mask}}, past_key_values=cache)[0]

    inputs |= {name: torch.zeros(2, 2, 0, 8) for name in names}
    export(tmp_path / "model.onnx", model[0].auto_model, inputs, ["last_hidden_state"], compute)
    check(expected, folder=str(tmp_path))


def write_pictures(folder: Path) -> list[str]:
    folder.mkdir()
    cat, cup = Image.fromarray(data.chelsea()), Image.fromarray(data.coffee()).resize((1200, 800))
    transparent = cat.convert("RGBA")
    transparent.putalpha(Image.radial_gradient("L").resize(cat.size))
    for extension, orientation in [("jpg", 6), ("png", 8), ("webp", 5)]:
        exif = Image.Exif()
        exif[0x112] = orientation
        cup.save(folder / f"rotated.{extension}", exif=exif)
        Image.fromarray(data.camera()).save(folder / f"grey.{extension}")
        Image.fromarray(data.astronaut()).resize((224, 224)).save(folder / f"small.{extension}")
    transparent.save(folder / "transparent.png")
    transparent.save(folder / "transparent.webp")
    cat.convert("CMYK").save(folder / "print.jpg", progressive=True)
    cat.quantize(64).save(folder / "palette.png")
    return sorted(path.name for path in folder.iterdir())


def check_towers(model, processor, tokenize, folder: Path, pictures: Path) -> None:
    names = write_pictures(pictures)
    images = [ImageOps.exif_transpose(Image.open(pictures / name)).convert("RGB") for name in names]
    with torch.no_grad():
        of_images = model.get_image_features(**processor(images=images, return_tensors="pt"))
        of_texts = torch.cat([model.get_text_features(tokenize(text)["input_ids"]) for text in TEXTS])
    with database(folder=str(folder)) as server, flotilla_db.connect(server.url) as db:
        db.ingest(pictures, progress=False)
        for found, expected in [
            (embed(server, TEXTS), of_texts),
            (stored(server, "documents", [f"{pictures.name}/{name}" for name in names]), of_images),
        ]:
            cosines = torch.cosine_similarity(torch.tensor(found), expected)
            print(cosines)
            assert cosines.min() >= 0.99, names
        db["c"].upsert(keys=names, vectors=torch.nn.functional.normalize(of_images).numpy())
        for name in names:
            hits = db["c"].search(flotilla_db.picture(pictures / name), limit=100)
            assert {hit.key: hit.score for hit in hits}[name] >= 0.99, name


def test_clip_in_one_graph(tmp_path):
    torch.manual_seed(1)
    text = SMALL_TEXT | {"eos_token_id": 102}
    config = transformers.CLIPConfig(text_config=text, vision_config=SMALL, projection_dim=16)
    model = transformers.CLIPModel._from_config(config, attn_implementation="eager").eval()
    processor, tokenizer = transformers.CLIPImageProcessor(), transformers.AutoTokenizer.from_pretrained(BERT)
    for part in [config, processor, tokenizer]:
        part.save_pretrained(tmp_path)
    inputs, outputs = (
        text_inputs() | {"pixel_values": torch.zeros(1, 3, 224, 224)},
        ["text_embeds", "image_embeds"],
    )
    export(tmp_path / "model.onnx", model, inputs, outputs, lambda m, x: [m(**x)[name] for name in outputs])
    options = {"truncation": True, "max_length": 77, "return_tensors": "pt"}
    check_towers(model, processor, lambda text: tokenizer(text, **options), tmp_path, tmp_path / "photos")


@pytest.fixture(scope="module")
def siglip(tmp_path_factory):
    """A cache with an export in the layout of Xenova's, which the tutorial names."""
    cache = tmp_path_factory.mktemp("hub")
    folder = cache / "models--Xenova--siglip-base-patch16-224/snapshots/export"
    model = transformers.AutoModel.from_pretrained(SIGLIP, attn_implementation="eager").eval()
    for name, tower, inputs in [
        ("text", model.text_model, {"input_ids": torch.ones(1, 64, dtype=torch.int64)}),
        ("vision", model.vision_model, {"pixel_values": torch.zeros(1, 3, 224, 224)}),
    ]:
        export(folder / f"onnx/{name}_model.onnx", tower, inputs, ["pooler_output"], lambda m, x: m(**x)[1])
    for name in ["config.json", "preprocessor_config.json", "tokenizer.json", "tokenizer_config.json"]:
        shutil.copy(hf_hub_download(SIGLIP, name), folder)
    files = [{"rfilename": path.relative_to(folder).as_posix()} for path in folder.rglob("*.*")]
    (folder.parents[1] / "flotilla").mkdir()
    (folder.parents[1] / "flotilla/main.json").write_text(json.dumps({"sha": "export", "siblings": files}))
    yield model, folder, cache
    shutil.rmtree(cache)


def test_siglip(siglip, tmp_path):
    processor = transformers.AutoProcessor.from_pretrained(SIGLIP)
    options = {"padding": "max_length", "truncation": True, "return_tensors": "pt"}
    check_towers(
        siglip[0], processor, lambda text: processor(text=text, **options), siglip[1], tmp_path / "photos"
    )


def test_tutorial_prints_documented_output(siglip, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_CACHE", str(siglip[2]))
    check_examples(examples_of("docs/src/tutorials/photos.md"), tmp_path)
