"""Rolling upgrades under load."""

import os
import subprocess
import time
from pathlib import Path

from kubernetes.load import WRITE_MS_MAX, steady_load
from kubernetes.release import SHARDS, is_ready, until
from report import Skip
from tools import CHART, HOME, ROOT, quiet

# A version without the operator. The first upgrade starts from its program and its chart.
PREVIOUS = "a94f00c7"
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
    if prebuilt := os.environ.get("FLOTILLA_PREVIOUS_BIN"):
        return Path(prebuilt).resolve()
    source = previous_source()
    code, output = quiet("cargo", "build", "--release", "--locked", "--target-dir", "target", cwd=source,
                         env={**os.environ, "RUSTC_WORKSPACE_WRAPPER": ""})
    assert code == 0, output[-2000:]
    return source / "target/release/flotilla"


def rolling_upgrades(release):
    """Each upgrade replaces the image of all pods."""
    release.use_chart(previous_source() / "helm")
    release.install({"image": {"tag": release.kubernetes.image(previous_binary())}})
    release.use_chart(CHART)
    # The old cluster lacks calls that the new commands need.
    release.fill(20_000, program=previous_binary())
    seconds = []
    with steady_load(release, WRITE_MS_MAX) as load:
        for number in range(UPGRADES):
            started = time.monotonic()
            release.upgrade_image(f"{release.tag}-{number}")
            seconds.append(round(time.monotonic() - started))
            print(f"        {time.strftime('%H:%M:%S', time.gmtime())} upgrade {number + 1} took {seconds[-1]} s", flush=True)
    return f"{UPGRADES} upgrades in a row, the first from {PREVIOUS}, in {min(seconds)} to {max(seconds)} s each; {load}"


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
