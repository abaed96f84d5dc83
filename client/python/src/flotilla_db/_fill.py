"""Follows the background work that computes derived vectors."""

import contextlib
import time

from ._bulk import Progress
from ._caller import Caller
from ._errors import error_with_code, warn
from ._models import CollectionSpec
from ._schema import spec_from_json

_FILL_INTERVAL_S = 1


async def wait_for_fill(
    caller: Caller, name: str, timeout: float | None, progress: bool | None
) -> CollectionSpec:
    started = time.monotonic()
    errors: set[str] = set()
    with contextlib.closing(Progress(name, progress)) as bar:
        while True:
            response = await caller.call("collections/get", {"name": name})
            spec = spec_from_json(response["collection"])
            statuses = response["status"].get("embeddings", {}).values()
            # The bar shows the vector with the most work left.
            counts = [(status["pending"], status["embedded"]) for status in statuses]
            pending, embedded = max(counts, default=(0, 0))
            bar.update(embedded, embedded + pending)
            is_filling = any(
                params.embedding and params.embedding.filling for params in spec.vectors.values()
            )
            if not (is_filling or pending or response["status"]["coverage"]["missing"]):
                return spec
            previous = errors
            errors = {status["error"] for status in statuses if status["error"]}
            for error in errors - previous:
                warn(error)
            if timeout is not None and time.monotonic() - started >= timeout:
                message = f"the embeddings are incomplete after {timeout} s, with {pending} pending"
                raise error_with_code("deadline_exceeded", "; ".join([message, *errors]))
            await caller.transport.runtime.sleep(_FILL_INTERVAL_S)
