"""Checks that end at the API server and the controllers, because the cluster has no zones, no real disks and no metrics server."""

import collections
import json

from kubernetes.losses import ZONE_LABEL
from kubernetes.release import is_ready, throughout, until

ZONES = ["a", "b", "c"]


def add_host(release, name, zone):
    """Adds a node without a kubelet. The scheduler assigns pods to it, which never start."""
    capacity = {"cpu": "8", "memory": "16Gi", "pods": "20"}
    node = {"apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, ZONE_LABEL: zone, "check": release.namespace}},
            "spec": {"taints": [{"key": "check", "effect": "NoSchedule"}]},
            "status": {"capacity": capacity, "allocatable": capacity, "conditions": [{"type": "Ready", "status": "True"}]}}
    release.run("kubectl create -f -", input=json.dumps(node))


def zones(release):
    """The scheduler spreads the pods over zones of different sizes, and the service prefers the routers in the zone of a client."""
    hosts = {f"{release.namespace}-{number}": zone for number, zone in enumerate("aaabc")}
    placement = {"nodeSelector": {"check": release.namespace}, "tolerations": [{"operator": "Exists"}]}
    release.prepare({"shard": placement, "router": placement | {"replicas": 3}})
    try:
        for name, zone in hosts.items():
            add_host(release, name, zone)
        release.run("helm install flotilla ./helm -f my-values.yaml")
        for component in ("shard", "router"):
            pods = until(120, f"3 {component} pods have a host",
                         lambda: len(pods := [pod for pod in release.pods(component).values() if "nodeName" in pod["spec"]]) == 3 and pods)
            spread = collections.Counter(hosts[pod["spec"]["nodeName"]] for pod in pods)
            assert sorted(spread) == ZONES, f"the zones of the {component} pods are {dict(spread)}"
            container, = pods[0]["spec"]["containers"]
            zone, = (variable for variable in container["env"] if variable["name"] == "ZONE")
            assert ZONE_LABEL in zone["valueFrom"]["fieldRef"]["fieldPath"] and "--zone=$(ZONE)" in container["args"], component

        def hints():
            # Kubernetes marks the pods of a silent node as not ready, so each attempt sets the status again.
            for number, name in enumerate(release.pods("router")):
                address = f"10.245.0.{number + 1}"
                status = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": [{"type": "Ready", "status": "True"}]}
                release.run(f"kubectl patch pod {name} --subresource status -p '{json.dumps({'status': status})}'")
            slices = release.get("endpointslices -l kubernetes.io/service-name=flotilla")["items"]
            found = sorted((one["zone"], one["hints"]["forZones"][0]["name"]) for part in slices for one in part["endpoints"])
            return found == [(zone, zone) for zone in ZONES]

        until(60, "each router is the endpoint for its zone", hints)
    finally:
        release.run(f"kubectl delete nodes -l check={release.namespace}")
    return "one shard node and one router in each of 3 zones with 3, 1 and 1 hosts; the endpoints have hints for their own zones"


def volume_growth(release):
    """The operator raises the requests of the claims when they fill, and after a change of the size. No pod restarts."""
    def sizes():
        return {claim["spec"]["resources"]["requests"]["storage"] for claim in release.claims().values()}

    release.install(volume_size="8Mi")
    release.settle(3)
    before = release.pod_ids()
    release.variables["SIZE"] = "10Mi"
    release.documented('helm upgrade flotilla ./helm --reset-then-reuse-values --set shard.storage.maxSize="$SIZE" --wait')
    throughout(10, lambda: expect_equal(sizes(), {"8Mi"}))
    release.fill(60_000)
    until(180, "the full claims request the maximum", lambda: sizes() == {"10Mi"})
    reason = release.event("GrowingVolume", "full")
    release.variables["SIZE"] = "1Gi"
    release.documented('helm upgrade flotilla ./helm --reset-then-reuse-values --set shard.storage.size="$SIZE" --wait')
    until(60, "the claims request the new size", lambda: sizes() == {"1Gi"})
    release.settle(3)
    expect_equal(release.pod_ids(), before)
    return f"8Mi to shard.storage.maxSize 10Mi ({reason}), then to shard.storage.size 1Gi, without a restart"


def expect_equal(found, expected):
    assert found == expected, f"found {found}, expected {expected}"


def pod_autoscalers(release):
    """The HPAs own the numbers of routers and read replicas. A removed read replica leaves neither a claim nor a member."""
    def expect_pods(routers, replicas):
        def counts():
            ready = [sum(map(is_ready, release.pods(component).values())) for component in ("router", "replica")]
            return [*ready, len(release.claims("replica")), len(release.members("replica"))]

        until(180, f"{routers} routers and {replicas} read replicas", lambda: counts() == [routers, replicas, replicas, replicas])

    release.install({"config": {"cluster": {"heal_after_seconds": 30}}})
    release.fill(1000)
    release.documented("helm upgrade flotilla ./helm --reset-then-reuse-values --set router.autoscaling.kind=hpa --wait")
    release.documented("helm upgrade flotilla ./helm --reset-then-reuse-values --set replica.enabled=true,replica.autoscaling.enabled=true --wait")
    expect_pods(routers=3, replicas=2)
    for autoscaler in release.get("hpa")["items"]:
        conditions = {one["type"]: one for one in autoscaler["status"]["conditions"]}
        assert conditions["AbleToScale"]["status"] == "True", conditions

    release.upgrade("--set router.podAnnotations.v=two")
    expect_equal(release.get("deployment flotilla-router")["spec"]["replicas"], 3)
    release.upgrade("--set replica.autoscaling.minReplicas=1,replica.autoscaling.maxReplicas=1")
    expect_pods(routers=3, replicas=1)
    release.upgrade("--set replica.autoscaling.minReplicas=2,replica.autoscaling.maxReplicas=2")
    expect_pods(routers=3, replicas=2)
    release.run("flotilla ctl health --nodes 3 --wait 120")
    release.verify()
    return "the HPAs apply their limits, an upgrade keeps their numbers, and a scale-in removes the claim and the member of a read replica"
