"""Installs the packages in each documented way, and checks that they find their program. Checks the systemd unit."""

import os
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

import pytest
from servers import BINARY, ROOT

VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
PIP_OPTIONS = ["--no-index", "--no-deps", "--ignore-installed", "--no-compile", "--break-system-packages"]
# The cache of uv contains only the pinned versions.
UV_OPTIONS = ["--offline", "--constraints", Path(__file__).with_name("requirements.txt")]
PRINT_PROGRAM = "from flotilla_db._program import find_program; print(find_program())"


def run(*command, cwd=None, code=0, **variables):
    """Runs a command without `FLOTILLA_BIN`, and checks its exit code."""
    environment = {name: value for name, value in os.environ.items() if name != "FLOTILLA_BIN"} | variables
    result = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=300)
    assert result.returncode == code, result.stderr
    return result


@pytest.fixture
def wheel():
    (path,) = Path(os.environ["FLOTILLA_PACKAGES"]).glob("*.whl")
    return path


@pytest.fixture
def folder(tmp_path):
    """A folder with a space in its name. Installations are large, so it does not outlast the test."""
    yield tmp_path / "my packages"
    shutil.rmtree(tmp_path)


def test_wheel_opens_folder_with_only_its_declared_dependencies(wheel, folder):
    python = folder / "bin/python"
    run("uv", "venv", "--no-project", "--python", sys.executable, folder)
    run("uv", "pip", "install", *UV_OPTIONS, "--python", python, wheel)
    script = """
import flotilla_db
notes = flotilla_db.open("data").create_collection("notes", dims=2)
notes.upsert([{"key": 7, "vector": [1, 0]}])
print(notes.search([1, 0])[0].key)
"""
    assert run(python, "-c", script, cwd=folder, PATH="").stdout == "7\n"
    assert run(python, "-m", "flotilla_db", "--version", PATH="").stdout == f"flotilla {VERSION}\n"
    assert run(folder / "bin/flotilla-db", "--version").stdout == f"flotilla {VERSION}\n"


def test_target_installation_uses_its_own_program(wheel, folder):
    run(sys.executable, "-m", "pip", "install", *PIP_OPTIONS, "--target", folder, wheel)
    program = run(sys.executable, "-c", PRINT_PROGRAM, PYTHONPATH=folder).stdout.strip()
    assert (folder / "bin/flotilla").samefile(program)


def test_user_installation_uses_its_own_program(wheel, folder):
    # A virtual environment rejects --user. Its base interpreter borrows pip and the dependencies.
    python = Path(sys.executable).resolve()
    user_site = sysconfig.get_path("purelib", "posix_user", {"userbase": str(folder)})
    variables = {"PYTHONUSERBASE": folder, "PYTHONPATH": f"{user_site}:{sysconfig.get_path('purelib')}"}
    run(python, "-m", "pip", "install", *PIP_OPTIONS, "--user", wheel, **variables)
    program = run(python, "-c", PRINT_PROGRAM, **variables).stdout.strip()
    assert (folder / "bin/flotilla").samefile(program)


def test_wheel_without_program_connects_but_cannot_open(server, folder):
    run("hatchling", "build", "--no-hooks", "--target", "wheel", "--directory", folder, cwd=ROOT / "client/python")
    wheel = folder / f"flotilla_db-{VERSION}-py3-none-any.whl"
    run(
        "uv",
        "pip",
        "install",
        "--offline",
        "--no-deps",
        "--python",
        sys.executable,
        "--target",
        folder,
        wheel,
    )
    script = f"""
import os, select, socket
# Windows does not have these.
del os.fork, os.register_at_fork, select.poll, socket.AF_UNIX
import flotilla_db
print(flotilla_db.connect({server.url!r}).create_collection("notes").count())
flotilla_db.open("data")
"""
    result = run(sys.executable, "-c", script, cwd=folder, code=1)
    assert result.stdout == "0\n", result.stderr
    assert f"contains no server for {sysconfig.get_platform()}" in result.stderr


def test_uvx_runs_program(wheel):
    command = ["uvx", *UV_OPTIONS, "--python", sys.executable, "--from", wheel, "flotilla-db"]
    assert run(*command, "--version").stdout == f"flotilla {VERSION}\n"
    assert "no such command" in run(*command, "no such command", code=2).stderr


def test_npx_runs_program(node_project):
    assert (node_project / "node_modules/.bin/flotilla-db").exists()
    result = run("npx", "--offline", "flotilla-db", "--version", cwd=node_project)
    assert result.stdout == f"flotilla {VERSION}\n"


def test_packages_have_version_of_program(wheel):
    assert wheel.name.startswith(f"flotilla_db-{VERSION}-py3-none-")
    assert wheel.with_name(f"flotilla-db-{VERSION}.tgz").exists()


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd-analyze is missing")
def test_systemd_accepts_unit(tmp_path):
    unit = tmp_path / "flotilla.service"
    text = (ROOT / "deploy/flotilla.service").read_text()
    unit.write_text(text.replace("/usr/local/bin/flotilla", f'"{BINARY}"'))
    # An unknown key is only a warning. Other units of the machine can also have warnings.
    assert unit.name not in run("systemd-analyze", "verify", unit).stderr
