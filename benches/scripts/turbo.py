"""Compares the recall of Qdrant's `turbo` quantizations and datatypes with that of the same settings in Flotilla.

  python turbo.py --data FOLDER --bin PROGRAM [--records 10000]

FOLDER contains `P.base.f16.npy` and `P.query.npy`. Both engines build their graphs. Prints the recall of 10 hits by cosine, with the
default search and with a wide one, which also re-ranks 4 candidates per hit. Requires qdrant-edge-py, grpcio, protobuf and numpy.
"""
import argparse
import pathlib
import tempfile
import time

import numpy
import qdrant_edge as edge

from instructions import DIMS, Server

HITS = 10
QUERIES = 500
WIDTHS = [None, 512]
RERANKING = {"rescore": True, "oversampling": 4.0}
# The datatype, and the bits of the quantization.
SETTINGS = [("turbo4", None), *[("float32", bits) for bits in ("bits1", "bits2", "bits4", "bits8")]]


def search_qdrant(datatype, bits, vectors, queries):
    parameters = edge.EdgeVectorParams(DIMS, edge.Distance.Cosine, datatype=getattr(edge.VectorStorageDatatype, datatype.title()))
    quantization = bits and edge.TurboQuantQuantizationConfig(bits=getattr(edge.TurboQuantBitSize, bits.title()))
    optimizers = edge.EdgeOptimizersConfig(indexing_threshold=1, default_segment_number=1)
    with tempfile.TemporaryDirectory() as folder:
        shard = edge.EdgeShard.create(folder, edge.EdgeConfig(parameters, quantization_config=quantization, optimizers=optimizers))
        shard.update(edge.UpdateOperation.upsert_points([edge.Point(n, vector) for n, vector in enumerate(vectors)]))
        shard.optimize()
        assert shard.info().indexed_vectors_count == len(vectors)
        for ef in WIDTHS:
            reranking = edge.QuantizationSearchParams(**RERANKING)
            options = {"limit": HITS, "params": ef and edge.SearchParams(hnsw_ef=ef, quantization=reranking)}
            yield [[hit.id for hit in shard.query(edge.QueryRequest(query=edge.Query.Nearest(q), **options))] for q in queries]
        shard.close()


def search_flotilla(program, datatype, bits, vectors, queries):
    with tempfile.TemporaryDirectory() as folder, Server([program], folder) as server:
        server.connect()
        parameters = {"size": DIMS, "distance": "Cosine", "datatype": datatype}
        server.rest("PUT", "", {"vectors": parameters, "shard_number": 1, "quantization_config": bits and {"turbo": {"bits": bits}}})
        server.rest("PUT", "/points", {"batch": {"ids": list(range(len(vectors))), "vectors": vectors}})
        while (state := server.rest("GET", ""))["indexed_vectors_count"] < len(vectors) or state["status"] != "green":
            time.sleep(1)
        for ef in WIDTHS:
            options = {"limit": HITS, "params": ef and {"hnsw_ef": ef, "quantization": RERANKING}}
            yield [[hit["id"] for hit in server.rest("POST", "/points/query", {"query": q, **options})["points"]] for q in queries]


def recalls(runs, truth):
    return [numpy.mean([len(set(found) & set(best)) / HITS for found, best in zip(run, truth)]) for run in runs]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=pathlib.Path, required=True)
    parser.add_argument("--bin", required=True)
    parser.add_argument("--records", type=int, default=10_000)
    args = parser.parse_args()
    vectors = numpy.load(args.data / "P.base.f16.npy")[: args.records].astype(numpy.float64)
    # Equal vectors would make the true hits ambiguous.
    vectors = vectors[numpy.sort(numpy.unique(vectors, axis=0, return_index=True)[1])]
    queries = numpy.load(args.data / "P.query.npy")[:QUERIES]
    truth = numpy.argsort(-queries @ vectors.T / numpy.linalg.norm(vectors, axis=1))[:, :HITS].tolist()
    print(f"{len(vectors)} vectors, {len(queries)} queries\nsetting  hnsw_ef  Qdrant  Flotilla  ratio")
    for datatype, bits in SETTINGS:
        task = datatype, bits, vectors.tolist(), queries.tolist()
        for ef, theirs, ours in zip(WIDTHS, recalls(search_qdrant(*task), truth), recalls(search_flotilla(args.bin, *task), truth)):
            print(f"{bits or datatype:8} {ef or 'default':>7}  {theirs:.4f}    {ours:.4f}  {ours / theirs:.3f}", flush=True)


if __name__ == "__main__":
    main()
