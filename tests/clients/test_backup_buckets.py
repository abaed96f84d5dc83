"""Tests backups in buckets with an archive, with Object Lock, and with copies that end late."""

import pytest
from s3_proxy import error, first_attempt, matching
from s3_servers import moto
from test_backup_s3 import FOLDER, proxy, repository, s3, source, target  # noqa: F401

# ruff: noqa: F811


@pytest.fixture(scope="module")
def s3_server(tmp_path_factory):
    with moto(tmp_path_factory.mktemp("moto")) as server:
        yield server


def test_backup_sends_archived_objects_again(repository):
    repository.create()
    archived = repository.names("data/")[::2]
    for name in archived:
        # A read then fails with InvalidObjectState: see GetObject in the API reference of S3.
        repository.object(name).copy_from(
            CopySource=f"{repository.bucket.name}/{FOLDER}/{name}", StorageClass="GLACIER"
        )
    repository.fail(repository.command("verify"), "has archived the object")
    assert repository.create()["sent_bytes"] > 0
    repository.assert_restores("docs")
    repository.assert_restores("notes")
    assert repository.create()["sent_bytes"] == 0


def test_backup_sends_an_object_again_that_is_listed_but_empty(repository, proxy):
    repository.create()
    # In Azure, a pending copy has no content: see the remarks on Copy Blob in its REST reference.
    proxy.inject(error(416, "InvalidRange"), first_attempt(matching("GET", "data/")))
    repository.create()
    assert proxy.data_objects("PUT") == repository.names("data/")


@pytest.mark.parametrize("algorithm", ["sha256", "crc64nvme"])
def test_each_write_has_the_checksum_that_object_lock_requires(repository, proxy, algorithm):
    if algorithm != "sha256":
        repository.environment["AWS_CHECKSUM_ALGORITHM"] = algorithm
    # The response of S3 is in github.com/apache/arrow-rs-object-store/issues/190.
    header = f"x-amz-checksum-{algorithm}"
    proxy.inject(
        error(400, "InvalidRequest"),
        lambda request: request.method == "PUT" and header not in request.headers,
    )
    repository.create()
    repository.assert_restores("docs")
