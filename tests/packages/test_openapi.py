"""Lets schemathesis derive valid and invalid requests from `/v1/openapi.json`, and check the responses."""

import json
from contextlib import nullcontext, suppress

import hypothesis
import pytest
import schemathesis
from hypothesis import strategies
from hypothesis.configuration import set_hypothesis_home_dir
from schemathesis.checks import not_a_server_error
from schemathesis.core.errors import InvalidSchema
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from cases import SUCCESSFUL_STEPS, create_collection, substitute
from proxies import REQUEST_TYPES
from servers import ROOT, TIMEOUT_S, single_server
from suite import IS_LONG

CHECKS = [not_a_server_error, status_code_conformance, content_type_conformance, response_schema_conformance]
JSON_LINES = "application/x-ndjson"
ARROW = "application/vnd.apache.arrow.stream"
COLLECTION = "vms"
# schemathesis reads each response to its end, and this stream has none.
ENDLESS = {"cluster/watch"}
# The effects of these methods outlast the collections: they can drain the node, or store keys, syncs and staged restores.
NEED_OWN_SERVER = {
    *(f"cluster/{name}" for name in ["apply", "control", "scale", "operate", "create_key", "update_sync"]),
    *(f"backups/{name}" for name in ["cut", "stage", "commit"]),
}
SETTINGS = {"FLOTILLA_STORAGE_SYNC": "false"}

set_hypothesis_home_dir(ROOT / "target/tools/cache/hypothesis")


@schemathesis.serializer(JSON_LINES, ARROW)
def stream_of_one_message(_context, message):
    return message if isinstance(message, bytes) else json.dumps(message).encode() + b"\n"


@schemathesis.deserializer(JSON_LINES)
def first_message(_context, response):
    return json.loads(response.content.splitlines()[0])


@pytest.fixture(scope="module")
def server():
    with single_server(SETTINGS) as started:
        yield started


@pytest.fixture(scope="module")
def schema(server):
    return schemathesis.openapi.from_url(f"{server.url}/v1/openapi.json")


@pytest.fixture
def target(server, method):
    """A server with only the initial collection."""
    with single_server(SETTINGS) if method in NEED_OWN_SERVER else nullcontext(server) as target:
        for collection in target.call("collections/list")["collections"]:
            target.call("collections/delete", {"name": collection["spec"]["name"]})
        create_collection(target, COLLECTION)
        yield target


def working_requests(method):
    """Returns the requests of the shared cases that need no result of an earlier step."""
    requests = []
    for step in SUCCESSFUL_STEPS:
        if step["call"] == method:
            with suppress(KeyError):
                request = substitute(step.get("with", {}), {"$vms": COLLECTION})
                requests.append(request[0] if isinstance(request, list) else request)
    return requests or [{}]


@strategies.composite
def invalid_cases(draw, operation):
    try:
        return draw(operation.as_strategy(schemathesis.GenerationMode.NEGATIVE))
    except InvalidSchema:
        # schemathesis mutates the schema to derive invalid requests, and some mutations allow no value at all.
        hypothesis.reject()


def test_description_is_valid_and_contains_each_rpc(schema):
    schema.validate()
    assert set(schema.raw_schema["paths"]) == {f"/v1/{method}" for method in REQUEST_TYPES}


@pytest.mark.parametrize("method", sorted(set(REQUEST_TYPES) - ENDLESS))
def test_responses_conform(method, schema, target, pytestconfig):
    operation = schema[f"/v1/{method}"]["POST"]
    requests = working_requests(method)
    media_type = next(name for name in operation.get_request_payload_content_types() if name != ARROW)

    def check(case):
        response = case.call(base_url=target.url, timeout=TIMEOUT_S)
        # A generated timeout can be too short for any call.
        is_timeout = response.status_code in (503, 504) and "timeout_ms" in case.query
        case.validate_response(
            response, checks=CHECKS, excluded_checks=[not_a_server_error] if is_timeout else []
        )

    @hypothesis.seed(pytestconfig.getoption("--seed"))
    @hypothesis.settings(
        max_examples=100 if IS_LONG else 3,
        phases=[hypothesis.Phase.generate],
        database=None,
        deadline=None,
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    @hypothesis.given(
        operation.as_strategy(schemathesis.GenerationMode.POSITIVE) | invalid_cases(operation),
        strategies.sampled_from(requests),
    )
    def check_generated(case, request):
        check(case)
        # Most generated requests fail early. One generated field in a working request reaches more code.
        if isinstance(case.body, dict):
            for name, value in case.body.items():
                check(operation.Case(body=request | {name: value}, media_type=media_type))

    for request in requests:
        check(operation.Case(body=request, media_type=media_type))
    check_generated()
