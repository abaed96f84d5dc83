"""The size of a run, the allowed skips and free ports, for all tests and checks in Python."""

import collections
import os
import socket
import sys
from pathlib import Path

IS_LONG = bool(os.environ.get("FLOTILLA_TEST_LONG"))
# Stays well below the usual limit of 1,024 open files.
RESERVATIONS_MAX = 256

_reservations = collections.deque()


def skip_error(name, reason):
    """Returns the failure of a test that cannot run, or None if the list allows this."""
    name = "_".join(name.split())
    lines = (Path(__file__).parents[1] / "allowed-skips.txt").read_text().splitlines()
    if any(line.partition(": ")[0] == name for line in lines):
        return None
    return f"{reason}; tests/allowed-skips.txt does not name {name}"


def free_port():
    """Returns a port that concurrent tests and outgoing connections cannot occupy, even while its server restarts."""
    # Linux does not assign the port of a bound socket again, but lets a server with SO_REUSEADDR listen on it.
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    port = reservation.getsockname()[1]
    _reservations.append(reservation)
    if len(_reservations) > RESERVATIONS_MAX or sys.platform != "linux":
        _reservations.popleft().close()
    return port
