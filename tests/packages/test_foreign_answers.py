"""The answer of a gateway or of another program is an error with its status and its text, never a result."""

import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from runner import Runner

CALLS = {
    "records/count": {"collection": "c"},
    "records/delete": {"collection": "c", "keys": [1]},
    "records/scan_stream": {"collection": "c"},
    "search/neighbors": {"collection": "c"},
}


@contextmanager
def answering(response: str) -> Iterator[str]:
    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            headers = dict(
                line.strip().lower().partition(b": ")[::2] for line in iter(self.rfile.readline, b"\r\n")
            )
            self.rfile.read(int(headers[b"content-length"]))
            self.wfile.write(response.encode())

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


@pytest.mark.parametrize("client", ["python", "asyncio", "typescript"])
@pytest.mark.parametrize(
    ("status", "body", "text", "kind"),
    [
        (200, '{"status":"alive"}', "alive", "internal"),
        (200, "{}", "{}", "internal"),
        (200, "[]", "[]", "internal"),
        (200, "null", "null", "internal"),
        (200, "", "", "internal"),
        # The form of Google's and Azure's gateways.
        (401, '{"error":{"code":401,"message":"expired"}}', "expired", "denied"),
        (403, '{"error":{"code":"Forbidden","message":"blocked"}}', "blocked", "denied"),
        # Without a length, a page ends with its connection.
        (403, None, "forbidden by rules", "denied"),
    ],
)
def test_answer_is_an_error(
    runners: dict[str, Runner], client: str, status: int, body: str | None, text: str, kind: str
) -> None:
    rest = f"\r\n{text}" if body is None else f"content-length: {len(body)}\r\n\r\n{body}"
    with answering(f"HTTP/1.1 {status} Any\r\nconnection: close\r\n{rest}") as url:
        runners[client].connect(master=[url])
        for method, request in CALLS.items():
            error = runners[client].outcome(method, request).get("fails", {"message": "a result"})
            assert f" {status}: " in error["message"] and text in error["message"], (method, error)
            assert error["kind"] == kind, (method, error)
