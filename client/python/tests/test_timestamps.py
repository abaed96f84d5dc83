"""The tables of hits, gets and pages have the timestamps of a scan."""

import asyncio
import json
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow
import pytest

import flotilla_db
from flotilla_db import Client, Collection, FlotillaWarning, Record, Records, stage
from flotilla_db._caller import Caller

TIMESTAMP = pyarrow.timestamp("us", "UTC")
TIMES = ["2026-03-01T08:00:00Z", "2026-03-01T13:00:00+01:00", "2026-03-01T12:00:00.500Z", "31.01.2026 08:00"]
TIMES += ["2026-03-01T12:00:00.500000Z", "2026-03-01t12:00:00.123456789z", "2016-12-31T23:59:60Z", "2026-03"]
VALUES = [*TIMES, "0001-01-01", "9999-12-31T23:59:59.999999Z", 2026, 1_772_325_000_001, None]
FIELDS = dict.fromkeys(["at", "list", "map.at", "maps.at", "a.b", "mixed.at"], "datetime")
READS: dict[str, Callable[[Collection], Records[Any]]] = {
    "search": lambda items: items.search([1, 0], limit=100),
    "batch": lambda items: items.search_batch([[1, 0]], limit=100)[0],
    "group": lambda items: items.search([1, 0], group_by="group", group_size=50).groups[0][1],
    "query": lambda items: items.query(stage.scan().limit(100)),
    "get": lambda items: items.get(range(100)),
    "page": lambda items: next(items.scan().pages()),
    "list": lambda items: items.scan().to_list(),
}

pytestmark = pytest.mark.filterwarnings("ignore:the column 'mixed' has values of several types")


@pytest.fixture
def events(db: Client, create: Callable[..., Collection]) -> Collection:
    """An object that has not read its schema."""
    created = create(dims=2, distance="dot", fields=FIELDS)
    created.alter(add_fields={"lenient": "datetime"}, lenient=True)
    payloads: list[dict[str, Any]] = [
        {
            "at": at,
            "list": [at, TIMES[0]],
            "map": {"at": at, "text": TIMES[1]},
            "maps": [{"n": 1}, {"at": at}],
        }
        | {"a.b": at, "mixed": {"at": at, "other": at}, "undeclared": TIMES[1], "lenient": TIMES[1]}
        for at in VALUES
    ]
    payloads.append({"lenient": "soon"})
    created.upsert([Record(n, each | {"group": 1}, {"default": [-n, 0]}) for n, each in enumerate(payloads)])
    return db[created.name]


def contents(items: Collection) -> str:
    return json.dumps([record.payload for record in items.scan()], sort_keys=True)


@pytest.mark.parametrize("read", READS)
def test_tables_equal_those_of_a_scan_and_write_back(events: Collection, read: str) -> None:
    before = contents(events)
    scanned = events.scan().to_arrow()
    result = READS[read](events)
    table = result.to_arrow()
    assert table["at"].type == TIMESTAMP
    for name in result[0].payload:
        assert table[name].to_pylist() == scanned[name].to_pylist(), name
    assert result.to_polars()["at"].equals(events.scan().to_polars()["at"])
    assert result.to_pandas()["at"].equals(events.scan().to_pandas()["at"])
    for frame in (table, result.to_polars(), result.to_pandas()):
        events.upsert(frame)
        assert contents(events) == before


def test_only_the_first_table_reads_the_schema(events: Collection, monkeypatch: pytest.MonkeyPatch) -> None:
    methods: list[str] = []
    prepare = Caller.prepare

    def record(caller: Caller, method: str, *arguments: Any, **options: Any) -> Any:
        methods.append(method)
        return prepare(caller, method, *arguments, **options)

    monkeypatch.setattr(Caller, "prepare", record)
    hits = events.search([1, 0])
    assert TIMES[0] in repr(hits) and methods == ["search/search"]
    hits.to_arrow()
    events.search([1, 0]).to_pandas()
    assert methods == ["search/search", "collections/get", "search/search"]


def test_async_and_pickled_hits_have_timestamps(folder: Path, events: Collection) -> None:
    async def main() -> None:
        async with await flotilla_db.open_async(folder) as db:
            assert (await db[events.name].search([1, 0])).to_arrow()["at"].type == TIMESTAMP

    asyncio.run(main())
    assert pickle.loads(pickle.dumps(events.search([1, 0]))).to_arrow()["at"].type == TIMESTAMP


def test_table_without_a_schema_warns(db: Client, events: Collection) -> None:
    records = events.get([0])
    db.delete_collection(events.name)
    with pytest.warns(FlotillaWarning, match="datetimes stay text"):
        assert records.to_arrow()["at"].to_pylist() == TIMES[:1]
