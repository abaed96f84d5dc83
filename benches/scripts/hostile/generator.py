"""The seeded source of all requests: sizes, random values, and the collections that attacks need."""

import functools
import random
import string

from calls import NONCE, grpc, http

DIMS = 32
FLAT = {"default": {"dims": DIMS, "index": "flat", "distance": "euclidean"}}
# Matches all records, and differs in each round.
UNCACHED = {"not": {"keys": {"keys": [NONCE]}}}


class Generator:
    def __init__(self, server, seed, is_small):
        self.server = server
        self.seed = seed
        self.is_small = is_small
        self.random = random.Random(seed)

    def size(self, full, small):
        return small if self.is_small else full

    def vector(self, dims=DIMS):
        return list(self.random.randbytes(dims))

    def words(self, count, length=6, letters="abcdef"):
        """With few letters, each word is within two edits of many others."""
        text = "".join(self.random.choices(letters, k=count * length))
        return " ".join(text[start : start + length] for start in range(0, len(text), length))

    def collection(self, content, caller="hostile"):
        """Creates the collection that one of the functions below describes, unless it exists. Returns its name."""
        if content not in self.server.collections:
            for call in creation(content, self.seed, self.is_small):
                self.server.send(call, caller)
            self.server.collections.add(content)
        return content.__name__


@functools.cache
def creation(content, seed, is_small):
    spec, records = content(Generator(None, seed, is_small))
    name = content.__name__
    calls = [http("Collections/Create", {"spec": {"name": name, **spec}}, allowed=("conflict",))]
    records = [{"key": key, **record} for key, record in enumerate(records)]
    record_bytes = len(str(records[:1]))
    batch = min(1000, (4 << 20) // record_bytes)
    encode = grpc if record_bytes > 10_000 else http
    return calls + [
        encode("Records/Upsert", {"collection": name, "records": records[start : start + batch]}) for start in range(0, len(records), batch)
    ]


def rows(g):
    """`note`, `tags` and `place` have no index."""

    def payload(number):
        place = {"lat": g.random.randrange(-50, 50), "lon": g.random.randrange(-50, 50)}
        return {
            "n": number,
            "name": f"n{number}",
            "kind": number % 90,
            "text": "all " + g.words(8),
            "note": g.words(12),
            "tags": g.vector(12),
            "place": place,
        }

    fields = {"n": "integer", "name": "keyword", "kind": "integer", "text": "text"}
    return {"vectors": FLAT, "fields": fields}, [{"vectors": {"default": g.vector()}, "payload": payload(n)} for n in range(g.size(12_000, 1500))]


def tiny(g):
    return {}, [{"payload": {"n": number}} for number in range(20_000)]


def texts(g):
    return {"partitions": 2}, [{"payload": {"text": "a" * 20_000}}] * g.size(900, 15)


def long_texts(g):
    return {"partitions": 2}, [{"payload": {"text": "a" * 900_000}}] * g.size(900, 1)


def book(g):
    return {"fields": {"text": "text"}}, [{"payload": {"text": "a " * g.size(400_000, 100_000)}}]


def large(g):
    record = {"vectors": {"default": g.vector()}, "payload": {"kind": 1, "text": g.words(1000, 8, string.ascii_letters) * 50}}
    return {"vectors": FLAT}, [record] * g.size(60, 4)


def maps(g):
    """Each map has a few bytes in a message, and hundreds in memory."""
    return {"vectors": FLAT}, [{"vectors": {"default": g.vector()}, "payload": {"list": [{"a": 1}] * 10_000}}] * g.size(100, 3)


def partitioned(g):
    records = [{"vectors": {"default": g.vector()}, "payload": {"n": number}} for number in range(1000)]
    return {"vectors": FLAT, "partitions": g.size(256, 8)}, records


def long_vectors(g):
    vectors = {"multi": [g.vector()] * g.size(2048, 256), "sparse": {"indices": list(range(16_384)), "values": [1] * 16_384}}
    spec = {"vectors": {"multi": {"kind": "multi", "dims": DIMS}, "sparse": {"kind": "sparse", "idf": True}}}
    return spec, [{"vectors": vectors}] * g.size(40, 2)


def patched(g):
    return {"vectors": FLAT}, [{"payload": {"list": [{"a": 1}] * 20}}] * g.size(10_000, 50)


def empty(g):
    return {"vectors": FLAT}, []


def document_parts(g):
    return {"fields": {"text": "text", "file": "keyword"}, "annotations": {"part_delimiter": "#part="}}, []


def indexed(g):
    """Has the most expensive options for the indexes of texts and vectors."""
    vectors = {"default": {"dims": DIMS, "hnsw": {"m": 256, "ef_construction": 65_536}}}
    analyzers = {"prefixes": {"qdrant": {"tokenizer": "prefix"}}, "code": {"code": True}}
    return {"vectors": vectors, "fields": {"prefixes": "text", "code": "text"}, "analyzers": analyzers, "languages": {"code": "english"}}, []


def derived(g):
    return {"vectors": {"default": {"embedding": {"model": "model", "fields": ["text"]}}}}, []


def archive(g):
    """Belongs to the operator."""
    return {}, [{"payload": {"text": g.words(200)}} for _ in range(g.size(2000, 20))]


def neighbour(g):
    return {"vectors": FLAT}, [{"vectors": {"default": [key] * DIMS}, "payload": {"text": f"record {key}"}} for key in range(100)]
