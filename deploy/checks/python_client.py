"""Runs the example of the documentation for Python against a server, and compares the output."""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

from cluster import ends_with_us, free_port, within
from tools import ROOT, binary, quiet

PAGE = ROOT / "docs/src/python.md"
PORT = "15002"


def check_example():
    product, text, port = binary(), PAGE.read_text(), str(free_port())
    (program,), (expected,) = (re.findall(rf"^```{kind}\n(.*?)^```$", text, re.M | re.S) for kind in ("python", "text"))
    assert PORT in program, f"the program does not use port {PORT}"
    with tempfile.TemporaryDirectory() as folder:
        files = sorted(map(str, (ROOT / "proto/flotilla/v1").glob("*.proto")))
        code, said = quiet(sys.executable, "-m", "grpc_tools.protoc", "-I", str(ROOT / "proto"), f"--python_out={folder}",
                           f"--grpc_python_out={folder}", *files)
        assert code == 0, said
        script, log = Path(folder, "articles.py"), Path(folder, "server.log")
        script.write_text(program.replace(PORT, port))
        with open(log, "w") as output:
            server = subprocess.Popen([str(product), "up", "--data", f"{folder}/data", "--port", port], stdout=output, stderr=output,
                                      start_new_session=True, preexec_fn=ends_with_us)
        try:
            within(30, "server ready", lambda: "flotilla ready" in log.read_text())
            code, said = quiet(sys.executable, str(script), cwd=folder, timeout=60)
        finally:
            server.kill()
            server.wait()
    assert code == 0, said
    assert said == expected, f"the page shows another output than this:\n{said}"
    return f"{len(program.splitlines())} lines"


def run(report):
    report.check("documentation: the example for Python works", check_example)
