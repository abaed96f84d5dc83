#!/usr/bin/env bash
# In qdrant-edge-py 0.9.0, MMR prefers long vectors if the distance is cosine and the datatype is uint8.
#
# Expected: without diversity (lambda 1), MMR returns the points in the order of their cosine similarity, as it does for float32.
# Behavior: a long vector with the similarity 0.6 precedes a vector that equals the query.
# Output: `float32 [1, 2] uint8 [2, 1]`.
# Relevance: with byte embeddings, MMR can drop the best match, although the scores that it returns are correct.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check qdrant-edge-py==0.9.0

"$folder/venv/bin/python" - "$folder/shard" <<'END'
import sys

import qdrant_edge as edge


def order(datatype):
    vector = edge.EdgeVectorParams(size=2, distance=edge.Distance.Cosine, datatype=getattr(edge.VectorStorageDatatype, datatype))
    shard = edge.EdgeShard.create(sys.argv[1] + datatype, edge.EdgeConfig(vectors={"": vector}))
    shard.update(edge.UpdateOperation.upsert_points([edge.Point(1, [3.0, 4.0]), edge.Point(2, [100.0, 0.0])]))
    return [point.id for point in shard.query(edge.QueryRequest(limit=2, query=edge.Mmr([3.0, 4.0], 1.0, 10)))]


floats, integers = order("Float32"), order("Uint8")
print("float32", floats, "uint8", integers)
assert (floats, integers) == ([1, 2], [2, 1]), "the behavior has changed"
END
