"""Encodes a request for each API. Its source is always the JSON form, from which the descriptors yield the gRPC message."""

import dataclasses
import gzip
import json
import re
import struct
from pathlib import Path

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

ROOT = Path(__file__).resolve().parents[3]
# The client replaces this text with a new one in each round, so that no cache can answer.
NONCE = "nonce0000000"
POOL = descriptor_pool.DescriptorPool()
METHODS = {}
for descriptors in ["proto/src/generated/flotilla.bin", "router/qdrant/src/generated/qdrant.bin"]:
    for file in descriptor_pb2.FileDescriptorSet.FromString((ROOT / descriptors).read_bytes()).file:
        services = POOL.AddSerializedFile(file.SerializeToString()).services_by_name.values()
        if file.package in ("flotilla.v1", "qdrant"):
            METHODS |= {f"/{service.full_name}/{method.name}": method for service in services for method in service.methods}


@dataclasses.dataclass
class Call:
    route: str  # as in `public_routes`
    path: str
    body: bytes = b""
    verb: str = "POST"
    content_type: str = "application/json"
    headers: tuple = ()
    allowed: tuple = ()  # further statuses that are no fault of this call

    def __post_init__(self):
        self.is_grpc = self.content_type == "application/grpc"
        self.has_nonce = NONCE.encode() in self.body


def public_routes():
    """Returns all RPCs, their forms with JSON, and the routes of Qdrant's REST API."""
    paths = json.loads((ROOT / "router/qdrant/openapi.json").read_text())["paths"]
    routes = {f"{verb.upper()} {path}" for path, item in paths.items() for verb in item.keys() & {"get", "put", "post", "patch", "delete"}}
    return routes | set(METHODS) | {json_path(path.rpartition(".")[2]) for path in METHODS if path.startswith("/flotilla")}


def json_path(method):
    return "/v1/" + re.sub(r"(?<=[a-z])(?=[A-Z])", "_", method).lower()


def to_json(value):
    return json.dumps(value, separators=(",", ":")).encode()


def raw_grpc(path, *messages, **options):
    body = b"".join(struct.pack(">BI", 0, len(message)) + message for message in messages)
    return Call(path, path, body, content_type="application/grpc", **options)


def grpc(method, *messages, package="flotilla.v1", **options):
    path = f"/{package}.{method}"
    cache = {}
    return raw_grpc(path, *(encode(METHODS[path].input_type, message, cache) for message in messages), **options)


def http(method, *messages, **options):
    content_type = "application/x-ndjson" if METHODS[f"/flotilla.v1.{method}"].client_streaming else "application/json"
    body = b"".join(to_json(message) + b"\n" for message in messages)
    return Call(json_path(method), json_path(method), body, content_type=content_type, **options)


def native(method, *messages, **options):
    """Returns a call of Flotilla's API with gRPC and with JSON."""
    return [grpc(method, *messages, **options), http(method, *messages, **options)]


def rest(route, *parts, body=None, query="", **options):
    """`parts` replace the variables of the route."""
    verb, pattern = route.split()
    path = re.sub(r"{\w+}", "{}", pattern).format(*parts) + query
    return Call(route, path, body if isinstance(body, bytes) else b"" if body is None else to_json(body), verb, **options)


def qdrant(method, route, collection, body=None, message=None):
    """Returns a call of Qdrant's API with gRPC and with REST. `route` omits the collection. `message` replaces `body` for gRPC."""
    verb, _, suffix = route.partition(" ")
    return [
        grpc(method, {"collection_name": collection, **(message or body or {})}, package="qdrant"),
        rest(f"{verb} /collections/{{name}}{suffix}", collection, body=body),
    ]


def mcp(method, **parameters):
    body = to_json({"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters})
    return Call(f"MCP {parameters.get('name', method)}", "/mcp", body, headers=(("accept", "application/json, text/event-stream"),))


def compressed(call):
    """Compresses a call with one message."""
    if not call.is_grpc:
        return dataclasses.replace(call, body=gzip.compress(call.body, 6), headers=(("content-encoding", "gzip"),))
    message = gzip.compress(call.body[5:], 6)
    return dataclasses.replace(call, body=struct.pack(">BI", 1, len(message)) + message, headers=(("grpc-encoding", "gzip"),))


def decode(call, body):
    """Returns the first message of a gRPC response."""
    return message_factory.GetMessageClass(METHODS[call.path].output_type).FromString(body[5 : 5 + int.from_bytes(body[1:5])])


def by_type(**fields):
    """Returns a function that puts a value into the field for its Python type. Other types remain unchanged."""
    return lambda value: {fields[type(value).__name__]: value} if type(value).__name__ in fields else value


# Expands the short forms of JSON to the fields of the messages.
EXPANSIONS = {
    "flotilla.v1.Key": by_type(int="number", str="text"),
    "flotilla.v1.Value": by_type(bool="boolean", int="integer", float="float", str="text", list="list", dict="map"),
    "flotilla.v1.MapValue": by_type(dict="fields"),
    "flotilla.v1.Filter": by_type(str="expression"),
    "flotilla.v1.Vector": lambda value: {"members": value} if isinstance(value, list) and isinstance(value[0], list) else value,
    "qdrant.PointId": by_type(int="num", str="uuid"),
    "qdrant.Value": by_type(int="integer_value", str="string_value", list="list_value", dict="struct_value"),
    "qdrant.Struct": by_type(dict="fields"),
    "qdrant.Condition": lambda value: {"field": value} if "key" in value else value,
    "qdrant.Expression": lambda value: {"condition": value} if "key" in value else value,
    "qdrant.Formula": by_type(dict="expression"),
    "qdrant.VectorInput": by_type(int="id", list="dense"),
    "qdrant.VectorExample": by_type(int="id"),
    "qdrant.TargetVector": by_type(int="single"),
    "qdrant.WithPayloadSelector": by_type(bool="enable"),
    "qdrant.WithVectorsSelector": by_type(bool="enable"),
}
RENAMED_IN_QDRANT = {"with_vector": "with_vectors", "vector": "vectors"}


def varint(number):
    number &= 2**64 - 1
    encoded = bytearray()
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    return bytes([*encoded, number])


def delimited(number, content):
    return varint(number << 3 | 2) + varint(len(content)) + content


def encode(message_type, source, cache):
    """Encodes each Python object only once, so that a message with a million equal parts is cheap."""
    key = (message_type, id(source))
    if key not in cache:
        value = EXPANSIONS.get(message_type.full_name, lambda value: value)(source)
        if isinstance(value, list):
            value = {message_type.fields[0].name: value}
        fields = message_type.fields_by_name
        parts = (encode_field(fields.get(name) or fields[RENAMED_IN_QDRANT[name]], item, cache) for name, item in value.items())
        # The reference to the source keeps its id unique.
        cache[key] = (b"".join(parts), source)
    return cache[key][0]


def encode_field(field, value, cache):
    items = value if field.is_repeated else [value]
    if field.type == field.TYPE_MESSAGE:
        if isinstance(items, dict):
            items = [{"key": key, "value": item} for key, item in items.items()]
        distinct = {id(item): item for item in items}
        encoded = {key: delimited(field.number, encode(field.message_type, item, cache)) for key, item in distinct.items()}
        return b"".join(encoded[id(item)] for item in items)
    if field.type == field.TYPE_STRING:
        return b"".join(delimited(field.number, item.encode()) for item in items)
    if field.type == field.TYPE_ENUM:
        options = field.enum_type.values
        items = [next(one.number for one in options if one.name.lower().replace("_", "").endswith(item.lower().replace("_", ""))) for item in items]
    wire_type, code = {field.TYPE_FLOAT: (5, "f"), field.TYPE_DOUBLE: (1, "d")}.get(field.type, (0, None))
    content = struct.pack(f"<{len(items)}{code}", *items) if code else b"".join(map(varint, items))
    return delimited(field.number, content) if field.is_repeated else varint(field.number << 3 | wire_type) + content
