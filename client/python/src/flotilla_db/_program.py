"""Finds the program `flotilla`, which the wheel installs as a script."""

import os
from pathlib import Path

from ._errors import UnavailableError


def find_program() -> str:
    """Returns `FLOTILLA_BIN`, or the program of this installation. `PATH` can contain another version."""
    if program := os.environ.get("FLOTILLA_BIN"):
        return program
    # This import is slow, and `connect` does not need it.
    from importlib.metadata import distributions

    site = Path(__file__).parents[1]
    for distribution in distributions(name="flotilla-db", path=[str(site)]):
        recorded = [site / file for file in distribution.files or [] if file.name == "flotilla"]
        # `pip install --target` moves the scripts to `bin` after it has recorded their paths.
        for path in [site / "bin" / "flotilla", *recorded]:
            if path.is_file():
                return str(path.resolve())
    raise UnavailableError(
        "this installation of flotilla-db contains no server, which exists for Linux and macOS; "
        "use connect(), or set FLOTILLA_BIN to the path of the program"
    )
