"""The interface of `engines.ClientEngine` for qdrant-edge-py, which contains the engine of Qdrant's server."""

import qdrant_edge as edge

from engines import plain_hits, plain_point

MATCHES = {
    "value": edge.MatchValue,
    "any": edge.MatchAny,
    "except": edge.MatchExcept,
    "text": edge.MatchText,
    "text_any": edge.MatchTextAny,
    "phrase": edge.MatchPhrase,
    "prefix": edge.MatchPrefix,
    "substring": edge.MatchSubstring,
}


def member(enumeration, name):
    """Returns the member `InsertOnly` for the name `insert_only`."""
    return name and getattr(enumeration, name.title().replace("_", ""))


def only_member(value):
    ((name, content),) = value.items()
    return name, content


def vector(value):
    return edge.SparseVector(value["indices"], value["values"]) if isinstance(value, dict) else value


def vectors(values):
    return {name: vector(value) for name, value in values.items()} if isinstance(values, dict) else values


def ring(value):
    return [edge.GeoPoint(**point) for point in value["points"]]


def field_test(kind, value):
    if kind == "match":
        name, operand = only_member(value)
        return MATCHES[name](operand)
    if kind == "range":
        return (edge.RangeDateTime if any(isinstance(bound, str) for bound in value.values()) else edge.RangeFloat)(**value)
    if kind == "geo_radius":
        return edge.GeoRadius(edge.GeoPoint(**value["center"]), value["radius"])
    if kind == "geo_bounding_box":
        return edge.GeoBoundingBox(edge.GeoPoint(**value["top_left"]), edge.GeoPoint(**value["bottom_right"]))
    if kind == "geo_polygon":
        return edge.GeoPolygon(ring(value["exterior"]), [ring(interior) for interior in value.get("interiors", [])])
    return edge.ValuesCount(**value) if kind == "values_count" else value


def condition(value):
    if "key" in value:
        return edge.FieldCondition(**{kind: field_test(kind, test) for kind, test in value.items()})
    if "is_empty" in value:
        return edge.IsEmptyCondition(value["is_empty"]["key"])
    if "is_null" in value:
        return edge.IsNullCondition(value["is_null"]["key"])
    if "has_id" in value:
        return edge.HasIdCondition(set(value["has_id"]))
    if "has_vector" in value:
        return edge.HasVectorCondition(value["has_vector"])
    if "nested" in value:
        return edge.NestedCondition(value["nested"]["key"], condition(value["nested"]["filter"]))
    clauses = {name: [condition(part) for part in parts] for name, parts in value.items() if name != "min_should"}
    if minimum := value.get("min_should"):
        clauses["min_should"] = edge.MinShould([condition(part) for part in minimum["conditions"]], minimum["min_count"])
    return edge.Filter(**clauses)


def filter_of(request, name="filter"):
    return condition(request[name]) if name in request else None


def expression(value):
    build = edge.Expression
    if not isinstance(value, dict):
        return build.Variable(value) if isinstance(value, str) else build.Constant(value)
    kind, operand = next(iter(value.items()))
    if kind in ("sum", "mult", "max", "min"):
        return member(build, kind)([expression(part) for part in operand])
    if kind in ("neg", "abs", "sqrt", "exp", "ln", "log10"):
        return member(build, kind)(expression(operand))
    if kind in ("datetime", "datetime_key"):
        return member(build, kind)(operand)
    if kind == "div":
        return build.Div(expression(operand["left"]), expression(operand["right"]), operand.get("by_zero_default"))
    if kind == "pow":
        return build.Pow(expression(operand["base"]), expression(operand["exponent"]))
    if kind == "geo_distance":
        return build.GeoDistance(edge.GeoPoint(**operand["origin"]), operand["to"])
    if kind.endswith("_decay"):
        target = expression(operand["target"]) if "target" in operand else None
        shape = member(edge.DecayKind, kind.removesuffix("_decay"))
        return build.Decay(shape, expression(operand["x"]), target, operand.get("midpoint"), operand.get("scale"))
    return build.Condition(condition(value))


def order_by(value):
    return value and edge.OrderBy(value["key"], member(edge.Direction, value.get("direction")), value.get("start_from"))


def pairs(values):
    return [edge.ContextPair(vector(pair["positive"]), vector(pair["negative"])) for pair in values]


def scoring(query, using):
    if "mmr" in query:
        return edge.Mmr(vector(query["nearest"]), 1 - query["mmr"]["diversity"], query["mmr"]["candidates_limit"], using)
    if "formula" in query:
        return edge.Formula(expression(query["formula"]), query.get("defaults"))
    kind, value = only_member(query)
    if kind == "nearest":
        return edge.Query.Nearest(vector(value), using)
    if kind == "recommend":
        examples = edge.RecommendQuery([vector(v) for v in value["positive"]], [vector(v) for v in value["negative"]])
        return member(edge.Query, "recommend_" + value["strategy"])(examples, using)
    if kind == "discover":
        return edge.Query.Discover(edge.DiscoverQuery(vector(value["target"]), pairs(value["context"])), using)
    if kind == "context":
        return edge.Query.Context(edge.ContextQuery(pairs(value)), using)
    if kind == "relevance_feedback":
        items = [edge.FeedbackItem(vector(item["example"]), item["score"]) for item in value["feedback"]]
        strategy = edge.NaiveFeedbackStrategy(**value["strategy"]["naive"])
        return edge.Query.FeedbackNaive(edge.FeedbackNaiveQuery(vector(value["target"]), items, strategy), using)
    if kind == "order_by":
        return order_by(value)
    if kind == "rrf":
        return edge.Fusion.Rrf(value.get("k", 2), value.get("weights"))
    return {"rrf": edge.Fusion.Rrf(2), "dbsf": edge.Fusion.Dbsf(), "random": edge.Sample.Random}[value]


def stage(request):
    return {
        "limit": request.get("limit", 10),
        "query": scoring(request["query"], request.get("using")) if "query" in request else None,
        "prefetches": [edge.Prefetch(**stage(prefetch)) for prefetch in request.get("prefetch", [])],
        "filter": filter_of(request),
        "score_threshold": request.get("score_threshold"),
    }


def selection(request):
    payload = request.get("with_payload", False)
    if isinstance(payload, dict):
        kind, paths = only_member(payload)
        payload = member(edge.PayloadSelector, kind)(paths)
    return {"with_payload": payload, "with_vector": request.get("with_vector", False)}


def points(body):
    if "points" in body:
        return [edge.Point(point["id"], vectors(point["vector"]), point.get("payload")) for point in body["points"]]
    batch = body["batch"]
    return [
        edge.Point(point_id, {name: vector(column[n]) for name, column in batch["vectors"].items()}, batch["payloads"][n])
        for n, point_id in enumerate(batch["ids"])
    ]


def update(kind, body):
    build = edge.UpdateOperation
    if kind == "upsert":
        return build.upsert_points(
            points(body), filter_of(body, "update_filter"), member(edge.UpdateMode, body.get("update_mode"))
        )
    if kind == "update_vectors":
        changes = [edge.PointVectors(point["id"], vectors(point["vector"])) for point in body["points"]]
        return build.update_vectors(changes, filter_of(body, "update_filter"))
    name = "delete_points" if kind == "delete" else kind
    operands = [body[operand] for operand in ("payload", "key", "keys", "vector") if operand in body]
    if "filter" in body:
        return getattr(build, name + "_by_filter")(filter_of(body), *operands)
    return getattr(build, name)(body["points"], *operands)


def dense_options(parameters):
    multivector = edge.MultiVectorConfig(edge.MultiVectorComparator.MaxSim) if "multivector_config" in parameters else None
    return {
        "size": parameters["size"],
        "distance": member(edge.Distance, parameters["distance"]),
        "datatype": member(edge.VectorStorageDatatype, parameters.get("datatype")),
        "multivector_config": multivector,
    }


def sparse_options(parameters):
    return {"modifier": member(edge.Modifier, parameters.get("modifier"))}


class EdgeEngine:
    """A shard in the new folder `path`."""

    def __init__(self, path, parameters):
        dense = {name: edge.EdgeVectorParams(**dense_options(value)) for name, value in parameters.items() if "size" in value}
        sparse = {
            name: edge.EdgeSparseVectorParams(**sparse_options(value))
            for name, value in parameters.items()
            if "size" not in value
        }
        self.shard = edge.EdgeShard.create(str(path), edge.EdgeConfig(vectors=dense, sparse_vectors=sparse))

    def close(self):
        self.shard.close()

    def write(self, operation):
        kind, body = only_member(operation)
        if kind == "set_payload" and "key" not in body:
            # After `clear_payload`, the reference stores a null instead of removing its field. An empty update ends that state.
            self.shard.update(update(kind, {**body, "payload": {}}))
        self.shard.update(update(kind, body))

    def write_batch(self, operations):
        for operation in operations:
            self.write(operation)

    def create_index(self, key, schema):
        self.shard.update(edge.UpdateOperation.create_field_index(key, member(edge.PayloadSchemaType, schema)))

    def retrieve(self, request):
        return [plain_point(point) for point in self.shard.retrieve(request["ids"], **selection(request))]

    def scroll(self, request):
        options = {"filter": filter_of(request), "order_by": order_by(request.get("order_by")), **selection(request)}
        found, next_id = self.shard.scroll(edge.ScrollRequest(request.get("offset"), request.get("limit"), **options))
        return [plain_point(point) for point in found], next_id if next_id is None or isinstance(next_id, int) else str(next_id)

    def count(self, request):
        return self.shard.count(edge.CountRequest(True, filter_of(request)))

    def facet(self, request):
        hits = self.shard.facet(edge.FacetRequest(request["key"], request.get("limit", 10), True, filter_of(request))).hits
        return [(hit.value, hit.count) for hit in hits]

    def query(self, request):
        found = self.shard.query(edge.QueryRequest(offset=request.get("offset"), **stage(request), **selection(request)))
        found = plain_hits(found, request)
        # With `mmr`, the package also returns the searched vector if the request does not select it.
        if (names := request.get("with_vector", False)) is not True:
            for point in found:
                point["vectors"] = {name: value for name, value in point["vectors"].items() if name in (names or [])}
        return found
