"""Reads and writes of one collection."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

import msgspec
import numpy

from ._bulk import BulkWrite, add_response, batches_with_progress, locate_row
from ._caller import Caller, Message
from ._errors import FlotillaError, invalid
from ._filters import FilterLike
from ._input import BATCH_ROWS_MAX, Data, Input, Vectors, key_batches, pack, vectors_to_json
from ._models import (
    CollectionInfo,
    CollectionSpec,
    Fusion,
    Highlight,
    Patch,
    Record,
    Text,
    TextSettings,
    Token,
    VectorParams,
    WriteMode,
    WriteResult,
)
from ._results import Hits, Records, aggregations_from_json, default_vector_name, records_from_json
from ._runtime import blocking, converted
from ._scan import AsyncScan, Scan, order_to_json
from ._schema import fields_to_json, spec_from_json, vector_params
from ._values import (
    Key,
    Vector,
    key_to_json,
    keys_to_json,
    present,
    reject_mask,
    show,
    to_json,
    vector_to_json,
)
from .agg import Aggregations
from .stage import Stage

_BATCH_HITS_MAX = 10_000
_COMPACT_INTERVAL_S = 0.2


def _selection(fields: Sequence[str] | None, with_vectors: bool) -> dict[str, Any]:
    return present(with_payload=fields is None, fields=fields, with_vectors=with_vectors)


def _patch_to_json(patch: object, row: int) -> tuple[int | str, Message]:
    if not isinstance(patch, Patch):
        raise invalid("patches", f"must contain Patch objects, got {show(patch)}", row)
    key = key_to_json(patch.key, "key", row)
    vectors = vectors_to_json(patch.vectors or {}, row)
    return key, to_json(msgspec.structs.replace(patch, key=key, vectors=vectors), "", row)


class AsyncCollection:
    """`Collection` for asyncio."""

    def __init__(self, caller: Caller, name: str, spec: CollectionSpec | None = None) -> None:
        self.name = name
        """The name of the collection, or an alias."""
        self._caller = caller
        self._cached_spec = spec

    def __repr__(self) -> str:
        return f"AsyncCollection({self.name!r})"

    def _request(self, **fields: Any) -> dict[str, Any]:
        return present(collection=self.name, **fields)

    async def _spec(self) -> CollectionSpec:
        return self._cached_spec or (await self.info()).spec

    async def info(self) -> CollectionInfo:
        """Returns the schema, the size and the progress of the indexes."""
        response = await self._caller.call("collections/get", {"name": self.name})
        self._cached_spec = spec_from_json(response["collection"])
        fields = {**response["status"], **response["collection"], "spec": self._cached_spec}
        return msgspec.convert(fields, CollectionInfo)

    async def alter(
        self,
        *,
        add_fields: Mapping[str, str] | None = None,
        lenient: bool = False,
        drop_fields: Sequence[str] | None = None,
        text_settings: Mapping[str, TextSettings] | None = None,
        add_vectors: Mapping[str, int | VectorParams] | None = None,
        drop_vectors: Sequence[str] | None = None,
        target_recall: Mapping[str, float] | None = None,
        reset_target_recall: Sequence[str] | None = None,
        ef_search: Mapping[str, int] | None = None,
        idf: Mapping[str, bool] | None = None,
        replication_factor: int | None = None,
    ) -> CollectionSpec:
        """Changes the schema and returns it. The server indexes existing records in the background.

        Fields, vectors and `text_settings` are as in `Client.create_collection`; the other dicts are by
        vector name. Dropped fields keep their values, but dropped vectors are deleted. `lenient` fields
        accept all types.
        """
        request = present(
            name=self.name,
            **fields_to_json(add_fields or {}, "add_fields"),
            text_settings=text_settings,
            lenient=lenient,
            drop_fields=drop_fields,
            add_vectors=vector_params(add_vectors or {}),
            drop_vectors=drop_vectors,
            target_recall=target_recall,
            reset_target_recall=reset_target_recall,
            ef_search=ef_search,
            idf=idf,
            replication_factor=replication_factor,
        )
        response = await self._caller.call("collections/update", request)
        self._cached_spec = spec_from_json(response["collection"])
        return self._cached_spec

    async def compact(self) -> None:
        """Removes deleted and replaced records from the files of all nodes. Waits without a time limit."""
        request: dict[str, Any] = {"name": self.name}
        while (response := await self._caller.call("collections/compact", request))["pending"]:
            request["log_indexes"] = response["log_indexes"]
            await self._caller.transport.runtime.sleep(_COMPACT_INTERVAL_S)

    async def _input(self, data: Any, key: str, keys: Iterable[Key] | None, vectors: Vectors | None) -> Input:
        kind: type[Any] = data.__class__
        are_records = issubclass(kind, list) and all(isinstance(row, Record) for row in data)
        has_vector_names = isinstance(vectors, Mapping) or (vectors is None and are_records)
        try:
            return Input(
                data, key, keys, vectors, [] if has_vector_names else list((await self._spec()).vectors)
            )
        except FlotillaError as error:
            error.written = []
            error.uncertain = []
            raise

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

        Args:
            data: An iterable of flat dicts or of `Record`, a dict of columns, a pandas or polars frame, or
                an Arrow table or stream. In a dict of columns, a single value applies to all rows. In
                columns, null (and NaN of pandas) omits the field or the vector.
            key: The column with the keys. Unless its name is `key`, it also stays in the payload.
            keys: One key for each row, instead of a column.
            vectors: A matrix of the shape (rows, dims), the name of a column, or a dict of these by vector
                name. Default: the column `vector`, and those with the name of a vector. Sent as float32.
            mode: Which records to write. The others are `conflicts` of the result.
            ttl_ms: The server deletes the records after this time.
            condition: Replaces an existing record only if it matches. The others are conflicts.
            progress: Shows a progress bar. Default: in terminals and notebooks, after one second.

        Raises:
            FlotillaError: With `field` and `row` for invalid input. The call is not atomic: `written` and
                `uncertain` contain the rows that were or may have been written.
        """
        source = await self._input(data, key, keys, vectors)
        request = self._request(mode=mode, ttl_ms=ttl_ms, condition=condition)
        write = BulkWrite(self._caller, "records/upsert", lambda records: {**request, "records": records})
        with contextlib.closing(batches_with_progress(source, self.name, progress)) as batches:
            return await write.run(batches)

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

        The arguments are those of `upsert`. Each new record must match the filter, and each partition accepts
        64 MiB. After an error, the old set remains, unless `uncertain` is not empty. The call is not retried.
        """
        source = await self._input(data, key, keys, vectors)
        sent_rows: list[range] = []

        def messages() -> Iterator[Message]:
            yield self._request(filter=filter)
            count = 0
            for batch in batches_with_progress(source, self.name, progress):
                yield {"records": batch.encoded}
                count = batch.rows.stop
            sent_rows.append(range(count))

        request = self._caller.prepare("records/replace", messages())
        try:
            return add_response(WriteResult(), await self._caller.finish(request))
        except FlotillaError as error:
            locate_row(error, 0)
            error.written = []
            error.uncertain = sent_rows if request.call.possible_effects else []
            raise

    async def patch(
        self, patches: Patch | Iterable[Patch], *, condition: FilterLike | None = None
    ) -> WriteResult:
        """Changes parts of records, in batches and with the errors of `upsert`.

        Records that do not exist, or that fail `condition` or `if_version`, are `conflicts` of the result.
        """
        rows = enumerate([patches] if isinstance(patches, Patch) else patches)
        write = BulkWrite(
            self._caller,
            "records/patch",
            lambda batch: self._request(patches=present(patches=batch, condition=condition)),
        )
        return await write.run(pack((_patch_to_json(patch, row) for row, patch in rows), "patches"))

    async def patch_matching(
        self, filter: FilterLike, *, set: Mapping[str, Any] | None = None, unset: Sequence[str] | None = None
    ) -> WriteResult:
        """Sets and removes dotted paths in all records that match. After an error, a part can be changed."""
        request = self._request(matching=present(filter=filter, set=set, unset=unset))
        return add_response(WriteResult(), await self._caller.call("records/patch", request))

    async def delete(
        self, keys: Iterable[Key] | None = None, *, filter: FilterLike | None = None
    ) -> WriteResult:
        """Deletes a list of keys, or the records that match a filter. `removed` counts those that existed."""
        if (keys is None) == (filter is None):
            raise invalid("keys", "pass either keys or filter")
        if keys is None:
            response = await self._caller.call("records/delete", self._request(filter=filter))
            return add_response(WriteResult(), response)
        write = BulkWrite(self._caller, "records/delete", lambda batch: self._request(keys=batch))
        return await write.run(key_batches(keys_to_json(keys)))

    async def get(
        self, keys: Iterable[Key], *, fields: Sequence[str] | None = None, with_vectors: bool = False
    ) -> Records[Record]:
        """Returns the records that exist, in the order of `keys`. Each 1,000 keys are a separate read.

        `fields` selects dotted paths of the payload; an empty list omits the payload.
        """
        records: Records[Record] = Records()
        for batch in key_batches(keys_to_json(keys)):
            request = self._request(keys=batch.encoded, **_selection(fields, with_vectors))
            response = await self._caller.call("records/get", request, has_binary_vectors=with_vectors)
            records.extend(records_from_json(response["records"]))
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
        return AsyncScan(self._caller, request, limit, page_size)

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

    async def _query_vector(self, vector: Any, name: str | None) -> Any:
        if isinstance(vector, str):
            raise invalid("vector", f"must contain numbers, got {show(vector)}; pass words as text=")
        if getattr(vector, "ndim", 1) == 2:
            declared = (await self._spec()).vectors
            params = declared.get(name or default_vector_name(list(declared)))
            if params and params.kind != "multi":
                if len(vector) != 1:
                    raise invalid("vector", f"must have one row, got {vector.shape}; use search_batch")
                reject_mask(vector, "vector")
                # Embedding models return a matrix also for one text.
                vector = numpy.asarray(vector)[0]
        return vector_to_json(vector, "vector")

    async def search(
        self,
        vector: Vector | None = None,
        *,
        text: str | Text | None = None,
        filter: FilterLike | None = None,
        limit: int = 10,
        offset: int | None = None,
        vector_name: str | None = None,
        fields: Sequence[str] | None = None,
        with_vectors: bool = False,
        highlight: bool | Highlight = False,
        fusion: Fusion | None = None,
        statistics_filter: FilterLike | None = None,
        score_threshold: float | None = None,
        group_by: str | None = None,
        group_size: int | None = None,
        aggregations: Aggregations | None = None,
        aggregation_scope: Literal["matches", "hits"] | None = None,
        with_total: bool = False,
        target_recall: float | None = None,
        ef: int | None = None,
        oversampling: float | None = None,
        exact: bool = False,
        explain: bool = False,
    ) -> Hits:
        """Searches by a vector, by words, or by both (hybrid search). A larger score is better.

        Args:
            vector: The shape (dims,) or (1, dims), for a multivector (members, dims), or a `SparseVector`.
            text: Words to find in all text fields, or a `Text` with fields and options.
            limit: The number of hits or groups. `offset + limit` is at most 10,000.
            vector_name: Default: the only vector, or `default`.
            fields: Dotted paths of the payload to return. Default: all. An empty list omits the payload.
            highlight: Returns the passages with the words found, as `Hit.highlights`.
            statistics_filter: Only these records count for the weights of words. It does not restrict hits.
            group_by: Returns `Hits.groups` by this field, with `group_size` hits each (default: 3).
            aggregations: Computed over all matches, or with `aggregation_scope` only over the hits.
            target_recall: The share of the true nearest records to find, above 0 and at most 1.
            ef: Instead of `target_recall`, the number of candidates in the index.
            oversampling: Re-ranks `limit * oversampling` quantized candidates, 1 to 100.
            exact: Compares all vectors.

        Raises:
            InvalidArgumentError: The vector has a wrong shape or dtype or NaN, or an option is invalid.
        """
        if fusion is None and vector is not None and text is not None:
            # Older routers require the message.
            fusion = Fusion()
        request = present(
            collection=self.name,
            vector=await self._query_vector(vector, vector_name),
            text=text if text is None or isinstance(text, Text) else Text(text),
            filter=filter,
            limit=limit,
            offset=offset,
            vector_name=vector_name,
            highlight=Highlight() if highlight is True else highlight or None,
            fusion=fusion,
            statistics_filter=statistics_filter,
            score_threshold=score_threshold,
            group_by=group_by,
            group_size=group_size,
            aggregations=aggregations,
            aggregation_scope=aggregation_scope,
            with_total=with_total,
            target_recall=target_recall,
            ef=ef,
            oversampling=oversampling,
            exact=exact,
            explain=explain,
        )
        request |= _selection(fields, with_vectors)
        return Hits(await self._caller.call("search/search", request, has_binary_vectors=with_vectors))

    async def search_batch(
        self,
        vectors: Iterable[Vector],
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
        """Like `search` for each row of a matrix of the shape (queries, dims), with fewer requests."""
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
        searches = [
            {**common, "vector": vector_to_json(each, "vectors", row)} for row, each in enumerate(vectors)
        ]
        step = min(_BATCH_HITS_MAX // max(limit, 1), BATCH_ROWS_MAX) or 1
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
            results.extend(map(Hits, response["responses"]))
        return results

    async def query(
        self,
        stage: Stage,
        *,
        offset: int | None = None,
        fields: Sequence[str] | None = None,
        with_vectors: bool = False,
        highlight: bool | Highlight = False,
        group_by: str | None = None,
        group_size: int | None = None,
        aggregations: Aggregations | None = None,
        aggregation_scope: Literal["matches", "hits"] | None = None,
        with_total: bool = False,
        explain: bool = False,
    ) -> Hits:
        """Runs a tree of stages from the module `stage`. The other arguments are those of `search`."""
        request = self._request(
            stage=stage,
            offset=offset,
            highlight=Highlight() if highlight is True else highlight or None,
            group=present(field=group_by, size=group_size) or None,
            aggregations=aggregations,
            aggregation_scope=aggregation_scope,
            with_total=with_total,
            explain=explain,
            **_selection(fields, with_vectors),
        )
        return Hits(await self._caller.call("search/query", request, has_binary_vectors=with_vectors))


class Collection:
    """The records of a collection. All methods raise `NotFoundError` if it does not exist.

    The object caches the names of the vectors. `info` reloads them, for example after another client has
    changed the schema.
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
    patch_matching = blocking(AsyncCollection.patch_matching)
    delete = blocking(AsyncCollection.delete)
    get = blocking(AsyncCollection.get)
    scan = converted(AsyncCollection.scan, Scan)
    count = blocking(AsyncCollection.count)
    aggregate = blocking(AsyncCollection.aggregate)
    search = blocking(AsyncCollection.search)
    search_batch = blocking(AsyncCollection.search_batch)
    query = blocking(AsyncCollection.query)
    analyze = blocking(AsyncCollection.analyze)
    info = blocking(AsyncCollection.info)
    alter = blocking(AsyncCollection.alter)
    compact = blocking(AsyncCollection.compact)
