"""Compares local embeddings with onnxruntime, and measures their effect on the latency of searches.

  python embeddings.py FLOTILLA FOLDER

FOLDER is one test collection of relevance.py: its queries are the short texts, and its documents the long ones. Flotilla's CPU time
covers whole upserts. onnxruntime uses one thread, sorted texts and its best batch size. Each figure is the median of alternating
rounds. Requires huggingface-hub, numpy, onnxruntime, and tokenizers 1.0 or later.
"""
import argparse
import concurrent.futures
import contextlib
import itertools
import json
import pathlib
import threading
import time

import numpy
import onnxruntime
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer

from model_server import Connection, read_collection, serve

MODEL = "Xenova/all-MiniLM-L6-v2"
TOKENS_MAX = 256
ROUNDS = 7
PHASE_SECONDS = 2
collection_numbers = itertools.count()


class Reference:
    def __init__(self):
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self.session = onnxruntime.InferenceSession(hf_hub_download(MODEL, "onnx/model.onnx"), options)
        file = json.loads(pathlib.Path(hf_hub_download(MODEL, "tokenizer.json")).read_bytes())
        file["padding"] = None
        file["truncation"]["max_length"] = TOKENS_MAX
        self.tokenizer = Tokenizer.from_str(json.dumps(file)).compile()

    def embed(self, texts, batch_size):
        tokens = [list(self.tokenizer.encode(text).ids) for text in texts]
        order = numpy.argsort(list(map(len, tokens)))
        vectors = numpy.empty((len(texts), 384))
        for first in range(0, len(texts), batch_size):
            rows = order[first : first + batch_size]
            ids = numpy.array([tokens[row] + [0] * (len(tokens[rows[-1]]) - len(tokens[row])) for row in rows])
            mask = numpy.sign(ids)
            states = self.session.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": 0 * ids})[0]
            vectors[rows] = states.sum(axis=1, where=mask[:, :, None] > 0)
        return vectors / numpy.linalg.norm(vectors, axis=1, keepdims=True)


def create_derived(server):
    name = f"texts{next(collection_numbers)}"
    server.call("collections/create", spec={"name": name, "vectors": {"default": {"embedding": {"model": "m", "fields": ["text"]}}}})
    return name


def seconds_of(clock, function, *arguments):
    started = clock()
    function(*arguments)
    return clock() - started


def compare_speed(server, reference, label, texts):
    expected = reference.embed(texts, 1)
    batch_size = min([1, 8, 32], key=lambda size: seconds_of(time.process_time, reference.embed, texts, size))
    rounds = []
    for _ in range(ROUNDS):
        name = create_derived(server)
        ours = seconds_of(server.cpu_seconds, server.upsert, name, texts)
        theirs = seconds_of(time.process_time, reference.embed, texts, batch_size)
        rounds.append([len(texts) / ours, len(texts) / theirs, theirs / ours])
    records = server.call("records/get", collection=name, keys=list(range(len(texts))), with_vectors=True)["records"]
    difference = abs(expected - [record["vectors"]["default"] for record in records]).max()
    ours, theirs, ratio = numpy.median(rounds, axis=0)
    print(f"{label} texts per CPU second: {ours:.1f}, onnxruntime {theirs:.1f} (batches of {batch_size}), ratio {ratio:.2f}; largest difference {difference:.1e}")


@contextlib.contextmanager
def embedding(server, documents, rates):
    """Two writers keep the model busy. Appends their texts per second to `rates`."""
    name = create_derived(server)
    stop = threading.Event()
    batches = itertools.count()

    def write():
        connection = Connection(server.port, server.pid)
        while not stop.is_set():
            first = next(batches) * 8 % len(documents)
            connection.upsert(name, documents[first : first + 8])

    started = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        writers = [pool.submit(write) for _ in range(2)]
        try:
            yield
        finally:
            stop.set()
        for writer in writers:
            writer.result()
    rates.append(next(batches) * 8 / (time.monotonic() - started))


def p99_ms(server, new_query, pause_seconds):
    latencies = []
    end = time.monotonic() + PHASE_SECONDS
    while time.monotonic() < end:
        query = new_query()
        latencies.append(seconds_of(time.perf_counter, lambda: server.call("search/search", **query)))
        if pause_seconds:
            time.sleep(pause_seconds)
    return numpy.percentile(latencies, 99) * 1000


def compare_latency(server, documents, queries, vectors):
    server.call("collections/create", spec={"name": "other", "vectors": {"default": {"dims": 384}}})
    records = [{"key": key, "vectors": {"default": vector}} for key, vector in enumerate(vectors.tolist())]
    for first in range(0, len(records), 500):
        server.call("records/upsert", collection="other", records=records[first : first + 500])
    random = numpy.random.default_rng(1)

    # Each query is new, so that no cache answers it.
    def by_vector():
        return {"collection": "other", "vector": (random.choice(vectors) + random.integers(-9, 9, 384)).tolist()}

    def by_text():
        return {"collection": "texts0", "near_text": f"{random.choice(queries)} {random.integers(1000)}"}

    for label, *load in [("by vector", by_vector, 0), ("by vector, with pauses", by_vector, 0.002), ("by text", by_text, 0)]:
        rounds = []
        rates = []
        for _ in range(ROUNDS):
            alone = p99_ms(server, *load)
            with embedding(server, documents, rates):
                rounds.append([alone, p99_ms(server, *load)])
        alone, beside = numpy.median(rounds, axis=0)
        print(f"p99 of searches {label}: {alone:.2f} ms, {beside:.2f} ms beside {numpy.median(rates):.1f} long texts per second, ratio {beside / alone:.2f}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("data", type=pathlib.Path)
    args = parser.parse_args()
    documents, queries = read_collection(args.data)
    reference = Reference()
    print(f"{MODEL}, onnxruntime {onnxruntime.__version__}, {args.data.name}")
    with serve(args.binary, {"m": {"hub": MODEL}}) as server:
        compare_speed(server, reference, "short", queries[:200])
        compare_speed(server, reference, "long", documents[:16])
        compare_latency(server, documents, queries, numpy.load(args.data / "docs.i8.npy"))


if __name__ == "__main__":
    main()
