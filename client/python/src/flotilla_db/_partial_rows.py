"""Completes rows that lack the vectors or fields of their records, such as the hits of a search.

An upsert replaces whole records, so writing such a row would delete the parts that the read has omitted.
"""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from ._caller import Caller
from ._errors import NotFoundError, invalid
from ._input import Batch, Omission, pack
from ._values import normalized_key

# The options of the client may allow a replica, whose old values would overwrite newer ones.
_CURRENT = {"preference": "leader", "consistency": "linearizable", "partial": "deny", "max_lag_ms": 0}


async def complete(caller: Caller, collection: str, batch: Batch) -> Iterator[Batch]:
    """Reads the stored records, and returns batches with the same rows."""
    omissions = batch.omissions.values()
    request = {
        "collection": collection,
        "keys": [batch.keys[row - batch.rows.start] for row in batch.omissions],
        "with_payload": any(each.fields is not None for each in omissions),
        "with_vectors": any(each.vectors for each in omissions),
        "read": _CURRENT,
    }
    by_key: dict[int | str, Any] = {}
    # The write creates a missing collection from its template, or reports it.
    with contextlib.suppress(NotFoundError):
        response = await caller.call("records/get", request, has_binary_vectors=True)
        by_key = {normalized_key(record["key"]): record for record in response["records"]}
    records = msgspec.json.decode(batch.encoded)
    for row, omission in batch.omissions.items():
        record = records[row - batch.rows.start]
        _complete_record(record, by_key.get(normalized_key(record["key"])), omission, row)
    return pack(zip(batch.keys, records, strict=True), "data", batch.text_bytes > 0, batch.rows.start)


def _complete_record(record: dict[str, Any], stored: Any, omission: Omission, row: int) -> None:
    if stored is None:
        if omission.problem_if_new:
            raise invalid("vectors", omission.problem_if_new, row)
        return
    record["vectors"] |= {
        name: stored["vectors"][name] for name in omission.vectors if name in stored["vectors"]
    }
    if omission.fields is not None:
        record["payload"] = _merge(stored["payload"], record["payload"], omission.fields, "payload", row)


def _merge(
    stored: Mapping[str, Any], selected: Mapping[str, Any], paths: list[str], field: str, row: int
) -> dict[str, Any]:
    """Replaces the values of `stored` at the dotted paths, and adds new fields."""
    merged = {name: value for name, value in stored.items() if name not in paths}
    for name, value in selected.items():
        below = [path.removeprefix(f"{name}.") for path in paths if path.startswith(f"{name}.")]
        kind: type[Any] = merged.get(name).__class__
        if below and kind is list:
            problem = "was read only in part, without the positions in its list; select the whole field"
            raise invalid(f"{field}.{name}", problem, row)
        is_part = below and kind is dict and value.__class__ is dict
        merged[name] = _merge(merged[name], value, below, f"{field}.{name}", row) if is_part else value
    return merged
