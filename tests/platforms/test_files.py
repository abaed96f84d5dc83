"""Names that Windows reserves or folds, and the removal of files that a server has mapped."""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import PureWindowsPath
from random import Random

import pytest
from programs import NATIVE, wait_until

NAMES = ["con", "NUL", "aux", "com1.txt", "a.", "a", "Docs", "docs"]
# A dot separates the parts of a field's path.
FIELDS = [name for name in NAMES if "." not in name]
# Their names have neither capitals nor dots.
TENANTS = ["con", "nul", "aux", "com1"]
SEAL_ROWS = 16


def wait_until_sealed(server, collection):
    wait_until(lambda: server.status(collection)["disk_bytes"], "the segment is sealed")


def create(server, collection, owner):
    """Creates a collection with a sealed segment, in which all fields and vectors have different values."""
    vectors = dict.fromkeys(NAMES, {"dims": 2, "distance": "dot"})
    spec = {"name": collection, "vectors": vectors, "fields": dict.fromkeys(FIELDS, "keyword")}
    server.call("collections/create", spec=spec)
    content = {
        "payload": {name: f"{name} of {owner}" for name in FIELDS},
        "vectors": {name: [index, 1] for index, name in enumerate(NAMES)},
    }
    server.upsert(collection, [{"key": key} | content for key in range(SEAL_ROWS)])
    wait_until_sealed(server, collection)


def assert_valid_on_windows(folder):
    # Wine and Linux accept more names than Windows.
    paths = [path.relative_to(folder) for path in folder.rglob("*")]
    assert not [path for path in paths if PureWindowsPath(path).is_reserved() or path.name[-1] in ". "]
    assert not [path for path in paths if set(path.name) & set('<>:"\\|?*')]
    assert len({str(path).lower() for path in paths}) == len(paths)


def assert_restart_and_restore(server, folder, collections, settings):
    expected = {name: server.records(name) for name in collections}
    assert all(expected.values())
    server.run("backup", "create", "--into", "backups")
    server.stop()
    for data in ("data", "restored"):
        with server.platform.up(folder / data, **settings) as restarted:
            restarted.api_key = server.api_key
            if data == "restored":
                restarted.run("restore", "--from", "backups")
            assert {name: restarted.records(name) for name in collections} == expected
            restarted.stop()
    assert_valid_on_windows(folder)


@pytest.mark.parametrize("kind", ["collections", "branches"])
def test_names_of_collections_fields_and_vectors(platform, kind, folder):
    with platform.up(folder / "data", storage_seal_rows=SEAL_ROWS) as server:
        create(server, "source", "source")
        for key, name in enumerate(NAMES):
            if kind == "collections":
                create(server, name, name)
            else:
                server.call("collections/branch", source="source", name=name)
                server.call("records/delete", collection=name, keys=[key])
        assert_restart_and_restore(server, folder, NAMES, {})


def test_names_of_tenants_with_their_own_folders(platform, folder):
    file = folder / "keys.json"
    arguments = ["keys", "create", "--file", file, "--grant=admin"]
    keys = {name: NATIVE.run(*arguments, "--name", name, "--tenant", name).strip() for name in TENANTS}
    operator_key = platform.run(*arguments, "--name=operator").strip()
    settings = {"hub_enabled": "true", "hub_tenant_isolation": "storage", "security_api_keys_file": file}
    with platform.up(folder / "data", storage_seal_rows=SEAL_ROWS, **settings) as server:
        server.api_key = operator_key
        for tenant, key in keys.items():
            create(replace(server, api_key=key), "items", tenant)
        server.run("tenants", "delete", "aux", "--yes")
        collections = [f"{tenant}/items" for tenant in keys if tenant != "aux"]
        assert_restart_and_restore(server, folder, collections, settings)


def partition_bytes(data):
    total = 0
    for parent, folders, files in os.walk(data):
        folders[:] = set(folders) - {"log", "meta"}
        for file in files:
            with suppress(FileNotFoundError):
                total += os.path.getsize(os.path.join(parent, file))
    return total


def test_deleted_data_frees_the_disk_without_warnings(platform, data):
    random = Random(1)
    records = [
        {"key": key, "payload": {"n": key, "text": random.randbytes(4000).hex()}} for key in range(200)
    ]
    with platform.up(data, storage_seal_rows=200, storage_reclaim_seconds=1) as server:
        server.call("collections/create", spec={"name": "items"})
        server.upsert("items", records)
        wait_until_sealed(server, "items")
        full_bytes = partition_bytes(data)
        assert full_bytes > 200 * 4000
        expected = server.records("items")
        server.run("backup", "create", "--into", "backups")
        server.run("branch", "items", "branch")
        server.call("records/delete", collection="items", filter="n >= 0")
        server.run("undo", "items", "--yes")
        server.run("restore", "--from", "backups", "--collection=items", "--as=restored")
        for name in ("items", "branch", "restored"):
            assert server.records(name) == expected

        for name in ("branch", "restored"):
            server.run("collections", "delete", name, "--permanent", "--yes")
        server.call("records/delete", collection="items", filter="n >= 50")
        server.run("collections", "compact", "--wait")
        wait_until(lambda: partition_bytes(data) < full_bytes * 0.5, "the compaction frees the disk")
        assert server.records("items") == {key: expected[key] for key in range(50)}
        server.run("collections", "delete", "items", "--permanent", "--yes")
        wait_until(lambda: partition_bytes(data) < full_bytes * 0.05, "the deletion frees the disk")
        server.stop()
