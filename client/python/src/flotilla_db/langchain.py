"""A vector store for LangChain. It requires the extra `flotilla-db[langchain]`."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Mapping, Sequence
from typing import Any

from langchain_core.documents import Document
from langchain_core.embeddings import Embeddings
from langchain_core.vectorstores import VectorStore

from ._client import Client
from ._errors import invalid
from ._filters import Filter, FilterLike
from ._hosts import FilePath
from ._text_store import StoredText, TextStore, comparison

__all__ = ["FlotillaVectorStore"]


def _filter(filter: FilterLike | None) -> FilterLike | None:
    """Converts the usual dicts of LangChain, such as `{"topic": "disk", "year": {"$gte": 2024}}`."""
    if not isinstance(filter, Mapping):
        return filter
    conditions: list[Filter] = []
    for name, value in filter.items():
        if name in ("$and", "$or"):
            conditions.append(Filter({"all" if name == "$and" else "any": list(map(_filter, value))}))
        elif name == "$not":
            conditions.append(Filter({"not": _filter(value)}))
        elif name.startswith("$"):
            raise invalid("filter", f"expected a field, $and, $or or $not, got {name!r}")
        elif isinstance(value, Mapping) and value:
            conditions.extend(comparison(name, each.removeprefix("$"), value[each]) for each in value)
        else:
            conditions.append(comparison(name, "in" if isinstance(value, list) else "eq", value))
    return Filter({"all": conditions}) if conditions else None


def _document(stored: StoredText) -> Document:
    return Document(stored.text, id=stored.id, metadata=stored.position() | stored.metadata)


class FlotillaVectorStore(VectorStore):
    """Stores documents in a collection. With a model of the server, searches return their best passages.

    A `filter` is a dict, a text or an expression of `F`.

    Args:
        db: A folder, a URL or a client.
        embedding: The name of a model that the server runs, or embeddings of LangChain. Default: the model
            of the existing collection.
        hybrid: Searches also by words.
        fields: The metadata to index in a new collection, as in `Client.create_collection`.
    """

    def __init__(
        self,
        db: Client | FilePath,
        collection: str = "documents",
        embedding: Embeddings | str | None = None,
        *,
        hybrid: bool = False,
        fields: Mapping[str, str] | None = None,
    ) -> None:
        self._embeddings = None if isinstance(embedding, str) else embedding
        self._is_hybrid = hybrid
        self._store = TextStore(
            db, collection, embedding if isinstance(embedding, str) else None, fields or {}
        )
        if self._embeddings is None and not self._store.has_model:
            raise invalid("embedding", f"is required, because no collection {collection!r} has a model")
        if self._embeddings is not None and self._store.has_model:
            raise invalid("embedding", f"must be omitted, because collection {collection!r} has a model")

    @classmethod
    def from_texts(
        cls,
        texts: list[str],
        embedding: Embeddings | str | None = None,
        metadatas: list[dict[str, Any]] | None = None,
        *,
        ids: list[str] | None = None,
        **kwargs: Any,
    ) -> FlotillaVectorStore:
        """The further arguments, such as `db`, are those of the constructor."""
        store = cls(embedding=embedding, **kwargs)
        store.add_texts(texts, metadatas, ids=ids)
        return store

    @property
    def client(self) -> Client:
        return self._store.client

    @property
    def embeddings(self) -> Embeddings | None:
        return self._embeddings

    def add_documents(
        self, documents: list[Document], ids: Sequence[str | None] | None = None, **kwargs: Any
    ) -> list[str]:
        """Inserts or replaces documents. Those without an id get a random UUID."""
        if ids is not None and len(ids) != len(documents):
            raise invalid("ids", f"must have {len(documents)} elements, got {len(ids)}")
        texts = [
            StoredText(id or document.id or str(uuid.uuid4()), document.page_content, document.metadata)
            for id, document in zip(ids or [None] * len(documents), documents, strict=True)
        ]
        if self._embeddings is None or not texts:
            return self._store.upsert(texts, None)
        return self._store.upsert(texts, self._embeddings.embed_documents([each.text for each in texts]))

    def delete(self, ids: list[str] | None = None, filter: FilterLike | None = None, **kwargs: Any) -> bool:
        """Requires either `ids` or `filter`."""
        self._store.delete(ids, _filter(filter))
        return True

    def get_by_ids(self, ids: Sequence[str], /) -> list[Document]:
        """Returns the whole documents that exist."""
        return list(map(_document, self._store.get(ids)))

    def _embed(self, query: str) -> list[float] | str:
        return query if self._embeddings is None else self._embeddings.embed_query(query)

    def similarity_search_with_score(
        self, query: str, k: int = 4, filter: FilterLike | None = None, **kwargs: Any
    ) -> list[tuple[Document, float]]:
        """A larger score is better. Also accepts `hybrid`, and the options of `Collection.search`."""
        if kwargs.pop("hybrid", self._is_hybrid):
            kwargs.setdefault("text", query)
        found = self._store.search(self._embed(query), limit=k, filter=_filter(filter), **kwargs)
        return [(_document(each), each.score) for each in found]

    def similarity_search(self, query: str, k: int = 4, **kwargs: Any) -> list[Document]:
        return [document for document, _ in self.similarity_search_with_score(query, k, **kwargs)]

    def similarity_search_by_vector(
        self, embedding: list[float], k: int = 4, filter: FilterLike | None = None, **kwargs: Any
    ) -> list[Document]:
        return list(map(_document, self._store.search(embedding, limit=k, filter=_filter(filter), **kwargs)))

    def _similarity_search_with_relevance_scores(
        self, query: str, k: int = 4, **kwargs: Any
    ) -> list[tuple[Document, float]]:
        # The scores of a hybrid search are relative to its other hits, so a threshold has no meaning.
        found = self.similarity_search_with_score(query, k, **kwargs | {"hybrid": False})
        return [(document, min(max(score, 0), 1)) for document, score in found]

    async def _asimilarity_search_with_relevance_scores(
        self, query: str, k: int = 4, **kwargs: Any
    ) -> list[tuple[Document, float]]:
        return await asyncio.to_thread(self._similarity_search_with_relevance_scores, query, k, **kwargs)

    def max_marginal_relevance_search(
        self, query: str, k: int = 4, fetch_k: int = 20, lambda_mult: float = 0.5, **kwargs: Any
    ) -> list[Document]:
        embedding = self._embed(query)
        return self.max_marginal_relevance_search_by_vector(embedding, k, fetch_k, lambda_mult, **kwargs)

    def max_marginal_relevance_search_by_vector(
        self,
        embedding: list[float] | str,
        k: int = 4,
        fetch_k: int = 20,
        lambda_mult: float = 0.5,
        filter: FilterLike | None = None,
        **kwargs: Any,
    ) -> list[Document]:
        """Returns at most one passage of each document."""
        found = self._store.search_diverse(embedding, _filter(filter), k, fetch_k, 1 - lambda_mult, **kwargs)
        return list(map(_document, found))
