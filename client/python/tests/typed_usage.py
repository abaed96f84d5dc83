"""Checked by pyright, and never run. Each ignored line must be an error."""

# pyright: reportUnnecessaryTypeIgnoreComment=error

import numpy
import pandas
import polars
import pyarrow

import flotilla_db
from flotilla_db import F, Record, agg, stage


def blocking(frame: pandas.DataFrame | polars.DataFrame | pyarrow.Table) -> pandas.DataFrame:
    with flotilla_db.open("data") as db:
        items = db.session().create_collection("items", dims=2)
        items.upsert(frame, keys=numpy.arange(3), vectors=numpy.ones((3, 2)))
        items.upsert([{"key": 1, "vector": [1, 2]}, Record(2)])
        items.search(numpy.ones(2), filter=(F.price < 10) & ~(F.a.b == 1), aggregations={"n": agg.count()})
        items.query(stage.fuse(stage.nearest([1, 0]).effort(exact=True), stage.recommend([1])).limit(3))
        items.alter(add_vectors={"meaning": flotilla_db.Embedding("model", ["title"])})
        print(db.ingest("docs", model="model").skipped[0].reason)
        items.search("a question", rerank="model")
        items.search([1, 0], limit="3")  # pyright: ignore[reportArgumentType]
        items.upsert([], mode="insert")  # pyright: ignore[reportArgumentType]
        items.scan(sort="price")  # pyright: ignore[reportCallIssue]
        return db["items"].scan().to_pandas()


async def concurrent() -> tuple[float, list[int | str]]:
    async with flotilla_db.connect_async({"master": "a", "replicas": ["b"]}) as db:
        hits = await db["items"].search([1, 0])
        return hits[0].score, [record.key async for record in db["items"].scan()]
