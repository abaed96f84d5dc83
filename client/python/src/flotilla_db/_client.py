"""The clients, and the functions that create them."""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections.abc import AsyncGenerator, Awaitable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

import msgspec

from ._caller import Caller, Consistency, Message, Options, Session
from ._collection import AsyncCollection, Collection
from ._errors import FlotillaError, NotFoundError, error_with_code, invalid
from ._filters import FilterLike
from ._history import Change, ChangePage, History, UndoResult, change_pages
from ._hosts import FilePath, Host, Hosts, ReadPreference, parse_hosts, tls_context
from ._ingest import ImportReport, IngestReport, run_import, run_ingest
from ._local_server import LocalServer
from ._models import Distance, Embedding, TextSettings, VectorParams
from ._runtime import BlockingRuntime, Runtime, blocking, converted, iterate, run
from ._schema import fields_to_json, has_embedding, spec_from_json, vector_params
from ._transport import Transport
from ._values import Key, present

_LIST_PAGE_SIZE = 1_000
_WATCH_WAIT_MS = 20_000


class AsyncClient:
    """`Client` for asyncio. Use it in one event loop at a time. Each running call has its own connection."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    def __repr__(self) -> str:
        return f"AsyncClient({', '.join(repr(host.address.url) for host in self._caller.transport.hosts)})"

    def collection(self, name: str) -> AsyncCollection:
        """Returns a collection by its name or alias, without a call to the server. Short form: `db[name]`."""
        return AsyncCollection(self._caller, name)

    __getitem__ = collection
    # Otherwise `name in db` would try `db[0]`, `db[1]` and so on without an end.
    __iter__ = None

    async def create_collection(
        self,
        name: str,
        dims: int | None = None,
        *,
        distance: Distance | None = None,
        embedding: str | Embedding | None = None,
        vectors: Mapping[str, int | Embedding | VectorParams] | None = None,
        fields: Mapping[str, str] | None = None,
        text_settings: Mapping[str, TextSettings] | None = None,
        exist_ok: bool = False,
        strict: bool = False,
        lenient_fields: Sequence[str] | None = None,
        partitions: int | None = None,
        replication_factor: int | None = None,
        strategy: Literal["consistent_hash", "range", "shard_key"] | None = None,
        split_points: Sequence[Key] | None = None,
        shard_delimiter: str | None = None,
    ) -> AsyncCollection:
        """Creates an empty collection.

        Args:
            dims: The dimensions of the vector `default`, with `distance` (default: cosine).
            embedding: The server derives the vector `default` from text. A name from `models` embeds the
                field `text`. The call waits up to 10 minutes for the download of a model.
            vectors: Further vectors by name: their dimensions, their embedding or their parameters.
            fields: The payload fields to index, with their types: keyword, integer, float, bool, datetime,
                uuid, geo or text. Text can have a language and options: `text:french/code/ignore_accents`.
            text_settings: Stop words, synonyms and BM25 parameters, by text field.
            exist_ok: Returns an existing collection if it has these vectors and fields. After
                `Collection.change_model`, the former model only causes a warning.
            strict: Rejects payload fields that are not declared.
            lenient_fields: Declared fields that also accept values of other types.
            partitions: 1 to 256. Default: one for each shard node.
            replication_factor: 1, 2, 3 or 5. Default: the number of shard nodes, up to 3.
            strategy: Assigns keys to partitions: by hash, by `split_points`, or up to the `shard_delimiter`.

        Raises:
            AlreadyExistsError: The name is in use, or with `exist_ok` the schema differs.
        """
        declared = vector_params(vectors or {})
        if isinstance(embedding, str):
            embedding = Embedding(embedding)
        if dims is not None or distance is not None or embedding is not None:
            if "default" in declared:
                raise invalid(
                    "vectors", "must not contain 'default' together with dims, distance or embedding"
                )
            declared["default"] = VectorParams(dims, distance, embedding=embedding)
        spec = fields_to_json(fields or {}, "fields") | present(
            name=name,
            vectors=declared,
            text_settings=text_settings,
            strict=strict or None,
            lenient_fields=lenient_fields,
            partitions=partitions,
            replication_factor=replication_factor,
            strategy=strategy,
            split_points=split_points,
            shard_delimiter=shard_delimiter,
        )
        caller = self._caller.with_long_timeout() if has_embedding(declared) else self._caller
        response = await caller.call("collections/create", present(spec=spec, exist_ok=exist_ok or None))
        return AsyncCollection(self._caller, name, spec_from_json(response["collection"]))

    async def ingest(
        self,
        folder: FilePath,
        collection: str = "documents",
        *,
        model: str | None = None,
        fields: Mapping[str, object] | None = None,
        encoding: str | None = None,
        progress: bool = True,
    ) -> IngestReport:
        """Stores the documents, sheets, slides, mails and scans of a folder, or one file.

        It runs `flotilla ingest`. A later call writes only the changes, removes deleted files, and continues
        after an interruption.

        Args:
            collection: It is created if it is missing.
            model: The embedding model of a new collection. Default: the only one in `models`.
            fields: Added to all records, such as `{"team": "sales"}`.
            encoding: That of text files which do not state one. Default: guessed.
            progress: Shows the progress and the skipped files on standard error.
        """
        # This call checks the credentials, and finds a host that answers.
        await self.models()
        options = {"collection": collection, "model": model, "encoding": encoding}
        return await run_ingest(self._caller.transport, folder, options, fields or {}, progress)

    async def import_file(
        self, path: FilePath, collection: str, *, progress: bool = True, **options: object
    ) -> ImportReport:
        """Imports a file or a folder of CSV, workbooks, JSON or Parquet, with `flotilla import`.

        `options` are those of that command, such as `key="id"`, `create=True`, `mode="merge"` or
        `date_order="dmy"`. A list repeats an option. An invalid file changes nothing.
        """
        await self.models()
        options |= {"collection": collection, "records": os.path.expanduser(path)}
        return await run_import(self._caller.transport, options, progress)

    async def delete_collection(
        self, name: str, *, missing_ok: bool = False, permanent: bool = False
    ) -> None:
        """Deletes a collection with its records and aliases. Raises `NotFoundError` unless `missing_ok`.

        Unless it is `permanent`, `undo` brings the collection back until its history ends. A permanent
        deletion fails while the collection has a branch, a named moment or a snapshot.
        """
        try:
            request = present(name=name, permanent=permanent or None)
            response = await self._caller.call("collections/delete", request)
        except NotFoundError:
            if not missing_ok:
                raise
            return
        if pending := "; ".join(response.get("pending", ())):
            raise error_with_code("failed_precondition", f"deleted, but not erased yet: {pending}")

    async def rename_collection(self, name: str, to: str) -> None:
        """Gives a collection an unused name. Its aliases and its history follow it."""
        await self._caller.call("collections/rename", {"name": name, "to": to})

    async def branch(self, source: str, name: str) -> AsyncCollection:
        """Creates an independent collection with the records and indexes of another one, without a copy.

        Args:
            source: A collection, or `NAME@MOMENT`. A moment is a time in RFC 3339, a label, or the `undo` of
                a result. All reads accept such a name too.
            name: The new collection. `NAME@LABEL` instead keeps a read-only moment until it is deleted.
        """
        await self._caller.call("collections/branch", {"source": source, "name": name})
        return self.collection(name)

    async def promote(self, branch: str, *, force: bool = False) -> None:
        """Atomically gives a branch the name of its parent. Fails if that has changed, unless `force`."""
        await self._caller.call("collections/promote", {"name": branch, "force": force})

    @contextlib.asynccontextmanager
    async def publish(self, name: str, branch: str) -> AsyncGenerator[AsyncCollection, None]:
        """Like `Client.publish`, for an `async with` block."""
        collection = await self.branch(name, branch)
        try:
            yield collection
        except BaseException:
            with contextlib.suppress(FlotillaError):
                await self.delete_collection(branch)
            raise
        await self.promote(branch)

    async def undo(
        self, name: str, to: str | None = None, *, filter: FilterLike | None = None, dry_run: bool = False
    ) -> UndoResult:
        """Atomically returns a collection to a moment, or brings back a deleted one.

        Args:
            to: The moment. Default: the one before the last step, unless other calls have written since.
            filter: Restores only the records that matched at the moment or match now, and keeps the schema.
            dry_run: Changes nothing, and counts the records that would change.
        """
        if to == "":
            raise invalid("to", "is empty: the call had no moment before it; see history()")
        request = present(name=name, to=to, filter=filter, dry_run=dry_run)
        response = await self._caller.with_long_timeout().call("collections/undo", request)
        return msgspec.convert(response, UndoResult)

    async def history(self, name: str = "", *, limit: int = 100) -> History:
        """Returns the last events of a collection. Without a name, those of the deleted collections."""
        response = await self._caller.call("collections/history", {"name": name, "limit": limit})
        return msgspec.convert(response, History)

    async def diff(
        self,
        old: str,
        new: str,
        *,
        filter: FilterLike | None = None,
        with_vectors: bool = False,
        with_previous: bool = False,
    ) -> AsyncGenerator[Change, None]:
        """Yields the changes that lead from one collection or `NAME@MOMENT` to another."""
        request = present(filter=filter, with_vectors=with_vectors, with_previous=with_previous)
        async for page in change_pages(self._caller, request | {"from": old, "collection": new}):
            for change in page.changes:
                yield change

    def watch(
        self,
        name: str,
        *,
        snapshot: bool = False,
        since: str | None = None,
        after: str | None = None,
        filter: FilterLike | None = None,
        with_vectors: bool = False,
        with_previous: bool = False,
    ) -> AsyncGenerator[ChangePage, None]:
        """Yields pages of committed changes without an end, by default from the first iteration on.

        Args:
            snapshot: Starts with all records as additions.
            since: Starts at this moment.
            after: Continues after the page with this `next`. Fails if the history has ended there.
            filter: A record that starts to match is added, and one that ceases to match is removed.
        """
        start = f"{name}@{since}" if since else "" if snapshot else name
        request = present(next=after, filter=filter, with_vectors=with_vectors, with_previous=with_previous)
        request |= {"collection": name, "from": start, "follow": True, "wait_ms": _WATCH_WAIT_MS}
        return change_pages(self._caller, request)

    async def collections(self, *, prefix: str = "") -> list[str]:
        """Returns the sorted names of all collections with this prefix that the caller may read."""
        return (await self._list(prefix))[0]

    async def _list(self, prefix: str) -> tuple[list[str], dict[str, str]]:
        """Returns the names and the aliases of all pages."""
        names: list[str] = []
        aliases: dict[str, str] = {}
        request: Message = {"prefix": prefix, "page_size": _LIST_PAGE_SIZE}
        while True:
            page = await self._caller.call("collections/list", request)
            names += [collection["spec"]["name"] for collection in page["collections"]]
            aliases |= page["aliases"]
            if not page["next_after"]:
                return names, aliases
            request = {**request, "after": page["next_after"]}

    async def models(self) -> list[str]:
        """Returns the sorted names of the models that the server allows for embeddings and reranking."""
        return [model["name"] for model in (await self._caller.call("collections/list_models", {}))["models"]]

    async def syncs(self) -> list[dict[str, Any]]:
        """Returns `name`, `spec` and `status` of each sync from PostgreSQL. Only for cluster admins."""
        return (await self._caller.call("cluster/list_syncs", {}))["syncs"]

    async def aliases(self) -> dict[str, str]:
        """Returns the name of the collection of each alias."""
        return (await self._list(""))[1]

    async def update_aliases(self, aliases: Mapping[str, str | None]) -> None:
        """Atomically points each alias to a collection, or removes it with `None`."""
        changes = [
            present(alias=alias, collection=name, remove=True if name is None else None)
            for alias, name in aliases.items()
        ]
        await self._caller.call("collections/update_aliases", {"changes": changes})

    def session(self) -> AsyncClient:
        """Returns a client with reads that see its own writes on any replica. It shares the connections."""
        return AsyncClient(dataclasses.replace(self._caller, session=Session()))

    def with_options(
        self,
        *,
        timeout: float | None = None,
        attempt_timeout: float | None = None,
        read_preference: ReadPreference | None = None,
        consistency: Consistency | None = None,
        max_lag_ms: int | None = None,
        allow_partial: bool | None = None,
        postgres_lsn: str | None = None,
    ) -> AsyncClient:
        """Returns a client with other options, and the same connections and session. See also `connect`.

        Args:
            consistency: Default: bounded for `replica`, `nearest` and `max_lag_ms`, else linearizable.
            max_lag_ms: A bounded read includes all writes older than this. Default: 5,000 ms.
            allow_partial: Reads omit partitions that do not answer, with a `FlotillaWarning`.
            postgres_lsn: Reads wait up to `timeout` until the sync of their collection has reached this
                position of PostgreSQL, such as `0/16B3748`.
        """
        changes = present(
            timeout=timeout,
            attempt_timeout=attempt_timeout,
            read_preference=read_preference,
            consistency=consistency,
            max_lag_ms=max_lag_ms,
            allow_partial=allow_partial,
            postgres_lsn=postgres_lsn,
        )
        options = dataclasses.replace(self._caller.options, **changes)
        return AsyncClient(dataclasses.replace(self._caller, options=options))

    async def call(self, method: str, request: Message | Iterable[Message] | None = None) -> dict[str, Any]:
        """Calls any method of the HTTP API, such as `cluster/status`, with the retries of the typed methods.

        For a method with a request stream, `request` is an iterable of messages. Bytes are base64 text.
        """
        return await self._caller.call(method, {} if request is None else request)

    def stream(
        self, method: str, request: Message | Iterable[Message] | None = None
    ) -> AsyncGenerator[dict[str, Any], None]:
        """Like `call`, for a response stream. It first sends all requests, and is not retried."""
        return self._caller.stream(method, {} if request is None else request)

    @property
    def url(self) -> str:
        """The address for other clients, which also need `api_key`.

        For an opened folder, the first use opens a port on 127.0.0.1, until its server stops.
        """
        transport = self._caller.transport
        return transport.server.port.url if transport.server else transport.hosts[0].address.url

    @property
    def api_key(self) -> str | None:
        """The key for `url`. That of an opened folder grants all rights, until its server stops."""
        transport = self._caller.transport
        return transport.server.port.api_key if transport.server else transport.api_key

    async def console(self, *, browser: bool = True) -> str:
        """Shows the console of an opened folder in a browser. Returns its link, which contains `api_key`.

        The console works while the folder is open. With `browser=False`, the call only returns the link.
        """
        server = self._caller.transport.server
        if not server:
            raise invalid("console", f"requires open(); this server has it at {self.url}/dashboard/")
        flags = ["--browser"] if browser else []
        return await self._caller.transport.runtime.run_blocking(lambda: server.listen(*flags).console)

    async def close(self) -> None:
        """Closes this client and those that share its connections.

        The last user of an opened folder waits until its server has stopped.
        """
        await self._caller.transport.close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


def _blocking_client(inner: AsyncClient) -> Client:
    return Client(inner)


def _blocking_collection(creation: Awaitable[AsyncCollection]) -> Collection:
    return Collection(run(creation))


def _blocking_stream(messages: AsyncGenerator[dict[str, Any], None]) -> Iterator[dict[str, Any]]:
    return iterate(messages)


def _blocking_changes(changes: AsyncGenerator[Change, None]) -> Iterator[Change]:
    return iterate(changes)


def _blocking_pages(pages: AsyncGenerator[ChangePage, None]) -> Iterator[ChangePage]:
    return iterate(pages)


class Client:
    """A database, from `open` or `connect`. Threads and forked processes can share it.

    All calls raise a subclass of `FlotillaError`, and report warnings of the server as `FlotillaWarning`.
    """

    def __init__(self, inner: AsyncClient) -> None:
        self._inner = inner

    def __repr__(self) -> str:
        return repr(self._inner).removeprefix("Async")

    collection = converted(AsyncClient.collection, Collection)
    create_collection = converted(AsyncClient.create_collection, _blocking_collection)
    ingest = blocking(AsyncClient.ingest)
    import_file = blocking(AsyncClient.import_file)
    delete_collection = blocking(AsyncClient.delete_collection)
    rename_collection = blocking(AsyncClient.rename_collection)
    branch = converted(AsyncClient.branch, _blocking_collection)
    promote = blocking(AsyncClient.promote)
    undo = blocking(AsyncClient.undo)
    history = blocking(AsyncClient.history)
    diff = converted(AsyncClient.diff, _blocking_changes)
    watch = converted(AsyncClient.watch, _blocking_pages)
    collections = blocking(AsyncClient.collections)
    models = blocking(AsyncClient.models)
    syncs = blocking(AsyncClient.syncs)
    aliases = blocking(AsyncClient.aliases)
    update_aliases = blocking(AsyncClient.update_aliases)
    session = converted(AsyncClient.session, _blocking_client)
    with_options = converted(AsyncClient.with_options, _blocking_client)
    call = blocking(AsyncClient.call)
    stream = converted(AsyncClient.stream, _blocking_stream)
    console = blocking(AsyncClient.console)
    close = blocking(AsyncClient.close)

    __getitem__ = collection
    __iter__ = None

    @contextlib.contextmanager
    def publish(self, name: str, branch: str) -> Generator[Collection, None, None]:
        """Creates a branch for a `with` block, and promotes it at the end. An exception deletes it instead.

        Raises:
            InvalidArgumentError: The collection has changed meanwhile. The branch then remains.
        """
        collection = self.branch(name, branch)
        try:
            yield collection
        except BaseException:
            with contextlib.suppress(FlotillaError):
                self.delete_collection(branch)
            raise
        self.promote(branch)

    @property
    def url(self) -> str:
        """The address for other clients, which also need `api_key`. See `AsyncClient.url`."""
        return self._inner.url

    @property
    def api_key(self) -> str | None:
        """The key for `url`. That of an opened folder grants all rights, until its server stops."""
        return self._inner.api_key

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def _asyncio_runtime() -> Runtime:
    from ._asyncio_runtime import AsyncioRuntime

    return AsyncioRuntime()


async def _open(
    runtime: Runtime, folder: FilePath, config: FilePath | None, models: Sequence[str], timeout: float
) -> AsyncClient:
    if not folder or "://" in str(folder):
        raise invalid("folder", f"must be a path, got {folder!r}; an address needs connect()")
    options = Options(timeout)
    server = await runtime.run_blocking(lambda: LocalServer(folder, config, models))
    return AsyncClient(Caller(Transport(runtime, [Host(server.address)], server.api_key, server), options))


def open(
    folder: FilePath, *, models: Sequence[str] = (), config: FilePath | None = None, timeout: float = 30
) -> Client:
    """Opens or creates the database in a folder. Several processes of the same user can open it at once.

    The first one starts a private server, which stops when the last one closes its client or ends.

    Args:
        models: ONNX models of the Hugging Face hub to allow, such as `Xenova/all-MiniLM-L6-v2`. The folder
            remembers them.
        config: A configuration file of the server, also for models at endpoints or in folders. It applies
            only if this call starts the server.
        timeout: Seconds for each request, including its retries.

    Raises:
        UnavailableError: The server cannot start, for example because a newer version wrote the folder,
            or it already runs without one of the `models`.
    """
    return Client(run(_open(BlockingRuntime(), folder, config, models, timeout)))


async def open_async(
    folder: FilePath, *, models: Sequence[str] = (), config: FilePath | None = None, timeout: float = 30
) -> AsyncClient:
    """Like `open`, for asyncio."""
    return await _open(_asyncio_runtime(), folder, config, models, timeout)


def connect(
    hosts: Hosts = "127.0.0.1:15002",
    *,
    api_key: str | None = None,
    read_preference: ReadPreference = "balanced",
    timeout: float = 30,
    attempt_timeout: float = 10,
    ca_file: FilePath | None = None,
    cert_file: FilePath | None = None,
    key_file: FilePath | None = None,
) -> Client:
    """Returns a client for a server or a cluster. It connects with its first call.

    Args:
        hosts: An address such as `https://db:15002`, a list of them, or `{"master": ..., "replicas": ...}`.
            The hosts with the matching role take turns, and a call fails over to the others.
        api_key: An API key or a token.
        read_preference: The replicas that reads try first. With `replica` and `nearest`, reads can lag.
        timeout: Seconds for each request, including its retries.
        attempt_timeout: With several hosts, a request leaves one that shows no sign of life for these
            seconds, or for a third of `timeout`. It waits for one that is only slow.
        ca_file: The certificates to trust, as PEM. Default: those of the system.
        cert_file: The certificate of this client as PEM, with its private key here or in `key_file`.

    Raises:
        InvalidArgumentError: An address or an option is invalid, or a file cannot be loaded.
    """
    routers = parse_hosts(hosts, tls_context(ca_file, cert_file, key_file))
    options = Options(timeout, attempt_timeout, read_preference)
    transport = Transport(BlockingRuntime(), routers, api_key, tls_files=(ca_file, cert_file, key_file))
    return Client(AsyncClient(Caller(transport, options)))


def connect_async(
    hosts: Hosts = "127.0.0.1:15002",
    *,
    api_key: str | None = None,
    read_preference: ReadPreference = "balanced",
    timeout: float = 30,
    attempt_timeout: float = 10,
    ca_file: FilePath | None = None,
    cert_file: FilePath | None = None,
    key_file: FilePath | None = None,
) -> AsyncClient:
    """Like `connect`, for asyncio. It needs no `await`."""
    routers = parse_hosts(hosts, tls_context(ca_file, cert_file, key_file))
    options = Options(timeout, attempt_timeout, read_preference)
    transport = Transport(_asyncio_runtime(), routers, api_key, tls_files=(ca_file, cert_file, key_file))
    return AsyncClient(Caller(transport, options))
