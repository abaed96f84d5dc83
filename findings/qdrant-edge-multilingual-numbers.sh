#!/usr/bin/env bash
# In qdrant-edge-py 0.9.0, a text index with the tokenizer `multilingual` ignores the numbers in a condition.
#
# Expected: the text or phrase `invoice 1001` matches one of three invoices, as with the tokenizer `word`.
# Behavior: both conditions match all three invoices, and a delete with the phrase removes all of them. `1001` alone matches none.
# Relevance: the choice of a tokenizer for other languages widens each filter that contains a year, an error code or an order number,
#   without an error. Store such numbers in a field of their own.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check qdrant-edge-py==0.9.0

"$folder/venv/bin/python" - "$folder" <<'END'
import sys

import qdrant_edge as edge

MATCHES = [edge.MatchText("invoice 1001"), edge.MatchPhrase("invoice 1001"), edge.MatchText("1001")]
FILTERS = [edge.Filter(must=[edge.FieldCondition("title", match=match)]) for match in MATCHES]

for tokenizer, expected in [("Word", ([1, 1, 1], 2)), ("Multilingual", ([3, 3, 0], 0))]:
    config = edge.EdgeConfig(sparse_vectors={"words": edge.EdgeSparseVectorParams()})
    shard = edge.EdgeShard.create(f"{sys.argv[1]}/{tokenizer}", config)
    index = edge.TextIndexParams(getattr(edge.TokenizerType, tokenizer), phrase_matching=True)
    shard.update(edge.UpdateOperation.create_field_index("title", index))
    shard.update(edge.UpdateOperation.upsert_points([edge.Point(n, {}, {"title": f"invoice {n}"}) for n in (1001, 1002, 1003)]))
    counts = [shard.count(edge.CountRequest(True, filter)) for filter in FILTERS]
    shard.update(edge.UpdateOperation.delete_points_by_filter(FILTERS[1]))
    left = shard.count(edge.CountRequest(True))
    print(f"{tokenizer}: matches of the text, the phrase and the number: {counts}; points after the delete: {left}")
    assert (counts, left) == expected, "the behavior has changed"
END
