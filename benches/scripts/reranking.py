"""Compares reranking by a local cross-encoder with sentence-transformers, and fails if they differ.

  python reranking.py FLOTILLA [--data FOLDER] [--queries 10]

FOLDER is one test collection of relevance.py. Without it, the documents are the sections of the book, and the queries are their
headings. Both sides rerank the best 20 hits of BM25. The script exports the reference's own weights to ONNX. Requires
sentence-transformers and onnx; `tests/packages/run reranking` installs them and runs it.
"""
import argparse
import pathlib
import random
import sys
import tempfile
import time

import torch
from sentence_transformers import CrossEncoder

from model_server import read_collection, serve

MODEL = "cross-encoder/ms-marco-MiniLM-L6-v2"
CANDIDATES = 20
# Scores are between about -12 and 12.
DIFFERENCE_MAX = 1e-4


def export(reference, folder):
    reference.tokenizer.save_pretrained(folder)
    reference.model.config.save_pretrained(folder)
    example = reference.tokenizer(["a", "b"], ["a short text", "text"], padding=True, return_tensors="pt")
    names = ["input_ids", "attention_mask", "token_type_ids"]
    axes = {name: {0: "batch", 1: "tokens"} for name in names} | {"logits": {0: "batch"}}
    torch.onnx.export(
        reference.model.eval(), tuple(example[name] for name in names), f"{folder}/model.onnx",
        input_names=names, output_names=["logits"], dynamic_axes=axes, opset_version=17, dynamo=False,
    )


def read_book():
    pages = sorted(pathlib.Path(__file__).resolve().parents[2].glob("docs/src/*.md"))
    sections = [section for page in pages for section in page.read_text().split("\n## ")[1:]]
    return sections, [section.splitlines()[0] for section in sections]


def compare(server, reference, documents, queries):
    server.call("collections/create", spec={"name": "c", "fields": {"text": "text"}})
    server.upsert("c", documents)
    started = server.cpu_seconds()
    options = {"collection": "c", "rerank": {"model": "m"}, "limit": CANDIDATES, "rerank_candidates": CANDIDATES}
    results = [server.call("search/search", text={"field": "text", "query": query}, **options)["hits"] for query in queries]
    server_seconds = server.cpu_seconds() - started

    started = time.process_time()
    differences = []
    equal_orders = 0
    for query, hits in zip(queries, results):
        scores = [hit["score"] for hit in hits]
        assert scores == sorted(scores, reverse=True)
        expected = list(reference.predict([(query, documents[hit["record"]["key"]]) for hit in hits], batch_size=1)) if hits else []
        equal_orders += expected == sorted(expected, reverse=True)
        differences += [abs(ours - theirs) for ours, theirs in zip(scores, expected)]
    print(f"queries with the order of the reference: {equal_orders} of {len(queries)}")
    print(f"largest difference of {len(differences)} scores: {max(differences):.1e}")
    print(f"pairs per CPU second: {len(differences) / server_seconds:.1f}, {(time.process_time() - started) / server_seconds:.2f} times the reference")
    return max(differences) <= DIFFERENCE_MAX


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--data", type=pathlib.Path)
    parser.add_argument("--queries", type=int, default=10)
    args = parser.parse_args()
    documents, queries = read_collection(args.data) if args.data else read_book()
    torch.set_num_threads(1)
    reference = CrossEncoder(MODEL, device="cpu", model_kwargs={"attn_implementation": "eager"})
    with tempfile.TemporaryDirectory() as folder:
        export(reference, folder)
        with serve(args.binary, {"m": {"folder": folder}}) as server:
            if not compare(server, reference, documents, random.Random(1).sample(queries, args.queries)):
                sys.exit(f"a score differs by more than {DIFFERENCE_MAX}")


if __name__ == "__main__":
    main()
