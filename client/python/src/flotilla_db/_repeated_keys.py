"""Counts the rows of a write that repeat a key, because the collection keeps only one row of each."""

import array
import re

import numpy

from ._errors import warn

_UUID = re.compile(r"(?:urn:uuid:|\{)?([0-9a-fA-F]{32}|[0-9a-fA-F]{8}-[0-9a-fA-F-]{27})\}?")


def _canonical(key: str) -> str:
    match = _UUID.fullmatch(key)
    return match[1].replace("-", "").lower() if match else key


class RepeatedKeys:
    """Needs 8 bytes for each row."""

    def __init__(self) -> None:
        self._hashes = array.array("q")

    def add(self, keys: list[int | str]) -> None:
        texts = list(map(str, keys))
        may_have_uuids = max(map(len, texts), default=0) >= 32
        self._hashes.extend(map(hash, map(_canonical, texts) if may_have_uuids else texts))

    def report(self) -> None:
        if len(self._hashes) < 2:
            return
        hashes = numpy.sort(self._hashes)
        if count := numpy.count_nonzero(hashes[1:] == hashes[:-1]):
            warn(f"an earlier row has the same key in {count} of {len(hashes)} rows; each key has one record")
