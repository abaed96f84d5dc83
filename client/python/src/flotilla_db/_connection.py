"""One HTTP/1.1 connection, with the parser llhttp. Sending and receiving are separate steps, so that a bulk
load has several requests in flight without threads.
"""

import ssl
import time
from typing import Any

import httptools
import msgspec

from ._errors import FlotillaError, InvalidArgumentError, error_from_json, error_with_code
from ._runtime import Socket

_DECODER = msgspec.json.Decoder(dict[str, Any])
# For responses of proxies, which contain no error object.
_CODES = {
    401: "unauthenticated",
    403: "permission_denied",
    404: "unimplemented",
    413: "out_of_range",
    429: "resource_exhausted",
    502: "unavailable",
    503: "unavailable",
    504: "deadline_exceeded",
}
# A field that each result of the method has, unlike the JSON of a gateway or of another program.
_RESULT_FIELDS = {
    **dict.fromkeys(["records/get", "records/scan", "records/scan_stream"], "records"),
    **dict.fromkeys(["records/count", "records/aggregate"], "count"),
    **dict.fromkeys(["records/upsert", "records/upsert_stream"], "upserted"),
    **dict.fromkeys(["search/search", "search/query"], "hits"),
    "records/patch": "patched",
    "records/delete": "deleted",
    "records/replace": "written",
    "search/search_batch": "responses",
    "search/neighbors": "records_total",
    "collections/list": "collections",
}


def network_error(url: str, error: OSError) -> FlotillaError:
    if isinstance(error, TimeoutError):
        return error_with_code("deadline_exceeded", f"{url} did not answer in time")
    if type(error) in (ssl.SSLError, ssl.SSLCertVerificationError):
        return InvalidArgumentError(f"TLS with {url} failed; check the scheme and the certificates: {error}")
    return error_with_code("unavailable", f"no server answers at {url}: {error}")


def seconds_until(deadline: float) -> float:
    """Returns at least 1 ms, because a timeout of 0 has another meaning for sockets and for the server."""
    return max(deadline - time.monotonic(), 0.001)


class _Response:
    """The callbacks of the parser."""

    def __init__(self) -> None:
        self.body = bytearray()
        self.on_body = self.body.extend
        self.is_complete = False
        self.is_last = False
        self.has_message = False

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() == b"connection" and value.lower() == b"close":
            self.is_last = True

    def on_message_complete(self) -> None:
        self.is_complete = True


class Connection:
    """All methods raise `FlotillaError`. Deadlines refer to `time.monotonic`."""

    def __init__(self, url: str, socket: Socket) -> None:
        self._url = url
        self._socket = socket
        self.method = ""
        """That of the running call."""
        self._expect_response()

    def _expect_response(self) -> None:
        self._response = _Response()
        callbacks: Any = self._response
        self._parser = httptools.HttpResponseParser(callbacks)

    def reuse(self) -> bool:
        """Prepares the next request. Returns false if the server has closed the connection."""
        try:
            if self._response.is_last or self._socket.poll() is not None:
                return False
        except OSError:
            return False
        self._expect_response()
        return True

    async def send(self, data: bytes, timeout: float) -> bool:
        """Returns false if the server has stopped reading. Its response can then contain the reason."""
        try:
            await self._socket.send(data, timeout)
        except TimeoutError as error:
            raise network_error(self._url, error) from error
        except OSError:
            return False
        return True

    async def send_chunk(self, data: bytes, timeout: float) -> bool:
        """Like `send`, for a request stream. Empty data ends the stream."""
        try:
            while received := self._socket.poll():
                self._parse(received)
        except OSError:
            return False
        if self._response.is_complete:
            self._response.is_last = True
            return False
        return await self.send(b"%x\r\n%b\r\n" % (len(data), data), timeout)

    def _parse(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError:
            raise InvalidArgumentError(f"{self._url} does not answer with HTTP; try https://") from None

    async def _receive(self, deadline: float | None) -> None:
        try:
            data = await self._socket.receive(None if deadline is None else seconds_until(deadline))
        except OSError as error:
            raise network_error(self._url, error) from error
        if not data:
            if self._parser.get_status_code() >= 300 and not self._response.body.startswith(b"{"):
                # The page of a proxy can end with its connection.
                self._decode(self._response.body)
            raise error_with_code("unavailable", f"{self._url} closed the connection during the call")
        self._parse(data)

    def _decode(self, body: bytearray) -> dict[str, Any]:
        status = self._parser.get_status_code()
        try:
            message = _DECODER.decode(body)
            field = _RESULT_FIELDS.get(self.method)
            if status == 200 and "error" not in message and (not field or field in message):
                self._response.has_message = True
                return message
            error = error_from_json(message["error"])
        except (msgspec.DecodeError, KeyError, TypeError):
            text = body[:200].decode(errors="replace")
            error = error_with_code(_CODES.get(status, "unknown"), f"{self._url}: HTTP {status}: {text}")
        raise error

    async def read_response(self, deadline: float) -> dict[str, Any]:
        while not self._response.is_complete:
            await self._receive(deadline)
        return self._decode(self._response.body)

    async def wait_for_body(self, deadline: float) -> None:
        """Waits for the first byte of a binary response, and raises the error of any other response."""
        while not (self._response.body or self._response.is_complete):
            await self._receive(deadline)
        if self._parser.get_status_code() != 200:
            await self.read_response(deadline)

    async def read(self, size: int, timeout: float) -> bytes:
        """Returns the next `size` bytes of the body, or fewer at its end. `timeout` applies to each pause."""
        body = self._response.body
        while len(body) < size and not self._response.is_complete:
            await self._receive(time.monotonic() + timeout)
        data = bytes(body[:size])
        del body[:size]
        return data

    async def read_into(self, target: memoryview, timeout: float) -> bool:
        """Like `read`, for large parts. Returns false if the body ends before `target` is full."""
        body = self._response.body
        while len(body) < len(target):
            if self._response.is_complete:
                return False
            target[: len(body)] = body
            target = target[len(body) :]
            body.clear()
            await self._receive(time.monotonic() + timeout)
        target[:] = await self.read(len(target), timeout)
        return True

    async def read_line(self, deadline: float | None) -> dict[str, Any] | None:
        """Returns the next message of a response stream, or `None` at its end."""
        body = self._response.body
        searched = 0
        while (end := body.find(b"\n", searched)) < 0:
            if self._response.is_complete:
                may_end = self._response.has_message or self.method not in _RESULT_FIELDS
                if not body and may_end and self._parser.get_status_code() == 200:
                    return None
                end = len(body)
                break
            searched = len(body)
            await self._receive(deadline)
        line = body[:end]
        del body[: end + 1]
        return self._decode(line)

    def close(self) -> None:
        self._socket.close()
