"""Compares reads and deletes with qdrant-edge-py, for random filters over payloads of any shape.

Unlike those of `random_data.py`, these payloads have no schema: each name can contain any value at any level.
"""

import contextlib
import json
import random

import httpx
import pytest

from comparison import ids
from edge_engine import EdgeEngine
from engines import ClientEngine
from scenario import SEED
from suite import IS_LONG
from test_backup_s3 import wait_until

VECTORS = {"": {"size": 1, "distance": "Dot"}}
POINTS = 200
FILTERS = 400 if IS_LONG else 200
NAMES = ["a", "a", "a", "b", "b", "b", "a.b"]
INTEGERS = [0, 1, 2]
TEXTS = ["x", "y", "X y", "1", ""]
DATETIMES = ["2024-03-01T00:00:00Z", "2024-03-02T12:00:00Z"]
SCALARS = [None, None, True, *INTEGERS, *INTEGERS, 1.0, 1.5, *TEXTS, *DATETIMES, "2024-03-02", {"lon": 1, "lat": 1.5}, [1, 2]]


class RandomShapes(random.Random):
    """`indexed` contains dotted paths. Their indexes ignore the structure of lists, so only `nested` tests single values there."""

    def __init__(self, seed, indexed):
        super().__init__(seed)
        self.indexed = indexed

    def several(self, create, least, most):
        return [create() for _ in range(self.randint(least, most))]

    def payload(self, depth=3):
        return {name: self.value(depth) for name in self.choices(NAMES, k=self.choice([0, 1, 2, 3, 3]))}

    def value(self, depth):
        shape = self.choice(["scalar", "list", "list", "object"]) if depth else "scalar"
        if shape == "list":
            return self.several(lambda: self.payload(depth - 1) if self.random() < 0.4 else self.value(depth - 1), 0, 3)
        return self.payload(depth - 1) if shape == "object" else self.choice(SCALARS)

    def path(self, steps_max):
        def step():
            name = self.choice(NAMES)
            return (f'"{name}"' if "." in name else name) + self.choice(["", "", "", "", "[]", "[]", "[0]", "[1]", "[][]"])

        return ".".join(self.several(step, 1, steps_max))

    def filter(self, depth=2, is_nested=False):
        def conditions(least, most):
            return self.several(lambda: self.condition(depth, is_nested), least, most)

        # Difference: an empty `should` in `nested`.
        clauses = {
            "must": lambda: conditions(self.choice([0, 1, 1, 1]), 1),
            "must_not": lambda: conditions(1, 2),
            "should": lambda: conditions(1, 3),
            "min_should": lambda: {"conditions": conditions(2, 4), "min_count": self.randint(1, 2)},
        }
        return {name: clauses[name]() for name in self.sample(list(clauses), self.choice([1, 1, 1, 2]))}

    def condition(self, depth, is_nested):
        if depth and self.random() < 0.3:
            return {"nested": {"key": self.path(self.choice([1, 1, 2])), "filter": self.filter(depth - 1, True)}}
        if depth and self.random() < 0.1:
            return self.filter(depth - 1, is_nested)
        key = self.path(self.choice([1, 2, 3]))
        tests = [{"values_count": self.bounds([0, 1, 2])}, {"is_null": self.random() < 0.5}, {"is_null": {"key": key}}]
        if is_nested or key.replace("[]", "").replace('"', "") not in self.indexed:
            tests += [{"is_empty": self.random() < 0.5}, {"is_empty": {"key": key}}, *self.value_tests()]
        test = self.choice(tests)
        return test if {"key": key} in test.values() else {"key": key, **test}

    def value_tests(self):
        # No booleans: the Python package of the reference converts them to integers in a filter.
        values = self.choice([INTEGERS, TEXTS])
        corners = [{"lon": lon, "lat": lat} for lon, lat in [(0, 0), (3, 0), (3, 3), (0, 3), (0, 0)]]
        areas = [
            {"geo_radius": {"center": corners[0], "radius": 500_000}},
            {"geo_bounding_box": {"top_left": corners[3], "bottom_right": corners[1]}},
            {"geo_polygon": {"exterior": {"points": corners}}},
        ]
        return [
            {"match": {"value": self.choice(values)}},
            {"match": {"value": self.choice(INTEGERS)}},
            {"match": {"any": self.sample(values, self.randint(0, 2))}},
            {"match": {"except": self.sample(values, self.randint(0, 2))}},
            {"match": {self.choice(["text", "text_any", "phrase", "prefix", "substring"]): self.choice(TEXTS[:-1])}},
            {"range": self.bounds([*INTEGERS, 1.5])},
            {"range": self.bounds(DATETIMES)},
            self.choice(areas),
        ]

    def bounds(self, values):
        return {name: self.choice(values) for name in self.sample(["gt", "gte", "lt", "lte"], self.randint(1, 2))}


class BothEngines:
    def __init__(self, http, name, qdrant, payloads):
        self.http = http
        self.name = name
        self.qdrant = qdrant
        self.points = [{"id": n, "vector": [1.0], "payload": payload} for n, payload in enumerate(payloads)]
        self.upsert(range(len(payloads)))

    def send(self, method, path, body):
        response = self.http.request(method, f"/collections/{self.name}/points{path}", json=body)
        assert response.is_success, f"{json.dumps(body)}: {response.text}"
        return response.json()["result"]

    def upsert(self, point_ids):
        body = {"points": [self.points[point_id] for point_id in point_ids]}
        self.send("PUT", "", body)
        self.qdrant.write({"upsert": body})

    def compact(self):
        request = {"name": self.name}

        def is_complete():
            response = self.http.post("/v1/collections/compact", json=request).raise_for_status().json()
            request["log_indexes"] = response["log_indexes"]
            return not response.get("pending")

        wait_until(is_complete, "the compaction is complete")
        assert self.http.post("/v1/collections/get", json={"name": self.name}).json()["status"]["growing_records"] == 0

    def matching(self, condition, context=None):
        """Returns the IDs on which both engines agree."""
        request = {"filter": condition, "limit": POINTS, "with_payload": False}
        actual = ids(self.send("POST", "/scroll", request)["points"])
        expected = ids(self.qdrant.scroll(request)[0])
        different = [(n in actual, self.points[n]["payload"]) for n in sorted(set(actual) ^ set(expected))[:3]]
        assert not different, f"seed {SEED}, filter {json.dumps(context or condition)}"
        return actual

    def delete_and_restore(self, condition):
        """Returns the IDs that the delete has removed."""
        response = self.http.post(f"/collections/{self.name}/points/delete", json={"filter": condition})
        # Difference: a write that negates a field that no point has.
        if "negates the unknown field" in response.text:
            request = {"collection": self.name, "filter": {"exists": {"field": response.text.split("`")[1]}}}
            assert self.http.post("/v1/records/count", json=request).json()["count"] == 0
            assert len(self.matching({})) == len(self.points)
            return self.matching(condition)
        assert response.is_success, f"{json.dumps(condition)}: {response.text}"
        self.qdrant.write({"delete": {"filter": condition}})
        deleted = sorted(set(range(len(self.points))) - set(self.matching({}, condition)))
        if deleted:
            self.upsert(deleted)
        return deleted


@pytest.fixture
def create(server, rest_client, collection_name, tmp_path):
    with httpx.Client(base_url=server.url, timeout=60) as http, contextlib.closing(EdgeEngine(tmp_path / "shard", VECTORS)) as qdrant:

        def create_engines(payloads, indexes):
            flotilla = ClientEngine(rest_client, collection_name, VECTORS)
            for key, schema in indexes.items():
                flotilla.create_index(key, schema)
            return BothEngines(http, collection_name, qdrant, payloads)

        yield create_engines


@pytest.mark.parametrize("indexes", [{}, {"a[].b": "integer"}, {"a": "keyword"}], ids=str)
def test_nested_tests_only_objects(create, indexes):
    engines = create([{"a": value} for value in ([None], [{"b": 1}, None], [{"b": 2}], [1, "x", True, []], {"b": 2})], indexes)
    nested = {"must": [{"nested": {"key": "a", "filter": {"must_not": [{"key": "b", "match": {"value": 1}}]}}}]}
    assert engines.matching(nested) == engines.delete_and_restore(nested) == [2]


@pytest.mark.parametrize("indexes", [{}, {"a.b": "integer", "b.a": "keyword", "a.a": "float"}], ids=["unindexed", "indexed"])
def test_random_filters_match_and_delete_the_same_points(create, indexes):
    shapes = RandomShapes(f"{SEED} {indexes}", indexes)
    engines = create([shapes.payload() for _ in range(POINTS)], indexes)
    selective = 0
    for n in range(FILTERS):
        if n == FILTERS // 2:
            # Sealed segments evaluate filters with other code than growing ones.
            engines.compact()
        condition = shapes.filter()
        matching = engines.matching(condition)
        selective += 0 < len(matching) < POINTS
        if n % 10 == 9:
            assert engines.delete_and_restore(condition) == matching
    assert selective > FILTERS / 2
