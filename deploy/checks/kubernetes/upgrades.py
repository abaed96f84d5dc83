"""The upgrade that stops all nodes, rolling upgrades under load, and downgrades."""

import json
import re
import subprocess
import time
from pathlib import Path

from kubernetes.load import WRITE_MS_MAX, steady_load
from kubernetes.release import SHARDS, is_ready, until
from report import Skip
from tools import CHART, HOME, ROOT, helms

# The commit of .ci/previous. The first upgrade starts from its program and its chart.
PREVIOUS = re.search(r"^commit=(.{8})", (ROOT / ".ci/previous").read_text(), re.MULTILINE)[1]
UPGRADES = 10


def previous_source():
    folder = HOME / PREVIOUS
    if not folder.exists():
        archive = subprocess.run(["git", "-C", ROOT, "archive", PREVIOUS], capture_output=True)
        if archive.returncode:
            raise Skip(f"the repository does not contain the commit {PREVIOUS}: {archive.stderr.decode().strip()}")
        part = folder.with_suffix(".part")
        part.mkdir(exist_ok=True)
        subprocess.run(["tar", "-x", "-C", part], input=archive.stdout, check=True)
        part.rename(folder)
    return folder


def previous_binary():
    return Path(subprocess.check_output([ROOT / ".ci/previous"], text=True).strip())


def upgrade_from_previous(release, values, flags=""):
    """Installs the previous program with its chart, and upgrades it. All pods with data must stop before the first new one starts."""
    old = release.kubernetes.image(previous_binary())
    release.use_chart(previous_source() / "helm")
    release.install(values | {"image": {"tag": old}, "replica": {"enabled": True, "replicas": 1}})
    release.use_chart(CHART)
    release.fill(20_000)

    def uids(objects):
        return {name: one["metadata"]["uid"] for name, one in objects.items()}

    def data_pods():
        return release.pods() | release.pods("replica")

    def claims():
        return uids(release.claims() | release.claims("replica"))

    old_pods, old_claims = uids(data_pods()), claims()
    with steady_load(release):
        for tag in ("missing", old):
            error = release.rejected(f"helm upgrade flotilla ./helm --reset-then-reuse-values --set image.tag={tag} --timeout 20s")
            assert "flotilla-recreate-check" in error or "pre-upgrade" in error, error
        assert "--stop-pods" in release.documented("kubectl logs job/flotilla-recreate-check --all-containers")
        assert uids(data_pods()) == old_pods and all(map(is_ready, data_pods().values())), "a wrong image has stopped pods"

    started = time.monotonic()
    release.upgrade(f"--set image.tag={release.tag} {flags}")
    assert not set(uids(data_pods()).values()) & set(old_pods.values()), "Helm has returned before all old pods have stopped"
    until(600, "all pods run the new image", lambda: versions(release) == versions(release, "replica") == {release.tag})
    release.connect()
    release.settle(3)
    seconds = round(time.monotonic() - started)
    assert data_pods().keys() == old_pods.keys() and claims() == old_claims
    release.verify()
    assert "ctl scale" in release.rejected(f"kubectl scale statefulset {SHARDS} --replicas 1 --dry-run=server")
    assert "refusing the downgrade" in release.rejected(f"helm upgrade flotilla ./helm --reset-then-reuse-values --set image.tag={old}")
    return f"the upgrade from {PREVIOUS} stops all nodes, and takes {seconds} s"


def rolling_upgrades(release):
    """Only the first upgrade stops all nodes. Each upgrade replaces the image of all pods."""
    first = upgrade_from_previous(release, {}, "--wait --timeout 10m")
    seconds = []
    with steady_load(release, WRITE_MS_MAX) as load:
        for number in range(UPGRADES):
            started = time.monotonic()
            release.upgrade_image(f"{release.tag}-{number}")
            seconds.append(round(time.monotonic() - started))
            print(f"        {time.strftime('%H:%M:%S', time.gmtime())} upgrade {number + 1} took {seconds[-1]} s", flush=True)
    return f"{first}; then {UPGRADES} upgrades in a row, in {min(seconds)} to {max(seconds)} s each; {load}"


def upgrade_without_operator(release):
    return upgrade_from_previous(release, {"operator": {"enabled": False}})


def rollout_with_dead_node(release):
    """A rollout restarts no pod while another one is down, and continues when that one returns."""
    release.install()
    release.fill(2000)
    with steady_load(release) as load:
        volume = release.volume(0)
        detached = volume.rename(volume.with_name("detached"))
        release.run(f"kubectl delete pod {SHARDS}-0")
        before = release.pod_ids()
        release.rejected("helm upgrade flotilla ./helm --reset-then-reuse-values --set-string shard.podAnnotations.v=2 --wait --timeout 60s")
        reason = release.event("RolloutWaiting", "shard 0")
        after = release.pod_ids()
        for name in (f"{SHARDS}-1", f"{SHARDS}-2"):
            assert after[name] == before[name], f"{name} was restarted while shard 0 was down"
        detached.rename(volume)
        until(200, "shard 0 is ready", lambda: is_ready(release.pods()[f"{SHARDS}-0"]))
        release.settle(3)
        assert all(pod["metadata"]["annotations"]["v"] == "2" for pod in release.pods().values())
    return f"Helm reports a failure, no other pod restarts ({reason}), and the rollout ends after the node's return; {load}"


def versions(release, component="shard"):
    """Returns the tags of the pods, with None for a pod that is not ready."""
    return {pod["spec"]["containers"][0]["image"].split(":")[-1] if is_ready(pod) else None for pod in release.pods(component).values()}


def refused_downgrade(release, flags):
    """Checks that an upgrade fails before it changes the release. Returns the revision that forces it."""
    before = release.run("helm history flotilla")
    error = release.rejected(f"helm upgrade flotilla ./helm --reset-then-reuse-values {flags}")
    assert "refusing the downgrade" in error, error
    assert release.run("helm history flotilla") == before, "a refused downgrade has created a revision"
    return re.search(r"forceDowngradeInRevision=(\d+)", error)[1]


def upgrade_with_timeout(release, tag):
    release.rejected(f"helm upgrade flotilla ./helm --reset-then-reuse-values --set image.tag={tag} --wait --timeout 1s")
    assert json.loads(release.run("helm status flotilla -o json"))["info"]["status"] == "failed"


def downgrades(release):
    """The numbers of the tags have another order than their texts."""
    old, new = "0.9.0", "0.10.0"
    for tag in (old, new):
        release.kubernetes.copy_image(release.tag, tag)
    release.install({"image": {"tag": old}})
    release.fill(100, partitions=1)

    pods = release.pod_ids()
    upgrade_with_timeout(release, "0.11.0")
    release.documented("helm rollback flotilla --wait")
    assert release.pod_ids() == pods, "an image that does not exist has restarted shard nodes"

    upgrade_with_timeout(release, new)
    until(600, "the rollout finishes", lambda: versions(release) == {new})
    pods = release.pod_ids()
    refused_downgrade(release, "--set shard.replicas=3")
    error = release.rejected("helm rollback flotilla 1")
    assert "refusing the downgrade" in error, error
    release.upgrade(f"--set image.tag={new} --wait --timeout 10m")
    # The present version never starts, but the target is older than the one that runs.
    upgrade_with_timeout(release, "0.11.0")
    assert "refusing the downgrade" in release.rejected("helm rollback flotilla 1")
    release.event("RolloutWaiting", "different Helm revisions")
    release.upgrade("--wait --timeout 10m")
    assert release.pod_ids() == pods, "a refused downgrade has restarted shard nodes"

    # No pod has run this version.
    refused_downgrade(release, "--set image.tag=0.8.0")
    release.variables |= {"VERSION": old, "REVISION": refused_downgrade(release, f"--set image.tag={old}")}
    release.documented('helm upgrade flotilla ./helm --reset-then-reuse-values --set image.tag="$VERSION",image.forceDowngradeInRevision="$REVISION" --wait --timeout 30m')
    assert versions(release) == {old}, versions(release)
    # The reused value forces no second downgrade.
    refused_downgrade(release, "--set image.tag=0.8.0")
    release.verify()
    return f"Helm {release.run('helm version --short').split('+')[0].strip()}: a downgrade needs force, unless the newer image has never started"


def downgrades_with_helm_3(release):
    helm = next(path for version, path in helms() if version.startswith("v3"))
    (release.folder / "helm-3").mkdir()
    (release.folder / "helm-3/helm").symlink_to(helm)
    release.programs.insert(0, release.folder / "helm-3")
    return downgrades(release)


def downgrade_of_single_node(release):
    """The tags have no numbers."""
    old, new = release.tag, "a-later-build"
    release.kubernetes.copy_image(old, new)
    release.prepare({"tier": "embedded", "node": {"resources": {"requests": {"cpu": "10m", "memory": "128Mi"}},
                                                  "storage": {"className": release.namespace, "size": "2Gi"}}})
    release.documented("helm install flotilla ./helm -f my-values.yaml --wait")

    upgrade_with_timeout(release, "missing")
    until(120, "the pod has the missing image", lambda: "flotilla:missing" in release.run("kubectl get pods -o yaml"))
    release.run("helm rollback flotilla && kubectl delete pod flotilla-node-0")
    until(120, "the pod has the old image", lambda: versions(release, "node") == {old})

    upgrade_with_timeout(release, new)
    until(120, "the pod has the new image", lambda: versions(release, "node") == {new})
    revision = refused_downgrade(release, "--set log=debug")
    release.upgrade(f"--set image.forceDowngradeInRevision={revision} --wait")
    until(120, "the pod has the old image", lambda: versions(release, "node") == {old})
    release.upgrade(f"--set image.tag={new}")
    return "the values from before a failed upgrade are refused, unless forced; the newer image can follow again"
