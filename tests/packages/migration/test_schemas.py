"""The types, indexes and keys that are specific to each source."""

import datetime
import uuid

import numpy
import psycopg
import pyarrow
import pytest
from lancedb.index import FTS, BTree, LabelList
from pymilvus import DataType, Function, FunctionType
from pymilvus.client.field_data_extractors import decode_cell
from pymilvus.client.prepare import Prepare
from qdrant_client import QdrantClient, models

import flotilla_db
import values
from databases import Chroma, LanceDB, Milvus, Qdrant
from flotilla_db import InvalidArgumentError, MismatchError, SparseVector, migrate
from flotilla_db._migration.milvus import decode_vector
from servers import single_server

UUID = str(uuid.UUID(int=2**100))


def shapes(report):
    vectors = report.collection.info().spec.vectors
    return {name: f"{each.kind} {each.dims} {each.datatype} {each.distance}" for name, each in vectors.items()}


def stored(report, key):
    (record,) = report.collection.get([key], with_vectors=True)
    return record.payload, {name: numpy.asarray(vector).tolist() for name, vector in record.vectors.items()}


def assert_notes(report, *parts):
    assert [part for part in parts if part not in "\n".join(report.notes)] == [], report.notes


@pytest.fixture(scope="module")
def server():
    with single_server() as started:
        yield started


def test_qdrant_vectors_keep_their_names_in_the_qdrant_api(db, server):
    client = Qdrant().client
    dense = {
        "": models.VectorParams(size=2, distance="Manhattan"),
        "default": models.VectorParams(size=2, distance="Dot", datatype="uint8"),
        "größe": models.VectorParams(size=2, distance="Euclid", datatype="float16"),
        "size": models.VectorParams(size=1, distance="Euclid", multivector_config={"comparator": "max_sim"}),
    }
    sparse = {"words": models.SparseVectorParams(modifier="idf")}
    client.create_collection("my notes", dense, sparse, metadata={"model": "m"})
    words = models.SparseVector(indices=[2, 2**32 - 1], values=[1, 2])
    vectors = {"": [1, 2], "default": [0, 255], "größe": [0.5, 3], "size": [[1], [2]], "words": words}
    payload = {"a": [{"b": None}, 1.0, -0.0, 2**63 - 1], "": {}}
    keys = [0, 2**64 - 1, UUID]
    client.upsert("my notes", [models.PointStruct(id=key, vector=vectors, payload=payload) for key in keys])
    client.upsert("my notes", [models.PointStruct(id=5, vector={})])

    report = migrate(client, "my notes", flotilla_db.connect(server.url), batch_size=1)
    assert shapes(report) == {
        "default": "dense 2 f32 manhattan",
        "q--default": "dense 2 f16 dot",
        "q--gr.C3.B6.C3.9Fe": "dense 2 f16 euclidean",
        "size": "multi 1 f32 euclidean",
        "words": "sparse 0 f32 dot",
    }
    assert report.records == 4 and report.collection.info().spec.vectors["words"].idf
    assert_notes(report, "instead of uint8", "summed distances", "metadata ['model']", "'größe' has the name")
    copies = QdrantClient(server.url).retrieve("my notes", keys, with_vectors=True)
    assert [(point.payload, point.vector) for point in copies] == [(payload, vectors)] * 3


@pytest.mark.parametrize("prefer_grpc", [False, True])
def test_qdrant_payload_indexes_become_fields(db, server, prefer_grpc):
    # The local mode ignores payload indexes.
    client = QdrantClient(server.url, grpc_port=server.port, prefer_grpc=prefer_grpc)
    name = f"indexes-{prefer_grpc}"
    client.create_collection(name, models.VectorParams(size=2, distance="Cosine"))
    kinds = ["keyword", "integer", "float", "bool", "geo", "datetime", "uuid"]
    for kind in kinds:
        client.create_payload_index(name, f"a[].{kind}", kind)
    text = models.TextIndexParams(type="text", stemmer={"type": "snowball", "language": "german"})
    client.create_payload_index(name, "body", text)
    payload = {"a": [{"integer": "mixed"}], "body": "Häuser"}
    client.upsert(name, [models.PointStruct(id=key, vector=[3, 7], payload=payload) for key in (0, 1, UUID)])

    copy = migrate(client, name, db, batch_size=1).collection
    assert copy.info().spec.fields == {f"a.{kind}": kind for kind in kinds} | {"body": "text"}
    assert len(copy.search(text="Haus")) == 3


def test_milvus_fields_functions_and_text_keys(db):
    client = Milvus().client
    schema = client.create_schema(enable_dynamic_field=True)
    schema.add_field("path", DataType.VARCHAR, is_primary=True, max_length=50)
    schema.add_field("v", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_field("bm25", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_field("body", DataType.VARCHAR, max_length=50, enable_analyzer=True)
    schema.add_field("tags", DataType.ARRAY, element_type=DataType.VARCHAR, max_capacity=4, max_length=9)
    schema.add_field("price", DataType.FLOAT)
    schema.add_field("stock", DataType.INT32, nullable=True)
    schema.add_field("meta", DataType.JSON)
    schema.add_function(Function("rank", FunctionType.BM25, ["body"], ["bm25"]))
    indexes = client.prepare_index_params()
    indexes.add_index("v", "FLAT", metric_type="L2")
    indexes.add_index("bm25", "SPARSE_INVERTED_INDEX", metric_type="BM25")
    indexes.add_index("price", "INVERTED")
    client.create_collection("items", schema=schema, index_params=indexes)
    client.create_partition("items", "old")
    payload = {"body": "disk full", "tags": ["a"], "price": 0.1, "stock": None, "meta": {"a": [1]}, "more": True}
    keys = ["dir\\new", 'a "b"', "größe", "line\nbreak", "z"]
    rows = [{"path": key, "v": [1, 2], "words": {9: 0.5, 2: 1.0}, **payload} for key in keys]
    client.insert("items", rows[:2])
    client.insert("items", rows[2:], partition_name="old")

    report = migrate(client, "items", db, batch_size=1)
    assert shapes(report) == {"v": "dense 2 f32 euclidean", "words": "sparse 0 f32 dot"}
    assert report.collection.info().spec.fields == {"body": "text", "price": "float"}
    for key in keys:
        assert stored(report, key) == ({"path": key, **payload}, {"v": [1, 2], "words": SparseVector([2, 9], [1, 0.5])})
    assert_notes(report, "BM25 vector 'bm25'", "partition names")


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        ("FLOAT16_VECTOR", numpy.array([0.5, -3], "f2"), [0.5, -3]),
        ("BFLOAT16_VECTOR", b"\x00\x3f\x40\xc0", [0.5, -3]),
        ("INT8_VECTOR", numpy.array([-128, 127], "i1"), [-128, 127]),
        ("BINARY_VECTOR", b"\xc1", [1, 1, 0, 0, 0, 0, 0, 1]),
    ],
)
def test_milvus_packed_vectors_are_decoded(kind, value, expected):
    # Milvus Lite lacks these types. Inserts and results use the same message for a column.
    field = {"name": "v", "type": DataType[kind], "params": {"dim": len(expected)}}
    (column,) = Prepare.row_insert_param("items", [{"v": value}], "", [field]).fields_data
    assert decode_vector(kind, decode_cell(column, 0, wrap_byte_vectors=True)).tolist() == expected


def test_chroma_documents_and_metadata(db):
    client = Chroma().client
    items = client.create_collection("items", metadata={"model": "m"})
    assert_notes(migrate(client, "items", db, name="empty"), "neither dimensions nor values")
    metadata = {"document": "a.pdf", "n": 2**60 + 1, "tags": ["a", "b"], "ok": True}
    items.add(["a", "b"], [[1, 2], [0, 0]], [metadata, {"n": 0.5}], documents=["a disk", "key"], uris=["u", "w"])

    report = migrate(client, "items", db)
    assert stored(report, "a") == (metadata | {"#document": "a disk", "uri": "u"}, {"default": [1, 2]})
    fields = {"#document": "text", "document": "keyword", "n": "float", "tags": "keyword", "ok": "bool"}
    assert report.collection.info().spec.fields == fields
    assert report.collection.count('`#document` ~ "*dis*"') == 1
    assert_notes(report, "the document is the field '#document'", "metadata ['model']")


def test_chroma_indexes_beyond_the_limit_are_notes(db):
    client = Chroma().client
    client.create_collection("items").add(["a"], [[1, 2]], [{f"f{n:03}": n for n in range(256)} | {"No.": 1}])
    assert_notes(migrate(client, "items", db), "index of the field 'f255'", "index of the field 'No.'")


@pytest.fixture
def connection(postgres):
    with postgres.database() as url, psycopg.connect(url, row_factory=psycopg.rows.dict_row, autocommit=True) as opened:
        yield opened


def test_pgvector_types_and_indexes(db, connection):
    connection.execute("""
        set extra_float_digits = 0;
        create schema shop;
        create table shop."Items {%}" (
            "the id" text primary key, v vector, h halfvec(2), b bit(3), s sparsevec(9), m vector(2)[],
            t text, tags text[], meta jsonb, at timestamptz, x float8[], third numeric, raw bytea);
        create index on shop."Items {%}" using hnsw (h halfvec_l1_ops);
        create index on shop."Items {%}" using hnsw (s sparsevec_ip_ops);
        create index on shop."Items {%}" using gin (to_tsvector('english', t), tags, meta);
        create index on shop."Items {%}" (lower(t));
        insert into shop."Items {%}" values ('it''s 5%', '[1,2]', '[0.1,3]', '110', '{1:0.5,9:2}/9',
            array['[1,2]', '[3,4]']::vector[], 'disks', '{a,b}', '{"a": [1, null]}', '2025-01-31 09:00+01',
            '{0.30000000000000004,1e300}', round(1 / 3.0, 15), 'a');
        insert into shop."Items {%}" values ('nulls')""")

    distances = {"v": "dot", "m": "dot"}
    report = migrate(connection, 'shop."Items {%}"', db, name="items", distances=distances, batch_size=1)
    assert shapes(report) == {
        "v": "dense 2 f32 dot",
        "h": "dense 2 f16 manhattan",
        "b": "dense 3 bit hamming",
        "s": "sparse 0 f32 dot",
        "m": "multi 2 f32 dot",
    }
    payload, vectors = stored(report, "it's 5%")
    assert payload == {
        "the id": "it's 5%",
        "t": "disks",
        "tags": ["a", "b"],
        "meta": {"a": [1, None]},
        "at": "2025-01-31T08:00:00Z",
        "x": [0.1 + 0.2, 1e300],
        "third": round(1 / 3, 15),
        "raw": "\\x61",
    }
    sparse = SparseVector([0, 8], [0.5, 2])
    assert vectors == {"v": [1, 2], "h": [0.0999755859375, 3], "b": [1, 1, 0], "s": sparse, "m": [[1, 2], [3, 4]]}
    assert stored(report, "nulls") == (dict.fromkeys(payload) | {"the id": "nulls"}, {})
    spec = report.collection.info().spec
    assert spec.fields == {"the id": "keyword", "t": "text", "tags": "keyword", "at": "datetime"}
    assert spec.languages == {"t": "english"}
    assert_notes(report, "lower(t)", "index on meta", "type bytea", "start at 0")
    assert connection.execute("show extra_float_digits").fetchone() == {"extra_float_digits": "0"}


@pytest.mark.parametrize(
    ("statements", "error", "message"),
    [
        ("alter table t add v vector(2)", InvalidArgumentError, "'v' has no index with a distance"),
        (
            "alter table t add v bit(8); create index on t using hnsw (v bit_jaccard_ops)",
            InvalidArgumentError,
            "'v' has jaccard",
        ),
        (
            "alter table t add v vector(2); create index on t using hnsw (v vector_l2_ops);"
            "create index on t using hnsw (v vector_ip_ops)",
            InvalidArgumentError,
            "'v' has l2 and ip",
        ),
        ("alter table t add x json default '1e999'", InvalidArgumentError, "record 1: x: the number 1e999 would be rounded"),
        ("commit; begin; insert into t values (2)", InvalidArgumentError, "has uncommitted changes"),
        ("alter table t rename id to n", InvalidArgumentError, "key: must be a column"),
        ("insert into t values (1)", MismatchError, "counts 2 records but returns 1"),
        ("insert into t values (null)", MismatchError, "counts 2 records but returns 1"),
        (
            "alter table t enable row level security; set role pg_read_all_data",
            InvalidArgumentError,
            "row-level security",
        ),
    ],
)
def test_pgvector_table_without_an_equal_copy_is_an_error(db, connection, statements, error, message):
    connection.execute(f"create table t as select 1 id; {statements}")
    with pytest.raises(error, match=message):
        migrate(connection, "t", db, key="id", batch_size=1)


def test_pgvector_view_with_cosine_vectors_of_both_widths(db, connection):
    connection.execute("""
        create view waves as select md5(n::text)::uuid id, v::vector, v::halfvec h
        from generate_series(1, 200) n, lateral (select array[sin(n), n * cos(n), 1e-6 * n] v) vectors""")
    distances = {"v": "cosine", "h": "cosine"}
    assert migrate(connection, "waves", db, key="id", distances=distances, batch_size=64).records == 200


def test_pgvector_needs_only_select_and_reads_one_snapshot(db, connection):
    connection.execute("create table t (a int, b text, primary key (a, b)); insert into t values (1, 'x:y'), (2, '')")
    connection.execute("set role pg_read_all_data")

    def delete_rows(record):
        connection.execute("reset role; delete from t")
        return record

    report = migrate(connection, "t", db, batch_size=1, transform=delete_rows)
    assert [record.key for record in report.collection.scan()] == ["1:x\\:y", "2:"]
    assert not connection.execute("select from pg_publication union select from pg_replication_slots").rowcount


def test_pgvector_indexes_in_other_spellings(db, connection):
    connection.execute("""
        create table t (id int primary key, a vector(3), "B b" vector, c vector(3), d vector(3), e real[], f vector(3),
            title varchar(9), text text, body text, meta jsonb,
            words tsvector generated always as (setweight(to_tsvector('german', coalesce(body, '')), 'A')) stored);
        create index on t using hnsw ((a::halfvec(3)) halfvec_cosine_ops);
        create index on t using hnsw ((binary_quantize(a)::bit(3)) bit_hamming_ops);
        create index on t using hnsw (cast("B b" as vector(2)) vector_ip_ops) where id > 0;
        create index on t using hnsw ((subvector(c, 1, 2)::vector(2)) vector_l1_ops);
        create index on t using hnsw ((l2_normalize(d)::vector(3)) vector_ip_ops);
        create index on t using hnsw ((e::vector(4)) vector_l2_ops);
        create index on t using ivfflat (f);
        create index on t using gin (to_tsvector('english', coalesce(title, 'body') || ' ' || text), words);
        create index on t ((meta ->> 'color'), ((meta -> 'box' ->> 'size')::int))""")
    report = migrate(connection, "t", db)
    assert shapes(report) == {
        "a": "dense 3 f32 cosine",
        "q--B.20b": "dense 2 f32 dot",
        "c": "dense 3 f32 manhattan",
        "d": "dense 3 f32 cosine",
        "e": "dense 4 f32 euclidean",
        "f": "dense 3 f32 euclidean",
    }
    spec = report.collection.info().spec
    assert spec.languages == {"title": "english", "text": "english", "body": "german"}
    others = {"id": "integer", "meta.color": "keyword", "meta.box.size": "integer"}
    assert spec.fields == dict.fromkeys(spec.languages, "text") | others


def test_lancedb_stores_the_table_of_values(db):
    client = LanceDB().client
    # Lance has no maps in its default file format.
    client.create_table("items", values.arrow_table("a").drop_columns("map"))
    payload, _ = stored(migrate(client, "items", db, key="key"), "a")
    assert values.exact({**payload, "map": values.STORED["map"]}) == values.exact({**values.STORED, "key": "a"})


def test_lancedb_types_and_indexes(db):
    client = LanceDB().client
    columns = {
        "name": ["a"],
        "h": pyarrow.FixedSizeListArray.from_arrays(numpy.array([0.5, 3], "f2"), 2),
        "b": pyarrow.array([[0xC1]], pyarrow.list_(pyarrow.uint8(), 1)),
        "m": pyarrow.array([[[1, 0], [0, 1]]], pyarrow.list_(pyarrow.list_(pyarrow.float64(), 2))),
        "price": pyarrow.array([0.1], pyarrow.float32()),
        "at": [datetime.datetime(2025, 1, 31)],
        "tags": [["x"]],
        "body": ["résumés"],
        "image": [b"\xff"],
    }
    table = client.create_table("items", pyarrow.table(columns))
    for name, config in [("price", BTree()), ("tags", LabelList()), ("body", FTS())]:
        table.create_index(name, config=config)
    options = {"key": "name", "distances": {"h": "dot", "m": "cosine"}}
    with pytest.raises(InvalidArgumentError, match="record 'a': payload.image"):
        migrate(client, "items", db, **options)

    report = migrate(client, "items", db, exclude=["image"], **options)
    assert shapes(report) == {"h": "dense 2 f16 dot", "b": "dense 8 bit hamming", "m": "multi 2 f32 cosine"}
    assert stored(report, "a") == (
        {"name": "a", "price": 0.1, "at": "2025-01-31T00:00:00Z", "tags": ["x"], "body": "résumés"},
        {"h": [0.5, 3], "b": [1, 1, 0, 0, 0, 0, 0, 1], "m": [[1, 0], [0, 1]]},
    )
    fields = {"price": "float", "at": "datetime", "tags": "keyword", "body": "text_ignore_accents"}
    assert report.collection.info().spec.fields == fields
    assert_notes(report, "from 64 to 32 bits", "text:english/ignore_accents")
