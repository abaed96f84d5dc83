"""Addresses, TLS and keys, with both runtimes. The shared cases in tests/packages cover the retry rules."""

import asyncio
import contextlib
import socket
import subprocess
from pathlib import Path

import pytest

import flotilla_db
from flotilla_db import AccessDeniedError, InvalidArgumentError, UnavailableError
from flotilla_db._program import find_program

CREATE_CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -keyout tls.key "
    "-out tls.pem -subj /CN=test -addext subjectAltName=IP:127.0.0.1 "
    "-addext basicConstraints=critical,CA:FALSE"
)
CONFIG = """
security:
  api_keys_file: keys.json
  tls: {cert_file: tls.pem, key_file: tls.key, client_ca_file: tls.pem}
"""


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    """The arguments of `connect` for a server that requires a key and a client certificate."""
    folder = tmp_path_factory.mktemp("secure")
    subprocess.check_call(CREATE_CERTIFICATE.split(), cwd=folder)
    create_key = "keys create --file keys.json --name test --grant admin".split()
    key = subprocess.check_output([find_program(), *create_key], cwd=folder, text=True).strip()
    (folder / "config.yaml").write_text(CONFIG)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = [find_program(), *f"up --data data --config config.yaml --port {port}".split()]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as server:
        assert server.stdout.readline()
        files = {
            "ca_file": folder / "tls.pem",
            "cert_file": folder / "tls.pem",
            "key_file": folder / "tls.key",
        }
        yield {"hosts": f"127.0.0.1:{port}", "api_key": key, **files}
        server.kill()


def write_blocking(**arguments):
    with flotilla_db.connect(**arguments) as db:
        items = db.create_collection("c", exist_ok=True)
        return items.replace("true", {"key": range(2000), "text": "y" * 500}).written


def write_async(**arguments):
    async def main():
        async with flotilla_db.connect_async(**arguments) as db:
            items = await db.create_collection("c", exist_ok=True)
            return (await items.replace("true", {"key": range(2000), "text": "x" * 500})).written

    return asyncio.run(main())


@pytest.mark.parametrize("write", [write_blocking, write_async])
def test_tls_and_keys(secure, write):
    assert write(**secure | {"hosts": ["127.0.0.1:1", secure["hosts"]]}) == 2000
    with pytest.raises(AccessDeniedError):
        write(**secure | {"api_key": "wrong"})
    with pytest.raises(InvalidArgumentError, match="certificate verify failed"):
        write(**secure | {"ca_file": None})


@pytest.mark.parametrize("write", [write_blocking, write_async])
def test_silent_server_times_out(write):
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(UnavailableError) as caught:
        write(hosts=f"127.0.0.1:{silent.getsockname()[1]}", timeout=0.05)
    assert caught.value.code == "deadline_exceeded"


def test_concurrent_calls_share_few_connections() -> None:
    connections = 0

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError):
            while head := await reader.readuntil(b"\r\n\r\n"):
                await reader.readexactly(int(head.rpartition(b"content-length: ")[2]))
                writer.write(b'HTTP/1.1 200 OK\r\ncontent-length: 11\r\n\r\n{"hits":[]}')

    async def main() -> None:
        async with await asyncio.start_server(serve, "127.0.0.1", 0, backlog=2000) as server:
            address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            async with flotilla_db.connect_async(address, timeout=600) as db:
                await asyncio.gather(*(db["c"].search([1, 0]) for _ in range(1500)))
                assert connections <= 64

    asyncio.run(main())


def test_concurrent_writes_with_several_batches_finish(folder: Path, items: flotilla_db.Collection) -> None:
    """Each one sends further batches while it waits for its first one."""

    async def main() -> list[flotilla_db.WriteResult]:
        async with await flotilla_db.open_async(folder, timeout=600) as db:
            parts = (range(start, start + 1001) for start in range(0, 70_070, 1001))
            return await asyncio.gather(*(db[items.name].upsert({"key": keys}, vectors={}) for keys in parts))

    assert sum(result.inserted for result in asyncio.run(main())) == 70_070


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("hosts", hosts) for hosts in ["", "./data", "s3://bucket", "db:70000", [], {"replica": "db"}]),
        ("api_key", "key\n"),
        ("ca_file", "missing.pem"),
        ("read_preference", "any"),
        ("timeout", 0),
    ],
)
def test_invalid_argument_is_named(name, value):
    with pytest.raises(InvalidArgumentError) as caught:
        flotilla_db.connect(**{name: value})
    assert caught.value.field == name
