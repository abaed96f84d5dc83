"""One interface for Flotilla and for the in-process engine of qdrant-client. Requests and results are plain JSON values."""

import asyncio
import contextlib
import inspect

import httpx
from pydantic import TypeAdapter
from qdrant_client import AsyncQdrantClient, QdrantClient, models

MODES = ["rest", "grpc", "async_rest", "async_grpc"]
OPERATION = TypeAdapter(models.UpdateOperation)


class BlockingClient:
    """Calls the methods of an asynchronous client and waits for their results."""

    def __init__(self, runner, options):
        async def create():
            return AsyncQdrantClient(**options)

        self.runner = runner
        self.client = runner.run(create())

    def __getattr__(self, name):
        method = getattr(self.client, name)
        assert inspect.iscoroutinefunction(method), name
        return lambda *arguments, **options: self.runner.run(method(*arguments, **options))


@contextlib.contextmanager
def connect(server, mode):
    """Opens a client in one of the `MODES`."""
    options = {
        "url": server.url,
        "grpc_port": server.port,
        "prefer_grpc": mode.endswith("grpc"),
        "timeout": 60,
        # The check runs in a thread, which can outlive the server. A test in `test_applications.py` replaces it.
        "check_compatibility": False,
        # Otherwise the client searches each request for texts to embed, and opens a connection for each call.
        "cloud_inference": True,
        "limits": httpx.Limits(max_keepalive_connections=1),
    }
    with asyncio.Runner() as runner:
        client = BlockingClient(runner, options) if mode.startswith("async") else QdrantClient(**options)
        with contextlib.closing(client):
            yield client


def plain_vectors(vectors):
    """Returns the vectors of a point by name."""
    if not isinstance(vectors, dict):
        return {"": vectors} if vectors else {}
    return {
        name: dict(zip(vector.indices, vector.values)) if hasattr(vector, "indices") else vector
        for name, vector in vectors.items()
    }


def plain_point(point):
    return {
        "id": point.id if isinstance(point.id, int) else str(point.id),
        "score": getattr(point, "score", None),
        "order_value": point.order_value,
        "payload": point.payload or {},
        "vectors": plain_vectors(point.vector),
    }


def plain_hits(points, request):
    """Qdrant passes the order values of a prefetch to the result of a fusion. They have no meaning there."""
    hits = [plain_point(point) for point in points]
    is_fusion = request.get("query", {}).keys() & {"fusion", "rrf"}
    return [{**hit, "order_value": None} for hit in hits] if is_fusion else hits


def arguments(request, **new_names):
    """Returns the members of a request as the arguments of a client method."""
    new_names = {"with_vector": "with_vectors", "params": "search_params", "filter": "query_filter", **new_names}
    return {new_names.get(name, name): getattr(request, name) for name in request.model_fields_set}


class ClientEngine:
    """A collection behind a client. `name` may be changed to an alias."""

    def __init__(self, client, name, vectors, shard_number=1):
        self.client = client
        self.name = name
        client.create_collection(
            name,
            vectors_config={name: models.VectorParams(**value) for name, value in vectors.items() if "size" in value},
            sparse_vectors_config={
                name: models.SparseVectorParams(**value) for name, value in vectors.items() if "size" not in value
            },
            shard_number=shard_number,
        )

    def write(self, operation):
        (kind,) = operation
        body = getattr(OPERATION.validate_python(operation), kind)
        if kind == "upsert":
            points = body.batch if isinstance(body, models.PointsBatch) else body.points
            self.client.upsert(self.name, points, update_filter=body.update_filter, update_mode=body.update_mode)
        elif kind in ("delete", "clear_payload"):
            getattr(self.client, kind)(self.name, body)
        elif kind == "update_vectors":
            self.client.update_vectors(self.name, body.points, update_filter=body.update_filter)
        else:
            members = arguments(body, filter="points", vector="vectors")
            getattr(self.client, kind)(self.name, **members)

    def write_batch(self, operations):
        results = self.client.batch_update_points(self.name, [OPERATION.validate_python(operation) for operation in operations])
        assert len(results) == len(operations)

    def create_index(self, key, schema):
        self.client.create_payload_index(self.name, key, models.PayloadSchemaType(schema))

    def delete_index(self, key):
        self.client.delete_payload_index(self.name, key)

    def add_vector(self, name, parameters):
        config = (
            models.DenseVectorNameConfig(dense=parameters)
            if "size" in parameters
            else models.SparseVectorNameConfig(sparse=parameters)
        )
        self.client.create_vector_name(self.name, name, config)

    def drop_vector(self, name):
        self.client.delete_vector_name(self.name, name)

    def retrieve(self, request):
        return [plain_point(point) for point in self.client.retrieve(self.name, **arguments(models.PointRequest(**request)))]

    def scroll(self, request):
        points, next_id = self.client.scroll(self.name, **arguments(models.ScrollRequest(**request), filter="scroll_filter"))
        return [plain_point(point) for point in points], next_id

    def count(self, request):
        return self.client.count(self.name, **arguments(models.CountRequest(**request), filter="count_filter")).count

    def facet(self, request):
        hits = self.client.facet(self.name, **arguments(models.FacetRequest(**request), filter="facet_filter")).hits
        return [(hit.value, hit.count) for hit in hits]

    def query(self, request):
        return plain_hits(self.client.query_points(self.name, **arguments(models.QueryRequest(**request))).points, request)

    def query_batch(self, requests):
        responses = self.client.query_batch_points(self.name, [models.QueryRequest(**request) for request in requests])
        return [plain_hits(response.points, request) for response, request in zip(responses, requests, strict=True)]

    def groups(self, request):
        groups = self.client.query_points_groups(self.name, **arguments(models.QueryGroupsRequest(**request))).groups
        return [
            {
                "id": group.id,
                "hits": [plain_point(hit) for hit in group.hits],
                "lookup": group.lookup and plain_point(group.lookup),
            }
            for group in groups
        ]

    def matrix(self, request, as_offsets):
        """Returns the score of each pair of IDs."""
        members = arguments(models.SearchMatrixRequest(**request))
        if not as_offsets:
            return {(pair.a, pair.b): pair.score for pair in self.client.search_matrix_pairs(self.name, **members).pairs}
        matrix = self.client.search_matrix_offsets(self.name, **members)
        cells = zip(matrix.offsets_row, matrix.offsets_col, matrix.scores, strict=True)
        return {(matrix.ids[row], matrix.ids[column]): score for row, column, score in cells}
