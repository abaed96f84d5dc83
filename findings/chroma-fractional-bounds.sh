#!/usr/bin/env bash
# Chroma 1.5.9 drops the fraction of a number in a filter when it compares the number with integer metadata.
#
# Expected: the ratings 4 and 4.0 are both below 4.5.
# Behavior: `$eq 4.5` and `$gte 4.5` return the record with the integer 4, and `$lt 4.5` and `$ne 4.5` omit it. The results for the
#   float 4.0 are correct.
# Relevance: JSON writers often store 4.0 as 4. Flotilla compares integers and floats exactly, so such a filter returns other records
#   after a migration.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile chromadb==1.5.9 numpy==2.4.6

"$folder/venv/bin/python" - "$folder/data.db" <<'END'
import sys

import chromadb

client = chromadb.PersistentClient(sys.argv[1], chromadb.Settings(anonymized_telemetry=False))
items = client.create_collection("items")
items.add(ids=["integer", "float"], embeddings=[[1, 0], [0, 1]], metadatas=[{"rating": 4}, {"rating": 4.0}])
for operator, observed in {"$eq": ["integer"], "$gte": ["integer"], "$lt": ["float"], "$ne": ["float"]}.items():
    found = items.get(where={"rating": {operator: 4.5}})["ids"]
    print(f"rating {operator} 4.5: {found}")
    assert found == observed, "Chroma has changed"
END
