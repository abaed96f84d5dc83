"""Snapshots through Qdrant's API, and the reports about the server."""

import hashlib
import io
import re
import socket
import subprocess
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import httpx
import pytest
from conftest import BINARY, stop, wait_until_ready
from qdrant_client import QdrantClient, models
from qdrant_client.http.exceptions import UnexpectedResponse
from suite import free_port

POINTS = 300
TIMEOUT_S = 60


def fill(client, name, **settings):
    vectors = models.VectorParams(size=2, distance=models.Distance.DOT)
    client.create_collection(name, vectors_config=vectors, shard_number=2, **settings)
    client.create_payload_index(name, "n", models.PayloadSchemaType.INTEGER)
    client.upsert(name, [models.PointStruct(id=n, vector=[n, 1], payload={"n": n}) for n in range(POINTS)])


def content(client, name):
    described = client.get_collection(name)
    return described.config, list(described.payload_schema), client.scroll(name, limit=2 * POINTS, with_vectors=True)


def download(http, name):
    snapshot = http.post(f"/collections/{name}/snapshots").json()["result"]
    return http.get(f"/collections/{name}/snapshots/{snapshot['name']}").content


def upload(http, name, file, **parameters):
    return http.post(f"/collections/{name}/snapshots/upload", files={"snapshot": file}, params=parameters)


def flotilla(*arguments):
    return subprocess.run([BINARY, *arguments], check=True, capture_output=True, text=True, timeout=TIMEOUT_S).stdout


def eventually(probe):
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := probe()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return result


@pytest.fixture
def client(server):
    with closing(QdrantClient(url=server.url, timeout=TIMEOUT_S)) as client:
        yield client


@pytest.fixture
def http(server):
    with httpx.Client(base_url=server.url, timeout=TIMEOUT_S) as http:
        yield http


@pytest.fixture
def name(client, collection_name):
    fill(client, collection_name, metadata={"model": "small"})
    return collection_name


@pytest.fixture
def start(tmp_path):
    """Starts a further process with a configuration. Returns its clients for Qdrant and HTTP, and the process."""
    with ExitStack() as stack:

        def start(*arguments, config="{}", key=None):
            port = free_port()
            url = f"http://127.0.0.1:{port}"
            file = tmp_path / f"{port}.yaml"
            file.write_text(config)
            log = tmp_path / f"{port}.log"
            with log.open("w") as output:
                command = [BINARY, *arguments, "--port", str(port), "--config", file]
                process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT)
            stack.callback(stop, process)
            wait_until_ready(process, log)
            headers = {"authorization": f"Bearer {key}"} if key else {}
            client = stack.enter_context(closing(QdrantClient(url=url, timeout=TIMEOUT_S, check_compatibility=False)))
            return client, stack.enter_context(httpx.Client(base_url=url, timeout=TIMEOUT_S, headers=headers)), process

        yield start


@pytest.mark.parametrize("prefer_grpc", [False, True])
def test_snapshots_are_created_listed_downloaded_and_deleted(server, http, name, prefer_grpc):
    with closing(QdrantClient(url=server.url, grpc_port=server.port, prefer_grpc=prefer_grpc, timeout=TIMEOUT_S)) as client:
        snapshot = client.create_snapshot(name)
        full = client.create_full_snapshot()
        assert (client.list_snapshots(name), client.list_full_snapshots()) == ([snapshot], [full])
        assert re.fullmatch(r"2\d{3}-\d\d-\d\dT\d\d:\d\d:\d\d", snapshot.creation_time)
        path = f"/collections/{name}/snapshots"
        file = http.get(f"{path}/{snapshot.name}").content
        assert len(file) == snapshot.size
        assert hashlib.sha256(file).hexdigest() == http.get(path).json()["result"][0]["checksum"]
        assert http.get(f"{path}/..%2F{full.name}").status_code == 404
        assert client.delete_snapshot(name, snapshot.name) and client.delete_full_snapshot(full.name)
        assert client.list_snapshots(name) == client.list_full_snapshots() == []
        assert http.delete(f"{path}/{snapshot.name}").status_code == 404
        assert http.post("/collections/absent/snapshots").status_code == 404


def test_recovery_replaces_the_collection_and_keeps_its_aliases(server, client, http, name):
    expected = content(client, name)
    assert http.post(f"/collections/{name}/snapshots?wait=false").status_code == 202
    (snapshot,) = eventually(lambda: client.list_snapshots(name))
    alias = f"{name}-alias"
    http.post("/collections/aliases", json={"actions": [{"create_alias": {"collection_name": name, "alias_name": alias}}]})
    url = f"{server.url}/collections/{name}/snapshots/{snapshot.name}"
    for location in [url, f"file:///qdrant/snapshots/{name}/{snapshot.name}"]:
        client.delete(name, [1, 2])
        client.upsert(name, [models.PointStruct(id=POINTS, vector=[0, 1])])
        assert client.recover_snapshot(name, location, checksum=snapshot.checksum)
        assert content(client, alias) == expected
    assert "is an alias" in http.put(f"/collections/{alias}/snapshots/recover", json={"location": url}).text
    client.delete_collection(name)
    copy = f"{name} copy"
    assert client.http.snapshots_api.recover_from_uploaded_snapshot(copy, snapshot=io.BytesIO(http.get(url).content)).result
    assert content(client, copy) == expected
    client.delete_collection(copy)


def test_readers_find_the_old_or_the_new_points_during_a_recovery(client, http, name):
    file = download(http, name)
    client.delete(name, list(range(100)))
    counts = [client.count(name).count]
    with ThreadPoolExecutor() as pool:
        recovery = pool.submit(upload, http, name, file)
        while not recovery.done():
            response = http.post(f"/collections/{name}/points/count", json={})
            if "during the request" not in response.text:
                assert response.is_success, response.text
                counts.append(response.json()["result"]["count"])
    recovery.result().raise_for_status()
    counts.append(client.count(name).count)
    assert counts == sorted(counts) and set(counts) == {POINTS - 100, POINTS}


def with_header_field(file, entry, offset, value):
    """Changes the header of an entry in a tar file, and corrects its checksum."""
    header = bytearray(file[entry.offset : entry.offset_data])
    header[offset : offset + len(value)] = value
    header[148:156] = b" " * 8
    header[148:155] = b"%06o\0" % sum(header)
    return file[: entry.offset] + header + file[entry.offset_data :]


def test_bad_files_change_nothing(start, tmp_path):
    client, http, _ = start("up", "--data", tmp_path / "data", config="storage: {seal_rows: 16}")
    fill(client, "c")
    file = download(http, "c")
    client.delete("c", [1])
    expected = content(client, "c")
    with tarfile.open(fileobj=io.BytesIO(file)) as archive:
        entries = archive.getmembers()
    last = entries[-1]
    flipped = [file[: e.offset_data] + bytes([file[e.offset_data] ^ 1]) + file[e.offset_data + 1 :] for e in [*entries[:3], last]]
    for bad, text in [
        (b"", "not a snapshot of Flotilla"),
        (tarfile.TarInfo("config.json").tobuf() + bytes(8 << 20), "Qdrant's own snapshot files"),
        (file[: len(file) // 2], "truncated"),
        (file[:-1], "truncated"),
        (file + b"x", "damaged"),
        (with_header_field(file, last, 0, b"data/../../../"), "unexpected entry"),
        (with_header_field(file, last, 0, b"data/other"), "missing"),
        (with_header_field(file, last, 124, b"7" * 11), "16777216"),
        (with_header_field(file, last, 156, tarfile.SYMTYPE), "damaged"),
        *[(bad, "damaged") for bad in flipped],
    ]:
        response = upload(http, "c", bad)
        assert response.status_code == 400 and text in response.text, (text, response.text)
    assert "checksum mismatch" in upload(http, "c", file, checksum="0" * 64).text
    assert upload(http, "c", file, priority="replica").status_code == 400
    assert content(client, "c") == expected
    assert [*tmp_path.glob("data/restores/*"), *tmp_path.glob("data/snapshots/.unfinished/*")] == []
    assert upload(http, "c", file).is_success and client.count("c").count == POINTS


def test_server_reads_no_location_of_the_caller(http, name, tmp_path):
    outside = tmp_path / "a.snapshot"
    outside.write_bytes(download(http, name))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        for location, text in [
            (f"http://127.0.0.1:{listener.getsockname()[1]}/collections/{name}/snapshots/a.snapshot", "fetches no URLs"),
            (f"file://{outside}", "inside the snapshots directory"),
            (f"file:///qdrant/snapshots{'/..' * 20}{outside}", "does not exist"),
        ]:
            response = http.put(f"/collections/{name}/snapshots/recover", json={"location": location})
            assert response.status_code == 400 and text in response.text
        assert http.put(f"/collections/{name}/snapshots/recover", json={"location": "file:///absent"}).status_code == 403
        listener.setblocking(False)
        pytest.raises(BlockingIOError, listener.accept)


def test_unpacked_snapshot_is_a_repository(server, client, http, name, tmp_path):
    expected = content(client, name)
    subprocess.run(["tar", "xf", "-"], input=download(http, name), cwd=tmp_path, check=True)
    client.delete_collection(name)
    flotilla("backup", "verify", "--deep", "--from", tmp_path)
    flotilla("restore", "--from", tmp_path, "--to", server.url)
    assert content(client, name) == expected


@pytest.mark.parametrize("has_tenants", [False, True])
def test_snapshots_need_a_role_on_all_collections(start, tmp_path, has_tenants):
    def key(name, *grant):
        return flotilla("keys", "create", "--file", tmp_path / "keys.json", "--name", name, "--grant", *grant).split()[0]

    backup = key("backup", "backup")
    writer = key("writer", "write")
    limited = key("limited", "admin", "--tenant", "acme") if has_tenants else key("limited", "admin:own")
    config = f"hub: {{enabled: {str(has_tenants).lower()}}}\n"
    config += f"security: {{api_keys_file: '{tmp_path}/keys.json', audit_file: '{tmp_path}/audit'}}"
    _, http, _ = start("up", "--data", tmp_path / "data", config=config, key=key("admin", "admin"))
    assert http.put("/collections/secret", json={"vectors": {"size": 2, "distance": "Dot"}}).is_success
    assert upload(http, "secret", download(http, "secret")).is_success
    http.headers["authorization"] = f"Bearer {backup}"
    assert upload(http, "own", download(http, "secret")).status_code == 403
    refusal = http.post("/v1/backups/commit", json={"replaced_id": "0" * 32})
    assert refusal.status_code == 403 and "Admin" in refusal.text
    for other in [writer, limited]:
        http.headers["authorization"] = f"Bearer {other}"
        for method, rest in [("GET", ""), ("POST", ""), ("GET", "/a.snapshot"), ("DELETE", "/a.snapshot")]:
            for owner in ["", "/collections/own"]:
                assert http.request(method, f"{owner}/snapshots{rest}").status_code == 403
        assert upload(http, "own", b"").status_code == http.put("/collections/own/snapshots/recover").status_code == 403
    assert http.put("/collections/own", json={"vectors": {"size": 2, "distance": "Dot"}}).is_success
    report = http.get("/telemetry?details_level=3").json()["result"]
    assert [collection["id"] for collection in report["collections"]["collections"]] == ["own"] and "requests" not in report
    assert http.get("/collections/own/optimizations").is_success
    assert http.get("/collections/secret/optimizations").status_code == (404 if has_tenants else 403)
    eventually(lambda: "qdrant.Snapshots/Download" in (tmp_path / "audit").read_text())


def test_reports_describe_the_collections(start, tmp_path):
    client, _, _ = start("up", "--data", tmp_path / "data")
    fill(client, "my notes")
    client.delete_vectors("my notes", [""], [1])
    reports = [client.http.service_api.telemetry(details_level=level).result for level in range(4)]
    assert reports[0].requests.rest.responses["PUT /collections/{collection_name}/points"]["200"].count == 1
    (counted,), (configured,), (sharded,) = (report.collections.collections for report in reports[1:])
    assert counted.vectors == POINTS - 1
    assert (configured.id, configured.config.params) == ("my notes", client.get_collection("my notes").config.params)
    assert sum(shard.local.num_points for shard in sharded.shards) == POINTS
    assert all(shard.local.update_queue.op_num > 0 for shard in sharded.shards)
    report = client.get_optimizations("my notes", with_=["queued", "idle_segments"])
    assert (report.running, report.queued, report.completed) == ([], [], None)
    assert report.summary.idle_segments == len({segment.uuid for segment in report.idle_segments})
    assert sum(segment.points_count for segment in report.idle_segments) == POINTS


def test_routers_of_a_cluster_share_snapshots_and_report_a_lost_node(start, tmp_path):
    seed = str(free_port())
    _, node, _ = start("node", "--bootstrap", "--data", tmp_path / "1", "--peer-port", seed)
    for folder in "23":
        _, _, process = start("node", "--data", tmp_path / folder, "--peer-port", "0", "--seed", f"127.0.0.1:{seed}")
    router = ["router", "--node", f"127.0.0.1:{node.base_url.port}"]
    first, second = (start(*router, config=f"qdrant: {{snapshots_dir: '{tmp_path}/shared'}}")[0] for _ in range(2))
    _, http, _ = start(*router)
    fill(first, "c", replication_factor=3)
    assert "qdrant.snapshots_dir" in http.post("/collections/c/snapshots").text
    expected = content(first, "c")
    snapshot = first.create_snapshot("c")
    first.delete("c", [1])
    assert second.recover_snapshot("c", f"file://{tmp_path}/shared/c/{snapshot.name}")
    process.kill()
    eventually(lambda: "NODE_SILENT" in http.get("/issues").text)
    with pytest.raises(UnexpectedResponse, match="need 3 nodes, but 2 respond"):
        second.recover_snapshot("c", f"file://{tmp_path}/shared/c/{snapshot.name}")
    assert content(first, "c") == expected


def test_recovery_is_one_step_of_an_undo(client, http, name):
    file = download(http, name)
    client.delete(name, [1, 2])
    client.set_payload(name, {"a": 1}, [3])
    before = content(client, name)
    upload(http, name, file).raise_for_status()
    http.post("/v1/collections/undo", json={"name": name}).raise_for_status()
    assert content(client, name) == before
