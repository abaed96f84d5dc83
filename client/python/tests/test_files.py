"""Imports of files, and the mode `merge`."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet
import pytest

from flotilla_db import Client, Collection, InvalidArgumentError, Record


def payloads(items: Collection) -> list[dict[str, Any]]:
    return [record.payload for record in items.scan()]


def test_parquet_gives_the_same_records_by_path_and_as_table(
    db: Client, create: Callable[..., Collection], tmp_path: Path
) -> None:
    table = pyarrow.table({"Nr.": [1, 2], "a.b": [float("nan"), 0.5], "raw": [b"x", None]})
    pyarrow.parquet.write_table(table, tmp_path / "f.parquet")
    imported, upserted = create(), create()
    assert db.import_file(tmp_path / "f.parquet", imported.name, key="Nr.", progress=False).inserted == 2
    upserted.upsert(table, key="Nr.")
    assert payloads(imported) == payloads(upserted) == [{"Nr": 1, "raw": "x"}, {"Nr": 2, "a.b": 0.5}]


def test_import_reports_its_guesses_and_refusals(
    db: Client, create: Callable[..., Collection], tmp_path: Path
) -> None:
    items, path = create(), tmp_path / "f.csv"
    path.write_bytes("id;city;at\n1;Москва, Санкт-Петербург;2/3/2026\n".encode("cp1251"))
    with pytest.raises(InvalidArgumentError, match="--date-order"):
        db.import_file(path, items.name, progress=False)
    report = db.import_file(path, items.name, key="id", date_order="dmy", progress=False)
    assert report.guessed_encodings == {str(path): "windows-1251"}
    assert payloads(items) == [{"id": 1, "city": "Москва, Санкт-Петербург", "at": "2026-03-02"}]


@pytest.mark.parametrize("form", [pyarrow.table, dict, lambda data: pyarrow.table(data).to_pylist()])
def test_merge_keeps_what_the_rows_lack(items: Collection, form: Callable[[Any], Any]) -> None:
    items.upsert([Record(1, {"stock": 7, "n": 1, "at": {"a": 1}}, {"default": [1, 2]})])
    data = {"key": [1, 2], "n": [None, 2], "at": [{"b": 5}, {"b": 6}]}
    result = items.upsert(form(data), mode="merge")
    assert (result.written, result.inserted, result.conflicts) == (2, 1, [])
    assert payloads(items) == [{"stock": 7, "n": 1, "at": {"a": 1, "b": 5}}, {"n": 2, "at": {"b": 6}}]
    assert items.get([1], with_vectors=True).to_numpy().tolist() == [[1, 2]]
    with pytest.raises(InvalidArgumentError, match="row 1"):
        items.upsert(form({"key": [1, 3], "stock": [0, 0], "n": [None, "x"]}), mode="merge")
    assert payloads(items)[0]["stock"] == 7
