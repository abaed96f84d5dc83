"""A vector store for LlamaIndex. It requires the extra `flotilla-db[llama-index]`."""

import asyncio
import re
from collections.abc import Mapping, Sequence
from typing import Any

from llama_index.core import MockEmbedding, VectorStoreIndex
from llama_index.core.schema import BaseNode, MetadataMode, NodeRelationship, RelatedNodeInfo, TextNode
from llama_index.core.vector_stores.types import (
    BasePydanticVectorStore,
    FilterCondition,
    FilterOperator,
    MetadataFilter,
    MetadataFilters,
    VectorStoreQuery,
    VectorStoreQueryResult,
)
from llama_index.core.vector_stores.utils import metadata_dict_to_node, node_to_metadata_dict

from ._client import Client
from ._errors import invalid
from ._filters import F, Filter
from ._hosts import FilePath
from ._models import Fusion
from ._text_store import StoredText, TextStore, comparison

__all__ = ["FlotillaVectorStore"]

_MODES = ("default", "hybrid", "text_search", "sparse", "mmr")
_MMR_CANDIDATES_PER_HIT = 4


def _condition(store: TextStore, filter: MetadataFilter | MetadataFilters) -> Filter:
    if isinstance(filter, MetadataFilters):
        parts = [_condition(store, part) for part in filter.filters]
        if not parts or filter.condition in (None, FilterCondition.AND):
            return Filter({"all": parts})
        return Filter({"any": parts}) if filter.condition == FilterCondition.OR else ~Filter({"any": parts})
    values = filter.value if isinstance(filter.value, list) else [filter.value]
    match filter.operator:
        case FilterOperator.ANY | FilterOperator.CONTAINS:
            return comparison(filter.key, "in", values)
        case FilterOperator.ALL:
            return Filter({"all": [comparison(filter.key, "eq", value) for value in values]})
        case FilterOperator.IS_EMPTY:
            return store.is_empty(filter.key)
        case FilterOperator.TEXT_MATCH | FilterOperator.TEXT_MATCH_INSENSITIVE:
            literal = re.sub(r"[*?\\]", r"\\\g<0>", str(filter.value))
            return F[filter.key].glob(
                f"*{literal}*", ignore_case=filter.operator != FilterOperator.TEXT_MATCH
            )
        case _:
            return comparison(filter.key, filter.operator.name.lower(), filter.value)


def _selection(store: TextStore, node_ids: list[str] | None, filters: MetadataFilters | None) -> Filter:
    selection = _condition(store, filters or MetadataFilters(filters=[]))
    return selection if node_ids is None else selection & Filter.keys(node_ids)


def _node(stored: StoredText) -> BaseNode:
    if "_node_content" in stored.metadata:
        node = metadata_dict_to_node(stored.metadata, stored.text)
    else:
        node = TextNode(id_=stored.id, text=stored.text, metadata=stored.metadata)
    if stored.passage:
        # Retrievers keep only one node of each id.
        node.id_ = f"{stored.id}#char={stored.passage.start}"
        node.relationships[NodeRelationship.PARENT] = RelatedNodeInfo(node_id=stored.id)
        node.metadata = stored.position() | node.metadata
        if isinstance(node, TextNode):
            node.start_char_idx = (node.start_char_idx or 0) + stored.passage.start
            node.end_char_idx = node.start_char_idx + len(stored.text)
    return node


class FlotillaVectorStore(BasePydanticVectorStore):
    """Stores nodes in a collection. With a model of the server, queries return their best passages.

    Args:
        db: A folder, a URL or a client.
        embedding: The name of a model that the server runs. Default: the model of the existing collection,
            or else the embeddings of the nodes.
        fields: The metadata to index in a new collection, as in `Client.create_collection`.
    """

    _store: TextStore

    def __init__(
        self,
        db: Client | FilePath,
        collection: str = "documents",
        embedding: str | None = None,
        *,
        fields: Mapping[str, str] | None = None,
    ) -> None:
        store = TextStore(db, collection, embedding, {"ref_doc_id": "keyword", **(fields or {})})
        super().__init__(stores_text=True, is_embedding_query=not store.has_model)
        self._store = store

    @classmethod
    def class_name(cls) -> str:
        return "FlotillaVectorStore"

    @property
    def client(self) -> Client:
        return self._store.client

    def as_index(self, **kwargs: Any) -> VectorStoreIndex:
        """Returns an index of this store. With a model of the server, it needs no `embed_model`."""
        if self._store.has_model:
            # An index embeds each new node, by default with OpenAI. `add` ignores these vectors.
            kwargs.setdefault("embed_model", MockEmbedding(embed_dim=1))
        return VectorStoreIndex.from_vector_store(self, **kwargs)

    def add(self, nodes: Sequence[BaseNode], **kwargs: Any) -> list[str]:
        """Inserts or replaces nodes."""
        texts: list[StoredText] = []
        for node in nodes:
            metadata = node_to_metadata_dict(node, remove_text=True)
            texts.append(StoredText(node.node_id, node.get_content(MetadataMode.NONE), metadata))
        vectors = None if self._store.has_model else [node.get_embedding() for node in nodes]
        return self._store.upsert(texts, vectors)

    async def async_add(self, nodes: Sequence[BaseNode], **kwargs: Any) -> list[str]:
        return await asyncio.to_thread(self.add, nodes, **kwargs)

    def get_nodes(
        self, node_ids: list[str] | None = None, filters: MetadataFilters | None = None
    ) -> list[BaseNode]:
        if node_ids is not None and filters is None:
            return list(map(_node, self._store.get(node_ids)))
        return list(map(_node, self._store.scan(_selection(self._store, node_ids, filters))))

    def delete(self, ref_doc_id: str, **delete_kwargs: Any) -> None:
        """Deletes the nodes of a document."""
        self._store.delete(None, F.ref_doc_id.is_in([ref_doc_id]))

    def delete_nodes(
        self, node_ids: list[str] | None = None, filters: MetadataFilters | None = None, **delete_kwargs: Any
    ) -> None:
        """Deletes the nodes that match both arguments, and none without any."""
        if filters and filters.filters:
            self._store.delete(None, _selection(self._store, node_ids, filters))
        else:
            self._store.delete(node_ids or [], None)

    def clear(self) -> None:
        self._store.delete(None, "true")

    def query(self, query: VectorStoreQuery, **kwargs: Any) -> VectorStoreQueryResult:
        """Except in the mode `mmr`, the further arguments are options of `Collection.search`."""
        found = self._search(query, kwargs)
        nodes = list(map(_node, found))
        return VectorStoreQueryResult(nodes, [each.score for each in found], [node.node_id for node in nodes])

    async def aquery(self, query: VectorStoreQuery, **kwargs: Any) -> VectorStoreQueryResult:
        return await asyncio.to_thread(self.query, query, **kwargs)

    def _search(self, query: VectorStoreQuery, options: dict[str, Any]) -> list[StoredText]:
        if query.mode not in _MODES:
            raise invalid("mode", f"must be one of {', '.join(_MODES)}, got {query.mode!r}")
        # An index passes an empty list for all nodes.
        filter = _selection(self._store, query.node_ids or None, query.filters)
        if query.doc_ids:
            filter &= F.ref_doc_id.is_in(query.doc_ids)
        limit = query.similarity_top_k
        if query.mode in ("text_search", "sparse"):
            limit = query.sparse_top_k or limit
            return self._store.search(None, text=query.query_str, limit=limit, filter=filter, **options)
        field = "query_str" if self._store.has_model else "query_embedding"
        if (target := getattr(query, field)) is None:
            raise invalid(field, "is required for this collection")
        if query.mode == "mmr":
            threshold = options.get("mmr_threshold", query.mmr_threshold)
            diversity = 0.5 if threshold is None else 1 - threshold
            return self._store.search_diverse(
                target, filter, limit, limit * _MMR_CANDIDATES_PER_HIT, diversity
            )
        if query.mode == "hybrid":
            limit = query.hybrid_top_k or limit
            options.setdefault("text", query.query_str)
            if query.alpha is not None:
                options.setdefault("fusion", Fusion("weighted", query.alpha, 1 - query.alpha))
        return self._store.search(target, limit=limit, filter=filter, **options)
