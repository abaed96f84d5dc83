"""Records, options and descriptions. `None` selects the default of the server."""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, TypeAlias

from msgspec import Struct
from msgspec.structs import force_setattr

from ._values import Key, Vector

Distance: TypeAlias = Literal["cosine", "dot", "euclidean", "manhattan", "hamming"]
WriteMode: TypeAlias = Literal["upsert", "insert_only", "update_only", "if_version", "merge"]


class Record(Struct, repr_omit_defaults=True):
    """A record for `upsert`, or the result of a read."""

    key: int | str
    """Text that is a decimal integer, such as "42", is the same key as that integer, and returns as one."""
    payload: dict[str, Any] = {}
    vectors: dict[str, Any] = {}
    """By name. Float32 arrays (dims,) or (members, dims), `SparseVector` or `PassageVectors`."""
    version: int = 0
    """Changes with each write. The mode `if_version` compares it; 0 stands for a new record."""
    expires_at_ms: int | None = None
    """When the server deletes the record, in milliseconds since 1970."""
    fields: list[str] | None = None
    """After a read with `fields`: these paths. `upsert` then keeps the other fields of the stored record."""


class Passage(Struct, frozen=True):
    """A part of the text of a record, with its position."""

    text: str
    score: float
    start: int
    """The offset in the characters of the text, like `end`. Line breaks join several fields."""
    end: int
    line: int
    """Starts at 1."""
    page: int
    """Starts at 1. A form feed ends a page; 0 for a text without any."""
    heading: str
    """The last Markdown heading. Can be empty."""


class Line(Struct, frozen=True):
    """A line of a text that matches a pattern of the filter."""

    field: str
    number: int
    """Starts at 1."""
    text: str


class Hit(Record):
    """A record that a search has found."""

    score: float = 0.0
    """Larger is better. Distances are negated."""
    highlights: list[str] = []
    """With `highlight`: the passages with the words found, best first. They are not escaped for HTML."""
    highlight_fields: list[str] = []
    """The field of each highlight."""
    passages: list[Passage] = []
    """After a search of a derived vector: the best parts of the text, best first."""
    lines: list[Line] = []
    """With `lines`: the first ones that match."""
    more_lines: int = 0
    """With `lines`: the number of further ones."""


class Patch(Struct, frozen=True):
    """Changes parts of one record. Fields are named by dotted paths, and vectors by their names."""

    key: Key
    set: Mapping[str, Any] | None = None
    unset: Sequence[str] | None = None
    vectors: Mapping[str, Vector] | None = None
    unset_vectors: Sequence[str] | None = None
    if_version: int | None = None
    increment: Mapping[str, float] | None = None
    """Numbers to add to the stored ones. A missing value counts as 0."""
    add: Mapping[str, Sequence[Any]] | None = None
    """Elements to append to lists, unless these contain them. Creates missing lists."""
    remove: Mapping[str, Sequence[Any]] | None = None
    """Elements to remove from lists, before `add`."""


class Conflict(Struct):
    """A record that a write left unchanged."""

    key: int | str
    version: int
    """The stored version, or 0 if the record does not exist."""
    reason: str
    row: int | None
    """The position in the input. `None` for a patch by filter."""


class WriteResult(Struct, repr_omit_defaults=True):
    """The numbers of records that a write has changed."""

    written: int = 0
    inserted: int = 0
    """The written records with a new key."""
    removed: int = 0
    conflict_count: int = 0
    conflicts: list[Conflict] = []
    """For a patch by filter, only the first 1,000."""
    unchanged: int = 0
    """The records of a replacement that equal the stored ones, and are therefore not written."""
    kept: int = 0
    """The records that a replacement has left as they are, because another call wrote them meanwhile."""
    undo: str = ""
    """After a delete, a replacement or a patch by filter: the moment before it, for `Client.undo`.

    Small deletes within one second are one step, and only the first one has a moment.
    """


class SearchedField(Struct, frozen=True):
    """A field of a full-text query. `k1` and `b` override its `TextSettings`."""

    name: str
    weight: float | None = None
    """0.001 to 1,000. Default: 1."""
    k1: float | None = None
    b: float | None = None


SearchedFields: TypeAlias = Mapping[str, float] | Sequence[str | SearchedField]


class Text(Struct, frozen=True):
    """A full-text query, scored by BM25."""

    query: str
    field: str | None = None
    """Without `field` and `fields`, the query covers all text fields."""
    operator: Literal["any", "all"] | None = None
    phrase: bool = False
    prefix_last: bool = False
    """The last word also matches the words that start with it."""
    fuzzy_edits: int | None = None
    """Words also match within this edit distance, 0 to 2."""
    fuzzy_auto: bool | None = None
    """Instead of `fuzzy_edits`, chooses the distance by the length of each word. Numbers match exactly."""
    fields: SearchedFields | None = None
    """Up to 32 fields: a list, or weights by name such as `{"title": 2, "body": 1}`."""
    combination: Literal["bm25f", "best_field"] | None = None
    """By default, the fields count as one text. With `best_field`, the best score of one field counts."""
    syntax: bool | None = None
    """Accepts any input of a search box, with `"a phrase"`, `+word`, `-word`, `field:word` and `prefix*`."""
    min_match: float | None = None
    """The share of the words that a hit contains at least, 0 to 1."""
    keep_stop_words: bool | None = None

    def __post_init__(self) -> None:
        if isinstance(self.fields, Mapping):
            force_setattr(self, "fields", tuple(SearchedField(*item) for item in self.fields.items()))
        elif self.fields is not None:
            names = [self.fields] if isinstance(self.fields, str) else self.fields
            fields = tuple(SearchedField(each) if isinstance(each, str) else each for each in names)
            force_setattr(self, "fields", fields)


class TextSettings(Struct, frozen=True, kw_only=True, repr_omit_defaults=True):
    """How searches rank by a text field. A change applies at once. In `alter`, `None` keeps a setting."""

    k1: float | None = None
    """The saturation of repeated words in BM25, 0 to 100. Default: 1.2."""
    b: float | None = None
    """The length normalization in BM25, 0 to 1. Default: 0.75."""
    stop_words: str | None = None
    """A language such as `english`, `none`, or `default` for the language of the field."""
    stop_word_list: str | None = None
    """Instead of `stop_words`: words separated by spaces, commas or line breaks."""
    synonyms: str | None = None
    """Lines in Solr's format, such as `tv, television` or `ssd => disk`. An empty text removes them."""


class Token(Struct):
    """A word of a text, from `Collection.analyze`. Words with the same `term` match."""

    text: str
    form: str
    """The word before stemming."""
    term: str
    position: int
    stop_word: bool
    start: int
    """The offset in the UTF-8 bytes of the text, like `end`."""
    end: int


class Fusion(Struct, frozen=True):
    """How a hybrid search merges its hits: by normalized scores (`weighted`, the default) or by rank."""

    kind: Literal["rrf", "weighted"] | None = None
    vector_weight: float | None = None
    text_weight: float | None = None
    candidates: int | None = None
    """The hits of each search to merge. Default: 100."""


class Highlight(Struct, frozen=True, kw_only=True):
    """Returns up to `fragments` passages of `length` characters per field, with marks around the words."""

    fragments: int = 1
    length: int = 150
    before: str = "<em>"
    after: str = "</em>"
    text: Text | None = None
    """The words to mark. Default: those of the query."""


class Reranker(Struct, frozen=True):
    """A model that scores hits again. It reads the query together with the text of each record."""

    model: str
    """A name from `Client.models`."""
    query: str | None = None
    """Default: the text of the search."""
    fields: Sequence[str] | None = None
    """Default: the searched fields."""


class Embedding(Struct, frozen=True, repr_omit_defaults=True):
    """Declares a vector that the server derives from text. A record without text has no such vector."""

    model: str
    """A name from `Client.models`."""
    fields: Sequence[str] = ("text",)
    """1 to 16 dotted paths. Their texts are joined by line breaks."""
    query_prefix: str | None = None
    """Precedes the text of each search. Default: that of the model, as for `passage_prefix`."""
    passage_prefix: str | None = None
    replaces: str | None = None
    """Searches use that vector until this one is complete. Default: the present one, with equal fields."""
    identity: str | None = None
    """Identifies the weights. The server sets this attribute and the following ones."""
    pooling: str | None = None
    max_tokens: int | None = None
    """Longer texts are split into passages."""
    filling: bool | None = None
    """The server still computes the vector for older records."""

    def __post_init__(self) -> None:
        force_setattr(self, "fields", (self.fields,) if isinstance(self.fields, str) else tuple(self.fields))


class EmbeddingStatus(Struct):
    """The numbers of records that have a derived vector, and that wait for it."""

    embedded: int
    pending: int
    error: str
    """Why the background work makes no progress. Can be empty."""


class HnswParams(Struct, frozen=True, repr_omit_defaults=True):
    """Each number overrides the preset: fast, balanced, high_recall or maximum_recall."""

    preset: str | None = None
    m: int | None = None
    ef_construction: int | None = None
    ef_search: int | None = None


class LshParams(Struct, frozen=True):
    """The numbers of hash functions that select a bucket (1 to 20) and rank its vectors (1 to 64)."""

    coarse: int | None = None
    fine: int | None = None


class VectorParams(Struct, frozen=True, repr_omit_defaults=True):
    """Declares a vector. The default is a dense float32 vector with the cosine distance."""

    dims: int | None = None
    """1 to 65,536. Sparse vectors have none, and derived vectors those of their model."""
    distance: Distance | None = None
    kind: Literal["dense", "sparse", "multi", "passages"] | None = None
    """Derived vectors have `passages` by default. With `dense`, long texts are cut, with a warning."""
    index: Literal["hnsw", "flat", "lsh"] | None = None
    quantization: Literal["none", "scalar", "binary", "product"] | None = None
    datatype: Literal["f32", "f16", "i8", "bit"] | None = None
    hnsw: HnswParams | None = None
    lsh: LshParams | None = None
    idf: bool | None = None
    """Weights a sparse query by the inverse document frequency."""
    target_recall: float | None = None
    """The share of the nearest records that searches return by default, above 0 and at most 1."""
    embedding: Embedding | None = None


class CollectionSpec(Struct):
    """The schema of a collection. See `Client.create_collection`."""

    name: str
    vectors: dict[str, VectorParams]
    fields: dict[str, str]
    languages: dict[str, str]
    lenient_fields: list[str]
    strict: bool
    partitions: int
    replication_factor: int
    strategy: str
    split_points: list[int | str]
    shard_delimiter: str
    analyzers: dict[str, dict[str, Any]] = {}
    """Further options of text fields: the message `TextAnalyzer`."""
    text_settings: dict[str, TextSettings] = {}
    annotations: dict[str, str] = {}
    """Texts that are stored with the collection, such as the settings of the Qdrant API."""


class CollectionInfo(Struct):
    """The schema of a collection, and sums over the partitions that answered."""

    spec: CollectionSpec
    id: str
    """Differs for each creation, also with the same name."""
    replicas: int
    replicas_unavailable: int
    records: int
    segments: int
    disk_bytes: int
    stored_bytes: int
    unindexed_vectors: int
    index_progress: float
    """0 to 1. Searches also find the records without an index."""
    vectors: dict[str, dict[str, Any]]
    """The measured recall and the index sizes of each vector: the message `VectorStatus`."""
    index_eta_ms: int | None = None
    embeddings: dict[str, EmbeddingStatus] = {}
    """The progress of each derived vector."""
    shared_bytes: int = 0
    """The part of `disk_bytes` that a branch or a parent also uses."""
    history_bytes: int = 0
    """The size of the history, in addition to `disk_bytes`."""


class Stats(Struct):
    """The result of `agg.stats`. Datetimes are text."""

    count: int
    sum: float | None = None
    avg: float | str | None = None
    min: float | str | None = None
    max: float | str | None = None


class Percentiles(Struct):
    """One value for each percent, or none without numbers. A `relative_error` of 0 means exact."""

    percents: list[float]
    values: list[float]
    relative_error: float


class Cardinality(Struct):
    """A number of distinct values. `relative_error` is the standard error; 0 means exact."""

    value: int
    relative_error: float


class Bucket(Struct):
    """A group of an aggregation, with its number of records and its nested results by name."""

    value: Any
    count: int
    results: dict[str, Any]
