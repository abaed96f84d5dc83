"""Installations: one that works, those that fail at first, and `helm test`."""

import json
import sys

from kubernetes.load import steady_load
from kubernetes.release import COLLECTION, SHARDS, is_ready, until
from kubernetes.upgrades import refused_downgrade


def lifecycle(release):
    """Installs, tests, scales out, scales in and upgrades, with the commands of the documentation."""
    release.install()
    release.documented("helm test flotilla")
    assert "credentials are required" in release.rejected("FLOTILLA_API_KEY= flotilla collections list")
    release.fill(2000)
    with steady_load(release) as load:
        release.documented("helm upgrade flotilla ./helm --reset-then-reuse-values --set shard.replicas=4 --wait")
        release.settle(4)
        release.documented("helm upgrade flotilla ./helm --reset-then-reuse-values --set shard.replicas=3 --wait")
        release.settle(3)
        until(60, "the claim of shard 3 is deleted", lambda: len(release.claims()) == 3)
        release.upgrade_image(f"{release.tag}-next")
    refused_downgrade(release, f"--set image.tag={release.tag}")
    assert "ScalingIn" in release.documented("kubectl events --for statefulset/flotilla-shard")
    note = release.ctl("status")["operator_note"]
    assert note and "operator" in release.documented("flotilla ctl status").lower(), "ctl status lacks the note of the operator"
    return f"installed, tested, scaled from 3 to 4 to 3 nodes, upgraded; {load}"


def pending_nodes(release):
    """Two of five pods get no volume. Lowering the number to three repairs the installation."""
    release.prepare({"shard": {"replicas": 5}}, volumes=3)
    for ordinal in range(3):
        owner = {"spec": {"claimRef": {"namespace": release.namespace, "name": f"data-{SHARDS}-{ordinal}"}}}
        release.run(f"kubectl patch pv {release.namespace}-{ordinal} -p '{json.dumps(owner)}'")
    release.run("helm install flotilla ./helm -f my-values.yaml")
    until(120, "3 pods run and 2 are pending",
          lambda: [pod["status"]["phase"] for pod in release.pods().values()] == ["Running"] * 3 + ["Pending"] * 2)
    release.documented("helm upgrade flotilla ./helm --reset-then-reuse-values --set shard.replicas=3 --wait")
    release.connect()
    release.settle(3)
    release.run("helm test flotilla")
    return "an installation with 2 of 5 pods pending works after one upgrade to 3"


def wrong_storage_class(release):
    release.prepare({"shard": {"storage": {"className": "unknown"}}})
    release.run("helm install flotilla ./helm -f my-values.yaml")
    until(120, "3 claims are pending", lambda: [claim["status"]["phase"] for claim in release.claims().values()] == ["Pending"] * 3)
    release.variables["CLASS"] = release.namespace
    release.documented('helm upgrade flotilla ./helm --reset-then-reuse-values --set shard.storage.className="$CLASS" --wait')
    release.connect()
    release.settle(3)
    release.run("helm test flotilla")
    return "an installation with an unknown storage class works after one upgrade"


def qdrant_status(release):
    script = "import sys, urllib.request; print(urllib.request.urlopen(urllib.request.Request(sys.argv[1], headers={'api-key': sys.argv[2]})).read().decode())"
    return json.loads(release.kubernetes.run(sys.executable, "-c", script, f"{release.url}/collections/{COLLECTION}", release.key("admin")))["result"]["status"]


def crash_loop(release):
    """`helm test`, new collections and the Qdrant API report a shard node that does not start."""
    release.install({"test": {"waitSeconds": 10}})
    release.fill(100)
    until(60, "the Qdrant API reports green", lambda: qdrant_status(release) == "green")
    data = release.volume(1) / "data"
    mode = data.stat().st_mode
    data.chmod(0)
    release.signal(release.pods()[f"{SHARDS}-1"], "KILL")
    until(120, "shard 1 crash-loops", lambda: release.pods()[f"{SHARDS}-1"]["status"]["containerStatuses"][0]["restartCount"] >= 2)

    release.rejected("helm test flotilla")
    reason = release.documented("kubectl logs flotilla-test").strip()
    assert "not fully replicated" in reason, reason
    status = qdrant_status(release)
    assert status != "green", "the Qdrant API reports green with a dead node"
    warning = release.run("flotilla collections create late 2>&1")
    assert "warning" in warning, f"a new collection gets fewer replicas without a warning: {warning}"

    data.chmod(mode)
    until(180, "shard 1 is ready", lambda: is_ready(release.pods()[f"{SHARDS}-1"]))
    release.settle(3)
    release.run("helm test flotilla")
    return f"helm test fails ({reason}), the Qdrant API reports {status}, a new collection has a warning; the test passes after the repair"
