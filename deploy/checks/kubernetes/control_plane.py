"""Starts and stops the Kubernetes cluster of up.sh, and loads images into it."""

import contextlib
import hashlib
import os
import shutil
import signal
import subprocess
from pathlib import Path

from report import Skip
from tools import HOME, quiet

SCRIPTS = Path(__file__).parent
DNS_CACHE_SECONDS = 30
# The address at which pods reach the processes of a check.
HOST = "10.240.0.1"


def require_machine():
    """Raises `Skip` on a machine that cannot run the cluster."""
    if os.geteuid() != 0:
        raise Skip("a kubelet requires root")
    if ":memory:" not in Path("/proc/self/cgroup").read_text():
        raise Skip("the cluster requires cgroup v1")
    for program in ("apt-get", "micromamba", "unshare"):
        if not shutil.which(program):
            raise Skip(f"{program} is missing")
    code, output = quiet("unshare", "--net", "--mount", "--pid", "--fork", "true")
    if code:
        raise Skip(f"the cluster requires its own namespaces: {output.strip()}")


class Kubernetes:
    """The cluster in FLOTILLA_KUBERNETES, or a new one that ends with this object."""

    def __init__(self):
        running = os.environ.get("FLOTILLA_KUBERNETES")
        self.is_own = not running
        self.folder = Path(running).resolve() if running else HOME / "kubernetes"

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()

    def start(self):
        require_machine()
        if self.is_own:
            # A killed run leaves its cluster behind.
            self.stop()
            self.script("up.sh", env={**os.environ, "DNS_CACHE_SECONDS": str(DNS_CACHE_SECONDS)})
        assert f"cache {DNS_CACHE_SECONDS}" in (self.folder / "state/Corefile").read_text(), \
            f"start the cluster with DNS_CACHE_SECONDS={DNS_CACHE_SECONDS}"
        version = self.run("kubectl", "get", "node", "node", "-o", "jsonpath={.status.nodeInfo.kubeletVersion}")
        return f"Kubernetes {version} with a DNS cache of {DNS_CACHE_SECONDS} s"

    def stop(self):
        if self.is_own and self.folder.exists():
            self.script("down.sh")

    def script(self, name, *arguments, **options):
        code, output = quiet(str(SCRIPTS / name), str(self.folder), *map(str, arguments), **options)
        assert code == 0, f"{name}: {output}"

    @contextlib.contextmanager
    def process(self, *command, **options):
        """Runs a command in the network of the cluster, until the end of the block at the latest."""
        with subprocess.Popen([self.folder / "run", *map(str, command)], text=True, start_new_session=True, **options) as process:
            try:
                yield process
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def attempt(self, *command, input="", timeout=900, **options):
        """Runs a command to its end. Returns the exit code, the output and the error output."""
        with self.process(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options) as process:
            output, errors = process.communicate(input, timeout)
            return process.returncode, output, errors

    def run(self, *command, **options):
        """Returns the output of a command that must succeed."""
        code, output, errors = self.attempt(*command, **options)
        assert code == 0, f"{' '.join(map(str, command))}: {errors.strip() or output.strip()}"
        return output

    def containerd(self, *words):
        return self.run("ctr", "--namespace", "k8s.io", *words)

    def image(self, binary):
        """Loads a program as an image. Returns the tag, which depends on the content."""
        tag = "build-" + hashlib.sha256(binary.read_bytes()).hexdigest()[:12]
        if f"flotilla:{tag}\n" not in self.containerd("images", "list", "--quiet"):
            self.script("load-flotilla.sh", binary, tag)
        return tag

    def copy_image(self, tag, new_tag):
        self.containerd("images", "tag", "--force", f"docker.io/library/flotilla:{tag}", f"docker.io/library/flotilla:{new_tag}")
