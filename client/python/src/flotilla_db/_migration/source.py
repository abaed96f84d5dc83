"""The interface of the databases that a migration reads, and conversions that several of them use."""

import abc
import re
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import numpy

from .._errors import invalid
from .._models import Record, VectorParams

Cursor: TypeAlias = int | str | None

_LANGUAGES = (
    "arabic danish dutch english finnish french german greek hungarian italian norwegian portuguese "
    "romanian russian spanish swedish turkish"
).split()


@dataclass
class Schema:
    """Uses the names of the source. A vector has no distance if the source has none that Flotilla offers."""

    vectors: dict[str, VectorParams] = field(default_factory=dict[str, VectorParams])
    fields: dict[str, str] = field(default_factory=dict[str, str])
    notes: list[str] = field(default_factory=list[str])
    distances: dict[str, str] = field(default_factory=dict[str, str])
    """The distances of each vector in the terms of the source, for messages."""

    def omit(self, subject: str) -> None:
        self.notes.append(f"not copied: {subject}")

    def index(self, path: str, kind: str | None) -> None:
        """A field has one index. That for words has priority, because text searches require it."""
        if kind is None or self.fields.setdefault(path, kind) != kind:
            self.omit(f"an index of the field {path!r}; filters work without it")

    def index_words(self, path: str, language: str | None = None, ignores_accents: bool = False) -> None:
        kind = f"text:{language}" if language in _LANGUAGES else "text"
        if ignores_accents:
            kind += "/ignore_accents"
        previous = self.fields.get(path, kind)
        self.fields[path] = kind
        self.index(path, previous)
        self.notes.append(f"the field {path!r} has the type {kind}, with Flotilla's rules for words")


class Notes:
    """Counts records by note. A note must not contain values of a record, so that their number is bounded."""

    def __init__(self) -> None:
        self._records: dict[str, tuple[int, object]] = {}

    def add(self, note: str, key: object) -> None:
        count, first_key = self._records.get(note, (0, key))
        self._records[note] = (count + 1, first_key)

    def lines(self) -> list[str]:
        return [f"{note} (records: {count}, first: {key!r})" for note, (count, key) in self._records.items()]


@dataclass
class Page:
    records: list[Record]
    next: Cursor
    """`None` after the last page."""
    table: Any = None
    """A table of Arrow, instead of `records`."""

    @property
    def count(self) -> int:
        return len(self.records if self.table is None else self.table)

    def key(self, row: int) -> object:
        return self.records[row].key if self.table is None else self.table["key"][row].as_py()


class Source(abc.ABC):
    """Only reads. The clients have the type `Any`, because their packages are optional."""

    has_own_keys = True

    def __init__(self, client: Any, name: str, key: str | None) -> None:
        if key and self.has_own_keys:
            raise invalid("key", f"applies only to pgvector and LanceDB, got {key!r}; use transform=")
        self.client = client
        self.name = name
        self.key = key or ""
        self.schema = Schema()
        self.describe()

    @abc.abstractmethod
    def describe(self) -> None:
        """Fills `schema`."""

    @abc.abstractmethod
    def count(self) -> int:
        """Must not depend on `read`, so that the comparison detects records that the pages omit."""

    @abc.abstractmethod
    def read(self, cursor: Cursor, limit: int, notes: Notes) -> Page:
        """`None` selects the first page. A cursor stays valid in another process."""

    def close(self) -> None:  # noqa: B027
        """Leaves the client of the caller open."""

    def vector_name(self, name: str) -> str:
        return stored_name(name)


def stored_name(name: str) -> str:
    """Escapes invalid names like the Qdrant API of the server, so that this API shows the original ones."""
    if re.fullmatch(r"(?!q--|\.)[\w.-]+", name, re.ASCII):
        return name
    return "q--" + re.sub(rb"[^\w-]", lambda match: b".%02X" % match[0][0], name.encode()).decode()


def unpack_bits(packed: Any) -> Any:
    return numpy.unpackbits(numpy.frombuffer(bytes(packed), numpy.uint8))
