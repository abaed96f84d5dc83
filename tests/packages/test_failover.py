"""Runs all clients at once against a real cluster, while a node and a router are killed."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from cases import CASES, create_collection, reset_records, run_step
from servers import started_cluster, wait_until

BATCH_RECORDS = 8


@pytest.fixture
def cluster(runners):
    """A cluster with a collection and a connection for each client."""
    with started_cluster() as started:
        for client, runner in runners.items():
            create_collection(started.routers[0], client, partitions=3, replication_factor=3)
            runner.connect(master=[router.url for router in started.routers])
        yield started


class Writer:
    """Inserts and reads new records, and remembers the acknowledged ones. No call may fail."""

    def __init__(self, runner):
        self.runner = runner
        self.acknowledged = {}

    def run(self, stop):
        collection = {"collection": self.runner.client}
        while not stop.is_set():
            numbers = range(len(self.acknowledged), len(self.acknowledged) + BATCH_RECORDS)
            batch = {f"key-{number}": {"number": number} for number in numbers}
            records = [{"key": key, "payload": payload} for key, payload in batch.items()]
            result = self.runner.call(
                "records/upsert", collection | {"records": records, "mode": "insert_only"}
            )
            # A retry with a new request id would conflict with its own first attempt.
            assert (result["inserted"], result["conflicts"]) == (BATCH_RECORDS, [])
            self.acknowledged |= batch
            found = self.runner.call("records/get", collection | {"keys": list(batch), "with_payload": True})
            assert payloads(found) == batch

    def stored(self):
        request = {"collection": self.runner.client, "filter": "number >= 0", "with_payload": True}
        return payloads(self.runner.call("records/scan_stream", request))


def payloads(records):
    return {record["key"]: record["payload"] for record in records}


def wait_for_progress(futures):
    """Waits for ten more batches of each writer, and raises the error of a failed one."""
    goals = {writer: len(writer.acknowledged) + 10 * BATCH_RECORDS for writer in futures}

    def has_progressed():
        for future in futures.values():
            if future.done():
                future.result()
        return all(len(writer.acknowledged) >= goal for writer, goal in goals.items())

    wait_until(has_progressed, "each client has written more records")


def node_with_most_leaders(cluster):
    router = cluster.routers[-1]
    status = max(router.call("cluster/nodes")["nodes"], key=lambda node: node["leaders"])
    addresses = {
        node["id"]: node["address"] for node in router.call("cluster/describe")["placement"]["nodes"]
    }
    return next(node for node in cluster.nodes if node.address == addresses[status["node"]])


def test_writes_are_applied_once_while_a_router_and_a_node_are_killed(cluster, runners):
    writers = [Writer(runner) for runner in runners.values()]
    stop = threading.Event()
    with ThreadPoolExecutor(len(writers)) as pool:
        futures = {writer: pool.submit(writer.run, stop) for writer in writers}
        try:
            wait_for_progress(futures)
            cluster.routers[0].kill()
            wait_for_progress(futures)
            node_with_most_leaders(cluster).kill()
            wait_for_progress(futures)
        finally:
            stop.set()
    for writer, future in futures.items():
        future.result()
        assert writer.stored() == writer.acknowledged


def test_data_cases_pass_from_the_moment_of_a_kill(cluster, runners):
    def run_cases(runner):
        for steps in CASES["data"].values():
            variables = {"$vms": runner.client}
            for step in steps:
                run_step(runner, step, variables)
            reset_records(runner, runner.client)

    node_with_most_leaders(cluster).kill()
    cluster.routers[0].kill()
    with ThreadPoolExecutor(len(runners)) as pool:
        list(pool.map(run_cases, runners.values()))
