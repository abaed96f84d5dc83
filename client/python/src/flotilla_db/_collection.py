"""Reads and writes of one collection."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence, Sized
from typing import TYPE_CHECKING, Any, Literal

import msgspec
import numpy

from ._bulk import BulkWrite, add_response, before_write, locate_row
from ._caller import Caller, Message
from ._errors import FlotillaError, NotFoundError, error_with_code, invalid
from ._fill import wait_for_fill
from ._filters import FilterLike
from ._input import (
    BATCH_ROWS_MAX,
    BATCH_TEXTS_MAX,
    ArrowStream,
    Data,
    DataFrame,
    Input,
    Vectors,
    is_small,
    is_table,
    key_batches,
    may_lack_vectors,
    pack,
    patch_to_json,
)
from ._models import (
    CollectionInfo,
    CollectionSpec,
    Embedding,
    Fusion,
    Highlight,
    Patch,
    Record,
    Reranker,
    Text,
    TextSettings,
    Token,
    VectorParams,
    WriteMode,
    WriteResult,
)
from ._neighbors import read_neighbors, to_reader
from ._results import Hits, Records, aggregations_from_json, default_vector_name, records_from_json
from ._runtime import blocking, converted
from ._scan import AsyncScan, Scan, order_to_json
from ._schema import derived_models, fields_to_json, has_embedding, spec_from_json, vector_params
from ._schema_cache import SchemaCache
from ._values import Key, Vector, keys_to_json, present, reject_mask, show, vector_to_json
from ._writes import patch_message, replace_input, write_input
from .agg import Aggregations
from .stage import Stage

if TYPE_CHECKING:
    import pyarrow

_BATCH_HITS_MAX = 10_000
_COMPACT_INTERVAL_S = 0.2


def _selection(fields: Sequence[str] | None, with_vectors: bool) -> dict[str, Any]:
    return present(with_payload=fields is None, fields=fields, with_vectors=with_vectors)


def _query_to_json(query: Any, field: str, row: int | None = None) -> Message:
    if isinstance(query, str):
        return {"near_text": query}
    return present(vector=vector_to_json(query, field, row))


class AsyncCollection:
    """`Collection` for asyncio."""

    def __init__(self, caller: Caller, name: str, spec: CollectionSpec | None = None) -> None:
        self.name = name
        """The name of the collection, or an alias."""
        self._caller = caller
        self._schema = SchemaCache(caller, name, spec)

    def __repr__(self) -> str:
        return f"AsyncCollection({self.name!r})"

    def _request(self, **fields: Any) -> dict[str, Any]:
        return present(collection=self.name, **fields)

    async def _spec(self) -> CollectionSpec:
        return self._schema.spec or (await self.info()).spec

    async def _spec_for_new_records(self) -> CollectionSpec:
        with contextlib.suppress(NotFoundError):
            return await self._spec()
        # An empty upsert creates a missing collection from its template.
        await self._caller.call("records/upsert", self._request())
        return await self._spec()

    async def info(self) -> CollectionInfo:
        """Returns the schema, the size and the progress of the indexes."""
        response = await self._caller.call("collections/get", {"name": self.name})
        self._schema.spec = spec_from_json(response["collection"])
        fields = {**response["status"], **response["collection"], "spec": self._schema.spec}
        return msgspec.convert(fields, CollectionInfo)

    async def alter(
        self,
        *,
        add_fields: Mapping[str, str] | None = None,
        lenient: bool = False,
        drop_fields: Sequence[str] | None = None,
        text_settings: Mapping[str, TextSettings] | None = None,
        add_vectors: Mapping[str, int | Embedding | VectorParams] | None = None,
        drop_vectors: Sequence[str] | None = None,
        target_recall: Mapping[str, float] | None = None,
        reset_target_recall: Sequence[str] | None = None,
        ef_search: Mapping[str, int] | None = None,
        idf: Mapping[str, bool] | None = None,
        replication_factor: int | None = None,
        history_seconds: int | None = None,
    ) -> CollectionSpec:
        """Changes the schema and returns it. The server indexes existing records in the background.

        Fields, vectors and `text_settings` are as in `Client.create_collection`; the other dicts are by
        vector name. Dropped fields keep their values, but dropped vectors are deleted. `lenient` fields
        accept all types. After adding an `Embedding`, see `wait_for_embeddings`. `history_seconds` is the
        time for which the collection keeps its past: 0 to 30 days, initially 3,600.
        """
        added = vector_params(add_vectors or {})
        history = None if history_seconds is None else {"flotilla.history_seconds": str(history_seconds)}
        request = present(
            name=self.name,
            **fields_to_json(add_fields or {}, "add_fields"),
            text_settings=text_settings,
            lenient=lenient,
            drop_fields=drop_fields,
            add_vectors=added,
            drop_vectors=drop_vectors,
            target_recall=target_recall,
            reset_target_recall=reset_target_recall,
            ef_search=ef_search,
            idf=idf,
            replication_factor=replication_factor,
            annotations=history,
        )
        caller = self._caller.with_long_timeout() if has_embedding(added) else self._caller
        response = await caller.call("collections/update", request)
        self._schema.spec = spec_from_json(response["collection"])
        return self._schema.spec

    async def wait_for_embeddings(
        self, *, timeout: float | None = None, progress: bool | None = None
    ) -> None:
        """Waits until all records with text have their derived vectors. `progress` is as in `upsert`.

        The server retries after a failure of a model, so such a failure is only a `FlotillaWarning`.
        Raises `UnavailableError` after `timeout` seconds; the server continues its work.
        """
        self._schema.spec = await wait_for_fill(self._caller, self.name, timeout, progress)

    async def change_model(
        self,
        model: str,
        *,
        vector_name: str | None = None,
        fields: Sequence[str] = (),
        wait: bool = True,
        timeout: float | None = None,
        progress: bool | None = None,
    ) -> None:
        """Embeds all records with another model, and then switches to it atomically. Idempotent.

        The vector (default: the only derived one, or `default`) keeps its name, and by default its `fields`.
        Reads and writes continue. The call waits and reports failures like `wait_for_embeddings`.
        """
        name = vector_name or default_vector_name(list(derived_models((await self.info()).spec)))
        await self.alter(add_vectors={name: Embedding(model, fields, replaces=name)})
        if wait:
            await self.wait_for_embeddings(timeout=timeout, progress=progress)
            if derived_models(await self._spec()).get(name) != model:
                raise error_with_code("aborted", f"another call has cancelled the change to {model!r}")

    async def compact(self, *, force: bool = False) -> None:
        """Removes deleted and replaced records from the files of all nodes. Waits without a time limit.

        Also ends the history. Raises an error if a related collection or a named moment still has such a
        record. It has then changed nothing, or with `force` has erased all other copies.
        """
        request: dict[str, Any] = {"name": self.name, "force": force}
        names: list[str] = []
        while (response := await self._caller.call("collections/compact", request))["pending"]:
            request["log_indexes"] = response["log_indexes"]
            names += response.get("holders", ())
            await self._caller.transport.runtime.sleep(_COMPACT_INTERVAL_S)
        if holders := ", ".join([*names, *response.get("holders", ())]):
            raise error_with_code("failed_precondition", f"deleted or replaced records remain in {holders}")

    async def _input(self, data: Any, key: str, keys: Any, vectors: Any, is_patch: bool = False) -> Input:
        kind: type[Any] = data.__class__
        are_records = issubclass(kind, list) and all(
            isinstance(row, Record) and not may_lack_vectors(row) for row in data
        )
        has_vector_names = isinstance(vectors, Mapping) or (vectors is None and are_records)
        with before_write():
            # An empty list has no batch that would create the collection.
            needs_schema = not (has_vector_names and is_small(data)) or (are_records and not data)
            spec = self._spec if is_patch else self._spec_for_new_records
            return Input(data, key, keys, vectors, (await spec()).vectors if needs_schema else {}, is_patch)

    async def upsert(
        self,
        data: Data | None = None,
        *,
        key: str = "key",
        keys: Iterable[Key] | None = None,
        vectors: Vectors | None = None,
        mode: WriteMode = "upsert",
        ttl_ms: int | None = None,
        condition: FilterLike | None = None,
        progress: bool | None = None,
    ) -> WriteResult:
        """Inserts or replaces any number of records, in batches. If a key repeats, its last row wins.

        The results of reads and their frames are valid data. If a read has omitted vectors or fields, or if
        the data has no column of vectors, the call reads these parts of the stored records and keeps them.

        Args:
            data: An iterable of flat dicts or of `Record`, a dict of columns, a pandas or polars frame, or
                an Arrow table or stream. In a dict of columns, a single value applies to all rows. In
                columns, null (and NaN of pandas) omits the field or the vector.
            key: The column with the keys. Unless its name is `key`, it also stays in the payload.
            keys: One key for each row, instead of a column.
            vectors: A matrix of the shape (rows, dims), the name of a column, or a dict of these by vector
                name. Default: the column `vector`, and those with the name of a vector. Sent as float32.
                The server computes derived vectors. An empty dict writes records without vectors.
            mode: Which records to write. The others are `conflicts` of the result. With `merge`, an
                existing record keeps the fields and vectors that its row lacks or has as null.
            ttl_ms: The server deletes the records after this time.
            condition: Replaces an existing record only if it matches. The others are conflicts.
            progress: Shows a progress bar. Default: in terminals and notebooks, after one second.

        Raises:
            FlotillaError: With `field` and `row` for invalid input. The call is not atomic: `written` and
                `uncertain` contain the rows that were or may have been written.
        """
        request = self._request(mode=mode, ttl_ms=ttl_ms, condition=condition)
        source = await self._input(data, key, keys, vectors)
        return await write_input(self._caller, request, source, progress)

    async def _copy(self, data: Data, step: Message) -> WriteResult:
        """For a migration, whose pages are one step of an undo."""
        source = await self._input(data, "key", None, {})
        return await write_input(self._caller, self._request(**step), source, False)

    async def _write_once(
        self, table: Data, *, request_id: Callable[[bytes], Message], is_patch: bool, key: str
    ) -> WriteResult:
        """For the tasks of distributed jobs: a repeated call with the same rows has the same batches."""
        source = await self._input(table, key, None, None, is_patch)
        return await write_input(self._caller, self._request(), source, False, request_id)

    async def replace(
        self,
        filter: FilterLike,
        data: Data,
        *,
        key: str = "key",
        keys: Iterable[Key] | None = None,
        vectors: Vectors | None = None,
        progress: bool | None = None,
    ) -> WriteResult:
        """Atomically replaces all records that match `filter`. Readers see either the old or the new set.

        The arguments are those of `upsert`. Each new record must match the filter. The set can have any size.
        After an error, the old set remains, unless `uncertain` is not empty. The call is not retried.
        """
        source = await self._input(data, key, keys, vectors)
        return await replace_input(self._caller, self._request(filter=filter), source, progress)

    async def patch(
        self,
        patches: Patch | Iterable[Patch] | Mapping[str, Any] | DataFrame | ArrowStream,
        *,
        key: str = "key",
        vectors: Vectors | None = None,
        condition: FilterLike | None = None,
    ) -> WriteResult:
        """Changes parts of records, in batches and with the errors of `upsert`.

        A table, with `key` and `vectors` as in `upsert`, changes only its other columns. Their names are
        dotted paths, and null removes the field or the vector.

        Records that do not exist, or that fail `condition` or `if_version`, are `conflicts` of the result.
        """
        request = self._request(condition=condition)
        if is_table(patches):
            source = await self._input(patches, key, None, vectors, is_patch=True)
            return await write_input(self._caller, request, source, False)
        if key != "key" or vectors is not None:
            raise invalid("patches", f"must be a table for key= or vectors=, got {show(patches)}")
        items: Any = [patches] if isinstance(patches, Patch) else patches
        with before_write():
            is_embedded = not is_small(items) and has_embedding((await self._spec()).vectors)
        message = functools.partial(patch_message, request)
        write = BulkWrite(self._caller, "records/patch", message, is_embedded)
        rows = (patch_to_json(patch, row) for row, patch in enumerate(items))
        batches = pack(rows, "patches", is_embedded, divisor=write.batch_divisor)
        return await write.run(batches, lambda: len(items) if isinstance(items, Sized) else None)

    async def patch_matching(
        self, filter: FilterLike, *, set: Mapping[str, Any] | None = None, unset: Sequence[str] | None = None
    ) -> WriteResult:
        """Sets and removes dotted paths in all records that match. After an error, a part can be changed."""
        request = self._request(matching=present(filter=filter, set=set, unset=unset))
        return add_response(WriteResult(), await self._caller.call("records/patch", request))

    async def delete(
        self, keys: Iterable[Key] | None = None, *, filter: FilterLike | None = None, permanent: bool = False
    ) -> WriteResult:
        """Deletes a list of keys, or the records that match a filter. `removed` counts those that existed.

        With `permanent`, it also erases them from all files, and ends the history. It then fails while a
        related collection, a named moment or a snapshot has one of them.
        """
        request = self._request(filter=filter, permanent=permanent or None)
        if (keys is None) == (filter is None):
            raise invalid("keys", "pass either keys or filter")
        caller = self._caller.with_long_timeout() if permanent else self._caller
        batches = [] if keys is None else list(key_batches(keys_to_json(keys)))
        if permanent and len(batches) > 1:
            # The server checks one call as a whole, so it refuses all keys or none.
            request["filter"] = {"any": [{"keys": {"keys": batch.encoded}} for batch in batches]}
        if "filter" in request:
            return add_response(WriteResult(), await caller.call("records/delete", request))
        write = BulkWrite(caller, "records/delete", lambda batch: {**request, "keys": batch.encoded})
        return await write.run(batches, lambda: batches[-1].rows.stop)

    async def get(
        self, keys: Iterable[Key], *, fields: Sequence[str] | None = None, with_vectors: bool = False
    ) -> Records[Record]:
        """Returns the records that exist, in the order of `keys`. Each 1,000 keys are a separate read.

        `fields` selects dotted paths of the payload; an empty list omits the payload.
        """
        records = records_from_json([], None, self._schema)
        for batch in key_batches(keys_to_json(keys)):
            request = self._request(keys=batch.encoded, **_selection(fields, with_vectors))
            response = await self._caller.call("records/get", request, has_binary_vectors=with_vectors)
            records.extend(records_from_json(response["records"], fields))
        return records

    def scan(
        self,
        filter: FilterLike | None = None,
        *,
        order_by: str | Sequence[str] = "",
        descending: bool | Sequence[bool] = False,
        order_from: object = None,
        key_prefix: str | None = None,
        from_key: Key | None = None,
        limit: int | None = None,
        page_size: int = 1000,
        fields: Sequence[str] | None = None,
        with_vectors: bool = False,
    ) -> AsyncScan:
        """Returns an iterable of the records that match: all, or the first `limit`.

        They are sorted by up to 8 fields `order_by`, starting at the value `order_from`, and then by key.
        `key_prefix` and `from_key` require the order by key. `fields` is as in `get`.
        """
        request = self._request(filter=filter, key_prefix=key_prefix, from_key=from_key)
        request |= order_to_json(order_by, descending, order_from) | _selection(fields, with_vectors)
        return AsyncScan(self._caller, self._schema, request, limit, page_size)

    async def count(self, filter: FilterLike | None = None) -> int:
        """Returns the exact number of records that match."""
        return (await self._caller.call("records/count", self._request(filter=filter)))["count"]

    async def aggregate(self, aggregations: Aggregations, filter: FilterLike | None = None) -> dict[str, Any]:
        """Computes up to 64 aggregations over the records that match. See `agg` for the results, by name."""
        request = self._request(aggregations=aggregations, filter=filter)
        return aggregations_from_json((await self._caller.call("records/aggregate", request))["results"])

    async def analyze(self, text: str, field: str) -> list[Token]:
        """Splits a text into tokens, with the rules and the stop words of a text field."""
        response = await self._caller.call("collections/analyze", self._request(field=field, text=text))
        return msgspec.convert(response["tokens"], list[Token])

    async def _query_vector(self, vector: Any, name: str | None) -> Message:
        if isinstance(vector, str):
            is_doubtful = self._schema.spec and not has_embedding(self._schema.spec.vectors)
            if is_doubtful and not has_embedding((await self.info()).spec.vectors):
                raise invalid("vector", "a text requires a vector with an Embedding; pass words as text=")
        elif getattr(vector, "ndim", 1) == 2:
            declared = (await self._spec()).vectors
            params = declared.get(name or default_vector_name(list(declared)))
            if params and params.kind != "multi":
                if len(vector) != 1:
                    raise invalid("vector", f"must have one row, got {vector.shape}; use search_batch")
                reject_mask(vector, "vector")
                # Embedding models return a matrix also for one text.
                vector = numpy.asarray(vector)[0]
        return _query_to_json(vector, "vector")

    async def search(
        self,
        vector: Vector | str | None = None,
        *,
        text: str | Text | None = None,
        filter: FilterLike | None = None,
        limit: int = 10,
        offset: int | None = None,
        order_by: str | Sequence[str] = (),
        descending: bool | Sequence[bool] = False,
        vector_name: str | None = None,
        fields: Sequence[str] | None = None,
        with_vectors: bool = False,
        highlight: bool | Highlight = False,
        passages: int | None = None,
        passages_as_hits: bool = False,
        fusion: Fusion | None = None,
        rerank: str | Reranker | None = None,
        rerank_candidates: int | None = None,
        statistics_filter: FilterLike | None = None,
        score_threshold: float | None = None,
        group_by: str | None = None,
        group_size: int | None = None,
        aggregations: Aggregations | None = None,
        aggregation_scope: Literal["matches", "hits"] | None = None,
        with_total: bool = False,
        with_suggestion: bool = False,
        lines: int | None = None,
        target_recall: float | None = None,
        ef: int | None = None,
        oversampling: float | None = None,
        exact: bool = False,
        explain: bool = False,
    ) -> Hits:
        """Searches by a vector or meaning, by words, or by both (hybrid search). A larger score is better.

        Args:
            vector: The shape (dims,) or (1, dims), for a multivector (members, dims), or a `SparseVector`.
                For a derived vector also a text, which the server embeds.
            text: Words to find in all text fields, or a `Text` with fields and options.
            limit: The number of hits or groups. `offset + limit` is at most 10,000.
            order_by: Sorts all matches by these fields, as in `scan`. The hits then have the score 1.
            vector_name: Default: the only vector, or `default`; for a text, the derived vector.
            fields: Dotted paths of the payload to return. Default: all. An empty list omits the payload.
            highlight: Returns the passages with the words found, as `Hit.highlights`.
            passages: The number of `Hit.passages` for a derived vector, 0 to 100. Default: 3.
            passages_as_hits: Each hit has one passage, so a record can occur several times.
            rerank: A model that scores the best `rerank_candidates` hits again (default: 50).
            statistics_filter: Only these records count for the weights of words. It does not restrict hits.
            group_by: Returns `Hits.groups` by this field, with `group_size` hits each (default: 3).
                `offset` then skips groups.
            aggregations: Computed over all matches, or with `aggregation_scope` only over the hits.
            with_suggestion: Returns `text` with corrected typing errors, as `Hits.suggestion`.
            lines: The number of `Hit.lines` that match a regular expression or `*part*` of the filter.
                With it or with `order_by`, a search needs neither `vector` nor `text`.
            target_recall: The share of the true nearest records to find, above 0 and at most 1.
            ef: Instead of `target_recall`, the number of candidates in the index.
            oversampling: Re-ranks `limit * oversampling` quantized candidates, 1 to 100.
            exact: Compares all vectors.

        Raises:
            InvalidArgumentError: The vector has a wrong shape or dtype or NaN, or an option is invalid.
        """
        request = present(
            collection=self.name,
            **await self._query_vector(vector, vector_name),
            text=text if text is None or isinstance(text, Text) else Text(text),
            filter=filter,
            limit=limit,
            offset=offset,
            **(order_to_json(order_by, descending, None) if order_by or descending else {}),
            vector_name=vector_name,
            highlight=Highlight() if highlight is True else highlight or None,
            passages=present(limit=passages, as_hits=passages_as_hits or None) or None,
            fusion=fusion,
            rerank=Reranker(rerank) if isinstance(rerank, str) else rerank,
            rerank_candidates=rerank_candidates,
            statistics_filter=statistics_filter,
            score_threshold=score_threshold,
            group_by=group_by,
            group_size=group_size,
            aggregations=aggregations,
            aggregation_scope=aggregation_scope,
            with_total=with_total,
            with_suggestion=with_suggestion or None,
            lines=lines,
            target_recall=target_recall,
            ef=ef,
            oversampling=oversampling,
            exact=exact,
            explain=explain,
        )
        request |= _selection(fields, with_vectors)
        response = await self._caller.call("search/search", request, has_binary_vectors=with_vectors)
        return Hits(response, fields, self._schema)

    async def search_batch(
        self,
        vectors: Iterable[Vector | str],
        *,
        filter: FilterLike | None = None,
        limit: int = 10,
        vector_name: str | None = None,
        fields: Sequence[str] | None = None,
        with_vectors: bool = False,
        score_threshold: float | None = None,
        target_recall: float | None = None,
        ef: int | None = None,
        exact: bool = False,
    ) -> list[Hits]:
        """Like `search` for each text, or each row of a matrix (queries, dims), with fewer requests."""
        if isinstance(vectors, str):
            raise invalid("vectors", f"must be a list of queries, got {show(vectors)}")
        common = self._request(
            filter=filter,
            limit=limit,
            vector_name=vector_name,
            score_threshold=score_threshold,
            target_recall=target_recall,
            ef=ef,
            exact=exact,
            **_selection(fields, with_vectors),
        )
        searches = [{**common, **_query_to_json(each, "vectors", row)} for row, each in enumerate(vectors)]
        rows_max = BATCH_TEXTS_MAX if any("near_text" in each for each in searches) else BATCH_ROWS_MAX
        step = min(_BATCH_HITS_MAX // max(limit, 1), rows_max) or 1
        results: list[Hits] = []
        for start in range(0, len(searches), step):
            request = {"searches": searches[start : start + step]}
            try:
                response = await self._caller.call(
                    "search/search_batch", request, has_binary_vectors=with_vectors
                )
            except FlotillaError as error:
                locate_row(error, start)
                raise
            results.extend(Hits(each, fields, self._schema) for each in response["responses"])
        return results

    def neighbors(
        self,
        filter: FilterLike | None = None,
        *,
        limit: int | None = None,
        score_threshold: float | None = None,
        vector_name: str | None = None,
        among: str | None = None,
        among_filter: FilterLike | None = None,
        among_vector_name: str | None = None,
        target_recall: float | None = None,
        exact: bool = False,
        progress: bool | None = None,
    ) -> AsyncGenerator[pyarrow.RecordBatch, None]:
        """Streams the neighbors of all records that match, with the columns `key`, `neighbor` and `score`.

        Args:
            limit: Neighbors of each record, up to 5,000. Default: 10, or all that reach `score_threshold`.
            among: The collection of the neighbors. With any `among` argument, `filter` does not select them.
            target_recall: The share of the true neighbors to find. Default: 0.99.
            progress: As in `upsert`.
        """
        request = self._request(
            filter=filter,
            limit=limit,
            score_threshold=score_threshold,
            vector_name=vector_name,
            among=present(collection=among, filter=among_filter, vector_name=among_vector_name) or None,
            target_recall=target_recall,
            exact=exact,
        )
        return read_neighbors(self._caller, request, progress)

    async def query(
        self,
        stage: Stage,
        *,
        offset: int | None = None,
        fields: Sequence[str] | None = None,
        with_vectors: bool = False,
        highlight: bool | Highlight = False,
        passages: int | None = None,
        passages_as_hits: bool = False,
        group_by: str | None = None,
        group_size: int | None = None,
        aggregations: Aggregations | None = None,
        aggregation_scope: Literal["matches", "hits"] | None = None,
        with_total: bool = False,
        with_suggestion: bool = False,
        lines: int | None = None,
        explain: bool = False,
    ) -> Hits:
        """Runs a tree of stages from the module `stage`. The other arguments are those of `search`."""
        request = self._request(
            stage=stage,
            offset=None if group_by else offset,
            highlight=Highlight() if highlight is True else highlight or None,
            passages=present(limit=passages, as_hits=passages_as_hits or None) or None,
            group=present(field=group_by, size=group_size, offset=offset if group_by else None) or None,
            aggregations=aggregations,
            aggregation_scope=aggregation_scope,
            with_total=with_total,
            with_suggestion=with_suggestion or None,
            lines=lines,
            explain=explain,
            **_selection(fields, with_vectors),
        )
        response = await self._caller.call("search/query", request, has_binary_vectors=with_vectors)
        return Hits(response, fields, self._schema)


class Collection:
    """The records of a collection. All methods raise `NotFoundError` if it does not exist.

    If its name has a template, `upsert` and `replace` create it instead.
    The object caches the schema. `info` reloads it, for example after another client has added a vector.
    """

    def __init__(self, inner: AsyncCollection) -> None:
        self._inner = inner

    @property
    def name(self) -> str:
        """The name of the collection, or an alias."""
        return self._inner.name

    def __repr__(self) -> str:
        return f"Collection({self.name!r})"

    upsert = blocking(AsyncCollection.upsert)
    replace = blocking(AsyncCollection.replace)
    patch = blocking(AsyncCollection.patch)
    _copy = blocking(AsyncCollection._copy)  # pyright: ignore[reportPrivateUsage]
    _write_once = blocking(AsyncCollection._write_once)  # pyright: ignore[reportPrivateUsage]
    patch_matching = blocking(AsyncCollection.patch_matching)
    delete = blocking(AsyncCollection.delete)
    get = blocking(AsyncCollection.get)
    scan = converted(AsyncCollection.scan, Scan)
    count = blocking(AsyncCollection.count)
    aggregate = blocking(AsyncCollection.aggregate)
    search = blocking(AsyncCollection.search)
    search_batch = blocking(AsyncCollection.search_batch)
    neighbors = converted(AsyncCollection.neighbors, to_reader)
    query = blocking(AsyncCollection.query)
    analyze = blocking(AsyncCollection.analyze)
    info = blocking(AsyncCollection.info)
    alter = blocking(AsyncCollection.alter)
    wait_for_embeddings = blocking(AsyncCollection.wait_for_embeddings)
    change_model = blocking(AsyncCollection.change_model)
    compact = blocking(AsyncCollection.compact)
