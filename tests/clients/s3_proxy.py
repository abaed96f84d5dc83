"""An HTTP proxy in front of an S3 server. It records the requests and injects faults.

A fault is a function that receives a `Request`, and returns a `Response`, or `None` to close the connection without one.
"""

import http.client
import ssl
import threading
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from urllib.parse import urlsplit

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

TIMEOUT_S = 60


@dataclass(frozen=True)
class Response:
    status: int
    headers: dict
    body: bytes
    # Whether the connection closes in the middle of the body.
    is_interrupted: bool = False


@dataclass(frozen=True)
class Request:
    method: str
    # The path with the query.
    target: str
    headers: dict = field(repr=False)
    body: bytes = field(repr=False)
    upstream_port: int

    @property
    def name(self):
        """The name of the object in a repository at `s3://BUCKET/FOLDER`. Empty for requests to the bucket."""
        return "/".join(urlsplit(self.target).path.split("/")[3:])

    def forward(self):
        """Returns the response of the S3 server."""
        connection = http.client.HTTPConnection("127.0.0.1", self.upstream_port, timeout=TIMEOUT_S)
        try:
            connection.request(self.method, self.target, self.body, self.headers)
            response = connection.getresponse()
            return Response(response.status, dict(response.getheaders()), response.read())
        finally:
            connection.close()


class Proxy(ThreadingHTTPServer):
    """Serves on a free port until the end of its `with` block."""

    request_queue_size = 128

    def __init__(self, upstream_port, tls=None):
        super().__init__(("127.0.0.1", 0), Handler)
        self.upstream_port = upstream_port
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.lock = threading.Lock()
        self.reset()
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def __exit__(self, *error):
        self.shutdown()
        self.server_close()

    def reset(self):
        """Removes the fault, and clears the recorded requests."""
        self.inject(None, lambda request: False)

    def inject(self, fault, is_selected):
        """Applies `fault` to the selected requests, and clears the recorded requests. Calls of `is_selected` never overlap."""
        with self.lock:
            self.fault, self.is_selected = fault, is_selected
            self.forwarded, self.disturbed = [], []

    def route(self, request):
        """Records a request, and returns the function that responds to it."""
        with self.lock:
            is_selected = self.is_selected(request)
            (self.disturbed if is_selected else self.forwarded).append(request)
            return self.fault if is_selected else Request.forward

    def data_objects(self, method):
        """Returns the sorted names of the data objects in requests without a fault."""
        with self.lock:
            return sorted(request.name for request in self.forwarded if matching(method, "data/")(request))


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        try:
            super().handle()
        except (ConnectionError, ssl.SSLError):
            # A client that fails or is killed abandons its requests.
            pass

    def respond(self):
        length = int(self.headers.get("Content-Length", 0))
        request = Request(self.command, self.path, dict(self.headers), self.rfile.read(length), self.server.upstream_port)
        response = self.server.route(request)(request) if len(request.body) == length else None
        self.close_connection = response is None or response.is_interrupted
        if response is None:
            return
        self.send_response_only(response.status)
        for name, value in response.headers.items():
            if name.lower() not in ("connection", "content-length", "transfer-encoding"):
                self.send_header(name, value)
        lengths = [value for name, value in response.headers.items() if name.lower() == "content-length" and self.command == "HEAD"]
        self.send_header("Content-Length", lengths[0] if lengths else len(response.body))
        self.end_headers()
        self.wfile.write(truncate(response.body) if response.is_interrupted else response.body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond


def create_tls_context(ca_file):
    """Writes the certificate of a new CA to `ca_file`, and returns the context of a server with a certificate from it."""
    ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))

    def issue(name, public_key, extension):
        issuer, subject = (x509.Name.from_rfc4514_string(f"CN={text}") for text in ["ca", name])
        now, day = datetime.now(UTC), timedelta(days=1)
        builder = x509.CertificateBuilder(issuer, subject, public_key, x509.random_serial_number(), now - day, now + day)
        return builder.add_extension(extension, critical=False).sign(ca_key, hashes.SHA256()).public_bytes(Encoding.PEM)

    ca_file.write_bytes(issue("ca", ca_key.public_key(), x509.BasicConstraints(ca=True, path_length=None)))
    certificate = issue("store", key.public_key(), x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]))
    server_file = ca_file.with_name("store.pem")
    server_file.write_bytes(certificate + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(server_file)
    return context


def matching(method, prefix=""):
    """Selects the requests with this method for objects with this prefix."""
    return lambda request: request.method == method and request.name.startswith(prefix)


def first_attempt(is_selected=lambda request: True):
    """Selects each of the selected requests once, so that its retry succeeds."""
    seen = set()

    def is_first(request):
        key = (request.method, request.target)
        is_new = key not in seen
        seen.add(key)
        return is_new and is_selected(request)

    return is_first


def after(count, is_counted, is_selected=lambda request: True):
    """Passes `count` of the counted requests. From the next counted one on, applies `is_selected` to all requests."""
    seen = 0

    def is_later(request):
        nonlocal seen
        seen += is_counted(request)
        return seen > count and is_selected(request)

    return is_later


def truncate(data):
    return data[: len(data) // 2]


def flip_bit(data):
    middle = len(data) // 2
    return data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]


def error(status, code, details=""):
    """Returns a fault that responds with an error of S3."""
    body = f'<?xml version="1.0" encoding="UTF-8"?>\n<Error><Code>{code}</Code><Message>Injected fault.</Message>{details}</Error>'
    return lambda request: Response(status, {"Content-Type": "application/xml"}, body.encode())


def change_body(change):
    """Returns a fault that changes the body of a response. The result is valid HTTP."""

    def fault(request):
        response = request.forward()
        return replace(response, body=change(response.body))

    return fault


def drop_request(request):
    return None


def drop_response(request):
    request.forward()


def interrupt_response(request):
    return replace(request.forward(), is_interrupted=True)


class Hold:
    """A fault that holds requests until the end of its `with` block, and then drops them."""

    def __init__(self):
        self.arrived, self.released = threading.Event(), threading.Event()

    def __call__(self, request):
        self.arrived.set()
        self.released.wait()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.released.set()
