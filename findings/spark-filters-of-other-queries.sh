#!/usr/bin/env bash
# PySpark 4.3.0 applies the filters that it has pushed into a Python data source also to other uses of the same frame.
#
# Expected: `frame.filter(...)` returns a new frame, and leaves the rows of `frame` unchanged.
# Behavior: after a filtered query, the unfiltered frame returns only the filtered rows. In a union of two filters on one frame,
#   both sides read with the filter of the second one. There is no error or warning. The reader here follows the documentation of
#   `pushFilters`, and even leaves each filter to Spark too.
# Relevance: a data source for a database that implements `pushFilters` loses rows as soon as a program uses a frame twice.
#
# Requires Java 17 or later.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check pyspark==4.3.0 pyarrow==27.0.0 pandas==3.1.2 numpy==2.4.6

cd "$folder"
PYSPARK_PYTHON=$folder/venv/bin/python SPARK_LOCAL_IP=127.0.0.1 venv/bin/python - <<'END'
from pyspark.sql import SparkSession
from pyspark.sql.datasource import DataSource, DataSourceReader, GreaterThan


class Reader(DataSourceReader):
    above = -1

    def pushFilters(self, filters):
        for each in filters:
            if isinstance(each, GreaterThan):
                self.above = each.value
        return filters

    def read(self, partition):
        return ((n,) for n in range(10) if n > self.above)


class Digits(DataSource):
    def schema(self):
        return "n long"

    def reader(self, schema):
        return Reader()


settings = {"spark.ui.enabled": "false", "spark.sql.python.filterPushdown.enabled": "true"}
with SparkSession.builder.master("local[1]").config(map=settings).getOrCreate() as spark:
    spark.dataSource.register(Digits)
    frame = spark.read.format("Digits").load()
    counts = [frame.count(), frame.filter("n > 6").count(), frame.count()]
    print(f"all rows, n > 6, all rows again: expected [10, 3, 10], returned {counts}")
    frame = spark.read.format("Digits").load()
    union = frame.filter("n > 2").union(frame.filter("n > 6")).count()
    print(f"union of n > 2 and n > 6: expected 10, returned {union}")
    assert (counts, union) == ([10, 3, 3], 6), "the counts have changed"
END
