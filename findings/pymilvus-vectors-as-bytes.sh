#!/usr/bin/env bash
# The bulk writer of pymilvus 3.0.5 writes three kinds of vectors to Parquet files that no reader can distinguish.
#
# Expected: a `FLOAT16_VECTOR` column contains floats, or the file contains the type of the vector.
# Behavior: float16, bfloat16 and binary vectors all become `list<uint8>` with the same metadata, so `[0.5, -1]` reads as
#   `[0, 56, 0, 188]`. If the application passes the same float16 vector as a Python list, the column is `list<float>` instead.
# Relevance: a reader without the schema of the collection gets valid but meaningless vectors. Flotilla rejects such a column until
#   `--vector-encoding` sets its meaning.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile pymilvus==3.0.5 pyarrow==27.0.0 pandas==3.1.2 \
    numpy==2.4.6 azure-storage-blob==12.31.1 minio==7.2.20 ml_dtypes==0.7.0

"$folder/venv/bin/python" - "$folder/files" <<'END'
import logging
import sys

import ml_dtypes
import numpy
import pyarrow.parquet
from pymilvus import DataType, MilvusClient
from pymilvus.bulk_writer import BulkFileType, LocalBulkWriter

logging.disable(logging.INFO)


def written(kind, dim, vector):
    schema = MilvusClient.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("v", kind, dim=dim)
    schema.verify()
    writer = LocalBulkWriter(schema, sys.argv[1], file_type=BulkFileType.PARQUET)
    writer.append_row({"id": 1, "v": vector})
    writer.commit()
    table = pyarrow.parquet.read_table(writer.batch_files[0][0])
    print(f"{kind.name} {vector!r}: {table['v'].type} {table['v'][0].as_py()}")
    return table


float16 = written(DataType.FLOAT16_VECTOR, 2, numpy.array([0.5, -1], numpy.float16))
bfloat16 = written(DataType.BFLOAT16_VECTOR, 2, numpy.array([2**-15, -(2**-7)], ml_dtypes.bfloat16))
binary = written(DataType.BINARY_VECTOR, 32, bytes([0, 56, 0, 188]))
from_list = written(DataType.FLOAT16_VECTOR, 2, [0.5, -1.0])
assert float16["v"][0].as_py() == [0, 56, 0, 188], "pymilvus has changed"
assert float16.equals(bfloat16, check_metadata=True) and float16.equals(binary, check_metadata=True), "pymilvus has changed"
assert from_list["v"][0].as_py() == [0.5, -1.0], "pymilvus has changed"
END
