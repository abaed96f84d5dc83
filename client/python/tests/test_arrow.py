"""Tables as Arrow: the order and the end of a stream, exact values, types of vectors, and patches."""

import asyncio
import json
import random
import socket
import sys
import threading

import numpy
import pandas
import polars
import pyarrow
import pytest

import flotilla_db
from flotilla_db import F, FlotillaError, InvalidArgumentError, NotFoundError, Record, VectorParams
from flotilla_db._input import Input

MATRIX = numpy.arange(1, 13, dtype="f4").reshape(3, 4)
SCALARS = [None, True, 0, -7, 2**53 + 1, 2**64 - 1, 0.5, 3.0, "", "7", "null"]


def contents(collection):
    """As JSON, 1, 1.0 and true differ."""
    return [(record.key, json.dumps(record.payload, sort_keys=True)) for record in collection.scan()]


def random_value(generator, leaves, depth):
    match generator.randrange(3) if depth else 0:
        case 0:
            return generator.choice(leaves)
        case 1:
            return [random_value(generator, leaves, depth - 1) for _ in range(generator.randrange(3))]
    names = generator.sample("abc", generator.randrange(3))
    return {name: random_value(generator, leaves, depth - 1) for name in names}


@pytest.mark.filterwarnings("ignore:the column .* has values of several types")
@pytest.mark.parametrize("conversion", ["to_pandas", "to_polars", "to_arrow"])
def test_random_payloads_survive_a_round_trip(create, conversion):
    generator = random.Random(1)
    payloads = [{} for _ in range(4)]
    for field in range(150):
        leaves = generator.sample(SCALARS, generator.randint(1, 2))
        for payload in generator.sample(payloads, generator.randint(1, 3)):
            payload[f"f{field}"] = random_value(generator, leaves, field % 3)
    source = create()
    source.upsert([Record(key, payload) for key, payload in enumerate(payloads)])
    for result in (source.scan(), source.get(range(4))):
        copy = create()
        copy.upsert(getattr(result, conversion)())
        assert contents(copy) == contents(source)


@pytest.mark.parametrize("texts", [[], ["a", "007", "-1", str(2**64), "é", *(f"k{n}" for n in range(40))]])
def test_several_partitions_keep_the_order_of_a_scan(create, texts):
    items = create(partitions=3)
    keys = [*range(0, 3000, 7), 2**64 - 1, *texts]
    items.upsert({"key": keys, "n": range(len(keys))})
    for options in [{}, {"descending": True}, {"order_by": "n"}, {"limit": 5}, {"limit": 0}]:
        scan = items.scan(**options)
        expected = [record.payload["n"] for record in scan]
        assert scan.to_arrow()["n"].to_pylist() == pyarrow.table(scan)["n"].to_pylist() == expected


def test_vectors_are_not_copied(create):
    items = create(dims=4, distance="dot")
    items.upsert(keys=range(3), vectors=MATRIX)
    (batch,) = items.scan(with_vectors=True).to_batches()
    assert numpy.array_equal(batch["vector"].flatten().to_numpy(zero_copy_only=True), MATRIX.ravel())
    before = pyarrow.total_allocated_bytes()
    matrix = items.scan(with_vectors=True).to_numpy()
    assert pyarrow.total_allocated_bytes() > before, "the matrix keeps the received buffer"
    matrix *= 2
    assert numpy.array_equal(matrix, 2 * MATRIX)


def test_frames_without_pyarrow(items, monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    items.upsert(pandas.DataFrame({"key": [1, 2], "n": [3, 4]}), vectors=MATRIX[:2, :2])
    assert numpy.array_equal(items.scan(with_vectors=True).to_numpy(), MATRIX[:2, :2])


def test_bfloat16_and_tensors_are_vectors(create):
    items = create(vectors={"dense": VectorParams(4, "dot"), "multi": VectorParams(2, "dot", "multi")})
    upper_halves = pyarrow.array(MATRIX.ravel().view("u2")[1::2]).view(pyarrow.binary(2))
    tensors = pyarrow.FixedShapeTensorArray.from_numpy_ndarray(MATRIX.reshape(3, 2, 2))
    dense = pyarrow.FixedSizeListArray.from_arrays(upper_halves, 4)
    items.upsert(pyarrow.table({"key": [1, 2, 3], "dense": dense, "multi": tensors}))
    frame = items.scan(with_vectors=True).to_pandas()
    assert numpy.array_equal(numpy.stack(frame["dense"]), MATRIX)
    assert numpy.array_equal(numpy.stack(frame["multi"]), MATRIX.reshape(3, 2, 2))


def test_slices_do_not_send_the_values_of_other_rows():
    texts = pyarrow.array([f"a text with the number {n}" for n in range(5000)])
    views = texts.cast(pyarrow.string_view())
    positions = numpy.arange(5001, dtype="i4")
    columns = {
        "key": views,
        "struct": pyarrow.StructArray.from_arrays([texts.dictionary_encode()], ["a"]),
        "list": pyarrow.ListViewArray.from_arrays(positions[:-1] * 7 % 5000, [1] * 5000, views),
        "map": pyarrow.MapArray.from_arrays(positions, texts, views),
    }
    table = pyarrow.table(columns)
    batches = list(Input(table, "key", None, None, {}).batches())
    sent = pyarrow.concat_tables(pyarrow.ipc.open_stream(batch.encoded).read_all() for batch in batches)
    assert sent.to_pylist() == table.to_pylist()
    assert sum(len(batch.encoded) for batch in batches) < 7 * texts.nbytes


@pytest.mark.parametrize("form", [pyarrow.table, polars.DataFrame, pandas.DataFrame, dict])
def test_table_patches_only_its_columns(items, form):
    items.upsert({"key": [1, 2], "n": [1, 2], "old": "x", "vector": MATRIX[:2, :2]})
    items.alter(add_vectors={"image": VectorParams(4, "dot")})
    changes = form({"id": [1, 2, 3], "a.b": [5, 6, 7], "old": ["y", None, None], "v": MATRIX.tolist()})
    result = items.patch(changes, key="id", vectors={"image": "v"})
    assert (result.written, [conflict.row for conflict in result.conflicts]) == (2, [2])
    assert items.patch(form({"key": [1, 2], "n": [8, 9]}), condition=F.n == 2).written == 1
    records = items.scan(with_vectors=True).to_list()
    assert [each.payload for each in records] == [
        {"n": 1, "old": "y", "a": {"b": 5}},
        {"n": 9, "a": {"b": 6}},
    ]
    assert numpy.array_equal(records.to_numpy("image"), MATRIX[:2])
    assert numpy.array_equal(records.to_numpy("default"), MATRIX[:2, :2])
    with pytest.raises(InvalidArgumentError, match="payload.a: was read only in part"):
        items.patch(items.scan(fields=["a.b"]).to_arrow())


@pytest.mark.parametrize("form", [pyarrow.table, dict])
def test_column_of_versions(create, form):
    items = create()
    items.upsert({"key": [1]})
    table = form({"key": [1], "$version": [items.get([1])[0].version], "n": [1]})
    assert [items.upsert(table, mode="if_version").written for _ in range(2)] == [1, 0]
    assert items.patch(table).conflict_count == 1


def test_long_condition_and_filter(create):
    items = create()
    table = pyarrow.table({"key": range(1500), "n": range(1500)})
    selection = F.n.is_in(range(2000))
    assert items.upsert(table, condition=selection).written == 1500
    assert items.replace(selection, table[:1200]).removed == 300


def test_asyncio_reuses_its_connection(db, items):
    async def copy():
        async with flotilla_db.connect_async(db.url, api_key=db.api_key) as client:
            collection = client[items.name]
            await collection.upsert(
                pyarrow.table({"key": range(3000), "text": ["x" * 100] * 3000}), vectors={}
            )
            with pytest.raises(NotFoundError):
                await client["missing"].scan().to_arrow()
            (host,) = collection._caller.transport.hosts
            idle = set(host.idle)
            assert sum([len(batch) async for batch in collection.scan().to_batches()]) == 3000
            assert set(host.idle) == idle != set()

    asyncio.run(copy())


def test_broken_stream_is_an_error():
    batch = pyarrow.record_batch({"key": [1, 2]})
    start = batch.schema.serialize().to_pybytes() + batch.serialize().to_pybytes()
    error = b'\xff\xff\xff\xff\0\0\1\0{"error": {"code": "aborted", "message": "the state is lost"}}\n'
    responses = [
        (b"", 0, "incomplete"),
        (start, 0, "incomplete"),
        (start[:-4], 0, "incomplete"),
        (start, 8, "closed the connection"),
        (start + error, 0, "the state is lost"),
    ]

    def serve():
        for body, missing, _ in responses:
            with listener.accept()[0] as connection:
                connection.recv(65536)
                head = b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n" % (len(body) + missing)
                connection.sendall(head + body)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        with flotilla_db.connect(f"127.0.0.1:{listener.getsockname()[1]}") as client:
            for _, _, message in responses:
                with pytest.raises(FlotillaError, match=message):
                    client["items"].scan().to_arrow()
