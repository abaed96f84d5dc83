"""The requests of `upsert`, `patch` and `replace` for the batches of an input."""

import contextlib
import functools
from collections.abc import Callable, Iterator

from ._bulk import BulkWrite, add_response, batches_with_progress, before_write, locate_row
from ._caller import Caller, Message
from ._errors import FlotillaError
from ._input import Batch, Input
from ._models import WriteResult
from ._partial_rows import complete
from ._values import present

# The server applies a replacement at least at this rate.
_REPLACED_RECORDS_PER_S = 20_000


def patch_message(request: Message, batch: Batch) -> Message:
    if isinstance(batch.encoded, bytes):
        return {**request, "table": batch.encoded}
    patches = present(patches=batch.encoded, condition=request.get("condition"))
    return {"collection": request["collection"], "patches": patches}


async def write_input(
    caller: Caller,
    request: Message,
    source: Input,
    progress: bool | None,
    request_id: Callable[[bytes], Message] | None = None,
) -> WriteResult:
    """With `request_id`, which receives each encoded batch, the batches depend only on the input."""
    # The closure must not refer to `source`: a cycle would keep the data in memory after the call.
    is_patch = source.is_patch

    def message(batch: Batch) -> Message:
        fields = patch_message(request, batch) if is_patch else {**request, **batch.content("records")}
        return {**fields, "request": request_id(bytes(batch.encoded))} if request_id else fields

    method = "records/patch" if is_patch else "records/upsert"
    write = BulkWrite(caller, method, message, source.has_embedding)
    source.accepts_omissions = True
    source.is_merge = request.get("mode") == "merge"
    # Only a list of patches has a condition.
    source.accepts_arrow = not (is_patch and "condition" in request)
    if not request_id:
        source.batch_divisor = write.batch_divisor
    with contextlib.closing(batches_with_progress(source, request["collection"], progress)) as batches:
        # The tasks of a distributed job cannot share a step.
        row_count = None if request_id else lambda: source.row_count
        return await write.run(batches, row_count, functools.partial(complete, caller, request["collection"]))


async def replace_input(caller: Caller, fields: Message, source: Input, progress: bool | None) -> WriteResult:
    batch_starts: list[int] = []
    sent_rows: list[range] = []

    def messages() -> Iterator[Message]:
        count = 0
        for batch in batches_with_progress(source, fields["collection"], progress):
            batch_starts.append(batch.rows.start)
            yield batch.content("records") if count else {**fields, **batch.content("records")}
            count = batch.rows.stop
            request.call.extra_wait += batch.embedding_s
        if not count:
            yield fields
        sent_rows.append(range(count))
        request.call.extra_wait += count / _REPLACED_RECORDS_PER_S

    caller = caller.with_long_timeout() if source.has_embedding else caller
    with before_write():
        request = caller.prepare("records/replace", messages())
    try:
        return add_response(WriteResult(), await caller.finish(request))
    except FlotillaError as error:
        locate_row(error, 0, batch_starts)
        error.written = []
        error.uncertain = sent_rows if request.call.possible_effects and error.code != "aborted" else []
        raise
