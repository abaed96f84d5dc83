"""Sends encoded requests: failover between hosts, retries, and the state that `fork` must not share."""

import contextlib
import functools
import itertools
import os
import random
import time
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterator
from dataclasses import dataclass
from typing import Any, NoReturn

from ._connection import Connection, seconds_until
from ._errors import FlotillaError, InvalidArgumentError, OverloadedError, error_with_code, invalid, warn
from ._hosts import FilePath, Host, ReadPreference
from ._local_server import LocalServer
from ._runtime import BlockingRuntime, Runtime, T

_BACKOFF_S_MIN = 0.02
_BACKOFF_S_MAX = 1.0
_OVERLOAD_DELAY_MS_DEFAULT = 500
# The server returns these codes before any change. Others can follow a write to some partitions.
_CODES_WITHOUT_EFFECT = (
    "invalid_argument",
    "out_of_range",
    "unimplemented",
    "not_found",
    "unauthenticated",
    "permission_denied",
)
# After these reasons, an early retry fails too.
_LASTING = ("QUORUM_LOST", "OBJECT_STORE")
# The client waits this much longer than the server, whose error names the cause of a timeout.
_GRACE_S = 0.1
# With a smaller share of the timeout, a retry would only replace the error by a misleading one.
_RETRY_SHARE_MIN = 0.02
# The number of consecutive calls to one of several equal hosts.
_CALLS_PER_TURN = 8
# The number of calls that `begin` can send ahead. They take no turns, because a write that holds some while
# it waits for a further one could wait forever.
_CALLS_AHEAD_MAX = 32
# A write with a shorter timeout than the default does not wait beyond it for the provider of a model.
_PAUSE_TIMEOUT_S_MIN = 30
_TICKET = "flotilla-resume"
_SEND_BYTES = 256 * 1024
_ARROW = "application/vnd.apache.arrow.stream"
# Independent of `random.seed` and of `fork`.
_random = random.SystemRandom()


@dataclass(eq=False)
class Call:
    method: str
    body: bytes | Iterator[bytes]
    timeout: float
    # The seconds without a sign of life after which an idempotent call leaves a host for another one.
    silence_max: float
    is_idempotent: bool
    preference: ReadPreference
    has_binary_vectors: bool = False
    has_response_stream: bool = False
    # The response is a stream of Arrow.
    reads_table: bool = False
    # If the body is a stream of Arrow: the other fields of the request, as JSON in the encoding of URLs.
    table_request: str = ""
    # Seconds that the response may take in addition to the timeout.
    extra_wait: float = 0
    # Further seconds for one more attempt, if the server is too slow for the timeout.
    overtime: float = 0
    in_flight: tuple[Host, Connection] | None = None
    # The host with the finished vectors of a paused write.
    paused_host: Host | None = None
    # Leads the retry to that router through a load balancer.
    ticket: str = ""
    # The number of attempts that reached a connection, and that the server has not rejected.
    possible_effects: int = 0

    def abandon(self) -> None:
        if self.in_flight:
            self.in_flight[1].close()
            self.in_flight = None

    def may_fail_over(self, error: FlotillaError) -> bool:
        is_transient = error.code in ("unavailable", "deadline_exceeded") and error.reason not in _LASTING
        return is_transient and (self.is_idempotent or not self.possible_effects)

    def may_wait(self, error: FlotillaError) -> bool:
        return isinstance(error, OverloadedError) and self.is_idempotent


class Transport:
    def __init__(
        self,
        runtime: Runtime,
        hosts: list[Host],
        api_key: str | None = None,
        server: LocalServer | None = None,
        tls_files: tuple[FilePath | None, FilePath | None, FilePath | None] = (None, None, None),
    ) -> None:
        if api_key and not (api_key.isascii() and api_key.isprintable()):
            raise invalid("api_key", "must contain only printable ASCII characters, without a line break")
        self.runtime = runtime
        self.hosts = hosts
        self.api_key = api_key
        self._authorization = f"authorization: Bearer {api_key}\r\n" if api_key else ""
        self.server = server
        self.tls_files = tls_files
        self._free_request_ids: list[dict[str, int]] = []
        self._calls = itertools.count()
        self._calls_ahead: weakref.WeakSet[Call] = weakref.WeakSet()
        self._is_closed = False
        _transports.add(self)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client cannot be pickled; call open() or connect() in each process")

    @contextlib.contextmanager
    def blocking(self) -> Generator["Transport", None, None]:
        """Yields a transport for blocking calls, also if this one is async or closed."""
        if isinstance(self.runtime, BlockingRuntime) and not self._is_closed:
            yield self
            return
        hosts = [Host(host.address, host.is_master) for host in self.hosts]
        try:
            yield Transport(BlockingRuntime(), hosts, self.api_key, self.server)
        finally:
            for host in hosts:
                host.close()

    def reserve_request_id(self) -> dict[str, int]:
        """Writes with one client id must not overtake each other, so each running write has its own."""
        try:
            last = self._free_request_ids.pop()
        except IndexError:
            return {"client": _random.randrange(1, 2**64), "serial": 1}
        return {**last, "serial": last["serial"] + 1}

    def release_request_id(self, request_id: dict[str, int]) -> None:
        self._free_request_ids.append(request_id)

    def _order(self, call: Call) -> list[Host]:
        if len(self.hosts) == 1:
            return self.hosts
        ranks = {host: host.rank(call.preference) for host in self.hosts}
        order = sorted(ranks, key=ranks.__getitem__)
        equals = sum(rank == ranks[order[0]] for rank in ranks.values())
        first = call.in_flight[0] if call.in_flight else call.paused_host
        first = first or order[next(self._calls) // _CALLS_PER_TURN % equals]
        return sorted(order, key=lambda host: host is not first)

    def _may_leave(self, call: Call) -> bool:
        return call.is_idempotent and len(self.hosts) > 1

    async def _watch(
        self, call: Call, host: Host, wait: Callable[[float], Awaitable[T]], deadline: float
    ) -> T:
        """Waits while the server is alive, because a retry would start its work again."""
        interval = call.silence_max / 2
        while self._may_leave(call) and time.monotonic() + interval < deadline:
            try:
                return await wait(time.monotonic() + interval)
            except FlotillaError as error:
                # With a number, the operating system has ended the connection.
                if not isinstance(error.__cause__, TimeoutError) or error.__cause__.errno:
                    raise
            if await host.is_silent(self.runtime, min(interval, seconds_until(deadline))):
                # The response may have arrived meanwhile.
                deadline = 0
        return await wait(deadline)

    def _head(self, call: Call, host: Host, timeout: float) -> bytes:
        parameters = ["vectors=base64"] if call.has_binary_vectors else []
        if call.table_request:
            parameters.append(f"request={call.table_request}")
        if isinstance(call.body, bytes):
            kind = _ARROW if call.table_request else "application/json"
            content = f"content-type: {kind}\r\ncontent-length: {len(call.body)}"
            if not call.has_response_stream:
                parameters.append(f"timeout_ms={max(round(timeout * 1000), 1)}")
        else:
            kind = _ARROW if call.table_request else "application/x-ndjson"
            content = f"content-type: {kind}\r\ntransfer-encoding: chunked"
        if call.reads_table:
            content += f"\r\naccept: {_ARROW}"
        if call.ticket:
            content += f"\r\n{_TICKET}: {call.ticket}"
        target = f"/v1/{call.method}?{'&'.join(parameters)}".removesuffix("?")
        headers = f"host: {host.address.authority}\r\n{self._authorization}{content}"
        return f"POST {target} HTTP/1.1\r\n{headers}\r\n\r\n".encode()

    async def _send(self, call: Call, host: Host, timeout: float) -> Connection:
        if self._is_closed:
            raise InvalidArgumentError("the client is closed")
        if self.server and not host.address.socket_path:
            # Any user can listen on the port of a server that has stopped.
            self.server.check_running()
        pause_max = min(timeout, call.silence_max) if self._may_leave(call) else timeout
        connection = await host.acquire(self.runtime, pause_max)
        connection.method = call.method
        call.in_flight = host, connection
        call.possible_effects += 1
        head = self._head(call, host, timeout)
        if isinstance(call.body, bytes):
            data = head + call.body
            step = _SEND_BYTES if self._may_leave(call) else len(data)
            for start in range(0, len(data), step):
                if not await connection.send(data[start : start + step], pause_max):
                    break
        elif await connection.send(head, timeout):
            # If the iterator raises, the stream gets no end, and the server discards a replacement.
            for message in call.body:
                if not await connection.send_chunk(message, timeout):
                    return connection
            await connection.send_chunk(b"", timeout)
        return connection

    async def begin(self, call: Call) -> None:
        """Sends the first attempt of an idempotent call ahead of `finish`, which handles all failures."""
        if len(self._calls_ahead) >= _CALLS_AHEAD_MAX:
            return
        self._calls_ahead.add(call)
        host = self._order(call)[0]
        try:
            await self._send(call, host, call.timeout)
        except FlotillaError:
            host.record_failure()
            call.abandon()

    async def _attempt(self, call: Call, host: Host, timeout: float) -> dict[str, Any]:
        started = time.monotonic()
        try:
            connection = call.in_flight[1] if call.in_flight else await self._send(call, host, timeout)
            if not isinstance(call.body, bytes):
                started = time.monotonic()
            deadline = started + timeout + call.extra_wait + _GRACE_S
            if call.has_response_stream:
                if call.reads_table:
                    await self._watch(call, host, connection.wait_for_body, deadline)
                return {}
            response = await self._watch(call, host, connection.read_response, deadline)
        except BaseException as error:
            if call.in_flight and isinstance(error, FlotillaError) and error.code in _CODES_WITHOUT_EFFECT:
                call.possible_effects -= 1
            # Also after Ctrl-C or a cancellation: a late response must not reach the next call.
            call.abandon()
            raise
        call.in_flight = None
        host.record_success(time.monotonic() - started)
        host.release(connection)
        return response

    async def _try_hosts(self, call: Call, deadline: float) -> dict[str, Any]:
        hosts = self._order(call)
        for host in hosts:
            try:
                return await self._attempt(call, host, seconds_until(deadline))
            except FlotillaError as error:
                call.paused_host = host if error.reason == "MODEL_PAUSE" else None
                call.ticket = error.metadata.get(_TICKET, "")
                if not call.may_fail_over(error):
                    raise
                host.record_failure()
                if host is hosts[-1] or seconds_until(deadline) <= call.timeout * _RETRY_SHARE_MIN:
                    raise
        raise AssertionError("a transport has at least one host")

    async def finish(self, call: Call) -> dict[str, Any]:
        """Returns the response. Retries with backoff until the timeout of the call, which starts now."""
        deadline = time.monotonic() + call.timeout
        if call in self._calls_ahead:
            end_turn = functools.partial(self._calls_ahead.discard, call)
        else:
            try:
                end_turn = await self.runtime.take_turn(call.timeout)
            except TimeoutError:
                reason = "the call was not sent, because it has waited for others until its timeout"
                raise error_with_code("deadline_exceeded", f"{reason}; start fewer at once") from None
        try:
            return await self._retry(call, deadline)
        finally:
            end_turn()

    async def _retry(self, call: Call, deadline: float) -> dict[str, Any]:
        backoff = _BACKOFF_S_MIN
        first_timeout: FlotillaError | None = None
        while True:
            is_sent_ahead = call.in_flight is not None
            try:
                return await self._try_hosts(call, deadline)
            except FlotillaError as error:
                if self.server and error.code == "unavailable":
                    self.server.check_running()
                if call.may_wait(error):
                    delay = (error.retry_after_ms or _OVERLOAD_DELAY_MS_DEFAULT) / 1000
                elif call.is_idempotent and call.may_fail_over(error):
                    delay = max(_random.uniform(backoff / 2, backoff), (error.retry_after_ms or 0) / 1000)
                else:
                    raise
                is_write = call.method in ("records/upsert", "records/patch")
                if call.paused_host and is_write and call.timeout >= _PAUSE_TIMEOUT_S_MIN:
                    if is_sent_ahead:
                        # The response may be older than its delay. A retry returns the remaining time.
                        delay = 0
                    else:
                        warn(f"the write waits: {error}")
                    deadline = time.monotonic() + delay + call.timeout
                last_start = deadline - call.timeout * _RETRY_SHARE_MIN
                if time.monotonic() + delay >= last_start and call.overtime and error.code != "unavailable":
                    deadline += call.overtime
                    last_start += call.overtime
                    call.overtime = 0
                if time.monotonic() + delay >= last_start:
                    # The first attempt has had the most time to find the cause.
                    if first_timeout and error.code == "deadline_exceeded":
                        raise first_timeout from error
                    raise
                if error.code == "deadline_exceeded":
                    first_timeout = first_timeout or error
            await self.runtime.sleep(delay)
            backoff = min(backoff * 2, _BACKOFF_S_MAX)

    async def stream(self, call: Call) -> AsyncGenerator[dict[str, Any], None]:
        await self.finish(call)
        assert call.in_flight
        _, connection = call.in_flight
        try:
            while True:
                deadline = None if call.method == "cluster/watch" else time.monotonic() + call.timeout
                message = await connection.read_line(deadline)
                if message is None:
                    return
                yield message
        finally:
            call.abandon()

    async def close(self) -> None:
        self._is_closed = True
        for host in self.hosts:
            host.close()
        if self.server:
            await self.runtime.run_blocking(self.server.close)

    def reset_after_fork(self) -> None:
        # With the parent's request ids, the server would reject the child's writes.
        self._free_request_ids = []
        for host in self.hosts:
            _inherited_connections.extend(host.idle)
            host.idle = []


_transports: "weakref.WeakSet[Transport]" = weakref.WeakSet()
# A child never closes these: asyncio would remove them from the selector that it shares with the parent.
_inherited_connections: list[Connection] = []


def _reset_after_fork() -> None:
    for transport in _transports:
        transport.reset_after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_after_fork)
