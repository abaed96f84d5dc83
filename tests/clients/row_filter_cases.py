"""The requests of test_row_filters.py, by method. `NAME` stands for the collection, and keys from 900000 for hidden records."""

ALL = {"with_payload": True, "with_vectors": True}
VECTOR = [0.3, -0.2, 0.9, 0.1]
NEAREST = {"vector_name": "v", "vector": VECTOR}
SPARSE = {"indices": [1, 2, 3], "values": [1.0, 1.0, 1.0]}
SOURCE = {"source": {"nearest": NEAREST}}
FACETS = {"tags": {"field": "tag", "terms": {}, "aggregations": {"n": {"field": "n", "metric": "stats"}}}}
BY_SALARY = {"tags": {"field": "tag", "terms": {}, "aggregations": {"sum": {"field": "salary", "metric": "sum"}}}}
FILTERS = ["n > 3", "true", "org != 'acme' or n = 1", "key in (1, 900001)", "exists extra", "exists extro", "body match 'disk'"]
HIDDEN_FILTERS = ["salary > 500", "not notes match 'disk'", "exists meta", "has_vector('private')", "value_at('meta.cost', (), true)"]
TEXTS = [
    {"query": "disk router"},
    {"query": "disk", "field": "body"},
    {"query": "router dis", "prefix_last": True},
    {"query": "dist", "fuzzy_edits": 1},
    {"query": "class", "prefix_last": True},
    {"query": "notes:disk rou*", "syntax": True},
]


class Refusable(dict):
    """A request that uses hidden data. It may fail, but in the same way for all such data. All other requests must succeed."""


def cases(wrap, valid, refusable=()):
    return [wrap(item) for item in valid] + [Refusable(wrap(item)) for item in refusable]


def filtered(wrap):
    return cases(wrap, FILTERS, HIDDEN_FILTERS)


def within(requests, wrap):
    return [type(request)(wrap(request)) for request in requests]


def named(requests):
    return within(requests, lambda request: {"collection": "NAME", **request})


def example(key):
    return {"positive": [{"key": key}]}


GETS = cases(
    lambda content: {"keys": [2, 900001, 1, 77], **content},
    [{}, ALL, {"with_vectors": True}, {"fields": ["meta", "n"]}],
    [{"fields": ["meta.cost"]}],
)
SCANS = filtered(lambda condition: {"filter": condition, **ALL}) + cases(
    lambda order: {"limit": 5, **order},
    [{"order_by": "n"}, {"descending": True}, {"from_key": 900000}, {"fields": ["extro"]}],
    [{"order_by": "salary"}, {"order_by": "tag", "then_by": [{"field": "salary"}]}],
)
TABLES = within(SCANS, {"table": {"split_rows": 10}}.__or__)
COUNTS = [{}, *filtered(lambda condition: {"filter": condition})]
AGGREGATES = cases(lambda aggregations: {"aggregations": aggregations}, [FACETS], [BY_SALARY])
SEARCHES = [
    *filtered(lambda condition: {**NEAREST, "filter": condition, "exact": True, "with_total": True, **ALL}),
    *cases(lambda text: {"text": text}, TEXTS, [{"query": "disk", "field": "notes"}]),
    *cases(lambda text: {"text": text, "explain": True, "highlight": {}, "with_total": True, "passages": {}, **ALL}, TEXTS),
    *cases(lambda text: {"text": text, "statistics_filter": "n < 2", "explain": True}, TEXTS),
    *cases(lambda text: {**NEAREST, "highlight": {"text": text}, "explain": True}, TEXTS),
    *filtered(lambda condition: {"text": TEXTS[0], "statistics_filter": condition}),
    *within(AGGREGATES, lambda request: {**NEAREST, "text": TEXTS[0], **request}),
    *cases(lambda field: {**NEAREST, "group_by": field, **ALL}, ["tag"], ["salary"]),
    *cases(lambda key: {"vector_name": "v", "recommend": example(key)}, [1], [900001]),
    *cases(lambda field: {"text": TEXTS[1], "rerank": {"model": "m8", "fields": [field]}}, ["body"], ["notes"]),
    *cases(lambda field: {"text": TEXTS[2], "order_by": field, "with_total": True}, ["n"], ["salary"]),
    *cases(lambda text: {"text": text, "with_suggestion": True}, [{"query": "dist classifed routre"}]),
    *cases(lambda field: {"filter": f"{field} regex 'd.s'", "lines": 3}, ["body"], ["notes"]),
    *cases(lambda field: {**NEAREST, "text": {"query": "-disk", "field": field, "syntax": True}}, ["body"], ["notes"]),
    *cases(
        lambda field: {"text": TEXTS[0], "filter": f"{field} != 'x'", "aggregations": {"a": {"field": field, "terms": {}, "ignore_own_filter": True}}},
        ["org", "tag"],
    ),
    {"vector_name": "s", "vector": SPARSE},
    {"sample_seed": 1, **ALL},
    Refusable(near_text="disk"),
    Refusable(vector_name="private", recommend=example(1)),
]
STAGES = [
    *filtered(lambda condition: {"fuse": {"inputs": [SOURCE | {"filter": condition}, {"source": {"text": TEXTS[2]}}], "weighted": {}}}),
    *filtered(lambda condition: {"formula": {"inputs": [SOURCE], "expression": "$score + $c", "conditions": {"c": condition}}}),
    *filtered(lambda condition: {"rescore": {"inputs": [SOURCE], "by": {"text": TEXTS[0]}, "filter": condition}}),
    *cases(lambda field: {"formula": {"inputs": [SOURCE], "expression": field}}, ["n"], ["salary", "meta.cost"]),
    Refusable(formula={"inputs": [SOURCE], "expression": '`"bids"`[0] + $c', "conditions": {"c": "true"}}),
    *cases(lambda field: {"source": {"scan": {"order_by": field}}}, ["n"], ["salary"]),
    *cases(lambda name: {"diversify": {"input": SOURCE, "vector_name": name}}, ["v"], ["private"]),
    *cases(lambda key: {"source": {"examples": {"vector_name": "s", "recommend": example(key) | {"strategy": "best_score"}}}}, [1], [900001]),
]
NEIGHBORS = [
    *filtered(lambda condition: {"vector_name": "v", "filter": condition, "exact": True}),
    *filtered(lambda condition: {"vector_name": "v", "among": {"filter": condition}, "score_threshold": 0, "table": {}}),
    *cases(lambda name: {"vector_name": name}, ["v"], ["private", "s"]),
    *cases(lambda name: {"vector_name": "v", "among": {"vector_name": name}}, ["v"], ["private"]),
]
BATCHES = within(named(SEARCHES[::4]), lambda search: {"searches": [search, search]})
READS = {"get": named(GETS), "scan": named(SCANS), "count": named(COUNTS), "aggregate": named(AGGREGATES), "search": named(SEARCHES[::4])}
EDITS = cases(dict, [{"set": {"tag": "new"}}, {"set": {"org": "acme"}}], [{"set": {"salary": 1}}, {"unset": ["meta"]}, {"unset": ["org", "groups"]}])


def upserts(key):
    own = {"key": key, "payload": {"org": "acme"}}
    return [
        *cases(lambda record: {"records": [record]}, [own], [own | {"key": 5}, {"key": key + 1}]),
        {"records": [own], "mode": "insert_only"},
        Refusable(records=[own | {"key": 900001}], mode="update_only"),
        Refusable(records=[own | {"key": 6}], condition="salary > 500"),
    ]


METHODS = {
    "Cluster/Identify": [{}],
    "Collections/Analyze": named([{"field": "body", "text": "disks"}]),
    "Collections/Get": [{"name": "NAME"}],
    "Collections/List": [{"name_contains": "NAME", "with_sizes": True}],
    "Collections/ListModels": [{}],
    "Records/Get": named(GETS),
    "Records/Scan": named(SCANS),
    "Records/ScanStream": named(SCANS + TABLES),
    "Records/PlanScan": named([*TABLES, Refusable(table={"pin": True})]),
    "Records/Count": named(COUNTS),
    "Records/Aggregate": named(AGGREGATES),
    "Records/Pipeline": [type(read)({kind: read}) for kind, reads in (READS | {"search_batch": BATCHES}).items() for read in reads[::2]],
    "Search/Search": named(SEARCHES),
    "Search/SearchBatch": BATCHES,
    "Search/Neighbors": named(NEIGHBORS),
    "Search/Query": named(within(STAGES, lambda stage: {"stage": stage, "with_total": True, "explain": True, **ALL})),
}
WRITE_METHODS = {
    "Records/Upsert": named(upserts(100)),
    "Records/UpsertStream": named(upserts(110)),
    "Records/Patch": named(
        [
            *within(EDITS, lambda edit: {"patches": {"patches": [{"key": 7, **edit}, {"key": 900001, **edit}]}}),
            *within(EDITS, lambda edit: {"matching": {"filter": "n = 4", **edit}}),
            *filtered(lambda condition: {"patches": {"patches": [{"key": key, "set": {"x": 1}} for key in (1, 900001)], "condition": condition}}),
            {"patches": {"patches": [{"key": 900001, "set": {"x": 1}, "if_version": 1}]}},
            Refusable(patches={"patches": [{"key": 8}], "change": {"replace": {"org": "acme"}}}),
            Refusable(patches={"patches": [{"key": 8, "unset_vectors": ["private"]}]}),
        ]
    ),
    "Records/Delete": named([{"keys": [9, 900001]}, {"keys": []}, {"filter": "n = 10"}, Refusable(filter="salary > 990")]),
}


def condition(field):
    return {"must": [{"key": field, "range": {"gte": 11}}]}


CONTENT = {"limit": 5, "with_payload": True, "with_vector": True}
POINT_FILTERS = [{}, *cases(lambda field: {"filter": condition(field)}, ["n"], ["salary"])]
QUERIES = {
    "query": cases(lambda query: {"query": query, "using": "v"}, [VECTOR, 1], [900001])
    + cases(lambda key: {"query": key, "using": "v", "lookup_from": {"collection": "NAME", "vector": "v"}}, [1], [900001])
    + [{"query": SPARSE, "using": "s"}, Refusable(query=1, using="private"), Refusable(query={"order_by": "salary"})],
    "search": within(POINT_FILTERS, lambda request: {"vector": {"name": "v", "vector": VECTOR}, **request}),
    "recommend": cases(lambda key: {"positive": [key], "using": "v"}, [1], [900001]),
    "discover": cases(lambda key: {"target": 1, "context": [{"positive": 2, "negative": key}], "using": "v"}, [3], [900001]),
}
POINTS = "/collections/{name}/points"
ROUTES = {
    f"POST {POINTS}": [{"ids": [1, 900001], "with_payload": True, "with_vector": True}],
    f"GET {POINTS}/{{id}}": [{"id": 1}, Refusable(id=900001)],
    f"POST {POINTS}/scroll": within([*POINT_FILTERS, {"order_by": "n"}, Refusable(order_by="salary")], CONTENT.__or__),
    f"POST {POINTS}/count": [*POINT_FILTERS, {"exact": False}],
    f"POST {POINTS}/search/matrix/pairs": [{"using": "v", "sample": 100}],
    f"POST {POINTS}/search/matrix/offsets": [{"using": "v", "sample": 100}],
    "POST /collections/{name}/facet": cases(lambda key: {"key": key, "exact": True, "filter": condition("n")}, ["tag"], ["salary"]),
    **{f"GET {path}": [{}] for path in ["/collections", "/aliases"]},
    **{"GET /collections/{name}" + path: [{}] for path in ["", "/exists", "/aliases", "/cluster"]},
}
for kind, queries in QUERIES.items():
    ROUTES[f"POST {POINTS}/{kind}"] = within(queries, CONTENT.__or__)
    ROUTES[f"POST {POINTS}/{kind}/batch"] = within(queries, lambda query: {"searches": [CONTENT | query]})
    if kind != "discover":
        groups = CONTENT | {"group_by": "link", "group_size": 2, "with_lookup": "NAME"}
        ROUTES[f"POST {POINTS}/{kind}/groups"] = within(queries, groups.__or__)

TARGETS = cases(dict, [{"points": [2]}, {"filter": condition("n")}], [{"points": [900001]}, {"filter": condition("meta.cost")}])
WRITE_ROUTES = {
    f"PUT {POINTS}": cases(lambda key: {"points": [{"id": key, "vector": {"v": VECTOR}, "payload": {"org": "acme"}}]}, [120], [3]),
    f"PUT {POINTS}/vectors": cases(lambda key: {"points": [{"id": key, "vector": {"v": VECTOR}}]}, [2], [900001]),
    f"POST {POINTS}/vectors/delete": within(TARGETS, {"vector": ["s"]}.__or__),
    f"POST {POINTS}/payload": within(TARGETS, {"payload": {"x": 2}}.__or__),
    f"POST {POINTS}/payload/delete": within(TARGETS, {"keys": ["x"]}.__or__),
    f"POST {POINTS}/batch": within(TARGETS, lambda target: {"operations": [{"set_payload": {"payload": {"x": 3}, **target}}]}),
    f"PUT {POINTS}/payload": [Refusable(target, payload={"org": "acme"}) for target in TARGETS],
    f"POST {POINTS}/payload/clear": [Refusable(target) for target in TARGETS],
    f"POST {POINTS}/delete": TARGETS,
}
# They need no key.
OPEN_ROUTES = {"GET /", "GET /healthz", "GET /livez", "GET /readyz", "GET /openapi.json"}
