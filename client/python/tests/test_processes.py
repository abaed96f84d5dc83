"""The life of an opened folder: threads, asyncio, fork, signals, and a server that ends or cannot start."""

import asyncio
import concurrent.futures
import json
import os
import signal
import socket
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import flotilla_db
from flotilla_db import InvalidArgumentError, Record, UnavailableError
from flotilla_db._program import find_program


def server_of(folder):
    return json.loads(subprocess.check_output([find_program(), "open", folder], input=b""))


def output_of(folder, script):
    """Runs a script with `db` and `items` in its own process group, and waits also for its children."""
    start = (
        "import os, signal, sys, flotilla_db\ndb = flotilla_db.open('.')\nitems = db.create_collection('c')\n"
    )
    command = [sys.executable, "-uc", start + textwrap.dedent(script)]
    return subprocess.check_output(command, cwd=folder, text=True, timeout=120, start_new_session=True)


def test_server_stops_with_its_last_user(tmp_path):
    with flotilla_db.open(tmp_path) as first, flotilla_db.open(tmp_path) as second:
        path = server_of(tmp_path)["socket"]
        first.create_collection("c")
        first.close()
        assert second.collections() == ["c"]
        with pytest.raises(InvalidArgumentError, match="closed"):
            first.collections()
    assert not os.path.exists(path)


def test_server_without_socket_is_reached_through_its_port(tmp_path, monkeypatch):
    monkeypatch.setenv("WRAPPED_PROGRAM", find_program())
    monkeypatch.setenv("FLOTILLA_BIN", str(Path(__file__).parents[3] / "tests/packages/without-socket"))
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    folder = tmp_path / "data"

    async def count():
        async with await flotilla_db.open_async(folder) as shared:
            return await shared["c"].count()

    with flotilla_db.open(folder) as db:
        db.create_collection("c").upsert({"key": 1})
        assert asyncio.run(count()) == 1
        assert db.api_key in db.console(browser=False)

        os.kill(server_of(folder)["pid"], signal.SIGKILL)
        with pytest.raises(UnavailableError, match="server has stopped"):
            db.collections()
        with socket.create_server(("127.0.0.1", int(db.url.rpartition(":")[2]))) as stranger:
            with pytest.raises(UnavailableError, match="server has stopped"):
                db.collections()
            stranger.setblocking(False)
            pytest.raises(BlockingIOError, stranger.accept)


def test_forked_child_works_beside_its_parent_and_outlives_it(tmp_path):
    script = """
        items.upsert({"key": "before"})
        reader, writer = os.pipe()
        child = os.fork()
        for n in range(30):
            items.upsert({"key": f"{child}/{n}"})
            assert items.get([f"{child}/{n}"])[0].key == f"{child}/{n}"
        if child:
            db.close()
        else:
            os.close(writer)
            os.read(reader, 1)
            print(items.count())
    """
    assert output_of(tmp_path, script) == "61\n"


def test_forked_child_closes_only_its_own_client(tmp_path):
    script = """
        if not os.fork():
            db.close()
            sys.exit()
        print(os.wait()[1], items.count())
    """
    assert output_of(tmp_path, script) == "0 0\n"


def test_client_and_server_survive_ctrl_c_during_a_load(tmp_path):
    script = """
        signal.signal(signal.SIGINT, signal.default_int_handler)
        def rows():
            yield from ({"key": n} for n in range(1500))
            os.killpg(0, signal.SIGINT)
            while True:
                pass
        try:
            items.upsert(rows())
        except KeyboardInterrupt:
            print(items.upsert({"key": "after"}).written)
    """
    assert output_of(tmp_path, script) == "1\n"


def test_heavy_libraries_are_not_imported(tmp_path):
    script = """
        items.upsert({"key": [1]})
        print({"pandas", "polars", "pyarrow", "tqdm", "asyncio"} & set(sys.modules))
    """
    assert output_of(tmp_path, script) == "set()\n"


def test_error_of_a_killed_server_accounts_for_all_rows(tmp_path):
    def rows():
        for n in range(20_000):
            if n == 6500:
                os.kill(server_of(tmp_path)["pid"], signal.SIGKILL)
            yield Record(n)

    with flotilla_db.open(tmp_path) as db:
        with pytest.raises(UnavailableError, match="server has stopped.*server.log") as caught:
            db.create_collection("c").upsert(rows())
        with flotilla_db.open(tmp_path) as reopened:
            stored = {record.key for record in reopened["c"].scan()}
    written = set().union(*caught.value.written)
    assert set(range(2000)) <= written <= stored <= written.union(*caught.value.uncertain)


def test_folder_of_a_newer_version_is_rejected(tmp_path):
    flotilla_db.open(tmp_path).close()
    identity = tmp_path / "NODE"
    identity.write_text(identity.read_text().replace("format ", "format 9", 1))
    with pytest.raises(UnavailableError, match=f"cannot open {tmp_path}.*newer version"):
        flotilla_db.open(tmp_path)


def test_threads_share_a_session(db, items):
    shared = db.session().with_options(read_preference="replica")[items.name]

    def write_and_read(key):
        shared.upsert([Record(key)])
        return shared.get([key])[0].key

    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        assert list(pool.map(write_and_read, range(100))) == list(range(100))


def test_async_calls_overlap_and_can_be_cancelled(folder, items):
    async def main():
        async with await flotilla_db.open_async(folder) as db:
            shared = db[items.name]
            await shared.upsert({"key": range(3000), "text": "x" * 1000}, vectors={})
            cancelled = asyncio.create_task(shared.get([2999]))
            await asyncio.sleep(0)
            assert cancelled.cancel()
            results = await asyncio.gather(*(shared.get([key]) for key in range(200)))
            assert [records[0].key for records in results] == list(range(200))
            # The blocking client also works inside a running loop, as in a notebook.
            assert [record async for record in shared.scan()] == list(items.scan())
            with pytest.raises(flotilla_db.NotFoundError):
                await db["missing"].replace("true", {"key": range(30_000), "text": "x" * 1000}, vectors={})

    asyncio.run(main())


def test_async_calls_wait_for_free_file_descriptors(tmp_path):
    script = """
        import asyncio, resource
        async def main():
            async with await flotilla_db.open_async(".") as shared:
                resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
                print(len(await asyncio.gather(*(shared["c"].count() for _ in range(200)))))
        asyncio.run(main())
    """
    assert output_of(tmp_path, script) == "200\n"


def test_blocking_classes_have_all_async_methods():
    def methods(name):
        return {
            method
            for method, value in vars(getattr(flotilla_db, name)).items()
            if callable(value) and method[0] != "_"
        }

    for name in ("Client", "Collection", "Scan"):
        assert methods(name) == methods(f"Async{name}")
