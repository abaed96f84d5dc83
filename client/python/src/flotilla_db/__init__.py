"""Flotilla, a database for vectors, text and records.

`open` returns a `Client` for a local folder, and `connect` for a server. A `Collection` reads and writes
records. `F` builds filters, `agg` aggregations, and `stage` queries of several stages. `migrate` copies a
collection from another database.
"""

from . import agg, stage
from ._client import AsyncClient, Client, connect, connect_async, open, open_async
from ._collection import AsyncCollection, Collection
from ._errors import (
    AccessDeniedError,
    AlreadyExistsError,
    FlotillaError,
    FlotillaWarning,
    InvalidArgumentError,
    MismatchError,
    NotFoundError,
    OverloadedError,
    UnavailableError,
)
from ._filters import F, Field, Filter
from ._history import Change, ChangePage, History, HistoryEvent, NamedMoment, UndoResult
from ._ingest import ImportReport, IngestReport, SkippedFile
from ._migration import MigrationReport, migrate
from ._models import (
    Bucket,
    Cardinality,
    CollectionInfo,
    CollectionSpec,
    Conflict,
    Embedding,
    EmbeddingStatus,
    Fusion,
    Highlight,
    Hit,
    HnswParams,
    Line,
    LshParams,
    Passage,
    Patch,
    Percentiles,
    Record,
    Reranker,
    SearchedField,
    Stats,
    Text,
    TextSettings,
    Token,
    VectorParams,
    WriteResult,
)
from ._pictures import picture
from ._results import Buckets, Hits, Records, Table
from ._scan import AsyncScan, Scan
from ._token import derive_token
from ._values import PassageVectors, SparseVector

__docformat__ = "google"
__all__ = [
    "open",
    "connect",
    "open_async",
    "connect_async",
    "migrate",
    "derive_token",
    "picture",
    "Client",
    "AsyncClient",
    "Collection",
    "AsyncCollection",
    "F",
    "Field",
    "Filter",
    "Scan",
    "AsyncScan",
    "Table",
    "Records",
    "Hits",
    "Buckets",
    "SparseVector",
    "Record",
    "Hit",
    "Passage",
    "Line",
    "PassageVectors",
    "Patch",
    "Conflict",
    "WriteResult",
    "Change",
    "ChangePage",
    "History",
    "HistoryEvent",
    "NamedMoment",
    "UndoResult",
    "ImportReport",
    "IngestReport",
    "SkippedFile",
    "MigrationReport",
    "Text",
    "SearchedField",
    "TextSettings",
    "Token",
    "Fusion",
    "Highlight",
    "Reranker",
    "Embedding",
    "EmbeddingStatus",
    "VectorParams",
    "HnswParams",
    "LshParams",
    "CollectionSpec",
    "CollectionInfo",
    "Stats",
    "Percentiles",
    "Cardinality",
    "Bucket",
    "FlotillaError",
    "InvalidArgumentError",
    "NotFoundError",
    "AlreadyExistsError",
    "AccessDeniedError",
    "OverloadedError",
    "UnavailableError",
    "MismatchError",
    "FlotillaWarning",
    "agg",
    "stage",
]
