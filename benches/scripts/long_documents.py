"""Measures questions over long documents: one record per document, and passages that are stored by hand and grouped by file.

  python long_documents.py --bin FLOTILLA --data FOLDER --joined 1,10,50 [--model Xenova/all-MiniLM-L6-v2]

FOLDER has docs.jsonl.xz (id, title, text), queries.jsonl (text, relevant), and their vectors in docs.i8.npy and queries.i8.npy. Each
document joins random texts, and is relevant if one of them is. With --model, which must be that of the vectors, the server splits and
embeds the documents. Otherwise each text is one passage. Searches send the vector of the query, so their CPU time is without the model.
Prints nDCG@10 and the server's CPU time per search. Requires Linux, numpy and requests.
"""
import argparse
import json
import lzma
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import requests

sys.path.append(str(Path(__file__).parents[2] / "tests/harness"))
from suite import free_port  # noqa: E402

GAINS = 1 / np.log2(np.arange(10) + 2)


class Experiment:
    def __init__(self, options, port, pid):
        self.options = options
        self.port = port
        self.pid = pid
        self.session = requests.Session()
        self.texts = [json.loads(line) for line in lzma.open(options.data / "docs.jsonl.xz")]
        self.queries = [json.loads(line) for line in open(options.data / "queries.jsonl")]
        for rows, name in (self.texts, "docs"), (self.queries, "queries"):
            for row, vector in zip(rows, np.load(options.data / f"{name}.i8.npy").tolist()):
                row["vector"] = vector
        np.random.default_rng(1).shuffle(self.texts)

    def call(self, method, **request):
        response = self.session.post(f"http://127.0.0.1:{self.port}/v1/{method}?timeout_ms=600000", json=request)
        assert response.ok, response.text
        return response.json()

    def load(self, joined):
        derived = {"embedding": {"model": self.options.model or "unused", "fields": ["text"]}}
        for name, vector in ("long", derived), ("by_hand", {"dims": 384}):
            schema = {"fields": {"text": "text", "file": "integer"}, "languages": {"text": self.options.language}}
            self.call("collections/create", spec={"name": name, "vectors": {"default": vector}, **schema})
        for file, start in enumerate(range(0, len(self.texts), joined)):
            rows = self.texts[start : start + joined]
            sections = [f"# {row['title']}\n\n{row['text']}\n\n" for row in rows]
            ends = np.cumsum([0, *(len(text.encode()) for text in sections)])
            vector = {"members": [row["vector"] for row in rows], "spans": ends.repeat(2)[1:-1].tolist()}
            record = {"key": file, "payload": {"text": "".join(sections)}, "vectors": {} if self.options.model else {"default": vector}}
            self.call("records/upsert", collection="long", records=[record])
            records = [{"key": row["id"], "payload": {"text": text, "file": file}, "vectors": {"default": row["vector"]}} for row, text in zip(rows, sections)]
            self.call("records/upsert", collection="by_hand", records=records)
        before_s = -1
        while self.cpu_s() - before_s > 0.2:
            before_s = self.cpu_s()
            time.sleep(8)

    def cpu_s(self):
        return time.clock_gettime(~self.pid << 3 | 2)

    def measure(self, joined, label, inputs, **options):
        files = {row["id"]: position // joined for position, row in enumerate(self.texts)}
        gains = []
        before_s = self.cpu_s()
        for query in self.queries:
            parts = {"vector": query["vector"], "text": {"query": query["text"]}}
            response = self.call("search/search", **{name: parts[name] for name in inputs}, **options)
            found = [hit["record"]["key"] for hit in response["hits"]] + [group["value"] for group in response["groups"]]
            relevant = {files[key] for key in query["relevant"]}
            gains.append(sum(gain for gain, file in zip(GAINS, found) if file in relevant) / GAINS[: len(relevant)].sum())
        cpu_ms = (self.cpu_s() - before_s) * 1e3 / len(gains)
        print(f"{self.options.data.name:10} {joined:3} texts  {options['collection']:8} {label:12} {np.mean(gains):.3f} {cpu_ms:6.2f} ms", flush=True)

    def run(self, joined):
        self.load(joined)
        for label, inputs in ("vector", ["vector"]), ("words", ["text"]), ("hybrid", ["vector", "text"]):
            self.measure(joined, label, inputs, collection="long")
            self.measure(joined, label, inputs, collection="by_hand", group_by="file", fields=["text"])
        for weight in self.options.text_weight:
            self.measure(joined, f"weight {weight}", ["vector", "text"], collection="long", fusion={"text_weight": weight}, passages={"limit": 0})
        for name in "long", "by_hand":
            self.call("collections/delete", name=name)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", required=True)
    parser.add_argument("--data", required=True, type=Path)
    parser.add_argument("--joined", default="10,50", help="texts per document")
    parser.add_argument("--language", default="english")
    parser.add_argument("--text-weight", type=float, action="append", default=[], help="also try this weight of the words")
    parser.add_argument("--model")
    options = parser.parse_args()
    port = free_port()
    endpoints = json.dumps({"unused": {"url": f"http://127.0.0.1:{port}", "dims": 384}})
    environment = os.environ | {"FLOTILLA_CACHE_ENABLED": "false", "FLOTILLA_MODELS_ENDPOINTS": endpoints, "RUST_LOG": "error"}
    with tempfile.TemporaryDirectory() as folder:
        command = [options.bin, "up", f"--data={folder}", f"--port={port}", *([f"--model={options.model}"] if options.model else [])]
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as server:
            try:
                server.stdout.readline()
                experiment = Experiment(options, port, server.pid)
                for joined in options.joined.split(","):
                    experiment.run(int(joined))
            finally:
                server.kill()


if __name__ == "__main__":
    main()
