"""Finds the program `flotilla`, which the wheel installs as a script."""

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

from ._errors import UnavailableError

_FILE_NAME = "flotilla.exe" if sys.platform == "win32" else "flotilla"
# On Windows, the program then opens no window, and does not receive the Ctrl-C of this process's console.
CREATION_FLAGS = (
    subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP if sys.platform == "win32" else 0
)


def find_program() -> str:
    """Returns `FLOTILLA_BIN`, or the program of this installation. `PATH` can contain another version."""
    if program := os.environ.get("FLOTILLA_BIN"):
        return program
    # This import is slow, and `connect` does not need it.
    from importlib.metadata import distributions

    site = Path(__file__).parents[1]
    for distribution in distributions(name="flotilla-db", path=[str(site)]):
        recorded = [site / file for file in distribution.files or [] if file.name == _FILE_NAME]
        # `pip install --target` moves the scripts to `bin` after it has recorded their paths.
        for path in [site / "bin" / _FILE_NAME, *recorded]:
            if path.is_file():
                return str(path.resolve())
    raise UnavailableError(
        f"this installation of flotilla-db contains no server for {sysconfig.get_platform()}. "
        "Packages with a server exist for Linux with glibc 2.28 or later and macOS 13 or later on x86-64 "
        "and ARM64, and for Windows on x86-64. "
        "Use connect(), or build the program and set FLOTILLA_BIN to its path"
    )
