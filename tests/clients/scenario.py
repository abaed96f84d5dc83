"""Sends the same random requests to Flotilla and to a reference engine, and compares the results."""

import collections
import json
import os

import comparison
from comparison import Mismatch, is_close, require_equal, sort_value
from random_data import IDS
from random_requests import WRITE_KINDS

# Another value in this environment variable creates other requests.
SEED = os.environ.get("FLOTILLA_TEST_SEED", "1")
# A limit that includes all points.
ALL = 100
POINTS_MIN = 20
INDEX_TYPES = ["keyword", "integer", "float", "bool", "geo", "datetime", "text", "uuid"]
INDEXES = {
    "color": "keyword",
    "size": "integer",
    "price": "float",
    "flag": "bool",
    "place": "geo",
    "created": "datetime",
    "title": "text",
    "owner": "uuid",
    "meta.level": "integer",
    "offers[].shop": "keyword",
    "offers[].cost": "integer",
    "rank": "integer",
    "weight": "float",
    "labels": "keyword",
}


def example_ids(value, is_example=False):
    """Returns the IDs among the examples of a query and of its prefetches."""
    if isinstance(value, dict):
        names = ("nearest", "target", "positive", "negative")
        return [found for name, member in value.items() if name != "formula" for found in example_ids(member, name in names)]
    if isinstance(value, list):
        return [found for element in value for found in example_ids(element, is_example)]
    return [value] if is_example and isinstance(value, int | str) else []


def without_examples(request):
    """Qdrant's server excludes the examples of a prefetch from the whole query. The in-process engine needs a filter for this."""
    ids = example_ids(request) if "prefetch" in request else []
    return {**request, "filter": {"must": [request.get("filter", {})], "must_not": [{"has_id": ids}]}} if ids else request


def with_similarities(stage, vectors):
    """Negates the distances in the prefetches of `dbsf`, because the reference scales them like similarities."""
    if "prefetch" not in stage:
        return stage
    prefetches = [with_similarities(prefetch, vectors) for prefetch in stage["prefetch"]]
    if stage.get("query") == {"fusion": "dbsf"}:
        for n, prefetch in enumerate(prefetches):
            if vectors[prefetch.get("using", "")].get("distance") in ("Euclid", "Manhattan"):
                prefetches[n] = {"prefetch": [prefetch], "query": {"formula": {"neg": "$score"}}, "limit": prefetch["limit"]}
    return {**stage, "prefetch": prefetches}


class Scenario:
    """Each method in `steps` creates one request, and compares its results."""

    def __init__(self, flotilla, reference, requests):
        self.flotilla = flotilla
        self.reference = reference
        self.requests = requests
        # The type of each of Flotilla's changing indexes, by its field.
        self.indexes = {}
        self.last_request = None
        # The number of compared requests of each kind.
        self.counts = collections.Counter()
        self.mismatches = []

    def run(self, steps, count):
        """Runs `count` steps. `steps` contains the weight of each method name with its arguments."""
        schedule = [step for step, weight in steps.items() for _ in range(weight)]
        self.start()
        while self.counts.total() < count:
            self.requests.shuffle(schedule)
            for step in schedule[: count - self.counts.total()]:
                self.run_step(step)
        assert not self.mismatches, f"{len(self.mismatches)} mismatches with seed {SEED}:\n" + "\n".join(self.mismatches[:5])

    def run_step(self, step):
        method, *arguments = step.split()
        try:
            getattr(self, method)(*arguments)
        except Exception as error:
            description = f"step {self.counts.total()}, {step}: {json.dumps(self.last_request)}\n  indexes: {self.indexes}"
            # After a wrong write, all further results would differ.
            if method.startswith("write") or not isinstance(error, Mismatch):
                error.add_note(description)
                raise
            self.mismatches.append(f"{description}\n  {error}")
        self.counts[step] += 1

    def both(self, method, request, **reference_members):
        """Returns the results of Flotilla and of the reference. `reference_members` override members for the reference."""
        self.last_request = request
        expected = getattr(self.reference, method)({**request, **reference_members} if reference_members else request)
        return getattr(self.flotilla, method)(request), expected

    def start(self):
        # An order by datetimes needs this index, as in Qdrant.
        self.flotilla.create_index("updated", "datetime")
        self.fill()

    def fill(self):
        points = [self.requests.point(point_id) for point_id in self.requests.sample(IDS, POINTS_MIN + 10)]
        self.both("write", {"upsert": {"points": points}})
        self.after_write()

    def after_write(self):
        """Compares all points, and adds points if too few remain."""
        request = {"limit": ALL, "with_payload": True, "with_vector": True}
        points, _ = self.reference.scroll(request)
        comparison.compare_in_order(self.flotilla.scroll(request)[0], points)
        self.requests.stored = {point["id"]: set(point["vectors"]) for point in points}
        if len(points) < POINTS_MIN:
            self.fill()

    def write(self, kind):
        self.both("write", self.requests.write(kind))
        self.after_write()

    def write_batch(self):
        # The deletion is last, because other operations fail for a missing point.
        kinds = sorted(self.requests.subset(WRITE_KINDS, 2, 4), key=lambda kind: kind == "delete")
        self.both("write_batch", [self.requests.write(kind) for kind in kinds])
        self.after_write()

    def change_index(self):
        """Changes only Flotilla's indexes: they must have no effect on any result."""
        key, schema = self.requests.choice([*INDEXES.items()])
        # Qdrant rejects an order by a field with an index of another type.
        if key not in ("rank", "weight") and self.requests.chance(0.2):
            schema = self.requests.choice(INDEX_TYPES)
        self.last_request = [key, schema]
        if self.indexes.get(key) == schema:
            self.flotilla.delete_index(key)
            del self.indexes[key]
        else:
            self.flotilla.create_index(key, schema)
            self.indexes[key] = schema
        self.requests.has_text_index = self.indexes.get("title") == "text"

    def retrieve(self):
        actual, expected = self.both("retrieve", {"ids": self.requests.subset(IDS, 1, 6), **self.requests.selection()})
        comparison.compare_subset(actual, expected, len(expected))

    def scroll(self):
        random = self.requests
        request = {"limit": random.randint(1, 12), **random.optional_filter(0.7), **random.selection()}
        actual, expected = self.both("scroll", {**request, **random.members(0.5, offset=lambda: random.choice(IDS))})
        comparison.compare_in_order(actual[0], expected[0])
        require_equal("next offset", actual[1], expected[1])

    def scroll_in_order(self):
        random = self.requests
        request = {
            "limit": random.randint(1, 12),
            "order_by": random.order_by(),
            **random.optional_filter(),
            **random.selection(),
        }
        actual, expected = self.both("scroll", request, limit=ALL)
        comparison.compare_ranking(actual[0], expected[0], request["limit"])
        require_equal("next offset", actual[1], None)

    def filter(self):
        request = {"limit": ALL, "filter": self.requests.filter(self.requests.randint(1, 3)), "with_payload": False}
        actual, expected = (set(comparison.ids(points)) for points, _ in self.both("scroll", request))
        if actual != expected:
            points = self.reference.retrieve({"ids": list(actual ^ expected)[:2], "with_payload": True})
            require_equal(
                f"matching points, such as {[(point['id'], point['payload']) for point in points]}",
                actual - expected,
                expected - actual,
            )

    def count(self):
        require_equal("count", *self.both("count", {"exact": True, **self.requests.optional_filter(0.9)}))

    def facet(self, *keys):
        # Qdrant has facets only for these types of indexes.
        keys = [key for key in keys if self.indexes.get(key) in (None, "keyword", "integer", "bool")]
        request = {
            "key": self.requests.choice(keys),
            "limit": self.requests.randint(1, 8),
            "exact": True,
            **self.requests.optional_filter(),
        }
        require_equal("facet", *self.both("facet", request))

    def query(self, kind):
        request = self.unambiguous_query(kind)
        self.last_request = request
        self.compare_query(self.flotilla.query(request), request)

    def query_batch(self):
        requests = [
            self.unambiguous_query(kind) for kind in self.requests.choices(["nearest", "nearest", "rrf", "order_by", "none"], k=3)
        ]
        self.last_request = requests
        for actual, request in zip(self.flotilla.query_batch(requests), requests, strict=True):
            self.compare_query(actual, request)

    def for_reference(self, request):
        return with_similarities(without_examples(request), self.requests.vectors)

    def compare_query(self, actual, request):
        request = self.for_reference(request)
        if "query" not in request or "mmr" in request["query"]:
            comparison.compare_in_order(actual, self.reference.query(request))
        else:
            ranking = self.reference.query({**request, "limit": ALL, "offset": 0})
            comparison.compare_ranking(actual, ranking, request["limit"], request.get("offset", 0))

    def unambiguous_query(self, kind):
        while True:
            request = self.requests.query(kind)
            self.last_request = request
            if not self.has_ambiguous_prefetch(self.for_reference(request), []):
                return request

    def has_ambiguous_prefetch(self, stage, outer_filters):
        """Whether the order of tied points in a prefetch affects the result. Such a query has several correct results."""
        filters = [*outer_filters, stage["filter"]] if "filter" in stage else outer_filters
        uses_ranks = "rrf" in stage.get("query", {}) or stage.get("query") == {"fusion": "rrf"}
        for prefetch in stage.get("prefetch", []):
            if self.has_ambiguous_prefetch(prefetch, filters):
                return True
            if "query" in prefetch:
                limit = prefetch["limit"]
                request = {
                    **prefetch,
                    "limit": limit + 1,
                    "filter": {"must": [*filters, prefetch.get("filter", {})]},
                    "with_payload": False,
                }
                scores = [sort_value(point) for point in self.reference.query(request)][0 if uses_ranks else limit - 1 :]
                if any(map(is_close, scores, scores[1:])):
                    return True
        return False

    def sample(self):
        request = {
            "query": {"sample": "random"},
            "limit": self.requests.randint(1, 12),
            **self.requests.optional_filter(),
            **self.requests.selection(),
        }
        actual, candidates = self.both("query", request, limit=ALL)
        comparison.compare_subset(actual, candidates, min(request["limit"], len(candidates)))
