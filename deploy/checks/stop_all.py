"""Checks the upgrade that stops all pods with data. The chart decides by the objects in the cluster, so Helm
renders it against a stub of the API server. `kubernetes.rolling_upgrades` checks the effect."""

import copy
import json
import re
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import yaml
from tools import ROOT, rendered, template

Object = dict[str, Any]

LABEL = "flotilla/protocol"
WITH_REPLICAS = "replica.enabled=true"
# The path, the API version and the resource of each kind that the chart looks up.
RESOURCES = {
    "Pod": ("/api/v1", "v1", "pods"),
    "PersistentVolumeClaim": ("/api/v1", "v1", "persistentvolumeclaims"),
    "Secret": ("/api/v1", "v1", "secrets"),
    "StatefulSet": ("/apis/apps/v1", "apps/v1", "statefulsets"),
}


def responses(objects: list[Object]) -> dict[str, Object]:
    """Returns the bodies of an API server with these objects, by path."""
    bodies: dict[str, Object] = {}
    for kind, (prefix, version, resource) in RESOURCES.items():
        discovery = bodies.setdefault(prefix, {"groupVersion": version, "resources": []})
        discovery["resources"].append({"name": resource, "kind": kind, "namespaced": True})
        items: list[Object] = [one | {"apiVersion": version} for one in objects if one["kind"] == kind]
        path = f"{prefix}/namespaces/prod/{resource}"
        bodies[path] = {"apiVersion": version, "kind": f"{kind}List", "items": items}
        bodies |= {f"{path}/{one['metadata']['name']}": one for one in items}
    return bodies


def upgrade(helm: Path, live: list[Object], values: str = WITH_REPLICAS) -> list[Object]:
    """Returns the objects of an upgrade in a cluster that contains `live`."""
    return [one for one in yaml.safe_load_all(upgrade_manifests(helm, live, values)) if one]


def upgrade_manifests(helm: Path, live: list[Object], values: str = WITH_REPLICAS) -> str:
    bodies = responses(live)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = bodies.get(self.path.partition("?")[0])
            self.send_response(200 if body else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(body).encode() if body else b"")

        def log_message(self, format: str, *args: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, tempfile.NamedTemporaryFile("w") as file:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        config = {
            "clusters": [{"name": "stub", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
            "contexts": [{"name": "stub", "context": {"cluster": "stub"}}],
            "current-context": "stub",
        }
        yaml.safe_dump(config, file)
        try:
            flags = ("--is-upgrade", "--dry-run=server", f"--kubeconfig={file.name}", f"--set={values}")
            return template(helm, *flags)
        finally:
            server.shutdown()


def of_kind(objects: list[Object], kind: str) -> list[Object]:
    return [one for one in objects if one["kind"] == kind]


def installed(helm: Path, has_label: bool) -> list[Object]:
    """Returns the two StatefulSets and their pods, after the operator has scaled to 5 shard nodes."""
    live = []
    for one in of_kind(rendered(helm, f"--set={WITH_REPLICAS}"), "StatefulSet"):
        one["spec"].setdefault("replicas", 5)
        pod_template = one["spec"]["template"]
        if not has_label:
            del pod_template["metadata"]["labels"][LABEL]
        live.append(one)
        for ordinal in range(one["spec"]["replicas"]):
            pod = copy.deepcopy(pod_template) | {"kind": "Pod"}
            pod["metadata"]["name"] = f"{one['metadata']['name']}-{ordinal}"
            live.append(pod)
    return live


def commands(objects: list[Object]) -> list[list[str]]:
    """Returns the flags in the containers of each job, in the order in which Helm runs the jobs."""
    jobs = of_kind(objects, "Job")
    jobs.sort(key=lambda job: int(job["metadata"]["annotations"]["helm.sh/hook-weight"]))
    pods = (job["spec"]["template"]["spec"] for job in jobs)
    return [[" ".join(container["args"][1:]) for container in pod["containers"]] for pod in pods]


def deletions(**flags: str) -> list[list[str]]:
    """Returns the commands that check the image, and those that then delete these sets."""
    lines = [f"--stateful-set=flotilla-{component} {flag}" for component, flag in sorted(flags.items())]
    return [[f"{line} --help" for line in lines], lines]


def shard_replicas(objects: list[Object]) -> int | None:
    (shard,) = (one for one in of_kind(objects, "StatefulSet") if one["metadata"]["name"] == "flotilla-shard")
    return shard["spec"].get("replicas")


def check(helm: Path) -> str:
    old = installed(helm, has_label=False)
    new = installed(helm, has_label=True)
    stop_all = deletions(shard="--stop-pods", replica="--stop-pods")
    larger = "shard.storage.size=200Gi"

    objects = upgrade(helm, old)
    assert commands(objects) == stop_all, commands(objects)
    jobs = [job["metadata"] for job in of_kind(objects, "Job")]
    kept = [job["name"] for job in jobs if "failed" not in job["annotations"]["helm.sh/hook-delete-policy"]]
    assert kept == ["flotilla-recreate-check"], "a job that deletes sets outlives a failed upgrade"
    assert shard_replicas(objects) == 5, "the new set must keep the number of shard nodes"
    assert commands(upgrade(helm, old, f"replica.enabled=false,{larger}")) == stop_all
    assert commands(upgrade(helm, of_kind(old, "Pod") + of_kind(new, "StatefulSet"))) == stop_all

    objects = upgrade(helm, old, "operator.enabled=false,shard.replicas=5,shard.nodeSelector.pool=data")
    assert commands(objects) == stop_all, "an upgrade without the operator"
    for job in of_kind(objects, "Job"):
        assert job["spec"]["template"]["spec"]["nodeSelector"] == {"pool": "data"}
    try:
        error = upgrade(helm, old, "operator.enabled=false,shard.replicas=4")
    except AssertionError as refusal:
        error = str(refusal)
    assert "cannot lower their number from 5 to 4" in error, "a scale-in during the stop is accepted"

    # Helm has ended after the hook, so only the volumes remain.
    claim = {"kind": "PersistentVolumeClaim", "spec": {"volumeName": "volume"}}
    objects = upgrade(helm, [claim | {"metadata": {"name": f"data-flotilla-shard-{i}"}} for i in range(5)])
    assert not commands(objects) and shard_replicas(objects) == 5

    assert not commands(upgrade(helm, new, f"{WITH_REPLICAS},image.tag=9.0.0,config.cluster.partitions=7"))
    assert commands(upgrade(helm, new, larger)) == deletions(shard="--orphan-pods")

    sources = "".join(file.read_text() for file in (ROOT / "proto").rglob("*.proto"))
    versions = set(re.findall(r"^package flotilla\.(?:peer|shard)\.v(\d+);", sources, re.MULTILINE))
    assert versions == {pod["metadata"]["labels"][LABEL] for pod in of_kind(new, "Pod")}, versions
    return "only pods with another protocol stop, after a check of the image; their number stays"
