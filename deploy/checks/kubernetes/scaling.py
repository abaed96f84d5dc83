"""Changes of the number of shard nodes, and the conditions that must prevent them."""

import json
import time

from kubernetes.load import WRITE_MS_MAX, steady_load
from kubernetes.prometheus import Prometheus
from kubernetes.release import SHARDS, throughout, until

DOWN_AFTER_SECONDS = 60
# Five busy nodes with this limit fit on two processors.
CPUS = 0.25
SEARCHERS = 24
CONNECTION_AGE_SECONDS = 15
# The shortest windows. Searches under such a limit are too slow for the default threshold of the latency, so only the CPU usage counts.
# The steady load alone takes 20 to 30 % of the limit, so the threshold for a scale-in is above its default.
AUTOSCALE = {"up_after_seconds": 10, "down_after_seconds": DOWN_AFTER_SECONDS, "p99_ms": 5000, "cpu_down_percent": 40}
OPERATOR = "flotilla-operator"


def enable_autoscaling(release, prometheus):
    release.variables["PROMETHEUS"] = prometheus.url
    release.documented('helm upgrade flotilla ./helm --reset-then-reuse-values --set operator.prometheus.url="$PROMETHEUS" --wait')
    release.documented("helm upgrade flotilla ./helm --reset-then-reuse-values --set shard.autoscaling.enabled=true,shard.autoscaling.minReplicas=3,shard.autoscaling.maxReplicas=5 --wait")


def autoscaling(release):
    """Searches alone take the cluster from 3 to 5 nodes, which answer more of them. Their end takes it back."""
    release.install({"config": {"autoscale": AUTOSCALE}, "shard": {"resources": {"limits": {"cpu": f"{CPUS * 1000:.0f}m"}}}})
    release.fill(100_000, partitions=1)
    prometheus = Prometheus(release)
    with prometheus.running():
        until(300, "the indexes are built", lambda: prometheus.query(f"sum(max_over_time(flotilla_cpu_usage[20s])) < {CPUS}"))
        enable_autoscaling(release, prometheus)
        # This rate keeps the nodes below the threshold for a scale-in.
        with steady_load(release, WRITE_MS_MAX, writes_per_second=4) as load:
            throughout(3 * AUTOSCALE["up_after_seconds"], lambda: expect_replicas(release, 3))
            started = time.monotonic()
            rate_of_3 = load.search_rate(SEARCHERS)
            expect_replicas(release, 3)
            release.settle(5, seconds=600)
            rate_of_5 = until(180, "the new nodes raise the rate", lambda: (rate := load.search_rate(SEARCHERS)) > 1.3 * rate_of_3 and rate)
            out_seconds = time.monotonic() - started
            started = time.monotonic()
            load.set_searchers(0)
            release.settle(3, seconds=900)
            in_seconds = time.monotonic() - started
            until(60, "the claims of the removed nodes are deleted", lambda: len(release.claims()) == 3)
    out_reason, in_reason = release.event("ScalingOut", "CPU"), release.event("Draining", "CPU")
    return f"{rate_of_3} searches per second on 3 nodes, {rate_of_5} on 5 nodes {out_seconds:.0f} s after the searches began ({out_reason}), 3 nodes {in_seconds:.0f} s after their end ({in_reason}); {load}"


def several_routers(release):
    """One client with one address spreads its calls over the routers behind the Service, also over a router that starts later."""
    release.install({"router": {"replicas": 2, "maxConnectionAgeSeconds": CONNECTION_AGE_SECONDS}})
    release.fill(2000, partitions=1)
    prometheus = Prometheus(release)

    def even_rates(routers, seconds):
        rows = prometheus.query(f"rate(flotilla_search_latency_seconds_count{{component='router'}}[{seconds}s])")
        rates = [round(float(row["value"][1])) for row in rows]
        assert len(rates) == routers and min(rates) > sum(rates) / routers / 3, f"the routers answer {rates} searches per second"
        return rates

    with prometheus.running(interval_seconds=1), steady_load(release) as load:
        load.set_searchers(64)
        # Within this time, no connection is renewed, so one connection would reach only one router.
        of_2 = until(120, "both routers answer at the same time", lambda: even_rates(2, CONNECTION_AGE_SECONDS // 3))
        release.upgrade("--set router.replicas=3 --wait")
        of_3 = until(180, "the new router answers too", lambda: even_rates(3, 2 * CONNECTION_AGE_SECONDS))
        load.set_searchers(0)
    return f"two routers answer {of_2} searches per second, and three {of_3}; {load}"


def expect_replicas(release, count):
    replicas = release.replicas()
    assert replicas == count, f"the StatefulSet has {replicas} replicas, expected {count}"


def expect_no_drain(release, count):
    expect_replicas(release, count)
    assert not release.ctl("status")["leaving"], "a node drains"


def operator_kills(release):
    """Kills the operator after each step of a scale-in. A pause, a finalizer or a policy holds back the next step until then."""
    release.install({"shard": {"replicas": 4}})
    release.fill(20_000)
    release.settle(4)

    def kill_when(step, is_done):
        until(180, step, is_done)
        pod = until(60, "the operator runs", lambda: next((pod for pod in release.pods("operator").values()
                    if pod["status"]["phase"] == "Running" and "deletionTimestamp" not in pod["metadata"]), None))
        release.signal(pod, "KILL")
        # A new pod starts without the backoff of a crashed container.
        release.run(f"kubectl delete pod {pod['metadata']['name']} --force --grace-period 0")
        steps.append(step)

    def is_released():
        return [node["replicas"] for node in release.ctl("status")["leaving"]] == [0] and release.ctl("status")["scale_in_safe"]

    steps = []
    claim = f"data-{SHARDS}-3"
    with steady_load(release) as load:
        release.run("flotilla ctl pause")
        release.run(f"""kubectl patch pod {SHARDS}-3 --type merge -p '{{"metadata": {{"finalizers": ["flotilla/check"]}}}}'""")
        with release.denying("UPDATE", "apps", ["statefulsets", "statefulsets/scale"], f"kubectl scale statefulset {SHARDS} --replicas 9"):
            release.upgrade("--set shard.replicas=3")
            kill_when("the drain has begun", lambda: release.ctl("status")["leaving"])
            release.run("flotilla ctl resume")
            kill_when("the node is released", is_released)
            expect_replicas(release, 4)
        kill_when("replicas is lowered", lambda: release.replicas() == 3)
        with release.denying("DELETE", "", ["persistentvolumeclaims"], f"kubectl delete pvc {claim}"):
            release.run(f"""kubectl patch pod {SHARDS}-3 --type merge -p '{{"metadata": {{"finalizers": null}}}}'""")
            kill_when("the pod has stopped", lambda: len(release.pods()) == 3)
            assert claim in release.claims() and len(release.members()) == 4
            release.event("Failed")
        kill_when("the claim is deleted", lambda: claim not in release.claims())
        kill_when("the member is removed", lambda: len(release.members()) == 3)
        release.settle(3)
    assert len(release.claims()) == 3
    return f"killed when {', '.join(steps)}; the scale-in ends with 3 members and 3 claims; {load}"


def bad_input(release):
    """An idle cluster with one node above its minimum keeps that node until the operator has usable input."""
    max_age_seconds = 15
    release.install({"config": {"autoscale": AUTOSCALE}, "shard": {"replicas": 4}, "operator": {"prometheus": {"maxAgeSeconds": max_age_seconds}}})
    release.fill(1000)
    release.settle(4)
    prometheus = Prometheus(release)
    messages = []

    def expect_event_without_scale_in(reason, text):
        until(120, f"ctl status contains '{text}'", lambda: text in release.ctl("status")["operator_note"])
        messages.append(f"{reason}: {release.event(reason, text)}")
        throughout(DOWN_AFTER_SECONDS + 15, lambda: expect_no_drain(release, 4))

    enable_autoscaling(release, prometheus)
    expect_event_without_scale_in("MetricsUnavailable", "is unavailable")
    with prometheus.running(dropped_pod=f"{SHARDS}-2"):
        expect_event_without_scale_in("MetricsUnavailable", f"{SHARDS}-2")
    with prometheus.running():
        until(60, "all pods are scraped", lambda: len(prometheus.query("flotilla_cpu_usage")) == 4)
    # The restarted server returns the last values for five minutes, and scrapes nothing.
    with prometheus.running(dropped_pod=".*"):
        expect_event_without_scale_in("MetricsUnavailable", f"{SHARDS}-0 from the last {max_age_seconds} s")
        assert len(prometheus.query("flotilla_cpu_usage")) == 4, "the values are missing, not stale"

    with prometheus.running():
        arguments = release.get(f"deployment {OPERATOR}")["spec"]["template"]["spec"]["containers"][0]["args"]
        patch(release, f"deployment {OPERATOR}", "/spec/template/spec/containers/0/args",
              ["--nodes-max=2" if word.startswith("--nodes-max=") else word for word in arguments])
        expect_event_without_scale_in("InvalidLimits", "minimum")

        rules = release.get(f"role {OPERATOR}")["rules"]
        patch(release, f"role {OPERATOR}", "/rules", [rule for rule in rules if "persistentvolumeclaims" not in rule["resources"]])
        patch(release, f"deployment {OPERATOR}", "/spec/template/spec/containers/0/args", arguments)
        expect_event_without_scale_in("MissingRights", "persistentvolumeclaims")

        # Shows that only the input has prevented the scale-in.
        patch(release, f"role {OPERATOR}", "/rules", rules)
        release.settle(3)
    release.verify()
    return "no scale-in until the input is valid" + "".join(f"\n        {message}" for message in messages)


def patch(release, what, path, value):
    release.run(f"kubectl patch {what} --type json --patch-file /dev/stdin", input=json.dumps([{"op": "replace", "path": path, "value": value}]))


def expect_guard(release, nodes):
    """Waits until the API server rejects one node less."""
    command = f"kubectl scale statefulset {SHARDS} --replicas {nodes - 1} --dry-run=server"
    return until(60, f"the policy requires {nodes} nodes", lambda: "ctl scale" in release.rejected(command))


def scale_in_guard(release):
    """No command stops nodes with data, also not through a new StatefulSet or a new installation."""
    release.install()
    release.fill(1000)
    expect_guard(release, 3)
    before = release.pod_ids()

    def expect_same_pods():
        assert release.pod_ids() == before, "a shard pod was stopped"

    with steady_load(release) as load:
        release.rejected(f"kubectl scale statefulset {SHARDS} --replicas 1")
        release.rejected(f"""kubectl patch statefulset {SHARDS} -p '{{"spec": {{"replicas": null}}}}'""")
        shards = release.get(f"statefulset {SHARDS}")
        release.run(f"kubectl delete statefulset {SHARDS} --cascade=orphan")
        small = {**shards, "metadata": {"name": SHARDS}, "spec": shards["spec"] | {"replicas": 1}}
        (release.folder / "small.json").write_text(json.dumps(small))
        assert "ctl scale" in release.rejected("kubectl create -f small.json")
        (release.folder / "other.json").write_text(json.dumps(small | {"metadata": {"name": "other"}}))
        release.run("kubectl create -f other.json --dry-run=server")

        release.attempt("helm upgrade flotilla ./helm --reset-then-reuse-values --set shard.replicas=1")
        throughout(30, expect_same_pods)
        release.upgrade("--set shard.replicas=3 --wait")
        release.settle(3)
        expect_guard(release, 3)

    release.documented("helm uninstall flotilla --wait")
    until(120, "the pods have stopped", lambda: not release.pods())
    release.documented("helm install flotilla ./helm -f my-values.yaml --wait")
    release.connect()
    release.settle(3)
    release.verify()
    expect_guard(release, 3)
    release.documented("helm uninstall flotilla --wait")
    release.documented("kubectl delete pvc -l app.kubernetes.io/instance=flotilla")
    assert not release.claims()
    return f"scale, patch, create and an upgrade after --cascade=orphan stop no node; a new installation has the data and the guard; {load}"


def without_operator(release):
    """The steps of a scale-in by hand."""
    release.install({"operator": {"enabled": False}, "shard": {"replicas": 4}})
    release.fill(2000)
    release.settle(4)
    expect_guard(release, 4)
    with steady_load(release) as load:
        assert "ctl scale" in release.rejected("helm upgrade flotilla ./helm --reset-then-reuse-values --set shard.replicas=3")
        release.documented("flotilla ctl scale --nodes 3 --wait")
        until(60, "the policy permits 3 nodes", lambda: release.run(f"kubectl scale statefulset {SHARDS} --replicas 3 --dry-run=server"))
        release.documented("helm upgrade flotilla ./helm --reset-then-reuse-values --set shard.replicas=3 --wait")
        release.documented("kubectl delete pvc data-flotilla-shard-3")
        release.settle(3)
    return f"the API server rejects 3 of 4 nodes until the drain has ended, and the cluster then removes the member; {load}"
