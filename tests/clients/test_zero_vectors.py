"""Zero vectors with the distance cosine, and empty sparse vectors, compared with Qdrant's engine."""

import contextlib

import httpx
import pytest
from pytest import approx

from edge_engine import EdgeEngine
from engines import ClientEngine, connect

COSINE = {"size": 2, "distance": "Cosine"}
VECTORS = {
    "floats": COSINE,
    "bytes": {**COSINE, "datatype": "uint8"},
    "rows": {**COSINE, "multivector_config": {"comparator": "max_sim"}},
    "words": {"modifier": "idf"},
}
ZERO = {"floats": [0.0, 0.0], "bytes": [0.0, 0.0], "rows": [[0.0, 0.0]], "words": {"indices": [], "values": []}}
UNIT = {"floats": [1.0, 0.0], "bytes": [1.0, 0.0], "rows": [[1.0, 0.0], [0.0, 0.0]], "words": {"indices": [7], "values": [1.0]}}
ALL_POINTS = {"with_vector": True}


@pytest.fixture(scope="module", params=["rest", "grpc"])
def engines(server, request, tmp_path_factory):
    """The points 1 and 4 have zero vectors, and the point 3 has no vectors."""
    folder = tmp_path_factory.mktemp("zeros") / "shard"
    with connect(server, request.param) as client, contextlib.closing(EdgeEngine(folder, VECTORS)) as qdrant:
        flotilla = ClientEngine(client, "zeros", VECTORS, shard_number=2)
        for engine in (flotilla, qdrant):
            engine.write({"upsert": {"points": [{"id": n, "vector": vector} for n, vector in enumerate([ZERO, UNIT, {}, {}], 1)]}})
            engine.write({"update_vectors": {"points": [{"id": 4, "vector": ZERO}]}})
        yield flotilla, qdrant
        client.delete_collection("zeros")


def scores(engine, query, using, **request):
    return {point["id"]: point["score"] for point in engine.query({"query": query, "using": using, **request})}


def test_vectors_are_stored(engines):
    flotilla, qdrant = engines
    assert flotilla.scroll(ALL_POINTS) == qdrant.scroll(ALL_POINTS)
    for name in VECTORS:
        assert [engine.count({"filter": {"must": [{"has_vector": name}]}}) for engine in engines] == [3, 3]


@pytest.mark.parametrize("name", VECTORS)
def test_scores_are_those_of_qdrant(engines, name):
    flotilla, qdrant = engines
    queries = [{"nearest": vectors[name]} for vectors in (ZERO, UNIT)]
    if name != "words":
        queries += [{**query, "mmr": {"diversity": 0.5, "candidates_limit": 9}} for query in queries]
    for query in queries:
        for request in ({}, {"prefetch": [{"limit": 3}]}, {"score_threshold": 0.1}):
            assert scores(flotilla, query, name, **request) == approx(scores(qdrant, query, name, **request)), (query, request)


@pytest.mark.parametrize("name", VECTORS)
def test_points_are_examples(engines, name):
    flotilla, _ = engines
    is_sparse = name == "words"
    assert scores(flotilla, {"nearest": 1}, name) == ({} if is_sparse else {2: 0, 4: 0})
    if name == "bytes":
        with pytest.raises(Exception, match="a zero vector has no direction"):
            scores(flotilla, {"recommend": {"positive": [1, 2]}}, name)
    else:
        assert scores(flotilla, {"recommend": {"positive": [1, 2]}}, name) == ({} if is_sparse else {4: 0})
    assert scores(flotilla, {"recommend": {"positive": [1], "strategy": "best_score"}}, name) == {2: 0.5, 4: 0.5}
    assert list(flotilla.matrix({"using": name}, False).values()) == ([] if is_sparse else [0] * 6)


@pytest.mark.parametrize("name", VECTORS)
def test_own_api_rejects_the_vectors(server, engines, name):
    items = [{"key": 2}, {"key": 3, "vectors": {name: ZERO[name]}}]
    for call, body, path in [("upsert", {"records": items}, "records[1]"), ("patch", {"patches": {"patches": items[1:]}}, "patches[0]")]:
        response = httpx.post(f"{server.url}/v1/records/{call}", json={"collection": engines[0].name, **body}, timeout=60)
        assert response.status_code == 400 and f"{path}.vectors[{name}]" in response.text, response.text
