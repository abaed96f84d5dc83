#!/usr/bin/env bash
# In qdrant-edge-py 0.9.0, `set_payload` with a null has different results for two points with an empty payload.
#
# Expected: the same operation on equal payloads has equal results.
# Behavior: a null removes the field if `delete_payload` emptied the payload, but is stored if `clear_payload` emptied it.
#   Output: before [{}, {}], after [{}, {'a': None}].
# Relevance: `is_null` then finds only some of the changed points. Use `delete_payload` to remove a field, and `overwrite_payload`
#   to store a null.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check qdrant-edge-py==0.9.0

"$folder/venv/bin/python" - "$folder/shard" <<'END'
import sys

from qdrant_edge import Distance, EdgeConfig, EdgeShard, EdgeVectorParams, Point, UpdateOperation

shard = EdgeShard.create(sys.argv[1], EdgeConfig(vectors={"": EdgeVectorParams(size=1, distance=Distance.Dot)}))


def payloads():
    return [shard.retrieve([id], True, False)[0].payload for id in (1, 2)]


shard.update(UpdateOperation.upsert_points([Point(id, [1.0], {"old": 1}) for id in (1, 2)]))
shard.update(UpdateOperation.delete_payload([1], ["old"]))
shard.update(UpdateOperation.clear_payload([2]))
before = payloads()
shard.update(UpdateOperation.set_payload([1, 2], {"a": None}))
print(f"before {before}, after {payloads()}")
assert (before, payloads()) == ([{}, {}], [{}, {"a": None}]), "the behavior has changed"
END
