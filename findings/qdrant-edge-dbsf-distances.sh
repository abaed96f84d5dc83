#!/usr/bin/env bash
# In qdrant-edge-py 0.9.0, the fusion `dbsf` reverses the order of a search by Euclidean or Manhattan distance.
#
# Expected: the fusion of a single prefetch keeps its order, as `rrf` does.
# Behavior: `dbsf` scales distances like similarities, so the most distant point of the prefetch has the best score.
# Output: `rrf [1, 2, 3] dbsf [3, 2, 1]` for both distances.
# Relevance: a hybrid search with such a vector prefers the worst candidates of its dense part, without an error.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check qdrant-edge-py==0.9.0

"$folder/venv/bin/python" - "$folder/shard" <<'END'
import sys

import qdrant_edge as edge

for name in ("Euclid", "Manhattan"):
    vector = edge.EdgeVectorParams(size=1, distance=getattr(edge.Distance, name))
    shard = edge.EdgeShard.create(sys.argv[1] + name, edge.EdgeConfig(vectors={"": vector}))
    shard.update(edge.UpdateOperation.upsert_points([edge.Point(n, [float(n)]) for n in (1, 2, 3)]))
    nearest = edge.Prefetch(limit=3, query=edge.Query.Nearest([0.0]))
    rrf, dbsf = (
        [point.id for point in shard.query(edge.QueryRequest(limit=3, prefetches=[nearest], query=fusion))]
        for fusion in (edge.Fusion.Rrf(2), edge.Fusion.Dbsf())
    )
    print(name, "rrf", rrf, "dbsf", dbsf)
    assert (rrf, dbsf) == ([1, 2, 3], [3, 2, 1]), "the behavior has changed"
END
