"""One test for each intended difference from Qdrant. Each shows the behavior of both, as in `docs/src/qdrant-compatibility.md`.

Qdrant's behavior is that of its engine in qdrant-edge-py. If this package lacks the request, it is that of the in-process
engine of qdrant-client.
"""

import contextlib
import math
import uuid

import httpx
import pytest
from pytest import approx
from qdrant_client import QdrantClient
from qdrant_client.http.exceptions import UnexpectedResponse

from comparison import ids
from edge_engine import EdgeEngine
from engines import ClientEngine, connect

DOT = {"": {"size": 2, "distance": "Dot"}}
NEAREST = {"nearest": [1.0, 0.0]}


@pytest.fixture(scope="module")
def client(server):
    with connect(server, "rest") as client:
        yield client


@pytest.fixture(scope="module")
def http(server):
    with httpx.Client(base_url=server.url, timeout=60) as http:
        yield http


@pytest.fixture
def create(client, tmp_path):
    """Returns a function that stores points in Flotilla and in Qdrant, and returns both engines."""
    with contextlib.ExitStack() as cleanup:

        def create_engines(points, vectors=DOT, in_process=False):
            name = f"differences_{uuid.uuid4().hex}"
            flotilla = ClientEngine(client, name, vectors)
            cleanup.callback(client.delete_collection, name)
            if in_process:
                qdrant = ClientEngine(QdrantClient(":memory:"), name, vectors)
            else:
                qdrant = cleanup.enter_context(contextlib.closing(EdgeEngine(tmp_path / name, vectors)))
            for engine in (flotilla, qdrant):
                engine.write({"upsert": {"points": points}})
            return flotilla, qdrant

        yield create_engines


def with_payloads(*payloads):
    """Returns points with the IDs 1, 2, ... Their score for the query `NEAREST` is their ID."""
    return [{"id": n, "vector": [float(n), 0.0], "payload": payload} for n, payload in enumerate(payloads, 1)]


def with_vectors(*vectors):
    return [{"id": n, "vector": vector} for n, vector in enumerate(vectors, 1)]


def sparse(*indices):
    return {"indices": list(indices), "values": [1.0] * len(indices)}


def equals(key, value):
    return {"key": key, "match": {"value": value}}


def matching(engine, condition):
    return ids(engine.scroll({"filter": {"must": [condition]}})[0])


def scores(engine, request):
    return {point["id"]: point["score"] for point in engine.query(request)}


def test_ids_can_be_any_text(create):
    flotilla, qdrant = create(with_payloads({}))
    upsert = {"upsert": {"points": [{"id": "file-17/000003", "vector": [1.0, 0.0]}]}}
    flotilla.write(upsert)
    assert ids(flotilla.scroll({})[0]) == [1, "file-17/000003"]
    with pytest.raises(Exception, match="UUID"):
        qdrant.write(upsert)


def test_text_id_with_only_digits_is_the_number(create):
    flotilla, qdrant = create(with_payloads({}))
    assert ids(flotilla.retrieve({"ids": ["1"]})) == [1]
    with pytest.raises(Exception, match="UUID"):
        qdrant.retrieve({"ids": ["1"]})


def test_indexed_path_without_brackets_enters_lists(create):
    flotilla, qdrant = create(with_payloads({"offers": [{"shop": "north"}]}, {"offers": {"shop": "north"}}))
    flotilla.create_index("offers.shop", "keyword")
    assert matching(flotilla, equals("offers.shop", "north")) == [1, 2]
    assert matching(qdrant, equals("offers.shop", "north")) == [2]


def test_indexed_path_with_brackets_also_finds_a_single_value(create):
    flotilla, qdrant = create(with_payloads({"offers": [{"shop": "north"}]}, {"offers": {"shop": "north"}}))
    flotilla.create_index("offers[].shop", "keyword")
    assert matching(flotilla, equals("offers[].shop", "north")) == [1, 2]
    assert matching(qdrant, equals("offers[].shop", "north")) == [1]


def test_integer_matches_an_equal_float_in_any_index(create):
    for schema, expected in [("integer", [1, 2]), ("float", [1])]:
        flotilla, qdrant = create(with_payloads({"size": 5}, {"size": 5.0}))
        for engine in (flotilla, qdrant):
            assert matching(engine, equals("size", 5)) == [1]
            engine.create_index("size", schema)
        assert (matching(flotilla, equals("size", 5)), matching(qdrant, equals("size", 5))) == ([1, 2], expected)


def test_index_enters_lists_in_lists(create):
    flotilla, qdrant = create(with_payloads({"size": [5]}, {"size": [[5]]}))
    flotilla.create_index("size", "integer")
    assert matching(flotilla, equals("size", 5)) == [1, 2]
    assert matching(qdrant, equals("size", 5)) == [1]


def test_list_of_nulls_is_empty_in_an_index(create):
    flotilla, qdrant = create(with_payloads({"tags": []}, {"tags": [None]}))
    flotilla.create_index("tags", "keyword")
    assert matching(flotilla, {"is_empty": {"key": "tags"}}) == [1, 2]
    assert matching(qdrant, {"is_empty": {"key": "tags"}}) == [1]


def test_integers_are_milliseconds_in_a_datetime_index(create):
    flotilla, qdrant = create(with_payloads({"created": 1_700_000_000_000}))
    for engine in (flotilla, qdrant):
        engine.create_index("created", "datetime")
    in_2023 = {"key": "created", "range": {"gte": "2023-01-01T00:00:00Z", "lt": "2024-01-01T00:00:00Z"}}
    assert matching(flotilla, in_2023) == [1]
    assert matching(qdrant, in_2023) == []


def test_empty_should_is_also_true_in_nested(create):
    flotilla, qdrant = create(with_payloads({"offers": [{"shop": "north"}]}))
    assert matching(flotilla, {"should": []}) == matching(qdrant, {"should": []}) == [1]
    nested = {"nested": {"key": "offers", "filter": {"should": []}}}
    assert matching(flotilla, nested) == [1]
    assert matching(qdrant, nested) == []


@pytest.mark.parametrize(
    "condition",
    [{**equals("size", 5), "rnage": {"gt": 7}}, {**equals("size", 5), "has_id": [2]}],
    ids=["unknown member", "two kinds"],
)
def test_ambiguous_condition_is_rejected(http, create, condition):
    """Qdrant's server ignores the additional member. Neither of the Python packages can send it."""
    flotilla, _ = create(with_payloads({"size": 5}))
    response = http.post(f"/collections/{flotilla.name}/points/count", json={"filter": {"must": [condition]}})
    assert response.status_code == 400


def test_filters_of_a_query_and_its_prefetch_both_hold(create):
    flotilla, _ = create(with_payloads({"tenant": "a", "topic": "disks"}, {"tenant": "b", "topic": "disks"}))
    prefetch = {"query": NEAREST, "filter": {"should": [equals("topic", "disks")]}}
    request = {"prefetch": [prefetch], "query": {"fusion": "rrf"}, "filter": {"should": [equals("tenant", "a")]}}
    assert ids(flotilla.query(request)) == [1]


def test_order_and_facets_need_no_index(create):
    flotilla, qdrant = create(with_payloads({"rank": 2}, {"rank": 1}))
    assert ids(flotilla.scroll({"order_by": {"key": "rank"}})[0]) == [2, 1]
    assert flotilla.facet({"key": "rank"}) == [(1, 1), (2, 1)]
    with pytest.raises(Exception, match="index"):
        qdrant.scroll({"order_by": {"key": "rank"}})
    with pytest.raises(Exception, match="index"):
        qdrant.facet({"key": "rank"})


def test_facet_counts_values_of_other_types_than_the_index(create):
    flotilla, qdrant = create(with_payloads({"color": "red"}, {"color": 3}))
    for engine in (flotilla, qdrant):
        engine.create_index("color", "keyword")
    assert flotilla.facet({"key": "color"}) == [(3, 1), ("red", 1)]
    assert qdrant.facet({"key": "color"}) == [("red", 1)]


def test_point_with_a_value_of_another_type_is_still_in_its_groups(create):
    flotilla, qdrant = create(with_payloads({"team": ["north", 2.5]}), in_process=True)
    assert ids(flotilla.groups({"query": NEAREST, "group_by": "team"})) == ["north"]
    assert ids(qdrant.groups({"query": NEAREST, "group_by": "team"})) == []


def test_groups_only_use_values_that_fit_a_uuid_index(create):
    flotilla, _ = create(with_payloads({"team": "north"}), in_process=True)
    assert ids(flotilla.groups({"query": NEAREST, "group_by": "team"})) == ["north"]
    flotilla.create_index("team", "uuid")
    assert ids(flotilla.groups({"query": NEAREST, "group_by": "team"})) == []


@pytest.mark.parametrize("distance", ["Cosine", "Dot", "Euclid", "Manhattan"])
def test_dbsf_prefers_the_nearest_point(http, create, distance):
    flotilla, qdrant = create(with_vectors([1.0, 0.1], [0.5, 1.0], [-2.0, 2.0]), {"": {"size": 2, "distance": distance}})
    for query in [{"recommend": {"positive": [NEAREST["nearest"]]}}, {**NEAREST, "mmr": {"diversity": 0.0}}, NEAREST]:
        request = {"prefetch": [{"query": query}], "query": {"fusion": "dbsf"}}
        assert ids(flotilla.query(request)) == [1, 2, 3], query
    assert ids(qdrant.query(request)) == ([1, 2, 3] if distance in ("Cosine", "Dot") else [3, 2, 1])
    stage = {"fuse": {"inputs": [{"source": {"nearest": {"vector": NEAREST["nearest"]}}}], "distribution": {}}}
    hits = http.post("/v1/search/query", json={"collection": flotilla.name, "stage": stage}).raise_for_status().json()["hits"]
    assert {hit["record"]["key"]: hit["score"] for hit in hits} == approx(scores(flotilla, request))


def test_mmr_compares_bytes_by_cosine(http, create):
    flotilla, qdrant = create(with_vectors([3.0, 0.0], [90.0, 90.0]), {"": {"size": 2, "distance": "Cosine", "datatype": "uint8"}})
    request = {"query": {**NEAREST, "mmr": {"diversity": 0.0, "candidates_limit": 2}}}
    assert (ids(flotilla.query(request)), ids(qdrant.query(request))) == ([1, 2], [2, 1])
    assert "uint8" in http.post(f"/collections/{flotilla.name}/points/query", json=request).headers["flotilla-warning"]


def test_idf_does_not_count_deleted_points(create):
    flotilla, qdrant = create(
        with_vectors({"words": sparse(1)}, {"words": sparse(1)}, {"words": sparse(2)}), {"words": {"modifier": "idf"}}
    )
    for engine in (flotilla, qdrant):
        engine.write({"delete": {"points": [2]}})

    def idf(all_points, points_with_index):
        return approx(math.log(1 + (all_points - points_with_index + 0.5) / (points_with_index + 0.5)), abs=1e-4)

    request = {"query": {"nearest": sparse(1)}, "using": "words"}
    assert scores(flotilla, request) == {1: idf(2, 1)}
    assert scores(qdrant, request) == {1: idf(3, 2)}


def test_mmr_uses_the_scores_with_idf(create):
    common = {"words": {"indices": [1], "values": [1.5]}}
    points = with_vectors(common, common, common, {"words": sparse(2)})
    flotilla, qdrant = create(points, {"words": {"modifier": "idf"}}, in_process=True)
    request = {"query": {"nearest": sparse(1, 2), "mmr": {"diversity": 0.0, "candidates_limit": 4}}, "using": "words", "limit": 1}
    assert ids(flotilla.query(request)) == [4]
    assert ids(qdrant.query(request)) != [4]


def test_search_does_not_find_a_deleted_sparse_vector(create):
    flotilla, qdrant = create(with_vectors({"words": sparse(1)}), {"words": {}})
    for engine in (flotilla, qdrant):
        engine.write({"delete_vectors": {"points": [1], "vector": ["words"]}})
        engine.write({"update_vectors": {"points": with_vectors({"words": sparse(2)})}})
    request = {"query": {"nearest": sparse(1)}, "using": "words"}
    # Before version 0.10, qdrant-edge-py found the point.
    assert scores(flotilla, request) == scores(qdrant, request) == {}


def test_recommendation_scores_only_the_points_near_the_positive_examples(create):
    # The point with the best sum is the most distant one from the positive example.
    points = with_vectors([11.0, -10.0], *([1.0, 0.1 + n / 1000] for n in range(1100)))
    flotilla, qdrant = create(points, {"": {"size": 2, "distance": "Euclid"}})
    request = {"query": {"recommend": {"positive": [[1.0, 0.0]], "negative": [[0.0, 1.0]], "strategy": "sum_scores"}}, "limit": 1}
    assert ids(flotilla.query(request)) != [1]
    assert ids(qdrant.query(request)) == [1]


@pytest.mark.parametrize(
    "query",
    [
        {"prefetch": [{"query": NEAREST}] * 65, "query": NEAREST},
        {"query": {"recommend": {"positive": [[1.0, 0.0]] * 101, "negative": [], "strategy": "best_score"}}},
        {"query": NEAREST, "with_payload": [f"field_{n}" for n in range(65)]},
    ],
    ids=["prefetches", "examples", "payload paths"],
)
def test_query_above_a_limit_is_rejected(create, query):
    flotilla, qdrant = create(with_payloads({}))
    with pytest.raises(UnexpectedResponse, match="400|422"):
        flotilla.query(query)
    qdrant.query(query)


@pytest.mark.parametrize(
    ("feature", "method", "path", "body"),
    [
        ("shard key", "PUT", "/shards", {"shard_key": "north"}),
        ("snapshot", "POST", "/shards/1/snapshots", None),
        ("image", "POST", "/points/query", {"query": {"image": "disk.png", "model": "small"}}),
    ],
)
def test_missing_feature_is_rejected_by_name(http, create, feature, method, path, body):
    flotilla, _ = create(with_payloads({}), in_process=True)
    response = http.request(method, f"/collections/{flotilla.name}{path}", json=body)
    assert response.status_code in (400, 501)
    assert feature in response.json()["status"]["error"].lower()
