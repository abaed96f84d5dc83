"""Collections, vectors and payload indexes return the settings that they received, in both protocols."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from pytest import approx
from qdrant_client import QdrantClient, models

from edge_engine import EdgeEngine
from engines import ClientEngine, connect

DOT = {"size": 2, "distance": "Dot"}
SCALAR = {"scalar": {"type": "int8", "quantile": 0.75, "always_ram": True}}
VECTORS = {
    "plain": DOT,
    "bytes": {**DOT, "datatype": "uint8", "on_disk": False, "hnsw_config": {"m": 0, "payload_m": 8}},
    "turbo": {**DOT, "datatype": "turbo4", "memory": "cold", "quantization_config": {"turbo": {"bits": "bits1_5"}}},
    "size": {**DOT, "datatype": "float32", "quantization_config": {"product": {"compression": "x16"}}},
    "a b": {**DOT, "quantization_config": {"binary": {"encoding": "two_bits", "query_encoding": "scalar8bits"}}},
}
SPARSE = {"words": {"modifier": "none", "index": {"on_disk": True, "datatype": "float16"}}}
STRICT = {"enabled": True, "unindexed_filtering_retrieve": False, "sparse_config": {"words": {"max_length": 9}}}
METADATA = {"a.b": {"list": [1, 2.5, "x"]}, "vector:x:y": "Disabled"}
INDEXES = {
    "o[].p": ({"type": "keyword", "is_tenant": True, "prefix": True}, {"o": [{"p": "x"}, {"p": ""}]}),
    "i": ({"type": "integer", "lookup": False, "range": True, "is_principal": True}, {"i": [-1, 2]}),
    "f": ({"type": "float", "on_disk": True}, {"f": -0.5}),
    "b": ({"type": "bool", "enable_hnsw": False}, {"b": False}),
    "g": ({"type": "geo", "memory": "pinned"}, {"g": {"lat": 1, "lon": 2}}),
    "d": ({"type": "datetime", "is_principal": False}, {"d": "1950-01-01T00:00:00Z"}),
    "u": ({"type": "uuid", "is_tenant": True}, {"u": "0" * 32}),
    "t": ({"type": "text", "tokenizer": "word", "on_disk": True, "stemmer": {"type": "none"}}, {"t": "word"}),
}


@pytest.fixture(scope="module", params=["rest", "grpc"])
def client(server, request):
    with connect(server, request.param) as client:
        yield client


def create(client, name):
    client.create_collection(
        name,
        vectors_config={name: models.VectorParams(**config) for name, config in VECTORS.items()},
        sparse_vectors_config={name: models.SparseVectorParams(**config) for name, config in SPARSE.items()},
        on_disk_payload=False,
        replication_factor=2,
        hnsw_config=models.HnswConfigDiff(m=0, inline_storage=True),
        optimizers_config=models.OptimizersConfigDiff(indexing_threshold=0, max_optimization_threads=3),
        wal_config=models.WalConfigDiff(wal_capacity_mb=7),
        quantization_config=models.ScalarQuantization(**SCALAR),
        strict_mode_config=models.StrictModeConfig(**STRICT),
        metadata=METADATA,
    )


def describe(client, name):
    return client.get_collection(name).model_dump(mode="json", exclude_none=True)


def test_collection_returns_its_settings(client, rest_client, collection_name):
    create(client, collection_name)
    for reader in (client, rest_client):
        info = describe(reader, collection_name)
        config, params = info["config"], info["config"]["params"]
        assert (params["vectors"], params["sparse_vectors"], params["on_disk_payload"]) == (VECTORS, SPARSE, False)
        assert (config["quantization_config"], config["strict_mode_config"], config["metadata"]) == (SCALAR, STRICT, METADATA)
        assert config["hnsw_config"].items() >= {"m": 0, "ef_construct": 100, "inline_storage": True}.items()
        assert config["optimizer_config"].items() >= {"indexing_threshold": 0, "max_optimization_threads": 3}.items()
        assert (config["wal_config"]["wal_capacity_mb"], params["replication_factor"]) == (7, 2)
    assert "the number of replicas is 1" in info["warnings"][0]["message"]


def test_update_keeps_the_other_settings(client, rest_client, collection_name):
    create(client, collection_name)
    expected = describe(rest_client, collection_name)["config"]
    client.update_collection(
        collection_name,
        vectors_config={
            "bytes": models.VectorParamsDiff(hnsw_config={}),
            "turbo": models.VectorParamsDiff(hnsw_config={"m": 5}, quantization_config=models.ScalarQuantization(**SCALAR)),
        },
        sparse_vectors_config={"words": models.SparseVectorParams(modifier="idf", index={"on_disk": False})},
        optimizers_config=models.OptimizersConfigDiff(max_optimization_threads="auto"),
        quantization_config=models.Disabled.DISABLED,
        strict_mode_config=models.StrictModeConfig(search_max_oversampling=1.1),
        metadata={"a.b": None, "new": "Disabled"},
    )
    vectors = expected["params"]["vectors"]
    del vectors["bytes"]["hnsw_config"], expected["quantization_config"], expected["optimizer_config"]["max_optimization_threads"]
    vectors["turbo"].update(hnsw_config={"m": 5}, quantization_config=SCALAR)
    expected["params"]["sparse_vectors"]["words"] = {"modifier": "idf", "index": {"on_disk": False, "datatype": "float16"}}
    expected["strict_mode_config"]["search_max_oversampling"] = 1.1
    expected["metadata"] = {"vector:x:y": "Disabled", "new": "Disabled"}
    assert describe(rest_client, collection_name)["config"] == expected


def test_indexes_return_their_parameters_and_points(client, collection_name):
    client.create_collection(collection_name, shard_number=2)
    wrong_types = {"o": [{"p": 1}], **dict.fromkeys("ifbgd", "x")}
    payloads = [wrong_types, *(payload for _, payload in INDEXES.values())]
    client.upsert(collection_name, [models.PointStruct(id=n, vector={}, payload=payload) for n, payload in enumerate(payloads)])
    for key, (params, _) in INDEXES.items():
        client.create_payload_index(collection_name, key, models.CreateFieldIndex(field_name=key, field_schema=params).field_schema)
    expected = {key: {"data_type": params["type"], "params": params, "points": 1} for key, (params, _) in INDEXES.items()}
    assert describe(client, collection_name)["payload_schema"] == expected
    for key in "it":
        client.create_payload_index(collection_name, key, expected[key].pop("params")["type"])
    assert describe(client, collection_name)["payload_schema"] == expected


def test_concurrent_updates_all_apply(rest_client, collection_name):
    rest_client.create_collection(collection_name)
    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(lambda n: rest_client.update_collection(collection_name, metadata={str(n): n}), range(16)))
    with pytest.raises(Exception, match="the limit is 131072"):
        rest_client.update_collection(collection_name, metadata={"0": "x" * 131_000})
    assert rest_client.get_collection(collection_name).config.metadata == {str(n): n for n in range(16)}


def test_own_api_drops_settings_with_their_vector_or_field(server, rest_client, collection_name):
    create(rest_client, collection_name)
    rest_client.create_payload_index(collection_name, "o[].p", models.KeywordIndexParams(type="keyword", is_tenant=True))
    change = {
        "name": collection_name,
        "drop_vectors": ["bytes"],
        "add_vectors": {"bytes": {"dims": 2, "distance": "dot"}},
        "drop_fields": ["o.p"],
        "add_fields": {"o.p": "integer"},
    }
    httpx.post(f"{server.url}/v1/collections/update", json=change, timeout=60).raise_for_status()
    info = describe(rest_client, collection_name)
    assert info["config"]["params"]["vectors"] == {**VECTORS, "bytes": DOT}
    assert info["payload_schema"] == {"o.p": {"data_type": "integer", "points": 0}}


def test_migration_copies_the_strict_mode(client, collection_name, monkeypatch):
    create(client, collection_name)
    client.create_payload_index(collection_name, "o[].p", models.KeywordIndexParams(type="keyword", is_tenant=True))
    original = client.get_collection(collection_name)
    source = QdrantClient(":memory:")
    source.create_collection(collection_name, original.config.params.vectors)
    source.upsert(collection_name, [models.PointStruct(id=n, vector={"plain": [n, 1]}) for n in range(5)])
    # The in-process client stores few settings, so it returns the description of a server.
    monkeypatch.setattr(source._client, "get_collection", lambda *_, **__: original)
    source.migrate(client, [collection_name], recreate_on_collision=True)
    copy = client.get_collection(collection_name)
    assert (copy.config, copy.payload_schema, copy.points_count) == (original.config, original.payload_schema, 5)


@pytest.mark.parametrize(("datatype", "distance"), [("uint8", "Dot"), ("uint8", "Cosine"), ("uint8", "Euclid"), ("float16", "Cosine")])
def test_small_datatypes_have_the_values_of_qdrant(client, collection_name, tmp_path, datatype, distance):
    vectors = {"": {"size": 3, "distance": distance, "datatype": datatype}}
    points = [{"id": 1, "vector": {"": [300.0, 1.9, -4.0]}}, {"id": 2, "vector": {"": [3.5, 4.0, 0.9]}}]
    results = []
    with contextlib.closing(EdgeEngine(tmp_path / "shard", vectors)) as qdrant:
        for engine in (ClientEngine(client, collection_name, vectors), qdrant):
            engine.write({"upsert": {"points": points}})
            hits = engine.query({"query": {"nearest": [2.7, 260.0, -1.0]}, "with_vector": True})
            results.append([number for hit in hits for number in (hit["id"], hit["score"], *hit["vectors"][""])])
    assert results[0] == approx(results[1], abs=2e-3)


def test_other_spellings_are_stored_and_ignored_settings_have_warnings(server, collection_name):
    url = f"{server.url}/collections/{collection_name}"
    body = {
        "vectors": {"quantization": {**DOT, "quantization": SCALAR}, "plain": DOT},
        "optimizer_config": {"indexing_threshold_kb": 0, "prevent_unoptimized": True},
        "hnsw_config": {"inline_storage": True},
    }
    httpx.put(url, json=body, timeout=60).raise_for_status()
    info = httpx.get(url, timeout=60).json()["result"]
    assert info["config"]["params"]["vectors"]["quantization"]["quantization_config"] == SCALAR
    subjects = [warning["message"].split()[0] for warning in info["warnings"]]
    assert subjects == ["prevent_unoptimized", "indexing_threshold", "hnsw_config.inline_storage"]
    change = {"quantization": SCALAR, "optimizers_config": {"indexing_threshold": 20_000, "prevent_unoptimized": False}}
    httpx.patch(url, json=change, timeout=60).raise_for_status()
    info = httpx.get(url, timeout=60).json()["result"]
    assert info["config"]["quantization_config"] == SCALAR and "warnings" not in info
