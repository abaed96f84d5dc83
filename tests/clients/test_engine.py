"""Compares Flotilla with qdrant-edge-py, which contains the engine of Qdrant's server.

If this engine and the in-process engine of qdrant-client differ, this one is the reference.
"""

import contextlib

import pytest

from edge_engine import EdgeEngine
from engines import ClientEngine, connect
from random_requests import SEARCH_KINDS, WRITE_KINDS, RandomRequests
from scenario import SEED, Scenario
from suite import IS_LONG

OPERATIONS_PER_TEST = 600 if IS_LONG else 250
# Qdrant's engine needs these indexes for `order_by` and facets.
ORDER_AND_FACET_INDEXES = {"rank": "integer", "weight": "float", "updated": "datetime", "team": "integer", "labels": "keyword"}
STEPS = {
    **{f"write {kind}": 1 for kind in WRITE_KINDS},
    **{f"query {kind}": 3 for kind in [*SEARCH_KINDS, "feedback", "mmr", "order_by", "none", "rescore", "rrf", "dbsf", "formula"]},
    "write upsert": 3,
    "change_index": 3,
    "sample": 1,
    "retrieve": 2,
    "scroll": 2,
    "scroll_in_order": 2,
    "filter": 45,
    "count": 3,
    "facet team labels": 2,
}


@pytest.mark.parametrize(("mode", "shard_number", "has_idf"), [("rest", 3, True), ("grpc", 1, False)])
def test_random_operations_have_the_results_of_qdrants_engine(server, tmp_path, mode, shard_number, has_idf):
    name = f"engine_{mode}"
    requests = RandomRequests(f"{SEED} {name}", is_for_edge=True)
    # Difference: IDF after deletions. Each test has only one of the two.
    steps = {step: weight for step, weight in STEPS.items() if not has_idf or step != "write delete"}
    if not has_idf:
        del requests.vectors["idf"]
    with connect(server, mode) as client, contextlib.closing(EdgeEngine(tmp_path / "shard", requests.vectors)) as reference:
        for key, schema in ORDER_AND_FACET_INDEXES.items():
            reference.create_index(key, schema)
        scenario = Scenario(ClientEngine(client, name, requests.vectors, shard_number), reference, requests)
        scenario.run(steps, OPERATIONS_PER_TEST)
        assert scenario.counts.keys() == steps.keys()
        assert client.delete_collection(name)
