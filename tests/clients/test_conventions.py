"""Special cases that random requests rarely reach, and the status codes of invalid requests."""

import contextlib
import datetime

import grpc
import httpx
import pytest
from pytest import approx
from qdrant_client import models
from qdrant_client.http.exceptions import UnexpectedResponse

from comparison import compare_in_order, ids
from edge_engine import EdgeEngine
from engines import ClientEngine, connect

DOT = {"size": 2, "distance": "Dot"}
VECTORS = {"": DOT, "other": DOT, "rows": {"size": 2, "distance": "Cosine", "multivector_config": {"comparator": "max_sim"}}}
NEAREST = {"nearest": [1.0, 0.0]}
NO_LIMIT = 999_999_999
ERRORS = (UnexpectedResponse, grpc.RpcError)


@pytest.fixture(scope="module", params=["rest", "grpc"])
def client(server, request):
    with connect(server, request.param) as client:
        yield client


@pytest.fixture
def flotilla(client, collection_name):
    return ClientEngine(client, collection_name, VECTORS, shard_number=2)


@pytest.fixture
def qdrant(tmp_path):
    with contextlib.closing(EdgeEngine(tmp_path / "shard", VECTORS)) as engine:
        yield engine


@pytest.fixture
def rest(server, collection_name):
    """Returns a function that sends a request such as `PUT /points` to a collection with the point 1."""
    with httpx.Client(base_url=server.url, timeout=60) as http:

        def send(request, body=None):
            method, _, path = request.partition(" ")
            return http.request(method, f"/collections/{collection_name}{path}", json=body)

        send("PUT", {"vectors": VECTORS}).raise_for_status()
        send("PUT /points", {"points": [{"id": 1, "vector": [1, 0], "payload": {"a": 1}}]}).raise_for_status()
        yield send


def store(values, *engines):
    """Writes the points 1, 2, ... with these values in the field `a`. Their score for `NEAREST` is their ID."""
    points = [{"id": n, "vector": {"": [n, 1.0], "other": [1.0, -n]}, "payload": {"a": value}} for n, value in enumerate(values, 1)]
    for engine in engines:
        engine.write({"upsert": {"points": points}})


def matching(engine, **clauses):
    return ids(engine.scroll({"filter": clauses, "limit": 100})[0])


def feedback(target, *examples, b=1.0):
    rated = [{"example": example, "score": n / 4} for n, example in enumerate(examples)]
    return {"relevance_feedback": {"target": target, "feedback": rated, "strategy": {"naive": {"a": 1.0, "b": b, "c": 2.0}}}}


def test_plain_vector_is_a_multivector_with_one_row(flotilla):
    flotilla.write({"upsert": {"points": [{"id": n, "vector": {"rows": [3.0, 4.0]}} for n in (1, 2)]}})
    flotilla.write({"update_vectors": {"points": [{"id": 2, "vector": {"rows": [0.0, 2.0]}}]}})
    for query in (NEAREST, {**NEAREST, "mmr": {}}, {"recommend": {"positive": [[1.0, 0.0]]}}):
        hits = flotilla.query({"query": query, "using": "rows", "with_vector": True})
        assert [(hit["score"], hit["vectors"]["rows"]) for hit in hits] == [(approx(0.6), [approx([0.6, 0.8])]), (0, [[0, 1]])]


def test_geo_boxes_exclude_their_borders(flotilla, qdrant):
    store([{"lon": lon, "lat": lat} for lon in (-170, 0, 5, 10, 170) for lat in (0, 5, 10, 90)], flotilla, qdrant)
    flotilla.create_index("a", "geo")
    for top, bottom in [(10, 0), (0, 10), (5, 5), (90, -90)]:
        for left, right in [(0, 10), (10, 0), (5, 5), (-180, 180), (180, -180), (180, 5), (5, -180)]:
            box = {"top_left": {"lon": left, "lat": top}, "bottom_right": {"lon": right, "lat": bottom}}
            must = [{"key": "a", "geo_bounding_box": box}]
            assert matching(flotilla, must=must) == matching(qdrant, must=must), box


def test_index_after_a_wildcard_selects_in_the_inner_lists(flotilla, qdrant):
    store([[0, 7], [[0, 7]], [[0], [7]], [[0], [0, 7]], [{"b[][0": [0, 7]}], [[0, {"b": 7}]]], flotilla, qdrant)
    for key in ["a[][1]", "a[1][0]", "a[][][1]", 'a[]."b[][0"[1]', "a[][1].b"]:
        must = [{"key": key, "match": {"value": 7}}]
        assert matching(flotilla, must=must) == matching(qdrant, must=must), key


def test_lookup_uses_the_searched_vector_by_default(flotilla):
    store(range(3), flotilla)
    request = {"query": {"nearest": 1}, "using": "other"}
    assert flotilla.query({**request, "lookup_from": {"collection": flotilla.name}}) == flotilla.query(request)


def test_examples_of_a_prefetch_are_excluded_from_the_others(flotilla):
    store(range(3), flotilla)
    assert ids(flotilla.query({"prefetch": [{"query": {"nearest": 3}}, {"query": NEAREST}], "query": NEAREST})) == [2, 1]


def test_feedback_works_with_points_and_in_all_stages(flotilla, qdrant):
    store(range(8), flotilla, qdrant)
    query = feedback([1.0, 1.0], [2.0, 1.0], [7.0, 1.0])
    for request in [
        {"query": query, "score_threshold": 15.0},
        {"query": query, "prefetch": [{"query": NEAREST, "limit": 3}], "offset": 1},
        {"query": NEAREST, "prefetch": [{"query": query, "limit": 3}]},
        {"query": feedback([1.0, 1.0], *([n / 8, 1.0] for n in range(63)))},
    ]:
        request["with_payload"] = True
        compare_in_order(flotilla.query(request), qdrant.query(request))
    expected = qdrant.query({"query": query, "filter": {"must_not": [{"has_id": [1, 2, 7]}]}})
    for options in ({}, {"limit": NO_LIMIT}, {"lookup_from": {"collection": flotilla.name}}):
        compare_in_order(flotilla.query({"query": feedback(1, 2, 7), "with_payload": False, **options}), expected)
    assert ids(flotilla.groups({"query": query, "group_by": "a", "limit": 2})) == [7, 6]


def test_high_limit_returns_all_matches_or_fails(flotilla):
    store(range(10_001), flotilla)
    few = {"filter": {"must": [{"has_id": [1, 2, 3]}]}, "limit": NO_LIMIT}
    best = {"recommend": {"positive": [[1.0, 0.0], [2.0, 0.0]], "strategy": "best_score"}}
    for query in (NEAREST, best, feedback([1.0, 0.0], [1.0, 0.0])):
        pages = flotilla.query_batch([{"query": query, "offset": offset, **few} for offset in (0, 1, 20_000)])
        assert [ids(page) for page in pages] == [[3, 2, 1], [2, 1], []]
        with pytest.raises(ERRORS, match="must be at most 10000"):
            flotilla.query({"query": query, "limit": NO_LIMIT})
    assert ids(flotilla.query({"query": NEAREST, "score_threshold": 10_000, "limit": 2**64 - 1})) == [10_001]
    with pytest.raises(ERRORS, match="must be at most 10000"):
        flotilla.query({"query": NEAREST, "offset": 10_000})
    fused = {"prefetch": [{"query": NEAREST, "limit": NO_LIMIT}], "query": {"fusion": "rrf"}}
    assert len(flotilla.query({**fused, **few})) == 3
    with pytest.raises(ERRORS, match="must be at most 10000"):
        flotilla.query(fused)
    assert len(flotilla.facet({"key": "a", **few})) == 3
    with pytest.raises(ERRORS, match="must be at most 10000"):
        flotilla.facet({"key": "a", "limit": NO_LIMIT})


def test_long_lists_of_permissions(flotilla):
    store(["g0", ["other", "g9999"], "g99999", "other"], flotilla)
    flotilla.create_index("a", "keyword")
    groups = [f"g{n}" for n in range(100_000)]
    assert matching(flotilla, must=[{"key": "a", "match": {"any": groups}}]) == [1, 2, 3]
    conditions = [models.FieldCondition(key="a", match=models.MatchValue(value=group)) for group in groups[:10_000]]
    assert ids(flotilla.query({"query": NEAREST, "filter": models.Filter(should=conditions)})) == [2, 1]
    assert matching(flotilla, must_not=conditions) == [3, 4]
    assert matching(flotilla, should=[models.HasIdCondition(has_id=[n]) for n in range(3, 10_003)]) == [3, 4]
    assert matching(flotilla, must=[{"key": "a", "match": {"except": groups}}]) == [2, 4]


def test_ten_thousand_conditions_of_any_kind(rest):
    rest("PUT /points", {"points": [{"id": 2, "vector": [1, 0], "payload": {"m": {"n": 7}}}]}).raise_for_status()
    ranges = [{"key": "m.n", "range": {"gt": -n}} for n in range(10_000)]
    pairs = [{"must": [{"has_vector": ""}, {"key": "a", "match": {"value": n}}]} for n in range(3_334)]
    for conditions in (ranges, pairs, [{"is_empty": {"key": "m"}}] * 10_000):
        for clause in ("should", "must_not"):
            response = rest("POST /points/count", {"filter": {clause: conditions}})
            assert response.json().get("result") == {"count": 1}, response.text
    large = {"must": ranges[:1_100]}
    for request, body in [
        ("POST /points/delete", {"filter": {"must": [*ranges[:1_100], {"has_id": [1]}]}}),
        ("PUT /points", {"points": [{"id": 2, "vector": [0, 1], "payload": {"m": {"n": 8}}}], "update_filter": large}),
        ("PUT /points/vectors", {"points": [{"id": 2, "vector": [0, 1]}], "update_filter": large}),
    ]:
        rest(request, body).raise_for_status()
    assert rest("GET /points/2", None).json()["result"]["payload"] == {"m": {"n": 8}}
    equalities = [{"key": "m.n", "match": {"value": n}} for n in range(10_000)]
    rest("POST /points/delete", {"filter": {"should": equalities}}).raise_for_status()
    assert ids(rest("POST /points/scroll", {}).json()["result"]["points"]) == [1]


def test_paths_enter_lists_only_with_brackets(flotilla, qdrant):
    inner = [1, [1], [None], [], None, {"c": 1}, [{"c": 1}]]
    objects = [{}, *({"b": value} for value in inner)]
    store([*inner, *objects, *([one] for one in objects), objects, objects[:2]], flotilla, qdrant)
    for key in ["a", "a[]", "a.b", "a[].b", "a[0].b", "a.b[]", "a.b.c", "a.b[].c", "a[].b.c", "a[].b[].c", "a[].b[0]"]:
        equal = {"key": key, "match": {"value": 1}}
        nested = {"nested": {"key": key, "filter": {"must": [{"key": "c", "match": {"value": 1}}]}}}
        count = {"key": key, "values_count": {"gte": 1}}
        for condition in [equal, nested, count, {"is_empty": {"key": key}}, {"is_null": {"key": key}}]:
            for clauses in ({"must": [condition]}, {"must_not": [condition, equal]}):
                assert matching(flotilla, **clauses) == matching(qdrant, **clauses), clauses


def test_euclidean_multivectors_sum_the_squares(client, collection_name):
    engine = ClientEngine(client, collection_name, {"": {**VECTORS["rows"], "size": 1, "distance": "Euclid"}})
    engine.write({"upsert": {"points": [{"id": 1, "vector": [[0.0], [5.0]]}, {"id": 2, "vector": [[3.0], [7.0]]}]}})
    request = {"query": {"nearest": [[0.0], [10.0]]}}
    assert [(hit["id"], hit["score"]) for hit in engine.query(request)] == [(2, approx(18**0.5)), (1, 5.0)]
    assert ids(engine.query({**request, "score_threshold": 4.5})) == [2]
    assert [pair.score for pair in client.search_matrix_pairs(collection_name).pairs] == approx([13**0.5, 8**0.5])


@pytest.mark.parametrize("datatype", ["turbo4", "turbo8", "turbo16"])
def test_turbo_vectors_keep_their_range(client, collection_name, datatype):
    vectors = {"": {**DOT, "datatype": datatype, "quantization_config": {"turbo": {"bits": "bits2"}}}}
    engine = ClientEngine(client, collection_name, vectors)
    engine.write({"upsert": {"points": [{"id": 1, "vector": [1e6, 0.5]}]}})
    (hit,) = engine.query({"query": NEAREST, "with_vector": True})
    assert (hit["score"], hit["vectors"]) == (1e6, {"": [1e6, 0.5]})


def test_other_spellings(rest):
    rest("PUT /points", {"points": [{"id": 2, "vectors": {"": [2, 0], "rows": [1, 0]}}]}).raise_for_status()
    rest("PUT /points/vectors", {"points": [{"id": 2, "vectors": [3, 0]}]}).raise_for_status()
    rest("POST /points/vectors/delete", {"points": [2], "vectors": ["rows"]}).raise_for_status()
    rest("PUT /index", {"field_name": "a", "field_type": "integer"}).raise_for_status()
    hits = rest("POST /points/search", {"vector": [1, 0], "top": 1, "with_vectors": True}).json()["result"]
    assert [hit["vector"] for hit in hits] == [[3, 0]]


def test_ordered_scroll_has_a_null_offset(rest):
    rest("PUT /points", {"points": [{"id": 2, "vector": {}, "payload": {"a": 2}}]}).raise_for_status()
    assert rest("POST /points/scroll", {"order_by": "a", "limit": 1}).json()["result"]["next_page_offset"] is None


@pytest.mark.usefixtures("rest")
def test_telemetry_and_issues(server, rest_client):
    telemetry = rest_client.http.service_api.telemetry().result
    assert telemetry.collections.number_of_collections == len(rest_client.get_collections().collections)
    assert telemetry.app.startup < datetime.datetime.now(datetime.UTC)
    assert httpx.get(f"{server.url}/issues", timeout=60).json()["result"] == {"issues": []}
    assert httpx.delete(f"{server.url}/issues").json()["result"] is True


def test_scroll_contains_a_point_at_each_of_its_values(flotilla, qdrant):
    # The server reads more than one page. No two points have a common value.
    payloads = [{"a": [2 * n, 2 * n, 3_001 - 2 * n] if n % 50 == 0 else 2 * n} for n in range(1_100)]
    for engine in (flotilla, qdrant):
        engine.create_index("a", "integer")
        engine.write({"upsert": {"points": [{"id": n, "vector": {}, "payload": payload} for n, payload in enumerate(payloads)]}})
    for order, limit in (({}, 2_000), ({"direction": "desc"}, 1_050), ({"start_from": 2_195}, 5)):
        request = {"order_by": {"key": "a", **order}, "limit": limit, "with_payload": False}
        actual, expected = ([(point["id"], point["order_value"]) for point in each.scroll(request)[0]] for each in (flotilla, qdrant))
        assert actual == expected


def test_groups_are_filled_beyond_the_limit_of_a_prefetch(rest):
    points = [{"id": n, "vector": [100 - n, 0], "payload": {"g": name}} for n, name in enumerate("abccddbbbba")]
    rest("PUT /points", {"points": points}).raise_for_status()
    request = {"prefetch": {"query": NEAREST, "limit": 2}, "query": NEAREST, "group_by": "g", "group_size": 2, "limit": 3}
    groups = rest("POST /points/query/groups", request).json()["result"]["groups"]
    assert [ids(group["hits"]) for group in groups] == [[0, 10], [1, 6], [2, 3]]


def test_offset_applies_only_to_a_sample_of_prefetches(rest):
    request = {"query": {"sample": "random"}, "offset": 1}
    assert ids(rest(QUERY, request).json()["result"]["points"]) == [1]
    assert rest(QUERY, {**request, "prefetch": {}}).json()["result"]["points"] == []


def test_matrix_of_one_point_has_no_ids(rest):
    assert rest("POST /points/search/matrix/offsets", {}).json()["result"]["ids"] == []


def test_vectors_that_wait_for_no_index_count_as_indexed(rest):
    for count, config in [(1, {"vectors": DOT}), (127, {"vectors": DOT}), (3, {"sparse_vectors": {"words": {}}})]:
        rest("PUT _small", config).raise_for_status()
        vector = [1, 0] if "vectors" in config else {"words": {"indices": [1], "values": [1]}}
        rest("PUT _small/points", {"points": [{"id": n, "vector": vector} for n in range(count)]}).raise_for_status()
        description = rest("GET _small").json()["result"]
        rest("DELETE _small").raise_for_status()
        assert (description["status"], description["indexed_vectors_count"]) == ("green", count)


def test_upsert_warns_of_lists_that_do_not_fit_an_index(rest):
    for path in ("a.x", "b[].x", "c"):
        rest("PUT /index", {"field_name": path, "field_schema": "integer"}).raise_for_status()
    fitting = [{}, {"a": {"x": [1]}, "b": [{"x": 1}, {}], "c": [1, None], "d": [[1]]}, {"a": [], "b": None, "c": []}]
    for payload in [*fitting, {"a": [{"x": 1}]}, {"b": {"x": 1}}, {"c": [[1]]}, {"c": [None]}]:
        response = rest("PUT /points", {"points": [{"id": 1, "vector": {}, "payload": payload}]}).raise_for_status()
        assert ("flotilla-warning" in response.headers) == (payload not in fitting), payload


def test_empty_and_nested_lists(flotilla, qdrant):
    """The in-process engine of qdrant-client has other results."""
    payloads = [{"a": [], "b": [{"c": [None]}]}, {"a": [5]}, {"d": [[{"c": 1}]]}]
    for engine in (flotilla, qdrant):
        engine.write({"upsert": {"points": [{"id": n, "vector": [1.0, 0.0], "payload": p} for n, p in enumerate(payloads)]}})
        hits = engine.query({"prefetch": [{"query": NEAREST}], "query": {"formula": "a", "defaults": {"a": 7}}})
        assert {hit["id"]: hit["score"] for hit in hits} == {0: 7, 1: 5, 2: 7}
        for condition, expected in [
            ({"is_null": {"key": "b[].c"}}, [0]),
            ({"key": "a", "values_count": {"lt": 1}}, [0, 2]),
            ({"nested": {"key": "d", "filter": {"must": [{"key": "c", "match": {"value": 1}}]}}}, []),
        ]:
            assert ids(engine.scroll({"filter": {"must": [condition]}})[0]) == expected


def test_lookup_reports_a_missing_point_before_a_missing_vector(rest, collection_name):
    lookup = {"collection": collection_name, "vector": "absent"}
    assert [rest(QUERY, {"query": point, "lookup_from": lookup}).status_code for point in (1, 99)] == [400, 404]


def test_collection_cannot_have_the_name_of_an_alias(rest, rest_client, collection_name):
    alias = models.CreateAlias(collection_name=collection_name, alias_name=f"{collection_name}_alias")
    rest_client.update_collection_aliases([models.CreateAliasOperation(create_alias=alias)])
    assert [rest(request, {}).status_code for request in ("PUT _alias", "PUT")] == [400, 409]


def test_single_node_rejects_changes_of_the_cluster(server):
    assert httpx.post(f"{server.url}/cluster/recover", timeout=60).status_code == 405
    assert httpx.delete(f"{server.url}/cluster/peer/1").status_code == 405


def test_only_shard_has_the_snapshots_of_its_collection(rest):
    snapshot = rest("POST /shards/0/snapshots")
    name = snapshot.json()["result"]["name"]
    rest("POST /points/delete", {"points": [1]}).raise_for_status()
    rest("PUT /shards/0/snapshots/recover", {"location": f"{snapshot.url}/{name}"}).raise_for_status()
    rest("GET /points/1").raise_for_status()
    rest(f"DELETE /snapshots/{name}").raise_for_status()
    rest("DELETE").raise_for_status()
    assert rest("POST /shards/0/snapshots").status_code == 404
    rest("PUT", {"shard_number": 2}).raise_for_status()
    assert rest("POST /shards/0/snapshots").status_code == 501


QUERY = "POST /points/query"
MISSING_LOOKUP = {"query": NEAREST, "lookup_from": {"collection": "absent"}}
# Each request has its status code and a part of its error.
INVALID_REQUESTS = [
    (QUERY, MISSING_LOOKUP, 404, "Collection absent not found"),
    (QUERY + "/groups", {"group_by": "a", "with_lookup": "absent"}, 404, "Collection absent not found"),
    (QUERY, {"query": {"formula": {"ln": 0}}, "prefetch": {}}, 400, "produced a non-finite number"),
    (QUERY, {"query": {"formula": 1e300}, "prefetch": {}}, 400, "produced a non-finite number"),
    (QUERY, {"query": {"formula": "absent"}, "prefetch": {}}, 400, "in the payload and/or in the formula defaults"),
    ("PUT /points", {"points": [{"id": 1, "vector": {"s": {"indices": [1], "values": []}}}]}, 422, "points[0].vector.?.values"),
    (QUERY + "/batch", {"searches": [{"query": NEAREST, "prefetch": MISSING_LOOKUP}]}, 404, "absent"),
    (QUERY + "/groups", {**MISSING_LOOKUP, "group_by": "a"}, 404, "absent"),
    (QUERY + "/groups", {"group_by": "a", "limit": 0}, 422, "limit"),
    (QUERY + "?consistency=0", {}, 400, "consistency"),
    (QUERY, {"with_vector": ["absent"]}, 400, "absent"),
    (QUERY, {"limit": 0}, 422, "limit"),
    (QUERY, {"query": NEAREST, "prefetch": {"limit": 0}}, 422, "prefetch[0]"),
    (QUERY, {"score_threshold": 1}, 400, "score_threshold"),
    (QUERY, {"query": {"order_by": "a"}, "score_threshold": 1}, 400, "score_threshold"),
    (QUERY, {"query": {"fusion": "rrf"}, "prefetch": {}, "using": "other"}, 400, "using"),
    (QUERY, {"query": {"recommend": {}}}, 422, "positive"),
    (QUERY, {"query": feedback(1)}, 422, "non-empty"),
    (QUERY, {"query": feedback(1, *[1] * 64)}, 422, "got 64"),
    (QUERY, {"query": feedback(1, *[1] * 8), "prefetch": {"query": feedback(1, *[1] * 8)}}, 422, "64 prefetches"),
    (QUERY, {"query": feedback(1, 1, b=-1)}, 422, "naive.b"),
    (QUERY, {"query": feedback(1, 99)}, 404, "99"),
    (QUERY, {"params": {"hnsw_ef": 0}}, 422, "hnsw_ef"),
    (QUERY, {"params": {"quantization": {"oversampling": 0.5}}}, 422, "oversampling"),
    ("POST /points/search", {"vector": [1, 0], "limit": 0}, 422, "limit"),
    ("POST /points/scroll", {"with_vector": ["absent"]}, 400, "absent"),
    ("POST /points", {"ids": [1], "with_vector": ["absent"]}, 400, "absent"),
    ("PUT /points", {"points": []}, 400, "Empty"),
    ("PUT /points", {"points": [{"id": 1, "vector": {"rows": [[]]}}]}, 422, "non-empty"),
    ("PUT /points", {"points": [{"id": 1, "vector": {"rows": [[1, 0], [1]]}}]}, 422, "same dimension"),
    ("PUT /points/vectors", {"points": []}, 422, "points"),
    ("PUT /points/vectors", {"points": [{"id": 1, "vector": [5, 5]}, {"id": 1, "vector": {}}]}, 422, "points[1].vector"),
    ("POST /points/vectors/delete", {"points": [1], "vector": []}, 422, "names"),
    ("POST /points/batch", {"operations": [{"delete": {"points": [1]}}, {"delete": {"points": []}}]}, 400, "Empty"),
    ("POST /points/delete?ordering=any", {"points": [1]}, 400, "ordering"),
    ("POST /points/delete", {"filter": {"min_should": {"conditions": [], "min_count": 0}}}, 422, "min_count"),
    ("PUT /vectors/a*", {"dense": DOT}, 422, "character"),
    ("PUT _new", {"shard_number": 0}, 422, "shard_number"),
    ("PUT _new", {"sparse_vectors": {"": {}}}, 422, "empty"),
    ("PUT _new", {"sparse_vectors": {"s": {"index": {"datatype": "turbo4"}}}}, 422, "turbo4"),
    ("PUT _new", {"vectors": {**DOT, "memory": "pinned"}}, 422, "pinned"),
    ("PUT _new", {"vectors": {"size": {**DOT, "on_disk": 1}}}, 400, "vectors.size.on_disk"),
    ("PUT _new", {"quantization_config": {"turbo": {"bits": "bits3"}}}, 400, "bits3"),
    ("PATCH", {"hnsw_config": {"full_scan_threshold": 9}}, 422, "full_scan_threshold"),
]


def test_invalid_requests_have_the_status_of_qdrant_and_change_nothing(rest):
    before = rest("GET /points/1").json()["result"]
    for request, body, status, text in INVALID_REQUESTS:
        response = rest(request, body)
        assert response.status_code == status and text in response.json()["status"]["error"], (request, body, response.text)
    assert rest("GET /points/1").json()["result"] == before
    assert rest("GET _new").status_code == 404
    rest("PATCH", {"quantization_config": "Disabled", "optimizers_config": {"max_optimization_threads": "auto"}}).raise_for_status()


def test_both_protocols_check_settings_without_an_effect(client, flotilla):
    create, update = client.create_collection, client.update_collection
    scalar = models.ScalarQuantization(scalar={"type": "int8", "quantile": 0.1})
    index = models.IntegerIndexParams(type="integer", lookup=False, range=False)
    for method, arguments, text in [
        (create, {"replication_factor": 0}, "replication_factor"),
        (create, {"write_consistency_factor": 0}, "write_consistency_factor"),
        (create, {"wal_config": models.WalConfigDiff(wal_capacity_mb=0)}, "wal_capacity_mb"),
        (create, {"optimizers_config": models.OptimizersConfigDiff(deleted_threshold=2)}, "deleted_threshold"),
        (create, {"quantization_config": scalar}, "quantile"),
        (update, {"optimizers_config": models.OptimizersConfigDiff(max_segment_size=0)}, "max_segment_size"),
        (update, {"collection_params": models.CollectionParamsDiff(replication_factor=0)}, "replication_factor"),
        (update, {"hnsw_config": models.HnswConfigDiff(ef_construct=3)}, "ef_construct"),
        (update, {"vectors_config": {"absent": models.VectorParamsDiff()}}, "absent"),
        (client.create_payload_index, {"field_name": "a", "field_schema": index}, "both disabled"),
        (client.query_points, {"search_params": models.SearchParams(acorn={"max_selectivity": 2})}, "max_selectivity"),
    ]:
        with pytest.raises(ERRORS, match=text):
            method(flotilla.name, **arguments)
