"""Checks the image without building it: the start script in every situation, the root file system, and the compose file."""

import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import yaml

from report import Skip, raise_findings
from tools import CHART, HOME, ROOT, TOOLS, binary, fetch, quiet

DEPLOY = ROOT / "deploy"
HOSTS = ["f-shard-0.f-shard.prod.svc.cluster.local:15003", "f-shard-1.f-shard.prod.svc.cluster.local:15003"]

# (pod, expected flags)
STARTS = [
    ("f-shard-0", ["--bootstrap", f"--seed={HOSTS[1]}"]),
    ("f-shard-1", [f"--seed={HOSTS[0]}"]),
    ("f-shard-10", [f"--seed={host}" for host in HOSTS]),
]


def shells():
    yield "sh", ["/bin/sh"]
    yield "busybox", [str(busybox()), "sh"]


def busybox():
    if own := shutil.which("busybox"):
        return Path(own)
    at = HOME / "busybox"
    if not (at / "bin/busybox").exists():
        fetch("busybox-static", at)
    return at / "bin/busybox"


def check_start_script():
    count, names = 0, []
    for name, shell in shells():
        names.append(name)
        for pod, flags in STARTS:
            with tempfile.TemporaryDirectory() as folder:
                folder = Path(folder)
                stub = folder / "flotilla"
                stub.write_text('#!/bin/sh\nfor word in "$@"; do echo "$word"; done\n')
                stub.chmod(0o755)
                (folder / "seeds").write_text("".join(f"{host}\n" for host in HOSTS))
                done = subprocess.run([*shell, str(CHART / "files/start.sh"), "--zone=", "--data=/a b"], text=True, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
                                      env={"PATH": f"{folder}:/usr/bin:/bin", "POD_NAME": pod, "START_DIR": str(folder)})
                wanted = ["node", "--zone=", "--data=/a b", *flags]
                assert done.stdout.splitlines() == wanted, f"{name}, {pod}: {done.stdout!r}, expected {wanted}"
                count += 1
    return f"{count} starts in {' and '.join(names)}"


def check_root_file_system(product):
    """Creates the root file system with image-root.sh and runs programs in it with chroot."""
    if os.geteuid() != 0:
        raise Skip("chroot requires root")
    tool = busybox()
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder) / "root"
        code, said = quiet("sh", str(DEPLOY / "image-root.sh"), str(product), str(root),
                           env={**os.environ, "PATH": f"{tool.parent}:{os.environ['PATH']}"})
        assert code == 0, said
        (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
        shutil.copy(CHART / "files/start.sh", root / "start.sh")
        (root / "etc/seeds").write_text(f"{HOSTS[0]}\n")
        inside = {"PATH": "/usr/local/bin", "POD_NAME": "f-shard-0", "START_DIR": "/etc"}

        def run(*command):
            return quiet(shutil.which("chroot") or "/usr/sbin/chroot", "--userspec=65532:65532", str(root), *command, env={**inside, "LANG": "C"})

        assert run("/usr/local/bin/flotilla", "--version") == (0, quiet(str(product), "--version")[1])
        code, said = run("/bin/sh", "/start.sh", "--help")
        assert code == 0 and "Usage: flotilla node" in said, said
        code, said = run("/usr/local/bin/flotilla", "collections", "list", "--to", "http://localhost:1")
        assert code == 1 and "Connection refused" in said, f"localhost is not resolved: {said}"
        code, said = run("/usr/local/bin/flotilla", "collections", "list", "--to", "http://nobody.invalid:1")
        assert code == 1 and "Connection refused" not in said, f"an unknown host is resolved: {said}"
        inside |= {"AWS_ENDPOINT_URL": "https://localhost:1", "AWS_SKIP_SIGNATURE": "true"}
        code, said = run("/usr/local/bin/flotilla", "backup", "list", "--from", "s3://bucket", "--timeout", "1s")
        assert code == 1 and "Connection refused" in said, f"the client for object stores does not start: {said}"
        code, said = run("/bin/sh", "-c", "echo x > /etc/passwd")
        assert code != 0, "the user can write to the image"
        code, said = run("/bin/sh", "-c", "echo x > /var/lib/flotilla/x")
        assert code == 0, f"the user cannot write to its data folder: {said}"
        files = [path for path in root.rglob("*") if path.is_file()]
        programs = [str(path.relative_to(root)) for path in files if os.access(path, os.X_OK) and ".so" not in path.name
                    and path.name != "start.sh"]
        assert sorted(programs) == ["bin/sh", "usr/local/bin/flotilla", "usr/local/bin/tesseract"], programs
        code, said = run("/usr/local/bin/tesseract", "--list-langs")
        assert code == 0 and "eng" in said.split(), said
    return f"{len(files)} files; the binary, the start script and name resolution work as user 65532"


def check_compose_file(path):
    whole = yaml.safe_load(path.read_text())
    services = whole["services"]
    found = []
    for name, one in services.items():
        for host, port in re.findall(r"(?:--seed=|--node=|--to=http://|postgres://\w+@)([^:/]+):(\d+)", " ".join(one["command"])):
            if host not in services or port not in ("15002", "15003", "5432"):
                found.append(f"{name}: {host}:{port} is not a service")
            if not set(one["networks"]) & set(services.get(host, one)["networks"]):
                found.append(f"{name} shares no network with {host}")
        advertised = re.findall(r"--advertise=(\S+)", " ".join(one["command"]))
        if one["command"][0] in ("node", "replica") and advertised != [name]:
            found.append(f"{name} advertises {advertised}")
        if "--insecure-bind" in one["command"] and "--generate-keys=/var/lib/flotilla/keys" not in one["command"]:
            found.append(f"{name} listens without a key")
        found += [f"{name}: unknown volume {volume}" for volume in one.get("volumes", []) if volume.split(":")[0] not in whole["volumes"]]
        found += [f"{name}: unknown network {network}" for network in one["networks"] if network not in whole["networks"]]
        found += [f"{name}: {port} is open to other machines" for port in one.get("ports", []) if not port.startswith("127.0.0.1:")]
        if one["image"].startswith("flotilla:") and (one["user"] != "65532:65532" or not one["read_only"] or one["cap_drop"] != ["ALL"]):
            found.append(f"{name} has too many permissions")
    nodes = {name for name, one in services.items() if one["command"][0] == "node"}
    first = [name for name in nodes if "--bootstrap" in services[name]["command"]]
    if nodes and len(first) != 1:
        found.append(f"{first} may create a cluster, expected exactly one node")
    found += [f"{name} has no seed, so it creates a cluster" for name in nodes if "--seed" not in " ".join(services[name]["command"])]
    for name in first:
        seeds = set(re.findall(r"--seed=([^:]+):", " ".join(services[name]["command"])))
        if seeds != nodes - {name}:
            found.append(f"{name} calls {sorted(seeds)} before it creates a cluster, expected all other nodes")
    raise_findings(found)
    return f"{len(services)} services"


def check_dockerfile():
    # DL3008: the release of the base image defines its packages. A pinned package version would disappear with the next fix.
    code, said = quiet(str(TOOLS / "deployment/bin/hadolint"), "--ignore", "DL3008", str(DEPLOY / "Dockerfile"))
    assert code == 0, said
    commands = re.findall(r"^CMD .*", (DEPLOY / "Dockerfile").read_text(), re.M)
    assert all("--generate-keys" in command for command in commands), "an image listens without a key"
    return "hadolint reports no problem"


def run(report):
    report.check("start.sh: which nodes bootstrap or join, with which seeds", check_start_script)
    for path in sorted(DEPLOY.glob("compose*.yaml")):
        report.check(f"{path.name}: consistency", check_compose_file, path)
    report.check("Dockerfile: hadolint", check_dockerfile)

    def laid_out():
        return check_root_file_system(binary())

    report.check("image: root file system", laid_out)
