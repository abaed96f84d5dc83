"""The schemas, records and filters of scenario.py. A record depends only on its number."""

import random
import uuid

YEAR_2096_MS = 4_000_000_000_000
LONG_WORD = "0123456789abcdef" * 3
WORDS = ("the of disk disks uploads uploading failed résumé resume Straße Häuser ERR_DISK_FULL camelCase C++ 東京都 ssd "
         f"tv television patient’s l'école network slow {LONG_WORD}").split()
TEXT_FIELDS = ["plain", "english", "accents", "code"]
DOCUMENTS = {
    "vectors": {"default": {"dims": 3}, "sparse": {"kind": "sparse", "idf": True}},
    "fields": {"n": "integer", "tags": "keyword", "price": "float", "is_new": "bool", "time": "datetime", "id": "uuid",
               "place": "geo", "offers.size": "integer", "mixed": "integer", "plain": "text", "english": "text",
               "accents": "text_ignore_accents", "code": "text"},
    "lenient_fields": ["mixed"],
    "languages": {"english": "english", "accents": "french"},
    "analyzers": {"code": {"code": True}},
    "text_settings": {"english": {"k1": 2, "b": 0.5, "synonyms": "tv, television\nssd => disk"},
                      "plain": {"stop_word_list": "slow\nof"}, "accents": {"stop_words": "english"}},
    "annotations": {"owner": "ops", "vector:model:default": "none", "field:unit:price": "EUR"},
}
# Each kind of condition, and each type of field.
FILTERS = [
    "n = 7", "20 <= n < 40", 'tags in ("web-1", "Db-2")', 'tags ~ "web-2*"', 'tags ~ "*b-?"', 'tags ~* "db-1"',
    "price > 30.5", "is_new = true", 'time = "2025-03"', 'as_datetime(time > "2025-06-01")', f'id = "{uuid.UUID(int=9).hex}"',
    "within(place, 10, 20, 900000)", "within_box(place, 30, 0, 5, 40)", "within_polygon(place, (0, 1, 40, 1, 40, 50, 0, 50))",
    "element(offers, offers.size = 2 and offers.price < 3)", "element_at(offers, 1, offers.size = 1)", "mixed > 50",
    'mixed = "many"', "exists extra", "has_null(extra)", 'except(tags, ("web-0", "Db-0"))', "value_count(english, 2)",
    'has_vector("sparse")', "slice(1, 3)", 'key in (3, "doc-4")', "at_least(2, n < 50, is_new = true, price > 10)",
    'plain match "STRASSE disk"', 'english match any "upload patient"', 'accents match "ecole"', 'code match "camel"',
    'code match "ERR_DISK_FULL"', 'plain phrase "東京都"', f'plain match "{LONG_WORD}"', "not n > 10",
]
# Graphs quantize vectors of at least 64 dimensions.
VECTORS = {
    "scalar": {"dims": 64, "distance": "euclidean", "quantization": "scalar", "hnsw": {"preset": "fast"}},
    "product": {"dims": 64, "distance": "dot", "quantization": "product", "hnsw": {"preset": "fast"}},
    "binary": {"dims": 64, "distance": "euclidean", "quantization": "binary"},
    "plain": {"dims": 4, "quantization": "none", "hnsw": {"m": 4, "ef_construction": 50, "ef_search": 20}, "target_recall": 0.9},
    "f16": {"dims": 4, "distance": "manhattan", "datatype": "f16", "hnsw": {"m": 4}},
    "i8": {"dims": 4, "distance": "dot", "datatype": "i8", "hnsw": {"m": 4}},
    "bit": {"dims": 32, "datatype": "bit", "hnsw": {"m": 4}},
    "lsh": {"dims": 4, "distance": "euclidean", "index": "lsh", "lsh": {"coarse": 4, "fine": 32}},
    "flat": {"dims": 2, "distance": "dot", "index": "flat"},
    "sparse": {"kind": "sparse"},
    "multi": {"dims": 2, "kind": "multi", "distance": "dot", "datatype": "f16"},
    "multi_graph": {"dims": 3, "kind": "multi", "distance": "euclidean", "index": "hnsw", "hnsw": {"m": 4}},
}
QDRANT = {
    "vectors": {"dense": {"size": 3, "distance": "Cosine", "on_disk": True},
                "bytes": {"size": 3, "distance": "Euclid", "datatype": "uint8"},
                "multi": {"size": 2, "distance": "Dot", "multivector_config": {"comparator": "max_sim"}}},
    "sparse_vectors": {"words": {"modifier": "idf"}},
    "hnsw_config": {"m": 8},
    "quantization_config": {"scalar": {"type": "int8", "quantile": 0.99}},
    "strict_mode_config": {"enabled": True, "max_query_limit": 100},
    "metadata": {"team": "shop"},
}
QDRANT_TEXT_INDEXES = {
    "word": {"stopwords": {"languages": ["english"], "custom": ["slow"]}, "stemmer": {"type": "snowball", "language": "english"},
             "ascii_folding": True, "phrase_matching": True},
    "whitespace": {"lowercase": False},
    "prefix": {"min_token_len": 2, "max_token_len": 5},
    "code": {},
    "multilingual": {},
}


def key(n):
    return [n, f"doc-{n}", str(uuid.UUID(int=n))][n % 3]


def text(n):
    return " ".join(random.Random(n).choices(WORDS, k=2 + n % 5))


def vector(params, n):
    """The components are small integers, so that the files compress well and most scores are exact."""
    rng = random.Random(n)
    if params.get("kind") == "sparse":
        return {"indices": sorted(rng.sample(range(20), 2)) + [4_000_000_000], "values": rng.choices(range(1, 99), k=3)}
    values = range(2) if params["dims"] >= 32 else range(-99, 100)
    members = [rng.choices(values, k=params["dims"]) for _ in range(1 + n % 2)]
    return members if params.get("kind") == "multi" else members[0]


def document(n, **fields):
    payload = {
        "n": n, "tags": [f"web-{n % 4}", f"Db-{n % 3}"], "price": n / 4, "is_new": n % 2 == 0,
        "time": f"2025-{1 + n % 12:02}-03T08:00:00+01:00", "id": str(uuid.UUID(int=n)),
        "place": {"lat": n % 80, "lon": n % 170} if n % 2 else [n % 170, n % 80],
        "offers": [{"size": n % 5, "price": n % 7}, {"size": n % 3}], "mixed": n if n % 4 else "many",
        "plain": text(n), "english": [text(n + 1), text(n + 2)] if n % 4 == 0 else text(n + 1),
        "accents": text(n + 3), "code": text(n + 4), "extra": [None, 2**64 - 1, -(2**63), {"a.b": [[1.0], {}]}][n % 4],
    }
    vectors = {name: vector(params, n) for name, params in DOCUMENTS["vectors"].items() if n % 7}
    expiry = {} if n % 5 else {"expires_at_ms": YEAR_2096_MS + n}
    return {"key": key(n), "payload": payload | fields, "vectors": vectors, **expiry}


def with_all_vectors(n):
    return {"key": n, "vectors": {name: vector(params, n) for name, params in VECTORS.items()}}


def note(n):
    return {"key": f"user-{n % 5}/{n}", "payload": {"n": n, "title": text(n)}}


def point(n):
    vectors = {"dense": vector({"dims": 3}, n), "bytes": [n, 300, 1.5], "multi": vector(VECTORS["multi"], n),
               "words": {"text": text(n), "model": "Qdrant/bm25"}}
    if n % 10 == 0:
        vectors |= {"dense": [0, 0, 0], "words": {"indices": [], "values": []}}
    payload = {"n": n, "offers": [{"title": text(n)}, {"title": text(n + 1)}], **dict.fromkeys(QDRANT_TEXT_INDEXES, text(n))}
    return {"id": n if n % 3 else str(uuid.UUID(int=n)), "vector": vectors, "payload": payload}
