"""Iterators over the pages of a scan."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy
from numpy.typing import NDArray

from ._caller import Caller, Message
from ._errors import error_with_code, invalid
from ._models import Record
from ._results import Records, records_from_json
from ._runtime import blocking, iterate
from ._values import present

if TYPE_CHECKING:
    import pandas
    import polars
    import pyarrow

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

    def __init__(self, caller: Caller, request: Message, limit: int | None, page_size: int) -> None:
        if limit is not None and limit < 0:
            raise invalid("limit", f"must be at least 0, got {limit}")
        if not 1 <= page_size <= 10_000:
            raise invalid("page_size", f"must be 1 to 10000, got {page_size}")
        self._caller = caller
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
                yield records_from_json(response["records"], self._request.get("fields"))
            if not (token := response["next"]):
                return

    async def __aiter__(self) -> AsyncGenerator[Record, None]:
        async for page in self.pages():
            for record in page:
                yield record

    async def to_list(self) -> Records[Record]:
        """Reads all pages into memory."""
        records: Records[Record] = Records()
        async for page in self.pages():
            records.extend(page)
        return records

    async def to_pandas(self) -> pandas.DataFrame:
        """Reads all pages. See `Records.to_pandas`."""
        return (await self.to_list()).to_pandas()

    async def to_polars(self) -> polars.DataFrame:
        """Reads all pages. See `Records.to_polars`."""
        return (await self.to_list()).to_polars()

    async def to_arrow(self) -> pyarrow.Table:
        """Reads all pages. See `Records.to_arrow`."""
        return (await self.to_list()).to_arrow()

    async def to_numpy(self, vector_name: str | None = None) -> NDArray[numpy.float32]:
        """Reads all pages. See `Records.to_numpy`."""
        return (await self.to_list()).to_numpy(vector_name)


class Scan:
    """An iterable of records that reads one page at a time. Each iteration starts a new scan.

    All pages show the state of the first one. If the server has lost that state, for example 60 s after the
    previous page, the iteration raises `UnavailableError`.
    """

    def __init__(self, inner: AsyncScan) -> None:
        self._inner = inner

    def pages(self) -> Iterator[Records[Record]]:
        """Yields lists of 1 to `page_size` records."""
        return iterate(self._inner.pages())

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
