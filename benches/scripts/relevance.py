"""Measures the quality of rankings as nDCG@10, with the default settings.

  python relevance.py FLOTILLA DATA

Requires a running server (FLOTILLA_URL) and no package. DATA contains one folder for each test collection, with these files:

  docs.jsonl.xz                  id, title and text of each document, in English
  queries.jsonl                  text of each query, and the ids of its relevant documents in `relevant`
  docs.i8.npy, queries.i8.npy    one vector of 384 dimensions for each of these lines
"""
import argparse
import json
import lzma
import math
import pathlib
import random
import statistics
import subprocess
import tempfile

COLLECTION = "relevance_bench"
ONE_FIELD = ["--text-field", "all"]
TWO_FIELDS = ["--text-field", "title", "--text-field", "text"]
# The name of each search, its inputs, and its options.
SEARCHES = [
    ("BM25, title and text in one field", ["text"], ONE_FIELD),
    ("  keeping stop words", ["text"], [*ONE_FIELD, "--keep-stop-words"]),
    ("  fuzzy auto", ["text"], [*ONE_FIELD, "--fuzzy", "auto"]),
    ("  misspelled queries", ["misspelled"], ONE_FIELD),
    ("  misspelled queries, fuzzy auto", ["misspelled"], [*ONE_FIELD, "--fuzzy", "auto"]),
    ("BM25F of title and text", ["text"], TWO_FIELDS),
    ("best field of title and text", ["text"], [*TWO_FIELDS, "--best-field"]),
    ("dense", ["vector"], []),
    ("hybrid, default (weighted)", ["text", "vector"], ONE_FIELD),
    ("hybrid, RRF", ["text", "vector"], [*ONE_FIELD, "--fusion", "rrf"]),
]


def call(*command):
    return subprocess.run(list(map(str, command)), check=True, stdout=subprocess.PIPE, text=True).stdout


def ndcg(keys, relevant):
    discounts = [1 / math.log2(rank + 1) for rank in range(1, 11)]
    return sum(discount for key, discount in zip(keys, discounts) if key in relevant) / sum(discounts[: len(relevant)])


def misspell(word, rng):
    """Deletes, swaps or replaces a letter in half of the words with at least five letters."""
    if len(word) < 5 or not word.isalpha() or rng.random() < 0.5:
        return word
    at = rng.randrange(1, len(word) - 1)
    return word[:at] + rng.choice([word[at + 1], word[at + 1] + word[at], "e" + word[at + 1]]) + word[at + 2 :]


def load(binary, folder):
    with tempfile.TemporaryDirectory() as temporary, lzma.open(folder / "docs.jsonl.xz") as lines:
        records = pathlib.Path(temporary, "records.jsonl")
        docs = ({**doc, "all": [doc["title"], doc["text"]]} for doc in map(json.loads, lines))
        records.write_text("\n".join(map(json.dumps, docs)))
        call(binary, "import", "--collection", COLLECTION, "--records", records, "--key", "id", "--vectors", folder / "docs.i8.npy")


def measure(binary, folder, inputs, options):
    rng = random.Random(1)
    values = []
    for row, query in enumerate(map(json.loads, (folder / "queries.jsonl").read_bytes().splitlines())):
        misspelled = " ".join(misspell(word, rng) for word in query["text"].split())
        arguments = {
            "text": [f"--text={query['text']}", "--highlights=0"],
            "misspelled": [f"--text={misspelled}", "--highlights=0"],
            "vector": ["--vector-file", folder / "queries.i8.npy", "--row", row],
        }
        chosen = [argument for name in inputs for argument in arguments[name]]
        hits = json.loads(call(binary, "search", "--collection", COLLECTION, "--output", "json", *chosen, *options))["hits"]
        values.append(ndcg([hit["key"] for hit in hits], query["relevant"]))
    return statistics.mean(values)


def measure_all(binary, folder):
    fields = [f"--field={name}:text:english" for name in ["all", "title", "text"]]
    call(binary, "collections", "create", COLLECTION, "--vector", "default:384", *fields)
    try:
        load(binary, folder)
        return [measure(binary, folder, inputs, options) for _, inputs, options in SEARCHES]
    finally:
        call(binary, "collections", "delete", COLLECTION, "--yes")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("data", type=pathlib.Path)
    args = parser.parse_args()
    folders = sorted(path.parent for path in args.data.glob("*/queries.jsonl"))
    if not folders:
        parser.error(f"{args.data} contains no folder with queries.jsonl")
    columns = [measure_all(args.binary, folder) for folder in folders]
    print(f"{'nDCG@10':36}" + "".join(f"{folder.name:>12}" for folder in folders) + f"{'mean':>12}")
    for (name, _, _), values in zip(SEARCHES, zip(*columns)):
        print(f"{name:36}" + "".join(f"{value:12.4f}" for value in [*values, statistics.mean(values)]))


if __name__ == "__main__":
    main()
