"""Checks the chart and the operator on a real Kubernetes. See README.md."""

from kubernetes import installation, losses, objects, scaling, upgrades
from kubernetes.control_plane import Kubernetes
from kubernetes.load import program
from kubernetes.release import Release
from report import Skip
from tools import binary, quiet

SHORT = [installation.lifecycle]
LONG = [
    installation.pending_nodes, installation.wrong_storage_class, installation.crash_loop,
    upgrades.rolling_upgrades, upgrades.upgrade_without_operator, upgrades.rollout_with_dead_node,
    upgrades.downgrades, upgrades.downgrades_with_helm_3, upgrades.downgrade_of_single_node,
    scaling.autoscaling, scaling.several_routers, scaling.operator_kills, scaling.bad_input, scaling.scale_in_guard, scaling.without_operator,
    losses.lost_volume, losses.lost_node_and_zone,
    objects.zones, objects.volume_growth, objects.pod_autoscalers,
]


def selected(names, is_long):
    """Returns the checks with these names, or all checks of this kind of run."""
    known = {check.__name__: check for check in SHORT + LONG}
    if unknown := [name for name in names if name not in known]:
        raise SystemExit(f"unknown checks: {', '.join(unknown)}; the names are: {', '.join(known)}")
    return [known[name] for name in names] or SHORT + (LONG if is_long else [])


def run(report, checks):
    def start():
        program()
        if quiet(str(binary()), "operator", "--help")[0]:
            raise Skip(f"{binary()} was built without --features operator")
        return kubernetes.start()

    def in_release(check):
        with Release(kubernetes, check.__name__) as release:
            return check(release)

    with Kubernetes() as kubernetes:
        if report.check("kubernetes: the cluster runs", start):
            for check in checks:
                report.check(f"kubernetes.{check.__name__}", in_release, check)
