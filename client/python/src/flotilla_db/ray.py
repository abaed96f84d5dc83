"""Reads and writes collections in parallel with Ray Data. Requires the extra `ray`."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence
from typing import Any

import pyarrow
import ray.data
from ray.data.block import Block, BlockAccessor, BlockMetadata

from ._collection import Collection
from ._filters import FilterLike
from ._jobs import Endpoint, WriteJob, splits_of
from ._models import WriteResult
from ._table_plan import TablePlan, caller_of, plan_table

__all__ = ["read", "write"]


class FlotillaDatasource(ray.data.Datasource):
    def __init__(self, endpoint: Endpoint, plan: TablePlan) -> None:
        super().__init__()
        self._endpoint = endpoint
        self._plan = plan
        self._projection_map = None

    def supports_projection_pushdown(self) -> bool:
        return True

    def estimate_inmemory_data_size(self) -> int:
        return self._plan.size_bytes

    def get_read_tasks(self, parallelism: int, *args: Any, **kwargs: Any) -> list[ray.data.ReadTask]:
        selected = self.get_projection_map()
        columns = self._plan.schema.names if selected is None else list(selected) or ["key"]
        schema = pyarrow.schema(map(self._plan.schema.field, columns))
        splits = splits_of(self._endpoint, self._plan)
        size_bytes = self._plan.size_bytes // len(splits)
        metadata = BlockMetadata(num_rows=None, size_bytes=size_bytes, exec_stats=None, input_files=None)
        return [
            ray.data.ReadTask(functools.partial(split.read, columns), metadata, schema) for split in splits
        ]


def _table(block: Block) -> pyarrow.Table:
    """Converts the tensors of Ray to lists, unless their storage already has this form."""
    table = BlockAccessor.for_block(block).to_arrow()
    for position, field in enumerate(table.schema):
        name = getattr(field.type, "extension_name", "")
        if name.startswith("ray.data.") and "tensor" in name and len(getattr(field.type, "shape", ())) != 1:
            rows = [None if tensor is None else list(tensor) for tensor in table[position].to_pylist()]
            table = table.set_column(position, field.name, pyarrow.array(rows))
    return table


class FlotillaDatasink(ray.data.Datasink[WriteResult]):
    def __init__(self, job: WriteJob) -> None:
        self._job = job
        self.result = WriteResult()

    def write(self, blocks: Iterable[Block], ctx: Any) -> WriteResult:
        return self._job.write(ctx.task_idx, map(_table, blocks))

    def on_write_complete(self, write_result: Any) -> None:
        self.result = self._job.finish(write_result.write_returns)


def read(
    collection: Collection,
    filter: FilterLike | None = None,
    *,
    fields: Sequence[str] | None = None,
    with_vectors: bool = False,
    split_rows: int = 100_000,
    **options: Any,
) -> ray.data.Dataset:
    """Returns the records of the present moment, with one task for about `split_rows` rows.

    The arguments are those of `Collection.scan`, and `options` those of `ray.data.read_datasource`.
    The dataset is readable for as long as the history of the collection contains the moment.

    Raises:
        FlotillaError: The collection has no history, or the API key may not read moments.
    """
    plan = plan_table(collection, filter, fields, with_vectors, pin=True, split_rows=split_rows)
    return ray.data.read_datasource(FlotillaDatasource(Endpoint.of(caller_of(collection)), plan), **options)


def write(
    dataset: ray.data.Dataset,
    collection: Collection,
    *,
    key: str = "key",
    patch: bool = False,
    **options: Any,
) -> WriteResult:
    """Inserts or replaces whole records. It is atomic only within `Client.publish`.

    Args:
        key: The column with the keys.
        patch: Changes only the fields and vectors of the other columns, in existing records.
        options: The arguments of `Dataset.write_datasink`.

    Raises:
        NotFoundError: Some rows of a patch did not apply, such as those without a record. All others did.
    """
    sink = FlotillaDatasink(WriteJob(Endpoint.of(caller_of(collection)), collection.name, key, patch))
    dataset.write_datasink(sink, **options)
    return sink.result
