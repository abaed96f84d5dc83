#!/usr/bin/env bash
# SymphonyQG in rabitqlib 0.9.0 loses its recall if all vectors share a large offset.
#
# Expected: adding one constant to all vectors and queries changes no Euclidean distance, so the recall remains. 32-bit floats keep
#   enough digits: the exact neighbors of the shifted vectors are the same.
# Behavior: with components of standard deviation 1, the recall@10 of `SymqgIndex` falls from above 0.9 to below 0.8 with an offset
#   of 100, and to below 0.3 with 1,000. There is no error. `IvfIndex` of the same package stays above 0.85.
# Relevance: raw features such as coordinates, prices or sensor values often have a mean far from 0. Subtract the mean of the data
#   from vectors and queries.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check rabitqlib==0.9.0 numpy==2.4.6

"$folder/venv/bin/python" - <<'END'
import numpy
import rabitqlib

vectors = numpy.random.default_rng(0).normal(size=(2100, 64)).astype(numpy.float32)


def exact_neighbors(rows):
    return numpy.array([numpy.argsort(((rows[:2000] - query) ** 2).sum(axis=1))[:10] for query in rows[2000:]])


def share_of_nearest(found):
    return float((found[:, :, None] == nearest[:, None, :]).sum() / nearest.size)


def recall(index, effort, offset):
    index.add(vectors[:2000] + offset, num_threads=1)
    found, _ = index.search(vectors[2000:] + offset, 10, effort, num_threads=1)
    return share_of_nearest(found)


nearest = exact_neighbors(vectors)
assert share_of_nearest(exact_neighbors(vectors + 1000)) > 0.99
graph = {offset: recall(rabitqlib.SymqgIndex(64, seed=1), 100, offset) for offset in (0, 100, 1000)}
lists = {offset: recall(rabitqlib.IvfIndex(64, 16, seed=1), 16, offset) for offset in (0, 100, 1000)}
print("SymqgIndex recall@10 by offset:", graph)
print("IvfIndex recall@10 by offset:  ", lists)
assert graph[0] > 0.9 and min(lists.values()) > 0.85
assert graph[100] < 0.8 and graph[1000] < 0.3, "the behavior has changed"
END
