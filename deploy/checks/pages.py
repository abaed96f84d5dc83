"""Checks the commands and panels in the runbooks, and the flags and settings of the pods and of the compose files. The binary
itself parses all commands and settings."""

import re
import shlex
import tempfile
from pathlib import Path

import yaml

import rules
from kubernetes.release import PAGES, documented_commands
from report import raise_findings
from tools import CHART, ROOT, binary, newest_helm, quiet, rendered

RUNBOOKS = ROOT / "deploy/runbooks"
SECTIONS = ["## Meaning", "## What to look at", "## What to do"]


def pages():
    return sorted(path for path in RUNBOOKS.glob("*.md") if path.name != "README.md")


def check_runbooks_exist():
    alerts = {rule["alert"]: rule["labels"]["severity"] for rule in rules.alerts()}
    there = {path.stem for path in pages()}
    found = [f"{name}: no runbook" for name in alerts.keys() - there] + [f"{name}: unknown alert" for name in there - alerts.keys()]
    index = (RUNBOOKS / "README.md").read_text()
    titles = {panel["title"] for panel in rules.panels()}
    for path in pages():
        text = path.read_text()
        at = [text.find(section) for section in SECTIONS]
        if not text.startswith(f"# {path.stem}\n") or -1 in at or at != sorted(at):
            found.append(f"{path.name}: requires a title and the sections {SECTIONS}")
        severity = alerts.get(path.stem, "")
        if f"\n{severity.capitalize()}.\n" not in text or f"| [{path.stem}]({path.name}) | {severity} |" not in index:
            found.append(f"{path.name}: the page or the index lacks the severity {severity}")
        look = text[at[1]:at[2]]
        shown = re.findall(r"^- \*\*(.+)\*\*$", look, re.M)
        found += [f"{path.name}: unknown panel {title}" for title in shown if title not in titles] + ([] if shown else [f"{path.name}: no panel"])
        found += [f"{path.name}: dead link to {link}" for link in re.findall(r"\]\(([^)#]+)[^)]*\)", text) if not (RUNBOOKS / link).exists()]
        if "```" not in text[at[2]:]:
            found.append(f"{path.name}: no command")
    raise_findings(found)
    return f"{len(there)} pages for {len(alerts)} alerts; titles, severities, panels and links are correct"


def commands(text):
    for block in re.findall(r"^ *```sh\n(.*?)^ *```$", text, re.M | re.S):
        yield from (line.strip() for line in block.splitlines() if line.strip())


def parse_error(product, words):
    """Lets the binary parse a command line without executing it. Returns the error, if any."""
    code, said = quiet(str(product), *words, "--help")
    return None if code == 0 else said.strip().splitlines()[0]


def check_commands(product):
    assert parse_error(product, ["ctl", "drain", "3", "--nonsense"]) and parse_error(product, ["ctl", "drain", "x"]), "the binary accepts invalid commands"
    found, count = [], 0
    for path in [*pages(), RUNBOOKS / "README.md"]:
        for line in commands(path.read_text()):
            count += 1
            words = shlex.split(line)
            if words[0] != "flotilla":
                found.append(f"{path.name}: {line}: not a command of the binary")
            elif why := parse_error(product, words[1:]):
                found.append(f"{path.name}: {line}: {why}")
    raise_findings(found)
    return f"{count} commands of {len(pages())} pages"


def check_commands_are_run():
    """Checks that the checks on Kubernetes contain each command of the page about its operation."""
    source = "".join(path.read_text() for path in (Path(__file__).parent / "kubernetes").glob("*.py"))
    run_by_checks = {command for _, command in re.findall(r"""\.documented\((["'])(.+)\1\)""", source)}
    commands_of = {page.name: documented_commands(page) for page in PAGES}
    documented = {command for commands in commands_of.values() for command in commands}
    # The page about the installation also contains commands for Docker and for cloud providers.
    del commands_of["kubernetes.md"]
    raise_findings([f"{name}: no check runs: {command}" for name, commands in commands_of.items() for command in commands if command not in run_by_checks]
                   + [f"not documented: {command}" for command in run_by_checks - documented])
    return f"{len(run_by_checks)} commands"


def check_setting_names():
    """Checks that the keys in the runbooks and in the pages about Kubernetes exist in the chart's values or in the configuration reference."""
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    keys = set(re.findall(r"^\| `([a-z_0-9.]+)` \|", rules.SETTINGS, re.M))
    keys |= {key.split(".")[0] for key in keys}
    found, count = [], 0
    for path in pages() + PAGES:
        for name in re.findall(r"`((?:backup|config|shard|replica|router|node|operator|networkPolicy|monitoring|index)\.[A-Za-z_.]+)`", path.read_text()):
            count += 1
            at = values
            for step in name.split("."):
                at = at.get(step) if isinstance(at, dict) else None
            if at is None and name.removeprefix("config.") not in keys:
                found.append(f"{path.name}: unknown key {name}")
    raise_findings(found)
    return f"{count} names of values and settings"


def check_flags(product):
    """Checks the flags of every pod and service, and every configuration file."""
    found, flags, files = [], 0, 0
    for values in sorted([*CHART.glob("ci/*-values.yaml"), *CHART.glob("tiers/*.yaml")]):
        for one in rendered(newest_helm(), "-f", str(values)):
            if one["kind"] in ("Deployment", "StatefulSet"):
                container = one["spec"]["template"]["spec"]["containers"][0]
                words = (["node"] if container["command"][0] == "/bin/sh" else []) + container["args"]
                words = [word.replace("$(POD_NAME)", "x-0").replace("$(ZONE)", "") for word in words]
                flags += len(words)
                if why := parse_error(product, words):
                    found.append(f"{values.name}, {one['metadata']['name']}: {why}")
            if one["kind"] == "ConfigMap" and "flotilla.yaml" in one["data"]:
                files += 1
                with tempfile.TemporaryDirectory() as folder:
                    file = Path(folder, "flotilla.yaml")
                    file.write_text(one["data"]["flotilla.yaml"])
                    # The files with keys and certificates exist only in the pods.
                    code, said = quiet(str(product), "config", "check", "--skip-files", str(file))
                    if code:
                        found.append(f"{values.name}: {said}")
    for path in sorted(ROOT.glob("deploy/compose*.yaml")):
        for name, one in yaml.safe_load(path.read_text())["services"].items():
            if one["image"].startswith("flotilla:"):
                flags += len(one["command"])
                if why := parse_error(product, one["command"]):
                    found.append(f"{path.name}, {name}: {why}")
    raise_findings(found)
    return f"{flags} command line arguments, {files} configuration files"


def run(report):
    report.check("runbooks: a page for each alert", check_runbooks_exist)
    report.check("runbooks, pages about Kubernetes: settings exist", check_setting_names)
    report.check("pages about Kubernetes: the checks run the same commands", check_commands_are_run)
    report.check("runbooks: the binary accepts all commands", lambda: check_commands(binary()))
    report.check("pods, compose: the binary accepts all flags and settings", lambda: check_flags(binary()))
