#!/usr/bin/env bash
# In Milvus Lite 3.2.2, `in` with one value and `==` select different rows, and so do `not in` and `!=`.
#
# Expected: `x in [v]` means `x == v`, and `x not in [v]` means `x != v`.
# Behavior: for a `FLOAT` that was written as 0.1, `in [0.1]` finds the row, but `== 0.1` and `<= 0.1` do not. For a null,
#   `not in [1]` finds the row, but `!= 1` does not.
# Relevance: a migration cannot translate these filters by one rule. In Flotilla, both forms are equal.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile milvus-lite==3.2.2 pymilvus==3.0.5 pyarrow==27.0.0 \
    faiss-cpu==1.16.1 numpy==2.4.6

"$folder/venv/bin/python" - "$folder/data.db" <<'END'
import sys

from pymilvus import DataType, MilvusClient

client = MilvusClient(sys.argv[1])
schema = client.create_schema()
schema.add_field("id", DataType.INT64, is_primary=True)
schema.add_field("v", DataType.FLOAT_VECTOR, dim=2)
schema.add_field("price", DataType.FLOAT)
schema.add_field("stock", DataType.INT64, nullable=True)
client.create_collection("items", schema=schema)
client.insert("items", [{"id": 1, "v": [1, 0], "price": 0.1, "stock": None}])
observed = {"price in [0.1]": 1, "price == 0.1": 0, "price <= 0.1": 0, "stock not in [1]": 1, "stock != 1": 0}
counts = {condition: len(client.query("items", condition)) for condition in observed}
print(counts)
assert counts == observed, "Milvus Lite has changed"
END
