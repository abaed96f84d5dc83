"""Kills a server during concurrent writes, and compares all records after each restart."""

import threading
from concurrent.futures import ThreadPoolExecutor, wait
from http.client import HTTPException
from random import Random

from programs import TIMEOUT_S, Overloaded

WRITERS = 3
KEYS_PER_WRITER = 150
# Every few writes seal a segment and fill a file of the log.
SETTINGS = {"storage_seal_rows": 16, "log_segment_bytes": 4096, "log_lanes": 1}
SPEC = {
    "name": "items",
    "vectors": {"default": {"dims": 2, "distance": "euclidean"}},
    # Without a history, merges also remove files.
    "annotations": {"flotilla.history_seconds": "0"},
}


class Writer:
    """Writes its own keys, and tracks their possible contents. None stands for a missing record."""

    def __init__(self, number):
        self.keys = range(number * KEYS_PER_WRITER, (number + 1) * KEYS_PER_WRITER)
        self.acknowledged = dict.fromkeys(self.keys)
        self.pending = {}

    def write(self, server, random):
        keys = random.sample(self.keys, 6)
        if random.random() < 0.25:
            self.pending = dict.fromkeys(keys)
            server.call("records/delete", collection="items", keys=keys)
        else:
            payload = {"text": random.randbytes(60).hex()}
            vectors = {"default": [random.randrange(1000), 1]}
            self.pending = dict.fromkeys(keys, (payload, vectors))
            server.upsert("items", [{"key": key, "payload": payload, "vectors": vectors} for key in keys])
        self.acknowledged |= self.pending

    def check(self, records):
        found = {key: records.get(key) for key in self.keys}
        # The interrupted write is either complete or absent.
        if found != self.acknowledged | self.pending:
            assert found == self.acknowledged
        self.acknowledged = found
        self.pending = {}


def kill_during_writes(server, writers, random):
    acknowledgements = threading.Semaphore(0)
    killed = threading.Event()
    writes = random.randint(1, 30)

    def keep_writing(writer, random):
        try:
            while True:
                try:
                    writer.write(server, random)
                    acknowledgements.release()
                except Overloaded:
                    # The seals lag on a busy machine. A refused write must have no effect.
                    print("a write was refused")
                    writer.pending = {}
        except (OSError, HTTPException):
            if not killed.is_set():
                raise
        finally:
            # A failure ends the wait below.
            acknowledgements.release(writes)

    with ThreadPoolExecutor(WRITERS) as pool:
        tasks = [pool.submit(keep_writing, writer, Random(random.random())) for writer in writers]
        try:
            for _ in range(writes):
                assert acknowledgements.acquire(timeout=TIMEOUT_S)
        finally:
            killed.set()
            server.process.kill()
            server.process.wait()
            # Under Wine, a connection can outlive its killed process.
            while wait(tasks, timeout=1).not_done:
                print("a connection is still open")
                server.disconnect()
    for task in tasks:
        task.result()


def check(server, writers):
    records = server.records("items")
    for writer in writers:
        writer.check(records)


def test_kills_lose_no_acknowledged_write(platform, data, pytestconfig):
    writers = [Writer(number) for number in range(WRITERS)]
    files = set()
    for seed in range(pytestconfig.getoption("kills")):
        print("seed", seed)
        with platform.up(data, **SETTINGS) as server:
            if seed == 0:
                server.call("collections/create", spec=SPEC)
            check(server, writers)
            kill_during_writes(server, writers, Random(seed))
        files.update(data.rglob("*"))
    with platform.up(data, **SETTINGS) as server:
        check(server, writers)
        server.verify("items")
    removed = [file for file in files if not file.exists()]
    assert any(file.suffix == ".wal" for file in removed), "the log has not rotated"
    assert any(file.name == "SEGMENT" for file in removed), "no segments were merged"
