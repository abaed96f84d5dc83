"""Random writes and queries, as the JSON of Qdrant's REST API."""

from random_data import IDS, RandomData

WRITE_KINDS = [
    "upsert",
    "delete",
    "set_payload",
    "overwrite_payload",
    "delete_payload",
    "clear_payload",
    "update_vectors",
    "delete_vectors",
]
SEARCH_KINDS = ["nearest", "best_score", "sum_scores", "discover", "context"]
SELECTED_PATHS = [
    "color",
    "size",
    "meta",
    "meta.tag",
    "meta.inner.depth",
    "offers",
    "offers[].shop",
    "offers[].parts[].cost",
    "missing",
]
FORMULA_DEFAULTS = {
    "rank": 1,
    "weight": 0.5,
    "offers[1].cost": 3,
    "meta.inner.depth": 2,
    "updated": "2024-03-05T00:00:00Z",
    "home": {"lon": 0.5, "lat": 45.5},
}


class RandomRequests(RandomData):
    """Creates valid requests for a collection with the points `self.stored`."""

    def __init__(self, seed, is_for_edge=False):
        super().__init__(seed, is_for_edge)
        # The names of the vectors of each stored point, by its ID.
        self.stored = {}

    def write(self, kind):
        """Returns an element of a list of operations."""
        return {kind: getattr(self, kind)()}

    def upsert(self):
        points = [self.point(point_id) for point_id in self.subset(IDS, 1, 6)]
        options = self.members(
            0.2, update_filter=self.write_filter, update_mode=lambda: self.choice(["upsert", "insert_only", "update_only"])
        )
        if self.chance(0.7):
            return {"points": points, **options}
        batch = {
            "ids": [point["id"] for point in points],
            "vectors": {name: [self.vector(name) for _ in points] for name in self.subset(list(self.vectors), 4, 9)},
            "payloads": [point["payload"] for point in points],
        }
        return {"batch": batch, **options}

    def write_filter(self):
        # Difference: a write that negates a field that no point has.
        while "missing" in str(result := self.filter()):
            pass
        return result

    def selector(self, candidates=None):
        """Selects a few points, so that most of the data remains."""
        if self.chance(0.5):
            return {"points": self.subset(candidates or list(self.stored), 1, 2)}
        return {"filter": {"must": [self.write_filter(), {"has_id": self.subset(IDS, 2, 5)}]}}

    def delete(self):
        return self.selector(IDS)

    def set_payload(self):
        key = self.choice([None, None, None, "meta", "meta.inner", "extra.deep", "offers[0]", "offers[]"])
        if key is None:
            selector = {"filter": self.write_filter()} if self.chance(0.1) else self.selector()
            return {"payload": {**self.payload(0.15), "note": self.text(2)}, **selector}
        payload = self.meta() if key == "meta" else self.offer() if key.startswith("offers") else {"depth": self.integer()}
        return {"payload": payload, "key": key, **self.selector()}

    def overwrite_payload(self):
        return {"payload": self.payload(), **self.selector()}

    def delete_payload(self):
        return {"keys": self.subset(SELECTED_PATHS, 1, 3), **self.selector()}

    def clear_payload(self):
        return self.selector()

    def update_vectors(self):
        points = [
            {"id": point_id, "vector": {name: self.vector(name) for name in self.subset(list(self.vectors), 1, 4)}}
            for point_id in self.subset(list(self.stored), 1, 4)
        ]
        return {"points": points, **self.members(0.3, update_filter=self.write_filter)}

    def delete_vectors(self):
        # Difference: searches after the deletion of a sparse vector.
        names = self.dense_names() if self.is_for_edge else list(self.vectors)
        return {"vector": self.subset(names, 1, 2), **self.selector()}

    def dense_names(self):
        return [name for name, parameters in self.vectors.items() if "size" in parameters]

    def mmr_names(self):
        # Difference: `mmr` with IDF. In qdrant-edge-py, `mmr` fails for all sparse vectors.
        return self.dense_names() if self.is_for_edge else [*self.dense_names(), "sparse"]

    def optional_filter(self, probability=0.5):
        return self.members(probability, filter=self.filter)

    def selection(self):
        paths = self.subset(SELECTED_PATHS, 1, 3)
        return {
            "with_payload": self.choice([False, False, False, True, paths, {"include": paths}, {"exclude": paths}]),
            "with_vector": self.choice([False, False, False, False, True, self.subset(list(self.vectors), 1, 2)]),
        }

    def order_by(self):
        key, start = self.choice([("rank", self.integer()), ("weight", self.number(0, 5)), ("updated", "2024-03-04T12:30:00Z")])
        return {"key": key, **self.members(0.5, direction=lambda: self.choice(["asc", "desc"]), start_from=lambda: start)}

    def examples(self, using, count):
        """Returns different vectors or IDs."""
        ids = [point_id for point_id, names in self.stored.items() if using in names and not self.is_for_edge]
        self.shuffle(ids)
        return [ids.pop() if ids and self.chance(0.4) else self.vector(using) for _ in range(count)]

    def search(self, kind, using=None):
        """Returns the members `query` and `using` for a kind of search by vector."""
        if using is None:
            using = self.choice(self.mmr_names() if kind == "mmr" else list(self.vectors))
        first, *others = self.examples(using, 5)
        pairs = [{"positive": others[n], "negative": others[n + 1]} for n in self.choice([[0], [0, 2]])]
        if kind == "nearest":
            query = {"nearest": first}
        elif kind == "mmr":
            query = {"nearest": first, "mmr": {"diversity": self.number(0, 0.95), "candidates_limit": self.randint(8, 15)}}
        elif kind == "discover":
            query = {"discover": {"target": first, "context": pairs}}
        elif kind == "feedback":
            feedback = [{"example": other, "score": self.choice([0.5, self.number(-1, 1)])} for other in self.subset(others, 1, 4)]
            naive = {"a": self.number(-0.5, 2), "b": self.choice([0, 1, 1.5]), "c": self.number(-0.5, 2)}
            query = {"relevance_feedback": {"target": first, "feedback": feedback, "strategy": {"naive": naive}}}
        elif kind == "context":
            query = {"context": pairs}
        else:
            positive, negative = [first, others[0]][: self.randint(1, 2)], others[1 : self.randint(1, 3)]
            if kind != "average_vector" and negative and self.chance(0.2):
                positive = []
            query = {"recommend": {"positive": positive, "negative": negative, "strategy": kind}}
        return {"query": query, **({"using": using} if using or self.chance(0.5) else {})}

    def stage(self, kind, depth=2):
        """Returns the members `query`, `using` and `prefetch` for a kind of query."""
        if kind == "none":
            return {}
        if kind == "order_by":
            return {"query": {"order_by": self.order_by()}}
        if kind not in ("rescore", "rrf", "dbsf", "formula"):
            return self.search(kind)
        prefetches = self.several(lambda: self.prefetch(kind, depth - 1), 1, 3)
        if kind == "rescore":
            return {"prefetch": prefetches, **self.stage(self.choice([*SEARCH_KINDS, "nearest", "nearest", "order_by"]))}
        if kind == "formula":
            query = {"formula": self.expression(3, len(prefetches)), "defaults": FORMULA_DEFAULTS}
        elif kind == "rrf" and self.chance(0.6):
            query = {
                "rrf": self.members(
                    0.7, k=lambda: self.choice([1, 2, 60]), weights=lambda: [self.number(0.5, 3) for _ in prefetches]
                )
            }
        else:
            query = {"fusion": kind}
        return {"prefetch": prefetches, "query": query}

    def prefetch(self, parent_kind, depth):
        if parent_kind == "dbsf":
            stage = self.search("nearest", self.choice(list(self.vectors)))
        elif depth > 0 and self.chance(0.25):
            stage = self.stage(self.choice(["rescore", "rrf", "dbsf", "formula"]), depth)
        else:
            stage = self.stage(self.choice(["nearest"] * 5 + ["best_score", "discover"] + ["none"] * (parent_kind == "rescore")))
        return {**stage, "limit": self.randint(2, 12), **self.members(0.25, filter=lambda: {"must": [self.filter(1)]})}

    def expression(self, depth, prefetch_count):
        def inner():
            return self.expression(depth - 1, prefetch_count)

        def positive():
            return {"sum": [{"abs": inner()}, 1.0]}

        def decay(**members):
            return {
                self.choice(["lin_decay", "exp_decay", "gauss_decay"]): {
                    **members,
                    **self.members(0.5, midpoint=lambda: self.number(0.1, 0.9)),
                }
            }

        leaves = [
            lambda: self.number(-2, 2),
            lambda: "$score",
            lambda: f"$score[{self.randrange(prefetch_count)}]",
            lambda: self.choice(["rank", "weight", "meta.inner.depth", "offers[1].cost"]),
            self.condition,
            lambda: decay(x={"geo_distance": {"origin": self.place(), "to": "home"}}, scale=1e6),
            lambda: decay(x={"datetime_key": "updated"}, target={"datetime": "2024-03-03T00:00:00Z"}, scale=3 * 86400.0),
        ]
        branches = [
            lambda: {self.choice(["sum", "sum", "mult", "max", "min"]): self.several(inner, 2, 3)},
            lambda: {"sum": ["$score", inner()]},
            lambda: {self.choice(["neg", "abs"]): inner()},
            lambda: {self.choice(["sqrt", "ln", "log10"]): positive()},
            lambda: {"exp": {"neg": positive()}},
            lambda: {"pow": {"base": positive(), "exponent": self.number(-1, 1)}},
            lambda: {"div": {"left": inner(), "right": positive()}},
            lambda: {"div": {"left": inner(), "right": "rank", "by_zero_default": 7.0}},
            lambda: decay(x=inner(), **self.members(0.5, target=inner, scale=lambda: self.number(0.5, 4))),
        ]
        return self.choice(branches if depth == 3 or depth > 0 and self.chance(0.5) else leaves)()

    def query(self, kind):
        request = {**self.stage(kind), **self.optional_filter(0.4), **self.selection(), "limit": self.randint(1, 8)}
        if self.chance(0.25):
            request["offset"] = self.randint(0, 4)
        if kind in ("nearest", "average_vector", "mmr", "rrf", "dbsf", "formula") and self.chance(0.25):
            # No score is equal to a number with so many digits.
            request["score_threshold"] = self.uniform(0, 1.5)
        if "prefetch" not in request and "using" in request and self.chance(0.2):
            request["params"] = self.choice([{"exact": True}, {"hnsw_ef": 128}])
        return request
