"""Runs each case of `cases.yaml` with each client, through proxies in front of a real server."""

import runpy
import socket
import subprocess
import uuid
from contextlib import ExitStack, closing
from itertools import cycle, pairwise

import pytest

from cases import CASES, SUCCESSFUL_STEPS, create_collection, matches, run_step
from proxies import REQUEST_TYPES, GrpcProxy, HttpProxy, Script
from runner import CLIENTS
from servers import BINARY, ROOT, single_server, wait_until
from suite import free_port

GRANTS = {
    "operator": ["--grant=admin"],
    "tenant": ["--grant=admin", "--tenant=shop"],
    "reader": ["--grant=read", "--tenant=shop"],
}


@pytest.fixture(scope="module")
def keys_file(tmp_path_factory):
    return tmp_path_factory.mktemp("keys") / "keys.json"


@pytest.fixture(scope="module")
def api_keys(keys_file):
    keys = {"none": None, "wrong": "wrong"}
    for name, grant in GRANTS.items():
        command = [BINARY, "keys", "create", f"--file={keys_file}", f"--name={name}", *grant]
        keys[name] = subprocess.check_output(command, env={}, text=True).strip()
    return keys


@pytest.fixture(scope="module")
def endpoint():
    with runpy.run_path(ROOT / "tests/clients/model_endpoint.py")["ModelEndpoint"]() as started:
        yield started


@pytest.fixture(scope="module")
def server(keys_file, api_keys, endpoint, tmp_path_factory):
    settings = {
        **endpoint.environment("words64", "ranker"),
        "FLOTILLA_BACKUP_TO": str(tmp_path_factory.mktemp("backups")),
        "FLOTILLA_BACKUP_INTERVAL_SECONDS": "0",
        "FLOTILLA_SECURITY_API_KEYS_FILE": str(keys_file),
        "FLOTILLA_STORAGE_SYNC": "false",
        "FLOTILLA_HUB_ENABLED": "true",
        "FLOTILLA_HUB_TENANT_LIMITS_DEFAULT_MAX_COLLECTIONS": "1",
        "FLOTILLA_HUB_TENANT_LIMITS_DEFAULT_MAX_VECTORS_PER_COLLECTION": "1",
        "FLOTILLA_HUB_TENANT_LIMITS_DEFAULT_MAX_REQUESTS_PER_MINUTE": "1000000",
    }
    with single_server(settings, api_keys["operator"]) as started:
        yield started


@pytest.fixture
def variables(server):
    """The initial variables of a case, on a server with only the initial collection."""
    for collection in server.call("collections/list")["collections"]:
        server.call("collections/delete", {"name": collection["spec"]["name"]})
    create_collection(server, "vms")
    return {"$vms": "vms", "$uuid": str(uuid.uuid4())}


def test_each_rpc_has_a_successful_case():
    assert {step["call"] for step in SUCCESSFUL_STEPS} == set(REQUEST_TYPES)


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize(("group", "name"), [(group, name) for group in CASES for name in CASES[group]])
def test_case(group, name, client, runners, server, api_keys, variables):
    runner = runners[client]
    script = Script()
    proxy_type = GrpcProxy if client == "rust" else HttpProxy
    with ExitStack() as stack:
        urls = {host: stack.enter_context(closing(proxy_type(host, script, server))).url for host in "ab"}
        urls["dead"] = f"http://127.0.0.1:{free_port()}"
        frozen = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        urls["frozen"] = f"http://127.0.0.1:{frozen.getsockname()[1]}"
        runner.connect(**resolve_options({}, urls, api_keys))
        for step in CASES[group][name]:
            if "connect" in step:
                runner.connect(**resolve_options(step["connect"], urls, api_keys))
                continue
            if "job" in step:
                wait_until(lambda: newest_job(server)["state"] != "running", "the job ends")
                assert matches(step["job"], newest_job(server), variables), newest_job(server)
                continue
            script.begin(cycle([step["always"]]) if "always" in step else step.get("faults", []))
            run_step(runner, step, variables)
            check_attempts(step, script.attempts)


def newest_job(server):
    return server.call("backups/jobs")["jobs"][0]


def resolve_options(options, urls, api_keys):
    """Replaces the names of hosts and keys with their values."""
    return options | {
        "master": [urls[host] for host in options.get("master", ["a"])],
        "replicas": [urls[host] for host in options.get("replicas", [])],
        "api_key": api_keys[options.get("api_key", "operator")],
    }


def check_attempts(step, attempts):
    # A typed method can use further RPCs, for example to read the schema.
    attempts = [attempt for attempt in attempts if attempt.method == step["call"]]
    if "attempts_max" in step:
        assert len(attempts) <= step["attempts_max"]
    else:
        assert [attempt.host for attempt in attempts] == step.get("attempts", ["a"]), step
    for (earlier, later), fault in zip(pairwise(attempts), step.get("faults", []), strict=False):
        assert later.request == earlier.request, "a retry must repeat the request, including its id"
        # A busy machine only lengthens the pause. Timers of Node.js can fire slightly early.
        assert (later.started_s - earlier.started_s) * 1000 >= 0.9 * fault.get("retry_after_ms", 0)
    if "reads" in step:
        read = attempts[-1].request.get("read", {})
        preference = read.get("preference", "unspecified").removeprefix("READ_PREFERENCE_").lower()
        assert {"preference": preference, "tokens": len(read.get("tokens", []))} == step["reads"]
