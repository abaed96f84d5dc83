"""Reads and writes collections in parallel with Spark 4. Requires the extra `spark`."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from dataclasses import dataclass

import pyarrow
from pyspark import TaskContext
from pyspark.sql import SparkSession
from pyspark.sql.datasource import (
    DataSource,
    DataSourceArrowWriter,
    DataSourceReader,
    InputPartition,
    WriterCommitMessage,
)
from pyspark.sql.pandas.types import from_arrow_schema, to_arrow_schema
from pyspark.sql.types import StructType

from ._client import Client
from ._errors import invalid
from ._jobs import Endpoint, WriteJob, splits_of
from ._models import WriteResult
from ._table_plan import TablePlan, caller_of, plan_table

__all__ = ["register"]


def _spark_type(kind: pyarrow.DataType) -> pyarrow.DataType:
    """Spark has no unsigned integers, and no lists of a fixed size."""
    if pyarrow.types.is_struct(kind):
        return pyarrow.struct([(member.name, _spark_type(member.type)) for member in kind])
    if pyarrow.types.is_list(kind) or pyarrow.types.is_fixed_size_list(kind):
        return pyarrow.list_(_spark_type(kind.value_type))
    return {pyarrow.uint32(): pyarrow.int64(), pyarrow.uint64(): pyarrow.decimal128(20)}.get(kind, kind)


# It has no `pushFilters`, because Spark applies the filters of one query also to other uses of the frame.
@dataclass
class _Reader(DataSourceReader):
    endpoint: Endpoint
    plan: TablePlan
    schema: pyarrow.Schema

    def partitions(self) -> list[InputPartition]:
        return list(map(InputPartition, splits_of(self.endpoint, self.plan)))

    def read(self, partition: InputPartition) -> Iterator[pyarrow.RecordBatch]:
        for table in partition.value.read(self.schema.names):
            yield from table.cast(self.schema).to_batches()


@dataclass
class _TaskResult(WriterCommitMessage):
    result: WriteResult


@dataclass
class _Writer(DataSourceArrowWriter):
    job: WriteJob

    def write(self, iterator: Iterator[pyarrow.RecordBatch]) -> _TaskResult:
        return _TaskResult(self.job.write(TaskContext.get().partitionId(), map(pyarrow.table, iterator)))

    def commit(self, messages: list[_TaskResult]) -> None:
        self.job.finish(message.result for message in messages)


class _Source(DataSource):
    endpoint: Endpoint

    def _collection(self, *other_options: str) -> str:
        known = ["collection", *other_options]
        if "collection" not in self.options or not set(self.options) <= set(known):
            raise invalid("options", f"must be collection and any of {known[1:]}, got {list(self.options)}")
        return self.options["collection"]

    def _flag(self, name: str) -> bool:
        if (value := self.options.get(name, "false").lower()) not in ("true", "false"):
            raise invalid(name, f"must be true or false, got {value!r}")
        return value == "true"

    @functools.cached_property
    def _plan(self) -> TablePlan:
        """Spark pickles the source after `schema`, so the reader uses the same moment."""
        name = self._collection("filter", "fields", "with_vectors", "split_rows")
        fields = self.options.get("fields")
        with self.endpoint.connect() as client:
            return plan_table(
                client[name],
                self.options.get("filter"),
                None if fields is None else [path for path in fields.split(",") if path],
                self._flag("with_vectors"),
                pin=True,
                split_rows=self.options.get("split_rows"),
            )

    def schema(self) -> StructType:
        return from_arrow_schema(pyarrow.schema(_spark_type(pyarrow.struct(self._plan.schema))))

    def reader(self, schema: StructType) -> _Reader:
        if missing := set(schema.names) - set(self._plan.schema.names):
            raise invalid("schema", f"must contain only {self._plan.schema.names}, got {sorted(missing)}")
        return _Reader(self.endpoint, self._plan, to_arrow_schema(schema))

    def writer(self, schema: StructType, overwrite: bool) -> _Writer:
        if overwrite:
            raise invalid("mode", "must be append, got overwrite")
        name = self._collection("key", "patch")
        return _Writer(WriteJob(self.endpoint, name, self.options.get("key", "key"), self._flag("patch")))


def register(spark: SparkSession, db: Client, format: str = "flotilla") -> None:
    """Adds a data source with the addresses and credentials of `db`. Plans and options do not show them.

    Its option `collection` is required. A read also has `filter` as text, `fields` with commas,
    `with_vectors` and `split_rows`. A write has `key` and `patch`, and needs the mode `append`.
    Their meanings and errors are those of `flotilla_db.ray`.
    """
    members = {"endpoint": Endpoint.of(caller_of(db[""])), "name": classmethod(lambda _: format)}
    spark.dataSource.register(type("FlotillaSource", (_Source,), members))
