"""A minimal client for HTTP/1.1 and gRPC. Unlike a library, it sends encoded requests at little cost, and can stall or stop reading."""

import asyncio
import dataclasses
import functools
import math
import re
import socket
import struct
from urllib.parse import unquote

import hpack
from calls import NONCE, decode

GRPC_STATUSES = """ok cancelled unknown invalid deadline not_found conflict denied exhausted precondition conflict too_large unimplemented
    internal unavailable data_loss unauthenticated""".split()
HTTP_STATUSES = {
    200: "ok",
    400: "invalid",
    403: "denied",
    404: "not_found",
    408: "deadline",
    409: "conflict",
    422: "invalid",
    429: "exhausted",
    499: "cancelled",
    500: "internal",
    501: "unimplemented",
    503: "unavailable",
    504: "deadline",
}
ERROR_TEXTS = {
    rb"invalid_argument|Correct the arguments": "invalid",
    rb"resource_exhausted|Wait before|Request fewer|max_heap_mb": "exhausted",
    rb"already exists": "conflict",
    rb"deadline": "deadline",
    rb"unavailable|Retry the call": "unavailable",
}
DATA, HEADERS, RESET, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
END_STREAM = ACKNOWLEDGED = 1
FRAME_BYTES = 16_384
INITIAL_WINDOW = 65_535
WINDOW_MAX = 2**31 - 1
STREAMS_MAX = 250
CHUNK_BYTES = 1 << 18


@dataclasses.dataclass
class Response:
    """Besides the server's statuses, there are `closed` (by the server, without a response) and `left` (by the client)."""

    status: str
    body: bytes = b""


def frame(kind, flags, stream, content=b""):
    return struct.pack(">IBI", len(content) << 8 | kind, flags, stream) + content


@functools.lru_cache(1024)
def encode_headers(headers):
    return hpack.Encoder().encode([(name, value, True) for name, value in headers], huffman=False)


@functools.lru_cache(1024)
def decode_headers(block):
    return dict(hpack.Decoder().decode(block))


class Stream:
    def __init__(self):
        self.credit = 0  # in addition to the initial window
        self.body = b""
        self.response = asyncio.get_running_loop().create_future()

    def finish(self, status, message=""):
        if not self.response.done():
            self.response.set_result(Response(status, message.encode() or self.body))


class GrpcConnection:
    """Keeps only the first frame of each response."""

    def __init__(self, reader, writer, is_reading):
        self.writer = writer
        self.streams = {}
        self.last_id = -1
        self.window = self.stream_window = INITIAL_WINDOW
        self.changed = asyncio.Event()
        # Without a table of headers, equal responses have equal bytes, and `decode_headers` can cache them.
        settings = struct.pack(">HIHIHI", 1, 0, 4, WINDOW_MAX if is_reading else 0, 5, CHUNK_BYTES)
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, settings))
        self.write(WINDOW_UPDATE, 0, 0, (WINDOW_MAX - INITIAL_WINDOW).to_bytes(4))
        self.receiver = asyncio.create_task(self.receive(reader))

    def write(self, *parts):
        if not self.writer.is_closing():
            self.writer.write(frame(*parts))

    async def receive(self, reader):
        try:
            while True:
                head, flags, number = struct.unpack(">IBI", await reader.readexactly(9))
                self.handle(head & 255, flags, number, await reader.readexactly(head >> 8))
                self.changed.set()
        except (OSError, EOFError):
            self.writer.transport.abort()
            for stream in self.streams.values():
                stream.finish("closed")
            self.changed.set()

    def handle(self, kind, flags, number, content):
        stream = self.streams.get(number) or Stream()
        if kind == DATA:
            stream.body = stream.body or content
            if len(content) >= FRAME_BYTES:
                self.write(WINDOW_UPDATE, 0, 0, len(content).to_bytes(4))
        elif kind == HEADERS and flags & END_STREAM:
            headers = decode_headers(content)
            stream.finish(GRPC_STATUSES[int(headers.get("grpc-status", 2))], unquote(headers.get("grpc-message", "")))
        elif kind == RESET:
            stream.finish("closed")
        elif kind == SETTINGS and not flags:
            self.stream_window = dict(struct.iter_unpack(">HI", content)).get(4, self.stream_window)
            self.write(SETTINGS, ACKNOWLEDGED, 0)
        elif kind == PING and not flags:
            self.write(PING, ACKNOWLEDGED, 0, content)
        elif kind == WINDOW_UPDATE and number:
            stream.credit += int.from_bytes(content)
        elif kind == WINDOW_UPDATE:
            self.window += int.from_bytes(content)

    async def call(self, headers, body, is_complete):
        number = self.last_id = self.last_id + 2
        stream = self.streams[number] = Stream()
        try:
            self.write(HEADERS, 4, number, encode_headers(headers))
            while body and not stream.response.done():
                size = min(len(body), FRAME_BYTES, self.window, self.stream_window + stream.credit)
                if size <= 0:
                    self.changed.clear()
                    await self.changed.wait()
                    continue
                self.window -= size
                stream.credit -= size
                self.write(DATA, END_STREAM if is_complete and size == len(body) else 0, number, body[:size])
                body = body[size:]
                await self.writer.drain()
            return await stream.response
        finally:
            del self.streams[number]
            if body or not is_complete or stream.response.cancelled():
                self.write(RESET, 0, number, (8).to_bytes(4))


class Client:
    """Has one connection for gRPC, and one for each concurrent call with HTTP/1.1.

    `conduct` is `normal`, `stall` (omits the last byte of each request), `unread` (reads no response) or `reconnect` (after each call).
    """

    def __init__(self, port, key, conduct="normal", address="127.0.0.1", kept_bytes=math.inf):
        self.port = port
        self.authorization = ("authorization", f"Bearer {key}")
        self.conduct = conduct
        self.address = address
        self.kept_bytes = kept_bytes
        self.grpc = None
        self.idle = []
        self.connecting = asyncio.Lock()
        self.streams = asyncio.Semaphore(STREAMS_MAX)

    async def connect(self):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, local_addr=(self.address, 0))
        if not writer.is_closing():
            # Closed connections would otherwise occupy all local ports.
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        return reader, writer

    async def connect_grpc(self):
        async with self.connecting:
            if not self.grpc or self.grpc.writer.is_closing():
                self.grpc = GrpcConnection(*await self.connect(), self.conduct != "unread")

    def close(self):
        while self.idle:
            self.idle.pop()[1].transport.abort()
        if self.grpc:
            self.grpc.writer.transport.abort()

    async def send(self, call, timeout_s, patience_s=None, nonce=NONCE):
        """The server gets the timeout. The client leaves after `patience_s`, by default a little later."""
        body = memoryview(call.body.replace(NONCE.encode(), nonce.encode()) if call.has_nonce else call.body)
        if self.conduct == "stall":
            body = body[:-1]
        headers = (self.authorization, ("content-type", call.content_type), *call.headers)
        try:
            async with asyncio.timeout(patience_s or timeout_s + 0.2):
                if call.is_grpc:
                    return await self.send_grpc(call, headers, body, timeout_s)
                return await self.send_http(call, with_timeout(call.path.replace(NONCE, nonce), timeout_s), headers, body)
        except TimeoutError:
            return Response("left")
        except (OSError, EOFError):
            return Response("closed")
        finally:
            if self.conduct == "reconnect":
                self.close()

    async def send_grpc(self, call, headers, body, timeout_s):
        start = ((":method", "POST"), (":scheme", "http"), (":authority", "localhost"), (":path", call.path), ("te", "trailers"))
        async with self.streams:
            await self.connect_grpc()
            response = await self.grpc.call((*start, *headers, ("grpc-timeout", f"{timeout_s * 1000:.0f}m")), body, self.conduct != "stall")
        if call.path.endswith("/Pipeline") and response.status == "ok" and response.body[5:6] == b"\x0a":
            failure = decode(call, response.body).failure
            return Response(GRPC_STATUSES[failure.code], failure.message.encode())
        return response

    async def send_http(self, call, path, headers, body):
        reader, writer = self.idle.pop() if self.idle else await self.connect()
        lines = [f"{call.verb} {path} HTTP/1.1", "host: localhost", f"content-length: {len(call.body)}", *map(": ".join, headers), "\r\n"]
        # The server can respond before it has read the request.
        upload = asyncio.create_task(write_all(writer, "\r\n".join(lines).encode(), body))
        is_reusable = False
        try:
            if self.conduct == "unread":
                await asyncio.Future()
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            content = bytearray()
            if length := re.search(rb"content-length: (\d+)", head):
                await self.read(reader, int(length[1]), content)
            else:
                size = None
                while size != 0:
                    size = int(await reader.readuntil(b"\r\n"), 16)
                    await self.read(reader, size, content)
                    await reader.readexactly(2)
            code = int(head[9:12])
            is_reusable = code == 200 and upload.done() and self.conduct == "normal" and b"connection: close" not in head
            return Response(http_status(call, code, content), bytes(content))
        finally:
            upload.cancel()
            if is_reusable:
                self.idle.append((reader, writer))
            else:
                writer.transport.abort()

    async def read(self, reader, size, content):
        for start in range(0, size, CHUNK_BYTES):
            chunk = await reader.readexactly(min(size - start, CHUNK_BYTES))
            if len(content) < self.kept_bytes:
                content += chunk


async def write_all(writer, head, body):
    try:
        writer.write(head + body[:CHUNK_BYTES])
        for start in range(CHUNK_BYTES, len(body), CHUNK_BYTES):
            await writer.drain()
            writer.write(body[start : start + CHUNK_BYTES])
    except OSError:
        pass  # The reader reports it.


def with_timeout(path, seconds):
    if path.startswith("/v1/"):
        return f"{path}?timeout_ms={seconds * 1000:.0f}"
    return f"{path}?timeout={math.ceil(seconds)}" if path.startswith("/collections/") and "?" not in path else path


def http_status(call, code, content):
    """Streams and tools report their errors with the status 200, and tools only as a text."""
    is_failure = content.startswith(b'{"failure"') or call.path == "/mcp" and re.search(rb'"isError":true|"error":{', content)
    if code == 200 and is_failure:
        return next((status for pattern, status in ERROR_TEXTS.items() if re.search(pattern, content)), "internal")
    # Qdrant's clients repeat a request after the status 429, so its API has 400 for one that can never fit.
    if code == 400 and re.search(rb"Wrong input: the request needs at least \d+ bytes of memory", content):
        return "exhausted"
    return HTTP_STATUSES.get(code, str(code))
