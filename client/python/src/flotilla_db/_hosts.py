"""The addresses of the routers, their idle connections, and the order in which the client tries them."""

import contextlib
import errno
import os
import ssl
import time
from collections.abc import Mapping, Sequence
from typing import Literal, TypeAlias
from urllib.parse import urlsplit

from ._connection import Connection, network_error, seconds_until
from ._errors import invalid
from ._runtime import Address, Runtime

ReadPreference: TypeAlias = Literal["balanced", "master", "replica", "nearest"]
Hosts: TypeAlias = str | Sequence[str] | Mapping[str, str | Sequence[str]]
FilePath: TypeAlias = str | os.PathLike[str]

_PORT_DEFAULT = 15002
_CONNECT_TIMEOUT_S = 5
_FAILURE_PENALTY_S = 2
# The calls to a silent host wait for long, and meanwhile keep the turns of other calls.
_SILENCE_PENALTY_S = 30
_LATENCY_SMOOTHING = 0.2
_IDLE_CONNECTIONS_MAX = 64


class Host:
    """Threads share it without a lock, which `fork` could leave locked. Single list operations are atomic."""

    def __init__(self, address: Address, is_master: bool = True) -> None:
        self.address = address
        self.idle: list[Connection] = []
        self.is_master = is_master
        self._penalized_until = 0.0
        self._latency_s = 0.0

    def rank(self, preference: ReadPreference) -> tuple[bool, float]:
        is_penalized = time.monotonic() < self._penalized_until
        if preference == "nearest":
            return is_penalized, self._latency_s
        return is_penalized, preference != "balanced" and self.is_master != (preference == "master")

    def record_success(self, latency_s: float) -> None:
        previous = self._latency_s or latency_s
        self._latency_s = previous + (latency_s - previous) * _LATENCY_SMOOTHING
        self._penalized_until = 0.0

    def record_failure(self, penalty_s: float = _FAILURE_PENALTY_S) -> None:
        self._penalized_until = max(self._penalized_until, time.monotonic() + penalty_s)

    async def is_silent(self, runtime: Runtime, timeout: float) -> bool:
        """Checks the server with a separate connection. Any response is a sign of life."""
        deadline = time.monotonic() + timeout
        request = f"GET /livez HTTP/1.1\r\nhost: {self.address.authority}\r\n\r\n"
        try:
            with contextlib.closing(await runtime.connect(self.address, timeout)) as socket:
                await socket.send(request.encode(), seconds_until(deadline))
                await socket.receive(seconds_until(deadline))
        except OSError as error:
            # A refusal proves nothing: a server that shuts down still finishes its calls.
            if isinstance(error, TimeoutError) or error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH):
                self.record_failure(_SILENCE_PENALTY_S)
                return True
        return False

    def _pop_idle(self) -> Connection | None:
        try:
            return self.idle.pop()
        except IndexError:
            return None

    async def acquire(self, runtime: Runtime, timeout: float) -> Connection:
        while connection := self._pop_idle():
            if connection.reuse():
                return connection
            connection.close()
        try:
            socket = await runtime.connect(self.address, min(timeout, _CONNECT_TIMEOUT_S))
        except OSError as error:
            raise network_error(self.address.url, error) from error
        return Connection(self.address.url, socket)

    def release(self, connection: Connection) -> None:
        if len(self.idle) < _IDLE_CONNECTIONS_MAX:
            self.idle.append(connection)
        else:
            connection.close()

    def close(self) -> None:
        while connection := self._pop_idle():
            connection.close()


def tls_context(
    ca_file: FilePath | None, cert_file: FilePath | None, key_file: FilePath | None
) -> ssl.SSLContext | None:
    if key_file and not cert_file:
        raise invalid("key_file", "requires cert_file")
    if not (ca_file or cert_file):
        return None
    try:
        context = ssl.create_default_context(cafile=ca_file)
    except OSError as error:
        raise invalid("ca_file", f"cannot load {ca_file}: {error}") from error
    if cert_file:
        try:
            context.load_cert_chain(cert_file, key_file)
        except OSError as error:
            raise invalid("cert_file", f"cannot load {cert_file} with its key: {error}") from error
    return context


def parse_hosts(hosts: Hosts, tls: ssl.SSLContext | None) -> list[Host]:
    roles = hosts if isinstance(hosts, Mapping) else {"master": hosts}
    parsed: list[Host] = []
    for role, urls in roles.items():
        if role not in ("master", "replicas"):
            raise invalid("hosts", f"the roles are 'master' and 'replicas', got {role!r}")
        for url in [urls] if isinstance(urls, str | os.PathLike) else urls:
            parsed.append(Host(_parse_address(str(url), tls), is_master=role == "master"))
    if not parsed:
        raise invalid("hosts", "must contain at least one address")
    return parsed


def _parse_address(text: str, tls: ssl.SSLContext | None) -> Address:
    error = invalid("hosts", f"must be host:port or http(s)://host:port, got {text!r}; a folder needs open()")
    has_scheme = "://" in text
    try:
        url = urlsplit(text if has_scheme else f"{'https' if tls else 'http'}://{text}")
        port = url.port or ({"http": 80, "https": 443}.get(url.scheme) if has_scheme else _PORT_DEFAULT)
    except ValueError:
        raise error from None
    has_other_parts = url.path.strip("/") or url.query or url.username
    if url.scheme not in ("http", "https") or not url.hostname or not port or has_other_parts:
        raise error
    authority = url.netloc if url.port or has_scheme else f"{url.netloc}:{port}"
    context = (tls or ssl.create_default_context()) if url.scheme == "https" else None
    return Address(f"{url.scheme}://{authority}", authority, url.hostname, port, context)
