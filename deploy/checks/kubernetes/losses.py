"""Volumes, nodes and zones that are lost for good."""

import shutil
import time

from kubernetes.load import WRITE_MS_MAX, steady_load
from kubernetes.release import SHARDS, is_ready, until

VECTORS = 100_000
REPAIR_SECONDS_MAX = 120
ZONE_LABEL = "topology.kubernetes.io/zone"


def repair_seconds(release, ordinal, lose):
    """Returns the time from `lose` until a new member with this ordinal has all replicas of the former one."""
    former = release.member(ordinal)
    started = time.monotonic()
    lose()

    def is_repaired():
        member = release.member(ordinal)
        assert member["node"] != former["node"], "the node is not replaced"
        assert member["replicas"] == former["replicas"] and member["replicas_behind"] == 0, member
        return release.run("flotilla ctl health --nodes 3") and is_ready(release.pods()[f"{SHARDS}-{ordinal}"])

    until(3 * REPAIR_SECONDS_MAX, f"shard {ordinal} is repaired", is_repaired)
    return time.monotonic() - started


def lost_volume(release):
    """Shard 0, which may create a cluster, crashes and loses its files. Then a user replaces the volume of shard 1."""
    def crash_and_erase():
        pod = release.pods()[f"{SHARDS}-0"]
        data = release.volume(0) / "data"
        release.signal(pod, "STOP")
        shutil.rmtree(data)
        release.signal(pod, "KILL")

    def replace_claim():
        release.documented("kubectl delete pvc data-flotilla-shard-1 --wait=false")
        release.documented("kubectl delete pod flotilla-shard-1")

    release.install()
    release.fill(VECTORS)
    release.settle(3)
    with steady_load(release, WRITE_MS_MAX) as load:
        erased = repair_seconds(release, 0, crash_and_erase)
        release.settle(3)
        replaced = repair_seconds(release, 1, replace_claim)
        release.documented("flotilla ctl health --nodes 3 --wait 600")
        release.settle(3)
    note = f"{VECTORS} vectors repaired {erased:.0f} s after a crash with the loss of all files, {replaced:.0f} s after the deletion of a claim; {load}"
    assert max(erased, replaced) <= REPAIR_SECONDS_MAX, f"the limit is {REPAIR_SECONDS_MAX} s: {note}"
    return note


def lost_node_and_zone(release):
    """Six nodes in three zones lose one host, and later a whole zone. The cluster rebuilds the replicas on the remaining nodes."""
    def start_in_zones(ordinals):
        """Labels pending pods as Kubernetes 1.35 does, and lets them start. Later pods stay pending."""
        def label(ordinal):
            assert "nodeName" not in release.pods()[f"{SHARDS}-{ordinal}"]["spec"], "the former pod still exists"
            return release.run(f"kubectl label --overwrite pod {SHARDS}-{ordinal} {ZONE_LABEL}={'abc'[ordinal % 3]}")

        for ordinal in ordinals:
            until(120, f"shard {ordinal} is pending", lambda: label(ordinal))
        release.run(f"kubectl label node node {release.namespace}=open")
        try:
            until(180, "the pods run", lambda: all(pod["status"]["phase"] == "Running" for pod in release.pods().values()))
        finally:
            release.run(f"kubectl label node node {release.namespace}-")

    def lose(ordinals):
        """Kills the nodes, and waits until all their replicas are rebuilt. Returns the time."""
        started = time.monotonic()
        lost = {release.member(ordinal)["node"] for ordinal in ordinals}
        pods = [release.pods()[f"{SHARDS}-{ordinal}"] for ordinal in ordinals]
        for pod in pods:
            release.signal(pod, "STOP")
        release.run(f"kubectl delete pod {' '.join(pod['metadata']['name'] for pod in pods)} --force --grace-period 0")
        until(400, "the replicas are rebuilt", lambda: not any(node["replicas"] for node in release.members() if node["node"] in lost))
        assert sum(node["replicas"] for node in release.members()) == 18
        return time.monotonic() - started

    def replace(ordinals):
        for ordinal in ordinals:
            release.variables["POD"] = f"{SHARDS}-{ordinal}"
            release.documented('kubectl delete pvc "data-$POD" --wait=false')
            release.documented('kubectl delete pod "$POD" --force')
        start_in_zones(ordinals)
        release.documented("flotilla ctl health --nodes 6 --wait 600")
        release.settle(6)

    heal_after_seconds = 30
    release.prepare({"config": {"cluster": {"heal_after_seconds": heal_after_seconds}},
                     "shard": {"replicas": 6, "nodeSelector": {release.namespace: "open"}}})
    release.run("helm install flotilla ./helm -f my-values.yaml")
    start_in_zones(range(6))
    release.connect()
    release.settle(6)
    assert [release.member(ordinal)["zone"] for ordinal in range(6)] == list("abcabc")
    release.fill(20_000)
    with steady_load(release) as load:
        node_seconds = lose([1])
        release.documented("flotilla ctl nodes")
        replace([1])
        zone_seconds = lose([2, 5])
        replace([2, 5])
    return (f"with cluster.heal_after_seconds {heal_after_seconds}, the replicas of a node are rebuilt after {node_seconds:.0f} s, "
            f"those of a zone after {zone_seconds:.0f} s; new nodes receive data; {load}")
