"""Runs the curl examples of `docs/src/http.md` in their order."""

import json
import re
import subprocess

import requests

from servers import ROOT, TIMEOUT_S

PAGE = (ROOT / "docs/src/http.md").read_text()


def code_blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


def test_curl_examples_store_and_find_records(server):
    script = 'curl() { command curl --silent --show-error --fail-with-body "$@"; echo; }\n'
    script += "".join(code_blocks("sh")).replace("127.0.0.1:15002", server.address)
    result = subprocess.run(
        ["bash", "-ec", script], capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr

    responses = [json.loads(line) for line in result.stdout.splitlines() if line]
    first = {"title": "Disk full", "stars": 4}
    assert [hit["record"]["payload"] for response in responses for hit in response.get("hits", [])] == [first]
    scanned = [record["payload"] for response in responses for record in response.get("records", [])]
    assert scanned == [first, {"stars": 5}, {}]
    columns = server.call("records/get", {"collection": "notes", "keys": [2, 3], "with_vectors": True})
    assert [record["vectors"]["default"] for record in columns["records"]] == [[1, 0], [0, 1]]


def test_shown_error_is_that_of_the_server(server):
    server.call("collections/create", {"spec": {"name": "errors", "vectors": {"default": {"dims": 1}}}})
    request = {"collection": "errors", "vector": [1], "limit": 0}
    response = requests.post(f"{server.url}/v1/search/search", json=request, timeout=TIMEOUT_S)
    assert response.json() in [json.loads(block) for block in code_blocks("json")]
