"""A caller with a row filter or hidden fields gets the same answers from two collections that differ only in the hidden data.

The lists of methods come from the service descriptors and from the description of the Qdrant API. Each method either has cases in
row_filter_cases.py, or refuses such a caller.
"""

import hashlib
import json
import random
import re

import grpc
import httpx
import pytest
from conftest import ROOT, running_server
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from model_endpoint import ModelEndpoint
from row_filter_cases import ALL, METHODS, OPEN_ROUTES, ROUTES, WRITE_METHODS, WRITE_ROUTES, Refusable
from suite import IS_LONG
from test_backup_s3 import wait_until

ROWS = {"row_filter": "org = $token.name or groups in ('staff')"}
FIELDS = {"hidden_fields": ["salary", "notes", "meta.cost", "bids"]}
CALLERS = {"admin": {}, "rows": ROWS, "fields": FIELDS, "both": ROWS | FIELDS}
HIDDEN_KEY_MIN = 900000
# Versions, tokens, cost, timing, and the ids of partitions.
VOLATILE = {"version", "indexes", "epoch", "next", "cost", "micros", "time", "usage", "operation_id", "shard_id"}
WORDS = ["disk", "disks", "router", "route", "full", "dish"]
DESCRIPTORS = FileDescriptorSet.FromString((ROOT / "proto/src/generated/flotilla.bin").read_bytes())
RPCS = {f"{file.package}.{service.name}/{rpc.name}": rpc for file in DESCRIPTORS.file for service in file.service for rpc in service.method}


@pytest.fixture(scope="module")
def http(tmp_path_factory):
    # The role `admin` must not lift a restriction.
    common = {"name": "acme", "sha256": hashlib.sha256(b"secret").hexdigest(), "grants": [{"role": "admin"}], "created": 0}
    file = tmp_path_factory.mktemp("keys") / "keys.json"
    file.write_text(json.dumps({"version": 1, "keys": [{"id": name, **common, **rule} for name, rule in CALLERS.items()]}))
    with (
        ModelEndpoint() as endpoint,
        running_server(endpoint.environment("m8") | {"FLOTILLA_SECURITY_API_KEYS_FILE": str(file), "FLOTILLA_STORAGE_SEAL_ROWS": "3000"}) as server,
        httpx.Client(base_url=server.url, timeout=60) as http,
    ):
        yield http


def send(http, caller, method, request, name):
    """Calls `Service/Method` or a route of Qdrant. Returns the status and the messages, with `NAME` for the collection."""
    headers = {"api-key": f"fl_{caller}_secret", "content-type": "application/json", "accept": "application/json, text/event-stream"}
    if " " in method:
        verb, path = method.replace("{name}", name).split()
        path = re.sub(r"{\w+}", str(request.get("id", 1)), path)
    else:
        verb, path = "POST", "/v1/" + re.sub("(?<=[a-z])(?=[A-Z])", "_", method).lower()
        if RPCS[f"flotilla.v1.{method}"].client_streaming:
            headers["content-type"] = "application/x-ndjson"
    body = None if verb == "GET" else json.dumps(request).replace("NAME", name)
    response = http.request(verb, path, content=body, headers=headers)
    lines = response.text.replace(name, "NAME").splitlines()
    messages = [json.loads(line) if line.startswith("{") else line for line in lines]
    return response.status_code, messages + response.headers.get_list("flotilla-warning")


def call(http, caller, method, collection, **request):
    status, messages = send(http, caller, method, request if method.startswith("Collections") else {"collection": "NAME", **request}, collection)
    assert status == 200, messages
    return messages[0]


def stable(value):
    if isinstance(value, list | tuple):
        return [stable(item) for item in value]
    if not isinstance(value, dict):
        return value
    # The id of a collection is random.
    ignored = VOLATILE | {"id"} if "spec" in value else VOLATILE
    return {name: item if name == "payload" else stable(item) for name, item in value.items() if name not in ignored}


def record(key, secret_seed):
    rng = random.Random(key)
    secret = random.Random(f"{key} {secret_seed}")
    payload = {"org": "acme", "n": key % 12, "tag": rng.choice("abc"), "body": " ".join(rng.choices(WORDS, k=rng.randint(2, 9)))}
    payload |= {"link": rng.choice([1, 2, HIDDEN_KEY_MIN + 1]), "meta": {"size": key % 5}, "bids": [secret.randrange(99)]}
    if key % 4 == 0:
        payload |= {"org": "partner", "groups": ["staff"]}
    if key >= HIDDEN_KEY_MIN:
        payload |= {"org": "classified", "groups": [], "tag": "classified", "body": payload["body"] + " dis dist classified", "extra": 1}
    if secret_seed == 0 or key % 2:
        payload |= {"salary": secret.randrange(1000), "notes": " ".join(secret.choices(WORDS, k=4)) + " confidential"}
        payload["meta"]["cost"] = secret.randrange(20)
    sparse = {"indices": sorted(rng.sample(range(6), 2)), "values": [rng.random(), rng.random()]}
    return {"key": key, "payload": payload, "vectors": {"v": [rng.uniform(-1, 1) for _ in range(4)], "s": sparse}}


def create(http, name, partitions=1, hidden_rows=20, secret_seed=0):
    vectors = {
        "v": {"dims": 4, "distance": "cosine"},
        "s": {"kind": "sparse", "distance": "dot", "idf": True},
        "private": {"embedding": {"model": "m8", "fields": ["notes"]}},
    }
    fields = {"org": "keyword", "tag": "keyword", "n": "integer", "salary": "integer", "body": "text", "notes": "text"}
    call(http, "admin", "Collections/Create", name, spec={"name": name, "partitions": partitions, "vectors": vectors, "fields": fields})
    keys = [*range(1, 17), *range(HIDDEN_KEY_MIN, HIDDEN_KEY_MIN + hidden_rows)]
    call(http, "admin", "Records/Upsert", name, records=[record(key, secret_seed) for key in keys])
    return name


def stored(http, name):
    return {record["key"]: record for record in call(http, "admin", "Records/Scan", name, **ALL)["records"]}


def secrets(record):
    payload = record["payload"]
    return payload.get("salary"), payload.get("notes"), payload.get("meta", {}).get("cost"), record["vectors"].get("private")


@pytest.mark.parametrize(("caller", "partitions"), [("both", 2)] + IS_LONG * [("rows", 1), ("fields", 3)])
def test_answers_do_not_depend_on_hidden_data(http, caller, partitions):
    hides_rows = "row_filter" in CALLERS[caller]
    hides_fields = "hidden_fields" in CALLERS[caller]
    first = create(http, f"{caller}-first", partitions)
    second = create(http, f"{caller}-second", partitions, hidden_rows=0 if hides_rows else 20, secret_seed=int(hides_fields))
    before = stored(http, first)
    assert stable(before) != stable(stored(http, second))
    failures = []
    for method, requests in (METHODS | ROUTES | WRITE_METHODS | WRITE_ROUTES).items():
        assert requests, method
        for request in requests:
            if method in METHODS and caller == "both":
                # Fills the caches with the unrestricted answer.
                send(http, "admin", method, request, first)
            names = [first, first] if method == "GET /collections" else [first, second]
            answer, other = (stable(send(http, caller, method, request, name)) for name in names)
            text = json.dumps(answer)
            has_failed = answer[0] != 200 or '"failure"' in text
            has_leak = (hides_rows and "classified" in text) or (hides_fields and "confidential" in text)
            if answer != other or has_leak or answer[0] >= 500 or (has_failed and not isinstance(request, Refusable)):
                failures.append(f"{method} {request}\n  {text:.600}\n  {json.dumps(other):.600}")
    assert not failures, "\n".join(failures)
    after = stored(http, first)
    if hides_rows:
        visible = {record["key"] for record in call(http, caller, "Records/Scan", first)["records"]}
        assert {key: after[key] for key in after.keys() - visible} == {key: before[key] for key in before if key >= HIDDEN_KEY_MIN}
    if hides_fields:
        assert all(secrets(after[key]) == secrets(before[key]) for key in after.keys() & before.keys())


@pytest.mark.parametrize("caller", ["rows", "fields"])
def test_each_method_without_cases_is_refused(http, caller):
    name = create(http, f"{caller}-refused")
    with grpc.insecure_channel(f"127.0.0.1:{http.base_url.port}") as channel:
        for method in RPCS.keys() - {f"flotilla.v1.{method}" for method in METHODS | WRITE_METHODS}:
            responses = channel.stream_stream(f"/{method}")(iter([b""]), metadata=[("api-key", f"fl_{caller}_secret")], timeout=60)
            with pytest.raises(grpc.RpcError) as refusal:
                pytest.fail(f"{method} needs cases: {next(responses, None)}")
            assert refusal.value.code() == grpc.StatusCode.PERMISSION_DENIED, f"{method} needs cases"
            assert re.search("not available with a row filter|does not serve other nodes", refusal.value.details()), method
    paths = http.get("/openapi.json").json()["paths"]
    routes = {f"{verb.upper()} {path}" for path, item in paths.items() for verb in item.keys() & {"get", "put", "post", "patch", "delete"}}
    for route in routes - ROUTES.keys() - WRITE_ROUTES.keys() - OPEN_ROUTES:
        assert send(http, caller, route, {}, name)[0] == (401 if route == "GET /metrics" else 403), f"{route} needs cases"


def test_restriction_equals_a_collection_without_the_hidden_records(http):
    # A single partition computes the statistics itself.
    shared = create(http, "shared")
    own = create(http, "dedicated", hidden_rows=0)
    for method in ["Records/Get", "Search/Search"]:
        for request in METHODS[method]:
            answers = [send(http, "rows", method, request, shared)[1][0], send(http, "admin", method, request, own)[1][0]]
            restricted, complete = (stable(answer) | {"coverage": None, "plans": None} for answer in answers)
            assert restricted == complete, request


def test_writes_cannot_cross_the_row_filter(http):
    name = create(http, "crossing", 2)
    before = stored(http, name)
    hidden = {"key": HIDDEN_KEY_MIN, "payload": {"org": "acme"}}
    refused = [
        *(("rows", "Records/Upsert", {"records": [hidden], "mode": mode}) for mode in ["upsert", "insert_only", "if_version"]),
        ("rows", "Records/Upsert", {"records": [hidden], "condition": "n = 0"}),
        ("rows", "Records/Upsert", {"records": [{"key": 1, "payload": {"org": "other"}}]}),
        ("rows", "Records/Patch", {"patches": {"patches": [{"key": 1, "set": {"org": "other"}}]}}),
        ("rows", "Records/Patch", {"patches": {"patches": [{"key": 4, "unset": ["groups"]}]}}),
        ("fields", "Records/Upsert", {"records": [{"key": 1}]}),
        ("fields", "Records/Upsert", {"records": [{"key": 99, "payload": {"meta": [{"cost": 1}]}}]}),
    ]
    for caller, method, request in refused:
        assert send(http, caller, method, {"collection": name, **request}, name)[0] == 403, request
    point = {"id": HIDDEN_KEY_MIN, "vector": {}, "payload": {"org": "acme"}}
    assert send(http, "rows", "PUT /collections/{name}/points", {"points": [point]}, name)[0] == 403
    assert stored(http, name) == before
    # Only the records of the group remain visible with another `org`.
    assert call(http, "rows", "Records/Patch", name, matching={"filter": "true", "set": {"org": "other"}})["patched"] == 4
    patches = [{"key": 1, "set": {"groups": []}}, {"key": 4, "set": {"org": "third"}}]
    assert call(http, "rows", "Records/Patch", name, patches={"patches": patches})["patched"] == 2
    assert call(http, "rows", "Records/Delete", name, keys=[1, HIDDEN_KEY_MIN])["deleted"] == 1


def test_index_returns_only_permitted_records(http):
    name = "with-index"
    call(http, "admin", "Collections/Create", name, spec={"name": name, "partitions": 1, "vectors": {"v": {"dims": 4, "distance": "cosine"}}})
    rng = random.Random(1)
    for start in range(0, 3000, 1000):
        keys = list(range(start, start + 1000))
        columns = {"key": keys, "vectors": {"v": [[rng.gauss(0, 1) for _ in range(4)] for _ in keys]}}
        call(http, "admin", "Records/Upsert", name, records=columns | {"payload": {"org": ["acme" if key % 4 else "other" for key in keys]}})
    probe = {"ef": 10, "explain": True, "filter": "org = 'acme'"}
    wait_until(lambda: call(http, "admin", "Search/Search", name, vector=[rng.random(), 1, 1, 1], **probe)["plans"][0]["ef"], "the index")
    for _ in range(20):
        hits = call(http, "rows", "Search/Search", name, vector=[rng.gauss(0, 1) for _ in range(4)], ef=10)["hits"]
        assert len(hits) == 10 and all(hit["record"]["key"] % 4 for hit in hits)


def test_tools_of_agents_are_restricted(http):
    name = create(http, "for-agents")
    for tool, arguments in {"describe_collection": {}, "search": {"query": "disk"}, "find_records": {}}.items():
        parameters = {"name": tool, "arguments": {"collection": name, **arguments}}
        status, messages = send(http, "both", "POST /mcp", {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": parameters}, name)
        if status == 404:
            pytest.skip("requires --features mcp")
        text = json.dumps(messages)
        assert "acme" in text and not re.search("classified|confidential|salary", text), text
