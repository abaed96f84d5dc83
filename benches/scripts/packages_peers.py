"""LanceDB and Chroma for packages.py. Both use a graph with 16 neighbours and 200 candidates during its build.

Each class builds its index in a folder once, and reuses it in later runs. `searcher(ef)` returns a function that searches the ten
nearest records of a vector with their payloads, and returns their keys.
"""
import shutil

import chromadb
import lancedb
import numpy
import pyarrow
from chromadb.api.client import SharedSystemClient


def build_once(folder, build):
    marker = folder / "complete"
    if not marker.exists():
        shutil.rmtree(folder, ignore_errors=True)
        build()
        marker.touch()


class LanceDB:
    """One graph over 8-bit codes. The result stays an Arrow table, which is the fastest output of LanceDB."""

    name = f"LanceDB {lancedb.__version__}"

    def __init__(self, folder, vectors, payloads):
        def build():
            column = pyarrow.FixedSizeListArray.from_arrays(vectors.ravel(), vectors.shape[1])
            data = payloads.append_column("key", [numpy.arange(len(vectors))]).append_column("vector", column)
            table = lancedb.connect(folder).create_table("packages", data)
            table.create_index(metric="cosine", index_type="IVF_HNSW_SQ", num_partitions=1, m=16, ef_construction=200)

        build_once(folder, build)
        self.table = lancedb.connect(folder).open_table("packages")
        self.columns = ["key", "_distance", *payloads.column_names]

    def searcher(self, ef):
        def search(vector):
            query = self.table.search(vector).distance_type("cosine").nprobes(1).ef(ef).limit(10)
            return query.select(self.columns).to_arrow()["key"].to_pylist()

        return search


class Chroma:
    name = f"Chroma {chromadb.__version__}"

    def __init__(self, folder, vectors, payloads):
        def build():
            graph = {"space": "cosine", "max_neighbors": 16, "ef_construction": 200}
            collection = self.client().create_collection("packages", embedding_function=None, configuration={"hnsw": graph})
            for first in range(0, len(vectors), 5_000):
                rows = payloads.slice(first, 5_000).to_pylist()
                metadatas = [{name: value for name, value in row.items() if value is not None} for row in rows]
                keys = [str(first + n) for n in range(len(rows))]
                collection.add(keys, embeddings=vectors[first:first + len(rows)], metadatas=metadatas)

        self.folder = folder
        build_once(folder, build)

    def client(self):
        return chromadb.PersistentClient(self.folder, settings=chromadb.Settings(anonymized_telemetry=False))

    def searcher(self, ef):
        """Invalidates the earlier functions: Chroma applies `ef_search` only when it loads the index."""
        self.client().get_collection("packages", embedding_function=None).modify(configuration={"hnsw": {"ef_search": ef}})
        SharedSystemClient.clear_system_cache()
        collection = self.client().get_collection("packages", embedding_function=None)

        def search(vector):
            result = collection.query(query_embeddings=vector[None], n_results=10, include=["metadatas", "distances"])
            return [int(key) for key in result["ids"][0]]

        return search
