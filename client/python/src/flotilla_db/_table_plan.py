"""A scan with a fixed schema, for engines that need the types before they select columns."""

from __future__ import annotations

import base64
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import pyarrow

from ._arrow import read_batches
from ._caller import Caller
from ._collection import Collection
from ._filters import FilterLike
from ._frame_layout import FIELDS
from ._runtime import iterate, run
from ._values import Key, present, to_json


def caller_of(collection: Collection) -> Caller:
    return collection._inner._caller  # pyright: ignore[reportPrivateUsage]


@dataclass(frozen=True)
class TablePlan:
    request: dict[str, Any]
    schema: Any
    """A `pyarrow.Schema`."""
    rows: int
    size_bytes: int
    boundaries: list[Key]

    def batches(
        self, caller: Caller, columns: Sequence[str], *, is_sorted: bool, **options: Any
    ) -> Iterator[Any]:
        """Yields record batches with at least one column. `options` override fields of the `ScanRequest`."""
        # The server returns originals only with the column of their field.
        fields = [name.removeprefix("$original.") for name in columns if name.startswith("$original.")]
        names = {*columns, *fields, *(f"$payload.{name}" for name in fields)} - {FIELDS} or {"key"}
        schema = pyarrow.schema([field for field in self.schema if field.name in names])
        stream = pyarrow.BufferOutputStream()
        pyarrow.ipc.new_stream(stream, schema).close()
        table = {"schema": base64.b64encode(stream.getvalue().to_pybytes()).decode(), "sorted": is_sorted}
        return iterate(read_batches(caller, self.request | present(table=table, **options)))


def plan_table(
    collection: Collection,
    filter: FilterLike | None,
    fields: Sequence[str] | None,
    with_vectors: bool,
    **table: Any,
) -> TablePlan:
    """Finds the schema and the splits. `table` contains the `TableOptions`."""
    selection = present(filter=filter, fields=fields, with_payload=fields is None, with_vectors=with_vectors)
    request = {"collection": collection.name, **to_json(selection, "filter")}
    # The server reads all records before it answers.
    caller = caller_of(collection).with_long_timeout()
    plan = run(caller.call("records/plan_scan", request | {"table": present(**table)}))
    if plan["moment"]:
        request["collection"] = f"{collection.name}@{plan['moment']}"
    schema: Any = pyarrow.ipc.open_stream(base64.b64decode(plan["schema"])).schema.remove_metadata()
    if fields is not None:
        schema = pyarrow.schema([*schema, (FIELDS, pyarrow.list_(pyarrow.string()))])
    return TablePlan(request, schema, plan["rows"], plan["bytes"], plan["boundaries"])
