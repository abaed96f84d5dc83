"""Checks with real processes: a cluster that starts as in the chart, and a Prometheus server that scrapes it and evaluates all
expressions of the rules, the dashboard and the autoscalers."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import yaml

import rules
from cluster import RELEASE, SHARDS, Cluster, ends_with_us, get, kubelet, within
from report import raise_findings
from suite import free_port
from tools import CHART, ROOT, binary, newest_helm, prometheus, prometheus_3, quiet, rendered


class Prometheus:
    def __init__(self, bin, folder, targets, kubelet_port, settings=None, flags=()):
        self.port = free_port()
        targets = list(targets)
        self.added_labels = {"__name__", "job", "instance"}.union(*(labels for _, labels in targets))
        folder = Path(folder)
        (folder / "rules.yaml").write_text(yaml.safe_dump(rules.rendered()))
        scrapes = [{"job_name": "flotilla", "static_configs": [{"targets": [at], "labels": labels} for at, labels in targets]},
                   {"job_name": "kubelet", "honor_labels": True, "static_configs": [{"targets": [f"127.0.0.1:{kubelet_port}"]}]}]
        (folder / "prometheus.yaml").write_text(yaml.safe_dump({
            "global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"} | (settings or {}),
            "rule_files": ["rules.yaml"], "scrape_configs": scrapes}))
        log = open(folder / "prometheus.log", "w")
        self.process = subprocess.Popen(
            [str(bin / "prometheus"), "--config.file=prometheus.yaml", f"--storage.tsdb.path={folder / 'tsdb'}",
             f"--web.listen-address=127.0.0.1:{self.port}", *flags],
            cwd=folder, stdout=log, stderr=log, start_new_session=True, preexec_fn=ends_with_us)
        log.close()
        within(30, "Prometheus ready", lambda: "Ready" in get(f"http://127.0.0.1:{self.port}/-/ready"))

    def ask(self, expression):
        answer = json.loads(get(f"http://127.0.0.1:{self.port}/api/v1/query?" + urllib.parse.urlencode({"query": expression})))
        assert answer["status"] == "success", answer
        return answer["data"]["result"]

    def metadata(self):
        return json.loads(get(f"http://127.0.0.1:{self.port}/api/v1/metadata"))["data"]

    def rules(self):
        groups = json.loads(get(f"http://127.0.0.1:{self.port}/api/v1/rules"))["data"]["groups"]
        return [rule for group in groups for rule in group["rules"]]

    def stop(self):
        self.process.terminate()
        try:
            self.process.wait(10)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


def with_bool_comparisons(expression):
    """Changes an alert's expression so that it returns a result in a healthy cluster: comparisons return 0 or 1."""
    text = re.sub(r"\s(>=|<=|==|!=|>|<)\s(?=[0-9$a-z(])", r" \1 bool ", expression)
    text = re.sub(r"^absent\((.*)\)$", r"\1", text.strip())
    return re.sub(r"\bunless\b", "and", text)


def keda_queries():
    for one in rendered(newest_helm(), "-f", str(CHART / "ci/keda-values.yaml")):
        if one["kind"] == "ScaledObject":
            for trigger in one["spec"]["triggers"]:
                if trigger["type"] == "prometheus":
                    yield "KEDA", trigger["metadata"]["query"]


def round_trip(cluster, api, nodes):
    """Runs the script of the chart's test pod twice, so that the second run finds the data of the first."""
    script = CHART / "files/round-trip.sh"
    for _ in range(2):
        code, said = quiet("/bin/sh", str(script), env={**cluster.env, "API": api, "NODES": str(nodes), "WAIT_SECONDS": "60",
                                                       "TEST_DIR": str(CHART / "files")})
        assert code == 0, said
    return said.strip().splitlines()[-1]


def check_probes(cluster):
    count = 0
    for name, ports in cluster.ports.items():
        for path in ("/livez", "/readyz", "/metrics"):
            get(f"http://127.0.0.1:{ports[0]}{path}")
            count += 1
    return f"{count} responses from {len(cluster.ports)} processes"


def check_metrics_format(cluster, bin):
    """Checks the metrics of each process with promtool."""
    found = []
    for name, ports in cluster.ports.items():
        code, said = quiet(str(bin / "promtool"), "check", "metrics", input=get(f"http://127.0.0.1:{ports[0]}/metrics"))
        found += [f"{name}: {line}" for line in said.splitlines()] + ([f"{name}: exit code {code}"] if code else [])
    raise_findings(found)
    return f"{len(cluster.ports)} pages without an error"


def disturb(cluster):
    """Pauses two of four nodes, so that calls are retried and hedged, and some partitions are unavailable."""
    search = ("search", "--collection", "docs", "--key", "5", "--limit", "3")
    stopped = [cluster.processes[f"{RELEASE}-shard-{i}"] for i in (2, 3)]
    try:
        stopped[0].send_signal(signal.SIGSTOP)
        with contextlib.suppress(subprocess.TimeoutExpired):
            for _ in range(12):
                cluster.ctl(*search, "--consistency", "any", "--prefer", "nearest", check=False, timeout=20)
                cluster.ctl(*search, "--consistency", "any", "--prefer", "leader", check=False, timeout=20)
        stopped[1].send_signal(signal.SIGSTOP)
        # Each count waits for the paused nodes until its deadline.
        with ThreadPoolExecutor(4) as pool:
            for _ in range(4):
                pool.submit(cluster.ctl, "count", "--collection", "docs", "--allow-partial", check=False)
    finally:
        for process in stopped:
            process.send_signal(signal.SIGCONT)
    for name in cluster.ports:
        cluster.ready(name)
    within(60, "the cluster returns all records again", lambda: count(cluster) == 4000)


def count(cluster):
    return json.loads(cluster.ctl("count", "--collection", "docs").stdout)["count"]


def metrics_table(server):
    """Returns the rows of the reference, from the types, help texts and labels that the processes export."""
    rows = []
    for name, (metadata, *_) in sorted(server.metadata().items()):
        if name.startswith("flotilla_"):
            # OpenMetrics omits the suffix of counters in their metadata.
            name += "_total" if metadata["type"] == "counter" else ""
            series = server.ask(f"{name}_count" if metadata["type"] == "histogram" else name)
            labels = ",".join(sorted({label for one in series for label in one["metric"]} - server.added_labels))
            rows.append(f"| `{name}{'{' + labels + '}' if labels else ''}` | {metadata['type']} | {metadata['help']}. |")
    return rows


def check_exported_metrics(server):
    """Checks that the reference is the table of the exported metrics. Writes the table if UPDATE_GENERATED is set."""
    header, end = "<!-- generated -->\n| metric | type | meaning |\n|---|---|---|\n", "<!-- /generated -->"
    before, rest = rules.METRICS.split(header)
    table, after = rest.split(end)
    documented, exported = table.splitlines(), metrics_table(server)
    if os.environ.get("UPDATE_GENERATED"):
        (ROOT / "docs/src/metrics.md").write_text(before + header + "".join(f"{row}\n" for row in exported) + end + after)
    else:
        raise_findings([f"only in docs/src/metrics.md: {row}" for row in documented if row not in exported]
                       + [f"missing in docs/src/metrics.md: {row}" for row in exported if row not in documented])
    return f"{len(exported)} metrics, the same in the reference and in the processes"


def check_expressions(server):
    found = []
    alerts = {rule["alert"] for rule in rules.alerts()}
    all_of_them = [*rules.expressions(), *keda_queries()]
    for where, expression in all_of_them:
        asked = with_bool_comparisons(expression) if where in alerts else expression
        if not server.ask(asked):
            found.append(f"{where}: no result for {asked}")
    raise_findings(found)
    return f"{len(all_of_them)} expressions, each with a result"


def check_converted_histograms(cluster, kubelet_port):
    """Checks that all expressions read native histograms, and that an alert reports a Prometheus that drops the histograms."""
    convert = {"convert_classic_histograms_to_nhcb": True}
    native = ["--enable-feature=native-histograms"]
    variants = {"native": (convert, native), "both": (convert | {"always_scrape_classic_histograms": True}, native), "dropped": (convert, [])}
    quantiles = [(where, expression) for where, expression in rules.expressions() if "_bucket" in expression]
    alert = dict(quantiles)["FlotillaHistogramsMissing"]
    quantiles.remove(("FlotillaHistogramsMissing", alert))

    def has_all_quantiles(server):
        cluster.search(1)
        raise_findings(f"{where}: no duration" for where, expression in quantiles if not server.ask(f"({expression}) > 0"))
        return True

    bin = prometheus_3()
    with contextlib.ExitStack() as stack:
        servers = {}
        for name, (settings, flags) in variants.items():
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            servers[name] = Prometheus(bin, folder, cluster.targets(), kubelet_port, settings, flags)
            stack.callback(servers[name].stop)
        for name, server in servers.items():
            within(60, f"{name}: Prometheus has scraped a router", lambda: server.ask(f'flotilla_request_queue_depth{{release="{RELEASE}"}}'))
            # Without the flag, version 3.5 stores neither form. Later versions need no flag.
            if name == "dropped" and not server.ask("flotilla_search_latency_seconds"):
                assert server.ask(alert), "no alert reports the missing histograms"
            else:
                assert not server.ask(alert), f"{name}: FlotillaHistogramsMissing fires"
                within(60, f"{name}: all quantiles have values", lambda: has_all_quantiles(server))
        assert not servers["native"].ask("flotilla_search_latency_seconds_bucket"), "Prometheus has not converted the histograms"
    version = quiet(str(bin / "prometheus"), "--version")[1].split()[2]
    return f"Prometheus {version}: {len(quantiles)} expressions read native histograms, also beside classic ones; their loss is reported"


def check_rules(server):
    all_rules = server.rules()
    raise_findings(f"{rule['name']}: {rule.get('lastError')}" for rule in all_rules if rule["health"] != "ok")
    fixed = {"FlotillaReplicaDiverged", "FlotillaLogLaneFailed", "FlotillaLogLaneFull", "FlotillaReplicaQuarantined",
             "FlotillaDiskFull", "FlotillaMetricsMissing", "FlotillaHistogramsMissing", "FlotillaBackupOld", "FlotillaSegmentsRejected",
             "FlotillaObjectDamaged", "FlotillaObjectStoreFailing"}
    raise_findings(f"{rule['name']} is {rule['state']} on a healthy cluster" for rule in all_rules
         if rule["name"] in fixed and rule["state"] != "inactive")
    return f"{len(all_rules)} rules evaluated without an error"


def check_small_tier_alerts(cluster, server):
    """Checks the single process of the small tiers: one page contains the metrics of node and router, and no alert fires."""
    # The process opens a partition, and exports its metrics, with the first record.
    records = cluster.folder / "small.jsonl"
    records.write_text('{"id": 1, "v": [1, 2, 3, 4]}\n')
    for words in (("collections", "create", "small", "--vector", "default:4"),
                  ("import", "--collection", "small", "--records", str(records), "--vector-field", "v", "--key", "id")):
        code, said = quiet("flotilla", *words, "--to", cluster.small, env=cluster.env)
        assert code == 0, said

    def is_complete():
        page = get(f"{cluster.small}/metrics")
        raise_findings(f"no {name}" for name in ("flotilla_raft_term{", "flotilla_search_latency_seconds_bucket") if name not in page)
        return True

    within(20, "the page contains the metrics of node and router", is_complete)
    within(20, "Prometheus has scraped the process", lambda: server.ask('flotilla_raft_term{release="small"}'))
    ours = [(rule["alert"], rule["expr"].replace(f'release="{RELEASE}"', 'release="small"')) for rule in rules.alerts()]
    ours = [(name, expr) for name, expr in ours if 'release="small"' in expr]
    raise_findings(f"{name} fires" for name, expr in ours if server.ask(expr))
    return f"none of {len(ours)} alerts fires"


def check_stopped_node(cluster, server):
    """Checks that the alert reports a stopped node, and that its partitions still have leaders."""
    name = f"{RELEASE}-shard-{SHARDS - 1}"
    process = cluster.processes[name]
    process.terminate()
    assert process.wait(40) == 0, f"{name} exits with {process.returncode} after the drain: {cluster.log(name)}"
    by_name = {rule["alert"]: rule["expr"] for rule in rules.alerts()}
    within(30, "FlotillaDown fires for the node", lambda: [one["metric"]["pod"] for one in server.ask(by_name["FlotillaDown"])] == [name])
    within(30, "every partition has a leader", lambda: not server.ask(by_name["FlotillaNoLeader"]))
    return "FlotillaDown fires for a stopped node, and FlotillaNoLeader does not"


def check_lost_volume(cluster):
    """Starts the stopped node with an empty volume. It must replace its former self without any command."""
    name = f"{RELEASE}-shard-{SHARDS - 1}"

    def members():
        nodes = json.loads(cluster.ctl("ctl", "nodes", "--output", "json").stdout)["nodes"]
        return {one["node"]: one["replicas"] for one in nodes if one["address"].endswith(f":{cluster.ports[name][0]}")}

    former, = members()
    shutil.rmtree(cluster.folder / name)
    cluster.shard(SHARDS - 1)
    cluster.ready(name)
    within(120, "a new member with replicas has replaced the former one", lambda: former not in (now := members()) and any(now.values()))
    cluster.ctl("ctl", "health", "--nodes", str(SHARDS), "--wait", "120", timeout=150)
    assert count(cluster) == 4000, f"{count(cluster)} records of 4000"
    cluster.ctl("verify", "--collection", "docs", timeout=120)
    return "the node has replaced its former self; 4000 records, replicas equal"


def check_drain(cluster):
    slow = 0
    for name in sorted(cluster.processes, reverse=True):
        process, began = cluster.processes[name], time.monotonic()
        process.terminate()
        assert process.wait(60) == 0, f"{name} exits with {process.returncode}: {cluster.log(name)[-2000:]}"
        slow = max(slow, time.monotonic() - began)
    return f"{len(cluster.processes)} processes exit with 0 after SIGTERM, the slowest within {slow:.1f} s"


def run(report):
    tools = {}

    def have():
        tools["binary"], tools["prometheus"] = binary(), prometheus()
        return f"{tools['binary'].name} and Prometheus are available"

    report.check("live: required tools", have)
    if len(tools) < 2:
        return
    with tempfile.TemporaryDirectory() as folder, Cluster(tools["binary"], folder) as cluster:
        def begun():
            cluster.begin()
            return f"{SHARDS} shard nodes, a replica and a router, started by start.sh and the chart's flags"

        if not report.check("live: a cluster starts", begun):
            return
        report.check("live: the chart's test pod", round_trip, cluster, cluster.api, SHARDS)
        cluster.small = report.check("live: the small tiers' process", cluster.one_process)
        if cluster.small:
            report.check("live: the chart's test pod, small tiers", round_trip, cluster, cluster.small, 1)
        report.check("live: probes", check_probes, cluster)
        report.check("live: promtool check metrics", check_metrics_format, cluster, tools["prometheus"])
        with kubelet(cluster.ports) as port:
            server = Prometheus(tools["prometheus"], folder, cluster.targets(), port)
            try:
                def used():
                    cluster.fill()
                    cluster.define_sync()
                    cluster.search(60)
                    disturb(cluster)
                    cluster.search(60)
                    within(30, "a node leads the backups", lambda: server.ask("flotilla_backup_age_seconds"))
                    return "4000 records, searches, two nodes paused temporarily"

                def after_scrapes(check):
                    """Rates require two scrapes with searches between them. On a busy machine, a scrape can time out."""
                    def attempt():
                        cluster.search(5)
                        return check(server)

                    return within(60, "Prometheus has all samples", attempt, pause=1)

                report.check("live: the cluster is used and disturbed", used)
                report.check("live: the metrics of the reference", after_scrapes, check_exported_metrics)
                report.check("live: every expression has a result", after_scrapes, check_expressions)
                report.check("live: Prometheus evaluates the rules", after_scrapes, check_rules)
                report.check("live: converted histograms", check_converted_histograms, cluster, port)
                report.check("live: no alert fires for the small tiers", check_small_tier_alerts, cluster, server)
                report.check("live: a node stops", check_stopped_node, cluster, server)
                report.check("live: a volume is lost", check_lost_volume, cluster)
            finally:
                server.stop()
        report.check("live: the drain", check_drain, cluster)
