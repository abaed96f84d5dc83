"""A folder that commands share through its private server."""

import json
import re
import threading
from contextlib import contextmanager
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from programs import NATIVE, WINDOWS, Server, processes_of, wait_until

RECORDS = [{"key": key, "payload": {"title": "größe"}, "vectors": {"default": [key, 0.5]}} for key in (1, 2)]


def first_line(process):
    return json.loads(process.wait_for(r".*\n")[0])


@contextmanager
def opened(platform, data, **settings):
    with platform.start("open", data, "--listen", settings=settings) as process:
        line = first_line(process)
        yield Server(platform, process, line["url"], line["api_key"])


def create_notes(server):
    spec = {"name": "notes", "vectors": {"default": {"dims": 2, "distance": "dot"}}}
    server.call("collections/create", spec=spec)
    server.upsert("notes", RECORDS)


def count(platform, data):
    return json.loads(platform.run("count", "--collection=notes", "--data", data))["count"]


def wait_until_closed(data):
    wait_until(lambda: not processes_of(data.parent), "the private server ends")
    assert (data / "server.log").read_text() == ""


def test_server_is_shared_and_ends_with_its_last_user(platform, data):
    with platform.start("open", data) as first:
        line = first_line(first)
        endpoint = {"url", "api_key", "console"} if platform is WINDOWS else {"socket"}
        assert line.keys() == {"pid"} | endpoint
        # The second user has a relative path.
        with opened(platform, data.name) as second:
            assert first_line(second.process)["pid"] == line["pid"]
            first.finish()
            create_notes(second)
            assert count(platform, data) == 2
            second.process.finish()
    wait_until_closed(data)


def test_server_ends_when_its_users_are_killed(platform, data):
    with opened(platform, data) as first, opened(platform, data) as second:
        assert processes_of(data.parent) > {first.process.pid, second.process.pid}
        first.process.kill()
        create_notes(second)
        second.process.kill()
        wait_until_closed(data)
    assert count(platform, data) == 2
    wait_until_closed(data)


def test_port_serves_the_console_and_requires_the_key(platform, data):
    with opened(platform, data) as server:
        for key, status in (("", 401), ("0" * len(server.api_key), 401), (server.api_key, 200)):
            assert replace(server, api_key=key).request("/v1/collections/list", "{}")[0] == status
        assert first_line(server.process)["console"].startswith(f"{server.url}/dashboard/")
        browser = replace(server, api_key="")
        status, page = browser.request("/dashboard/")
        files = re.findall(r'(?:src|href)="(?:\./|/dashboard/)?([^"]+\.(?:js|css))"', page)
        assert status == 200 and files, page
        for file in files:
            assert browser.request(f"/dashboard/{file}")[0] == 200, file
        server.process.finish()
    wait_until_closed(data)


def test_up_shares_its_folder_refuses_a_second_server_and_stops_on_ctrl_c(platform, data):
    with platform.up(data) as server:
        create_notes(server)
        with platform.start("up", "--port=0", "--data", data) as second:
            second.finish(code=1)
            assert "in use" in second.log()
        assert count(platform, data) == 2
        server.stop()
    assert count(platform, data) == 2
    wait_until_closed(data)


def test_parquet_export_and_import(platform, folder, data):
    file = folder / "notes ü.parquet"
    # The export replaces an existing file.
    file.touch()
    with opened(platform, data) as server:
        create_notes(server)
        platform.run("export", "--collection=notes", "--file", file, "--data", data)
        arguments = ["import", "--create", "--records", file]
        platform.run(*arguments, "--collection=copy", "--data", data)
        replace(server, platform=NATIVE).run(*arguments, "--collection=native")
        assert server.records("notes") == server.records("copy") == server.records("native")
        server.process.finish()
    wait_until_closed(data)


def test_mcp_on_standard_input_and_output(platform, data):
    platform.run("collections", "create", "notes", "--data", data)
    with platform.start("mcp", "--data", data) as process:

        def send(method, **message):
            process.stdin.write(json.dumps({"jsonrpc": "2.0", "method": method} | message).encode() + b"\n")

        client = {"clientInfo": {"name": "test", "version": "1"}, "capabilities": {}}
        send("initialize", id=1, params={"protocolVersion": "2025-06-18"} | client)
        assert "tools" in first_line(process)["result"]["capabilities"]
        send("notifications/initialized")
        send("tools/call", id=2, params={"name": "list_collections", "arguments": {}})
        response = json.loads(process.wait_for(r"\n(.*)\n")[1])
        assert "notes" in response["result"]["content"][0]["text"]
        process.finish()
    wait_until_closed(data)


class EmbeddingHandler(BaseHTTPRequestHandler):
    """Replaces a local model, which is too slow in an emulator."""

    def do_POST(self):
        texts = json.loads(self.rfile.read(int(self.headers["content-length"])))["input"]
        rows = [{"index": index, "embedding": [1, len(text)]} for index, text in enumerate(texts)]
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"data": rows}).encode())


@pytest.fixture
def endpoints():
    with ThreadingHTTPServer(("127.0.0.1", 0), EmbeddingHandler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield json.dumps({"lengths": {"url": f"http://127.0.0.1:{server.server_port}/v1", "model": "any"}})
        server.shutdown()


def test_ingest_has_the_same_keys_on_all_platforms(platform, folder, data, endpoints):
    documents = {
        "book/leave.md": "# Vacation\r\n25 days",
        "book/team one/größe.txt": "25 days",
        "book/team one/deep/page.html": "<h1>Vacation</h1><p>25 days</p>",
    }
    omitted = {"book/.ignore": "drafts/old", "book/drafts/old/a.md": "ignored", "book/.b.md": "hidden"}
    for name, text in (documents | omitted).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    with opened(platform, data, models_endpoints=endpoints) as server:
        platform.run("ingest", folder / "book", "--data", data)
        records = server.records("documents")
        assert records.keys() == documents.keys()
        for key, (payload, _) in records.items():
            assert payload["file"] == key and "25 days" in payload["text"]
        (folder / "book/team one/größe.txt").unlink()
        summary = json.loads(platform.run("ingest", "book", "--data", data, "--output=json"))
        assert (summary["added"], summary["removed"], summary["unchanged"]) == (0, 1, 2)
        server.process.finish()
    wait_until_closed(data)
