"""Branches, undo and changes."""

import asyncio

import pytest

from flotilla_db import F, FlotillaError, FlotillaWarning, Patch, Record, connect_async


def fill(items, count):
    items.upsert([Record(n, {"n": n}, {"default": [1, n]}) for n in range(count)])


def test_undo_restores_all_batches_of_a_delete(db, create):
    items = create(dims=2, partitions=3)
    fill(items, 3_500)
    moment = items.delete(range(3_400)).undo
    assert db[f"{items.name}@{moment}"].count() == 3_500
    assert db.history(items.name).events[0].operation == "delete"
    assert db.undo(items.name, moment, dry_run=True).added == 3_400
    assert (db.undo(items.name, moment, filter=F.n < 5).added, items.count()) == (5, 105)
    db.delete_collection(items.name)
    db.undo(items.name)
    items.alter(history_seconds=0)
    assert (items.count(), db.history(items.name).keep_seconds, items.delete([0]).undo) == (105, 0, "")


def test_branch_is_compared_and_promoted(db, items):
    fill(items, 3)
    branch = db.branch(items.name, "trial")
    branch.upsert([Record(1, {"n": 7}, {"default": [3, 4]})])
    [change] = db.diff(items.name, "trial", with_vectors=True, with_previous=True)
    assert (change.kind, change.previous.payload) == ("changed", {"n": 1})
    assert change.record.vectors["default"].tolist() == [3, 4]
    db.rename_collection("trial", "final")
    assert db.history("final").parent == items.name
    db.promote("final")
    assert items.count(F.n == 7) == 1


def test_watch_continues_at_a_token(db, items):
    fill(items, 3)
    page = next(db.watch(items.name, snapshot=True, filter=F.n < 2))
    assert sorted(change.record.key for change in page.changes) == [0, 1]
    items.patch_matching(F.n == 0, set={"n": 9})
    [change] = next(db.watch(items.name, after=page.next, filter=F.n < 2)).changes
    assert (change.kind, change.record.key) == ("removed", 0)


def test_erasure_names_the_holders(db, items):
    fill(items, 3)
    db.branch(items.name, f"{items.name}@kept")
    with pytest.raises(FlotillaError, match="@kept"):
        items.delete([1], permanent=True)
    with pytest.raises(FlotillaError, match="@kept"):
        db.delete_collection(items.name, permanent=True)
    assert items.delete([1]).removed == 1
    with pytest.warns(FlotillaWarning, match="record `1`"), pytest.raises(FlotillaError, match="@kept"):
        items.compact()
    db.delete_collection(f"{items.name}@kept")
    items.compact()


def test_large_permanent_delete_is_refused_as_a_whole(db, items):
    items.upsert([{"key": 2_499}], vectors={})
    db.branch(items.name, f"{items.name}@kept")
    fill(items, 2_600)
    with pytest.raises(FlotillaError, match="@kept"):
        items.delete(range(2_500), permanent=True)
    assert items.count() == 2_600
    db.delete_collection(f"{items.name}@kept")
    assert (items.delete(range(2_500), permanent=True).removed, items.count()) == (2_500, 100)


def test_writes_in_batches_are_one_step(db, items):
    fill(items, 50)
    items.delete(range(20))
    fill(items, 2_500)
    assert (db.undo(items.name).removed, items.count()) == (2_470, 30)
    items.patch([Patch(n, set={"n": -1}) for n in range(2_500)])
    assert (db.undo(items.name).changed, items.count(F.n < 0)) == (30, 0)
    fill(items, 1)
    with pytest.raises(FlotillaError, match="other calls"):
        db.undo(items.name)


def test_delete_in_batches_is_one_step(db, items):
    fill(items, 3)
    items.delete([0, *range(10, 2_000), 1])
    assert db.undo(items.name, dry_run=True).added == 2


def test_publication_is_atomic_and_never_forced(db, items):
    with db.publish(items.name, "job") as branch:
        fill(branch, 2)
        assert items.count() == 0
    with pytest.raises(ZeroDivisionError), db.publish(items.name, "job") as branch:
        branch.delete([0])
        raise ZeroDivisionError
    assert (items.count(), db.collections(prefix="job")) == (2, [])
    with pytest.raises(FlotillaError, match="changed"), db.publish(items.name, "job") as branch:
        branch.delete([0])
        fill(items, 3)
    assert (items.count(), branch.count()) == (3, 1)
    db.delete_collection("job")


def test_asyncio_publishes_only_a_finished_block(db, items):
    async def publish(key, divisor):
        client = connect_async(db.url, api_key=db.api_key)
        async with client, client.publish(items.name, "async-job") as branch:
            await branch.upsert([Record(key)])
            await branch.upsert([Record(10 // divisor)])

    with pytest.raises(ZeroDivisionError):
        asyncio.run(publish(1, 0))
    asyncio.run(publish(2, 1))
    assert [record.key for record in items.scan()] == [2, 10]
