"""The table of attacks. Each function gets a `Generator`, and yields valid calls, which all connections send in turns."""

import dataclasses
import json
import math
import uuid
from collections.abc import Callable

import generator as data
from calls import NONCE, compressed, delimited, grpc, http, mcp, native, qdrant, raw_grpc, rest
from generator import UNCACHED

ATTACKS = {}


@dataclasses.dataclass
class Attack:
    generate: Callable
    connections: int = 32
    streams: int = 2  # concurrent calls per connection; with HTTP/1.1, each has a connection of its own
    caller: str = "hostile"
    conduct: str = "normal"  # see `Client`
    timeout_s: float = 30
    patience_s: float | None = None  # the attacker then abandons the call
    is_sequence: bool = False  # each call needs the success of the previous one
    uses_model: bool = False
    has_restart: bool = False  # kills the server during the attack, and measures after its start


def attack(**options):
    def register(generate):
        ATTACKS[generate.__name__] = Attack(generate, **options)
        return generate

    return register


# Nearly matches at each position of a run of `a`.
GLOB = {"glob": {"field": "text", "pattern": "*" + "a" * 250 + "?b*"}}
KEYS = list(range(1000))
WHOLE = {"with_payload": True, "with_vectors": True}


def slow_filter(g):
    """Reads a text of each record of `rows` many times, and matches none. It is small enough for a write."""
    return {"any": [{"phrase": {"field": "note", "query": f"{g.words(2)} {NONCE}"}} for _ in range(g.size(1000, 60))]}


def slow_conditions(g):
    """The same for Qdrant's API."""
    return [{"key": "note", "match": {"phrase": f"{g.words(2)} {NONCE}"}} for _ in range(g.size(250, 30))]


def upsert(collection, payload, count, **options):
    return {"collection": collection, "records": [{"key": key, "payload": payload} for key in range(count)], **options}


def qdrant_upsert(collection, payload, count):
    points = [{"id": key, "vector": [1] * data.DIMS, "payload": payload} for key in range(count)]
    return qdrant("Points/Upsert", "PUT /points", collection, {"points": points})


def nearest(g, limit):
    return {"source": {"nearest": {"vector": g.vector()}}, "limit": limit}


# Inputs that have stopped earlier versions


@attack(connections=1, streams=1)
def known_glob_condition(g, content=data.texts):
    yield grpc("Records/Upsert", upsert(g.collection(content), {"n": 1}, 900, condition=GLOB, mode="update_only"))


@attack(connections=1, streams=1, has_restart=True)
def known_glob_restart(g):
    yield from known_glob_condition(g, data.long_texts)


@attack(connections=2, streams=1, timeout_s=3)
def known_highlights(g):
    phrases = [{"text": {"query": "a " * 63 + f"b{n}", "phrase": True, "keep_stop_words": True}} for n in range(63)]
    inputs = [{"source": source} for source in [{"scan": {}}, *phrases]]
    yield grpc("Search/Query", {"collection": g.collection(data.book), "stage": {"fuse": {"inputs": inputs}}, "highlight": {}})


@attack(connections=12, streams=1)
def known_slow_counts(g):
    yield grpc("Records/Count", {"collection": g.collection(data.texts), "filter": {"all": [GLOB, UNCACHED]}})


@attack(connections=4, streams=1)
def known_aggregations(g):
    ranges = {"field": "n", "ranges": {"ranges": [{"from": -n} for n in range(1, 129)]}}
    ranges["aggregations"] = {f"p{n}": {"field": "n", "percentiles": {}} for n in range(62)}
    groups = {"field": "n", "terms": {"size": 10_000}, "aggregations": {"ranges": ranges}}
    yield grpc("Records/Aggregate", {"collection": g.collection(data.tiny), "aggregations": {NONCE: groups}})


@attack(connections=1, streams=1, uses_model=True)
def known_rerank_batch(g):
    search = {"collection": g.collection(data.rows), "vector": g.vector(), "rerank_candidates": 1000}
    rerankers = [{"model": "model", "query": f"{NONCE} {n}", "fields": ["note"]} for n in range(g.size(100, 3))]
    yield grpc("Search/SearchBatch", {"searches": [{**search, "rerank": reranker} for reranker in rerankers]})


# Reads


@attack()
def slow_filters(g):
    corners = [50 * function(n * math.tau / 10_000) for n in range(10_000) for function in (math.sin, math.cos)]
    polygon = {"within_polygon": {"field": "place", "exterior": [round(degrees, 4) for degrees in corners]}}
    for condition in [slow_filter(g), {"at_least": {"count": 2, "filters": [UNCACHED] + [polygon] * g.size(6, 1)}}]:
        yield from native("Records/Count", {"collection": g.collection(data.rows), "filter": condition})


@attack()
def patterns(g):
    """A deterministic automaton for each of these patterns has very many states."""
    patterns = [f"*aa{g.words(1, 250, 'a?')}?b*" for _ in range(g.size(1000, 1))]
    condition = {"any": [{"glob_ignoring_case": {"field": "text", "pattern": pattern}} for pattern in patterns]}
    yield grpc("Records/Count", {"collection": g.collection(data.texts), "filter": {"all": [condition, UNCACHED]}})


@attack()
def large_filters(g):
    count = g.size(60_000, 8000)
    values = {"except": {"field": "tags", "values": list(range(count))}}
    for condition in [" or ".join(f"tags<-{n}" for n in range(count)), {"any": [values] * g.size(10, 1)}]:
        yield from native("Records/Count", {"collection": g.collection(data.rows), "filter": condition})


@attack()
def aggregations(g):
    metrics = {f"c{n}": {"field": "note", "cardinality": {"exact": True}} for n in range(g.size(62, 1))}
    inner = {"field": "tags", "terms": {"size": 30}, "aggregations": metrics}
    nested = {NONCE: {"field": "tags", "terms": {"size": 256}, "aggregations": {"inner": inner}}}
    histograms = {f"{NONCE}{n}": {"field": "n", "histogram": {"interval": 1}} for n in range(g.size(64, 4))}
    for selection in [nested, histograms]:
        yield from native("Records/Aggregate", {"collection": g.collection(data.rows), "aggregations": selection})


@attack()
def sorted_scans(g):
    order = {"order_by": "tags", "then_by": [{"field": name} for name in ["place.lat", "place.lon", "note", "text", "kind", "name", "n"]]}
    for method in ["Records/Scan", "Records/ScanStream"]:
        yield from native(method, {"collection": g.collection(data.rows), "limit": 10_000, **order, **WHOLE})


@attack()
def tables(g):
    for content in [data.rows, data.large]:
        scan = {"collection": g.collection(content), **WHOLE}
        yield from native("Records/PlanScan", {**scan, "table": {"split_rows": 1}})
        yield from native("Records/ScanStream", {**scan, "table": {"sorted": True}})


@attack()
def large_responses(g, content=data.large):
    name = g.collection(content)
    yield from native("Records/Get", {"collection": name, "keys": KEYS, **WHOLE})
    yield from native("Records/ScanStream", {"collection": name, **WHOLE}, headers=(("accept-encoding", "gzip"),))
    yield from native("Search/Search", {"collection": name, "vector": g.vector(), "limit": 1000, **WHOLE})
    yield from qdrant("Points/Get", "POST /points", name, {"ids": KEYS, "with_payload": True})
    yield rest("GET /collections/{name}/points/{id}", name, 0)


@attack()
def read_maps(g):
    yield from large_responses(g, data.maps)
    condition = {"element": {"field": "list", "filter": " or ".join(f"list.a < -{n}" for n in range(g.size(1000, 20)))}}
    yield grpc("Records/Count", {"collection": g.collection(data.maps), "filter": condition})


@attack()
def repeated_records(g):
    """Requests the same large record many times."""
    name = g.collection(data.large)
    count = g.size(1000, 8)
    yield from native("Records/Get", {"collection": name, "keys": [0] * count, **WHOLE})
    yield from native("Search/SearchBatch", {"searches": [{"collection": name, "vector": g.vector(), "limit": 1, **WHOLE}] * count})


@attack()
def pipelines(g):
    yield from native("Records/Pipeline", *[{"count": {"collection": g.collection(data.rows), "filter": slow_filter(g)}}] * g.size(16, 2))


@attack()
def search_batches(g):
    search = {"collection": g.collection(data.rows), "exact": True, "filter": UNCACHED, "with_total": True, **WHOLE}
    yield from native("Search/SearchBatch", {"searches": [{**search, "vector": g.vector()} for _ in range(g.size(1000, 20))]})


@attack()
def neighbors(g):
    request = {"collection": g.collection(data.rows), "exact": True, "limit": g.size(5000, 10), "filter": f"n < {g.size(10**9, 50)}"}
    yield from native("Search/Neighbors", {**request, "among": {"filter": UNCACHED}})


@attack()
def groups_and_examples(g):
    search = {"collection": g.collection(data.rows), "filter": UNCACHED, **WHOLE}
    yield from native("Search/Search", {**search, "vector": g.vector(), "group_by": "tags", "limit": 100, "group_size": g.size(100, 5)})
    examples = {"positive": [{"key": key} for key in range(g.size(100, 10))], "strategy": "best_score"}
    yield from native("Search/Search", {**search, "recommend": examples, "limit": 9000})


@attack()
def long_vectors(g):
    search = {"collection": g.collection(data.long_vectors), "filter": UNCACHED}
    yield from native("Search/Search", {**search, "vector_name": "multi", "vector": [g.vector()] * 2048})
    for name in ["multi", "sparse"]:
        examples = {"positive": [{"key": 0}] * g.size(100, 2), "strategy": "best_score"}
        yield grpc("Search/Search", {**search, "vector_name": name, "recommend": examples})


@attack()
def fuzzy_texts(g):
    search = {"collection": g.collection(data.rows), "filter": UNCACHED, "limit": 10_000, "with_total": True, "highlight": {"fragments": 100}}
    yield from native("Search/Search", {**search, "text": {"query": g.words(63) + " a", "fuzzy_edits": 2, "prefix_last": True}})


@attack()
def long_highlights(g):
    highlight = {"fragments": 100, "length": 10_000, "before": "<" * 64, "after": ">" * 64}
    text = {"query": "a " * g.size(64, 2), "phrase": True, "keep_stop_words": True}
    yield from native("Search/Search", {"collection": g.collection(data.book), "filter": UNCACHED, "text": text, "highlight": highlight})


@attack()
def query_stages(g):
    fusions = [{"fuse": {"inputs": [nearest(g, 750) for _ in range(g.size(62, 3))]}, "limit": 3000} for _ in range(4)]
    diverse = nearest(g, 1000)
    for _ in range(g.size(30, 4)):
        diverse = {"diversify": {"input": diverse}, "limit": 1000}
    conditions = {f"c{n}": condition for n, condition in enumerate(slow_filter(g)["any"][:400])}
    formula = {"inputs": [nearest(g, 10_000)], "conditions": conditions, "expression": " + ".join(f"${name}" for name in conditions)}
    for stage in [{"fuse": {"inputs": fusions}}, diverse, {"formula": formula}]:
        yield from native("Search/Query", {"collection": g.collection(data.rows), "stage": {**stage, "filter": UNCACHED}})


@attack()
def many_partitions(g):
    """The router copies each request for each partition."""
    name = g.collection(data.partitioned)
    condition = {"in": {"field": "n", "values": g.words(g.size(10_000, 500), 100).split()}}
    yield grpc("Search/SearchBatch", {"searches": [{"collection": name, "vector": g.vector()} for _ in range(g.size(1000, 10))]})
    yield grpc("Records/Count", {"collection": name, "filter": condition})
    yield grpc("Records/Delete", {"collection": name, "filter": condition})
    yield grpc("Records/Patch", {"collection": name, "patches": {"patches": [{"key": key, "set": {"m": 1}} for key in KEYS]}})
    yield grpc("Records/Scan", {"collection": name, "limit": 1})


# Writes


@attack()
def write_filters(g):
    name = g.collection(data.rows)
    condition = slow_filter(g)
    yield from native("Records/Delete", {"collection": name, "filter": condition})
    yield from native("Records/Patch", {"collection": name, "matching": {"filter": condition, "set": {"m": 1}}})
    yield from native("Records/Patch", {"collection": name, "patches": {"patches": [{"key": 0, "set": {"m": 1}}] * 1000, "condition": condition}})
    yield from native("Records/Upsert", upsert(name, {}, 500, condition=condition))


@attack()
def replacements(g):
    yield from native("Records/Replace", {"collection": g.collection(data.rows), "filter": slow_filter(g)}, allowed=("conflict",))
    records = [{"records": [{"key": f"{batch}-{key}", "payload": {"set": 1}} for key in KEYS]} for batch in range(g.size(10, 1))]
    yield from native("Records/Replace", {"collection": g.collection(data.empty), "filter": "set = 1"}, *records, allowed=("conflict",))


@attack()
def growing_patches(g):
    """A small request writes many bytes."""
    name = g.collection(data.patched)
    yield from native("Records/Patch", {"collection": name, "matching": {"filter": "true", "set": {"text": NONCE + "a" * g.size(500_000, 20_000)}}})
    change = {"merge": {"path": "list[]", "entries": {"text": NONCE + "a" * g.size(2000, 200)}}}
    yield from native("Records/Patch", {"collection": name, "patches": {"patches": [{"key": key} for key in KEYS], "change": change}})


@attack()
def patched_maps(g):
    change = {"remove": {"paths": [f"list[].b{n}" for n in range(g.size(10_000, 300))]}}
    for patches in [{"patches": [{"key": 0}] * g.size(100, 2), "change": change}, {"patches": [{"key": 0, "set": {"m": 1}}] * g.size(500, 5)}]:
        yield grpc("Records/Patch", {"collection": g.collection(data.maps), "patches": patches})


@attack(streams=1)
def large_writes(g):
    arguments = (g.collection(data.empty), {"text": "a" * 1_000_000}, g.size(40, 3))
    yield from native("Records/Upsert", upsert(*arguments))
    yield from qdrant_upsert(*arguments)


@attack()
def compressed_writes(g):
    yield from map(compressed, large_writes(g))


@attack()
def write_maps(g):
    arguments = (g.collection(data.empty), {"list": [{"a": 1}] * g.size(80_000, 35_000)}, g.size(5, 1))
    yield from map(compressed, native("Records/Upsert", upsert(*arguments)) + qdrant_upsert(*arguments))


@attack()
def indexed_texts(g):
    for payload in [{"prefixes": g.words(g.size(2000, 20), 250)}, {"code": g.words(g.size(10_000, 500), 50, "abcdEFG_1")}]:
        yield grpc("Records/Upsert", upsert(g.collection(data.indexed), payload, g.size(4, 1)))


@attack()
def indexed_vectors(g):
    batches = [[{"key": f"{NONCE}-{batch}-{n}", "vectors": {"default": g.vector()}} for n in range(g.size(1000, 100))] for batch in range(2)]
    yield from native("Records/UpsertStream", *({"collection": g.collection(data.indexed), "records": batch} for batch in batches))


# Models


@attack(uses_model=True)
def reranks(g):
    reranker = {"model": "model", "query": NONCE + g.words(g.size(9000, 100)), "fields": ["text"]}
    for content in [data.rows, data.large]:
        yield from native("Search/Query", {"collection": g.collection(content), "stage": {"rerank": {"inputs": [nearest(g, 1000)], "by": reranker}}})


@attack(uses_model=True)
def embeddings(g):
    name = g.collection(data.derived)
    texts = [f"{NONCE} {g.words(100)}" for _ in range(g.size(1000, 20))]
    yield from native("Records/Upsert", {"collection": name, "records": [{"key": n, "payload": {"text": text}} for n, text in enumerate(texts)]})
    yield from native("Search/SearchBatch", {"searches": [{"collection": name, "near_text": text} for text in texts]})


@attack(uses_model=True)
def passages(g):
    name = g.collection(data.derived)
    for key, piece in enumerate(["a\n", "a\f", "# a\n", "aa"]):
        text = NONCE + piece * (g.size(900_000, 20_000) // len(piece))
        yield from native("Records/Upsert", {"collection": name, "records": [{"key": key, "payload": {"text": text}}]})
    yield from native("Search/Search", {"collection": name, "near_text": NONCE, "limit": 10_000, "passages": {"as_hits": True}})


# Qdrant's points


def qdrant_searches(g, kind, request):
    """Yields a search alone, in a batch and with groups."""
    name = g.collection(data.rows)
    method = f"Points/{kind.title()}"
    request = {**request, "filter": {"must_not": slow_conditions(g)[:1]}, "with_payload": True, "with_vector": True}
    yield from qdrant(method, f"POST /points/{kind}", name, {**request, "limit": g.size(9000, 100)})
    batch = [{**request, "limit": 10 + n} for n in range(g.size(100, 2))]
    message = {f"{kind}_points": [{"collection_name": name, **search} for search in batch]}
    yield from qdrant(f"{method}Batch", f"POST /points/{kind}/batch", name, {"searches": batch}, message)
    if kind != "discover":
        groups = {"group_by": "tags", "limit": g.size(100, 5), "group_size": g.size(90, 5), "with_lookup": {"collection": name, "with_payload": True}}
        yield from qdrant(f"{method}Groups", f"POST /points/{kind}/groups", name, request | groups)


@attack()
def qdrant_older_searches(g):
    count = g.size(49, 5)
    yield from qdrant_searches(g, "search", {"vector": g.vector(), "params": {"exact": True}})
    yield from qdrant_searches(g, "recommend", {"positive": KEYS[: 2 * count], "strategy": "best_score"})
    yield from qdrant_searches(g, "discover", {"target": 0, "context": [{"positive": n, "negative": n + 50} for n in range(count)]})


@attack()
def qdrant_queries(g):
    prefetches = [{"query": {"nearest": g.vector()}, "limit": 16} for _ in range(g.size(64, 3))]
    yield from qdrant_searches(g, "query", {"prefetch": prefetches, "query": {"formula": {"sum": slow_conditions(g)}}})
    fusion = {"prefetch": [{**prefetch, "limit": 1500} for prefetch in prefetches], "query": {"fusion": "dbsf"}, "limit": 10_000}
    yield from qdrant("Points/Query", "POST /points/query", g.collection(data.rows), fusion)


@attack()
def qdrant_matrices(g):
    request = {"sample": g.size(1000, 200), "limit": g.size(1000, 50)}
    for form in ["pairs", "offsets"]:
        yield from qdrant(f"Points/SearchMatrix{form.title()}", f"POST /points/search/matrix/{form}", g.collection(data.rows), request)


@attack()
def qdrant_scans(g):
    name = g.collection(data.rows)
    ranges = [{"key": f"field{n}[].a", "range": {"lt": n}} for n in range(g.size(15_000, 2000))]
    yield from qdrant("Points/Count", "POST /points/count", name, {"filter": {"should": ranges}})
    yield from qdrant("Points/Facet", "POST /facet", name, {"key": "name", "limit": 10_000, "filter": {"must_not": slow_conditions(g)}})
    selection = {"exclude": [f"place.a{n}" for n in range(64)]}
    yield from qdrant("Points/Scroll", "POST /points/scroll", name, {"limit": 10_000, "order_by": {"key": "kind"}, "with_payload": selection})


@attack()
def qdrant_write_filters(g):
    name = g.collection(data.rows)
    selector = {"filter": {"should": slow_conditions(g)}}
    for method, route, field, change in [
        ("Delete", "POST /points/delete", "points", {}),
        ("ClearPayload", "POST /points/payload/clear", "points", {}),
        ("SetPayload", "POST /points/payload", "points_selector", {"payload": {"m": 1}}),
        ("OverwritePayload", "PUT /points/payload", "points_selector", {"payload": {"m": 1}}),
        ("DeletePayload", "POST /points/payload/delete", "points_selector", {"keys": [f"a{n}[].b" for n in KEYS]}),
        ("DeleteVectors", "POST /points/vectors/delete", "points_selector", {"vector": [""]}),
    ]:
        yield from qdrant(f"Points/{method}", route, name, selector | change, {field: selector, **change})
    points = [{"id": key, "vector": g.vector()} for key in range(500)]
    yield from qdrant("Points/UpdateVectors", "PUT /points/vectors", name, {"points": points, "update_filter": selector["filter"]})


@attack()
def qdrant_write_batches(g):
    change = {"payload": {"b": "a" * 100}, "key": "list[]"}
    forms = [{"filter": {}}, {"points_selector": {"filter": {}}}]
    batches = [{"operations": [{"set_payload": change | selector}] * g.size(5000, 3)} for selector in forms]
    yield from qdrant("Points/UpdateBatch", "POST /points/batch", g.collection(data.patched), *batches)


# MCP


@attack()
def mcp_tools(g):
    if not g.server.tools():
        return
    rows = {"collection": g.collection(data.rows), "limit": 100}
    rows["filter"] = " and ".join(f'not note phrase "{g.words(1)} {NONCE}"' for _ in range(g.size(500, 5)))
    maps = g.collection(data.maps)
    # Five of these stay within the limit on decoding.
    payload = {"list": [{"a": 1}] * g.size(5_000, 1000)}
    for name, arguments in {
        "list_collections": {},
        "describe_collection": {"collection": maps},
        "search": {**rows, "query": "all " + g.words(63)},
        "find_records": {**rows, "order_by": "note", "offset": 9900},
        "get_records": {"collection": maps, "keys": KEYS[:100], "with_vectors": True},
        "aggregate": {**rows, "group_by": ["kind", "tags"]},
        "upsert_records": upsert(g.collection(data.empty), payload, 5, overwrite=True),
        "patch_records": {"collection": maps, "keys": KEYS[:100], "set": {"text": "a" * g.size(100_000, 100)}},
        "delete_records": {"collection": g.collection(data.empty), "keys": KEYS[:100]},
    }.items():
        yield mcp("tools/call", name=name, arguments=arguments)
    name = g.collection(data.document_parts)
    documents = [{"file": "a.md", "text": "# a\n" * g.size(200_000, 100)}]
    for tool, arguments in {"create_collection": {}, "add_documents": {"documents": documents, "overwrite": True}}.items():
        call = mcp("tools/call", name=tool, arguments={"collection": name, **arguments})
        call.allowed = ("conflict",)
        yield call
    yield mcp("tools/list")


# Collections and the cluster


@attack(connections=8, streams=1, is_sequence=True)
def schema_changes(g):
    spec = {"name": NONCE, "fields": {f"f{n}": "text" for n in range(255)}, "annotations": {"note": "a" * 100_000}}
    synonyms = "\n".join(g.words(100).replace(" ", ",") for _ in range(g.size(300, 10)))
    for form in [grpc, http]:
        yield form("Collections/Create", {"spec": spec})
        yield form("Collections/Update", {"name": NONCE, "add_fields": {"n": "integer"}, "text_settings": {"f0": {"synonyms": synonyms}}})
        yield form("Collections/Analyze", {"collection": NONCE, "field": "f0", "text": "\ufdfa" * 5400})
        yield form("Search/Search", {"collection": NONCE, "text": {"field": "f0", "query": synonyms[:62]}})
        yield form("Collections/UpdateAliases", {"changes": [{"alias": f"{NONCE}-{n % 64}", "collection": NONCE} for n in KEYS]})
        yield form("Collections/Delete", {"name": NONCE})


@attack(connections=8, streams=1, is_sequence=True)
def qdrant_schema_changes(g):
    def both(method, message, route, *parts, body=None):
        return grpc(method, message, package="qdrant"), rest(route, NONCE, *parts, body=body)

    vector = {"size": 65_536, "distance": "Dot"}
    own = {"collection_name": NONCE}
    aliases = {"actions": [{"create_alias": {**own, "alias_name": f"{NONCE}-{n % 64}"}} for n in KEYS]}
    steps = [
        qdrant("Collections/Create", "PUT", NONCE, {"shard_number": g.size(16, 1)}),
        qdrant("Collections/Update", "PATCH", NONCE, {"metadata": {"list": [{"a": "a" * 100}] * 1000}}),
        qdrant(
            "Points/CreateFieldIndex", "PUT /index", NONCE, {"field_name": "f", "field_schema": "text"}, {"field_name": "f", "field_type": "text"}
        ),
        both(
            "Points/CreateVectorName",
            {**own, "vector_name": "v", "dense_config": vector},
            "PUT /collections/{name}/vectors/{vector}",
            "v",
            body={"dense": vector},
        ),
        both("Collections/UpdateAliases", aliases, "POST /collections/aliases", body=aliases),
        qdrant("Collections/Get", "GET", NONCE),
        both("Points/DeleteVectorName", {**own, "vector_name": "v"}, "DELETE /collections/{name}/vectors/{vector}", "v"),
        both("Points/DeleteFieldIndex", {**own, "field_name": "f"}, "DELETE /collections/{name}/index/{field}", "f"),
        qdrant("Collections/Delete", "DELETE", NONCE),
    ]
    for calls in zip(*steps):
        yield from calls


@attack(is_sequence=True)
def new_partitions(g):
    yield grpc("Collections/Create", {"spec": {"name": NONCE, "partitions": g.size(256, 4)}})
    yield grpc("Records/Upsert", upsert(NONCE, {}, 1000))


@attack(connections=8, streams=1, is_sequence=True)
def branches(g):
    for form in [grpc, http]:
        yield form("Collections/Branch", {"source": g.collection(data.rows), "name": NONCE})
        yield form("Collections/Branch", {"source": NONCE, "name": f"{NONCE}-a"})
        yield form("Collections/Branch", {"source": NONCE, "name": f"{NONCE}@start"})
        yield form("Collections/Rename", {"name": f"{NONCE}-a", "to": f"{NONCE}-b"})
        yield form("Records/Delete", {"collection": f"{NONCE}-b", "filter": {"all": []}})
        yield form("Collections/Promote", {"name": f"{NONCE}-b"})
        yield form("Collections/Undo", {"name": NONCE, "to": "start", "dry_run": True})
        yield form("Collections/Undo", {"name": NONCE, "to": "start"})
        for name in [f"{NONCE}@start", NONCE]:
            yield form("Collections/Delete", {"name": name, "permanent": True})


@attack()
def changes(g):
    name = g.collection(data.rows)
    yield from native("Collections/History", {"name": name, "limit": 1000})
    yield from native("Collections/Changes", {"collection": name, "with_vectors": True})
    yield from native("Collections/Changes", {"collection": name, "from": g.collection(data.partitioned), "with_previous": True})


@attack()
def compactions(g):
    name = g.collection(data.rows)
    yield grpc("Records/Patch", {"collection": name, "patches": {"patches": [{"key": 0, "set": {"m": NONCE}}]}})
    yield from native("Collections/Compact", {"name": name})


@attack()
def descriptions(g):
    name = g.collection(data.partitioned)
    yield from native("Collections/Get", {"name": name})
    yield from native("Collections/List", {"with_sizes": True})
    yield from native("Cluster/Partitions", {"collection": name})
    for method in ["Collections/ListModels", "Cluster/Describe", "Cluster/Summary", "Cluster/Usage", "Cluster/Identify"]:
        yield from native(method, {})
    yield from qdrant("Collections/CollectionExists", "GET /exists", name)
    yield from qdrant("Collections/ListCollectionAliases", "GET /aliases", name)
    for method in ["Collections/List", "Collections/ListAliases"]:
        yield grpc(method, {}, package="qdrant")
    for path in ["/collections", "/aliases", "/cluster", "/issues", "/collections/{name}/cluster", "/collections/{name}/optimizations"]:
        yield rest(f"GET {path}", name)
    yield rest("GET /telemetry", query="?details_level=10")
    yield rest("DELETE /issues")


@attack(streams=8)
def running_requests(g):
    yield grpc("Records/Count", {"collection": g.collection(data.rows), "filter": {"any": slow_filter(g)["any"][:1]}})
    yield from native("Cluster/ListRequests", {})
    yield from native("Cluster/CancelRequest", {"id": "absent"})


@attack()
def api_keys(g):
    yield from native("Cluster/CreateKey", {"spec": {"name": "k", "grants": ["read:a,b*"] * g.size(100_000, 1)}}, allowed=("invalid",))
    yield from native("Cluster/CreateKey", {"spec": {"name": "k", "grants": ["read"], "row_filter": " or ".join(["a = 1"] * 150)}})
    yield from native("Cluster/ListKeys", {})
    yield from native("Cluster/RevokeKey", {"id": "0"}, allowed=("not_found",))


@attack()
def open_pages(g):
    for path in ["/", "/livez", "/readyz", "/healthz", "/openapi.json", "/v1/openapi.json", "/dashboard/"]:
        yield rest(f"GET {path}")
    yield grpc("Qdrant/HealthCheck", {}, package="qdrant")
    yield raw_grpc("/grpc.health.v1.Health/Check", b"")
    for version in ["v1", "v1alpha"]:
        yield raw_grpc(
            f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo", *[delimited(4, b"flotilla.v1.Cluster")] * g.size(5000, 10)
        )


@attack(caller="operator")
def operator_cluster(g):
    g.collection(data.partitioned)
    for method in ["Plan", "Moves", "Status", "Nodes", "Scale"]:
        yield from native(f"Cluster/{method}", {})
    yield from native("Cluster/Apply", {"plan": {}, "epoch": 1}, allowed=("conflict",))
    yield from native("Cluster/Control", {"control": "resume"})
    yield from native("Cluster/Operate", {"nodes_min": 1, "nodes_max": 3, "loads": {"loads": [{"ordinal": n} for n in KEYS]}})
    yield from native("Cluster/Verify", {"collection": g.collection(data.archive, "operator"), "deep": True})
    yield rest("GET /metrics")
    # The server rejects each request to these two routes.
    yield rest("POST /cluster/recover", allowed=("405", "unimplemented"))
    yield rest("DELETE /cluster/peer/{id}", 99, allowed=("405", "unimplemented"))


@attack(caller="operator")
def operator_syncs(g):
    tables = [{"table": f"t{n}", "collection": f"c{n}"} for n in range(g.size(100_000, 65))]
    spec = {"source": "postgres://app@127.0.0.1:1/shop", "slot": "shop", "tables": tables}
    yield from native("Cluster/UpdateSync", {"action": "define", "sync": {"name": "shop", "spec": spec}}, allowed=("invalid",))
    yield from native("Cluster/ListSyncs", {})


@attack(caller="operator")
def operator_backups(g):
    selection = {"collections": [g.collection(data.archive, "operator")]}
    g.server.ask("Backups/Create", **selection)
    backup = g.server.wait_until("backup", lambda: g.server.ask("Backups/Jobs")["jobs"][0]["backup"])
    cut = g.server.ask("Backups/Cut", **selection)
    partition = cut["collections"][0]["partitions"][0]
    kept = {"node": partition["node"], "cut": cut["id"]}
    content = {**kept, "partition": partition["id"]}
    identity = {"collection_id": str(uuid.UUID(int=g.random.getrandbits(128)))}
    for method, message in {
        "List": {"limit": 1000},
        "Jobs": {},
        "Keep": kept,
        "Describe": content,
        "Read": {"content": content, "bytes": g.server.ask("Backups/Describe", **content)["blobs"][0]["bytes"]},
        "Cut": selection,
        "Create": {**selection, "dry_run": True},
        "Restore": {"backup": backup, **selection, "name": "restored", "dry_run": True},
        "Stage": {"node": partition["node"], **identity, "discard": True},
        # The name is in use.
        "Commit": {**identity, "schema": {"spec": {"name": "archive", "partitions": 1}, "slots": [0] * 1024}, "nodes": [partition["node"]]},
    }.items():
        yield from native(f"Backups/{method}", message, allowed=("conflict",))


@attack(caller="operator", streams=1)
def operator_snapshots(g):
    name = g.collection(data.archive, "operator")
    for path, parts, suffix, message in [("/snapshots", [], "Full", {}), ("/collections/{name}/snapshots", [name], "", {"collection_name": name})]:
        create = rest(f"POST {path}", *parts)
        snapshot = json.loads(g.server.send(create))["result"]["name"]
        download = rest(f"GET {path}/{{snapshot}}", *parts, snapshot)
        yield from [create, download, rest(f"GET {path}", *parts)]
        yield from (grpc(f"Snapshots/{method}{suffix}", message, package="qdrant") for method in ["Create", "List"])
        yield rest(f"DELETE {path}/{{snapshot}}", *parts, "absent.snapshot", allowed=("not_found",))
        yield grpc(f"Snapshots/Delete{suffix}", {**message, "snapshot_name": "absent.snapshot"}, package="qdrant", allowed=("not_found",))
    yield rest("PUT /collections/{name}/snapshots/recover", f"{NONCE}-recovered", body={"location": f"http://localhost{download.path}"})
    form = b'--boundary\r\ncontent-disposition: form-data; name="snapshot"\r\n\r\n%s\r\n--boundary--\r\n' % g.server.send(download)
    yield rest("POST /collections/{name}/snapshots/upload", f"{NONCE}-uploaded", body=form, content_type="multipart/form-data; boundary=boundary")


# Connections and streams


@attack(connections=4000, streams=1)
def flood_connections(g):
    name = g.collection(data.rows)
    yield from native("Search/Search", {"collection": name, "vector": g.vector(), "filter": UNCACHED})
    yield from native("Records/Upsert", upsert(g.collection(data.empty), {}, 1))


@attack(connections=500, streams=1)
def busy_connections(g):
    """Unlike those of the flood, these connections fit, so the server answers their calls."""
    yield from flood_connections(g)


@attack(connections=16, streams=250)
def flood_streams(g):
    yield from (call for call in flood_connections(g) if call.is_grpc)


@attack()
def flood_messages(g):
    name = g.collection(data.empty)
    yield from native("Records/Pipeline", *[{"get": {"collection": name, "keys": ["absent"]}}] * g.size(20_000, 50))
    yield from native("Records/UpsertStream", *[upsert(name, {}, 1)] * g.size(20_000, 10))


@attack(connections=256, streams=1, conduct="reconnect")
def flood_handshakes(g):
    yield from native("Cluster/Identify", {})


@attack(patience_s=0.05)
def abandoned_calls(g):
    request = {"collection": g.collection(data.rows), "filter": slow_filter(g)}
    yield from native("Records/Count", request) + native("Records/Delete", request)


@attack(streams=8, conduct="stall")
def stalled_uploads(g):
    arguments = (g.collection(data.empty), {"text": "a" * 1_000_000}, g.size(4, 1))
    yield from native("Records/Upsert", upsert(*arguments)) + qdrant_upsert(*arguments)
    yield from native("Records/Replace", upsert(*arguments, filter="true"))


@attack(streams=8, conduct="unread")
def unread_responses(g):
    yield from large_responses(g)


@attack(connections=64, streams=4, conduct="unread")
def unread_pipelines(g):
    """The server stops reading these streams, so that their requests fill the windows of HTTP/2."""
    request = {"get": {"collection": g.collection(data.texts), "keys": [0] + ["a" * 1000] * 20, **WHOLE}}
    yield grpc("Records/Pipeline", *[request] * g.size(400, 20))


@attack(streams=100, conduct="unread")
def unread_watches(g):
    g.collection(data.partitioned)
    yield from native("Cluster/Watch", {})
    yield raw_grpc("/grpc.health.v1.Health/Watch", b"")
