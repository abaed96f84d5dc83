"""Runs the deployment checks and prints one line for each. See `run`."""

import argparse
import signal
import sys

import chart
import examples
import image
import kubernetes
import live
import pages
import rules
import runc
import tools
from report import Report

PARTS = {part.__name__: part for part in (chart, rules, pages, examples, image, runc, live)}


def install():
    for download in (tools.helms, tools.prometheus, tools.prometheus_3, image.busybox, runc.runc):
        download()


if __name__ == "__main__":
    # SIGTERM raises SystemExit, so that the checks stop the processes that they have started.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    parser = argparse.ArgumentParser(prog="deploy/checks/run")
    parser.add_argument("names", nargs="*", help=f"{', '.join(PARTS)}, kubernetes, or kubernetes.CHECK; default: all parts, but kubernetes only with --long")
    parser.add_argument("--long", action="store_true", help="more versions of Helm and of the schemas, and all checks on Kubernetes")
    arguments = parser.parse_args()
    if arguments.names == ["install"]:
        install()
        sys.exit()
    if arguments.names == ["list"]:
        print(*(f"kubernetes.{check.__name__}" for check in kubernetes.selected([], True)), sep="\n")
        sys.exit()
    names = arguments.names or ([*PARTS, "kubernetes"] if arguments.long else PARTS)
    parts = {name.partition(".")[0] for name in names}
    if unknown := parts - {*PARTS, "kubernetes"}:
        parser.error(f"unknown parts: {', '.join(sorted(unknown))}")
    on_kubernetes = kubernetes.selected([name.partition(".")[2] for name in names if "." in name], arguments.long)

    report = Report()
    for name, part in PARTS.items():
        if name in parts:
            part.run(report)
    if "kubernetes" in parts:
        kubernetes.run(report, on_kubernetes)
    sys.exit(report.close())
