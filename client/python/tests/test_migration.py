"""The parts of `migrate` that all sources share. tests/packages/migration has the real databases."""

import dataclasses
import math
import signal
import subprocess
import sys
import tracemalloc
from pathlib import Path

import numpy
import pytest

from flotilla_db import (
    AlreadyExistsError,
    FlotillaWarning,
    InvalidArgumentError,
    MismatchError,
    Patch,
    Record,
    SparseVector,
    VectorParams,
    _migration,
    migrate,
)
from flotilla_db._migration.source import Page, Source

pytestmark = pytest.mark.filterwarnings("ignore::flotilla_db.FlotillaWarning")
CHECKPOINT = Path("copy.migration.json")


@dataclasses.dataclass
class FakeClient:
    records: list
    hidden_count: int = 0


class FakeSource(Source):
    def describe(self):
        self.schema.vectors["v"] = VectorParams(2, "cosine")
        self.schema.vectors["s"] = VectorParams(distance="dot", kind="sparse")
        self.schema.index("n", "integer")

    def count(self):
        return len(self.client.records) + self.client.hidden_count

    def read(self, cursor, limit, notes):
        records = self.client.records[cursor or 0 :][:limit]
        return Page(records, (cursor or 0) + limit if records else None)


_migration._SOURCES["test_migration.FakeClient"] = FakeSource


def numbered(count=10):
    vectors = {"v": [0.1, 7], "s": SparseVector([9, 2], [0.1, 3])}
    return FakeClient([Record(n, {"n": n}, vectors) for n in range(count)])


def interrupt(db):
    """Copies the records 0 to 5."""
    with pytest.raises(InvalidArgumentError, match="transform: must return a Record"):
        migrate(numbered(), "copy", db, batch_size=3, transform=lambda record: record.key < 7 and record)


@pytest.fixture(autouse=True)
def clean_state(db, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    db.delete_collection("copy", missing_ok=True)


@pytest.mark.parametrize(("calls", "remaining"), [(2, 10), (8, 4), (15, 0)])
def test_killed_process_resumes_after_its_last_batch(db, folder, calls, remaining):
    program = f"""
import itertools, os, sys, flotilla_db
sys.path.append({str(Path(__file__).parent)!r})
from test_migration import numbered
calls = itertools.count(1)
def kill(record):
    return os.kill(os.getpid(), 9) if next(calls) == {calls} else record
flotilla_db.migrate(numbered(), "copy", flotilla_db.open({str(folder)!r}), batch_size=3, transform=kill)
"""
    assert subprocess.run([sys.executable, "-c", program], timeout=60).returncode == -signal.SIGKILL
    report = migrate(numbered(), "copy", db)
    assert (report.records, report.written) == (10, remaining)
    assert [record.payload["n"] for record in report.collection.scan()] == list(range(10))
    assert not list(Path().iterdir())


@pytest.mark.parametrize(
    ("patch", "message"),
    [
        (Patch(1, set={"n": True}), "the payload differs"),
        (Patch(1, vectors={"v": [0.10001, 7]}), "the vector 'v' differs"),
        (Patch(1, vectors={"s": SparseVector([2, 9], [0.1, 3])}), "the vector 's' differs"),
        (Patch(1, unset_vectors=["v"]), "the set of vectors differs"),
        (None, "the record is missing"),
    ],
)
def test_comparison_finds_a_difference_and_the_next_call_repairs_it(db, patch, message):
    interrupt(db)
    if patch:
        db["copy"].patch(patch)
    else:
        db["copy"].delete([1])
    with pytest.raises(MismatchError, match=rf"{message} \(records: 1, first: 1\)"):
        migrate(numbered(), "copy", db)
    assert migrate(numbered(), "copy", db).written == 10


def test_comparison_finds_additional_and_unread_records(db):
    interrupt(db)
    with pytest.raises(MismatchError, match="has 5 records and the copy 6"):
        migrate(numbered(5), "copy", db)
    with pytest.raises(MismatchError, match="counts 11 records but returns 10"):
        migrate(FakeClient(numbered().records, hidden_count=1), "copy", db)


def test_keys_that_merge_are_an_error(db):
    with pytest.raises(MismatchError, match="keys stay unique"):
        migrate(FakeClient([Record("a" * 32), Record("A" * 32)]), "copy", db)


def test_conversions_are_notes_and_warnings(db):
    zeros = {"v": [0, 0], "s": SparseVector([], [])}
    source = FakeClient([Record(-1, {}, zeros), Record("7"), Record("A" * 32), Record("{" + "b" * 32 + "}")])
    with pytest.warns(FlotillaWarning) as caught:
        report = migrate(source, "copy", db, exclude=["typo"])
    assert [str(warning.message) for warning in caught] == report.notes
    assert report.notes[1:] == [
        "negative keys are text (records: 1, first: -1)",
        "not copied: empty or zero values of the vector 'v' (records: 1, first: '-1')",
        "not copied: empty or zero values of the vector 's' (records: 1, first: '-1')",
        "text keys are returned as integers (records: 1, first: '7')",
        f"text keys are returned as UUIDs with hyphens and in lower case (records: 2, first: '{'A' * 32}')",
        "no record has the excluded field 'typo'",
    ]


@pytest.mark.parametrize("record", [Record("x", {"n": math.nan}), Record("x", {}, {"v": [1, 2, 3]})])
def test_invalid_value_is_an_error_with_its_key_until_it_is_excluded(db, record):
    source = FakeClient([Record(1), record])
    with pytest.raises(InvalidArgumentError, match=r"^record 'x': (payload\.n|vectors\.v)"):
        migrate(source, "copy", db)
    assert migrate(source, "copy", db, exclude=["n", "v"]).records == 2


def test_other_records_and_files_are_not_overwritten(db):
    interrupt(db)
    with pytest.raises(AlreadyExistsError, match="contains 6 records"):
        migrate(numbered(), "other", db, name="copy")
    db.delete_collection("copy")
    migrate(numbered(), "copy", db, checkpoint="other.json")
    with pytest.raises(AlreadyExistsError, match="contains 10 records"):
        migrate(numbered(), "copy", db)
    CHECKPOINT.write_text("{}")
    with pytest.raises(InvalidArgumentError, match="is not a checkpoint"):
        migrate(numbered(), "copy", db)


def test_prepared_collection_keeps_its_settings_and_ignores_an_old_checkpoint(db):
    interrupt(db)
    db.delete_collection("copy")
    db.create_collection("copy", vectors={"v": 2}, fields={"n": "float"}, partitions=2)
    report = migrate(numbered(), "copy", db, exclude=["s"])
    spec = report.collection.info().spec
    assert (report.written, spec.partitions, spec.fields) == (10, 2, {"n": "float"})


def test_prepared_collection_must_not_round_vectors(db):
    db.create_collection("copy", vectors={"v": VectorParams(2, datatype="f16")})
    with pytest.raises(AlreadyExistsError, match="datatype is 'f16', not 'f32'"):
        migrate(numbered(), "copy", db, exclude=["s"])


@pytest.mark.parametrize(
    "option",
    [
        {"source_client": "localhost"},
        {"db": "folder"},
        {"batch_size": 0},
        {"key": "n"},
        {"exclude": "n"},
        {"distances": {"typo": "dot"}},
        {"distances": {"s": "cosine"}},
    ],
)
def test_invalid_option_creates_nothing(db, option):
    with pytest.raises(InvalidArgumentError) as caught:
        migrate(**{"source_client": numbered(), "collection": "copy", "db": db} | option)
    assert caught.value.field in option
    assert "copy" not in db.collections() and not CHECKPOINT.exists()


def test_memory_is_a_fraction_of_the_data(db):
    def enlarge(record):
        return Record(record.key, {"text": str(record.key).ljust(20_000)}, {"v": numpy.ones(2)})

    tracemalloc.start()
    try:
        migrate(numbered(500), "copy", db, transform=enlarge, batch_size=10)
        assert tracemalloc.get_traced_memory()[1] < 500 * 20_000 / 3
    finally:
        tracemalloc.stop()
