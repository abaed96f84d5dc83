"""The runtime of the async client. It is a separate module, because the import of asyncio is slow."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import cast

from ._runtime import RECEIVE_BYTES, Address, Socket, T, keep_alive

# Each running call needs a connection.
_CALLS_MAX = 64


class AsyncioSocket(asyncio.Protocol):
    """Unlike `asyncio.StreamReader`, returns the response that preceded a reset of the connection."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._received = bytearray()
        self._is_lost = False
        self._error: Exception | None = None
        self._is_writable = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # `send` must not leave data in the buffer: the caller may block the loop to compute its next batch.
        self._transport.set_write_buffer_limits(high=1, low=0)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) > RECEIVE_BYTES:
            self._transport.pause_reading()
        self._changed.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self._error = exc
        self._changed.set()

    def pause_writing(self) -> None:
        self._is_writable = False

    def resume_writing(self) -> None:
        self._is_writable = True
        self._changed.set()

    async def _wait_until(self, condition: Callable[[], object], timeout: float | None) -> None:
        is_expired = False

        def expire() -> None:
            nonlocal is_expired
            is_expired = True
            self._changed.set()

        timer = None if timeout is None else self._loop.call_later(timeout, expire)
        try:
            while not (condition() or self._is_lost):
                if is_expired:
                    raise TimeoutError
                self._changed.clear()
                await self._changed.wait()
        finally:
            if timer:
                timer.cancel()

    async def send(self, data: bytes, timeout: float) -> None:
        if self._transport.is_closing():
            raise BrokenPipeError
        self._transport.write(data)
        await self._wait_until(lambda: self._is_writable, timeout)

    async def receive(self, timeout: float | None) -> bytes:
        await self._wait_until(lambda: self._received, timeout)
        return self.poll() or b""

    def poll(self) -> bytes | None:
        if self._loop is not asyncio.get_running_loop():
            raise ConnectionError("the connection belongs to another event loop")
        if not self._received:
            if self._error:
                raise self._error
            return b"" if self._is_lost else None
        data = bytes(self._received)
        self._received.clear()
        if not self._is_lost:
            self._transport.resume_reading()
        return data

    def close(self) -> None:
        # The loop may already be closed.
        with contextlib.suppress(RuntimeError):
            self._transport.abort()


async def _within(timeout: float, work: Awaitable[T]) -> T:
    try:
        return await asyncio.wait_for(work, timeout)
    except asyncio.TimeoutError:
        # The two classes differ in Python 3.10.
        raise TimeoutError from None


class AsyncioRuntime:
    def __init__(self) -> None:
        self._turns: tuple[object, asyncio.Semaphore] = None, asyncio.Semaphore()

    async def take_turn(self, timeout: float) -> Callable[[], None]:
        loop, turns = self._turns
        # A semaphore belongs to one event loop.
        if loop is not asyncio.get_running_loop():
            _, turns = self._turns = asyncio.get_running_loop(), asyncio.Semaphore(_CALLS_MAX)
        await (_within(timeout, turns.acquire()) if turns.locked() else turns.acquire())
        return turns.release

    async def connect(self, address: Address, timeout: float) -> Socket:
        loop = asyncio.get_running_loop()
        if address.socket_path:
            connecting = loop.create_unix_connection(AsyncioSocket, address.socket_path)
        else:
            connecting = loop.create_connection(AsyncioSocket, address.host, address.port, ssl=address.tls)
        transport, connected = await _within(timeout, connecting)
        if not address.socket_path:
            keep_alive(transport.get_extra_info("socket"))
        return connected

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def run_blocking(self, function: Callable[[], T]) -> T:
        return await asyncio.to_thread(function)
