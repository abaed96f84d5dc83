"""Filters, searches, stages, aggregations and schemas, against a server."""

import numpy
import pytest

from flotilla_db import (
    AlreadyExistsError,
    F,
    Filter,
    FlotillaWarning,
    Fusion,
    Highlight,
    InvalidArgumentError,
    NotFoundError,
    SearchedField,
    Stats,
    Text,
    TextSettings,
    agg,
    stage,
)

EAST = stage.nearest([1, 0])


@pytest.fixture(scope="module")
def shop(db):
    shop = db.create_collection(
        "shop", dims=2, fields={"title": "text:english/ignore_accents", "day": "datetime"}
    )
    shop.upsert(
        {
            "key": [1, 2, 3],
            "vector": [[1, 0], [1, 0.2], [0, 1]],
            "title": ["red shoe", "Red running shoes", "<blue> boot"],
            "price": [5, 10, 30],
            "sale": [True, True, False],
            "tags": [["a"], ["a", "b"], [None]],
            "offers": [[{"size": 1}], [{"size": 2}], []],
            "day": ["2026-01-01", "2026-01-20", "2026-03-01"],
            "at": [{"lat": lat, "lon": 1} for lat in (10, 20, 30)],
        }
    )
    return shop


def keys(records):
    return [record.key for record in records]


@pytest.mark.parametrize(
    ("filter", "expected"),
    [
        (F.price < 10, [1]),
        (numpy.int64(10) >= F.price, [1, 2]),
        ((F.price > 10) | "price = 5", [1, 3]),
        ("sale = true" & (F["price"] >= 10), [2]),
        (F.sale != False, [1, 2]),  # noqa: E712
        (F.tags == None, [3]),  # noqa: E711
        (F.key == 2, [2]),
        (F.price.between(10, 30), [2, 3]),
        (~F.price.is_in(numpy.array([5, 30])), [2]),
        (F.tags.has_other_than(["a"]), [2]),
        (F.tags.has_null(), [3]),
        (F.tags.value_count(2), [2]),
        (F.offers.element(F.offers.size == 2, index=0), [2]),
        (F.title.starts_with("red"), [1]),
        (F.title.glob("red*", ignore_case=True), [1, 2]),
        (F.title.match("run boot", any=True), [2, 3]),
        (F.title.phrase("red shoe"), [1]),
        (F.at.within(20, 1, 1000), [2]),
        (F.at.within_box(35, 0, 25, 2), [3]),
        (F.at.within_polygon([(5, 0), (5, 2), (15, 1)]), [1]),
        (Filter.at_least(2, Filter.has_vector(), F.price == 5), [1]),
    ],
    ids=repr,
)
def test_filter(shop, filter, expected):
    assert keys(shop.scan(filter)) == expected


def test_keywords_of_python_cannot_drop_a_condition(shop):
    with pytest.raises(TypeError, match="combine filters"):
        shop.count(1 < F.price < 10)
    with pytest.raises(InvalidArgumentError, match="filter"):
        shop.count(F.price is None)


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (EAST.effort(exact=True).where(F.price > 5).where("price < 30"), [2]),
        (EAST.effort(ef=20).score_threshold(0.5), [1, 2]),
        (stage.text("bo", "title", prefix_last=True), [3]),
        (stage.scan(["sale", "price"], descending=[False, True]), [3, 2, 1]),
        (stage.recommend([3], [[1, 0]]), [2, 1]),
        (stage.discover([([0, 1], [1, 0])], target=1), [3, 2]),
        (stage.fuse(EAST, stage.text("boot", "title"), method="weighted", weights=[1, 2]), [3, 1, 2]),
        (stage.formula("price * $cheap", EAST, conditions={"cheap": F.price < 30}), [2, 1, 3]),
        (stage.rescore(stage.sample(0), by=stage.nearest([0, 1])), [3, 2, 1]),
        (stage.diversify(EAST, 0.9).limit(2), [1, 3]),
    ],
)
def test_stage(shop, query, expected):
    assert keys(shop.query(query)) == expected


def test_search_options(shop):
    hits = shop.search([0, 1], text="run", highlight=Highlight(before="[", after="]"), fields=["price"])
    assert (hits[0].highlights, hits[0].payload) == (["Red [running] shoes"], {"price": 10})
    assert (
        shop.search(numpy.array([[0, 1]]), text="run", fusion=Fusion("weighted", text_weight=0))[0].key == 3
    )
    hits = shop.search(
        text=Text("rad", fuzzy_edits=1),
        limit=1,
        fields=[],
        with_total=True,
        aggregations={"sum": agg.sum("price")},
    )
    assert ([hit.payload for hit in hits], hits.total, hits.aggregations) == ([{}], 2, {"sum": 15})
    for hits in shop.search([1, 0], group_by="sale"), shop.query(EAST, group_by="sale"):
        assert [(value, keys(group)) for value, group in hits.groups] == [(True, [1, 2]), (False, [3])]
    for hits in shop.search([1, 0], group_by="sale", offset=1), shop.query(EAST, group_by="sale", offset=1):
        assert [(value, keys(group)) for value, group in hits.groups] == [(False, [3])]
    assert [hits[0].key for hits in shop.search_batch(numpy.eye(2), limit=6000)] == [1, 3]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"vector": "shoe"}, "pass words as text="),
        ({"vector": [1, 2, 3]}, "vector.*2.*3"),
        ({"vector": numpy.ones((3, 2))}, r"one row, got \(3, 2\)"),
        ({"vector": [1, 0], "score_threshold": float("nan")}, "score_threshold: .* nan"),
        ({"vector": [1, 0], "limit": 0}, "limit: .* 0"),
    ],
)
def test_bad_search(shop, arguments, message):
    with pytest.raises(InvalidArgumentError, match=message):
        shop.search(**arguments)


def test_aggregations(shop):
    results = shop.aggregate(
        {
            "stats": agg.stats("price"),
            "median": agg.percentiles("price", [50]),
            "tags": agg.cardinality("tags"),
            "sale": agg.terms("sale", aggregations={"max": agg.max("price")}).order_by("max"),
            "ranges": agg.ranges("price", {"low": (0, 10), "high": (10, None)}),
            "steps": agg.histogram("price", 20).having(gt=1),
            "months": agg.date_histogram("day", "month", with_empty=True),
        }
    )
    assert results["stats"] == Stats(3, 45, 15, 5, 30)
    assert (results["median"].values, results["tags"].value) == ([10], 2)
    assert results["sale"].to_polars().rows() == [(False, 1, 30), (True, 2, 10)]
    counts = [[bucket.count for bucket in results[name]] for name in ("ranges", "steps", "months")]
    assert counts == [[1, 2], [2], [2, 0, 1]]


def test_pages_and_streams(db, shop):
    assert list(map(keys, shop.scan(page_size=2, descending=True).pages())) == [[3, 2], [1]]
    assert [keys(shop.scan(page_size=1, limit=limit)) for limit in (0, 2)] == [[], [1, 2]]
    reads = [{"count": {"collection": "shop", "filter": F.price > price}} for price in (0, 10)]
    assert [response["count"]["count"] for response in db.stream("records/pipeline", reads)] == [3, 1]
    with pytest.raises(NotFoundError):
        list(db.stream("records/scan_stream", {"collection": "missing"}))


def test_notebook_table_escapes_text(shop):
    assert (
        "<td>3</td><td>1.000</td><td>&lt;blue&gt; boot</td>"
        in shop.search([0, 1], fields=["title"])._repr_html_()
    )


def test_warning_points_to_the_caller(shop):
    with pytest.warns(FlotillaWarning, match="prize") as caught:
        shop.count(F.prize > 1)
    assert caught[0].filename == __file__


def test_schema_and_aliases(db, items):
    assert db.create_collection(items.name, dims=2, exist_ok=True).info().id == items.info().id
    with pytest.raises(AlreadyExistsError, match="vectors.default.dims is 2, not 3"):
        db.create_collection(items.name, dims=3, exist_ok=True)
    items.alter(add_fields={"title": "text:german"}, add_vectors={"image": 3})
    items.upsert({"key": 1, "title": "Häuser", "image": [1, 0, 0]})
    items.compact()
    db.update_aliases({"current": items.name})
    assert db.aliases() == {"current": items.name}
    assert keys(db["current"].search(text="Haus", filter=Filter.has_vector("image"))) == [1]
    db.update_aliases({"current": None})
    assert db.aliases() == {}
    db.delete_collection(items.name)
    db.delete_collection(items.name, missing_ok=True)
    assert items.name not in db.collections()


def test_none_does_not_widen_a_filter():
    with pytest.raises(InvalidArgumentError, match="prefix condition.*got None"):
        F.path.starts_with(None)
    with pytest.raises(InvalidArgumentError, match="range condition.*got None"):
        F.n.between(5, None)


def test_text_fields_and_settings(db):
    fields = {"title": "text:english", "body": "text:english/code/ignore_accents"}
    docs = db.create_collection("manuals", fields=fields, text_settings={"title": TextSettings(k1=2)})
    db.create_collection("manuals", fields=fields, exist_ok=True)
    docs.upsert({"key": [1, 2], "title": ["Full disk", "The printer"], "body": ["No space", "diskError"]})
    assert {hit.key: hit.highlight_fields for hit in docs.search(text="disk", highlight=True)} == {
        1: ["title"],
        2: ["body"],
    }
    assert keys(docs.search(text=Text("disk", fields={"title": 9, "body": 1}))) == [1, 2]
    best = stage.text("disk", fields=["title", SearchedField("body", 9)], combination="best_field")
    assert keys(docs.query(best.statistics_filter("true"))) == [2, 1]
    assert keys(docs.search(text=Text("disk -printer", syntax=True))) == [1]
    assert keys(docs.search(text=Text("pritner disk", fuzzy_auto=True, min_match=1))) == [2]
    assert len(docs.search(text="the space")) == 1
    assert len(docs.search(text=Text("the space", keep_stop_words=True))) == 2
    assert docs.search(text="full", statistics_filter="key = 1")[0].score < docs.search(text="full")[0].score

    settings = docs.alter(text_settings={"title": TextSettings(synonyms="drive, disk")}).text_settings
    assert (settings["title"].k1, settings["title"].synonyms) == (2, "drive, disk")
    with pytest.raises(InvalidArgumentError, match="line 2"):
        docs.alter(text_settings={"title": TextSettings(synonyms="a, b\nc =>")})
    assert keys(docs.search(text=Text("drive", "title"))) == [1]
    tokens = docs.analyze("The printers", "title")
    assert [(token.term, token.stop_word) for token in tokens] == [("the", True), ("printer", False)]
