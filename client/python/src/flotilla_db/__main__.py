"""`flotilla-db` and `python -m flotilla_db` run the program, also if its folder is not in `PATH`."""

import os
import signal
import subprocess
import sys

from ._errors import UnavailableError
from ._program import find_program


def main() -> None:
    try:
        command = [find_program(), *sys.argv[1:]]
    except UnavailableError as error:
        sys.exit(f"error: {error}")
    try:
        if sys.platform == "win32":
            # Windows cannot replace a process. The console also sends these signals to the program.
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            signal.signal(signal.SIGBREAK, signal.SIG_IGN)
            sys.exit(subprocess.call(command))
        os.execvp(command[0], command)
    except OSError as error:
        sys.exit(f"error: cannot run {command[0]}: {error}")


if __name__ == "__main__":
    main()
