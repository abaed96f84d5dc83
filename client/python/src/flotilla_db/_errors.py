"""Exceptions and warnings of the client."""

import inspect
import re
import warnings
from collections.abc import Mapping
from typing import Any


class FlotillaWarning(UserWarning):
    """A probable mistake, such as an unknown field, or a result that lacks a part of the data."""


class FlotillaError(Exception):
    """A failed call. The subclasses show how to react; this class itself is a defect or damaged data."""

    code: str = "internal"
    """The gRPC status code in lower case. A broken connection is `unavailable`."""
    reason: str = ""
    """A finer cause, such as `QUORUM_LOST` or `TENANT_LIMIT`. Can be empty."""
    retry_after_ms: int | None = None
    """The delay after which the server advises a retry."""
    written: list[range] | None = None
    """After `upsert`, `replace`, `patch` or `delete`: the input rows that were applied, without conflicts."""
    uncertain: list[range] | None = None
    """The input rows that may or may not have been applied. All other rows were not applied."""

    def __init__(self, message: str, *, field: str | None = None, row: int | None = None) -> None:
        super().__init__(message)
        self.message = message
        """The description, without the row."""
        self.field = field
        """The invalid argument, or the path of the invalid value."""
        self.row = row
        """The position of the invalid record in the input, from 0."""
        self.metadata: dict[str, str] = {}
        """Details of `reason`, such as the name of a tenant limit."""

    def __str__(self) -> str:
        text = self.message if self.row is None else f"row {self.row}: {self.message}"
        if self.written is None:
            return text
        return f"{text} ({describe_outcome(self.written, self.uncertain or [])})"


class InvalidArgumentError(FlotillaError, ValueError):
    """The unchanged call fails again. See `field` and `row`; other causes include a full quota."""

    code = "invalid_argument"


class NotFoundError(FlotillaError):
    """The collection, or a record that a query refers to, does not exist."""

    code = "not_found"


class AlreadyExistsError(FlotillaError):
    """The name is in use."""

    code = "already_exists"


class AccessDeniedError(FlotillaError):
    """The credentials are missing or invalid, or do not grant the call."""

    code = "permission_denied"


class OverloadedError(FlotillaError):
    """An overload or a rate limit lasted until the timeout. See `retry_after_ms`."""

    code = "resource_exhausted"


class UnavailableError(FlotillaError):
    """The server could not complete the call in time or in its present state. A later call can succeed."""

    code = "unavailable"


class MismatchError(FlotillaError):
    """The final comparison of `migrate` has found a difference. The copied records remain."""

    code = "data_loss"


_CLASSES: dict[str, type[FlotillaError]] = {
    "invalid_argument": InvalidArgumentError,
    "out_of_range": InvalidArgumentError,
    "unimplemented": InvalidArgumentError,
    "not_found": NotFoundError,
    "already_exists": AlreadyExistsError,
    "unauthenticated": AccessDeniedError,
    "permission_denied": AccessDeniedError,
    "resource_exhausted": OverloadedError,
    "unavailable": UnavailableError,
    "deadline_exceeded": UnavailableError,
    "aborted": UnavailableError,
    "cancelled": UnavailableError,
    "failed_precondition": InvalidArgumentError,
}
_RANGES_SHOWN_MAX = 8


def error_with_code(code: str, message: str) -> FlotillaError:
    error = _CLASSES.get(code, FlotillaError)(message)
    error.code = code
    return error


def error_from_json(body: Mapping[str, Any]) -> FlotillaError:
    """Raises `KeyError` for the error of another program."""
    if body["code"] not in (*_CLASSES, "internal", "unknown", "data_loss"):
        raise KeyError("code")
    error = error_with_code(body["code"], body["message"])
    if isinstance(error, OverloadedError) and "retry_after_ms" not in body:
        # Waiting does not resolve this limit.
        error = InvalidArgumentError(body["message"])
        error.code = body["code"]
    error.field = body.get("field")
    error.reason = body.get("reason", "")
    error.metadata = body.get("metadata", {})
    error.retry_after_ms = body.get("retry_after_ms")
    return error


def invalid(field: str, problem: str, row: int | None = None) -> InvalidArgumentError:
    return InvalidArgumentError(f"{field}: {problem}", field=field, row=row)


def describe_outcome(written: list[range], uncertain: list[range]) -> str:
    text = f"rows written: {_describe_rows(written)}"
    return f"{text}; possibly written: {_describe_rows(uncertain)}" if uncertain else text


def _describe_rows(ranges: list[range]) -> str:
    parts = [f"{rows[0]} to {rows[-1]}" if len(rows) > 1 else str(rows.start) for rows in ranges]
    if len(parts) > _RANGES_SHOWN_MAX:
        parts[_RANGES_SHOWN_MAX:] = ["..."]
    return ", ".join(parts) or "none"


def warn(message: str) -> None:
    """Attributes the warning to the first caller outside of this package."""
    frame = inspect.currentframe()
    level = 1
    while frame and frame.f_globals.get("__name__", "").startswith("flotilla_db."):
        frame = frame.f_back
        level += 1
    # A terminal would execute the control characters in a field name.
    message = re.sub(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]", lambda found: f"\\u{ord(found[0]):04x}", message)
    warnings.warn(message, FlotillaWarning, stacklevel=level)
