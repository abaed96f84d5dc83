"""Tests a server with its segments in S3, behind a proxy that injects faults. The cache is smaller than any file.

All tests use moto. Those with the mark `every_store` also use MinIO and SeaweedFS; with `--long`, all do.
"""

import contextlib
import os
import re
import shutil
import subprocess
import time
import urllib.request
import uuid

import flotilla_db
import numpy as np
import pytest
from conftest import BINARY, running_server
from s3_proxy import Proxy, change_body, error, flip_bit, matching
from s3_servers import SERVERS
from suite import free_port

ROWS, DIMS = 3_000, 64
FOLDER = "prod"
TIMEOUT_S = 90
OLD_KEY, NEW_KEY = "5e" * 32, "a7" * 32
RANDOM = np.random.default_rng(1)
VECTORS = RANDOM.standard_normal((ROWS, DIMS), dtype=np.float32)
TEXTS = [" ".join(f"w{word}" for word in RANDOM.integers(0, 300, 80)) for _ in range(ROWS)]


@pytest.fixture(scope="module", params=SERVERS)
def s3_server(request, tmp_path_factory):
    with SERVERS[request.param](tmp_path_factory.mktemp(request.param)) as server:
        yield server


@pytest.fixture
def store(s3_server, tmp_path):
    with Proxy(s3_server.port) as proxy:
        yield Store(s3_server, proxy, tmp_path)


class Store:
    """A bucket, and the servers that use it."""

    def __init__(self, s3_server, proxy, folder):
        self.bucket = s3_server.connect().create_bucket(Bucket=f"test-{uuid.uuid4().hex}")
        self.proxy, self.folder = proxy, folder
        self.environment = s3_server.credentials | {
            "AWS_ENDPOINT_URL": proxy.url,
            "AWS_ALLOW_HTTP": "true",
            "FLOTILLA_STORAGE_OBJECTS": f"s3://{self.bucket.name}/{FOLDER}",
            "FLOTILLA_STORAGE_UPLOAD_SECONDS": "1",
            "FLOTILLA_STORAGE_CACHE_BYTES": "1",
            "FLOTILLA_CACHE_ENABLED": "false",
        }

    @contextlib.contextmanager
    def server(self, name="server", **variables):
        with running_server(self.environment | variables, self.folder / name) as server, flotilla_db.connect(server.url) as client:
            self.url = server.url
            yield client

    def failed_start(self, name, **variables):
        command = [BINARY, "up", "--data", self.folder / name / "data", "--port", str(free_port())]
        done = subprocess.run(command, env=os.environ | self.environment | variables, capture_output=True, text=True, timeout=TIMEOUT_S)
        assert done.returncode != 0
        return done.stderr

    def run(self, *arguments):
        return subprocess.run([BINARY, *arguments, "--to", self.url], capture_output=True, text=True, timeout=TIMEOUT_S)

    def metric(self, name):
        with urllib.request.urlopen(f"{self.url}/metrics") as response:
            return sum(float(value) for value in re.findall(rf"^flotilla_{re.escape(name)}\S* (\S+)$", response.read().decode(), re.M))

    def objects(self):
        return {item.key for item in self.bucket.objects.filter(Prefix=f"{FOLDER}/partitions/")}

    def load(self, client):
        """Returns a collection with all its large files in the store."""
        docs = client.create_collection("docs", DIMS, fields={"text": "text", "n": "integer"}, partitions=1)
        docs.upsert([{"key": n, "n": n, "odd": n % 2, "text": text} for n, text in enumerate(TEXTS)], vectors=VECTORS)
        wait_until(lambda: self.metric("partition_object_bytes") > 1.5 * VECTORS.nbytes, "the files are in the store")
        return docs


def wait_until(condition, description):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, description
        time.sleep(0.1)


def answers(docs):
    searches = [
        docs.search(VECTORS[7], exact=True),
        docs.search(VECTORS[7], limit=1, with_vectors=True),
        docs.search(VECTORS[7], filter="n < 20"),
        docs.search(VECTORS[7], filter="odd = 1", exact=True),
        docs.search(text="w7 w250"),
        docs.search(text='"w7 w8"', filter="n >= 100"),
    ]
    records = [*docs.get([5, 2_999], with_vectors=True), *(hit for hits in searches for hit in hits)]
    return [(record.key, record.payload, {name: list(values) for name, values in record.vectors.items()}) for record in records]


@pytest.mark.every_store
def test_answers_equal_those_from_the_disk_and_no_object_remains(store):
    with store.server() as client:
        docs = store.load(client)
        cost = docs.search(VECTORS[9], explain=True).cost["objects"]
        assert cost["requests"] > 0 and cost["bytes"] > 0
        remote = answers(docs)
        assert store.run("collections", "update", "docs", "--storage", "local").returncode == 0
        wait_until(lambda: not store.objects(), "the objects are deleted")
        assert answers(docs) == remote and store.metric("partition_object_bytes") == 0

        assert store.run("collections", "update", "docs", "--storage", "cached").returncode == 0
        wait_until(lambda: store.metric("partition_object_bytes") > 0, "the files return to the store")
        before = store.objects()
        docs.patch(flotilla_db.Patch(5, set={"odd": 7}))
        docs.delete(filter="n < 3")
        docs.compact()
        assert not before & store.objects(), "objects with erased records remain"
        assert docs.get([5])[0].payload["text"] == TEXTS[5] and docs.count() == ROWS - 3
        wait_until(store.objects, "the new segment is uploaded")
        client.delete_collection("docs")
        wait_until(lambda: not store.objects(), "the objects of the collection are deleted")


def test_writes_continue_and_reads_fail_clearly_while_the_store_fails(store):
    with store.server() as client:
        # The next start replays this patch.
        store.load(client).patch(flotilla_db.Patch(9, set={"odd": 3}))
    store.proxy.inject(error(503, "SlowDown"), lambda request: True)
    with store.server() as client:
        docs = client.with_options(timeout=10)["docs"]
        docs.upsert([{"key": 1, "n": -1}], vectors=VECTORS[:1])
        docs.delete([2])
        assert docs.count("n < 3") == 2 and docs.get([9])[0].payload["odd"] == 3
        for call in [lambda: docs.get([5]), lambda: docs.patch(flotilla_db.Patch(5, set={"n": 0}))]:
            with pytest.raises(flotilla_db.FlotillaError, match="object store"):
                call()
        store.proxy.inject(change_body(flip_bit), matching("GET", "partitions/"))
        with pytest.raises(flotilla_db.FlotillaError, match=r"object partitions/\S+ is damaged"):
            docs.get([5])
        store.proxy.reset()
        assert docs.get([5])[0].payload["n"] == 5


def test_lost_object_is_restored_from_the_cache_or_reported_by_name(store):
    with store.server(FLOTILLA_STORAGE_CACHE_BYTES="0") as client:
        store.load(client)
        objects = store.objects()
        store.bucket.objects.filter(Prefix=f"{FOLDER}/partitions/").delete()
        store.run("verify", "--deep")
        assert store.objects() == objects
    store.bucket.objects.filter(Prefix=f"{FOLDER}/partitions/").delete()
    with store.server():
        done = store.run("verify", "--deep")
        assert done.returncode != 0 and min(objects).removeprefix(f"{FOLDER}/") in done.stdout + done.stderr


def test_path_that_has_lost_its_objects_receives_no_further_ones(store):
    with store.server() as client:
        store.load(client)
        store.bucket.objects.delete()
        wait_until(lambda: (store.folder / "server/server.log").read_text().count("marker is missing") > 2, "the node notices the loss")
        assert store.metric("object_store_read_only") == 1
        store.bucket.put_object(Key=f"{FOLDER}/marker", Body=b"new")
        wait_until(lambda: store.metric("object_store_read_only") == 0, "the node uses the path again")


def test_other_clusters_and_old_copies_change_nothing(store):
    with store.server() as client:
        store.load(client)
    shutil.copytree(store.folder / "server", store.folder / "copy")
    claims = lambda: {item.key for item in store.bucket.objects.filter(Prefix=f"{FOLDER}/claims/")}
    copied = claims()
    with store.server():
        wait_until(lambda: claims() - copied, "the original writes a further claim")
    objects = store.objects()
    with store.server("copy") as client:
        assert client["docs"].get([5])[0].payload["n"] == 5
        client.delete_collection("docs")
        warnings = lambda: (store.folder / "copy/server.log").read_text().count("another copy of this cluster")
        wait_until(lambda: warnings() > 3, "the copy has passed its pause after the start")
        assert store.metric("object_store_read_only") == 1
    assert store.objects() == objects
    assert "belongs to the cluster" in store.failed_start("other")
    store.proxy.inject(error(403, "AccessDenied"), lambda request: True)
    assert "check the credentials" in store.failed_start("server")


def test_encrypted_objects_survive_the_rotation_of_the_master_key(store):
    def keys(*lines):
        (store.folder / "keys").write_text("\n".join(lines))
        return {"FLOTILLA_STORAGE_OBJECTS_KEY_FILE": str(store.folder / "keys")}

    with store.server(**keys(OLD_KEY)) as client:
        expected = answers(store.load(client))
    vector = (VECTORS[0] / np.linalg.norm(VECTORS[0])).tobytes()
    starts = [vector[offset : offset + 4] for offset in range(0, len(vector), 4)]
    contents = b"".join(store.bucket.Object(name).get()["Body"].read() for name in store.objects())
    assert sum(start in contents for start in starts) < 4
    assert "lacks the master key" in store.failed_start("server", **keys(NEW_KEY))
    with store.server(**keys(NEW_KEY, OLD_KEY)):
        wait_until(lambda: store.metric("object_keys_outdated") == 0, "all keys are wrapped again")
    with store.server(**keys(NEW_KEY)) as client:
        assert answers(client["docs"]) == expected
