#!/usr/bin/env bash
# In Qdrant, a `should` in the filter of a prefetch widens the `should` in the filter of its query.
#
# Expected: each point of a result matches the filter of the query. The filter of a prefetch can only remove further points.
# Behavior: Qdrant's engine (qdrant-edge-py 0.9.0) joins the two `should` lists into one, so a point only has to match one of the
#   filters. The result contains points that the filter of the query excludes. The in-process engine of qdrant-client 1.20.1 has the
#   same result for a fusion, but applies the filter again for a query by vector. So a test with it can miss the behavior.
# Relevance: applications express access rights as `should: [owner = me, public = true]`. A prefetch with its own `should` then
#   returns the points of other users, without an error. Put the filter into `must: [...]` to avoid this.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check qdrant-edge-py==0.9.0 qdrant-client==1.20.1

"$folder/venv/bin/python" - "$folder/shard" <<'END'
import sys

import qdrant_edge as edge
from qdrant_client import QdrantClient, models

VECTOR = [1.0, 0.0]
PAYLOADS = {1: {"owner": "me", "topic": "disks"}, 2: {"owner": "other", "topic": "disks"}}

shard = edge.EdgeShard.create(sys.argv[1], edge.EdgeConfig(vectors=edge.EdgeVectorParams(2, edge.Distance.Dot)))
shard.update(edge.UpdateOperation.upsert_points([edge.Point(id, VECTOR, payload) for id, payload in PAYLOADS.items()]))
client = QdrantClient(":memory:")
client.create_collection("notes", models.VectorParams(size=2, distance="Dot"))
client.upsert("notes", [models.PointStruct(id=id, vector=VECTOR, payload=payload) for id, payload in PAYLOADS.items()])


def engine_ids(query, clause):
    topic = edge.Filter(should=[edge.FieldCondition("topic", match=edge.MatchValue("disks"))])
    owner = edge.Filter(**{clause: [edge.FieldCondition("owner", match=edge.MatchValue("me"))]})
    prefetch = edge.Prefetch(limit=10, query=edge.Query.Nearest(VECTOR), filter=topic)
    return sorted(point.id for point in shard.query(edge.QueryRequest(limit=10, query=query, prefetches=[prefetch], filter=owner)))


def in_process_ids(query):
    topic = models.Filter(should=[{"key": "topic", "match": {"value": "disks"}}])
    owner = models.Filter(should=[{"key": "owner", "match": {"value": "me"}}])
    response = client.query_points("notes", query, prefetch=models.Prefetch(query=VECTOR, filter=topic), query_filter=owner)
    return sorted(point.id for point in response.points)


print("points:", PAYLOADS)
for name, found, observed in [
    ("engine, fusion, must owner = me", engine_ids(edge.Fusion.Rrf(2), "must"), [1]),
    ("engine, fusion, should owner = me", engine_ids(edge.Fusion.Rrf(2), "should"), [1, 2]),
    ("engine, vector, should owner = me", engine_ids(edge.Query.Nearest(VECTOR), "should"), [1, 2]),
    ("in-process, fusion, should owner = me", in_process_ids(models.FusionQuery(fusion="rrf")), [1, 2]),
    ("in-process, vector, should owner = me", in_process_ids(VECTOR), [1]),
]:
    print(f"{name}: {found}")
    assert found == observed, f"the result has changed: {name}"
END
