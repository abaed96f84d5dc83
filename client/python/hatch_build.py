"""Compiles the program and adds it to the wheel. `hatchling build --no-hooks` omits it.

FLOTILLA_WHEEL_PROGRAM        an existing program, so that nothing is compiled
FLOTILLA_WHEEL_PLATFORM       its platform tag; by default, that of this machine
FLOTILLA_WHEEL_UNCOMPRESSED   saves time in tests
"""

import json
import os
import shutil
import subprocess
import zlib
from pathlib import Path

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from packaging.tags import platform_tags

FEATURES = "operator,gpu,onnx,mcp,documents,postgres"


def compile_program(workspace: Path) -> str:
    if not shutil.which("cargo"):
        raise SystemExit("this build requires Rust, but cargo is missing; see docs/src/getting-started.md")
    command = ["cargo", "rustc", "--release", "--locked", "--package=flotilla", "--bin=flotilla"]
    # Symbols would add a fifth to the size of the wheel.
    command += [f"--features={FEATURES}", "--message-format=json-render-diagnostics", "--", "-Cstrip=symbols"]
    output = subprocess.check_output(command, cwd=workspace)
    (program,) = filter(None, (json.loads(line).get("executable") for line in output.splitlines()))
    return program


class ProgramHook(BuildHookInterface):
    def initialize(self, version, build_data):
        program = os.environ.get("FLOTILLA_WHEEL_PROGRAM") or compile_program(Path(self.root).parents[1])
        platform = os.environ.get("FLOTILLA_WHEEL_PLATFORM") or next(platform_tags())
        name = "flotilla.exe" if platform.startswith("win") else "flotilla"
        build_data.update(pure_python=False, tag=f"py3-none-{platform}", shared_scripts={program: name})
        if (notices := Path(program).with_name("NOTICES")).exists():
            build_data["extra_metadata"][str(notices)] = notices.name
        if os.environ.get("FLOTILLA_WHEEL_UNCOMPRESSED"):
            # hatchling has no setting for the level.
            zlib.Z_DEFAULT_COMPRESSION = zlib.Z_NO_COMPRESSION
