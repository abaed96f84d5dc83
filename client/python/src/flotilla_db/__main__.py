"""`python -m flotilla_db` runs the program, also if its folder is not in `PATH`."""

import os
import sys

from ._errors import UnavailableError
from ._program import find_program

if __name__ == "__main__":
    try:
        program = find_program()
    except UnavailableError as error:
        sys.exit(f"error: {error}")
    try:
        os.execvp(program, [program, *sys.argv[1:]])
    except OSError as error:
        sys.exit(f"error: cannot run {program}: {error}")
