"""Pictures, with a generated model whose vector is the colour at the top. `references` has real ones."""

import base64
import json
import struct
import subprocess
import zlib

import flotilla_db
import numpy as np
import onnx
import onnx.parser
import pytest
from flotilla_db import picture
from servers import BINARY, TIMEOUT_S, run_javascript, single_server

COLOURS = {"red": (255, 0, 0), "green": (0, 255, 0), "blue": (0, 0, 255)}
GRAPH = """
<ir_version: 8, opset_import: ["": 17]>
towers (int64[B, T] input_ids, float[N, 3, 8, 8] pixel_values)
=> (float[B, 3] text_embeds, float[N, 3] image_embeds)
<float[4, 3] table = {0.01, 0.01, 0.01, 1, 0, 0, 0, 1, 0, 0, 0, 1},
 int64[1] first = {0}, int64[1] last = {2}> {
    tokens = Gather(table, input_ids)
    text_embeds = ReduceMean<axes = [1], keepdims = 0>(tokens)
    top = Slice(pixel_values, first, last, last)
    image_embeds = ReduceMean<axes = [2, 3], keepdims = 0>(top)
}"""
# The orientation "upside down", and the time.
EXIF = struct.pack(">2sHIH HHIHH HHII I", b"MM", 42, 8, 2, 0x112, 3, 1, 3, 0, 0x132, 2, 20, 38, 0)
EXIF += b"2024:07:31 10:00:00\0"


def png(upper: str, lower: str, side: int = 40, exif: bytes = b"", declared_side: int = 0) -> bytes:
    def chunk(name: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + name + data + struct.pack(">I", zlib.crc32(name + data))

    rows = b"".join((b"\0" + bytes(COLOURS[colour]) * side) * (side // 2) for colour in [upper, lower])
    head = chunk(
        b"IHDR", struct.pack(">IIBBBBB", declared_side or side, declared_side or side, 8, 2, 0, 0, 0)
    )
    head += chunk(b"eXIf", exif) if exif else b""
    return b"\x89PNG\r\n\x1a\n" + head + chunk(b"IDAT", zlib.compress(rows, 0)) + chunk(b"IEND", b"")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    towers, words = tmp_path_factory.mktemp("towers"), tmp_path_factory.mktemp("words")
    vocabulary = {word: number for number, word in enumerate(["?", *COLOURS])}
    model = {"type": "WordLevel", "unk_token": "?", "vocab": vocabulary}
    tokenizer = {"pre_tokenizer": {"type": "Whitespace"}, "model": model}
    for path, content in {
        towers / "config.json": {"model_type": "clip"},
        towers / "preprocessor_config.json": {"size": {"width": 8, "height": 8}, "do_normalize": False},
        towers / "tokenizer.json": tokenizer,
        words / "config.json": {"model_type": "model2vec", "normalize": True},
        words / "tokenizer.json": tokenizer,
    }.items():
        path.write_text(json.dumps(content))
    onnx.save(onnx.parser.parse_model(GRAPH), towers / "model.onnx")
    header = json.dumps({"embeddings": {"dtype": "F16", "shape": [4, 4], "data_offsets": [0, 32]}}).encode()
    weights = struct.pack("<Q", len(header)) + header + np.eye(4, dtype="<f2").tobytes()
    (words / "model.safetensors").write_bytes(weights)
    models = {"towers": {"folder": str(towers)}, "words": {"folder": str(words)}}
    with single_server({"FLOTILLA_MODELS_LOCAL": json.dumps(models)}) as started:
        yield started


@pytest.fixture
def db(server):
    with flotilla_db.connect(server.url) as client:
        yield client


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "photos").mkdir()
    (tmp_path / "photos/blue_sea.png").write_bytes(png("red", "blue"))
    (tmp_path / "photos/red-house.PNG").write_bytes(png("blue", "green", side=400, exif=EXIF))
    return tmp_path / "photos"


def best(collection, *query, **options) -> str:
    return collection.search(*query, **options)[0].key.removeprefix("photos/")


def test_search_takes_a_text_or_a_picture_in_each_client(db, server, folder, node_project):
    db.ingest(folder, "a", model="towers", progress=False)
    assert [best(db["a"], text) for text in ["red", "green"]] == ["blue_sea.png", "red-house.PNG"]
    hit = db["a"].search("green", text="house")[0]
    assert (hit.payload["date"], hit.payload["width"]) == ("2024-07-31", 400)
    assert hit.payload["preview"].startswith("data:image/jpeg;base64,")
    assert "base64" not in hit.passages[0].text

    # It is larger than a text may be.
    query = folder.parent / "query.png"
    query.write_bytes(png("green", "red", side=200))
    assert best(db["a"], picture(query)) == "red-house.PNG"
    command = [BINARY, "search", "a", "--to", server.url, "--picture", query, "--limit", "1"]
    assert "red-house" in subprocess.check_output(command, text=True, timeout=TIMEOUT_S)
    code = f"""const file = (await import('node:fs')).readFileSync('{query}');
        console.log(JSON.stringify(await items.search(flotilla.picture(file), {{limit: 1}})))"""
    assert "red-house" in run_javascript(server, node_project, "a", code)
    call = {"name": "search", "arguments": {"collection": "a", "query": picture(query), "limit": 1}}
    answer = call_tool(server, call)
    assert "red-house" in answer and "base64" not in answer


def call_tool(server, call: dict) -> str:
    start = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "t", "version": "1"}}
    messages = [
        {"id": 1, "method": "initialize", "params": start},
        {"method": "notifications/initialized"},
        {"id": 2, "method": "tools/call", "params": call},
    ]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([BINARY, "mcp", "--to", server.url], **pipes) as process:
        process.stdin.writelines(json.dumps({"jsonrpc": "2.0"} | message) + "\n" for message in messages)
        process.stdin.flush()
        process.stdout.readline()
        return json.loads(process.stdout.readline())["result"]["content"][0]["text"]


def test_other_models_find_a_picture_by_its_name(db, folder):
    db.ingest(folder, "b", model="none", progress=False)
    assert best(db["b"], text="house") == "red-house.PNG"
    db.ingest(folder, "b", model="words", progress=False)
    assert best(db["b"], "red") == "red-house.PNG"
    with pytest.raises(flotilla_db.InvalidArgumentError, match="reads no pictures"):
        db["b"].search(picture(png("red", "red")))


def test_bad_picture_costs_no_other_file(db, folder):
    db.ingest(folder, "c", model="towers", progress=False)
    jpeg = base64.b64decode(db["c"].search("green")[0].payload["preview"].split(",")[1])
    bad = {
        "cut.jpg": (jpeg[:-200], "damaged"),
        "cut.png": (png("red", "red")[:-200], "damaged"),
        "huge.png": (png("red", "red", declared_side=11_000), "the limit is 120000000"),
        "text.webp": (b"no picture at all", "damaged"),
    }
    for name, (content, reason) in bad.items():
        (folder / name).write_bytes(content)
        with pytest.raises(flotilla_db.InvalidArgumentError, match=reason):
            db["c"].search(picture(content))
    (folder / "whole.jpg").write_bytes(jpeg)
    report = db.ingest(folder, "c", progress=False)
    reasons = {each.file.removeprefix("photos/"): each.reason for each in report.skipped}
    assert report.added == 1 and reasons.keys() == bad.keys()
    assert all(reason in reasons[name] for name, (_, reason) in bad.items())
