"""Reads the neighbors of all records. It requests lines of JSON, because these also contain the progress."""

from __future__ import annotations

import base64
import contextlib
import itertools
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING

from ._bulk import Progress
from ._caller import Caller, Message
from ._errors import error_with_code
from ._results import optional_module
from ._runtime import iterate

if TYPE_CHECKING:
    import pyarrow


async def read_neighbors(
    caller: Caller, request: Message, progress: bool | None
) -> AsyncGenerator[pyarrow.RecordBatch, None]:
    """Yields at least one batch, which can be empty."""
    arrow = optional_module("pyarrow")
    schema = None
    is_complete = False
    # The server reads all keys before its first response.
    responses = caller.with_long_timeout().stream("search/neighbors", {**request, "table": {}})
    async with contextlib.aclosing(responses):
        with contextlib.closing(Progress(request["collection"], progress)) as bar:
            async for response in responses:
                data = base64.b64decode(response["table"])
                bar.update(response["records_done"], response["records_total"])
                if schema is None:
                    schema = arrow.ipc.read_schema(arrow.py_buffer(data)).remove_metadata()
                else:
                    is_complete = response["records_done"] == response["records_total"]
                    yield arrow.ipc.read_record_batch(arrow.py_buffer(data), schema)
    if not is_complete:
        raise error_with_code(
            "unavailable", "the neighbors are incomplete, because their stream has ended early"
        )


def to_reader(batches: AsyncGenerator[pyarrow.RecordBatch, None]) -> pyarrow.RecordBatchReader:
    rest = iterate(batches)
    first = next(rest)
    reader = optional_module("pyarrow").RecordBatchReader
    return reader.from_batches(first.schema, itertools.chain([first], rest))
