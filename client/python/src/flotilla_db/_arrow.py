"""Reads the record batches of a scan. The readers of pyarrow cannot wait in asyncio, so this one splits the
IPC stream into its messages.
"""

from __future__ import annotations

import struct
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Any

import msgspec

from ._caller import Caller, Message
from ._connection import Connection
from ._errors import FlotillaError, error_from_json, error_with_code, warn
from ._frame_layout import FIELDS
from ._results import optional_module

if TYPE_CHECKING:
    import pyarrow

_PREFIX = struct.Struct("<4si")
_CONTINUATION = b"\xff\xff\xff\xff"
# Without a schema, the server reads all records before its first byte.
_TYPES_WAIT_S = 600


def _body_bytes(metadata: bytes) -> int:
    """Returns `bodyLength`, the fourth field of the FlatBuffers table `Message`."""
    (table,) = struct.unpack_from("<I", metadata)
    offsets = table - struct.unpack_from("<i", metadata, table)[0]
    offsets_bytes, offset = struct.unpack_from("<H8xH", metadata, offsets)
    return struct.unpack_from("<q", metadata, table + offset)[0] if offsets_bytes > 10 and offset else 0


def _interruption(tail: bytes = b"") -> FlotillaError:
    try:
        message = msgspec.json.decode(tail)
        return error_from_json(message.get("error", message))
    except (msgspec.DecodeError, AttributeError, KeyError, TypeError):
        return error_with_code("unavailable", "the table is incomplete, because its stream has ended early")


async def _read_message(connection: Connection, timeout: float) -> Any:
    """Returns a buffer of Arrow with the next message, or `None` after the end marker."""
    prefix = await connection.read(_PREFIX.size, timeout)
    if len(prefix) < _PREFIX.size:
        raise _interruption()
    marker, size = _PREFIX.unpack(prefix)
    if marker != _CONTINUATION:
        raise error_with_code("internal", "the response is not a stream of Arrow")
    if not size:
        return None
    metadata = await connection.read(size, timeout)
    if len(metadata) < size:
        raise _interruption(metadata)
    head = prefix + metadata
    message = optional_module("pyarrow").allocate_buffer(len(head) + _body_bytes(metadata))
    target = memoryview(message).cast("B")
    target[: len(head)] = head
    if not await connection.read_into(target[len(head) :], timeout):
        raise _interruption()
    return message


async def read_batches(caller: Caller, request: Message) -> AsyncGenerator[pyarrow.RecordBatch, None]:
    """Yields the batches of a `ScanRequest` as they arrive: at least one, which can be empty.

    With `fields`, a further column contains them, so that a write does not delete the others.
    Retries until the first byte. A stream that breaks later raises `FlotillaError`.
    """
    arrow = optional_module("pyarrow")
    # All batches share this column.
    selections: Any = ()

    def with_selection(batch: Any) -> Any:
        nonlocal selections
        if (paths := request.get("fields")) is None:
            return batch
        if len(selections) <= len(batch):
            selections = arrow.repeat(arrow.scalar(list(paths), arrow.list_(arrow.string())), len(batch) + 1)
        return batch.append_column(FIELDS, selections[: len(batch)])

    call = caller.prepare("records/scan_stream", request).call
    call.reads_table = call.is_idempotent = True
    if not request.get("table", {}).get("schema"):
        call.extra_wait = _TYPES_WAIT_S
    await caller.transport.finish(call)
    assert call.in_flight
    host, connection = call.in_flight
    try:
        schema = arrow.ipc.read_schema(await _read_message(connection, call.timeout))
        metadata: dict[bytes, bytes] = schema.metadata or {}
        for line in metadata.get(b"flotilla.warnings", b"").decode().splitlines():
            warn(line)
        schema = schema.remove_metadata()
        is_empty = True
        while (message := await _read_message(connection, call.timeout)) is not None:
            is_empty = False
            yield with_selection(arrow.ipc.read_record_batch(message, schema))
        # The connection is free after the end of the response.
        if not await connection.read(1, call.timeout):
            call.in_flight = None
            host.release(connection)
        if is_empty:
            yield with_selection(arrow.RecordBatch.from_pylist([], schema=schema))
    finally:
        call.abandon()
