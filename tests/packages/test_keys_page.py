"""Runs the examples for keys in `docs/src/security.md`, and uses their tokens from another origin."""

import re
import subprocess

import requests

from servers import BINARY, ROOT, TIMEOUT_S, run_javascript, single_server

SECTION = (ROOT / "docs/src/security.md").read_text().split("\n### Keys of the cluster\n")[1].split("\n## ")[0]
EXAMPLES = dict(re.findall(r"^```(\w+)\n(.*?)^```", SECTION, re.M | re.S))
ORIGIN = "http://app.test"


def test_derived_tokens_read_only_their_rows_from_another_origin(tmp_path, node_project):
    def shell(script, url=""):
        script = f'export FLOTILLA_URL={url}; flotilla() {{ "{BINARY}" "$@"; }}\n{script}'
        return subprocess.check_output(["bash", "-ec", script], cwd=tmp_path, text=True, timeout=TIMEOUT_S)

    first_key = shell("flotilla keys create --file keys.json --name ops --grant admin | tee ops.key").strip()
    settings = {
        "FLOTILLA_SECURITY_API_KEYS_FILE": str(tmp_path / "keys.json"),
        "FLOTILLA_SERVER_CORS_ORIGINS": ORIGIN,
    }
    with single_server(settings, first_key) as server:
        server.call("collections/create", {"spec": {"name": "notes", "partitions": 1}})
        records = [{"key": name, "payload": {"customer": name, "cost": 1}} for name in ["acme", "beta"]]
        server.call("records/upsert", {"collection": "notes", "records": records})
        shell(EXAMPLES["sh"], server.url)
        names = {"api_key": (tmp_path / "app.key").read_text()}
        exec(EXAMPLES["python"], names)
        code = f"const apiKey = {names['api_key']!r};\n{EXAMPLES['ts']}console.log(token);"
        tokens = [names["token"], run_javascript(server, node_project, "notes", code).strip()]

        def send(method, headers, body=None):
            headers = {"origin": ORIGIN, "sec-fetch-site": "cross-site", **headers}
            url = f"{server.url}/v1/records/scan"
            response = requests.request(method, url, headers=headers, json=body, timeout=TIMEOUT_S)
            assert response.headers["access-control-allow-origin"] == ORIGIN
            return response

        def scan(token):
            body = {"collection": "notes", "with_payload": True}
            return send("POST", {"authorization": f"Bearer {token}"}, body)

        asked = {"access-control-request-method": "POST", "access-control-request-headers": "authorization"}
        preflight = send("OPTIONS", asked)
        assert preflight.ok and preflight.headers["access-control-allow-headers"] == "authorization"
        for token in tokens:
            assert [record["payload"] for record in scan(token).json()["records"]] == [{"customer": "acme"}]
        shell("flotilla keys revoke app --api-key-file ops.key", server.url)
        assert [scan(token).status_code for token in tokens] == [401, 401]
