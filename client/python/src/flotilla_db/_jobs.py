"""The parts of a distributed read or write that a driver sends to its workers."""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import secrets
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import pyarrow

from ._caller import Caller, Message, Options
from ._client import AsyncClient, Client, connect
from ._errors import NotFoundError, OverloadedError, UnavailableError
from ._hosts import FilePath
from ._models import WriteResult
from ._table_plan import TablePlan, caller_of
from ._values import Key

_READ_BYTES = 16 << 20
_WRITE_ROWS = 10_000
# A partition remembers 4,096 clients with 256 writes each. So four attempts with different values fit.
_BATCHES_PER_CLIENT = 64
_RESUME_DELAY_S = 0.2
_KEYS_SHOWN_MAX = 5


@dataclass(frozen=True)
class Endpoint:
    """The arguments of `connect`. Unlike a client, they can be pickled."""

    hosts: dict[str, list[str]]
    api_key: str | None = field(repr=False)
    tls_files: tuple[FilePath | None, FilePath | None, FilePath | None]
    options: Options

    @staticmethod
    def of(caller: Caller) -> Endpoint:
        client = AsyncClient(caller)
        hosts: dict[str, list[str]] = {}
        for host in caller.transport.hosts:
            url = client.url if caller.transport.server else host.address.url
            hosts.setdefault("master" if host.is_master else "replicas", []).append(url)
        return Endpoint(hosts, client.api_key, caller.transport.tls_files, caller.options)

    def connect(self) -> Client:
        ca_file, cert_file, key_file = self.tls_files
        client = connect(
            self.hosts, api_key=self.api_key, ca_file=ca_file, cert_file=cert_file, key_file=key_file
        )
        return client.with_options(**dataclasses.asdict(self.options))


def _even_tables(tables: Iterable[pyarrow.Table], rows: int) -> Iterator[pyarrow.Table]:
    """Divides the rows in the same way in each attempt of a task, however they arrive."""
    for schema, similar in itertools.groupby(tables, lambda table: table.schema):
        rest = schema.empty_table()
        for table in similar:
            rest = pyarrow.concat_tables([rest, table])
            while len(rest) >= rows:
                yield rest.slice(0, rows).combine_chunks()
                rest = rest.slice(rows)
        if len(rest):
            yield rest.combine_chunks()


@dataclass(frozen=True)
class Split:
    """A range of keys at a pinned moment."""

    endpoint: Endpoint
    plan: TablePlan
    from_key: Key | None
    before_key: Key | None

    def read(self, columns: Sequence[str]) -> Iterator[pyarrow.Table]:
        # Ray repeats a task, and then skips as many blocks as it has already received.
        rows = max(_READ_BYTES * self.plan.rows // max(self.plan.size_bytes, 1), 1)
        return _even_tables(self._tables(columns), rows)

    def _tables(self, columns: Sequence[str]) -> Iterator[pyarrow.Table]:
        """After a broken stream, continues at the last key until the timeout passes without a new row."""
        last_key: Any = None
        deadline = None
        with self.endpoint.connect() as client:
            caller = caller_of(client[self.plan.request["collection"]])
            while True:
                from_key = self.from_key if last_key is None else last_key
                keys = {"from_key": from_key, "before_key": self.before_key}
                try:
                    for batch in self.plan.batches(caller, ["key", *columns], is_sorted=True, **keys):
                        # A continued scan starts with the last key.
                        if len(batch) and batch["key"][0].as_py() == last_key:
                            batch = batch.slice(1)
                        if len(batch):
                            last_key = batch["key"][-1].as_py()
                            deadline = None
                            yield pyarrow.Table.from_batches([batch]).select(list(columns))
                    return
                except (UnavailableError, OverloadedError):
                    deadline = deadline or time.monotonic() + caller.options.timeout
                    if time.monotonic() > deadline:
                        raise
                    time.sleep(_RESUME_DELAY_S)


def splits_of(endpoint: Endpoint, plan: TablePlan) -> list[Split]:
    bounds = itertools.pairwise([None, *plan.boundaries, None])
    # A task does not need the boundaries of the others.
    shared = dataclasses.replace(plan, boundaries=[])
    return [Split(endpoint, shared, from_key, before_key) for from_key, before_key in bounds]


def _hash(data: bytes) -> int:
    return int.from_bytes(hashlib.sha256(data).digest()[:7], "little") + 1


def _total(results: Iterable[WriteResult]) -> WriteResult:
    total = WriteResult()
    for result in results:
        total.written += result.written
        total.inserted += result.inserted
        total.conflict_count += result.conflict_count
        total.conflicts = [*total.conflicts, *result.conflicts][:_KEYS_SHOWN_MAX]
    return total


@dataclass(frozen=True)
class WriteJob:
    endpoint: Endpoint
    collection: str
    key: str
    is_patch: bool
    id: bytes = field(default_factory=lambda: secrets.token_bytes(16))

    def write(self, task: int, tables: Iterable[pyarrow.Table]) -> WriteResult:
        """Another attempt with the same rows sends the same request ids, so the server skips its writes."""
        positions = itertools.count()

        def request_id(batch: bytes) -> Message:
            position = next(positions)
            client = _hash(b"%b %d %d" % (self.id, task, position // _BATCHES_PER_CLIENT))
            return {"client": client, "serial": _hash(b"%d %b" % (position, batch))}

        with self.endpoint.connect() as client:
            write = client[self.collection]._write_once  # pyright: ignore[reportPrivateUsage]
            return _total(
                write(table, request_id=request_id, is_patch=self.is_patch, key=self.key)
                for table in _even_tables(tables, _WRITE_ROWS)
            )

    def finish(self, results: Iterable[WriteResult]) -> WriteResult:
        total = _total(results)
        if total.conflict_count:
            examples = "; ".join(f"key {conflict.key!r}: {conflict.reason}" for conflict in total.conflicts)
            raise NotFoundError(
                f"the job has patched {total.written} records of {self.collection!r}, but not "
                f"{total.conflict_count} others, such as {examples}"
            )
        return total
