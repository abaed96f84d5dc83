"""Copies a collection from another database: plans the schema, copies pages, and compares all records."""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from .._bulk import Progress, new_undo_step
from .._client import Client
from .._collection import Collection
from .._errors import AlreadyExistsError, FlotillaError, MismatchError, invalid, warn
from .._hosts import FilePath
from .._models import Distance, Record
from .._values import to_list
from .checkpoint import Checkpoint
from .chroma import ChromaSource
from .comparison import compare
from .lancedb import LanceSource
from .milvus import MilvusSource
from .pgvector import PgvectorSource
from .plan import Plan
from .qdrant import QdrantSource
from .source import Notes, Source, stored_name

_BATCH_SIZE_MAX = 10_000
# By the package and the class of the client, so that no package must be imported.
_SOURCES: dict[str, type[Source]] = {
    "qdrant_client.QdrantClient": QdrantSource,
    "pymilvus.MilvusClient": MilvusSource,
    "chromadb.ClientAPI": ChromaSource,
    "psycopg.Connection": PgvectorSource,
    "lancedb.DBConnection": LanceSource,
}


class MigrationReport(Struct):
    """The result of `migrate`."""

    collection: Collection
    records: int
    """The records that were compared: all of the source, and all of the copy."""
    written: int
    """The records that this call has written. Fewer than `records` if it has resumed a migration."""
    notes: list[str]
    """The settings and values that were omitted or converted."""


def migrate(
    source_client: object,
    collection: str,
    db: Client,
    *,
    name: str | None = None,
    key: str | None = None,
    distances: Mapping[str, Distance] | None = None,
    exclude: Sequence[str] = (),
    transform: Callable[[Record], Record] | None = None,
    batch_size: int = 1000,
    checkpoint: FilePath | None = None,
    progress: bool | None = None,
) -> MigrationReport:
    """Copies a collection or a table with its schema into `db`, and then compares every record.

    Stop the writes to the source first. After an interruption, the same call continues after the last
    complete batch. Each note of the report is also a `FlotillaWarning`.

    Args:
        source_client: A blocking client of Qdrant, Milvus, Chroma or LanceDB, or a connection of psycopg 3.
        name: The name of the copy. Default: that of the source. An existing collection must be empty.
        key: For pgvector and LanceDB, a column with unique values. Default: the primary key, or `id`.
        distances: Sets or overrides the distances of vectors, by their names in the source.
        exclude: The vectors and top-level fields to omit.
        transform: Returns the record to store. It runs again for the comparison, so it must be deterministic.
        batch_size: The records in memory at a time, 1 to 10,000.
        checkpoint: The file for the position, which is deleted at the end. Default: `NAME.migration.json`.
        progress: Shows progress bars. Default: in terminals and notebooks, after one second.

    Raises:
        InvalidArgumentError: Flotilla cannot store a vector or a value. The message contains its name or key.
        AlreadyExistsError: The collection has another schema, or records that are not from this migration.
        MismatchError: The copy differs from the source. The next call copies all records again.
    """
    if not 1 <= batch_size <= _BATCH_SIZE_MAX:
        raise invalid("batch_size", f"must be 1 to {_BATCH_SIZE_MAX}, got {batch_size}")
    if not issubclass(db.__class__, Client):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise invalid("db", f"must be a client from open() or connect(), got {type(db).__name__}")
    with contextlib.closing(_open_source(source_client, collection, key)) as source:
        plan = Plan(source, distances or {}, to_list(exclude, "exclude"), transform, batch_size)
        return _run(plan, db, name or stored_name(collection), checkpoint, progress)


def _run(
    plan: Plan, db: Client, name: str, checkpoint: FilePath | None, progress: bool | None
) -> MigrationReport:
    source = plan.source
    # The comparison must see all writes, whatever the options of the caller's client.
    consistent = db.with_options(read_preference="master", consistency="linearizable", allow_partial=False)
    target = plan.create(consistent, name)
    path = Path(checkpoint or f"{name}.migration.json")
    start = Checkpoint(f"{type(source).__name__} {source.name} {source.key}", target.info().id)
    position = _resume(start, path, target)
    plan.declare_fields(target)

    with contextlib.closing(Progress(f"copy {name}", progress)) as bar:
        written = _copy(plan, target, position, path, bar)
    try:
        with contextlib.closing(Progress(f"compare {name}", progress)) as bar:
            records, record_notes = compare(plan, target, bar)
    except MismatchError:
        start.save(path)
        raise
    report = MigrationReport(db[name], records, written, plan.notes + record_notes)
    for note in report.notes:
        warn(note)
    path.unlink()
    return report


def _open_source(client: object, collection: str, key: str | None) -> Source:
    classes = [f"{base.__module__.partition('.')[0]}.{base.__name__}" for base in type(client).__mro__]
    for name in classes:
        if name in _SOURCES:
            return _SOURCES[name](client, collection, key)
    raise invalid("source_client", f"must be one of {', '.join(_SOURCES)}, got {classes[0]}")


def _resume(start: Checkpoint, path: Path, target: Collection) -> Checkpoint:
    saved = Checkpoint.load(path)
    count = target.count()
    if count == 0:
        start.save(path)
        return start
    if saved and saved.source == start.source and saved.target_id == start.target_id:
        return saved
    raise AlreadyExistsError(
        f"collection {target.name!r} contains {count} records, and {path} is no checkpoint of this "
        "migration; delete the collection, or pass another name= or checkpoint="
    )


def _copy(plan: Plan, target: Collection, position: Checkpoint, path: Path, bar: Progress) -> int:
    if position.is_complete:
        return 0
    total = plan.source.count()
    written = 0
    step = new_undo_step()
    # The comparison collects the notes, because only it reads all records in one call.
    for page in plan.pages(position.cursor, Notes(), keeps_tables=True):
        try:
            data = page.records if page.table is None else page.table
            target._copy(data, step)  # pyright: ignore[reportPrivateUsage]
        except FlotillaError as error:
            # The caller cannot find a record by its position in a page.
            if error.row is not None:
                error.message = f"record {page.key(error.row)!r}: {error.message}"
            error.row = error.written = error.uncertain = None
            raise
        written += page.count
        position = position.after(page)
        position.save(path)
        bar.update(position.copied, total)
    return written
