"""Checks the chart: lints and renders it with several Helm versions, and validates the objects with the schemas of
Kubernetes and of the operators, and with additional rules. Invalid values must be rejected."""

import json
import os
import re
import tempfile
from pathlib import Path

import yaml

import keys
import manifests
import stop_all
from report import raise_findings
from schemas import Schemas
from suite import IS_LONG
from tools import CHART, HOME, ROOT, TOOLS, helms, quiet, rendered

RELEASE, NAMESPACE = "flotilla", "prod"
KUBERNETES = [f"1.{minor}" for minor in (range(30, 38) if IS_LONG else (30, 37))]

# Invalid values, and a word that the error message must contain.
INVALID_VALUES = [
    ("an unknown key", ["unknown=1"], "unknown"),
    ("an unknown key within", ["shard.replica=3"], "replica"),
    ("an unknown tier", ["tier=huge"], "tier"),
    ("no shard nodes", ["shard.replicas=0"], "replicas"),
    ("a number as text", ["shard.replicas=three"], "replicas"),
    ("an unknown setting", ["config.replication.role=master"], "role"),
    ("a misspelt setting", ["config.raft.heartbeat=400"], "heartbeat"),
    ("a setting out of its bounds", ["config.raft.heartbeat_ms=10"], "heartbeat_ms"),
    ("a setting that the chart controls", ["config.server.port=1"], "server"),
    ("a folder that the chart controls", ["config.storage.data_dir=/x"], "data_dir"),
    ("user root", ["uid=0"], "uid"),
    ("two unavailable shard nodes", ["shard.podDisruptionBudget.maxUnavailable=2"], "maxUnavailable"),
    ("minAvailable with maxUnavailable", ["shard.podDisruptionBudget.minAvailable=2"], "minAvailable"),
    ("an unknown autoscaler", ["router.autoscaling.kind=vpa"], "kind"),
    ("a minimum of read replicas above their maximum", ["replica.enabled=true", "replica.autoscaling.enabled=true",
                                   "replica.autoscaling.minReplicas=9"], "minReplicas"),
    ("an autoscaler without metrics", ["router.autoscaling.cpu=0", "router.autoscaling.memory=0"], "all metrics are disabled"),
    ("an unknown traffic distribution", ["service.trafficDistribution=Nearest"], "trafficDistribution"),
    ("the same for shard nodes", ["shard.autoscaling.enabled=true", "shard.autoscaling.minReplicas=11"], "minReplicas"),
    ("autoscaling without the operator", ["shard.autoscaling.enabled=true", "operator.enabled=false"], "operator.enabled"),
    ("an unknown policy for claims", ["shard.storage.whenScaled=Keep"], "whenScaled"),
    ("credentials in the URL of Prometheus", ["operator.prometheus.url=http://id:secret@prometheus"], "url"),
    ("a size without a unit", ["shard.storage.size=100"], "size"),
    ("a short digest", ["image.digest=sha256:12"], "digest"),
    ("an unknown alert", ["monitoring.rules.enabled=true", "monitoring.rules.disabled={FlotillaNothing}"],
     "FlotillaNothing"),
    ("an invalid port", ["networkPolicy.apiServerPorts={0}"], "apiServerPorts"),
    ("an invalid network peer", ["networkPolicy.clients[0].nobody=1"], "nobody"),
    ("a long name", ["fullnameOverride=" + "a" * 41], "fullnameOverride"),
    ("an unknown scale-in option", ["shard.scaleIn.force=true"], "force"),
    ("an operator without credentials", ["shard.scaleIn.rolloutOperator=true", "config.security.cluster_key_file=/k"],
     "rolloutOperator"),
    ("an operator without the generated keys", ["shard.scaleIn.rolloutOperator=true"], "generateKeys"),
    ("a monitor without a key for the metrics", ["monitoring.serviceMonitor.enabled=true",
                                                "config.security.api_keys_file=/k"], "tokenSecret"),
    ("certificates without settings", ["security.certManager.enabled=true"], "cert_file"),
    ("an unknown kind of issuer", ["security.certManager.issuer.kind=Authority"], "kind"),
    ("backups to a folder of a pod", ["backup.to=file:///backups"], "backup"),
    ("credentials in the URL of a repository", ["backup.to=s3://id:secret@bucket/path"], "backup"),
    ("continuous backups without a repository", ["backup.continuous=true"], "backup.to"),
    ("no backup to keep", ["backup.keepLast=0"], "keepLast"),
    ("a backup setting in config", ["config.backup.to=s3://bucket"], "backup"),
    ("a short grace period", ["shard.terminationGracePeriodSeconds=5"], "terminationGracePeriodSeconds"),
    ("a minimum above the maximum", ["router.autoscaling.minReplicas=11"], "minReplicas"),
]


def value_files():
    return sorted([*CHART.glob("ci/*-values.yaml"), *CHART.glob("tiers/*.yaml")])


def check_lint(helm, files):
    for values in files:
        code, said = quiet(str(helm), "lint", "--strict", str(CHART), "-f", str(values))
        assert code == 0, f"{values.name}: {said}"
    return f"{len(files)} sets of values"


def check_settings(helm):
    settings = {"index": {"target_recall": 0.9}, "storage": {"seal_bytes": 1 << 30}, "cache": {"enabled": False},
                "server": {"cors_origins": ["http://a", "*"]}, "log": {"format": "json"}}
    objects = by_name(rendered(helm, "--set-json", f"config={json.dumps(settings)}"))
    found = yaml.safe_load(objects["ConfigMap", "flotilla-config"]["data"]["flotilla.yaml"])
    for section, values in settings.items():
        for key, value in values.items():
            assert repr(found[section][key]) == repr(value), found


def check_invalid_values(helm, cases):
    found = []
    for what, sets, word in cases:
        flags = [flag for one in sets for flag in ("--set", one)]
        code, said = quiet(str(helm), "template", RELEASE, str(CHART), *flags)
        if code == 0:
            found.append(f"{what} ({sets[0]}) is accepted")
        elif word not in said:
            found.append(f"{what}: the error does not contain `{word}`: {said.strip()}")
    raise_findings(found)
    return f"{len(cases)} sets of values are rejected with the name of the problem"


def check_bootstrap(helm):
    """The first shard node must call all others before it creates a cluster, and no other node may create one."""
    objects = by_name(rendered(helm, "--set", "shard.replicas=5"))
    start = objects["ConfigMap", "flotilla-start"]["data"]
    assert [seed.split(".")[0] for seed in start["seeds"].split()] == [f"flotilla-shard-{i}" for i in range(5)], start["seeds"]

    def flags(pod):
        """Returns the flags that the start script passes to the binary."""
        with tempfile.TemporaryDirectory() as folder:
            for name, text in start.items():
                Path(folder, name).write_text(text)
            stub = Path(folder, "flotilla")
            stub.write_text('#!/bin/sh\necho "$@"\n')
            stub.chmod(0o755)
            code, said = quiet("/bin/sh", f"{folder}/start.sh", "--port=1", env={"PATH": folder, "START_DIR": folder, "POD_NAME": pod})
            assert code == 0, said
            return said.split()

    for i in range(5):
        found = flags(f"flotilla-shard-{i}")
        assert found[:2] == ["node", "--port=1"] and ("--bootstrap" in found) == (i == 0), found
        seeds = [word.split("=")[1].split(".")[0] for word in found if word.startswith("--seed=")]
        assert seeds == [f"flotilla-shard-{other}" for other in range(5) if other != i], found

    def pods(*flags):
        objects = rendered(helm, *flags)
        sets = [one for one in manifests.of(objects, *manifests.SETS) if not manifests.is_operator(one)]
        return {one["metadata"]["name"]: one["spec"]["template"] for one in sets}

    assert pods() == pods("--is-upgrade"), "an upgrade without changes restarts pods"
    three, nine = pods(), pods("--set", "shard.replicas=9")
    assert three == nine, "adding shard nodes restarts the existing ones"
    return "only the first shard node, with all others as seeds; new shard nodes do not restart pods"


def check_notes(helm):
    """Checks the notes of an install for every set of values."""
    for values in value_files():
        code, said = quiet(str(helm), "install", RELEASE, str(CHART), "--dry-run=client", "-n", NAMESPACE, "-f", str(values),
                           env={**os.environ, "KUBECONFIG": os.devnull})
        assert code == 0, said
        notes = said.split("\nNOTES:\n")[-1]
        tier = (yaml.safe_load(values.read_text()) or {}).get("tier", "cluster")
        assert f"tier {tier}" in notes and f".{NAMESPACE}:150" in notes, f"{values.name}: {notes}"
    return f"{len(value_files())} sets of values"


def check_same_objects(first, other):
    """Checks that two Helm versions render the same objects."""
    for values in value_files():
        left, right = (rendered(helm, "-f", str(values)) for helm in (first, other))
        assert by_name(left) == by_name(right), f"{values.name}: the Helm versions render different objects"
    return f"{len(value_files())} sets of values"


def by_name(objects):
    return {(one["kind"], one["metadata"]["name"]): one for one in objects}


def check_schemas(helm):
    schemas = Schemas()
    found, count, kinds = [], 0, set()
    checked = []
    for values in value_files():
        for one in rendered(helm, "-f", str(values)):
            if one in checked:
                continue
            checked.append(one)
            kinds.add(one["kind"])
            for version in KUBERNETES:
                count += 1
                found += [f"{values.name}, {one['kind']} {one['metadata']['name']}, Kubernetes {version}: {why}"
                          for why in schemas.wrong(one, version)]
    raise_findings(found)
    return f"{count} validations of {len(kinds)} kinds, Kubernetes {', '.join(KUBERNETES)}, strict"


def check_invalid_objects():
    """Checks that the schemas reject invalid objects."""
    schemas = Schemas()
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "x"}, "spec": {"containers": [{"name": "x", "nonsense": 1}]}}
    assert list(schemas.wrong(pod, "1.30")), "a pod with an unknown field is accepted"
    rule = {"apiVersion": "monitoring.coreos.com/v1", "kind": "PrometheusRule", "metadata": {"name": "x"},
            "spec": {"groups": [{"name": "x", "rules": [{"alert": "x", "expresion": "1"}]}]}}
    assert list(schemas.wrong(rule, "1.30")), "a rule with an unknown field is accepted"
    return "unknown fields are rejected in the kinds of Kubernetes and of the operators"


def check_manifest_rules(helm):
    found, count = [], 0
    for values in value_files():
        objects = rendered(helm, "-f", str(values))
        count += len(objects)
        found += [f"{values.name}: {why}" for why in manifests.wrong(objects)]
    raise_findings(found)
    return f"{count} objects, {len(manifests.RULES)} rules"


def check_defaults(helm):
    """Checks the documented defaults of the chart."""
    plain = by_name(rendered(helm))["HorizontalPodAutoscaler", "flotilla-router"]["spec"]["metrics"]
    assert {one["type"] for one in plain} == {"Resource"}, "without the adapter, the autoscaler never removes a router"
    objects = by_name(rendered(helm, "--set", "monitoring.adapter.enabled=true"))
    hpa = objects["HorizontalPodAutoscaler", "flotilla-router"]["spec"]
    assert (hpa["minReplicas"], hpa["maxReplicas"]) == (3, 10)
    metrics = {(one.get("resource") or one["pods"]["metric"])["name"]: (one.get("resource") or one["pods"])["target"]
               for one in hpa["metrics"]}
    assert metrics["cpu"]["averageUtilization"] == 70 and metrics["memory"]["averageUtilization"] == 80
    assert metrics["flotilla_router_search_p99"] == {"type": "AverageValue", "averageValue": "10m"}
    shard = objects["StatefulSet", "flotilla-shard"]["spec"]
    claim = shard["volumeClaimTemplates"][0]["spec"]
    assert claim["storageClassName"] == "fast-ssd" and claim["resources"]["requests"]["storage"] == "100Gi"
    assert shard["template"]["spec"]["containers"][0]["resources"] == {
        "requests": {"cpu": "4", "memory": "8Gi"}, "limits": {"cpu": "8", "memory": "16Gi"}}
    assert shard["podManagementPolicy"] == "Parallel"
    assert set(shard["persistentVolumeClaimRetentionPolicy"].values()) == {"Retain"}
    headless = objects["Service", "flotilla-shard"]["spec"]
    assert headless["clusterIP"] == "None" and headless["publishNotReadyAddresses"] is True
    budget = objects["PodDisruptionBudget", "flotilla-shard"]["spec"]
    assert budget["maxUnavailable"] == 1 and budget["unhealthyPodEvictionPolicy"] == "IfHealthyBudget"
    scaled = [one["spec"]["scaleTargetRef"]["name"] for (kind, _), one in objects.items()
              if kind in ("HorizontalPodAutoscaler", "ScaledObject")]
    assert "flotilla-shard" not in scaled
    return "routers scale from 3 to 10 by CPU 70 %, memory 80 % and p99 10 ms; shard nodes have 100Gi fast-ssd, 4 to 8 CPU, 8 to 16Gi, no HPA"


def check_scale_in_policy(helm):
    """Checks the scope of the policy and the rights to change it. The checks on a real cluster test its effect."""
    objects, name = rendered(helm), "prod-flotilla-shard"
    policy = by_name(objects)["ValidatingAdmissionPolicy", name]["spec"]
    binding = by_name(objects)["ValidatingAdmissionPolicyBinding", name]["spec"]
    assert policy["failurePolicy"] == "Fail" and binding["validationActions"] == ["Deny"]
    # Kubernetes does not restart the watch of parameters of a built-in kind, which would block all sets after a new installation.
    assert "paramKind" not in policy and "paramRef" not in binding
    assert "validations" not in policy, "an upgrade would replace the published validation"
    assert [one["name"] for one in policy["variables"]] == ["wanted", "present"], "the published validation uses these variables"
    for resources in (policy["matchConstraints"], binding["matchResources"]):
        rule, = resources["resourceRules"]
        assert rule["resourceNames"] == ["flotilla-shard"] and set(rule["resources"]) == {"statefulsets", "statefulsets/scale"}
        assert rule["operations"] == ["CREATE", "UPDATE"], "a new set adopts the pods of a deleted one"

    role = by_name(objects)["ClusterRole", name]["rules"]
    assert role == [{"apiGroups": ["admissionregistration.k8s.io"], "resources": ["validatingadmissionpolicies"],
                     "resourceNames": [name], "verbs": ["patch"]}], role
    for (kind, _), one in by_name(rendered(helm, "-f", str(CHART / "ci/full-values.yaml"))).items():
        if kind in manifests.SETS:
            is_shard = one["metadata"]["labels"]["app.kubernetes.io/component"] == "shard"
            assert (f"--scale-in-policy={name}" in json.dumps(one)) == is_shard
            assert ("serviceAccountToken" in json.dumps(one)) == (is_shard or manifests.is_operator(one))

    kinds = {kind for kind, _ in by_name(rendered(helm, "--set", "shard.scaleIn.policy=false"))}
    assert not {"ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding", "ClusterRole", "ClusterRoleBinding"} & kinds
    for tier in ("embedded", "sharded"):
        kinds = {kind for kind, _ in by_name(rendered(helm, "--set", f"tier={tier}"))}
        assert "ValidatingAdmissionPolicy" not in kinds, tier
    return "applies only to the set of the shard nodes, and rejects nothing until the cluster exists"


def check_operator(helm):
    """Checks that either the operator or Helm owns the number of shard nodes and their restarts."""
    def parts(*values):
        objects = by_name(rendered(helm, *(flag for one in values for flag in ("--set", one))))
        operator = objects.get(("Deployment", "flotilla-operator"))
        return objects, objects["StatefulSet", "flotilla-shard"], operator and operator["spec"]["template"]["spec"]["containers"][0]["args"]

    objects, shard, args = parts()
    assert "replicas" not in shard["spec"] and shard["spec"]["updateStrategy"] == {"type": "OnDelete"} and "--nodes=3" in args
    assert objects["Deployment", "flotilla-operator"]["spec"]["strategy"] == {"type": "Recreate"}
    assert not any(kind == "Job" for kind, _ in objects), "the set is deleted although its claim template is the same"
    assert parts("shard.renderReplicas=true")[1]["spec"]["replicas"] == 3

    # Helm waits for a rollout only if the pod of the operator changes with each template of the shard nodes.
    revisions = []
    for values in ([], ["shard.replicas=5"], ["shard.podAnnotations.v=new"], ["config.cluster.partitions=7"]):
        _, shard, args = parts(*values)
        revisions.append(shard["metadata"]["annotations"]["flotilla/revision"])
        assert f"--revision={revisions[-1]}" in args, args
    assert revisions[0] == revisions[1] and len(set(revisions)) == 3, revisions

    source = (ROOT / "deploy/operator/src/kubernetes/api.rs").read_text()
    needed = {(verb, group, f"{resource}/{part}".rstrip("/"))
              for verb, group, resource, part in re.findall(r'\("(\w+)", "(\w*)", "(\w+)", (?:None|Some\("(\w+)"\))\)', source)}
    granted = {(verb, *rule["apiGroups"], *rule["resources"])
               for rule in objects["Role", "flotilla-operator"]["rules"] for verb in rule["verbs"]}
    assert needed == granted, needed ^ granted

    objects, _, args = parts("shard.autoscaling.enabled=true", "shard.autoscaling.minReplicas=4", "shard.storage.maxSize=1Ti",
                             "shard.storage.whenScaled=Retain", "operator.prometheus.url=http://metrics:8428/select")
    assert {"--nodes-min=4", "--nodes-max=10", "--volume-size-max=1Ti", "--retain-claims", "--release=flotilla"} <= set(args), args
    assert len(objects["ConfigMap", "flotilla-start"]["data"]["seeds"].split()) == 4
    ports = {port["port"] for rule in objects["NetworkPolicy", "flotilla-operator"]["spec"]["egress"] for port in rule["ports"]}
    assert {53, 6443, 8428, 9090, 15002} <= ports, ports
    assert '"operator"' in json.dumps(objects["NetworkPolicy", "flotilla-shard"]["spec"]["ingress"])

    objects, shard, _ = parts("operator.enabled=false")
    assert shard["spec"]["replicas"] == 3 and shard["spec"]["updateStrategy"] == {"type": "RollingUpdate"}
    assert not any(name == "flotilla-operator" for _, name in objects)
    return f"the operator owns replicas and restarts, with {len(granted)} permissions; without it, Helm and Kubernetes do"


def check_pod_autoscalers(helm):
    """Checks that both kinds of autoscalers work for routers and read replicas without further values."""
    def objects(kind):
        return by_name(rendered(helm, "--set", f"router.autoscaling.kind={kind},replica.autoscaling.kind={kind}",
                                "--set", "replica.enabled=true,replica.autoscaling.enabled=true"))

    with_hpa, with_keda = objects("hpa"), objects("keda")
    for name, resources in (("flotilla-router", ["cpu", "memory"]), ("flotilla-replica", ["cpu"])):
        hpa, keda = with_hpa["HorizontalPodAutoscaler", name]["spec"], with_keda["ScaledObject", name]["spec"]
        assert [one["resource"]["name"] for one in hpa["metrics"]] == [one["type"] for one in keda["triggers"]] == resources, name
        assert keda["advanced"]["horizontalPodAutoscalerConfig"]["behavior"] == hpa["behavior"], name
        assert ("HorizontalPodAutoscaler", name) not in with_keda and ("ScaledObject", name) not in with_hpa
    assert with_hpa["StatefulSet", "flotilla-replica"]["spec"]["persistentVolumeClaimRetentionPolicy"] == {
        "whenDeleted": "Retain", "whenScaled": "Delete"}
    shard, replica = (with_hpa["StatefulSet", f"flotilla-{kind}"]["spec"]["template"]["spec"]["containers"][0]["resources"] for kind in ("shard", "replica"))
    assert float(replica["requests"]["cpu"]) * 2 <= float(shard["limits"]["cpu"]), "reads must add read replicas before shard nodes"
    router, = with_hpa["Deployment", "flotilla-router"]["spec"]["template"]["spec"]["containers"]
    assert {"name": "FLOTILLA_SERVER_MAX_CONNECTION_AGE_MS", "value": "300000"} in router["env"]
    assert with_hpa["Service", "flotilla"]["spec"]["trafficDistribution"] == "PreferClose"
    return "HPA and KEDA scale routers by CPU and memory, and read replicas by CPU; connections end after 5 minutes"


def amount(text):
    """Converts a Kubernetes quantity to a number."""
    units = {"m": 1e-3, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40}
    unit = next((unit for unit in units if text.endswith(unit)), "")
    return float(text.removesuffix(unit)) * units.get(unit, 1)


def requested(helm, values):
    """Returns the number of pods, and the CPUs, memory and storage that they request in total, as the documentation writes them."""
    objects = rendered(helm, "-f", str(values))
    pods = cpu = memory = storage = 0
    for one in objects:
        if one["kind"] in manifests.SETS:
            count = manifests.initial_replicas(objects, one)
            requests = one["spec"]["template"]["spec"]["containers"][0]["resources"]["requests"]
            claims = one["spec"].get("volumeClaimTemplates", [])
            pods += count
            cpu += count * amount(requests["cpu"])
            memory += count * amount(requests["memory"]) / 2**30
            storage += count * sum(amount(claim["spec"]["resources"]["requests"]["storage"]) for claim in claims) / 2**30
    return f"{pods} | {cpu:.4g} | {memory:.4g} GiB | {storage:.4g} GiB"


def check_documented_requests(helm):
    """Checks the documented requests of each tier."""
    text = (ROOT / "docs/src/kubernetes.md").read_text()
    files = [file for file in sorted(CHART.glob("tiers/*.yaml")) if "tier" in yaml.safe_load(file.read_text())]
    expected = {file.name: requested(helm, file) for file in files}
    raise_findings(f"docs/src/kubernetes.md: the row of `helm/tiers/{name}` must end with | {row} |" for name, row in expected.items()
         if not re.search(rf"`helm/tiers/{re.escape(name)}` \| {re.escape(row)} \|\n", text))
    return "; ".join(f"{name}: {row}" for name, row in expected.items())


def check_certificates(helm):
    """Checks that each pod mounts exactly the certificates in its settings, from the right issuer."""
    objects = by_name(rendered(helm, "-f", str(CHART / "ci/cert-manager-values.yaml")))
    made = {one["spec"]["secretName"]: one["spec"] for (kind, _), one in objects.items() if kind == "Certificate"}
    assert {name: spec["issuerRef"]["name"] for name, spec in made.items()} == {
        "flotilla-api-tls": "letsencrypt", "flotilla-node-tls": "flotilla-members", "flotilla-router-tls": "flotilla-members"}
    assert made["flotilla-node-tls"]["uris"] == ["flotilla://node"] and made["flotilla-router-tls"]["uris"] == ["flotilla://router"]
    assert made["flotilla-node-tls"]["dnsNames"] == [f"*.flotilla-{of}.prod.svc.cluster.local" for of in ("shard", "replica")]
    advertised = next(word for word in objects["StatefulSet", "flotilla-shard"]["spec"]["template"]["spec"]["containers"][0]["args"]
                      if word.startswith("--advertise="))
    assert advertised.endswith(".flotilla-shard.prod.svc.cluster.local"), advertised
    assert {"flotilla.prod.svc", "flotilla.example.com"} <= set(made["flotilla-api-tls"]["dnsNames"])
    settings = yaml.safe_load(objects["ConfigMap", "flotilla-config"]["data"]["flotilla.yaml"])["security"]
    expected = {"router": {"api": "flotilla-api-tls", "peer": "flotilla-router-tls"},
                "shard": {"peer": "flotilla-node-tls"}, "replica": {"peer": "flotilla-node-tls"}}
    expected["operator"] = expected["router"]
    for (kind, name), one in objects.items():
        if kind not in manifests.SETS:
            continue
        pod = one["spec"]["template"]["spec"]
        volumes = {volume["name"]: volume["secret"]["secretName"] for volume in pod["volumes"] if "secret" in volume}
        mounts = {mount["mountPath"]: volumes[mount["name"]] for mount in pod["containers"][0]["volumeMounts"]
                  if mount["mountPath"].startswith("/etc/flotilla-certificates/")}
        assert mounts == {f"/etc/flotilla-certificates/{at}": secret
                          for at, secret in expected[name.removeprefix("flotilla-")].items()}, (name, mounts)
        assert "--insecure-bind" not in pod["containers"][0]["args"], name
        sections = ["peer_tls"] + (["tls"] if name == "flotilla-router" else [])
        for path in (path for section in sections for path in settings[section].values()):
            folder, file = path.rsplit("/", 1)
            assert folder in mounts and file in ("tls.crt", "tls.key", "ca.crt"), path
    return "three certificates of two issuers, at the paths in the settings of each pod"


def check_backups(helm):
    """Checks that only the pods that write backups receive their settings, credentials, key and network access."""
    egress = yaml.safe_load((CHART / "values.yaml").read_text())["networkPolicy"]["backupEgress"]

    def writer(values, name):
        """Returns the pod template of the set `name`, which must be the only one that the values for backups change."""
        flags = ("-f", str(CHART / "ci" / values))
        objects = by_name(rendered(helm, *flags))
        plain = by_name(rendered(helm, *flags, "--set", "backup.to=", "--set", "backup.continuous=false"))
        assert "backup" not in json.dumps(list(plain.values())).lower(), "objects contain parts for backups without backup.to"
        changed = {key for key, one in objects.items() if one != plain.get(key)}
        # The operator receives only the checksum of the new pod template.
        changed -= {("Deployment", "flotilla-operator")}
        assert changed == {("StatefulSet", name), ("NetworkPolicy", name)}, changed
        assert all(rule in objects["NetworkPolicy", name]["spec"]["egress"] for rule in egress), name
        return objects["StatefulSet", name]["spec"]["template"]

    pod = writer("backup-values.yaml", "flotilla-shard")["spec"]
    container = pod["containers"][0]
    env = {one["name"].removeprefix("FLOTILLA_BACKUP_"): one.get("value") for one in container["env"]}
    expected = {"TO": "s3://acme-backups/prod", "CONTINUOUS": "true", "INTERVAL_SECONDS": "3600", "BYTES_PER_SECOND": "50000000",
                "KEEP_LAST": "24", "KEEP_DAILY": "7", "KEEP_WEEKLY": "0", "KEEP_MARKER_HOURS": "48", "AWS_REGION": "eu-central-1"}
    assert expected.items() <= env.items(), env
    assert container["envFrom"] == [{"secretRef": {"name": "flotilla-s3"}}]
    for variable, name, key in [("KEY_FILE", "flotilla-backup-key", "key"), ("CA_FILE", "flotilla-backup-ca", "ca.crt")]:
        folder, file = env[variable].rsplit("/", 1)
        mount = next(mount for mount in container["volumeMounts"] if mount["mountPath"] == folder)
        secret = next(volume["secret"] for volume in pod["volumes"] if volume["name"] == mount["name"])
        assert (secret["secretName"], secret["items"]) == (name, [{"key": key, "path": file}]), secret

    template = writer("workload-identity-values.yaml", "flotilla-node")
    assert template["metadata"]["labels"]["azure.workload.identity/use"] == "true"
    assert "envFrom" not in template["spec"]["containers"][0] and "KEY_FILE" not in json.dumps(template)

    for value in ("config.storage.objects=s3://acme-segments/prod", "backup.keepAccess=true"):
        objects = by_name(rendered(helm, "-f", str(CHART / "ci/backup-values.yaml"), "--set", value))
        replica = json.dumps(objects["StatefulSet", "flotilla-replica"])
        assert all(part in replica for part in ("flotilla-s3", "AWS_REGION", "flotilla-backup-ca")) and "BACKUP_TO" not in replica, value
        assert all(rule in objects["NetworkPolicy", "flotilla-replica"]["spec"]["egress"] for rule in egress), value
    return "settings, credentials, key and egress only for shard nodes or the single pod; with object storage, access for read replicas"


def check_postgres_egress(helm):
    rule = {"ports": [{"port": 5432, "protocol": "TCP"}]}
    for values, runner in (("ci/full-values.yaml", "flotilla-shard"), ("tiers/embedded.yaml", "flotilla-node")):
        objects = by_name(rendered(helm, "-f", str(CHART / values), "--set-json", f"networkPolicy.postgresEgress={json.dumps([rule])}"))
        allowed = [name for (kind, name), one in objects.items() if kind == "NetworkPolicy" and rule in one["spec"].get("egress", [])]
        assert allowed == [runner], allowed
    return "only for shard nodes or the single pod"


def check_traces_and_protocol(helm: Path) -> str:
    """Checks the egress to DNS and to the collector, and the protocol that the service declares to proxies."""
    for values, names in (("cluster", ("router", "shard", "replica")), ("embedded", ("node",))):
        for url, port in (("", None), ("http://collector:14317/", 14317), ("http://collector", 80)):
            flags = [f"--set=config.telemetry.otlp_endpoint={url}"] if url else []
            objects = by_name(rendered(helm, "-f", str(CHART / f"tiers/{values}.yaml"), *flags))
            for name in names:
                rules = objects["NetworkPolicy", f"flotilla-{name}"]["spec"]["egress"]
                ports = {one["port"] for rule in rules if "to" not in rule for one in rule["ports"]}
                # On OpenShift, the pods of the DNS service listen on 5353 (openshift/enhancements, pull request 1856).
                assert {53, 5353} <= ports and ({port, 4317} <= ports if port else 4317 not in ports), (name, ports)
    for values, expected in (("default", "kubernetes.io/h2c"), ("secure", "https")):
        service = by_name(rendered(helm, "-f", str(CHART / f"ci/{values}-values.yaml")))["Service", "flotilla"]
        assert service["spec"]["ports"][0]["appProtocol"] == expected, service
    return "pods reach DNS and the configured collector; the service declares h2c only without TLS"


def check_builders(helm):
    """Checks that the nodes can call the builders under a name in their certificate, and that the builders scale to zero."""
    flags = [flag for values in ("cert-manager", "keda") for flag in ("-f", str(CHART / f"ci/{values}-values.yaml"))]
    objects = by_name(rendered(helm, *flags, "--set", "monitoring.serviceMonitor.enabled=false"))
    env = objects["StatefulSet", "flotilla-shard"]["spec"]["template"]["spec"]["containers"][0]["env"]
    host, port = next(one["value"] for one in env if one["name"] == "FLOTILLA_INDEX_BUILDERS").split(":")
    assert objects["Service", host.split(".")[0]]["spec"]["ports"][0]["port"] == int(port)
    assert host in objects["Certificate", "flotilla-node-tls"]["spec"]["dnsNames"]
    assert any(rule["ports"][0]["port"] == int(port) for rule in objects["NetworkPolicy", "flotilla-shard"]["spec"]["egress"])
    builder = json.dumps(objects["Deployment", "flotilla-builder"])
    assert "flotilla-node-tls" in builder and "--insecure-bind" not in builder
    assert objects["ScaledObject", "flotilla-builder"]["spec"]["minReplicaCount"] == 0
    return "service, certificate, network policy and autoscaler"


def check_with_checkov(helm):
    script = Path(__file__).with_name("checkov_kubernetes.py")
    file = HOME / "hardened.yaml"
    objects = rendered(helm, "-f", str(CHART / "ci/hardened-values.yaml"))
    file.write_text(yaml.safe_dump_all(objects))
    code, said = quiet(str(TOOLS / "checkov/bin/python"), str(script), str(file), cwd=HOME)
    assert code == 0, said
    answer = json.loads(said[said.index("{"):])
    raise_findings(f"{one['check_id']} {one['check_name']}: {one['resource']}" for one in answer["results"]["failed_checks"])
    return f"checkov {answer['summary']['passed']} checks passed"


def run(report):
    there = helms()
    newest, helm = there[-1]
    report.check(f"chart, Helm {newest}: helm lint --strict", check_lint, helm, value_files())
    report.check(f"chart, Helm {newest}: invalid values are rejected", check_invalid_values, helm, INVALID_VALUES)
    report.check(f"chart, Helm {newest}: notes of an install", check_notes, helm)
    for version, other in there[:-1]:
        report.check(f"chart, Helm {version}: helm lint --strict", check_lint, other, [CHART / "ci/full-values.yaml"])
        # The schema rejects the first set, and a template the last one.
        report.check(f"chart, Helm {version}: invalid values are rejected", check_invalid_values, other, [INVALID_VALUES[0], INVALID_VALUES[-1]])
        report.check(f"chart, Helm {version} and {newest} render the same", check_same_objects, other, helm)
    report.check("chart: schemas reject invalid objects", check_invalid_objects)
    report.check("chart: objects match the schemas", check_schemas, helm)
    report.check("chart: additional rules", check_manifest_rules, helm)
    report.check("chart: additional rules reject invalid objects", manifests.check_violations, lambda: rendered(helm, "-f", str(CHART / "ci/full-values.yaml")))
    report.check("chart: settings keep their values", check_settings, helm)
    report.check("chart: documented defaults", check_defaults, helm)
    report.check("chart: autoscalers of routers and read replicas", check_pod_autoscalers, helm)
    report.check("chart: bootstrap of a cluster", check_bootstrap, helm)
    report.check("chart: fewer shard nodes than the minimum", check_scale_in_policy, helm)
    report.check("chart: operator", check_operator, helm)
    # Helm 4 would also ask the stub of the API server for its schemas.
    report.check("chart: an upgrade stops all pods of another protocol", stop_all.check, there[0][1])
    report.check("chart: documented requests of each tier", check_documented_requests, helm)
    report.check("chart: certificates of cert-manager", check_certificates, helm)
    keys.run(report)
    report.check("chart: backups", check_backups, helm)
    report.check("chart: egress to PostgreSQL", check_postgres_egress, helm)
    report.check("chart: traces, DNS and protocol", check_traces_and_protocol, helm)
    report.check("chart: builders", check_builders, helm)
    report.check("chart: checkov with the hardened values", check_with_checkov, helm)
