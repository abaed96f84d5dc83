#!/usr/bin/env bash
# In qdrant-edge-py 0.9.0, a search finds a deleted sparse vector again after its point gets a new one.
#
# Expected: after `delete_vectors` and `update_vectors`, a search only uses the new vector, as after `update_vectors` alone.
# Behavior: `retrieve` returns the new vector, but a search for an index of the deleted vector finds the point, with the score of
#   the deleted vector. Between the two operations, the search correctly finds nothing.
# Relevance: an application that removes the keywords of a document and later adds new ones still finds the document by the removed
#   keywords, without an error. Overwrite sparse vectors without deleting them first. Version 0.10.0 finds nothing.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check qdrant-edge-py==0.9.0

"$folder/venv/bin/python" - "$folder/shard" <<'END'
import sys

from qdrant_edge import (
    EdgeConfig, EdgeShard, EdgeSparseVectorParams, Point, PointVectors, Query, QueryRequest, SparseVector, UpdateOperation
)

OLD, NEW = SparseVector([10], [3.0]), SparseVector([20], [1.0])
shard = EdgeShard.create(sys.argv[1], EdgeConfig(sparse_vectors={"words": EdgeSparseVectorParams()}))


def search_old_index():
    request = QueryRequest(limit=10, query=Query.Nearest(SparseVector([10], [1.0]), "words"))
    return {point.id: point.score for point in shard.query(request)}


shard.update(UpdateOperation.upsert_points([Point(id, {"words": OLD}) for id in (1, 2)]))
shard.update(UpdateOperation.delete_vectors([1], ["words"]))
assert search_old_index() == {2: 3.0}, "the deletion has changed"
shard.update(UpdateOperation.update_vectors([PointVectors(id, {"words": NEW}) for id in (1, 2)]))

stored = {record.id: record.vector["words"].indices for record in shard.retrieve([1, 2], False, True)}
print("stored indices:     ", stored)
print("search for index 10:", search_old_index())
assert stored == {1: [20], 2: [20]}, stored
assert search_old_index() == {1: 3.0}, "the search for the deleted vector has changed"
END
