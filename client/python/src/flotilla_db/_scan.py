"""Iterators over the pages of a scan, and its results as tables."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import AsyncGenerator, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy
from numpy.typing import NDArray

from . import _arrow_results
from ._arrow import read_batches
from ._caller import Caller, Message
from ._errors import InvalidArgumentError, error_with_code, invalid
from ._models import Record
from ._results import Records, has_pyarrow, optional_module, records_from_json, warn_of_json
from ._runtime import blocking, iterate
from ._schema_cache import SchemaCache
from ._values import present

if TYPE_CHECKING:
    import pandas
    import polars
    import pyarrow

_LIMIT_END = 2**32
_STATE_CHANGED = (
    "the scan could omit records, because a partition has moved or more than 60 s passed between two pages; "
    "start it again, with a smaller page_size if the pages take long"
)


def order_to_json(
    order_by: str | Sequence[str], descending: bool | Sequence[bool], order_from: object
) -> dict[str, Any]:
    fields = [order_by] if isinstance(order_by, str) else list(order_by) or [""]
    directions = [descending] * len(fields) if isinstance(descending, bool) else descending
    if len(directions) != len(fields):
        raise invalid("descending", f"must have {len(fields)} elements like order_by, got {len(directions)}")
    then_by = [{"field": fields[n], "descending": directions[n]} for n in range(1, len(fields))]
    return present(order_by=fields[0], descending=directions[0], then_by=then_by, order_from=order_from)


class AsyncScan:
    """`Scan` for asyncio, with `async for`."""

    def __init__(
        self, caller: Caller, schema: SchemaCache, request: Message, limit: int | None, page_size: int
    ) -> None:
        if limit is not None and limit < 0:
            raise invalid("limit", f"must be at least 0, got {limit}")
        if not 1 <= page_size <= 10_000:
            raise invalid("page_size", f"must be 1 to 10000, got {page_size}")
        self._caller = caller
        self._schema = schema
        self._request = request
        self._limit = limit
        self._page_size = page_size

    async def pages(self) -> AsyncGenerator[Records[Record], None]:
        """Yields lists of 1 to `page_size` records."""
        remaining = float("inf") if self._limit is None else self._limit
        token = ""
        while remaining > 0:
            request = {**self._request, "limit": min(self._page_size, remaining), "next": token}
            response = await self._caller.call("records/scan", request, has_binary_vectors=True)
            if response["state_changed"]:
                raise error_with_code("aborted", _STATE_CHANGED)
            remaining -= len(response["records"])
            if response["records"]:
                yield records_from_json(response["records"], self._request.get("fields"), self._schema)
            if not (token := response["next"]):
                return

    async def __aiter__(self) -> AsyncGenerator[Record, None]:
        async for page in self.pages():
            for record in page:
                yield record

    async def to_list(self) -> Records[Record]:
        """Reads all pages into memory."""
        records = records_from_json([], None, self._schema)
        async for page in self.pages():
            records.extend(page)
        return records

    async def _batches(self, is_sorted: bool) -> AsyncGenerator[pyarrow.RecordBatch, None]:
        # For the server, the limit 0 means all records.
        limit = None if self._limit is None or self._limit >= _LIMIT_END else max(self._limit, 1)
        request = {**self._request, **present(limit=limit), "table": {"sorted": is_sorted}}
        async with contextlib.aclosing(read_batches(self._caller, request)) as batches:
            async for batch in batches:
                yield batch[: self._limit]

    async def _table(self, is_sorted: bool = False) -> Any:
        table = optional_module("pyarrow").Table.from_batches(
            [each async for each in self._batches(is_sorted)]
        )
        if is_sorted or self._request.get("order_by") or self._request.get("descending"):
            return table
        try:
            # This is cheaper than the merge of a router.
            return _arrow_results.sort_by_key(table)
        except ValueError:
            return await self._table(is_sorted=True)

    async def _table_unless_too_wide(self) -> Any:
        try:
            return await self._table()
        except InvalidArgumentError as error:
            if error.field != "fields":
                raise
            return None

    def to_batches(self) -> AsyncGenerator[pyarrow.RecordBatch, None]:
        """Yields the table of `to_arrow` in parts as they arrive: at least one, which can be empty."""
        return self._batches(is_sorted=True)

    async def to_arrow(self) -> pyarrow.Table:
        """Reads all records as one table. See `Records.to_arrow`."""
        if (table := await self._table_unless_too_wide()) is None:
            return (await self.to_list()).to_arrow()
        for field in filter(_arrow_results.is_json, table.schema):
            warn_of_json(field.name)
        return table

    async def to_pandas(self) -> pandas.DataFrame:
        """Reads all records. See `Records.to_pandas`."""
        if not has_pyarrow() or (table := await self._table_unless_too_wide()) is None:
            return (await self.to_list()).to_pandas()
        return _arrow_results.to_pandas(table)

    async def to_polars(self) -> polars.DataFrame:
        """Reads all records. See `Records.to_polars`."""
        return optional_module("polars").DataFrame(await self.to_arrow())

    async def to_numpy(self, vector_name: str | None = None) -> NDArray[numpy.float32]:
        """Reads the vectors of all records. See `Records.to_numpy`."""
        request = {**self._request, "with_payload": False, "fields": None}
        vectors = AsyncScan(self._caller, self._schema, present(**request), self._limit, self._page_size)
        matrix = _arrow_results.to_numpy(await vectors._table(), vector_name) if has_pyarrow() else None
        # The records also show the row and the cause of an error.
        return (await vectors.to_list()).to_numpy(vector_name) if matrix is None else matrix


class Scan:
    """An iterable of records that reads one page at a time. Each iteration starts a new scan.

    All pages show the state of the first one. If the server has lost that state, for example 60 s after the
    previous page, the iteration raises `UnavailableError`. Tables and frames arrive as one stream of Arrow.
    """

    def __init__(self, inner: AsyncScan) -> None:
        self._inner = inner

    def pages(self) -> Iterator[Records[Record]]:
        """Yields lists of 1 to `page_size` records."""
        return iterate(self._inner.pages())

    def to_batches(self) -> Iterator[pyarrow.RecordBatch]:
        """Yields the table of `to_arrow` in parts as they arrive: at least one, which can be empty."""
        return iterate(self._inner.to_batches())

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any:
        batches = self.to_batches()
        first = next(batches)
        reader = optional_module("pyarrow").RecordBatchReader
        return reader.from_batches(first.schema, itertools.chain([first], batches)).__arrow_c_stream__(
            requested_schema
        )

    def __repr__(self) -> str:
        return "<Scan: iterate over it, or call to_list() or to_pandas()>"

    def __iter__(self) -> Iterator[Record]:
        for page in self.pages():
            yield from page

    to_list = blocking(AsyncScan.to_list)
    to_pandas = blocking(AsyncScan.to_pandas)
    to_polars = blocking(AsyncScan.to_polars)
    to_arrow = blocking(AsyncScan.to_arrow)
    to_numpy = blocking(AsyncScan.to_numpy)
