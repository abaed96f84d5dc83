"""Checks the keys that the chart generates, and that Prometheus verifies the certificates of the pods."""

import base64
import json
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import stop_all
import yaml
from cluster import ends_with_us
from report import Report
from tools import CHART, binary, helms, newest_helm, quiet, rendered, template

Object = dict[str, Any]

API_KEYS = "FLOTILLA_SECURITY_API_KEYS_FILE"
CLUSTER_KEY = "FLOTILLA_SECURITY_CLUSTER_KEY_FILE"


def secret(manifests: str) -> Object:
    (found,) = (one for one in yaml.safe_load_all(manifests) if one and one["kind"] == "Secret")
    return found


def key_variables(values: str) -> dict[str, set[str]]:
    """Returns the variables with generated keys of each server. Checks that it mounts exactly their files."""
    found = {}
    for one in rendered(newest_helm(), f"--set={values}"):
        if one["kind"] not in ("Deployment", "StatefulSet"):
            continue
        pod = one["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        names = (API_KEYS, CLUSTER_KEY)
        files = {env["name"]: env["value"] for env in container["env"] if env["name"] in names}
        folders = [mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] == "keys"]
        volumes = [volume["secret"] for volume in pod["volumes"] if volume["name"] == "keys"]
        paths = [item["path"] for volume in volumes for item in volume["items"]]
        assert {f"{folder}/{path}" for folder in folders for path in paths} == set(files.values()), pod
        found[one["metadata"]["name"]] = set(files)
    return found


def check_pods() -> str:
    for values, count, expected in [
        ("replica.enabled=true,builder.enabled=true", 5, {API_KEYS, CLUSTER_KEY}),
        ("tier=embedded", 1, {API_KEYS}),
        ("config.security.audit_file=/a,config.security.jwt.audience=a", 3, {API_KEYS, CLUSTER_KEY}),
        ("config.security.api_keys_file=/k", 3, {CLUSTER_KEY}),
        ("config.security.cluster_key_file=/k", 3, {API_KEYS}),
        ("security.generateKeys=false", 3, set()),
    ]:
        found = key_variables(values)
        assert list(found.values()) == [expected] * count, f"{values}: {found}"
    return "each server requires the generated keys, unless it has its own"


def check_server() -> str:
    """Starts a server with the rendered files."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for file, text in secret(template(newest_helm()))["data"].items():
            (folder / file).write_bytes(base64.b64decode(text))
        command = [binary(), "up", f"--data={folder}/data", "--port=0"]
        env = {API_KEYS: f"{folder}/keys.json", "RUST_LOG": "error"}
        output = subprocess.PIPE
        server = subprocess.Popen(command, env=env, stdout=output, text=True, preexec_fn=ends_with_us)
        with server:
            try:
                assert server.stdout
                url = server.stdout.readline().split()[3].rstrip(",")
                create = (str(binary()), "collections", "create", "docs", f"--to={url}")
                assert "credentials are required" in quiet(*create)[1]
                assert "requires the right" in quiet(*create, f"--api-key-file={folder}/monitor.key")[1]
                code, said = quiet(*create, f"--api-key-file={folder}/admin.key")
                assert code == 0, said
            finally:
                server.kill()
    return "the server accepts the keys with their roles"


def check_upgrade() -> str:
    helm = helms()[0][1]
    first = secret(template(helm))
    assert first["immutable"] and first["data"] != secret(template(helm, "--set=tier=cluster"))["data"]
    assert secret(stop_all.upgrade_manifests(helm, [first]))["data"] == first["data"]
    return "each installation has its own keys, and an upgrade keeps them"


def endpoints(values: str) -> dict[str, Object]:
    flags = ("-f", str(CHART / values), "--set=monitoring.serviceMonitor.enabled=true")
    if values.startswith("ci/"):
        flags += ("--set=monitoring.serviceMonitor.tokenSecret.name=own",)
    (monitor,) = (one for one in rendered(newest_helm(), *flags) if one["kind"] == "ServiceMonitor")
    assert "insecureSkipVerify" not in json.dumps(monitor), values
    return {endpoint["port"]: endpoint for endpoint in monitor["spec"]["endpoints"]}


def check_monitor() -> str:
    for endpoint in endpoints("tiers/cluster.yaml").values():
        assert endpoint["authorization"]["credentials"] == {"name": "flotilla-keys", "key": "monitor.key"}
    api = {"serverName": "flotilla.prod.svc"}
    node = {"serverName": "flotilla-shard-0.flotilla-shard.prod.svc.cluster.local"}

    def authority(name: str, key: str = "ca.crt") -> Object:
        return {"ca": {"secret": {"name": name, "key": key}}}

    for values, expected in {
        "ci/cert-manager-values.yaml": [
            api | authority("flotilla-api-tls"),
            node | authority("flotilla-node-tls"),
        ],
        "ci/secure-values.yaml": [api, node | authority("flotilla-members", "peer-ca.crt")],
    }.items():
        found = [endpoint["tlsConfig"] for endpoint in endpoints(values).values()]
        assert found == expected, found
    return "Prometheus sends the generated key, and verifies the name and the authority of each certificate"


def run(report: Report) -> None:
    report.check("chart, keys: pods", check_pods)
    report.check("chart, keys: server", check_server)
    report.check("chart, keys: upgrade", check_upgrade)
    report.check("chart, keys: ServiceMonitor", check_monitor)
