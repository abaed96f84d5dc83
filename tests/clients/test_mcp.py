"""The MCP server with the SDKs for Python and TypeScript, over HTTP and over standard input."""

import json
import os
import re
import shutil
import subprocess
import time
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from unittest.mock import ANY

import httpx2
import jwt
import pytest
from conftest import BINARY, ROOT, running_server, stop, wait_until_ready
from mcp import Client, StdioServerParameters
from mcp.client.streamable_http import streamable_http_client
from model_endpoint import ModelEndpoint
from suite import free_port
from test_javascript import FOLDER, PACKAGES

READ_TOOLS = ["list_collections", "describe_collection", "search", "find_records", "get_records", "aggregate"]
WRITE_TOOLS = ["upsert_records", "patch_records", "delete_records", "create_collection", "add_documents"]
LARGE = 2**64 - 1
LONG_TEXT = "größer " * 4000 + "needle"
SECRET = "0123456789abcdef" * 2
ORIGIN = "http://localhost:5173"
NOTES = {
    1: {"body": "disk is full today", "team": "core", "stars": 4, "at": "2026-01-05", "links": [{"host": "a"}]},
    2: {"body": "disk", "team": "core", "stars": 2, "at": "2026-02-05"},
    3: {"body": "slow login", "team": "web", "stars": 9, "at": "2026-02-06"},
    LARGE: {"body": "numbers", "sizes": [2**53 - 1, 2**53, -(2**63)]},
}

both_transports = pytest.mark.parametrize("transport", ["http", "stdio"])
http = httpx2.Client(trust_env=False, timeout=60)


@dataclass
class Caller:
    url: str
    key: str = ""

    @property
    def headers(self):
        return {"Authorization": f"Bearer {self.key}"} if self.key else {}

    def api(self, method, **message):
        response = http.post(f"{self.url}/v1/{method}", json=message, headers=self.headers)
        assert response.is_success, response.text
        return response.json()

    def create(self, name, payloads, **spec):
        self.api("collections/create", spec={"name": name, **spec})
        self.api("records/upsert", collection=name, records=[{"key": key, "payload": value} for key, value in payloads.items()])

    def post(self, name="list_collections", arguments=None, **headers):
        """Calls a tool without any handshake."""
        message = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": name, "arguments": arguments or {}}}
        headers = {"accept": "application/json, text/event-stream", **self.headers, **headers}
        return http.post(f"{self.url}/mcp", json=message, headers=headers)

    def parameters(self, transport, read_only=False, branch=""):
        if transport == "http":
            return {"url": f"{self.url}/mcp" + "/read-only" * read_only + (branch and f"/branch/{branch}"), "headers": self.headers}
        arguments = ["mcp", "--to", self.url] + ["--read-only"] * read_only + (["--branch", branch] if branch else [])
        return {"command": str(BINARY), "args": arguments, "env": {"FLOTILLA_API_KEY": self.key}}

    @asynccontextmanager
    async def connect(self, transport="http", read_only=False, branch=""):
        parameters = self.parameters(transport, read_only, branch)
        async with AsyncExitStack() as stack:
            if transport == "http":
                client = await stack.enter_async_context(httpx2.AsyncClient(headers=self.headers, trust_env=False, timeout=60))
                server = streamable_http_client(parameters["url"], http_client=client)
            else:
                server = StdioServerParameters(**parameters)
            yield Agent(await stack.enter_async_context(Client(server)))


@dataclass
class Agent:
    client: Client

    async def tools(self):
        return {tool.name: tool for tool in (await self.client.list_tools()).tools}

    async def call(self, name, **arguments):
        result = await self.client.call_tool(name, arguments)
        assert not result.is_error, result.content
        assert json.loads(result.content[0].text) == result.structured_content
        assert len(result.content[0].text.encode()) < 42_000
        return result.structured_content

    async def error(self, name, **arguments):
        result = await self.client.call_tool(name, arguments)
        assert result.is_error, result.content
        return result.content[0].text


@pytest.fixture(scope="module", autouse=True)
def requires_feature():
    result = subprocess.run([BINARY, "mcp", "--tls-key", "absent"], capture_output=True, text=True)
    if "--features mcp" in result.stderr:
        pytest.skip(result.stderr)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("mcp")


@pytest.fixture(scope="module")
def owner(folder):
    """An administrator of the tenant `acme`, with an API key."""
    command = [BINARY, "keys", "create", "--file", folder / "keys.json", "--name", "owner", "--grant", "admin", "--tenant", "acme"]
    key = subprocess.check_output(command, text=True).strip()
    (folder / "secret").touch(0o600)
    (folder / "secret").write_text(SECRET)
    environment = {
        "FLOTILLA_HUB_ENABLED": "true",
        # A fast machine runs these tests at more than the default rate.
        "FLOTILLA_HUB_TENANT_LIMITS_DEFAULT_MAX_REQUESTS_PER_MINUTE": "1000000",
        "FLOTILLA_HUB_TENANT_LIMITS_ENTERPRISE_MAX_REQUESTS_PER_MINUTE": "1",
        "FLOTILLA_SECURITY_API_KEYS_FILE": str(folder / "keys.json"),
        "FLOTILLA_SECURITY_AUDIT_FILE": str(folder / "audit.jsonl"),
        "FLOTILLA_SECURITY_JWT_HS_SECRET_FILE": str(folder / "secret"),
        "FLOTILLA_SECURITY_JWT_AUDIENCE": "test",
        "FLOTILLA_SERVER_CORS_ORIGINS": ORIGIN,
    }
    with ModelEndpoint() as models, running_server(environment | models.environment("words64", "ranker")) as server:
        owner = Caller(server.url, key)
        vectors = {"default": {"embedding": {"model": "words64", "fields": ["body"]}}}
        owner.create("notes", NOTES, vectors=vectors, fields={"body": "text", "team": "keyword", "at": "datetime"}, partitions=2)
        owner.create("long", {key: {"body": LONG_TEXT} for key in range(30)}, fields={"body": "text"})
        owner.create("plain", {0: {"list": list(range(50_000)), "map": {f"field{n}": n for n in range(600)}}})
        yield owner


def with_token(owner, role, tenant="acme", **claims):
    claims = {"sub": "agent", "aud": "test", "exp": int(time.time()) + 3600, "role": role, "tenant": tenant, **claims}
    return Caller(owner.url, jwt.encode(claims, SECRET))


def keys(records):
    return [record["key"] for record in records]


@pytest.fixture(scope="module")
def demo(folder):
    port = free_port()
    log = folder / "demo.log"
    with log.open("w") as output:
        command = [BINARY, "demo", "--keep", "--rows", "1000", "--port", str(port)]
        process = subprocess.Popen(command, env={**os.environ, "TMPDIR": str(folder)}, stdout=output, stderr=output)
    try:
        wait_until_ready(process, log)
        yield Caller(f"http://127.0.0.1:{port}")
    finally:
        stop(process)


@both_transports
async def test_question_about_the_inventory_needs_three_calls(demo, transport):
    """Which owners have the most powered-on machines in dc-london? Each call uses only the question and earlier results."""
    async with demo.connect(transport) as agent:
        assert agent.client.protocol_version == "2026-07-28"
        [collection] = (await agent.call("list_collections"))["collections"]
        fields = (await agent.call("describe_collection", collection=collection["name"]))["fields"]
        conditions = [f'{f["field"]} = "{value}"' for value in ["on", "dc-london"] for f in fields if value in f.get("values", [])]
        group_by = [field["field"] for field in fields if "owner" in field["field"]]
        arguments = {"collection": collection["name"], "filter": " and ".join(conditions), "group_by": group_by}
        answer = await agent.call("aggregate", **arguments)
    assert json.dumps(arguments) in (ROOT / "docs/src/mcp.md").read_text()
    machines = [record["payload"] for record in demo.api("records/scan", collection="vms", limit=10_000, with_payload=True)["records"]]
    owners = Counter(m.get("owner") for m in machines if (m["power_state"], m["datacenter"]) == ("on", "dc-london"))
    assert answer["without_value"] == owners.pop(None)
    assert [(g["value"], g["count"]) for g in answer["groups"]] == sorted(owners.items(), key=lambda pair: (-pair[1], pair[0]))


@both_transports
def test_typescript_sdk(owner, transport, tmp_path):
    script = shutil.copy(FOLDER / "mcp_client.mjs", tmp_path)
    (tmp_path / "node_modules").symlink_to(PACKAGES)
    calls = [
        ("get_records", {"collection": "notes", "keys": [str(LARGE)], "fields": ["sizes"]}),
        ("search", {"collection": "notes", "query": "login", "limit": 1}),
        ("delete_records", {"collection": "notes", "keys": [1]}),
    ]
    job = json.dumps({"server": with_token(owner, "read").parameters(transport), "calls": calls})
    output = json.loads(subprocess.check_output(["node", script, job], timeout=60))
    assert output["revision"] == "2025-11-25"
    assert [tool["name"] for tool in output["tools"]] == READ_TOOLS
    got, found, deleted = output["results"]
    assert got["structuredContent"]["records"] == [{"key": str(LARGE), "payload": {"sizes": [2**53 - 1, str(2**53), str(-(2**63))]}}]
    assert keys(found["structuredContent"]["hits"]) == [3]
    assert deleted["isError"]


async def test_tools_and_collections_are_described(owner):
    async with owner.connect() as agent:
        assert (await agent.client.list_tools()).cache_scope == "private"
        tools = await agent.tools()
        notes = await agent.call("describe_collection", collection="notes")
    assert list(tools) == READ_TOOLS + WRITE_TOOLS
    for name, tool in tools.items():
        assert (tool.annotations.read_only_hint, tool.annotations.destructive_hint) == (name in READ_TOOLS, name in WRITE_TOOLS)
        assert tool.description and all(argument["description"] for argument in tool.input_schema["properties"].values())
    assert (notes["records"], notes["search_modes"], notes["models"]) == (4, ["hybrid", "meaning", "words"], ["ranker", "words64"])
    assert notes["vectors"] == [{"name": "default", "dims": 64, "model": "words64", "derived_from": ["body"], "pending_records": 0}]
    assert {"field": "team", "type": "keyword", "values": ["core", "web"]} in notes["fields"]
    assert {"field": "links.host", "type": "undeclared", "examples": ["a"]} in notes["fields"]
    filters = re.findall(r'`([^`]+"[^`]*)`(?=[.,])', tools["search"].input_schema["properties"]["filter"]["description"])
    assert len(filters) == 5
    for example in filters:
        owner.api("records/count", collection="notes", filter=example)


async def test_searches(owner):
    async with owner.connect() as agent:
        query = {"collection": "notes", "query": "disk is full"}
        hybrid = await agent.call("search", **query, filter=None)
        assert (hybrid["mode"], set(hybrid["hits"][0]), hybrid["hits"][0]["payload"]) == ("hybrid", {"key", "score", "payload"}, NOTES[1])
        assert keys((await agent.call("search", **query, mode="words"))["hits"]) == [1, 2]
        assert keys((await agent.call("search", **query, mode="meaning", filter="stars > 2"))["hits"]) == [1, 3]
        assert keys((await agent.call("search", **query, rerank_model="ranker", limit=2))["hits"]) == [2, 1]
        typo = await agent.call("search", collection="notes", query="dsik", mode="words")
        assert (typo["hits"], typo["did_you_mean"]) == ([], "disk")
        ordered = await agent.call("search", collection="notes", query="dsik", mode="words", fuzzy=True, order_by="stars")
        assert (keys(ordered["hits"]), ordered["total"]) == ([2, 1], 2)
        found = await agent.call("find_records", collection="notes", order_by="stars", descending=True, limit=2)
        assert (keys(found["records"]), found["total"], found["next_offset"]) == ([3, 1], 4, 2)
        [record] = (await agent.call("get_records", collection="notes", keys=[1, "absent"], with_vectors=True))["records"]
        assert len(record["vectors"]["default"]) == 64


async def test_aggregations(owner):
    async with owner.connect() as agent:
        assert await agent.call("aggregate", collection="notes") == {"count": 4}
        metrics = {"avg(stars)": 5, "p50(stars)": 4, "distinct(team)": 2, "count": 4}
        assert await agent.call("aggregate", collection="notes", metrics=list(metrics)) == metrics
        order = {"metrics": ["sum(stars)"], "order_by": "sum(stars)", "limit": 1}
        best = await agent.call("aggregate", collection="notes", group_by=["team", "at:month"], **order)
        [team] = best["groups"]
        assert (team["value"], team["sum(stars)"], team["groups"][0]["value"][:10]) == ("web", 9, "2026-02-01")
        assert (best["in_other_groups"], best["without_value"], len(best["cut"])) == (2, 1, 1)
        intervals = await agent.call("aggregate", collection="notes", group_by=["stars:5"])
        assert intervals["groups"] == [{"value": 0, "count": 2}, {"value": 5, "count": 1}]
        rest = await agent.call("aggregate", collection="notes", group_by=["team", "at:month"], **order, offset=best["next_offset"])
        assert [(team["value"], len(team["groups"])) for team in rest["groups"]] == [("core", 1)] and "next_offset" not in rest
        first = await agent.call("aggregate", collection="notes", group_by=["team"], limit=1)
        second = await agent.call("aggregate", collection="notes", group_by=["team"], limit=1, offset=first["next_offset"])
        assert [group["value"] for group in first["groups"] + second["groups"]] == ["core", "web"] and "next_offset" not in second


async def test_arguments_are_converted_to_the_types_of_the_schema(owner):
    calls = {
        "list_collections": {"offset": 1},
        "search": {"collection": "notes", "query": "disk", "limit": 2, "fields": ["team"]},
        "find_records": {"collection": "notes", "limit": 2, "offset": 1, "descending": True},
        "get_records": {"collection": "notes", "keys": [1, 3], "text_offset": 2},
        "aggregate": {"collection": "notes", "group_by": ["team"], "metrics": ["sum(stars)"], "limit": 1},
    }
    async with owner.connect() as agent:
        tools = await agent.tools()
        for name, arguments in calls.items():
            expected = await agent.call(name, **arguments)
            floats = json.loads(json.dumps(arguments), parse_int=float)
            for typed in arguments, floats:
                texts = {key: value if isinstance(value, str) else json.dumps(value) for key, value in typed.items()}
                unused = dict.fromkeys(tools[name].input_schema["properties"], "")
                assert await agent.call(name, **typed) == await agent.call(name, **unused | texts) == expected
        payload = {"body": "404", "empty": "", "list": "[1]", "none": None, "inner": {"n": "2", "empty": ""}}
        records = json.dumps([{"key": "[1]", "payload": json.dumps(payload)}])
        assert await agent.call("upsert_records", collection="notes", records=records, overwrite="false") == {"upserted": 1}
        target = {"collection": "notes", "keys": '["[1]"]'}
        assert await agent.call("patch_records", **target, set='{"a": "true", "b": ""}', unset="") == {"patched": 1}
        for query in "404", 404:
            [hit] = (await agent.call("search", collection="notes", query=query, mode="words"))["hits"]
            assert (hit["key"], hit["payload"]) == ("[1]", payload | {"a": "true", "b": ""})
        assert await agent.call("delete_records", **target) == {"deleted": 1}


@pytest.mark.parametrize("placeholder", [None, False, " ", {}, [], [""], "{}", "{ }", "[]", 0, 0.0, "null", "None"], ids=repr)
async def test_placeholders_select_the_defaults(owner, placeholder):
    calls = {
        "search": {"query": "disk"},
        "find_records": {},
        "get_records": {"keys": [1]},
        "aggregate": {"group_by": ["team"]},
        "upsert_records": {"records": [{"key": 1, "payload": {}}]},
        "patch_records": {"keys": ["absent"], "set": {"stars": 0}},
    }
    async with owner.connect() as agent:
        tools = await agent.tools()
        for name, arguments in calls.items():
            arguments["collection"] = "notes"
            unused = dict.fromkeys(tools[name].input_schema["properties"], placeholder)
            assert await agent.call(name, **unused | arguments) == await agent.call(name, **arguments)
        await agent.error("delete_records", collection="notes", filter=placeholder)
        await agent.error("delete_records", collection="notes", keys=placeholder)
        await agent.error("delete_records", collection="notes", keys=[1], confirm=False)
        assert len((await agent.call("find_records", collection="notes", limit="0"))["records"]) == len(NOTES)
        assert (await agent.call("list_collections", prefix="none"))["total"] == 0


async def test_results_are_bounded_and_can_be_continued(owner):
    async with owner.connect() as agent:
        first = await agent.call("find_records", collection="long", limit=100)
        second = await agent.call("find_records", collection="long", limit=100, offset=first["next_offset"])
        assert keys(first["records"] + second["records"]) == list(range(30))
        assert "40000 bytes" in str(first["cut"]) and "next_offset" not in second
        text, marker = "", True
        while marker:
            part = await agent.call("get_records", collection="long", keys=[0], text_offset=len(text))
            start, marker, _ = part["records"][0]["payload"]["body"].partition("[cut")
            assert bool(marker) == ("cut" in part)
            text += start
        assert text == LONG_TEXT
        assert "needle" in (await agent.call("search", collection="long", query="needle", limit=1))["hits"][0]["passages"][0]
        assert (await agent.call("get_records", collection="plain", keys=[0]))["cut"]
        assert (await agent.call("describe_collection", collection="plain"))["cut"]


@both_transports
async def test_mistakes_are_explained(owner, transport):
    async with owner.connect(transport) as agent:
        for tool, arguments, expected in [
            ("find_records", {"collection": "absent"}, "list_collections"),
            ("find_records", {"limit": 101}, "limit: must be 1 to 100, got 101"),
            ("find_records", {"limit": "many"}, "limit: invalid type"),
            ("find_records", {"limit": 2.5}, "limit: invalid type"),
            ("get_records", {"keys": [2.0**53]}, "keys: a key must be"),
            ("find_records", {"offset": 2**40}, "offset: "),
            ("find_records", {"where": "a = 1"}, "`filter`"),
            ("find_records", {"filter": "stars >"}, "filter"),
            ("search", {}, "missing field `query`"),
            ("search", {"collection": "plain", "query": "disk"}, "use find_records"),
            ("search", {"query": "disk", "rerank_model": "other"}, "ranker"),
            ("get_records", {"keys": [1.5]}, "keys: a key must be"),
            ("aggregate", {"metrics": ["total"]}, "p95(price)"),
            ("aggregate", {"group_by": ["team"], "order_by": "stars"}, "one of `metrics`"),
        ]:
            assert expected in await agent.error(tool, **{"collection": "notes", **arguments})
        assert "`team`" in (await agent.call("aggregate", collection="notes", filter='taem = "core"'))["warnings"][0]


@both_transports
async def test_writes(owner, transport):
    new = {"collection": "notes", "records": [{"key": "new", "payload": {"body": "printer", "team": "office"}}]}
    target = {"collection": "notes", "keys": ["new"]}
    async with owner.connect(transport, read_only=True) as agent:
        assert list(await agent.tools()) == READ_TOOLS
        assert "read-only" in await agent.error("upsert_records", **new)
    async with owner.connect(transport) as agent:
        assert await agent.call("upsert_records", **new) == {"upserted": 1}
        assert keys((await agent.call("upsert_records", **new))["not_written"]) == ["new"]
        assert await agent.call("upsert_records", **new, overwrite=True) == {"upserted": 1}
        assert await agent.call("patch_records", **target, set={"body": "scanner"}, unset=["team"]) == {"patched": 1}
        assert await agent.call("patch_records", **target, increment={"n": 2}, add={"tags": ["a", "b"]}) == {"patched": 1}
        assert await agent.call("patch_records", **target, increment={"n": 3}, remove={"tags": ["a"]}) == {"patched": 1}
        [hit] = (await agent.call("search", collection="notes", query="scanner", mode="meaning", limit=1))["hits"]
        assert hit == {"key": "new", "payload": {"body": "scanner", "n": 5, "tags": ["b"]}, "score": pytest.approx(1)}
        assert await agent.call("delete_records", **target) == {"deleted": 1}


@both_transports
async def test_agent_is_confined_to_a_branch(owner, transport):
    owner.api("collections/branch", source="notes", name="note")
    async with owner.connect(transport, branch="note") as agent:
        assert [each["name"] for each in (await agent.call("list_collections"))["collections"]] == ["note"]
        assert await agent.call("delete_records", collection="note", keys=[1]) == {"deleted": 1}
        for tool, arguments in [("delete_records", {"keys": [1]}), ("describe_collection", {}), ("create_collection", {"model": "words64"})]:
            assert "confined to the collection `note`" in await agent.error(tool, collection="notes", **arguments)
    [change] = owner.api("collections/changes", collection="note", **{"from": "notes"})["changes"]
    assert (change["kind"], change["record"]["key"]) == ("removed", 1)
    owner.api("collections/delete", name="note", permanent=True)


@both_transports
async def test_documents_are_added_and_cited(owner, transport):
    long = {"collection": "docs", "documents": [{"file": "a.md", "text": f"{'x' * 30}\n" * 5000 + "\f\n# Printer\nReplace the toner"}]}
    short = {"collection": "docs", "documents": [{"file": "a.md", "text": "short"}]}
    async with with_token(owner, "admin", tenant=transport).connect(transport) as agent:
        assert "words64" in await agent.error("create_collection", collection="docs")
        await agent.call("create_collection", collection="docs", model="words64")
        assert await agent.call("add_documents", **long) == {"written": 1, "not_written": []}
        assert await agent.call("add_documents", **short) == {"written": 0, "not_written": ["a.md"]}
        [hit] = (await agent.call("search", collection="docs", query="replace the toner"))["hits"]
        assert hit["passages"][0] == {"text": "# Printer\nReplace the toner", "heading": "Printer", "page": 2, "line": 5002}
        assert hit["payload"]["file"] == "a.md" and not {"text", "origin", "ingest"} & set(hit["payload"])
        for pattern in ['text regex "^Replace \\w+"', 'text ~* "*THE TONER*"']:
            [found] = (await agent.call("find_records", collection="docs", filter=pattern))["records"]
            assert found["lines"] == {"text": ["5003: Replace the toner"]} and "text" not in found["payload"]
        assert await agent.call("add_documents", **short, overwrite=True) == {"written": 1}
        assert await agent.call("aggregate", collection="docs") == {"count": 1}
        await agent.call("add_documents", **long, overwrite=True)
        assert await agent.call("delete_records", collection="docs", keys=[hit["key"]]) == {"deleted": 2}
        await agent.call("create_collection", collection="docs-*", model="words64")
        assert (await agent.call("add_documents", **short | {"collection": "docs-a"}))["written"] == 1


def test_conversion_of_documents_requires_write_access(owner):
    for caller, status in [(Caller(owner.url), 401), (with_token(owner, "read"), 403), (with_token(owner, "write"), 200)]:
        assert http.post(f"{owner.url}/documents/convert?file=a.md", content="a", headers=caller.headers).status_code == status


@both_transports
async def test_grants_and_tenants_apply(owner, transport):
    async with with_token(owner, "read", collections=["notes"]).connect(transport) as agent:
        assert list(await agent.tools()) == READ_TOOLS
        assert (await agent.call("list_collections"))["collections"] == [{"name": "notes", "records": 4, "aliases": []}]
        assert (await agent.call("describe_collection", collection="notes"))["records"] == 4
        assert "right Read" in await agent.error("find_records", collection="long")
        assert "right Write" in await agent.error("delete_records", collection="notes", keys=[1])
    async with with_token(owner, "write", tenant="globex").connect(transport) as agent:
        assert await agent.call("list_collections") == {"collections": [], "total": 0, "warnings": [ANY]}
        for name in ["notes", "acme/notes"]:
            await agent.error("find_records", collection=name)


def test_rules_of_the_port_apply(owner, folder):
    response = owner.post(origin=ORIGIN, host="db.internal")
    assert response.json()["result"]["structuredContent"]["total"] == 3
    assert response.headers["access-control-allow-origin"] == ORIGIN and "mcp-session-id" not in response.headers
    for key in ["", "wrong"]:
        response = Caller(owner.url, key).post()
        assert (response.status_code, response.headers["www-authenticate"]) == (401, "Bearer")
    assert with_token(owner, "monitor").post().status_code == 403
    assert owner.post(origin="http://foreign.example").status_code == 403
    assert owner.post(arguments={"name_contains": "x" * 2**20}).status_code == 413
    limited = with_token(owner, "read", tenant="limited", **{"class": "enterprise"})
    assert any("max_requests_per_minute" in limited.post().text for _ in range(20))
    result = subprocess.run([BINARY, "mcp", "--to", owner.url], input="", capture_output=True, text=True)
    assert (result.returncode, result.stdout) == (1, "") and "key" in result.stderr
    deadline = time.monotonic() + 30
    while "POST /mcp" not in (folder / "audit.jsonl").read_text():
        assert time.monotonic() < deadline
        time.sleep(0.02)
