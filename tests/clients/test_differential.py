"""Compares Flotilla with the in-process engine of qdrant-client, by REST and gRPC, with blocking and asynchronous calls."""

import pytest
from qdrant_client import QdrantClient, models

import comparison
from comparison import is_close, require, require_equal
from engines import MODES, ClientEngine, connect
from random_data import dense
from random_requests import SEARCH_KINDS, WRITE_KINDS, RandomRequests
from scenario import ALL, SEED, Scenario
from suite import IS_LONG

pytestmark = pytest.mark.filterwarnings("ignore:Local mode performs exact")

# The default run has each protocol, each kind of client and each number of shards once.
SETUPS = [(mode, shards) for mode in MODES for shards in (1, 3)] if IS_LONG else [("rest", 3), ("async_grpc", 1)]
OPERATIONS_MIN = 5_000 if IS_LONG else 250
OPERATIONS_PER_TEST = 630 if IS_LONG else 130
ADDED_VECTORS = [dense("Cosine", size=3), dense("Cosine", multivector_config={"comparator": "max_sim"}), {"modifier": "idf"}]
STEPS = {
    **{f"write {kind}": 1 for kind in WRITE_KINDS},
    **{
        f"query {kind}": 2
        for kind in [*SEARCH_KINDS, "average_vector", "mmr", "order_by", "none", "rescore", "rrf", "dbsf", "formula"]
    },
    "write upsert": 4,
    "write set_payload": 2,
    "write_batch": 1,
    "write_vector_names": 1,
    "change_index": 4,
    "change_alias": 1,
    "query nearest": 12,
    "query_batch": 1,
    "query_with_lookup": 1,
    "sample": 2,
    "groups": 3,
    "matrix": 1,
    "retrieve": 5,
    "scroll": 6,
    "scroll_in_order": 3,
    "filter": 18,
    "count": 10,
    "facet team labels color flag meta.tag offers[].shop": 4,
}


class ClientScenario(Scenario):
    """Adds the requests that only a client has, and a second collection for lookups."""

    def __init__(self, client, name, shard_number):
        requests = RandomRequests(f"{SEED} {name}")
        clients = [client, QdrantClient(":memory:", cloud_inference=False)]
        super().__init__(*(ClientEngine(client, name, requests.vectors, shard_number) for client in clients), requests)
        self.name = name
        self.teams = f"{name}_teams"
        teams = [{"id": n, "vector": {"team": requests.vector("dot")}, "payload": {"color": requests.color()}} for n in range(5)]
        for client in clients:
            ClientEngine(client, self.teams, {"team": dense("Dot")}).write({"upsert": {"points": teams}})

    def write_vector_names(self):
        """Adds a vector, or drops it. The next vector has the same name, and must not contain the old values."""
        vectors = self.requests.vectors
        if vectors.pop("added", None) is None:
            vectors["added"] = self.requests.choice(ADDED_VECTORS)
        self.last_request = vectors.get("added")
        for engine in (self.flotilla, self.reference):
            if "added" in vectors:
                engine.add_vector("added", vectors["added"])
            else:
                engine.drop_vector("added")
        if "added" in vectors:
            points = [
                {"id": point_id, "vector": {"added": self.requests.vector("added")}}
                for point_id in list(self.requests.stored)[::2]
            ]
            self.both("write", {"update_vectors": {"points": points}})
        self.after_write()

    def change_alias(self):
        """Creates, renames, switches or deletes an alias. All further requests use it."""
        old, new = self.flotilla.name, f"{self.name}_alias_{self.counts.total()}"
        create = {"create_alias": {"collection_name": self.name, "alias_name": new}}
        delete = {"delete_alias": {"alias_name": old}}
        rename = {"rename_alias": {"old_alias_name": old, "new_alias_name": new}}
        create_for_teams = {"create_alias": {"collection_name": self.teams, "alias_name": new}}
        actions = [create] if old == self.name else self.requests.choice([[rename], [delete], [delete, create_for_teams, create]])
        self.last_request = actions
        listed = []
        for engine in (self.flotilla, self.reference):
            engine.client.update_collection_aliases(models.ChangeAliasesOperation(actions=actions).actions)
            engine.name = self.name if actions == [delete] else new
            aliases = engine.client.get_aliases().aliases
            own = [alias for alias in aliases if alias.collection_name in (self.name, self.teams)]
            listed.append((own, engine.client.get_collection_aliases(self.name).aliases))
        require_equal("aliases", *listed)

    def query_with_lookup(self):
        lookup = {"query": {"nearest": self.requests.randrange(5)}, "lookup_from": {"collection": self.teams, "vector": "team"}}
        request = {**lookup, "using": "dot", "limit": 8, **self.requests.optional_filter(), **self.requests.selection()}
        comparison.compare_ranking(*self.both("query", request, limit=ALL), request["limit"])

    def groups(self):
        random = self.requests
        request = {
            **random.stage(random.choice(["nearest", "nearest", "nearest", "average_vector", "best_score", "discover"])),
            **random.optional_filter(),
            **random.selection(),
            "group_by": random.choice(["team", "team", "labels", "meta.inner.depth"]),
            "limit": random.randint(1, 5),
            "group_size": random.randint(1, 4),
        }
        # See `test_groups_do_not_depend_on_the_type_of_an_index`.
        if request["group_by"] == "labels" and self.indexes.get("labels", "keyword") != "keyword":
            request["group_by"] = "meta.inner.depth"
        if request["group_by"] == "team" and random.chance(0.5):
            request["with_lookup"] = {"collection": self.teams, "with_payload": True, "with_vectors": random.chance(0.5)}
        comparison.compare_groups(
            *self.both("groups", request, limit=ALL, group_size=ALL), request["limit"], request["group_size"]
        )

    def matrix(self):
        """The sample contains all points that match the filter, so the result is not random."""
        random = self.requests
        conditions = [{"has_id": random.subset(list(random.stored), 3, 8)}]
        request = {
            "sample": ALL,
            "limit": random.randint(1, 3),
            "using": random.choice(list(random.vectors)),
            "filter": {"must": conditions},
        }
        self.last_request = request
        as_offsets = random.chance(0.5)
        actual, expected = (engine.matrix(request, as_offsets) for engine in (self.flotilla, self.reference))
        require(is_close(actual, expected), "matrix", actual, expected)


def test_the_tests_have_enough_operations():
    assert len(SETUPS) * OPERATIONS_PER_TEST >= OPERATIONS_MIN


@pytest.mark.parametrize(("mode", "shard_number"), SETUPS)
def test_random_operations_have_the_results_of_the_in_process_engine(server, mode, shard_number):
    with connect(server, mode) as client:
        scenario = ClientScenario(client, f"differential_{mode}_{shard_number}", shard_number)
        scenario.run(STEPS, OPERATIONS_PER_TEST)
        assert scenario.counts.total() == OPERATIONS_PER_TEST
        assert scenario.counts.keys() == STEPS.keys()
        for name in (scenario.name, scenario.teams):
            assert client.delete_collection(name)
