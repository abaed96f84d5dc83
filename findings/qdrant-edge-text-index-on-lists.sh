#!/usr/bin/env bash
# In qdrant-edge-py 0.9.0, creating a text index changes the result of the condition `text` on a list of texts.
#
# Expected: an index with default options does not change whether `fox brown` matches `["red fox", "brown dog"]`.
# Behavior: without an index, all words must be in one text, and the count is 0. With the index, the count is 1.
# Relevance: an index that is added for speed widens existing filters, also those of deletes.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check qdrant-edge-py==0.9.0

"$folder/venv/bin/python" - "$folder/shard" <<'END'
import sys

import qdrant_edge as edge

shard = edge.EdgeShard.create(sys.argv[1], edge.EdgeConfig(sparse_vectors={"words": edge.EdgeSparseVectorParams()}))
shard.update(edge.UpdateOperation.upsert_points([edge.Point(1, {}, {"title": ["red fox", "brown dog"]})]))
request = edge.CountRequest(True, edge.Filter(must=[edge.FieldCondition("title", match=edge.MatchText("fox brown"))]))
before = shard.count(request)
shard.update(edge.UpdateOperation.create_field_index("title", edge.PayloadSchemaType.Text))
after = shard.count(request)
print(f"matches without the index: {before}, with it: {after}")
assert (before, after) == (0, 1), "the behavior has changed"
END
