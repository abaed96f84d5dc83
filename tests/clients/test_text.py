"""Compares text indexes, the query `text` and the model `Qdrant/bm25` with qdrant-edge-py, over REST and gRPC."""

import contextlib
import struct

import grpc
import pytest
import qdrant_edge as edge
from pytest import approx
from qdrant_client import models
from qdrant_client.http.exceptions import UnexpectedResponse

from edge_engine import EdgeEngine, condition, member
from engines import ClientEngine, connect

TEXTS = [
    "apple apple pie",
    "Apple tart: the state of the art",
    "A plum cake with cream isn't state art",
    "The university added running databases, in theory",
    "Die Häuser der Stadt sind für Bäcker, Café Œuvre",
    "XMLParser2Go calls parseHTTP and get_userIDs: error 404 in v2",
    "error 500 in parsehttp: 茶",
    "to be or not to be",
    "...",
]
QUERIES = [
    *("apple", "Apples apple apple cream", "state of the art", "universe", "the", "hauser fur", "dat"),
    *("parseHTTP", "get_userIDs", "error 404", "茶", "?", ""),
]
ENGLISH = {"type": "snowball", "language": "english"}
OPTIONS = {
    "default": {},
    "english": {"stopwords": "english", "stemmer": ENGLISH},
    "case": {"lowercase": False, "stemmer": {"type": "none"}},
    "folding": {"ascii_folding": True, "stopwords": {"languages": ["english", "german"], "custom": ["Cream"]}},
    "lengths": {"min_token_len": 4, "max_token_len": 6, "stemmer": ENGLISH},
    "whitespace": {"tokenizer": "whitespace"},
    "prefix": {"tokenizer": "prefix", "min_token_len": 2, "max_token_len": 5, "stopwords": "english"},
    "code": {"tokenizer": "code"},
    "multilingual": {"tokenizer": "multilingual"},
}
EVEN = {"must": [{"key": "parity", "match": {"value": 0}}]}
VECTORS = {"words": {"modifier": "idf"}, "plain": {}}


def edge_options(options):
    converted = {**options, "tokenizer": member(edge.TokenizerType, options.get("tokenizer"))}
    if stemmer := options.get("stemmer"):
        language = member(edge.SnowballLanguage, stemmer.get("language"))
        converted["stemmer"] = edge.DisabledStemmer() if language is None else edge.SnowballParams(language)
    if isinstance(words := options.get("stopwords"), str):
        converted["stopwords"] = member(edge.Language, words)
    elif words:
        converted["stopwords"] = edge.StopwordsSet({member(edge.Language, name) for name in words["languages"]}, set(words["custom"]))
    return converted


def document(text, options=None):
    return models.Document(text=text, model="Qdrant/bm25", options=options)


def bits(vector):
    return [(index, struct.pack("f", value)) for index, value in zip(vector.indices, vector.values)] if vector else []


def scores(points):
    return {point.id: point.score for point in points}


class TextCollection:
    """The same points in Flotilla and in Qdrant's engine."""

    def __init__(self, client, name, shard):
        self.client = client
        self.name = name
        self.shard = shard
        ClientEngine(client, name, VECTORS, shard_number=2)
        points = []
        for n, value in enumerate([*TEXTS, ["apple state", "art fig"], [], 404]):
            text = value if isinstance(value, str) else ""
            payload = {"t": value, "parity": n % 2}
            points.append(models.PointStruct(id=n, vector={"words": document(text)}, payload=payload))
            # Difference: Qdrant would count an empty vector in a corpus.
            vector = edge.Bm25().embed_document(text)
            shard.update(edge.UpdateOperation.upsert_points([edge.Point(n, {"words": vector} if vector.indices else {}, payload)]))
        client.upsert(name, points)

    def index(self, **options):
        self.client.create_payload_index(self.name, "t", models.TextIndexParams(type="text", **options))
        self.shard.update(edge.UpdateOperation.create_field_index("t", edge.TextIndexParams(**edge_options(options))))

    def found(self, query, using="t", **options):
        return scores(self.client.query_points(self.name, query, using=using, limit=100, **options).points)

    def expected(self, query, **options):
        return approx(scores(self.shard.query(edge.QueryRequest(100, query=query, **options))), rel=1e-5)


@pytest.fixture(params=["rest", "grpc"])
def texts(request, server, collection_name, tmp_path):
    with connect(server, request.param) as client, contextlib.closing(EdgeEngine(tmp_path / "shard", VECTORS)) as engine:
        yield TextCollection(client, collection_name, engine.shard)


def test_model_computes_the_same_vectors(texts):
    languages = [{"language": language.value} for language in models.Language]
    cases = [(text, options) for options in [*OPTIONS.values(), *languages, {"k": 2, "b": 0.3, "avg_len": 7}] for text in TEXTS]
    ids = list(range(len(cases)))
    texts.client.upsert(texts.name, models.Batch(ids=ids, vectors={"words": [document(*case) for case in cases]}))
    texts.client.update_vectors(texts.name, [models.PointVectors(id=n, vector={"plain": document(*cases[n])}) for n in ids])
    for point, (text, options) in zip(texts.client.retrieve(texts.name, ids, with_vectors=True), cases, strict=True):
        expected = bits(edge.Bm25(edge.Bm25Config(**edge_options(options))).embed_document(text))
        assert [bits((point.vector or {}).get(name)) for name in VECTORS] == [expected, expected], (text, options)


def test_model_is_accepted_in_queries(texts):
    for text in QUERIES:
        expected = texts.expected(edge.Query.Nearest(edge.Bm25().embed_query(text), "words"))
        assert texts.found(document(text), "words") == expected, text
        assert texts.found(models.NearestQuery(nearest=document(text), mmr=models.Mmr()), "words") == expected, text
        examples = models.RecommendInput(positive=[document(text)])
        assert texts.found(models.RecommendQuery(recommend=examples), "words") == expected, text


def test_index_options_apply_to_scores_and_filters(texts):
    for name, options in OPTIONS.items():
        texts.index(scoring=True, phrase_matching=True, **options)
        for text in QUERIES:
            assert texts.found(models.TextQuery(text=text)) == texts.expected(edge.TextQuery("t", text)), (name, text)
            for clause, kind in [("must", "text"), ("must", "text_any"), ("must", "phrase"), ("must_not", "text")]:
                test = {clause: [{"key": "t", "match": {kind: text}}]}
                try:
                    found, _ = texts.client.scroll(texts.name, models.Filter(**test), limit=100)
                except (UnexpectedResponse, grpc.RpcError) as error:
                    # Difference: a negated condition without terms is rejected. In Qdrant, it matches all points.
                    assert clause == "must_not" and "at least one word" in str(error), (name, test)
                    assert texts.shard.count(edge.CountRequest(True, condition({"must": test[clause]}))) == 0, (name, test)
                    continue
                expected, _ = texts.shard.scroll(edge.ScrollRequest(limit=100, filter=condition(test)))
                assert [point.id for point in found] == [point.id for point in expected], (name, test)


def test_index_options_are_reported(texts):
    for stopwords in ["english", {"languages": ["french", "german"], "custom": ["inc"]}]:
        options = {**OPTIONS["prefix"], "stopwords": stopwords, "stemmer": ENGLISH, "scoring": {"type": "bm25"}}
        params = models.TextIndexParams(type="text", lowercase=False, ascii_folding=True, phrase_matching=True, **options)
        texts.client.create_payload_index(texts.name, "t", params)
        assert texts.client.get_collection(texts.name).payload_schema["t"].params == params


def test_conditions_on_a_nested_index_test_each_element(texts):
    lists = [[{"t": "red apple"}, {"t": "green pie"}], [{"t": "Red pie"}, {}], [{"t": ["red", "pie"]}], [{"t": None}], []]
    for n, offers in enumerate(lists):
        texts.client.upsert(texts.name, [models.PointStruct(id=n, vector={}, payload={"offers": offers})])
        texts.shard.update(edge.UpdateOperation.upsert_points([edge.Point(n, {}, {"offers": offers})]))
    key = "offers[].t"
    options = {"nested": "offers", "scoring": True, "phrase_matching": True}
    texts.client.create_payload_index(texts.name, key, models.TextIndexParams(type="text", **options))
    texts.shard.update(edge.UpdateOperation.create_field_index(key, edge.TextIndexParams(**options)))
    assert [index.params.nested for index in texts.client.get_collection(texts.name).payload_schema.values()] == ["offers"]
    for test in [
        *({"key": key, "match": {kind: "red pie"}} for kind in ("text", "text_any", "phrase")),
        {"is_empty": {"key": key}},
        {"nested": {"key": "offers", "filter": {"must": [{"key": "t", "match": {"text": "red pie"}}]}}},
    ]:
        for clause in ("must", "must_not"):
            found, _ = texts.client.scroll(texts.name, models.Filter(**{clause: [test]}), limit=100)
            expected, _ = texts.shard.scroll(edge.ScrollRequest(limit=100, filter=condition({clause: [test]})))
            assert [point.id for point in found] == [point.id for point in expected], (clause, test)
    # Difference: Qdrant scores each element.
    with pytest.raises((UnexpectedResponse, grpc.RpcError), match="`nested`"):
        texts.found(models.TextQuery(text="pie"), key)


def test_corpus_changes_scores_and_filter_does_not(texts):
    texts.index(scoring=True)
    text = "apple tart cream"
    for query, using, reference in [
        (models.TextQuery(text=text), "t", edge.TextQuery("t", text)),
        (document(text), "words", edge.Query.Nearest(edge.Bm25().embed_query(text), "words")),
    ]:
        assert texts.found(query, using, query_filter=models.Filter(**EVEN)) == texts.expected(reference, filter=condition(EVEN))
        assert texts.found(query, using, search_params=models.SearchParams(idf="global")) == texts.expected(reference)
        for corpus in [EVEN, {"must": [{"has_id": [999]}]}]:
            expected = texts.expected(reference, params=edge.SearchParams(idf=edge.IdfParams(condition(corpus))))
            params = models.SearchParams(idf={"corpus": corpus})
            assert texts.found(query, using, search_params=params) == expected, (using, corpus)
            prefetch = models.Prefetch(query=query, using=using)
            assert texts.found(query, using, search_params=params, prefetch=prefetch) == expected, (using, corpus)


def test_text_query_has_parameters_and_a_threshold(texts):
    texts.index(scoring=True)
    for parameters in [{"k": 2, "b": 0}, {"k": 0}, {"b": 1}]:
        query = models.TextQuery(text={"query": "apple art", "scoring": {"bm25": parameters}})
        assert texts.found(query) == texts.expected(edge.TextQuery("t", "apple art", edge.Bm25Params(**parameters)))
    query = models.TextQuery(text="apple")
    found = texts.found(query)
    assert list(texts.found(query, score_threshold=min(found.values()))) == list(found)[:-1]


def test_text_query_works_in_prefetches_groups_and_batches(texts):
    texts.index(scoring=True)
    queries = [models.TextQuery(text=text) for text in ("apple", "?")]
    found = texts.found(queries[0])
    prefetches = [models.Prefetch(query=query, using="t") for query in queries]
    assert list(texts.found(models.FusionQuery(fusion="rrf"), None, prefetch=prefetches)) == list(found) == [0, 9, 1]
    groups = texts.client.query_points_groups(texts.name, "parity", queries[0], using="t").groups
    assert [list(scores(group.hits)) for group in groups] == [[0], [9, 1]]
    batch = texts.client.query_batch_points(texts.name, [models.QueryRequest(query=query, using="t") for query in queries])
    assert [scores(response.points) for response in batch] == [found, {}]


def test_delete_by_text_without_terms_deletes_nothing(texts):
    texts.index(stopwords="english")
    before = texts.client.count(texts.name)
    for kind in ("text", "text_any", "phrase"):
        matching = models.Filter(must=[{"key": "t", "match": {kind: "to be, or not"}}])
        texts.client.delete(texts.name, matching)
        for excluded in (matching.must, [matching]):
            with pytest.raises((UnexpectedResponse, grpc.RpcError), match="at least one word"):
                texts.client.delete(texts.name, models.Filter(must_not=excluded))
    assert texts.client.count(texts.name) == before


def test_condition_with_too_long_word_is_rejected(texts):
    texts.index(tokenizer="whitespace")
    for kind in ("text", "text_any", "phrase"):
        with pytest.raises((UnexpectedResponse, grpc.RpcError), match="255 bytes"):
            texts.client.count(texts.name, models.Filter(must=[{"key": "t", "match": {kind: "apple/" * 50}}]))


def test_invalid_queries_are_rejected_with_the_reason(texts):
    texts.index()
    for reason, query, using, params in [
        ("does not score", models.TextQuery(text="apple"), "t", None),
        ("requires a text index", models.TextQuery(text="apple"), "parity", None),
        ("`using`", models.TextQuery(text="apple"), None, None),
        ("`idf` modifier", document("apple"), "plain", models.SearchParams(idf="global")),
        ("unsupported language", document("apple", {"language": "English"}), "words", None),
        ("Qdrant/bm25", models.Document(text="apple", model="small"), "words", None),
    ]:
        with pytest.raises((UnexpectedResponse, grpc.RpcError), match=reason):
            texts.found(query, using, search_params=params)
