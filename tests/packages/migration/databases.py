"""The same operations on each source, for a collection `items` with rows of `id`, `v` and `color`."""

import os

DISTANCES = ["euclidean", "cosine", "dot"]


class Qdrant:
    metrics = ["Euclid", "Cosine", "Dot"]

    def __init__(self):
        from qdrant_client import QdrantClient, models

        self.client = QdrantClient(path="qdrant")
        self.models = models

    def fill(self, rows, metric):
        self.client.create_collection("items", self.models.VectorParams(size=8, distance=metric))
        for row in rows:
            point = self.models.PointStruct(id=row["id"], vector=row["v"], payload={"color": row["color"]})
            self.client.upsert("items", [point])

    def delete(self, key):
        self.client.delete("items", [key])

    def search(self, vector):
        return {hit.id: hit.score for hit in self.client.query_points("items", vector, limit=5).points}

    def count_not_red(self):
        condition = self.models.Filter(must_not=[{"key": "color", "match": {"value": "red"}}])
        return self.client.count("items", condition).count


class Milvus:
    metrics = ["L2", "COSINE", "IP"]

    def __init__(self):
        from pymilvus import MilvusClient

        self.client = MilvusClient(os.path.abspath("milvus.db"))
        if self.client.has_collection("items"):
            self.client.load_collection("items")

    def fill(self, rows, metric):
        self.client.create_collection("items", 8, vector_field_name="v", metric_type=metric)
        self.client.insert("items", [{name: row[name] for name in row if row[name] is not None} for row in rows])
        self.client.flush("items")

    def delete(self, key):
        self.client.delete("items", [key])

    def search(self, vector):
        return {hit["id"]: hit["distance"] for hit in self.client.search("items", [vector], limit=5)[0]}

    def count_not_red(self):
        return len(self.client.query("items", 'color != "red"'))


class Chroma:
    metrics = ["l2", "cosine", "ip"]

    def __init__(self):
        import chromadb

        self.client = chromadb.PersistentClient(os.path.abspath("chroma"))

    def fill(self, rows, metric):
        self.items = self.client.create_collection("items", metadata={"hnsw:space": metric})
        metadatas = [row["color"] and {"color": row["color"]} for row in rows]
        self.items.add([str(row["id"]) for row in rows], [row["v"] for row in rows], metadatas)

    def delete(self, key):
        self.items.delete([str(key)])

    def search(self, vector):
        hits = self.items.query([vector], n_results=5)
        return dict(zip(map(int, hits["ids"][0]), hits["distances"][0], strict=True))

    def count_not_red(self):
        return len(self.items.get(where={"color": {"$ne": "red"}})["ids"])


class Pgvector:
    metrics = [("l2", "<->"), ("cosine", "<=>"), ("ip", "<#>")]

    def __init__(self):
        import psycopg

        self.client = psycopg.connect(autocommit=True)

    def fill(self, rows, metric):
        name, self.operator = metric
        self.client.execute(f"""
            drop table if exists items;
            create table items (id int primary key, v vector(8), color text);
            create index on items using hnsw (v vector_{name}_ops)""")
        self.client.cursor().executemany("insert into items values (%(id)s, %(v)s, %(color)s)", rows)

    def delete(self, key):
        self.client.execute("delete from items where id = %s", [key])

    def search(self, vector):
        query = f"select id, v {self.operator} %s::vector from items order by 2 limit 5"
        return dict(self.client.execute(query, [vector]).fetchall())

    def count_not_red(self):
        return self.client.execute("select from items where color <> 'red'").rowcount


class LanceDB:
    metrics = ["l2", "cosine", "dot"]

    def __init__(self):
        import lancedb

        self.client = lancedb.connect(os.path.abspath("lance"))

    def fill(self, rows, metric):
        import pyarrow
        from lancedb.index import IvfFlat

        schema = pyarrow.schema({"id": "int64", "v": pyarrow.list_(pyarrow.float32(), 8), "color": "string"})
        self.items = self.client.create_table("items", rows, schema=schema)
        self.items.create_index("v", config=IvfFlat(distance_type=metric, num_partitions=1))

    def delete(self, key):
        self.items.delete(f"id = {key}")

    def search(self, vector):
        return {hit["id"]: hit["_distance"] for hit in self.items.search(vector).limit(5).to_list()}

    def count_not_red(self):
        return self.items.count_rows("color != 'red'")


DATABASES = {"Qdrant": Qdrant, "Milvus": Milvus, "Chroma": Chroma, "pgvector": Pgvector, "LanceDB": LanceDB}
