"""A cluster with nodes and routers of two platforms."""

import itertools
from contextlib import ExitStack
from random import Random

import pytest
from programs import NATIVE, Overloaded, wait_until
from suite import free_port

PARTITIONS = 3
SETTINGS = {
    # A replica that misses a seal needs a Raft snapshot.
    "raft_entries_kept": 0,
    "storage_seal_rows": 16,
    # An emulated node must not lose its leadership because it is slow.
    "raft_heartbeat_ms": 1000,
}


def upsert_with_retries(router, records):
    """With a seal after each write, an emulated node on a busy machine falls behind and asks for a retry."""

    def is_accepted():
        try:
            router.upsert("items", records)
        except Overloaded as refusal:
            assert "too many rows wait to be written" in str(refusal)
            return False
        return True

    wait_until(is_accepted, "the seals catch up")


class Cluster(ExitStack):
    """Three nodes, and a router of each platform."""

    def __init__(self, platforms, folder):
        super().__init__()
        self.platforms = platforms
        self.folder = folder
        self.ports = [(free_port(), free_port()) for _ in platforms]
        self.keys = itertools.count()
        self.written = set()
        self.routers = []

    def start_node(self, index):
        port, peer_port = self.ports[index]
        arguments = ["node", "--data", self.folder / str(index), "--port", port, "--peer-port", peer_port]
        arguments.append(f"--seed=127.0.0.1:{self.ports[0][1]}" if index > 0 else "--bootstrap")
        return self.enter_context(self.platforms[index].serve(*arguments, settings=SETTINGS))

    def start_router(self, platform):
        nodes = [f"--node=127.0.0.1:{port}" for port, _ in self.ports]
        self.routers.append(self.enter_context(platform.serve("router", "--port=0", *nodes)))

    def run(self, *arguments):
        return NATIVE.run(*arguments, "--to", self.routers[0].url)

    def wait_until_healthy(self):
        self.run("ctl", "health", "--nodes=3", "--wait=240")

    def write(self):
        for router in self.routers * 2:
            keys = list(itertools.islice(self.keys, 60))
            upsert_with_retries(router, [record(key) for key in keys])
            router.call("records/delete", collection="items", keys=keys[:5])
            self.written.update(keys[5:])

    def do_all_replicas_respond(self):
        report = self.routers[0].call("cluster/verify", collection="items")
        assert report["divergent"] == 0, report
        return not any(replica["error"] for replica in report["replicas"])

    def assert_replicas_are_equal(self):
        self.wait_until_healthy()
        # A replica that lacks few entries counts as healthy, even while it waits for a Raft snapshot.
        wait_until(self.do_all_replicas_respond, "all replicas have caught up")
        self.run("verify")
        for router in self.routers:
            replicas = router.verify("items")
            assert len(replicas) == 3 * PARTITIONS
            assert len({(replica["partition"], replica["digest"]) for replica in replicas}) == PARTITIONS
            assert router.records("items").keys() == self.written


def record(key):
    random = Random(key)
    # The normalization of cosine vectors must have the same result on all replicas.
    values = [random.gauss(0, 3) for _ in range(67)]
    return {"key": key, "payload": {"text": f"größe {key}"}, "vectors": {"full": values, "half": values}}


@pytest.mark.parametrize("direction", ["from_native", "to_native"])
def test_replicas_are_equal_after_writes_and_a_raft_snapshot(platform, direction, folder):
    sender, receiver = (NATIVE, platform) if direction == "from_native" else (platform, NATIVE)
    # Whichever of the first two nodes leads, the third one receives its snapshot from the other platform.
    with Cluster([sender, sender, receiver], folder) as cluster:
        nodes = [cluster.start_node(index) for index in range(3)]
        cluster.start_router(sender)
        cluster.start_router(receiver)
        cluster.wait_until_healthy()
        schema = ["--vector=full:67:cosine", "--vector=half:67/f16:cosine", "--field=text:text"]
        cluster.run("collections", "create", "items", f"--partitions={PARTITIONS}", "--replicas=3", *schema)
        cluster.write()
        cluster.assert_replicas_are_equal()

        def has_received_snapshot():
            nodes[2].process.kill()
            nodes[2].process.wait()
            cluster.write()
            nodes[2] = cluster.start_node(2)
            cluster.assert_replicas_are_equal()
            return "received a snapshot" in nodes[2].process.log()

        # Leaders purge their logs in the background, so an early restart can still catch up from the log.
        wait_until(has_received_snapshot, "the restarted node receives a Raft snapshot")
        cluster.write()
        cluster.assert_replicas_are_equal()
