"""Writes batches with several requests in flight, and accounts for each row if one fails."""

import collections
import contextlib
import re
import secrets
import sys
import time
import warnings
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from ._caller import TIMEOUT_S_MAX, Caller, Message, Request
from ._columns import kinds_of
from ._errors import FlotillaError, describe_outcome
from ._input import BATCH_TEXT_BYTES, Batch, Input
from ._models import Conflict, WriteResult
from ._repeated_keys import RepeatedKeys

_IN_FLIGHT_MAX = 4
_FAST_BATCH_S = 2
# From this size on, a batch waits for a slow server for this number of further timeouts.
_LARGE_BYTES = 32 * 1024
_OVERTIMES = 3
_BATCH_DIVISOR_MAX = 32
_PROGRESS_DELAY_S = 1
_ROW_PATH = re.compile(r"(?:records|patches|keys|searches|table\.batches\[(\d+)\]\.rows)\[(\d+)\]\.?")


class Progress:
    """By default, shows a bar in terminals and notebooks after one second."""

    def __init__(self, name: str, is_shown: bool | None) -> None:
        self._name = name
        self._visible_at = time.monotonic() + (0 if is_shown else _PROGRESS_DELAY_S)
        if is_shown is None:
            is_shown = "ipykernel" in sys.modules or bool(sys.stderr and sys.stderr.isatty())
        self._is_shown = is_shown
        self._bar: Any = None

    def update(self, done: int, total: int | None) -> None:
        if self._bar is not None:
            self._bar.total = total
            self._bar.update(done - self._bar.n)
        elif self._is_shown and time.monotonic() >= self._visible_at:
            # Without ipywidgets, tqdm warns and falls back to text.
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                from tqdm.auto import tqdm
            self._bar = tqdm(desc=self._name, total=total, initial=done, unit=" records")

    def close(self) -> None:
        if self._bar is not None:
            self._bar.close()


def batches_with_progress(source: Input, name: str, progress: bool | None) -> Generator[Batch, None, None]:
    keys = RepeatedKeys()
    with contextlib.closing(Progress(name, progress)) as bar:
        for batch in source.batches():
            keys.add([] if source.is_patch else batch.keys)
            bar.update(batch.rows.start, source.row_count)
            yield batch
            bar.update(batch.rows.stop, source.row_count)
    keys.report()


@contextlib.contextmanager
def before_write() -> Generator[None, None, None]:
    try:
        yield
    except FlotillaError as error:
        error.written = []
        error.uncertain = []
        raise


def locate_row(error: FlotillaError, first_row: int, batch_starts: Sequence[int] = (0,)) -> None:
    """Replaces the server's position within a request or a record batch by the row of the input."""
    if error.row is None and error.field and (match := _ROW_PATH.search(error.field)):
        field = error.field[match.end() :] or error.field.partition("[")[0]
        field = re.sub(r"^vectors\[(.*?)\]", r"vectors.\1", field)
        error.message = error.message.replace(error.field, field, 1)
        error.field = field
        error.row = first_row + batch_starts[int(match[1] or 0)] + int(match[2])


def new_undo_step() -> Message:
    """Returns the field that joins the requests with it to one step of an undo."""
    return {"undo_step": secrets.randbits(53)}


def add_response(result: WriteResult, response: Message, first_row: int | None = None) -> WriteResult:
    if not result.removed:
        result.undo = response.get("undo", "")
    result.written += sum(response.get(name, 0) for name in ("upserted", "patched", "written"))
    result.inserted += response.get("inserted", 0)
    result.removed += sum(response.get(name, 0) for name in ("deleted", "removed"))
    result.unchanged += response.get("unchanged", 0)
    result.kept += response.get("kept", 0)
    conflicts = response.get("conflicts", ())
    result.conflict_count += response.get("conflict_count", len(conflicts))
    for conflict in conflicts:
        row = None if first_row is None else first_row + conflict["index"]
        result.conflicts.append(Conflict(conflict["key"], conflict["version"], conflict["reason"], row))
    return result


def _fingerprints(keys: list[int | str]) -> set[Any]:
    """Numbers if all keys are. Otherwise texts, which are equal for all notations of a number or a UUID."""
    if kinds_of(keys) == {int}:
        return set(keys)
    text = "\n".join(map(str, keys)).lower()
    for decoration in ("urn:uuid:", "-", "{", "}"):
        text = text.replace(decoration, "")
    return set(text.split("\n"))


def _may_share_key(first: set[Any], second: set[Any]) -> bool:
    """A false alarm only reduces the concurrency."""
    return type(next(iter(first))) is not type(next(iter(second))) or not first.isdisjoint(second)


def _append_rows(ranges: list[range], rows: range) -> None:
    if ranges and ranges[-1].stop == rows.start:
        ranges[-1] = range(ranges[-1].start, rows.stop)
    elif rows:
        ranges.append(rows)


@dataclass
class _Pending:
    rows: range
    fingerprints: set[Any]
    request: Request
    started: float


class BulkWrite:
    def __init__(
        self,
        caller: Caller,
        method: str,
        message: Callable[[Batch], Message],
        is_embedded: bool = False,
    ) -> None:
        self._caller = caller
        self._is_embedded = is_embedded
        # Concurrent batches share the model. With a slow one, all of them would reach their timeout.
        # The moment before the first batch of a delete must also precede the others.
        self._in_flight_max = 1 if is_embedded or method == "records/delete" else _IN_FLIGHT_MAX
        self._batch_divisor = 1
        self._reduced_at = 0.0
        self._method = method
        self._message = message
        self._step: Message = {}
        self._pending: collections.deque[_Pending] = collections.deque()
        self._result = WriteResult()
        self._written: list[range] = []
        self._uncertain: list[range] = []

    async def run(
        self,
        batches: Iterable[Batch],
        row_count: Callable[[], int | None] | None,
        complete: Callable[[Batch], Awaitable[Iterable[Batch]]] | None = None,
    ) -> WriteResult:
        """`complete` adds the stored parts to a batch with omissions.

        With `row_count`, the batches are one step of an undo, unless the first one has all rows.
        """
        try:
            for batch in batches:
                if row_count and not self._step and batch.rows.stop != row_count():
                    self._step = new_undo_step()
                parts: Iterable[Batch] = [batch]
                if complete and batch.omissions:
                    # Its read must see the earlier rows with the same keys.
                    await self._finish_all()
                    parts = await complete(batch)
                for part in parts:
                    await self._begin(part)
            await self._finish_all()
        except BaseException as error:
            await self._settle(error)
            raise
        return self._result

    def batch_divisor(self) -> int:
        """By how much the next batch should be smaller than the maximum."""
        return self._batch_divisor

    def _adapt(self, pending: _Pending) -> None:
        """Slow batches first reduce the concurrency, and then their size."""
        now = time.monotonic()
        share = (now - pending.started) / pending.request.call.timeout
        if pending.started < self._reduced_at:
            return
        if share > 1 / 8:
            if self._in_flight_max == 1:
                self._batch_divisor = min(2 * self._batch_divisor, _BATCH_DIVISOR_MAX)
            self._in_flight_max = max(self._in_flight_max // 2, 1)
            self._reduced_at = now
        elif share < 1 / 16 and self._batch_divisor > 1:
            self._batch_divisor //= 2
        elif share < 1 / 16:
            self._in_flight_max = min(self._in_flight_max + 1, _IN_FLIGHT_MAX)

    async def _begin(self, batch: Batch) -> None:
        if batch.text_bytes > 2 * BATCH_TEXT_BYTES:
            # The speed of earlier batches is no estimate for a long document.
            await self._finish_all()
        fingerprints = _fingerprints(batch.keys)
        # The last row of a key must win, so batches with a common key never run at the same time.
        while len(self._pending) >= self._in_flight_max or any(
            _may_share_key(fingerprints, pending.fingerprints) for pending in self._pending
        ):
            await self._finish_oldest()
        request = self._caller.prepare(self._method, {**self._step, **self._message(batch)})
        request.call.timeout = min(request.call.timeout + batch.embedding_s, TIMEOUT_S_MAX)
        if len(batch.encoded) >= _LARGE_BYTES and not self._is_embedded:
            request.call.overtime = min(_OVERTIMES * request.call.timeout, TIMEOUT_S_MAX)
        self._pending.append(_Pending(batch.rows, fingerprints, request, time.monotonic()))
        await self._caller.transport.begin(request.call)

    async def _finish_all(self) -> None:
        while self._pending:
            await self._finish_oldest()

    async def _finish_oldest(self) -> None:
        pending = self._pending.popleft()
        rows = pending.rows
        try:
            response = await self._caller.finish(pending.request)
        except BaseException as error:
            self._abandon(pending)
            if isinstance(error, FlotillaError):
                locate_row(error, rows.start)
            raise
        if self._is_embedded:
            # Only new records show the speed of the model, because the server skips unchanged texts.
            is_fast = (
                response.get("inserted") == len(rows) and time.monotonic() - pending.started < _FAST_BATCH_S
            )
            self._in_flight_max = _IN_FLIGHT_MAX if is_fast else 1
        elif self._method != "records/delete":
            self._adapt(pending)
        add_response(self._result, response, rows.start)
        start = rows.start
        for row in sorted(rows.start + conflict["index"] for conflict in response.get("conflicts", ())):
            _append_rows(self._written, range(start, row))
            start = row + 1
        _append_rows(self._written, range(start, rows.stop))

    def _abandon(self, pending: _Pending) -> None:
        pending.request.call.abandon()
        if pending.request.call.possible_effects:
            _append_rows(self._uncertain, pending.rows)

    async def _settle(self, error: BaseException) -> None:
        """Adds the outcome of all rows to the error. Does not wait after Ctrl-C or an unknown outcome."""
        try:
            while self._pending and isinstance(error, Exception) and not self._uncertain:
                if not self._pending[0].request.call.in_flight:
                    break
                with contextlib.suppress(FlotillaError):
                    await self._finish_oldest()
        finally:
            for pending in self._pending:
                self._abandon(pending)
        if isinstance(error, FlotillaError):
            error.written = self._written
            error.uncertain = self._uncertain
        elif sys.version_info >= (3, 11):
            error.add_note(describe_outcome(self._written, self._uncertain))
