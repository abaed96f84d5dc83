"""Commands, browsers and other clients on an opened folder."""

import json
import os
import subprocess
from http.client import HTTPConnection
from pathlib import Path

import pytest

import flotilla_db
from flotilla_db._program import find_program


@pytest.fixture(autouse=True)
def working_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def run(line, succeeds=True, stdin="", **variables):
    command = [find_program(), *line.split()]
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, env=os.environ | variables)
    assert (result.returncode == 0) == succeeds, result.stderr
    return result.stdout if succeeds else result.stderr


@pytest.fixture
def start():
    """Starts a command, and returns its first line."""
    processes = []

    def start(line):
        processes.append(subprocess.Popen([find_program(), *line.split()], stdout=subprocess.PIPE, text=True))
        return processes[-1].stdout.readline().strip()

    yield start
    for process in processes:
        process.terminate()
        process.communicate()


def status(url, request, **headers):
    connection = HTTPConnection(url.removeprefix("http://"))
    connection.request(*request.split(), headers={"content-type": "application/json", **headers})
    with connection.getresponse() as response:
        connection.close()
        assert not response.getheader("set-cookie")
        return response.status


def test_commands_join_an_open_folder_and_open_a_closed_one():
    with flotilla_db.open("data") as db:
        db.create_collection("items").upsert([{"key": 1}])
        for command in ["top", "status", "ctl nodes"]:
            run(f"{command} --data data", FLOTILLA_URL="127.0.0.1:1")
        client = {"name": "test", "version": "1"}
        params = {"protocolVersion": "2025-11-25", "capabilities": {}, "clientInfo": client}
        request = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": params})
        assert "serverInfo" in run("mcp --data data", stdin=f"{request}\n")
    run("backup create --data data", FLOTILLA_BACKUP_TO="./backups")
    run("restore --from ./backups --data copy")
    assert json.loads(run("count --collection items --data copy --output json"))["count"] == 1
    assert Path("copy/server.lock").read_text() == ""
    assert "either --data or --to" in run("status --data data --to db", succeeds=False)


@pytest.mark.parametrize(
    "command", ["count --collection c", "collections list", "top", "mcp --read-only", "console"]
)
def test_misspelled_folder_is_not_created(command):
    for folder in ["dtaa", "."]:
        assert f"no database in {folder}" in run(f"{command} --data {folder}", succeeds=False)
    assert os.listdir() == []


def test_port_requires_the_key_and_ends_with_the_server():
    with flotilla_db.open("data") as db:
        db.create_collection("items")
        assert not Path("data/flotilla-console.html").exists()
        with flotilla_db.connect(db.url, api_key=db.api_key) as other:
            assert other.collections() == db.collections()
        assert "items" in run("collections list", FLOTILLA_URL=db.url, FLOTILLA_API_KEY=db.api_key)
        for request in ["POST /v1/collections/list", "GET /collections", "GET /metrics", "POST /mcp"]:
            assert status(db.url, request) == 401
            assert status(db.url, request, authorization="Bearer wrong") in (401, 403)
        key = {"api-key": db.api_key}
        assert status(db.url, "GET /collections", **key) == 200
        assert status(db.url, "GET /collections", **key, host="rebound.example") == 403
        assert status(db.url, "GET /collections", **key, origin="http://127.0.0.1:1") == 403
    assert not Path("data/flotilla-console.html").exists()
    with pytest.raises(ConnectionRefusedError):
        status(db.url, "GET /")
    with pytest.raises(flotilla_db.UnavailableError):
        db.console()
    with flotilla_db.open("data") as reopened:
        assert reopened.api_key != db.api_key


def test_browser_receives_a_private_file_instead_of_the_key(db, folder, start, monkeypatch):
    os.mkfifo("arguments")
    Path("browser").write_text('#!/bin/sh\necho "$@" > arguments\n')
    Path("browser").chmod(0o700)
    monkeypatch.setenv("BROWSER", "./browser")
    for show in [db.console, lambda: start(f"console --data {folder}")]:
        link = show()
        assert link == f"{db.url}/dashboard/#/?api_key={db.api_key}"
        page = Path(Path("arguments").read_text().strip())
        assert link in page.read_text()
        assert page.stat().st_mode & 0o077 == 0


def test_owner_joins_a_protected_server(start):
    run("keys create --file keys.json --name admin --grant admin")
    Path("up.yaml").write_text("security: {api_keys_file: keys.json, audit_file: audit.log}")
    url = start("up --data data --port 0 --config up.yaml").split()[3].rstrip(",")
    run("collections create items --data data")
    with flotilla_db.open("data") as db:
        assert db.call("cluster/identify")["name"] == "owner of the folder"
        assert status(url, "POST /v1/collections/list", authorization=f"Bearer {db.api_key}") == 401
    assert status(url, "POST /v1/collections/list") == 401
    lock = Path("data/server.lock")
    for private in [lock, Path(lock.read_text())]:
        assert private.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("flags", ["", "--config up.yaml"])
def test_folder_remembers_local_models(start, flags):
    Path("own.yaml").write_text("models: {local: {own: {hub: org/own}}}")
    flotilla_db.open("data", models=["org/first"], config="own.yaml").close()
    # The model is allowed, but cannot be downloaded.
    run("collections create c --embed text --model org/second --data data", succeeds=False)
    with flotilla_db.open("data") as db:
        assert db.models() == ["org/first", "org/second", "own"]
    Path("up.yaml").write_text("models: {threads: 1}")
    start(f"up --data data --port 0 {flags}")
    assert ("org/first" in run("models --data data")) == (not flags)
