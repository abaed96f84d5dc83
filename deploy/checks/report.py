"""Prints the result of each check and a summary."""

import re
import time
import traceback

from suite import skip_error


class Skip(Exception):
    """The check cannot run on this machine. It fails, unless tests/allowed-skips.txt names it."""


class Report:
    def __init__(self):
        self.good = self.failed = self.skipped = 0

    def check(self, name, work, *args):
        """Runs `work`, which returns a note or raises an exception. Returns the note, or None on failure."""
        began = time.monotonic()
        try:
            note = work(*args)
        except Skip as why:
            if error := skip_error("deploy/" + re.sub("[:,]", "", name), why):
                self.failed += 1
                print(f"FAILED  {name}: {error}", flush=True)
            else:
                self.skipped += 1
                print(f"SKIPPED {name}: {why}", flush=True)
            return None
        except Exception as why:  # any exception is a failure of the check
            self.failed += 1
            detail = str(why) if isinstance(why, (AssertionError, Findings)) else traceback.format_exc()
            print(f"FAILED  {name}: {detail}", flush=True)
            return None
        self.good += 1
        print(f"good    {name}: {note} ({time.monotonic() - began:.1f} s)", flush=True)
        return note

    def close(self):
        """Prints a summary line. Returns the exit code."""
        print(f"deployment checks: {self.good} passed, {self.failed} failed, {self.skipped} skipped")
        return 1 if self.failed else 0


class Findings(Exception):
    """All errors that a check has found."""

    def __init__(self, found):
        super().__init__("".join(f"\n    {one}" for one in found))


def raise_findings(found):
    """Raises an exception with all errors, if there are any."""
    found = list(found)
    if found:
        raise Findings(found)
