"""Tests a server with its segments in S3, behind a proxy that injects faults. The cache is smaller than any file.

All tests use moto. Those with the mark `every_store` also use MinIO; with `--long`, all use MinIO and SeaweedFS.
"""

import contextlib
import os
import re
import shutil
import subprocess
import threading
import time
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor

import flotilla_db
import numpy as np
import pytest
from conftest import BINARY, running_server
from s3_proxy import Proxy, change_body, error, first_attempt, flip_bit, matching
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
        return self.command(*arguments, "--to", self.url)

    def command(self, *arguments):
        return subprocess.run([BINARY, *arguments], env=os.environ | self.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT_S)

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


def failure(docs, key):
    """Returns the reason and the message of a failed read, or an empty text."""
    try:
        docs.get([key])
    except flotilla_db.FlotillaError as error:
        return f"{error.reason}: {error}"
    return ""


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
        client.delete_collection("docs", permanent=True)
        wait_until(lambda: not store.objects(), "the objects of the collection are deleted")


@pytest.mark.every_store
def test_backup_into_the_same_bucket_copies_within_the_store(store):
    vectors = np.random.default_rng(2).standard_normal((1_100, 1_024), dtype=np.float32)
    repository = f"s3://{store.bucket.name}/backups"
    stored = lambda folder: list(store.bucket.objects.filter(Prefix=f"backups/{folder}/"))
    with store.server() as client:
        client.create_collection("docs", 1_024, partitions=1).upsert({"key": np.arange(len(vectors)), "vector": vectors})
        wait_until(lambda: store.metric("partition_object_bytes") >= vectors.nbytes, "the vectors are in the store")
    with store.server() as client:
        expected = client["docs"].get([0, 1_099], with_vectors=True)
        before = store.metric("object_bytes_total")
        # In Azure, a copy is empty while it is pending.
        store.proxy.inject(error(416, "InvalidRange"), first_attempt(matching("GET", "copies/")))
        assert store.run("backup", "create", "--into", repository).returncode == 0
        assert len(store.proxy.disturbed) == len(stored("copies"))
        assert store.metric("object_bytes_total") - before < vectors.nbytes / 4, "the node has read the vectors"
        assert sum(item.size for item in stored("copies")) > vectors.nbytes > 4 * sum(item.size for item in stored("data"))

        store.proxy.inject(error(403, "AccessDenied"), matching("PUT", "denied/copies/"))
        assert store.run("backup", "create", "--into", f"s3://{store.bucket.name}/denied").returncode == 0
        assert store.command("backup", "verify", "--deep", "--from", f"s3://{store.bucket.name}/denied").returncode == 0

        # A damaged object must not replace its copy.
        store.proxy.reset()
        for item in store.bucket.objects.filter(Prefix=f"{FOLDER}/partitions/"):
            item.put(Body=bytes(item.size))
        assert "is damaged" in store.run("backup", "create", "--resend", "--into", repository).stdout

        client.delete_collection("docs", permanent=True)
        wait_until(lambda: not store.objects(), "the objects of the collection are deleted")
        assert store.run("backup", "create", "--into", repository).returncode == 0
        first = min(item.key for item in stored("backups")).rpartition("/")[2]
        assert store.run("restore", "--from", repository, "--backup", first).returncode == 0
        for found, record in zip(client["docs"].get([0, 1_099], with_vectors=True), expected, strict=True):
            assert np.array_equal(found.vectors["default"], record.vectors["default"])
    copy = stored("copies")[0]
    copy.put(Body=bytes(copy.size))
    assert f"{copy.key} is damaged" in store.command("backup", "verify", first, "--from", repository).stdout
    assert store.command("backup", "delete", first, "--from", repository).returncode == 0
    assert not stored("copies")


def test_branch_shares_the_objects_and_survives_its_parent(store):
    with store.server() as client:
        expected = answers(store.load(client))
        objects = store.objects()
        client.branch("docs", "branch")
        client["docs"].alter(history_seconds=0)
        client.delete_collection("docs")
    with store.server() as client:
        assert (answers(client["branch"]), store.objects()) == (expected, objects)
        moment = client["branch"].delete(filter="n >= 0").undo
        client.undo("branch", moment)
        assert answers(client["branch"]) == expected
        client.delete_collection("branch", permanent=True)
        wait_until(lambda: not store.objects(), "the objects of all collections are deleted")


def test_erasure_ends_after_the_store_is_turned_off(store):
    with store.server() as client:
        store.load(client)
    del store.environment["FLOTILLA_STORAGE_OBJECTS"]
    with store.server():
        wait_until(lambda: not list(store.bucket.objects.all()), "the store is empty")
    with store.server() as client:
        client["docs"].delete(filter="n < 3")
        assert store.run("collections", "compact", "docs", "--wait").returncode == 0


def test_small_segments_arrive_together(store):
    with store.server() as client:
        docs = store.load(client)
        before = store.metric("partition_object_bytes")
        docs.upsert({"key": np.arange(600) + ROWS, "vector": -VECTORS[:600]})
        wait_until(lambda: store.metric("partition_object_bytes") > before, "the second segment is in the store")
    with store.server(FLOTILLA_STORAGE_CACHE_BYTES="0") as client:
        hits = client["docs"].search(VECTORS[9], explain=True)
        assert hits.plan["plans"][0]["segments"] == 2 and hits.cost["objects"]["round_trips"] == 1


def test_patches_transfer_no_vectors(store):
    with store.server(FLOTILLA_STORAGE_CACHE_BYTES="0") as client:
        docs = client.create_collection("docs", 512, fields={"n": "integer"}, partitions=1)
        vectors = RANDOM.standard_normal((ROWS, 512), dtype=np.float32)
        docs.upsert({"key": np.arange(ROWS), "n": np.zeros(ROWS, int), "vector": vectors})
        wait_until(lambda: store.metric("partition_object_bytes") > vectors.nbytes, "the files are in the store")
    shutil.rmtree(store.folder / "server" / "data" / "cache")
    with store.server(FLOTILLA_STORAGE_CACHE_BYTES="0") as client:
        docs = client["docs"]
        store.proxy.reset()
        docs.patch([flotilla_db.Patch(n, increment={"n": n}) for n in range(ROWS)])
        docs.patch_matching("n < 100", set={"small": True})
        wait_until(lambda: list((store.folder / "server").rglob("fields.*/SEGMENT")), "the patches are folded")
        assert docs.count("n >= 1000") == ROWS - 1_000 and docs.count("small = true") == 100
        transfers = [request for request in store.proxy.forwarded if request.name.startswith("partitions/")]
        assert not [request for request in transfers if request.method in ("GET", "PUT", "POST")]
        assert docs.search(vectors[7], limit=1)[0].payload == {"n": 7, "small": True}
        # An upsert waits only 2 s for the vectors that it compares, so they must be in the cache.
        assert sum(1 for _ in docs.scan(with_vectors=True)) == ROWS
        docs.upsert({"key": np.arange(ROWS), "n": np.full(ROWS, -1), "vector": vectors})
        assert docs.count("n = -1") == ROWS and store.metric("partition_growing_records") == 0
        docs.replace("n < 0", {"key": np.arange(ROWS), "n": np.full(ROWS, -2), "vector": vectors})
        assert docs.count("n = -2") == ROWS and store.metric("partition_growing_records") == 0
        assert len(list((store.folder / "server").rglob("seg-*"))) == 1
        uploads = [request.name for request in store.proxy.forwarded if request.method in ("PUT", "POST")]
        assert not [name for name in uploads if name.startswith("partitions/")]


def test_writes_continue_and_reads_fail_clearly_while_the_store_fails(store):
    with store.server() as client:
        # The next start replays these patches.
        docs = store.load(client)
        docs.patch(flotilla_db.Patch(9, set={"odd": 3}))
        docs.patch(flotilla_db.Patch(10, set={"large": "x" * 40_000}))
        docs.patch_matching("n >= 2990", set={"odd": 4})
    store.proxy.inject(error(503, "SlowDown"), lambda request: True)
    with store.server() as client:
        docs = client.with_options(timeout=10)["docs"]
        docs.upsert([{"key": 1, "n": -1}], vectors=VECTORS[:1])
        docs.delete([2])
        assert docs.count("n < 3") == 2 and docs.get([9], fields=["odd"])[0].payload == {"odd": 3}
        # The other fields of a patched record are still in the store.
        assert docs.get([2_995], fields=["odd"])[0].payload == {"odd": 4}
        assert docs.get([10], fields=["large"])[0].payload == {"large": "x" * 40_000}
        for call in [lambda: docs.get([5]), lambda: docs.patch(flotilla_db.Patch(5, set={"n": 0}))]:
            with pytest.raises(flotilla_db.FlotillaError, match="object store"):
                call()
        store.proxy.inject(change_body(flip_bit), matching("GET", "partitions/"))
        wait_until(lambda: "is not available" not in failure(docs, 5), "the node notices the end of the outage")
        with pytest.raises(flotilla_db.FlotillaError, match=r"object partitions/\S+ is damaged"):
            docs.get([5])
        store.proxy.reset()
        assert docs.get([5])[0].payload["n"] == 5 and docs.get([9])[0].payload["odd"] == 3
        assert docs.get([2_995])[0].payload["odd"] == 4 and docs.get([10])[0].payload["text"] == TEXTS[10]


def test_outage_affects_only_cold_data(store):
    with store.server() as client:
        docs = store.load(client)
        local = client.create_collection("local", DIMS, partitions=1)
        local.upsert([{"key": 1}], vectors=VECTORS[:1])
    with store.server() as client:
        docs = client["docs"]
        store.proxy.inject(error(503, "SlowDown"), lambda request: True)
        with ThreadPoolExecutor(200) as pool:
            failures = pool.map(lambda key: failure(docs, key), range(0, ROWS, 15))
            assert len(client["local"].get([1])) == 1
            # Small segments stay on the disk.
            assert {text.partition(":")[0] for text in failures if text} == {"OBJECT_STORE"}
        started = time.monotonic()
        print(failure(docs, 5), f"after {time.monotonic() - started:.2f} s")
        store.proxy.reset()
        wait_until(lambda: not failure(docs, 5), "the node uses the store again")


def test_open_replacement_does_not_block_its_partition_during_an_outage(store):
    with store.server() as client:
        store.load(client)
    is_checked = threading.Event()

    def records():
        yield from ({"key": ROWS + n, "n": 0, "vector": VECTORS[n], "padding": "x" * 5_000} for n in range(3_000))
        is_checked.wait(TIMEOUT_S)

    with store.server() as client, flotilla_db.connect(store.url) as other, ThreadPoolExecutor(1) as pool:
        applied = store.metric("raft_applied_index")
        replacement = pool.submit(other["docs"].replace, "n < 10", records())
        try:
            wait_until(lambda: replacement.done() or store.metric("raft_applied_index") > applied + 8, "the node has staged some parts")
            assert not replacement.done(), replacement.result()
            store.proxy.inject(error(503, "SlowDown"), lambda request: True)
            docs = client.with_options(timeout=10)["docs"]
            # The node would copy the old record into the replacement.
            with pytest.raises(flotilla_db.FlotillaError, match="object store"):
                docs.upsert([{"key": 5, "n": 20}], vectors={})
            docs.upsert([{"key": 10 * ROWS, "n": 20}], vectors={})
            store.proxy.reset()
            wait_until(lambda: not failure(docs, 5), "the node uses the store again")
        finally:
            is_checked.set()
        replacement.result()
        assert docs.count("n < 10") == 3_000


def test_lost_object_is_restored_from_the_cache_or_reported_by_name(store):
    with store.server(FLOTILLA_STORAGE_CACHE_BYTES="0") as client:
        store.load(client)
        objects = store.objects()
        store.bucket.objects.filter(Prefix=f"{FOLDER}/partitions/").delete()
        store.run("verify", "--deep")
        assert store.objects() == objects and "object store" not in store.run("status").stdout
    store.bucket.objects.filter(Prefix=f"{FOLDER}/partitions/").delete()
    with store.server():
        done = store.run("verify", "--deep")
        assert done.returncode != 0 and min(objects).removeprefix(f"{FOLDER}/") in done.stdout
        wait_until(lambda: re.search(r"object partitions/\S+ is missing", store.run("status").stdout), "the status names an object")
        assert "is missing" in store.run("backup", "create", "--into", store.folder / "backups").stdout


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
        with pytest.raises(flotilla_db.FlotillaError, match="not erased yet"):
            client.with_options(timeout=10).delete_collection("docs", permanent=True)
        warnings = lambda: (store.folder / "copy/server.log").read_text().count("another copy of this cluster")
        wait_until(lambda: warnings() > 3, "the copy has passed its pause after the start")
        assert store.metric("object_store_read_only") == 1 and "uploads have stopped" in store.run("status").stdout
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
