#!/usr/bin/env bash
# rabitqlib 0.9.0 returns almost random neighbors by inner product if the query is much shorter than the stored vectors.
#
# Expected: a positive factor on the query changes no ranking by inner product, so the recall remains.
# Behavior: with unit vectors and queries of length 0.001, the recall@10 of `IvfIndex`, `HnswIndex` and `SymqgIndex` falls from
#   above 0.8 to below 0.25, although the IVF search probes all lists. There is no error. Long queries do no harm.
# Relevance: queries are short if they are differences or weighted means of embeddings, or gradients. Scale each query to the length
#   of the stored vectors, and divide the scores by the factor.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check rabitqlib==0.9.0 numpy==2.4.6

"$folder/venv/bin/python" - <<'END'
import numpy
import rabitqlib

vectors = numpy.random.default_rng(0).normal(size=(2100, 64)).astype(numpy.float32)
vectors /= numpy.linalg.norm(vectors, axis=1, keepdims=True)
base, queries = vectors[:2000], vectors[2000:]
nearest = numpy.argsort(-queries @ base.T)[:, :10]

for index, effort in [
    (rabitqlib.IvfIndex(64, 16, metric="ip", seed=1), 16),
    (rabitqlib.HnswIndex(64, metric="ip", seed=1), 100),
    (rabitqlib.SymqgIndex(64, metric="ip", seed=1), 100),
]:
    index.add(base, num_threads=1)
    recall = {}
    for length in (1000, 1, 0.01, 0.001):
        found, _ = index.search(queries * length, 10, effort, num_threads=1)
        recall[length] = float((found[:, :, None] == nearest[:, None, :]).sum() / nearest.size)
    print(type(index).__name__, "recall@10 by length of the query:", recall)
    assert recall[1] > 0.8 and recall[1000] > 0.8
    assert recall[0.001] < 0.25, "the behavior has changed"
END
