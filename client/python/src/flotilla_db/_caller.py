"""The rules for each method of the API: retries, request ids, read options, commit tokens and warnings."""

import contextlib
import itertools
import re
import threading
import urllib.parse
from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, TypeAlias, cast

import msgspec

from ._errors import invalid, warn
from ._hosts import ReadPreference
from ._transport import Call, Transport
from ._values import encode

Consistency: TypeAlias = Literal["linearizable", "bounded", "any"]
Message: TypeAlias = Mapping[str, Any]


def _methods(**services: str) -> frozenset[str]:
    return frozenset(f"{service}/{name}" for service, names in services.items() for name in names.split())


_READS = _methods(
    records="get scan scan_stream plan_scan count aggregate pipeline",
    search="search search_batch query neighbors",
)
_WRITES = _methods(records="upsert upsert_stream delete patch replace")
_REQUEST_STREAMS = _methods(records="upsert_stream replace pipeline")
_RESPONSE_STREAMS = _methods(records="scan_stream pipeline", search="neighbors", cluster="watch verify")
_IDEMPOTENT = ((_READS | _WRITES) - _REQUEST_STREAMS - _RESPONSE_STREAMS) | _methods(
    backups="cut keep describe read stage commit list jobs",
    cluster="describe plan moves status nodes summary partitions operate usage identify list_requests "
    "list_keys revoke_key list_syncs",
    collections="get list list_models analyze history changes",
)
TIMEOUT_S_MAX = 99_999
_MODEL_WAIT_S = 600
_TOKENS_MAX = 1024
# Proxies limit the length of a URL, often to 8 KiB.
_QUERY_BYTES_MAX = 4096
_COLLECTIONS_MAX = 1_000_000


@dataclass(frozen=True)
class Options:
    timeout: float = 30
    attempt_timeout: float = 10
    read_preference: ReadPreference = "balanced"
    consistency: Consistency | None = None
    max_lag_ms: int | None = None
    allow_partial: bool = False
    postgres_lsn: str = ""

    def __post_init__(self) -> None:
        for name, seconds in [("timeout", self.timeout), ("attempt_timeout", self.attempt_timeout)]:
            if not 0 < seconds <= TIMEOUT_S_MAX:
                raise invalid(name, f"must be above 0 and at most {TIMEOUT_S_MAX} seconds, got {seconds}")
        if self.read_preference not in ("balanced", "master", "replica", "nearest"):
            reason = f"must be balanced, master, replica or nearest, got {self.read_preference!r}"
            raise invalid("read_preference", reason)

    def read_options(self) -> dict[str, Any]:
        read: dict[str, Any] = {}
        if self.read_preference == "master":
            read["preference"] = "leader"
        elif self.read_preference != "balanced":
            read.update(preference=self.read_preference, consistency="bounded")
        if self.max_lag_ms is not None:
            read.update(max_lag_ms=self.max_lag_ms or 1, consistency="bounded")
        if self.consistency:
            read["consistency"] = self.consistency
        if self.allow_partial:
            read["partial"] = "allow"
        if self.postgres_lsn:
            read["postgres_lsn"] = self.postgres_lsn
        return read


class Session:
    """The newest commit token of each partition, by collection."""

    def __init__(self) -> None:
        self._log_indexes: dict[str, dict[int, int]] = {}
        self._lock = threading.Lock()

    def record_write(self, collection: str, tokens: Iterable[Message]) -> None:
        with self._lock:
            newest = dict(self._log_indexes.get(collection, {}))
            for token in tokens:
                newest[token["partition"]] = max(token["log_index"], newest.get(token["partition"], 0))
            # Partition ids only grow, so entries beyond the limits belong to deleted collections.
            self._log_indexes[collection] = dict(sorted(newest.items())[-_TOKENS_MAX:])
            if len(self._log_indexes) > _COLLECTIONS_MAX:
                del self._log_indexes[next(iter(self._log_indexes))]

    def tokens(self, collection: str) -> list[Message]:
        newest = self._log_indexes.get(collection, {})
        return [{"partition": partition, "log_index": index} for partition, index in newest.items()]


@dataclass
class Request:
    call: Call
    collection: str
    request_id: dict[str, int] | None


@dataclass(frozen=True)
class Caller:
    transport: Transport
    options: Options
    session: Session | None = None

    def with_long_timeout(self) -> "Caller":
        """For requests without retries that wait for the download of a model, or for a stream of texts."""
        return replace(self, options=replace(self.options, timeout=max(self.options.timeout, _MODEL_WAIT_S)))

    def _with_read_options(self, message: Message) -> Message:
        if "searches" in message:
            return {**message, "searches": [self._with_read_options(each) for each in message["searches"]]}
        read: dict[str, Any] = {**self.options.read_options(), **(message.get("read") or {})}
        if self.session and (tokens := self.session.tokens(message.get("collection", ""))):
            read["tokens"] = [*read.get("tokens", []), *tokens]
        return {**message, "read": read} if read else message

    def _encode(self, method: str, message: Message) -> bytes:
        if isinstance(message.get("table"), bytes):
            message = {**message, "table": msgspec.Raw(msgspec.json.encode(message["table"]))}
        if method == "records/pipeline":
            reads = {name: self._with_read_options(message[name]) for name in message.keys() - {"timeout_ms"}}
            return encode({**message, **reads})
        return encode(self._with_read_options(message) if method in _READS else message)

    def prepare(
        self, method: str, request: Message | Iterable[Message], *, has_binary_vectors: bool = False
    ) -> Request:
        if method not in _IDEMPOTENT and not re.fullmatch(r"[a-z0-9_]+/[a-z0-9_]+", method):
            raise invalid("method", f"must have the form service/method_name, got {method!r}")
        if isinstance(request, Mapping):
            request = [cast(Message, request)]
        elif method not in _REQUEST_STREAMS:
            raise invalid("request", f"must be a dict for {method}, got {type(request).__name__}")
        messages = iter(request)
        first = next(messages, dict[str, Any]())
        request_id = None
        if method in _WRITES and first and not first.get("request"):
            request_id = self.transport.reserve_request_id()
            first = dict[str, Any](first, request=request_id)
        body: bytes | Iterator[bytes]
        table_request = _table_request(first)
        if method in _REQUEST_STREAMS:
            body = (
                each["table"] if table_request else self._encode(method, each) + b"\n"
                for each in itertools.chain([first] if first else [], messages)
            )
        else:
            body = first["table"] if table_request else self._encode(method, first)
        call = Call(
            method,
            body,
            timeout=self.options.timeout,
            silence_max=min(self.options.attempt_timeout, self.options.timeout / 3),
            is_idempotent=method in _IDEMPOTENT,
            preference=self.options.read_preference if method in _READS else "master",
            has_binary_vectors=has_binary_vectors,
            has_response_stream=method in _RESPONSE_STREAMS,
            table_request=table_request,
        )
        return Request(call, str(first.get("collection")), request_id)

    async def finish(self, request: Request) -> dict[str, Any]:
        response = await self.transport.finish(request.call)
        # A failed write keeps its client id, because it can still be running.
        if request.request_id:
            self.transport.release_request_id(request.request_id)
        if self.session and request.call.method in _WRITES:
            self.session.record_write(request.collection, response.get("coverage", {}).get("indexes", []))
        _report_warnings(response)
        return response

    async def call(
        self, method: str, request: Message | Iterable[Message], *, has_binary_vectors: bool = False
    ) -> dict[str, Any]:
        if method in _RESPONSE_STREAMS:
            raise invalid("method", f"{method} returns a stream; use stream()")
        return await self.finish(self.prepare(method, request, has_binary_vectors=has_binary_vectors))

    async def stream(
        self, method: str, request: Message | Iterable[Message]
    ) -> AsyncGenerator[dict[str, Any], None]:
        if method not in _RESPONSE_STREAMS:
            raise invalid("method", f"{method} returns no stream; use call()")
        async with contextlib.aclosing(
            self.transport.stream(self.prepare(method, request).call)
        ) as responses:
            async for response in responses:
                _report_warnings(response)
                yield response


def _table_request(message: Message) -> str:
    """Returns the other fields of a write with a table, or nothing if the request must be JSON."""
    if not isinstance(message.get("table"), bytes):
        return ""
    query = urllib.parse.quote(encode({name: message[name] for name in message if name != "table"}), safe="")
    return query if len(query) <= _QUERY_BYTES_MAX else ""


def _report_warnings(response: Message) -> None:
    coverage = response.get("coverage", response)
    for warning in coverage.get("warnings", ()):
        warn(warning)
    if coverage is not response:
        for missing in coverage.get("missing", ()):
            warn(f"the result lacks partition {missing['partition']}: {missing['reason']}")
    for part in response.get("responses", ()):
        _report_warnings(part)
