"""Proxies for HTTP and gRPC that record each attempt of a client, and inject the faults of `cases.yaml`."""

import gzip
import json
import re
import select
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from itertools import chain

import grpc
from google.protobuf import descriptor_pb2, json_format, message_factory
from google.rpc import code_pb2, error_details_pb2, status_pb2
from grpc_status import rpc_status

from servers import ROOT, TIMEOUT_S

HTTP_STATUS = {
    "failed_precondition": 400,
    "aborted": 409,
    "out_of_range": 413,
    "resource_exhausted": 429,
    "cancelled": 499,
    "internal": 500,
    "unknown": 500,
    "data_loss": 500,
    "unimplemented": 501,
    "unavailable": 503,
    "deadline_exceeded": 504,
}
# A test of `flotilla-proto` ensures that this file matches the `.proto` files.
_FILES = descriptor_pb2.FileDescriptorSet.FromString(
    (ROOT / "proto/src/generated/flotilla.bin").read_bytes()
).file
_MESSAGES = message_factory.GetMessages(_FILES)


def method_name(service, method):
    """Returns the name in the HTTP API, such as `records/scan_stream`."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", f"{service}/{method}").lower()


REQUEST_TYPES = {
    method_name(service.name, method.name): _MESSAGES[method.input_type.lstrip(".")]
    for file in _FILES
    if file.package == "flotilla.v1"
    for service in file.service
    for method in service.method
}


@dataclass
class Attempt:
    host: str
    method: str
    request: dict
    started_s: float = field(default_factory=time.monotonic)


class Script:
    """The faults and the attempts of the current step, shared by all proxies of a case."""

    def __init__(self):
        self.begin([])

    def begin(self, faults):
        self.attempts = []
        self._faults = iter(faults)

    def record(self, attempt):
        """Returns the fault for this attempt, or an empty one."""
        self.attempts.append(attempt)
        return next(self._faults, {})


class Proxy:
    """Accepts connections, and can break all of them. Subclasses implement `serve(connection)`."""

    def __init__(self, name, script, server):
        self.name = name
        self.script = script
        self.upstream_address = server.address
        self.stopped = threading.Event()
        self._connections = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with self._listener, suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
                self._connections.append(connection)
                threading.Thread(target=self._serve_until_broken, args=[connection], daemon=True).start()

    def _serve_until_broken(self, connection):
        with connection, suppress(OSError):
            self.serve(connection)

    def break_connections(self):
        for connection in self._connections.copy():
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def close(self):
        self.stopped.set()
        self._listener.shutdown(socket.SHUT_RDWR)
        self.break_connections()


class HttpProxy(Proxy):
    def serve(self, connection):
        HttpHandler(connection, connection.getpeername(), self)


class HttpHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        proxy = self.server
        body = b"".join(self._read_chunks())
        if self.headers["content-encoding"] == "gzip":
            body = gzip.decompress(body)
        method = self.path.removeprefix("/v1/").partition("?")[0]
        fault = proxy.script.record(Attempt(proxy.name, method, json.loads(body.partition(b"\n")[0] or "{}")))
        if proxy.stopped.wait(fault.get("delay_ms", 0) / 1000):
            return
        if "code" in fault and not fault.get("after_messages"):
            self._send_headers(HTTP_STATUS[fault["code"]], "application/json")
        else:
            self._forward(body, fault)
        if "code" in fault:
            error = {"message": "injected", "reason": "", "metadata": {}} | fault
            self._send_chunk(json.dumps({"error": error}).encode() + b"\n")
        if fault.get("disconnect"):
            proxy.break_connections()
        else:
            self._send_chunk(b"")

    def _forward(self, body, fault):
        headers = {
            name: self.headers[name]
            for name in ("accept", "content-type", "authorization")
            if name in self.headers
        }
        with closing(HTTPConnection(self.server.upstream_address, timeout=TIMEOUT_S)) as upstream:
            upstream.request("POST", self.path, body, headers)
            response = upstream.getresponse()
            if "after_bytes" in fault:
                self._send_headers(response.status, response.headers["content-type"])
                self._send_chunk(response.read(fault["after_bytes"]))
            elif forwards_messages(fault):
                self._send_headers(response.status, response.headers["content-type"])
                for line in response:
                    self._send_chunk(line)

    def _read_chunks(self):
        if "content-length" in self.headers:
            yield self.rfile.read(int(self.headers["content-length"]))
            return
        while size := int(self.rfile.readline(), 16):
            yield self.rfile.read(size)
            self.rfile.readline()
        self.rfile.readline()

    def _send_headers(self, status, content_type):
        self.send_response_only(status)
        self.send_header("content-type", content_type)
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()

    def _send_chunk(self, chunk):
        self.wfile.write(b"%x\r\n%b\r\n" % (len(chunk), chunk))


class GrpcProxy(Proxy, grpc.GenericRpcHandler):
    """Relays each connection to a server of grpcio, which cannot break connections itself."""

    def __init__(self, name, script, server):
        self._upstream = grpc.insecure_channel(server.address, [("grpc.enable_http_proxy", 0)])
        self._inner = grpc.server(ThreadPoolExecutor(16), [self])
        self._inner_port = self._inner.add_insecure_port("127.0.0.1:0")
        self._inner.start()
        super().__init__(name, script, server)

    def serve(self, connection):
        with socket.create_connection(("127.0.0.1", self._inner_port)) as inner:
            inner.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            while True:
                for source in select.select([connection, inner], [], [])[0]:
                    data = source.recv(1 << 16)
                    if not data:
                        return
                    (inner if source is connection else connection).sendall(data)

    def service(self, details):
        return grpc.stream_stream_rpc_method_handler(
            lambda messages, context: self._handle(details.method, messages, context)
        )

    def _handle(self, path, messages, context):
        method = method_name(*path.removeprefix("/flotilla.v1.").split("/"))
        first = next(messages)
        request = json_format.MessageToDict(
            REQUEST_TYPES[method].FromString(first), preserving_proto_field_name=True
        )
        fault = self.script.record(Attempt(self.name, method, request))
        if self.stopped.wait(fault.get("delay_ms", 0) / 1000):
            return
        if "code" not in fault or fault.get("after_messages"):
            for response in self._forward(path, chain([first], messages), context):
                if forwards_messages(fault):
                    yield response
        if "code" in fault:
            context.abort_with_status(grpc_status(fault))
        if fault.get("disconnect"):
            self.break_connections()

    def _forward(self, path, messages, context):
        try:
            yield from self._upstream.stream_stream(path)(messages, metadata=context.invocation_metadata())
        except grpc.RpcError as error:
            context.set_trailing_metadata(error.trailing_metadata())
            context.abort(error.code(), error.details())

    def close(self):
        super().close()
        self._inner.stop(None)
        self._upstream.close()


def forwards_messages(fault):
    return fault.get("after_messages") or not fault.get("disconnect")


def grpc_status(fault):
    status = status_pb2.Status(code=code_pb2.Code.Value(fault["code"].upper()), message="injected")
    info = error_details_pb2.ErrorInfo(
        domain="flotilla", reason=fault.get("reason"), metadata=fault.get("metadata")
    )
    status.details.add().Pack(info)
    if "retry_after_ms" in fault:
        delay = timedelta(milliseconds=fault["retry_after_ms"])
        status.details.add().Pack(error_details_pb2.RetryInfo(retry_delay=delay))
    return rpc_status.to_status(status)
