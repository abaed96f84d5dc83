"""A release of the chart in its own namespace, with the commands that users run against it."""

import contextlib
import json
import random
import re
import secrets
import shutil
import struct
import tempfile
import time
from pathlib import Path

import yaml

from cluster import within
from tools import CHART, HOME, ROOT, binary

SHARDS = "flotilla-shard"
COLLECTION = "docs"
# Must match client/examples/steady_load.rs.
DIMS = 32
# The pages with the commands that the checks run.
PAGES = [ROOT / "docs/src" / name for name in ("kubernetes.md", "kubernetes-operations.md")]


def documented_commands(page):
    blocks = re.findall(r"^ *```sh\n(.*?)^ *```$", page.read_text(), re.M | re.S)
    return [line.strip() for block in blocks for line in block.splitlines()]


def merged(values, overrides):
    """Combines values like Helm does."""
    both = {key: merged(values[key], override) for key, override in overrides.items()
            if isinstance(override, dict) and isinstance(values.get(key), dict)}
    return values | overrides | both


def until(seconds, what, work):
    """Like `within`, with a longer pause, because each attempt starts programs."""
    return within(seconds, what, work, pause=1)


def throughout(seconds, work):
    """Repeats the assertions in `work` for this time."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        work()
        time.sleep(2)
    work()


def is_ready(pod):
    conditions = pod["status"].get("conditions", [])
    return "deletionTimestamp" not in pod["metadata"] and any(one["type"] == "Ready" and one["status"] == "True" for one in conditions)


class Release:
    """Commands run in a folder with the chart in `helm` and the values in `my-values.yaml`, as in the documentation."""

    def __init__(self, kubernetes, name):
        self.kubernetes = kubernetes
        self.name = name
        self.namespace = f"{name.replace('_', '-')}-{secrets.token_hex(2)}"
        self.folder = Path(tempfile.mkdtemp(prefix="flotilla-release-"))
        self.programs = [self.folder]
        self.variables = {"KUBECONFIG": self.folder / "kubeconfig"}

    def __enter__(self):
        kubeconfig = yaml.safe_load((self.kubernetes.folder / "state/kubeconfig").read_text())
        kubeconfig["contexts"][0]["context"]["namespace"] = self.namespace
        (self.folder / "kubeconfig").touch(0o600)
        (self.folder / "kubeconfig").write_text(yaml.safe_dump(kubeconfig))
        shutil.copy(binary(), self.folder / "flotilla")
        self.use_chart(CHART)
        self.tag = self.kubernetes.image(self.folder / "flotilla")
        self.run(f"kubectl create namespace {self.namespace}")
        return self

    def __exit__(self, kind, *_):
        is_interrupted = kind is not None and not issubclass(kind, Exception)
        if kind is not None and not is_interrupted:
            self.save_evidence()
        # After a signal, the end of the cluster is faster.
        if not (is_interrupted and self.kubernetes.is_own):
            self.delete()
        shutil.rmtree(self.folder)

    def save_evidence(self):
        folder = HOME / "failures" / self.namespace
        folder.mkdir(parents=True)
        for name, command in {"objects": "kubectl get all,pvc -o wide", "events": "kubectl get events --sort-by .lastTimestamp",
                              "cluster": "for view in status nodes partitions moves; do timeout 5 flotilla ctl $view; done"}.items():
            (folder / f"{name}.txt").write_text("".join(self.attempt(command)[1:]))
        for logs in (self.kubernetes.folder / "state/logs/pods").glob(f"{self.namespace}_*"):
            shutil.copytree(logs, folder / logs.name.removeprefix(f"{self.namespace}_"), ignore_dangling_symlinks=True)
        print(f"        the logs are in {folder.relative_to(ROOT)}", flush=True)

    def delete(self):
        self.attempt("helm uninstall flotilla --no-hooks")
        self.attempt("kubectl delete statefulsets,deployments,jobs --all; kubectl delete pods --all --force --grace-period 0")
        self.run(f"kubectl delete namespace {self.namespace} --wait=false")
        self.run(f"kubectl delete storageclasses,persistentvolumes -l class={self.namespace} --wait=false")
        shutil.rmtree(self.kubernetes.folder / "state/volumes" / self.namespace, ignore_errors=True)

    def use_chart(self, chart):
        shutil.rmtree(self.folder / "helm", ignore_errors=True)
        shutil.copytree(chart, self.folder / "helm")

    def command(self, line):
        variables = (f"{name}={value}" for name, value in self.variables.items())
        return "env", *variables, "bash", "-c", f"PATH={':'.join(map(str, self.programs))}:$PATH; cd {self.folder}; {line}"

    def attempt(self, line, **options):
        """Runs a shell command. Returns the exit code, the output and the error output."""
        return self.kubernetes.attempt(*self.command(line), **options)

    def run(self, line, **options):
        """Returns the output of a shell command that must succeed."""
        code, output, errors = self.attempt(line, **options)
        assert code == 0, f"{line}: {errors.strip() or output.strip()}"
        return output

    def rejected(self, line):
        """Returns the messages of a shell command that must fail."""
        code, output, errors = self.attempt(line)
        assert code != 0, f"{line}: succeeded: {output}"
        return output + errors

    def documented(self, line):
        """Runs a command of the documentation."""
        assert any(line in documented_commands(page) for page in PAGES), f"the documentation does not contain: {line}"
        return self.run(line)

    def prepare(self, overrides=None, volumes=12, volume_size="2Gi"):
        """Creates volumes, and the values of the tier `local` with requests so small that several releases fit on the node."""
        self.kubernetes.script("volumes.sh", self.namespace, volumes, volume_size)
        requests = {"resources": {"requests": {"cpu": "10m"}}}
        storage = {"storage": {"className": self.namespace, "size": volume_size}}
        own = {"image": {"tag": self.tag}, "shard": requests | storage, "router": requests,
               "replica": storage | {"resources": {"requests": {"cpu": "10m", "memory": "128Mi"}}}}
        values = merged(merged(yaml.safe_load((CHART / "tiers/local.yaml").read_text()), own), overrides or {})
        (self.folder / "my-values.yaml").write_text(yaml.safe_dump(values))

    def install(self, overrides=None, **options):
        self.prepare(overrides, **options)
        self.documented("helm install flotilla ./helm -f my-values.yaml --wait")
        self.connect()

    def upgrade(self, flags):
        return self.run(f"helm upgrade flotilla ./helm --reset-then-reuse-values {flags}")

    def upgrade_image(self, tag):
        """Upgrades to the program under a new tag. When Helm returns, all pods must run it."""
        self.kubernetes.copy_image(self.tag, tag)
        self.variables["VERSION"] = tag
        self.documented('helm upgrade flotilla ./helm --reset-then-reuse-values --set image.tag="$VERSION" --wait --timeout 30m')
        for name, pod in self.pods().items():
            assert pod["spec"]["containers"][0]["image"].endswith(tag) and is_ready(pod), f"Helm has returned before {name} was upgraded"
        self.documented("flotilla ctl health --nodes 3 --wait 600")

    def connect(self):
        self.url = f"http://{self.get('service flotilla')['spec']['clusterIP']}:15010"
        self.variables["FLOTILLA_URL"] = self.url
        self.variables["FLOTILLA_API_KEY"] = self.key("admin")
        until(120, "the service answers", lambda: self.run("timeout 10 flotilla collections list") is not None)

    def key(self, role):
        """Returns a generated key. It is empty with the chart of the previous release."""
        return self.run(f"kubectl get secret flotilla-keys --ignore-not-found -o 'jsonpath={{.data.{role}\\.key}}' | base64 -d")

    def fill(self, records, partitions=6):
        """Creates the collection with three replicas of each partition, and imports random vectors."""
        self.run(f"flotilla collections create {COLLECTION} --vector default:{DIMS}:cosine:fast --partitions {partitions} --replicas 3")
        draw = random.Random(42)
        with open(self.folder / "vectors.fbin", "wb") as file:
            file.write(struct.pack("<II", records, DIMS))
            for _ in range(records):
                file.write(struct.pack(f"<{DIMS}f", *(draw.random() - 0.5 for _ in range(DIMS))))
        self.run(f"flotilla import --collection {COLLECTION} --vectors vectors.fbin --row-numbers --workers 2")
        self.records = records

    def verify(self):
        """Checks that no record is missing, and that all replicas are equal."""
        count = json.loads(self.run(f"flotilla count --collection {COLLECTION}"))["count"]
        assert count == self.records, f"the collection has {count} records, expected {self.records}"
        self.run(f"flotilla verify --collection {COLLECTION} --deep")

    def get(self, what):
        return json.loads(self.run(f"kubectl get {what} -o json"))

    def pods(self, component="shard"):
        return {pod["metadata"]["name"]: pod for pod in self.get(f"pods -l app.kubernetes.io/component={component}")["items"]}

    def pod_ids(self):
        """Returns values that change when a shard pod stops or is replaced."""
        return {name: (pod["metadata"]["uid"], pod["metadata"].get("deletionTimestamp")) for name, pod in self.pods().items()}

    def claims(self, component="shard"):
        return {claim["metadata"]["name"]: claim for claim in self.get(f"pvc -l app.kubernetes.io/component={component}")["items"]}

    def replicas(self):
        return self.get(f"statefulset {SHARDS}")["spec"]["replicas"]

    def ctl(self, view):
        return json.loads(self.run(f"flotilla ctl {view} --output json"))

    def members(self, role="shard"):
        return [node for node in self.ctl("nodes")["nodes"] if node["role"] == role]

    def member(self, ordinal):
        """Returns the newest member with the address of this pod."""
        at_address = (node for node in self.members() if node["address"].startswith(f"{SHARDS}-{ordinal}."))
        return max(at_address, key=lambda node: node["node"])

    def events(self, reason):
        """Returns the messages of the events with this reason."""
        return [event["message"] for event in self.get(f"events --field-selector reason={reason}")["items"]]

    def event(self, reason, text="", seconds=120):
        """Waits for an event, and returns its message."""
        return until(seconds, f"an event {reason} with '{text}'", lambda: next(filter(lambda one: text in one, self.events(reason)), None))

    def settle(self, nodes, seconds=300):
        """Waits until exactly this number of shard nodes exists, each one is up to date and stores data, and no replica moves."""
        def is_settled():
            shards = self.get(f"statefulset {SHARDS}")
            assert shards["spec"]["replicas"] == nodes, f"replicas is {shards['spec']['replicas']}"
            assert shards["status"]["observedGeneration"] == shards["metadata"]["generation"], "the status of the set is stale"
            pods = self.pods()
            assert len(pods) == nodes, f"the pods are {list(pods)}"
            for name, pod in pods.items():
                assert is_ready(pod), f"{name} is not ready"
                assert pod["metadata"]["labels"]["controller-revision-hash"] == shards["status"]["updateRevision"], f"{name} is outdated"
            replicas = [node["replicas"] for node in self.members()]
            assert len(replicas) == nodes and (all(replicas) or not any(replicas)), f"the members have {replicas} replicas"
            assert self.ctl("status")["scale_in_blocked_by"] != "moves", "replicas move"
            return self.run(f"flotilla ctl health --nodes {nodes}")

        until(seconds, f"{nodes} healthy shard nodes", is_settled)

    @contextlib.contextmanager
    def denying(self, operation, group, resources, example):
        """Makes the API server reject these calls of the operator during the block. `example` is a command with such a call."""
        name = f"{self.namespace}-deny"
        account = f"system:serviceaccount:{self.namespace}:flotilla-operator"
        rule = {"apiGroups": [group], "apiVersions": ["v1"], "operations": [operation], "resources": resources}
        specs = {
            "ValidatingAdmissionPolicy": {"matchConstraints": {"resourceRules": [rule]},
                                          "validations": [{"expression": f"request.userInfo.username != '{account}'"}]},
            "ValidatingAdmissionPolicyBinding": {"policyName": name, "validationActions": ["Deny"]},
        }
        policy = yaml.safe_dump_all({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
                                    for kind, spec in specs.items())
        self.run("kubectl create -f -", input=policy)
        try:
            probe = f"{example} --dry-run=server --as {account} --as-group system:masters"
            until(60, "the policy applies", lambda: name in self.rejected(probe))
            yield
        finally:
            self.run("kubectl delete -f -", input=policy)

    def signal(self, pod, name):
        """Sends a signal to the process of a pod, without the knowledge of Kubernetes."""
        container = pod["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
        self.kubernetes.containerd("tasks", "kill", "--signal", name, container)

    def volume(self, ordinal):
        """Returns the folder of the volume of a shard node."""
        claim = self.claims()[f"data-{SHARDS}-{ordinal}"]
        return Path(self.get(f"pv {claim['spec']['volumeName']}")["spec"]["local"]["path"])
