"""Tests backups to `gs://` against moto's S3 server.

The crate object_store uses the XML API of Google Cloud Storage. In the requests of a backup, it differs from S3 only in the
credentials and in the encoding of paths. `test_backup_s3.py` tests the faults, whose handling is the same for all providers.
"""

import json
import time
from dataclasses import replace
from urllib.parse import unquote

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from s3_proxy import Proxy, error
from s3_servers import moto
from test_backup_s3 import ENVIRONMENT, FOLDER, Repository, import_collection, running_server, unused_name, wait_until
from test_backup_s3 import s3, source, target  # Fixtures.

# moto reads the service from this header, and does not check a signature.
S3_AUTHORIZATION = "AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request"


class GoogleProxy(Proxy):
    """Translates requests for Google Cloud Storage to S3. Requires a bearer token, but does not verify it."""

    def route(self, request):
        if not request.headers.get("authorization", "").startswith("Bearer ey"):
            return error(401, "AuthenticationRequired")
        # object_store also encodes `/` and `-`, but moto does not decode the name of a bucket.
        path, separator, query = request.target.partition("?")
        headers = request.headers | {"authorization": S3_AUTHORIZATION}
        translated = replace(request, target=unquote(path) + separator + query, headers=headers)
        respond = super().route(translated)
        return lambda _: respond(translated)


@pytest.fixture(scope="module")
def service_account():
    """The content of a key file. object_store signs its own tokens with the key, so it does not call Google."""
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    return json.dumps({"client_email": "backups@example.com", "private_key_id": "test", "private_key": pem}, indent=2)


@pytest.fixture(scope="module")
def s3_server(tmp_path_factory):
    with moto(tmp_path_factory.mktemp("moto")) as server:
        yield server


@pytest.fixture
def proxy(s3_server):
    with GoogleProxy(s3_server.port) as proxy:
        yield proxy


@pytest.fixture
def repository(s3, proxy, source, target):
    """A repository without credentials. Each test adds them in one of the two documented ways."""
    repository = Repository(s3.create_bucket(Bucket=unused_name()), proxy, source, target)
    repository.url = f"gs://{repository.bucket.name}/{FOLDER}"
    inherited = {name: value for name, value in ENVIRONMENT.items() if not name.startswith(("GOOGLE_", "SERVICE_ACCOUNT"))}
    repository.environment = inherited | {"GOOGLE_BASE_URL": proxy.url}
    return repository


def test_gs_supports_all_commands(repository, proxy, service_account):
    repository.environment["GOOGLE_SERVICE_ACCOUNT_KEY"] = service_account
    first = repository.create()
    assert first["sent_bytes"] > 0 and proxy.data_objects("PUT") == repository.names("data/")
    proxy.reset()
    second = repository.create()
    assert second["sent_bytes"] == 0 and proxy.data_objects("PUT") == []
    assert repository.backup_ids() == [first["id"], second["id"]]

    assert repository.succeed(repository.command("delete", first["id"]))["freed_bytes"] == 0
    assert repository.succeed(repository.command("verify", "--deep"))["problems"] == []
    repository.assert_restores("docs")

    third, stored = repository.create(), repository.names("data/")
    repository.write("data/" + "0" * 64, b"unused")
    assert repository.succeed(repository.command("prune", "--keep-last", "1"))["deleted"] == [second["id"]]
    assert repository.names("data/") == stored
    assert repository.names("locks/") == []
    assert repository.backup_ids() == [third["id"]]


def test_gs_markers_continue_after_restart(repository, proxy, service_account, tmp_path):
    (tmp_path / "account.json").write_text(service_account)
    repository.environment["GOOGLE_SERVICE_ACCOUNT"] = str(tmp_path / "account.json")
    environment = repository.environment | {"FLOTILLA_BACKUP_TO": repository.url, "FLOTILLA_BACKUP_CONTINUOUS": "true"}
    with running_server(tmp_path) as server:
        backup = repository.succeed(["backup", "create", "--into", repository.url, "--to", server.url])
    # A schedule that continues a backup or a marker writes its first marker at once.
    with running_server(tmp_path, environment) as server:
        wait_until(lambda: repository.names("markers/"), "the first marker")
        import_collection(server, "notes", tmp_path)

    proxy.reset()
    # The name of a marker starts with its time in milliseconds.
    restart = f"markers/{time.time_ns() // 1_000_000:013}"
    with running_server(tmp_path, environment):
        wait_until(lambda: repository.names("markers/")[-1] > restart, "a marker after the restart")
    assert any(f"start-after={FOLDER}/markers/" in unquote(request.target) for request in proxy.forwarded)
    assert repository.backup_ids() == [backup["id"]]
    repository.assert_restores("notes")
