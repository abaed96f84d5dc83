"""Runs the examples for Python and Rust against a server, and checks their output."""

import contextlib
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from cluster import ends_with_us, within
from report import Skip
from suite import free_port
from tools import ROOT, binary, quiet

PAGE = ROOT / "docs/src/clients.md"
PORT = "15002"
# A part of the output of each program in client/examples. The checks on Kubernetes run steady_load.
RUST_EXAMPLES = {"hybrid_search": "backups [Restore] a backup to a new [disk]", "inventory": "north: 1 written, 1 removed"}


@contextlib.contextmanager
def server(port):
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "server.log")
        with open(log, "w") as output:
            process = subprocess.Popen([str(binary()), "up", "--data", f"{folder}/data", "--port", port], stdout=output, stderr=output,
                                       start_new_session=True, preexec_fn=ends_with_us)
        try:
            within(30, "server ready", lambda: "flotilla ready" in log.read_text())
            yield
        finally:
            process.kill()
            process.wait()


def check_python():
    text, port = PAGE.read_text(), str(free_port())
    (program,), (expected,) = (re.findall(rf"^```{kind}\n(.*?)^```$", text, re.M | re.S) for kind in ("python", "text"))
    assert PORT in program, f"the program does not use port {PORT}"
    with tempfile.TemporaryDirectory() as folder:
        files = sorted(map(str, (ROOT / "proto/flotilla/v1").glob("*.proto")))
        code, said = quiet(sys.executable, "-m", "grpc_tools.protoc", "-I", str(ROOT / "proto"), f"--python_out={folder}",
                           f"--grpc_python_out={folder}", *files)
        assert code == 0, said
        script = Path(folder, "articles.py")
        script.write_text(program.replace(PORT, port))
        with server(port):
            code, said = quiet(sys.executable, str(script), cwd=folder, timeout=60)
    assert code == 0, said
    assert said == expected, f"the page shows another output than this:\n{said}"
    return f"{len(program.splitlines())} lines"


def check_rust():
    names = {path.stem for path in (ROOT / "client/examples").glob("*.rs")} - {"steady_load"}
    assert names == set(RUST_EXAMPLES), f"RUST_EXAMPLES must contain {sorted(names)}"
    programs = ROOT / os.environ.get("FLOTILLA_EXAMPLES", "target/debug/examples")
    if not all((programs / name).exists() for name in names):
        raise Skip("run cargo build -p flotilla-client --examples")
    port = str(free_port())
    with server(port):
        for name, expected in RUST_EXAMPLES.items():
            code, said = quiet(str(programs / name), f"http://127.0.0.1:{port}", timeout=60)
            assert code == 0 and expected in said, f"{name} does not print {expected!r}:\n{said}"
    return f"{len(names)} programs"


def run(report):
    report.check("documentation: the example for Python works", check_python)
    report.check("documentation: the examples for Rust work", check_rust)
