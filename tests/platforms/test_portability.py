"""Each platform reads the folders and backups of the others."""

import functools
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest
from programs import NATIVE, wait_until

# The smallest segment with a vector index.
SEALED_RECORDS = 1000
# The declaration of each vector, and its kind of index. Quantized graphs need 64 dimensions. The other
# numbers leave a remainder after the last full SIMD register.
VECTORS = {
    "scalar": ("67:cosine:fast/scalar", "graph"),
    "binary": ("67:dot:fast/binary", "clusters"),
    "product": ("64:euclidean:fast/product", "graph"),
    "none": ("9:manhattan:fast/none", "graph"),
    "lsh": ("19:cosine:lsh", "lsh"),
    "flat": ("5:dot:flat", None),
    "f16": ("19/f16:cosine:fast", "graph"),
    "i8": ("35/i8:dot:fast", "graph"),
    "bit": ("72/bit:hamming:fast", "graph"),
    "multi": ("5/multi:dot:fast", "graph"),
    "sparse": ("sparse", None),
}
FIELDS = ["text:text:english", "place:geo", "number:integer", "tag:keyword"]
FILTERS = ["within(place, 50, 10, 300000)", 'number < 0 and tag = "größe"']
WORDS = "disk uploads failed cluster größe 数据 rotating certificate large files".split()


def vector(name, random):
    if name == "sparse":
        return {"indices": sorted(random.sample(range(99), 3)), "values": [random.random() for _ in range(3)]}
    if name == "multi":
        return [vector("flat", random) for _ in range(2)]
    dims = int(VECTORS[name][0].replace("/", ":").split(":")[0])
    # Without clusters in the data, searches would scan instead of using the index.
    center = Random(random.randrange(20))
    values = [center.uniform(-1, 1) + random.uniform(-0.5, 0.5) for _ in range(dims)]
    if name == "bit":
        return [int(value > 0) for value in values]
    return [round(value * 80) if name == "i8" else round(value, 3) for value in values]


def record(key):
    random = Random(key)
    payload = {
        "text": " ".join(random.choices(WORDS, k=random.randint(2, 50))),
        "place": {"lat": random.uniform(40, 60), "lon": random.uniform(0, 20)},
        "number": random.randint(-(2**62), 2**62),
        "tag": random.choice(WORDS),
    }
    return {"key": key, "payload": payload, "vectors": {name: vector(name, random) for name in VECTORS}}


def has_indexes(server):
    status = server.status("items")
    kinds = {name: list(vector["indexes"]) for name, vector in status["vectors"].items()}
    return all(kinds[name] == [kind] for name, (_, kind) in VECTORS.items() if kind)


def search(server, **request):
    response = server.call("search/search", collection="items", explain=True, **request)
    if "ef" in request:
        assert response["plans"][0]["visited"], "the search has not used the index"
    hits = response["hits"]
    assert len(hits) == 10
    return {hit["record"]["key"]: hit["score"] for hit in hits}


class Results:
    """The records of a server, and its responses to each kind of read."""

    def __init__(self, server):
        self.records = {name: server.records(name) for name in ("items", "branch")}
        self.counts = [server.call("records/count", collection="items", filter=f)["count"] for f in FILTERS]
        self.exact = {"text": search(server, text={"query": "failing upload größe"})}
        self.approximate = {}
        for name, query in record("query")["vectors"].items():
            self.exact[name] = search(server, vector_name=name, vector=query, exact=True)
            if VECTORS[name][1]:
                self.approximate[name] = search(server, vector_name=name, vector=query, ef=16)

    def assert_equal(self, expected):
        for name, records in self.records.items():
            assert records.keys() == expected.records[name].keys()
            for key, content in records.items():
                assert content == expected.records[name][key], key
        assert all(self.counts) and self.counts == expected.counts
        for name, scores in self.exact.items():
            assert scores == pytest.approx(expected.exact[name], rel=1e-4), name
        for name, scores in self.approximate.items():
            # Rounding can change the path through an index, but not the score of a hit.
            common = scores.keys() & expected.approximate[name].keys()
            assert len(common) >= 8, name
            for key in common:
                assert scores[key] == pytest.approx(expected.approximate[name][key], rel=1e-4), name


@dataclass
class Sample:
    """The same data in the subfolders `killed`, `closed` and `backup`."""

    folder: Path
    results: Results


def copy(source, target):
    # Unlike shutil, this keeps the hard links of the branch.
    subprocess.run(["cp", "--archive", source, target], check=True)


def write_sample(platform, folder):
    with platform.up(folder / "killed", storage_seal_rows=SEALED_RECORDS) as server:
        vectors = [f"--vector={name}:{declaration}" for name, (declaration, _) in VECTORS.items()]
        server.run("collections", "create", "items", *vectors, *(f"--field={field}" for field in FIELDS))
        server.upsert("items", [record(key) for key in range(SEALED_RECORDS)])
        wait_until(lambda: has_indexes(server), "the indexes are built")
        server.run("branch", "items", "branch")
        # After the kill, the reader replays these writes from the log.
        server.upsert("items", [record(word) for word in WORDS])
        server.call("records/delete", collection="branch", keys=[1, 2, 3])
        results = Results(server)
    copy(folder / "killed", folder / "closed")
    with platform.up(folder / "closed") as server:
        server.run("backup", "create", "--into", folder / "backup")
        server.stop()
    return Sample(folder, results)


@pytest.fixture(scope="module")
def sample_of():
    with tempfile.TemporaryDirectory(prefix="flotilla-platforms-") as name:
        yield functools.cache(lambda platform: write_sample(platform, Path(tempfile.mkdtemp(dir=name))))


def read_sample(platform, sample, source, data):
    if source != "backup":
        copy(sample.folder / source, data)
    with platform.up(data) as server:
        if source == "backup":
            server.run("restore", "--from", sample.folder / source)
        assert has_indexes(server)
        Results(server).assert_equal(sample.results)
        new = record("new")
        server.upsert("items", [new])
        assert "new" in search(server, vector_name="scalar", vector=new["vectors"]["scalar"])
        server.verify("items")
        server.stop()


@pytest.mark.parametrize("source", ["closed", "killed", "backup"])
def test_data_is_portable(writer, reader, source, sample_of, data):
    read_sample(reader, sample_of(writer), source, data)


def test_other_cpus_and_page_sizes_read_a_folder(variant, sample_of, data):
    read_sample(variant, sample_of(NATIVE), "killed", data)
