"""Tests `flotilla backup` and `flotilla restore` against S3 servers, behind a proxy that injects faults.

All tests use moto. Those with the mark `every_store` also use MinIO and SeaweedFS; with `--long`, all do.

The source server has two collections that never change. Each test has its own bucket. Tests of failing backups first store
`notes`, then disturb a backup that adds `docs`, and finally restore the earlier backup. Restores use a second server.
"""

import json
import os
import random
import re
import signal
import subprocess
import time
import urllib.request
import uuid
from contextlib import contextmanager
from dataclasses import dataclass

import pytest
from conftest import BINARY, Server, stop, wait_until_ready
from s3_proxy import (
    TIMEOUT_S,
    Hold,
    Proxy,
    after,
    change_body,
    create_tls_context,
    drop_request,
    drop_response,
    error,
    first_attempt,
    flip_bit,
    interrupt_response,
    matching,
)
from s3_servers import SECRET_KEY, SERVERS, SESSION_TOKEN
from suite import free_port

# The number of records and partitions of each collection. The server seals the records of `docs`, but not those of `notes`.
COLLECTIONS = {"docs": (200, 4), "notes": (10, 1)}
SEAL_ROWS = 16
FOLDER = "prod"
PAYLOAD_TEXT = "confidential"
KEY, OTHER_KEY = "5e" * 32, "a7" * 32
SECRETS = [SECRET_KEY, SESSION_TOKEN, KEY, OTHER_KEY]
# The settings and the credentials of the user must not reach the commands.
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if not name.startswith(("AWS_", "FLOTILLA_", "RUST_LOG")) and not name.lower().endswith("_proxy")
}
# Only for permanent faults. It also limits calls to the server, which can take longer on a busy machine.
SHORT_RETRIES = ("--timeout", "2s")

is_data_write, is_data_read = matching("PUT", "data/"), matching("GET", "data/")


def run(*arguments, environment=ENVIRONMENT, status=0):
    """Runs a command, and checks its exit code and that it prints no secret."""
    result = subprocess.run(
        [BINARY, *arguments], env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_S
    )
    output = result.stdout + result.stderr
    assert result.returncode == status, output
    assert_no_secret(output)
    return result


def assert_no_secret(text):
    assert [secret for secret in SECRETS if secret in text] == []


def export(server, collection):
    """Returns the key, the payload and the vectors of each record."""
    lines = run("export", "--to", server.url, "--collection", collection).stdout.splitlines()
    return {record["key"]: (record["payload"], record["vectors"]) for record in map(json.loads, lines)}


def collection_names(server):
    with urllib.request.urlopen(f"{server.url}/collections", timeout=TIMEOUT_S) as response:
        return {collection["name"] for collection in json.load(response)["result"]["collections"]}


def metric(server, name):
    with urllib.request.urlopen(f"{server.url}/metrics", timeout=TIMEOUT_S) as response:
        return float(re.search(rf"^{name} (\S+)$", response.read().decode(), re.M)[1])


def wait_until(condition, description):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timeout before {description}"
        time.sleep(0.05)


def unused_name():
    return f"test-{uuid.uuid4().hex}"


@contextmanager
def running_server(folder, environment=ENVIRONMENT):
    port, log = free_port(), folder / "server.log"
    with log.open("w") as output:
        command = [BINARY, "up", "--data", folder / "data", "--port", str(port)]
        process = subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT)
    try:
        wait_until_ready(process, log)
        yield Server(port)
        assert process.poll() is None, log.read_text()
    finally:
        stop(process)


def import_collection(server, name, folder):
    (count, partitions), numbers, file = COLLECTIONS[name], random.Random(name), folder / f"{name}.jsonl"
    rows = [{"id": n, "title": f"{PAYLOAD_TEXT} {n}", "vector": [numbers.random() for _ in range(8)]} for n in range(count)]
    file.write_text("\n".join(map(json.dumps, rows)))
    options = ["--key", "id", "--vector-field", "vector", "--create", "--partitions", str(partitions)]
    run("import", "--to", server.url, "--collection", name, "--records", file, *options)


@dataclass(frozen=True)
class Source:
    server: Server
    # The result of `export` for each collection.
    records: dict


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    folder = tmp_path_factory.mktemp("source")
    with running_server(folder, ENVIRONMENT | {"FLOTILLA_STORAGE_SEAL_ROWS": str(SEAL_ROWS)}) as server:
        for name in COLLECTIONS:
            import_collection(server, name, folder)
        describe = ["collections", "describe", "docs", "--to", server.url, "--output", "json"]
        wait_until(lambda: json.loads(run(*describe).stdout)["status"]["growing_records"] == 0, "the server seals `docs`")
    # With the default `seal_rows`, no background work changes such small collections between two backups.
    with running_server(folder) as server:
        records = {name: export(server, name) for name in COLLECTIONS}
        assert [len(found) for found in records.values()] == [count for count, _ in COLLECTIONS.values()]
        yield Source(server, records)


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with running_server(tmp_path_factory.mktemp("target")) as server:
        yield server


@pytest.fixture(scope="module", params=SERVERS)
def s3_server(request, tmp_path_factory):
    with SERVERS[request.param](tmp_path_factory.mktemp(request.param)) as server:
        yield server


@pytest.fixture(scope="module")
def s3(s3_server):
    """A client that bypasses the proxy."""
    return s3_server.connect()


@pytest.fixture
def proxy(s3_server):
    with Proxy(s3_server.port) as proxy:
        yield proxy


@pytest.fixture
def repository(s3_server, s3, proxy, source, target):
    repository = Repository(s3.create_bucket(Bucket=unused_name()), proxy, source, target)
    repository.environment |= s3_server.credentials
    return repository


@pytest.fixture
def earlier(repository):
    """The id of a backup of `notes`."""
    return repository.create("--collection", "notes")["id"]


class Repository:
    """Runs commands on a repository through the proxy, and accesses its objects directly."""

    def __init__(self, bucket, proxy, source, target):
        self.bucket, self.source, self.target = bucket, source, target
        self.url = f"s3://{bucket.name}/{FOLDER}"
        self.environment = ENVIRONMENT | {"AWS_ENDPOINT_URL": proxy.url, "AWS_ALLOW_HTTP": "true"}

    def use_key(self, key, folder):
        (folder / "backup.key").write_text(key)
        self.environment["FLOTILLA_BACKUP_KEY_FILE"] = str(folder / "backup.key")

    def create_command(self, *options):
        return ["backup", "create", "--into", self.url, "--to", self.source.server.url, *options]

    def restore_command(self, collection, name, *options):
        return ["restore", "--from", self.url, "--to", self.target.url, "--collection", collection, "--as", name, *options]

    def command(self, action, *options):
        return ["backup", action, "--from", self.url, *options]

    def succeed(self, command):
        """Returns the JSON output of a command."""
        return json.loads(run(*command, "--output", "json", environment=self.environment).stdout)

    def fail(self, command, *parts):
        """Checks that a command exits with 1, and that its output contains all `parts`."""
        result = run(*command, environment=self.environment, status=1)
        assert result.stderr.splitlines()[-1].startswith("flotilla: "), result.stderr
        for part in parts:
            assert part in result.stdout + result.stderr

    def kill(self, command, hold):
        """Sends SIGKILL to a command as soon as the proxy holds one of its requests."""
        with subprocess.Popen([BINARY, *command], env=self.environment, stdin=subprocess.DEVNULL) as process:
            has_arrived = hold.arrived.wait(TIMEOUT_S)
            process.kill()
        assert has_arrived and process.returncode == -signal.SIGKILL

    def create(self, *options):
        return self.succeed(self.create_command(*options))

    def backup_ids(self):
        return [backup["id"] for backup in self.succeed(self.command("list"))["backups"]]

    def assert_restores(self, collection, *options, name=None):
        name = name or unused_name()
        self.succeed(self.restore_command(collection, name, *options))
        assert export(self.target, name) == self.source.records[collection]

    def assert_only_backup(self, earlier):
        assert self.backup_ids() == [earlier]
        self.assert_restores("notes", "--backup", earlier)

    def names(self, prefix=""):
        return sorted(item.key.removeprefix(f"{FOLDER}/") for item in self.bucket.objects.filter(Prefix=f"{FOLDER}/{prefix}"))

    def object(self, name):
        return self.bucket.Object(f"{FOLDER}/{name}")

    def read(self, name):
        return self.object(name).get()["Body"].read()

    def write(self, name, content):
        self.object(name).put(Body=content)


@pytest.mark.parametrize("is_encrypted", [pytest.param(False, marks=pytest.mark.every_store), True], ids=["plain", "encrypted"])
def test_round_trip(repository, proxy, source, tmp_path, is_encrypted):
    if is_encrypted:
        repository.use_key(KEY, tmp_path)
    backup = repository.create()
    assert backup["records"] == sum(count for count, _ in COLLECTIONS.values())
    assert backup["sent_bytes"] > 0 and proxy.data_objects("PUT") == repository.names("data/")

    # A second backup sends no data, and survives the deletion of the first one.
    proxy.reset()
    second = repository.create()
    assert second["sent_bytes"] == 0 and proxy.data_objects("PUT") == []
    ranges = [request.headers["range"] for request in proxy.forwarded if is_data_read(request)]
    assert ranges and all(re.fullmatch(r"bytes=(\d+)-\1", text) for text in ranges), "it reads more than one byte of an object"
    assert repository.succeed(repository.command("delete", backup["id"]))["freed_bytes"] == 0
    assert repository.backup_ids() == [second["id"]]
    assert repository.succeed(repository.command("verify", "--deep"))["problems"] == []
    assert repository.names("locks/") == []

    stored = b"".join(name.encode() + repository.read(name) for name in repository.names())
    assert (PAYLOAD_TEXT.encode() in stored) != is_encrypted
    assert bytes.fromhex(KEY) not in stored
    assert_no_secret(stored.decode("latin-1"))

    with running_server(tmp_path) as server:
        repository.succeed(["restore", "--from", repository.url, "--to", server.url])
        assert {name: export(server, name) for name in collection_names(server)} == source.records


def test_wrong_or_missing_key_is_rejected(repository, proxy, tmp_path):
    repository.use_key(KEY, tmp_path)
    earlier = repository.create("--collection", "notes")["id"]
    commands = [repository.create_command(), repository.restore_command("notes", "copy"), repository.command("delete", earlier)]
    proxy.reset()
    repository.use_key(OTHER_KEY, tmp_path)
    for command in commands:
        repository.fail(command, "is encrypted with another key")
    del repository.environment["FLOTILLA_BACKUP_KEY_FILE"]
    for command in commands:
        repository.fail(command, "is encrypted: set --key-file")
    assert {request.method for request in proxy.forwarded} == {"GET"}
    repository.use_key(KEY, tmp_path)
    repository.assert_only_backup(earlier)


@pytest.mark.parametrize(
    "fault",
    [error(500, "InternalError"), error(503, "SlowDown"), drop_request, drop_response],
    ids=["500", "503", "dropped_request", "dropped_response"],
)
def test_intermittent_fault_is_retried(repository, proxy, fault):
    proxy.inject(fault, first_attempt())
    repository.create("--collection", "notes")
    assert any(map(is_data_write, proxy.disturbed))
    assert repository.names("locks/") == []
    proxy.inject(fault, first_attempt())
    repository.assert_restores("notes")
    assert any(map(is_data_read, proxy.disturbed))


def test_slow_responses_are_awaited(repository, proxy):
    def delay(request):
        time.sleep(0.3)
        return request.forward()

    proxy.inject(delay, lambda request: request.name.startswith("data/"))
    repository.create("--collection", "notes")
    repository.assert_restores("notes")
    assert sorted(request.name for request in proxy.disturbed) == sorted(repository.names("data/") * 2)


def test_request_without_response_is_retried_after_its_timeout(repository, proxy):
    with Hold() as hold:
        proxy.inject(hold, first_attempt(is_data_write))
        repository.create("--collection", "notes", *SHORT_RETRIES)
        assert hold.arrived.is_set()
    repository.assert_restores("notes")


@pytest.mark.parametrize("fault", [interrupt_response, change_body(flip_bit)], ids=["interrupted", "flipped"])
def test_object_damaged_in_transit_is_read_again(repository, proxy, earlier, fault):
    proxy.inject(fault, first_attempt(lambda request: request.name.startswith(("data/", "backups/"))))
    repository.assert_restores("notes")
    assert {request.name for request in proxy.disturbed} == {f"backups/{earlier}", *repository.names("data/")}


def test_permanent_write_errors_leave_no_backup(repository, proxy, earlier):
    for fault, prefix, reason in [
        (error(500, "InternalError"), "data/", "InternalError"),
        (drop_request, "data/", "connection closed"),
        (error(403, "AccessDenied"), "locks/", "AccessDenied"),
        (error(403, "AccessDenied"), "backups/", "AccessDenied"),
    ]:
        proxy.inject(fault, matching("PUT", prefix))
        repository.fail(repository.create_command(*SHORT_RETRIES), f"cannot write {repository.url}/{prefix}", reason)
        assert repository.names("locks/") == []
    repository.assert_only_backup(earlier)


def test_permanent_read_error_creates_no_collection(repository, proxy, target, earlier):
    name = unused_name()
    proxy.inject(error(503, "SlowDown"), is_data_read)
    repository.fail(repository.restore_command("notes", name, *SHORT_RETRIES), f"cannot read {repository.url}/data/", "SlowDown")
    assert name not in collection_names(target)
    proxy.reset()
    repository.assert_restores("notes", name=name)


@pytest.mark.parametrize(
    ("status", "code", "is_rejected"),
    [(400, "ExpiredToken", lambda request: True), (403, "QuotaExceeded", matching("PUT"))],
    ids=["expired_credentials", "full_bucket"],
)
def test_backup_continues_after_rejection_in_the_middle(repository, proxy, earlier, status, code, is_rejected):
    proxy.inject(error(status, code), after(2, is_data_write, is_rejected))
    repository.fail(repository.create_command("--parallel", "1"), f"cannot write {repository.url}/data/", code)
    assert len(proxy.data_objects("PUT")) == 2
    proxy.reset()
    repository.assert_only_backup(earlier)
    assert_backup_sends_only_the_rest(repository, proxy)


def test_full_bucket_can_be_pruned(repository, proxy, earlier):
    newest = repository.create("--collection", "notes")["id"]
    proxy.inject(error(403, "QuotaExceeded"), matching("PUT"))
    repository.fail(repository.command("prune", "--keep-last", "1"), "QuotaExceeded")
    assert repository.succeed(repository.command("prune", "--keep-last", "1", "--no-lock"))["deleted"] == [earlier]
    repository.assert_only_backup(newest)


def test_failed_read_of_manifest_is_not_reported_as_damage(repository, proxy, earlier):
    proxy.inject(error(400, "ExpiredToken"), matching("GET", "backups/"))
    repository.fail(repository.command("prune", "--keep-last", "1"), f"flotilla: cannot read {repository.url}/backups/{earlier}")


def test_interrupted_reads_of_format_and_listings_are_repeated(repository, proxy, earlier):
    proxy.inject(interrupt_response, first_attempt(matching("GET")))
    assert repository.backup_ids() == [earlier]
    proxy.inject(change_body(flip_bit), first_attempt(matching("GET", "FORMAT")))
    assert repository.backup_ids() == [earlier]


def test_token_in_error_response_is_not_printed(repository, proxy):
    # Amazon S3 repeats an expired token in its response.
    proxy.inject(error(400, "ExpiredToken", f"<Token-0>{SESSION_TOKEN}</Token-0>"), is_data_write)
    repository.fail(repository.create_command(), "ExpiredToken")


def assert_backup_sends_only_the_rest(repository, proxy):
    present = set(repository.names("data/"))
    proxy.reset()
    repository.create()
    assert proxy.data_objects("PUT") == sorted(set(repository.names("data/")) - present)
    repository.assert_restores("docs")


@pytest.mark.every_store
def test_missing_bucket_is_reported(repository):
    repository.bucket.delete()
    for command in [repository.create_command(), repository.command("list"), repository.restore_command("docs", "copy")]:
        repository.fail(command, repository.url, "NoSuchBucket")


def test_missing_object_is_reported_and_replaced(repository, target, earlier):
    shared = set(repository.names("data/"))
    backup, name = repository.create()["id"], unused_name()
    missing = min(set(repository.names("data/")) - shared)
    repository.object(missing).delete()

    message = f"{repository.url}/{missing} is missing"
    repository.fail(repository.command("verify"), message, "--resend")
    repository.fail(repository.restore_command("docs", name), message)
    assert name not in collection_names(target)
    repository.assert_restores("notes", "--backup", earlier)

    repository.create("--resend")
    assert repository.succeed(repository.command("verify", backup))["problems"] == []
    repository.assert_restores("docs", "--backup", backup, name=name)


def test_backup_that_is_killed_before_its_manifest_continues(repository, proxy, earlier):
    with Hold() as hold:
        proxy.inject(hold, after(0, matching("PUT", "backups/")))
        repository.kill(repository.create_command("--parallel", "1"), hold)
    assert len(proxy.data_objects("PUT")) >= 2
    proxy.reset()
    repository.assert_only_backup(earlier)
    assert_backup_sends_only_the_rest(repository, proxy)


def test_killed_restore_continues(repository, proxy, target):
    repository.create("--collection", "docs")
    name = unused_name()
    # With one object in transit, the command requests the next one only after the server has stored the previous one.
    with Hold() as hold:
        proxy.inject(hold, after(2, is_data_read))
        repository.kill(repository.restore_command("docs", name, "--parallel", "1"), hold)
    received = proxy.data_objects("GET")
    assert len(received) == 2
    assert name not in collection_names(target)
    proxy.reset()
    repository.assert_restores("docs", name=name)
    assert sorted(received + proxy.data_objects("GET")) == repository.names("data/")


def test_schedule_counts_failures_during_outage(repository, proxy, tmp_path):
    with running_server(tmp_path) as server:
        import_collection(server, "notes", tmp_path)
    # The outage starts with the second backup. The schedule would retry a status of 500 for 30 s before it counts a failure.
    proxy.inject(error(403, "AccessDenied"), after(1, matching("PUT", "locks/shared")))
    settings = {"FLOTILLA_BACKUP_TO": repository.url, "FLOTILLA_BACKUP_INTERVAL_SECONDS": "1"}
    with running_server(tmp_path, repository.environment | settings) as server:
        wait_until(lambda: metric(server, "flotilla_backup_failures_total") > 0, "the server counts a failure")
        assert metric(server, "flotilla_backup_size_bytes") > 0
        assert export(server, "notes") == repository.source.records["notes"]
    log = (tmp_path / "server.log").read_text()
    assert "the automatic backup failed" in log and "AccessDenied" in log
    assert_no_secret(log)
    proxy.reset()
    (earlier,) = repository.backup_ids()
    repository.assert_restores("notes", "--backup", earlier)


@pytest.mark.every_store
def test_markers_continue_after_restart(repository, tmp_path):
    environment = repository.environment | {"FLOTILLA_BACKUP_TO": repository.url, "FLOTILLA_BACKUP_CONTINUOUS": "true"}
    with running_server(tmp_path) as server:
        backup = repository.succeed(["backup", "create", "--into", repository.url, "--to", server.url])
    # A schedule that continues a backup or a marker writes its first marker at once.
    for count in [1, 2]:
        with running_server(tmp_path, environment):
            wait_until(lambda: len(repository.names("markers/")) >= count, "a marker")
        if count == 1:
            with running_server(tmp_path) as server:
                import_collection(server, "notes", tmp_path)
    # Each marker follows the previous one, whatever the listing at an offset returns.
    cuts, parents = zip(*(name.split("-")[1:] for name in repository.names("markers/")))
    assert parents[1:] == cuts[:-1]
    assert repository.backup_ids() == [backup["id"]]
    repository.assert_restores("notes")


def test_slow_markers_count_as_failure(repository, proxy, tmp_path):
    def delay(request):
        time.sleep(8)
        return request.forward()

    # No request fails or times out, but the last durable marker is up to 16 s old.
    proxy.inject(delay, matching("PUT", "markers/"))
    settings = {"FLOTILLA_BACKUP_TO": repository.url, "FLOTILLA_BACKUP_CONTINUOUS": "true"}
    with running_server(tmp_path, repository.environment | settings) as server:
        wait_until(lambda: metric(server, "flotilla_backup_failures_total") > 0, "the server counts a failure")
    assert "the continuous backups are behind" in (tmp_path / "server.log").read_text()


def test_store_with_private_ca(repository, s3_server, tmp_path):
    ca_file = tmp_path / "ca.pem"
    with Proxy(s3_server.port, create_tls_context(ca_file)) as proxy:
        repository.environment["AWS_ENDPOINT_URL"] = proxy.url
        del repository.environment["AWS_ALLOW_HTTP"]
        repository.fail(repository.create_command(*SHORT_RETRIES), "UnknownIssuer", "--ca-file")
        repository.fail(repository.create_command("--ca-file", __file__), "contains no certificate")
        repository.create("--collection", "notes", "--ca-file", ca_file)
        repository.assert_restores("notes", "--ca-file", ca_file)
        settings = {"FLOTILLA_BACKUP_TO": f"{repository.url}/automatic", "FLOTILLA_BACKUP_CA_FILE": str(ca_file)}
        with running_server(tmp_path, repository.environment | settings):
            wait_until(lambda: repository.names("automatic/backups/"), "an automatic backup")
