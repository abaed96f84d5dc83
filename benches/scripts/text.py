"""Measures the CPU time of the server for many kinds of searches by text and by sparse vectors, between versions of Flotilla.

  python text.py --data FOLDER --bin PREVIOUS --bin CURRENT [--records 500000]

FOLDER contains `R.records.parquet` with the column `summary`. A passage consists of six summaries. All searches keep their stop words,
and the cache of results is off. Prints microseconds per call for each server, its speed relative to the first one, and the same for
tantivy in this process where it has such a query. Requires grpcio, protobuf, numpy, pyarrow and tantivy.
"""
import argparse
import contextlib
import os
import pathlib
import re
import subprocess
import tempfile
import time

import numpy
import pyarrow.parquet
import tantivy

from instructions import Server

QUERIES = 100
SPARSE_RECORDS = 100_000
SPARSE_INDICES = 30_000


def cpu_seconds(server):
    """Reads the CPU clock of the process, which includes its ended threads."""
    return time.clock_gettime((~server.process.pid << 3) | 2)


def command(server, *arguments):
    subprocess.run([server.process.args[0], *arguments, "--to", f"http://127.0.0.1:{server.port}"], check=True, capture_output=True)


def wait_until_idle(servers):
    before = -1
    while (now := sum(map(cpu_seconds, servers))) > before + 0.2:
        before = now
        time.sleep(10)


def text(query, limit=10, filter=None, **options):
    return {"collection": "c", "limit": limit, "filter": filter, "text": {"field": "text", "query": query, "keep_stop_words": True, **options}}


def learned_vector(seed, length):
    """Unlike in BM25, the values do not depend on the frequency of their index. This is the hardest case for pruning."""
    random = numpy.random.default_rng(seed)
    indices = numpy.unique((SPARSE_INDICES ** random.random(length)).astype(int))
    return {"indices": indices.tolist(), "values": random.exponential(size=len(indices)).tolist()}


def compare(servers, name, requests, peer_seconds=None):
    times = []
    for server in servers:
        # Repeats the requests for at least one second.
        before, calls = cpu_seconds(server), 0
        while cpu_seconds(server) < before + 1:
            calls += len([server.call("Search/Search", "SearchRequest", **request) for request in requests])
        times.append((cpu_seconds(server) - before) / calls)
    times += [peer_seconds] if peer_seconds else []
    print(f"{name:34}", *(f"{seconds * 1e6:9.0f} us {times[0] / seconds:6.1f}" for seconds in times), flush=True)


def peer_index(passages):
    index = tantivy.Index(tantivy.SchemaBuilder().add_text_field("text", tokenizer_name="en_stem").build())
    writer = index.writer(1_000_000_000, 1)
    for passage in passages:
        writer.add_document(tantivy.Document(text=passage))
    writer.commit()
    writer.wait_merging_threads()
    index.reload()
    return index


def peer_seconds(index, texts, limit=10):
    searcher, queries = index.searcher(), [index.parse_query(query, ["text"]) for query in texts]
    before = time.process_time()
    for query in queries:
        searcher.search(query, limit, count=False)
    return (time.process_time() - before) / len(queries)


def compare_texts(servers, index, sentences, unseen):
    pairs = [" ".join(sentence.split()[:2]) for sentence in sentences]
    paragraphs = [" ".join(unseen[at:at + 5]) for at in range(0, QUERIES, 5)]
    for name, queries, limit in [("sentence", sentences, 10), ("sentence, 100 hits", sentences, 100),
                                 ("sentence of no passage", unseen, 10), ("five such sentences", paragraphs, 10),
                                 ("only stop words", ["a for the and of"] * 5, 10)]:
        compare(servers, name, [text(query, limit) for query in queries], peer_seconds(index, queries, limit))
    compare(servers, "both of two words", [text(pair, operator="TEXT_OPERATOR_ALL") for pair in pairs],
            peer_seconds(index, ["+" + pair.replace(" ", " +") for pair in pairs]))
    compare(servers, "phrase of two words", [text(pair, phrase=True) for pair in pairs], peer_seconds(index, [f'"{pair}"' for pair in pairs]))
    compare(servers, "word and prefix of two letters", [text(pair[:pair.index(" ") + 3], prefix_last=True) for pair in pairs])
    compare(servers, "sentence, one edit per word", [text(query, fuzzy_edits=1) for query in sentences[:30]])
    for share in [1, 300]:
        below = {"expression": f"n < {share}"}
        compare(servers, f"sentence, filter for {share / 10} %", [text(query, filter=below) for query in sentences])
    for server in servers:
        server.call("Records/Delete", "DeleteRequest", collection="c", filter={"expression": "n < 50"})
    compare(servers, "sentence, 5 % deleted", [text(query) for query in sentences])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=pathlib.Path, required=True)
    parser.add_argument("--bin", action="append", required=True)
    parser.add_argument("--records", type=int, default=500_000)
    args = parser.parse_args()
    os.environ["FLOTILLA_CACHE_ENABLED"] = "false"
    summaries = pyarrow.parquet.read_table(args.data / "R.records.parquet", columns=["summary"])["summary"].to_pylist()
    lines = {" ".join(re.findall("[a-z0-9]+", summary.lower())) for summary in summaries if summary}
    lines = sorted(line for line in lines if 3 <= line.count(" ") <= 14)
    random = numpy.random.default_rng(1)
    random.shuffle(lines)
    passages = [" ".join(lines[at] for at in picks) for picks in random.integers(QUERIES, len(lines), size=(args.records, 6))]
    table = pyarrow.table({"id": numpy.arange(args.records), "n": random.integers(1_000, size=args.records), "text": passages})
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        pyarrow.parquet.write_table(table, f"{folder}/passages.parquet")
        servers = [stack.enter_context(Server([binary], f"{folder}/{n}")) for n, binary in enumerate(args.bin)]
        for server in servers:
            command(server, "collections", "create", "c", "--field", "text:text:english", "--field", "n:integer")
            command(server, "import", "--collection", "c", "--records", f"{folder}/passages.parquet", "--key", "id")
            command(server, "collections", "create", "s", "--vector", "words:sparse")
            for first in range(0, SPARSE_RECORDS, 1_000):
                records = [{"key": {"number": n}, "vectors": {"words": learned_vector(n, 120)}} for n in range(first, first + 1_000)]
                server.call("Records/Upsert", "UpsertRequest", collection="s", records=records)
        index = peer_index(passages)
        wait_until_idle(servers)
        compare_texts(servers, index, lines[QUERIES:2 * QUERIES], lines[:QUERIES])
        queries = [{"collection": "s", "vector": learned_vector(SPARSE_RECORDS + n, 40)} for n in range(QUERIES)]
        compare(servers, "sparse vectors, random values", queries)


if __name__ == "__main__":
    main()
