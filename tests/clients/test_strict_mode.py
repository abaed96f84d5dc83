"""Each member of the strict mode accepts a request at its limit, and rejects one beyond it."""

import grpc
import httpx
import pytest
from qdrant_client import models

from engines import connect

DOT = {"size": 2, "distance": "Dot"}
VECTORS = {
    "": DOT,
    "rows": {**DOT, "multivector_config": {"comparator": "max_sim"}},
    "tenants": {**DOT, "hnsw_config": {"m": 0, "payload_m": 8}},
}
INDEXES = {"o[].k": {"type": "keyword", "is_tenant": True}, "n": {"type": "integer", "lookup": False}}
TENANT = {"key": "o[].k", "match": {"value": "a"}}
INDEXED = {"unindexed_filtering_retrieve": False}


def query(path="", **members):
    return f"POST /points/query{path}", {"query": [1, 0], **members}


def where(*conditions, path="count"):
    return f"POST /points/{path}", {"filter": {"must": conditions}}


def upsert(*ids, vector=(1, 0), payload=None):
    return "PUT /points", {"points": [{"id": n, "vector": vector, "payload": payload} for n in ids]}


# The limit, a function that returns a request, its accepted and its rejected argument, and a part of the error.
CASES = [
    ({"max_query_limit": 10}, lambda n: query(prefetch={"query": [1, 0], "limit": n}), 10, 11, "11 > 10"),
    ({"max_query_limit": 6}, lambda n: query("/groups", group_by="n", limit=n), 2, 3, "9 > 6"),
    ({"max_query_limit": 1}, lambda ids: ("POST /points", {"ids": ids}), [1], [1, 2], "2 > 1"),
    ({"max_timeout": 60}, lambda n: query(f"?timeout={n}"), 60, 61, "timeout"),
    ({"search_max_hnsw_ef": 5}, lambda n: query(params={"hnsw_ef": n}), 5, 6, "hnsw_ef"),
    ({"search_max_oversampling": 1.1}, lambda n: query(params={"quantization": {"oversampling": n}}), 1.1, 1.2, "oversampling"),
    ({"search_allow_exact": False}, lambda flag: query(params={"exact": flag}), False, True, "Exact"),
    ({"search_allow_exact": False}, lambda must: query(using="tenants", filter={"must": must}), [TENANT], [], "m = 0"),
    ({"search_max_batchsize": 2}, lambda n: ("POST /points/query/batch", {"searches": [{}] * n}), 2, 3, "3 > 2"),
    (INDEXED, lambda test: where({"key": "n", **test}), {"range": {"gt": 1}}, {"match": {"value": 1}}, "[integer]"),
    (INDEXED, lambda key: where({"nested": {"key": "o", "filter": {"must_not": {"is_null": {"key": key}}}}}), "k", "n", "o.n"),
    (INDEXED, lambda key: query(prefetch={"query": [1, 0]}, query={"formula": {"sum": [TENANT, key]}}), "n", "y", "formula"),
    (INDEXED, lambda key: ("POST /facet", {"key": key}), "o[].k", "n", '"Integer"'),
    ({"unindexed_filtering_update": False}, lambda test: where(test, path="delete"), TENANT, {"is_empty": {"key": "y"}}, '"y"'),
    ({"filter_max_conditions": 2}, lambda n: where(TENANT, {"should": [TENANT] * n}, path="scroll"), 1, 2, "3 > 2"),
    ({"condition_max_size": 1}, lambda ids: where({"has_id": ids}, path="delete"), [7], [1, 7], "2 > 1"),
    ({"upsert_max_batchsize": 2}, lambda n: upsert(*range(n)), 2, 3, "upsert limit"),
    ({"multivector_config": {"rows": {"max_vectors": 2}}}, lambda n: upsert(n, vector={"rows": [[1, 0]] * n}), 2, 3, "2 vectors"),
    ({"sparse_config": {"s": {"max_length": 1}}}, lambda v: upsert(2, vector={"s": {"indices": v, "values": v}}), [1], [1, 2], "1 indices"),
    ({"max_payload_index_count": 3}, lambda key: ("PUT /index", {"field_name": key, "field_schema": "bool"}), "x", "y", "(3)"),
    ({"max_points_count": 2, "max_resident_memory_percent": 100}, upsert, 2, 3, "limit of 2"),
    ({"max_collection_vector_size_bytes": 16}, upsert, 2, 3, "vector storage"),
    ({"max_collection_payload_size_bytes": 500}, lambda n: upsert(n, payload={"t": "x" * 500}), 2, 3, "payload storage"),
    ({"write_rate_limit": 1}, upsert, 2, 3, "Write rate limit exceeded: Operation requires 1 tokens"),
    ({"read_rate_limit": 3}, lambda n: where(*[TENANT] * n), 0, 3, "Read rate limit exceeded, request larger"),
]


@pytest.fixture
def rest(server, collection_name):
    """Returns a function that sends a request to a collection with the point 1."""
    with httpx.Client(base_url=server.url, timeout=60) as http:

        def send(request, body=None):
            method, _, path = request.partition(" ")
            return http.request(method, f"/collections/{collection_name}{path}", json=body)

        send("PUT", {"vectors": VECTORS, "sparse_vectors": {"s": {}}}).raise_for_status()
        for key, schema in INDEXES.items():
            send("PUT /index", {"field_name": key, "field_schema": schema}).raise_for_status()
        send(*upsert(1, payload={"n": 1, "y": 2})).raise_for_status()
        yield send


@pytest.mark.parametrize("case", CASES, ids=lambda case: next(iter(case[0])))
def test_limit_applies_while_the_mode_is_enabled(rest, case):
    limit, request, accepted, rejected, text = case
    rest("PATCH", {"strict_mode_config": {"enabled": True, **limit}}).raise_for_status()
    rest(*request(accepted)).raise_for_status()
    points = rest("GET").json()["result"]["points_count"]
    response = rest(*request(rejected))
    assert response.status_code == (429 if "rate limit" in text else 400), response.text
    assert text in response.json()["status"]["error"]
    assert rest("GET").json()["result"]["points_count"] == points
    rest("PATCH", {"strict_mode_config": {"enabled": False}}).raise_for_status()
    rest(*request(rejected)).raise_for_status()


def test_full_collection_rejects_whole_lists_and_accepts_deletes(rest):
    rest("PATCH", {"strict_mode_config": {"enabled": True, "max_points_count": 1}}).raise_for_status()
    assert rest("POST /points/batch", {"operations": [{"delete": {"points": [1]}}, {"upsert": upsert(2)[1]}]}).status_code == 400
    rest("POST /points/payload/clear", {"points": [1]}).raise_for_status()
    rest("POST /points/delete", {"points": [1]}).raise_for_status()
    rest(*upsert(2)).raise_for_status()


def test_rates_count_matching_points_and_rows_of_stored_queries(rest):
    rest(*upsert(2, 3, vector={"rows": [[1, 0]] * 3})).raise_for_status()
    for rate, status in [(2, 429), (3, 200)]:
        rest("PATCH", {"strict_mode_config": {"enabled": True, "read_rate_limit": rate, "write_rate_limit": rate}}).raise_for_status()
        assert rest(*query(query=2, using="rows")).status_code == status
        assert rest(*where({"has_id": [1, 2, 3, 4]}, path="delete")).status_code == status


def test_protocols_share_the_limits(server, rest, collection_name):
    with connect(server, "grpc") as client:
        limits = models.StrictModeConfig(enabled=True, max_query_limit=5, read_rate_limit=1)
        client.update_collection(collection_name, strict_mode_config=limits)
        with pytest.raises(grpc.RpcError, match="INVALID_ARGUMENT"):
            client.query_points(collection_name, [1.0, 0.0], limit=6)
        client.query_points(collection_name, [1.0, 0.0], limit=5)
    assert 1 <= int(rest(*where()).headers["retry-after"]) <= 60
