"""The interface between the client's logic and the network, and its blocking implementation.

All logic is written once, as coroutines. With the blocking runtime they never suspend, so `run` completes
them without an event loop or a thread. This also works inside a running loop, as in notebooks.
"""

import contextlib
import functools
import inspect
import socket
import ssl
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")
RECEIVE_BYTES = 64 * 1024
# In seconds, and the number of probes. macOS has another name for the first option.
_KEEP_ALIVE = {"TCP_KEEPIDLE": 5, "TCP_KEEPALIVE": 5, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 5}


@dataclass(frozen=True)
class Address:
    url: str
    authority: str = "localhost"
    host: str = ""
    port: int = 0
    tls: ssl.SSLContext | None = None
    socket_path: str | None = None


class Socket(Protocol):
    """Timeouts are in seconds. Failures raise `OSError`, and empty bytes are the end of the input."""

    async def send(self, data: bytes, timeout: float) -> None: ...

    async def receive(self, timeout: float | None) -> bytes: ...

    def poll(self) -> bytes | None:
        """Like `receive`, but returns `None` instead of waiting."""

    def close(self) -> None: ...


class Runtime(Protocol):
    async def connect(self, address: Address, timeout: float) -> Socket: ...

    async def sleep(self, seconds: float) -> None: ...

    async def run_blocking(self, function: Callable[[], T]) -> T: ...

    async def take_turn(self, timeout: float) -> Callable[[], None]:
        """Waits until a further call may run, or raises `TimeoutError`. The result ends the turn."""
        ...


def keep_alive(connected: Any) -> None:
    """Breaks the connection if the machine of the server fails, also behind a load balancer."""
    with contextlib.suppress(OSError):
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEP_ALIVE.items():
            if hasattr(socket, name):
                connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


class BlockingSocket:
    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected

    async def send(self, data: bytes, timeout: float) -> None:
        self._socket.settimeout(timeout)
        self._socket.sendall(data)

    async def receive(self, timeout: float | None) -> bytes:
        self._socket.settimeout(timeout)
        return self._socket.recv(RECEIVE_BYTES)

    def poll(self) -> bytes | None:
        self._socket.settimeout(0)
        try:
            return self._socket.recv(RECEIVE_BYTES)
        except (BlockingIOError, ssl.SSLWantReadError):
            return None

    def close(self) -> None:
        self._socket.close()

    __del__ = close


class BlockingRuntime:
    async def connect(self, address: Address, timeout: float) -> Socket:
        if address.socket_path:
            with socket.socket(socket.AF_UNIX) as local:
                local.settimeout(timeout)
                local.connect(address.socket_path)
                return BlockingSocket(local.dup())
        remote = socket.create_connection((address.host, address.port), timeout)
        remote.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        keep_alive(remote)
        if address.tls:
            remote = address.tls.wrap_socket(remote, server_hostname=address.host)
        return BlockingSocket(remote)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def run_blocking(self, function: Callable[[], T]) -> T:
        return function()

    async def take_turn(self, timeout: float) -> Callable[[], None]:
        # The threads of the program limit the calls.
        return lambda: None


def run(awaitable: Awaitable[T]) -> T:
    try:
        next(awaitable.__await__())
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a coroutine of the blocking runtime has suspended")


def blocking(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    """Returns the blocking form of a method, for a class that holds the async object as `_inner`."""

    @functools.wraps(method)
    def wrapper(self: Any, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(method(self._inner, *args, **kwargs))

    return wrapper


def converted(
    method: Callable[Concatenate[Any, P], T], convert: Callable[[T], U]
) -> Callable[Concatenate[Any, P], U]:
    """Like `blocking`, for a method that returns an async object. `convert` makes its blocking form."""

    @functools.wraps(method)
    def wrapper(self: Any, *args: P.args, **kwargs: P.kwargs) -> U:
        return convert(method(self._inner, *args, **kwargs))

    # `help` and the reference must not show the async result.
    result = convert if isinstance(convert, type) else convert.__annotations__["return"]
    vars(wrapper)["__signature__"] = inspect.signature(method).replace(return_annotation=result)
    return wrapper


def iterate(generator: AsyncGenerator[T, None]) -> Iterator[T]:
    try:
        while True:
            yield run(anext(generator))
    except StopAsyncIteration:
        return
    finally:
        run(generator.aclose())
