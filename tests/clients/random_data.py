"""Random points and filters, as the JSON of Qdrant's REST API.

The values avoid only the differences in `test_differences.py`. A comment names the difference at each such place.
"""

import random
import re
import uuid

COLORS = ["red", "green", "blue", "Red", "dark red", "", "grün"]
SHOPS = ["north", "south", "east"]
WORDS = ["quick", "Brown", "fox", "lazy", "dog", "über", "42"]
OWNERS = [str(uuid.UUID(int=n * 0x1234567890ABCDEF1234567890ABCDE)) for n in range(1, 5)]
# The range contains 0 and numbers that do not fit into a signed integer.
IDS = [*range(32), 2**53 + 1, 2**63 + 5, *(str(uuid.UUID(int=n * 0x0F1E2D3C4B5A69788796A5B4C3D2E1F1)) for n in range(1, 11))]
DIMENSIONS = 4

# The fields `rank`, `weight`, `updated`, `home`, `team` and `labels` always have one type: Qdrant requires this in
# formulas and for an order. All other fields also have lists, nulls and values of other types.
# Difference: an indexed path has brackets exactly where the payload has a list of objects.
# Difference: in an index, an integer equals a float. Only `price` has such floats.
KEYWORD_PATHS = [
    "color",
    "color",
    "color[0]",
    "labels",
    "labels[1]",
    "meta.tag",
    "offers[].shop",
    "offers[0].shop",
    "offers[].tags",
    "offers.shop",
    "meta[].tag",
    "offers[].parts[].shop",
    "offers[].parts.shop",
]
INTEGER_PATHS = ["size", "size", "size[1]", "rank", "meta.level", "meta.inner.depth", "offers[].cost", "offers[1].cost"]
NUMBER_PATHS = [*INTEGER_PATHS, "price", "price", "weight"]
ALL_PATHS = [*KEYWORD_PATHS, *NUMBER_PATHS, "flag", "created", "place", "title", "meta", "offers", "missing", "meta.missing"]


def dense(distance, **more):
    return {"size": DIMENSIONS, "distance": distance, **more}


def initial_vectors():
    """Returns the parameters of each vector by its name. Sparse vectors have no `size`."""
    return {
        "": dense("Cosine"),
        "dot": dense("Dot"),
        "euclid": dense("Euclid"),
        "manhattan": dense("Manhattan"),
        "multi": dense("Dot", multivector_config={"comparator": "max_sim"}),
        "multi_euclid": dense("Euclid", multivector_config={"comparator": "max_sim"}),
        "sparse": {},
        "idf": {"modifier": "idf"},
    }


class RandomData(random.Random):
    """Creates points and filters for a collection with the vectors `self.vectors`.

    `is_for_edge` leaves out the requests that qdrant-edge-py cannot process.
    """

    def __init__(self, seed, is_for_edge=False):
        super().__init__(seed)
        self.vectors = initial_vectors()
        self.has_text_index = False
        self.is_for_edge = is_for_edge

    def chance(self, probability):
        return self.random() < probability

    def several(self, create, least, most):
        return [create() for _ in range(self.randint(least, most))]

    def subset(self, values, least, most):
        return self.sample(values, self.randint(least, min(most, len(values))))

    def members(self, probability, **creators):
        """Returns an object that has each of the members with the probability."""
        return {name: create() for name, create in creators.items() if self.chance(probability)}

    def number(self, least, most):
        return round(self.uniform(least, most), 4)

    def vector(self, name):
        parameters = self.vectors[name]
        if "size" not in parameters:
            indices = self.subset([0, 1, 2, 3, 5, 8, 1000, 2**31 + 7], 1, 4)
            return {"indices": indices, "values": [self.number(0.1, 2) for _ in indices]}
        count = self.randint(1, 3)
        rows = [[self.number(-1, 1) for _ in range(parameters["size"])] for _ in range(count)]
        return rows if "multivector_config" in parameters else rows[0]

    def point(self, point_id):
        vectors = {name: self.vector(name) for name in self.vectors if self.chance(0.85)}
        return {"id": point_id, "vector": vectors, "payload": self.payload()}

    def payload(self, probability=0.8):
        return self.members(
            probability,
            color=lambda: self.mixed(self.color, [3, True, {"name": "red"}]),
            size=lambda: self.mixed(self.integer, ["5", 2.5, False]),
            price=lambda: self.mixed(lambda: self.number(-2, 9), [4, 5.0, "cheap"]),
            flag=lambda: [None] if self.chance(0.1) else self.mixed(lambda: self.chance(0.5), [1, "true"]),
            # Difference: integers in a field with a datetime index.
            created=lambda: self.mixed(self.datetime, ["yesterday", 2.5, True]),
            place=lambda: self.mixed(self.place, ["Berlin", {"lat": 1.5}]),
            title=lambda: self.mixed(lambda: self.text(5), [42]),
            owner=lambda: self.mixed(lambda: self.choice(OWNERS), ["nobody", 1]),
            meta=self.meta,
            offers=lambda: self.several(self.offer, 0, 3),
            rank=lambda: self.randint(-5, 20),
            weight=lambda: self.number(0, 5),
            updated=self.datetime,
            home=self.place,
            team=lambda: self.randint(0, 6),
            labels=lambda: self.several(self.color, 0, 3),
        )

    def mixed(self, create, other_values):
        """Returns a value, a list, a null, or a value of another type."""

        def element():
            return create() if self.chance(0.85) else self.choice([None, *other_values])

        if self.chance(0.08):
            return self.choice([None, []])
        if self.chance(0.7):
            return element()
        # Difference: `is_empty` for a list of nulls in an index. Only the fields `flag` and `tags` have such lists.
        return [*self.several(element, 0, 1), create(), *self.several(element, 0, 1)]

    def meta(self):
        return self.members(
            0.7,
            tag=lambda: self.mixed(self.color, [1]),
            level=lambda: self.mixed(self.integer, ["high"]),
            inner=lambda: {"depth": self.integer()},
        )

    def offer(self):
        return self.members(
            0.85,
            shop=lambda: self.choice([*SHOPS, None]),
            cost=self.integer,
            tags=lambda: [None] if self.chance(0.1) else self.several(self.color, 0, 2),
            parts=lambda: self.several(lambda: self.members(0.8, cost=self.integer, shop=lambda: self.choice(SHOPS)), 0, 2),
        )

    def color(self):
        return self.choice(COLORS)

    def integer(self):
        return self.randint(-2, 8)

    def text(self, words_max):
        return self.choice([" ", " ", ", ", "-"]).join(self.several(lambda: self.choice(WORDS), 1, words_max))

    def datetime(self):
        time = self.choice(["", "T00:00:00Z", "T12:30:00Z", "T12:30:00.250Z", "T01:00:00+02:00", "T23:00:00", " 06:00:00"])
        return f"2024-03-0{self.randint(1, 9)}{time}"

    def place(self):
        return {"lon": self.number(-20, 20), "lat": self.number(30, 60)}

    def filter(self, depth=2, condition=None):
        """Returns a filter with at most `depth` levels. `condition` creates its innermost conditions."""
        condition = condition or self.condition

        def part():
            return self.filter(depth - 1, condition) if depth > 1 and self.chance(0.2) else condition()

        result = {}
        for clause in self.sample(["must", "should", "must_not", "min_should"], self.choice([1, 1, 1, 2])):
            if clause == "min_should":
                result[clause] = {"conditions": self.several(part, 2, 4), "min_count": self.choice([1, 2, 2, 3])}
            # Difference: an empty `should` in `nested`.
            elif self.chance(0.04) and (clause != "should" or condition == self.condition):
                result[clause] = []
            else:
                result[clause] = self.several(part, 1, 3 if clause == "should" else self.choice([1, 1, 2]))
        return result

    def condition(self):
        return self.choice(
            [
                lambda: self.keyword_condition(self.choice(KEYWORD_PATHS)),
                lambda: self.keyword_condition(self.choice(KEYWORD_PATHS)),
                lambda: self.equality(self.choice(INTEGER_PATHS), list(range(-2, 9))),
                lambda: self.equality("owner", OWNERS),
                lambda: self.number_range(self.choice(NUMBER_PATHS)),
                lambda: self.presence(self.choice(ALL_PATHS)),
                lambda: self.presence(self.choice(ALL_PATHS)),
                lambda: {"has_id": self.subset(IDS, 0, 30)},
                lambda: {"has_vector": self.choice(list(self.vectors))},
                self.boolean_condition,
                *([] if self.is_for_edge else [lambda: {"slice": {"index": self.randrange(2), "total": self.randint(2, 5)}}]),
                self.datetime_range,
                self.text_condition,
                self.geo_condition,
                self.nested_condition,
            ]
        )()

    def equality(self, key, values):
        kind = self.choice(["value", "any", "except"])
        return {"key": key, "match": {kind: self.choice(values) if kind == "value" else self.subset(values, 1, 4)}}

    def keyword_condition(self, key):
        if self.chance(0.2):
            return {"key": key, "match": {self.choice(["prefix", "substring"]): self.choice(["r", "re", "gr", "ed", "ü", "th"])}}
        return self.equality(key, SHOPS if key.endswith("shop") else COLORS)

    def boolean_condition(self):
        # The Python package of the reference converts a boolean in a filter to 1 or 0, and then matches integers.
        return {"key": "flag", "match": {"value": 1 if self.is_for_edge else self.chance(0.5)}}

    def bounds(self, create):
        least, most = sorted([create(), create()])
        bounds = [(self.choice(["gt", "gte"]), least), (self.choice(["lt", "lte"]), most)]
        return dict(self.subset(bounds, 1, 2))

    def number_range(self, key):
        return {"key": key, "range": self.bounds(lambda: self.integer() + self.choice([0, 0, 0.5]))}

    def datetime_range(self):
        def bound():
            return f"2024-03-0{self.randint(1, 9)}T{self.choice(['00:00:00Z', '12:30:00Z', '14:30:00+02:00'])}"

        return {"key": self.choice(["created", "updated"]), "range": self.bounds(bound)}

    def text_condition(self):
        query = self.text(2)
        kind = self.choice(["text", "text_any", "phrase"])
        # In Qdrant too, an index lets the words be in different texts of a list. The reference has no index, so `test_text.py`
        # compares several words.
        if kind == "text" and self.has_text_index:
            query = re.split(r"\W", query)[0]
        return {"key": "title", "match": {kind: self.choice([query, query.lower()])}}

    def presence(self, key):
        kind = self.choice(["is_null", "values_count"] if key == "flag" else ["is_empty", "is_null", "values_count"])
        if kind == "values_count":
            return {"key": key, kind: self.bounds(lambda: self.randint(0, 3))}
        # Difference: in an index, the second form tests all values of a path together. So does the in-process engine.
        return {kind: {"key": key}} if "[]" in key or self.chance(0.7) else {"key": key, kind: self.chance(0.5)}

    def geo_condition(self):
        key, center = self.choice(["place", "home"]), self.place()

        def shifted(lon, lat):
            return {"lon": center["lon"] + lon, "lat": center["lat"] + lat}

        def ring(size):
            corners = [
                shifted(x * size * self.number(0.6, 1), y * size * self.number(0.6, 1))
                for x, y in [(-1, -1), (1, -1), (1, 1), (-1, 1)]
            ]
            return {"points": [*corners, corners[0]]}

        kind = self.choice(["geo_radius", "geo_bounding_box", "geo_polygon"])
        if kind == "geo_radius":
            return {"key": key, kind: {"center": center, "radius": self.number(3e5, 2e6)}}
        if kind == "geo_polygon":
            return {"key": key, kind: {"exterior": ring(20), **self.members(0.5, interiors=lambda: [ring(7)])}}
        # A box with its left edge to the east of its right edge crosses the antimeridian.
        width = self.choice([12, 12, -5])
        return {"key": key, kind: {"top_left": shifted(-width, 12), "bottom_right": shifted(width, -12)}}

    def nested_condition(self):
        key = self.choice(["offers", "offers", "offers[]", "offers[].parts"])
        return {"nested": {"key": key, "filter": self.filter(2, self.offer_condition)}}

    def offer_condition(self):
        return self.choice(
            [
                lambda: self.keyword_condition("shop"),
                lambda: self.keyword_condition("tags"),
                lambda: self.number_range("cost"),
                lambda: self.equality("cost", list(range(-2, 9))),
                lambda: self.presence(self.choice(["shop", "tags", "parts"])),
                lambda: {
                    "nested": {"key": "parts", "filter": {"must": [self.number_range("cost"), self.keyword_condition("shop")]}}
                },
            ]
        )()
