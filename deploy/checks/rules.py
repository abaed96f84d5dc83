"""Checks the rules and the dashboard with promtool, and that all names in them exist."""

import json
import re
import tempfile
from functools import cache
from pathlib import Path

import yaml

from report import raise_findings
from tools import CHART, ROOT, newest_helm, prometheus, quiet, template

HERE = Path(__file__).parent
RELEASE, NAMESPACE = "flotilla", "prod"
METRICS = (ROOT / "docs/src/metrics.md").read_text()
SETTINGS = (ROOT / "docs/src/configuration.md").read_text()
# Metrics that other components export: the kubelet, cAdvisor, kube-state-metrics and Prometheus itself.
FOREIGN = re.compile(r"\b(?:kubelet_volume_stats|container|kube)_[a-z_]+\b|\bup\b")


@cache
def rendered():
    """Returns the rules of a release, with the same substitutions as in the chart."""
    full = RELEASE
    text = (CHART / "files/rules.yaml").read_text()
    text = text.replace("$own", f'namespace="{NAMESPACE}",release="{RELEASE}"').replace("$ns", f'namespace="{NAMESPACE}"')
    return yaml.safe_load(text.replace("$full", full).replace("$backlog_max", "1000000"))


def alerts():
    return [rule for group in rendered()["groups"] for rule in group["rules"] if "alert" in rule]


def recorded():
    return [rule for group in rendered()["groups"] for rule in group["rules"] if "record" in rule]


@cache
def panels():
    return [panel for panel in json.loads((CHART / "files/dashboard.json").read_text())["panels"] if panel["type"] != "row"]


def metrics():
    """Returns the metrics of the database and their labels from the reference."""
    table = METRICS.split("## Metrics")[1].split("\n## ")[0]
    return {name: set(filter(None, (labels or "").strip("{}").split(",")))
            for name, labels in re.findall(r"^\| `(flotilla_[a-z0-9_]+)(\{[a-z,]+\})?` \|", table, re.M)}


def expressions():
    """Returns (location, expression) for the rules, the dashboard and the adapter, with the dashboard's variables replaced."""
    for rule in alerts() + recorded():
        yield rule.get("alert") or rule["record"], rule["expr"]
    for panel in panels():
        for target in panel["targets"]:
            yield f"panel {panel['title']}", filled(target["expr"])
    for rule in yaml.safe_load((CHART / "files/adapter.yaml").read_text())["rules"]:
        series = re.match(r"[a-z_0-9]+", rule["seriesQuery"]).group()
        query = rule["metricsQuery"].replace("<<.Series>>", series).replace("<<.GroupBy>>", "pod")
        yield f"adapter {rule['name']['as']}", query.replace("<<.LabelMatchers>>", f'namespace="{NAMESPACE}",pod=~".+"')
        yield f"adapter {rule['name']['as']}, series", rule["seriesQuery"]


def filled(expression):
    for name, value in (("$__rate_interval", "1m"), ("$namespace", NAMESPACE), ("$release", RELEASE)):
        expression = expression.replace(name, value)
    return expression


def check_rules(bin):
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "rules.yaml").write_text(yaml.safe_dump(rendered()))
        code, said = quiet(str(bin / "promtool"), "check", "rules", f"{folder}/rules.yaml")
        assert code == 0, said
    return f"{len(alerts())} alerts, {len(recorded())} recording rules"


def rules_for(situation):
    """Omits the alerts that the expectations cannot see, because promtool evaluates each rule for each minute."""
    text = json.dumps(situation)
    sees_all = re.search(r'ALERTS(?!\{alertname=\\")', text)
    return {"groups": [group | {"rules": [rule for rule in group["rules"] if sees_all or "record" in rule or rule["alert"] in text]}
                       for group in rendered()["groups"]]}


def check_rule_tests(bin):
    text = (HERE / "rules.test.yaml").read_text()
    whole = yaml.load(text, yaml.CSafeLoader)
    tests = whole["tests"]
    with tempfile.TemporaryDirectory() as folder:
        for i, situation in enumerate(tests):
            Path(folder, f"rules-{i}.json").write_text(json.dumps(rules_for(situation)))
            Path(folder, f"test-{i}.json").write_text(json.dumps(whole | {"rule_files": [f"rules-{i}.json"], "tests": [situation]}))
        code, said = quiet(str(bin / "promtool"), "test", "rules", *sorted(Path(folder).glob("test-*")))
        assert code == 0, said
    raise_findings(f"{rule['alert']} fires in no test" for rule in alerts() if f'"{rule["alert"]}"' not in text and
         f"alertname: {rule['alert']}\n" not in text)
    count = sum(len(one.get("promql_expr_test", [])) + len(one.get("alert_rule_test", [])) for one in tests)
    return f"{count} expectations in {len(tests)} situations; every alert fires in at least one"


def check_syntax(bin):
    """Checks that Prometheus can parse the expressions of the dashboard and the adapter."""
    found = list(expressions())
    groups = [{"name": "x", "rules": [{"record": f"e{i}", "expr": expr} for i, (_, expr) in enumerate(found)]}]
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "all.yaml").write_text(yaml.safe_dump({"groups": groups}))
        code, said = quiet(str(bin / "promtool"), "check", "rules", f"{folder}/all.yaml")
        assert code == 0, said
    return f"{len(found)} expressions"


def check_names():
    """Checks that every metric and label in an expression exists in the database, a recording rule or another component."""
    known = metrics()
    assert len(known) > 25, known
    own = {rule["record"] for rule in recorded()}
    scraped = {"namespace", "release", "component", "pod", "le", "operation", "code", "partition", "figure"}
    found = []
    for where, expr in expressions():
        for name in re.findall(r"\bflotilla[a-z0-9_:]+", re.sub(r'"[^"]*"', '""', expr)):
            base = re.sub(r"_(bucket|count|sum)$", "", name)
            if name not in known and base not in known and name not in own:
                found.append(f"{where}: unknown metric {name}")
        for name, labels in re.findall(r"\b(flotilla_[a-z_]+)\{([^}]*)\}", expr):
            given = set(re.findall(r"([a-z_]+)(?:=~|!=|!~|=)", labels))
            has = known.get(re.sub(r"_(bucket|count|sum)$", "", name), set()) | scraped - {"operation", "code", "partition", "figure"}
            if name in known and given - has:
                found.append(f"{where}: {name} has no label {given - has}")
        if "flotilla" not in expr and not FOREIGN.search(expr):
            found.append(f"{where}: contains no known metric")
    raise_findings(found)
    used = {name for name in known if any(re.search(rf"\b{name}(_bucket|_count|_sum)?\b", expr) for _, expr in expressions())}
    raise_findings(f"no expression uses {name}" for name in sorted(set(known) - used))
    return f"{len(known)} metrics of the reference, all used; no unknown metrics"


def check_chart_rules():
    said = template(newest_helm(), "-s", "templates/monitoring.yaml", "--set", "monitoring.rules.enabled=true")
    one = next(one for one in yaml.safe_load_all(said) if one and one["kind"] == "PrometheusRule")
    assert one["spec"] == rendered(), "the chart renders other rules than the tested ones"
    said = template(newest_helm(), "-f", str(CHART / "ci/config-values.yaml"))
    assert ">= 80000" in said, "the alert on the index's backlog does not follow index.backlog_max"
    return "the chart renders the tested rules"


def check_dashboard():
    whole = json.loads((CHART / "files/dashboard.json").read_text())
    ids = [panel["id"] for panel in whole["panels"]]
    assert len(ids) == len(set(ids)), "two panels have the same id"
    titles = [panel["title"] for panel in panels()]
    assert len(titles) == len(set(titles)), "two panels have the same title"
    raise_findings(f"{panel['title']}: no description" for panel in panels() if not panel.get("description"))
    places = {}
    for panel in whole["panels"]:
        at = panel["gridPos"]
        for x in range(at["x"], at["x"] + at["w"]):
            for y in range(at["y"], at["y"] + at["h"]):
                assert (x, y) not in places, f"{panel['title']} overlaps {places[x, y]}"
                places[x, y] = panel["title"]
    return f"{len(titles)} panels without overlaps"


def run(report):
    report.check("dashboard: panels", check_dashboard)
    report.check("rules, dashboard, adapter: all names exist", check_names)
    report.check("rules: same as in the chart", check_chart_rules)
    bin = None

    def have():
        nonlocal bin
        bin = prometheus()
        return quiet(str(bin / "promtool"), "--version")[1].splitlines()[0]

    report.check("promtool", have)
    if bin:
        report.check("rules: promtool check rules", check_rules, bin)
        report.check("rules: promtool test rules", check_rule_tests, bin)
        report.check("dashboard, adapter: promtool parses all expressions", check_syntax, bin)
