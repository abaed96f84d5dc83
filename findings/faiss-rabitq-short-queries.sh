#!/usr/bin/env bash
# The RaBitQ indexes of faiss-cpu 1.16.1 return almost random neighbors by inner product if the query is much shorter than the
# stored vectors.
#
# Expected: a positive factor on the query changes no ranking by inner product, so the recall remains, as it does with `SQ8`.
# Behavior: with unit vectors and queries of length 0.01, the recall@10 of `IVF16,RaBitQ4` and `IVF16,RaBitQfs4` falls from above
#   0.8 to below 0.25, although the search probes all lists. Without IVF, the same happens at length 0.001. There is no error.
# Relevance: an index that passes all tests with normalized queries fails with differences or weighted means of embeddings. Scale
#   each query to the length of the stored vectors, and divide the scores by the factor.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check faiss-cpu==1.16.1 numpy==2.4.6

OMP_NUM_THREADS=1 "$folder/venv/bin/python" - <<'END'
import faiss
import numpy

vectors = numpy.random.default_rng(0).normal(size=(2100, 64)).astype(numpy.float32)
vectors /= numpy.linalg.norm(vectors, axis=1, keepdims=True)
base, queries = vectors[:2000], vectors[2000:]
nearest = numpy.argsort(-queries @ base.T)[:, :10]


def recall_by_length(factory):
    index = faiss.index_factory(64, factory, faiss.METRIC_INNER_PRODUCT)
    index.train(base)
    index.add(base)
    if factory.startswith("IVF"):
        faiss.extract_index_ivf(index).nprobe = 16
    recall = {}
    for length in (1000, 1, 0.01, 0.001):
        _, found = index.search(queries * length, 10)
        recall[length] = float((found[:, :, None] == nearest[:, None, :]).sum() / nearest.size)
    print(factory, "recall@10 by length of the query:", recall)
    return recall


assert min(recall_by_length("SQ8").values()) > 0.95
for factory, length in [("IVF16,RaBitQ4", 0.01), ("IVF16,RaBitQfs4", 0.01), ("RaBitQ4", 0.001), ("RaBitQfs4", 0.001)]:
    recall = recall_by_length(factory)
    assert recall[1] > 0.8 and recall[1000] > 0.8
    assert recall[length] < 0.25, "the behavior has changed"
END
