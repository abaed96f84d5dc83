"""The results of the calls that concern branches and the past."""

from collections.abc import AsyncGenerator
from typing import Literal

from msgspec import Struct

from ._caller import Caller, Message
from ._models import Record
from ._results import records_from_json


class Change(Struct, repr_omit_defaults=True):
    """A record that differs between two states."""

    kind: Literal["added", "changed", "removed"]
    record: Record
    """A removed record has only its key."""
    previous: Record | None = None
    """The former record, with `with_previous`."""


class ChangePage(Struct):
    """A part of a watch. The changes of a key arrive in order; several between two pages arrive as one."""

    changes: list[Change]
    next: str
    """Continues the watch after this page, while the history contains this position."""
    is_complete: bool
    """Whether the pages so far lead to a state that each partition has had."""


class HistoryEvent(Struct):
    """A destructive call, or the other calls of one caller and operation within 2 s."""

    collection: str
    time_ms: int
    """Milliseconds since 1970."""
    caller: str
    operation: str
    records: int
    undo: str
    """The moment before the event. Empty if the history does not contain it."""
    is_step: bool = False
    """`Client.undo` without a moment takes back the last such event."""


class NamedMoment(Struct):
    """A moment that stays until it is deleted."""

    name: str
    """`NAME@LABEL`."""
    time_ms: int


class History(Struct):
    """The recent past of a collection."""

    events: list[HistoryEvent]
    """Newest first."""
    moments: list[NamedMoment]
    oldest_ms: int
    """The oldest available moment, in milliseconds since 1970, or 0."""
    keep_seconds: int
    parent: str
    """The collection that `Client.promote` would replace. Empty unless this is a branch."""
    branches: list[str]


class UndoResult(Struct):
    """The effect of `Client.undo`."""

    to: str
    """The moment."""
    added: int
    changed: int
    removed: int
    undo: str
    """The moment before the undo."""
    is_lower_bound: bool = False
    """More records may have changed. Without `dry_run` and a filter, the count ends at about 10,000."""


def _change_from_json(change: Message) -> Change:
    records = [change[name] for name in ("record", "previous") if name in change]
    return Change(change["kind"], *records_from_json(records, None))


async def change_pages(caller: Caller, request: Message) -> AsyncGenerator[ChangePage, None]:
    while True:
        page = await caller.call("collections/changes", request, has_binary_vectors=request["with_vectors"])
        yield ChangePage(list(map(_change_from_json, page["changes"])), page["next"], page["is_complete"])
        if not page["next"]:
            return
        request = {**request, "next": page["next"]}
