"""Counts the instructions that the server executes for gets, searches and upserts, outside the kernel.

  python instructions.py --bin PREVIOUS --bin CURRENT

Runs each server under callgrind, with 10,000 records of 384 dimensions that it has written itself. Prints the counts per call, and their
ratio to those of the first server. They include background work, so leave a core free: on a busy machine, those of upserts were up to 42 % higher.
It also counts the calls of the allocator, of `memcpy`, of the clock, and the polls of tasks. Repeat a `--bin` to see the variation.
Requires x86-64, valgrind, grpcio, protobuf and numpy.
"""
import argparse
import collections
import ctypes
import http.client
import json
import pathlib
import re
import socket
import struct
import subprocess
import tempfile
import time
import uuid

import grpc
import numpy
from google.protobuf import descriptor_pb2, message_factory

DIMS = 384
RECORDS = 10_000
DESCRIPTORS = pathlib.Path(__file__).parents[2] / "proto/src/generated/flotilla.bin"
# The functions for each further count.
COUNTED = {
    "allocations": r"__rust_(alloc|realloc|alloc_zeroed)$",
    "copies": r"__mem(cpy|move)_",
    "clock readings": r"^clock_gettime",
    "polls": r"task::raw::poll",
}
MESSAGES = message_factory.GetMessages(list(descriptor_pb2.FileDescriptorSet.FromString(DESCRIPTORS.read_bytes()).file))


def deny_auxiliary_vector():
    """Lets `prctl(PR_GET_AUXV)` fail. Valgrind 3.19 passes it to the kernel, which returns an address that valgrind has unmapped."""
    load, jump_if_equal, result = 0x20, 0x15, 0x06
    steps = [
        (load, 0, 0, 0), (jump_if_equal, 0, 3, 157),  # the system call prctl on x86-64
        (load, 0, 0, 16), (jump_if_equal, 0, 1, 0x41555856),  # its first argument
        (result, 0, 0, 0x50016), (result, 0, 0, 0x7FFF0000),  # EINVAL, or allow
    ]
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    prctl = ctypes.CDLL(None).prctl
    prctl(38, 1, 0, 0, 0)  # PR_SET_NO_NEW_PRIVS
    prctl(22, 2, struct.pack("HP", len(steps), ctypes.addressof(program)))  # PR_SET_SECCOMP


class Server:
    def __init__(self, command, folder):
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self.port = probe.getsockname()[1]
        arguments = ["up", "--data", f"{folder}/data", "--port", str(self.port)]
        self.process = subprocess.Popen(command + arguments, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        assert self.process.stdout.readline(), "the server did not start"
        self.channel = grpc.insecure_channel(f"127.0.0.1:{self.port}")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait()

    def call(self, method, request, **fields):
        message = MESSAGES[f"flotilla.v1.{request}"](**fields)
        return self.channel.unary_unary(f"/flotilla.v1.{method}")(message.SerializeToString())

    def connect(self):
        self.http = http.client.HTTPConnection("127.0.0.1", self.port)

    def rest(self, method, path, body=None):
        self.http.request(method, f"/collections/c{path}", body and json.dumps(body), {"content-type": "application/json"})
        response = self.http.getresponse()
        text = response.read()
        assert response.status == 200, text
        return json.loads(text)["result"]


def vector(n):
    return numpy.random.default_rng(n).standard_normal(DIMS).round(4).tolist()


def upsert(server, first, count, key=lambda n: {"number": n}):
    records = [
        {"key": key(n), "vectors": {"default": {"values": vector(n)}}, "payload": {"n": {"integer": n}}}
        for n in range(first, first + count)
    ]
    server.call("Records/Upsert", "UpsertRequest", collection="c", records=records)


def uuid_key(n):
    return {"text": str(uuid.uuid5(uuid.NAMESPACE_OID, str(n)))}


def search(server, n, **fields):
    server.call("Search/Search", "SearchRequest", collection="c", vector={"values": vector(RECORDS + n)}, limit=10, **fields)


def qdrant_filtered_search(server, n):
    server.rest("POST", "/points/query", {"query": vector(25_000 + n), "filter": {"must_not": [{"has_id": [n, n + 1]}]}})


def qdrant_upsert(server, n):
    server.rest("PUT", "/points?wait=true", {"points": [{"id": 30_000 + n, "vector": vector(n), "payload": {"n": n}}]})


# The name, the number of calls, and the function for call n.
WORKLOADS = [
    ("get", 500, lambda server, n: server.call("Records/Get", "GetRequest", collection="c", keys=[{"number": n}], with_payload=True)),
    ("search", 500, search),
    ("search, Qdrant REST", 500, lambda server, n: server.rest("POST", "/points/query", {"query": vector(20_000 + n)})),
    ("with a filter", 200, lambda server, n: search(server, 5_000 + n, filter={"expression": "n >= 100 and n != 500"})),
    ("with a filter, Qdrant REST", 200, qdrant_filtered_search),
    ("upsert of 1", 400, lambda server, n: upsert(server, 20_000 + n, 1)),
    ("upsert of 1, Qdrant REST", 400, qdrant_upsert),
    ("upsert of 100", 10, lambda server, n: upsert(server, 40_000 + 100 * n, 100)),
    ("upsert of 100, UUID keys", 10, lambda server, n: upsert(server, 50_000 + 100 * n, 100, uuid_key)),
]


def fill(binary, folder):
    with Server([binary], folder) as server:
        server.connect()
        server.rest("PUT", "", {"vectors": {"size": DIMS, "distance": "Cosine"}})
        for first in range(0, RECORDS, 1_000):
            upsert(server, first, 1_000)
        while server.rest("GET", "")["indexed_vectors_count"] < RECORDS:
            time.sleep(1)
        # A quiet server removes its old log within a minute. This happens once, and must not count as a part of the calls.
        time.sleep(60)


def totals(profile):
    """Returns the instructions in a dump of callgrind, and the calls of the COUNTED functions."""
    calls = collections.Counter()
    for function, count in re.findall(r"^cfn=(.*?)(?:'\d+)?\ncalls=(\d+)", profile, re.MULTILINE):
        calls[function] += int(count)
    counted = [sum(count for function, count in calls.items() if re.search(pattern, function)) for pattern in COUNTED.values()]
    return numpy.array([int(re.search(r"^(?:summary|totals): (\d+)", profile, re.MULTILINE)[1]), *counted])


def measure(binary, workloads):
    """Returns the totals per call of each workload."""
    counts = []
    with tempfile.TemporaryDirectory() as folder:
        fill(binary, folder)
        # Without fair scheduling, a thread that spins for another one can keep the server from starting.
        callgrind = ["valgrind", "--tool=callgrind", "--fair-sched=yes", "--compress-strings=no", f"--callgrind-out-file={folder}/counts"]
        with Server([*callgrind, binary], folder) as server:
            for dump, (_, calls, work) in enumerate(workloads, 1):
                server.connect()
                for n in range(calls, calls + calls // 5):
                    work(server, n)
                control = lambda option: subprocess.run(["callgrind_control", option, str(server.process.pid)], capture_output=True)
                control("--zero")
                for n in range(calls):
                    work(server, n)
                control("--dump")
                counts.append(totals(pathlib.Path(f"{folder}/counts.{dump}").read_text()) / calls)
    return counts


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", action="append", required=True)
    parser.add_argument("--workloads", default=".*", help="a pattern for their names")
    options = parser.parse_args()
    deny_auxiliary_vector()
    workloads = [workload for workload in WORKLOADS if re.fullmatch(options.workloads, workload[0])]
    results = numpy.array([measure(binary, workloads) for binary in options.bin])
    for (name, _, _), by_kind in zip(workloads, results.transpose(1, 2, 0)):
        for kind, counts in zip(["instructions", *COUNTED], by_kind):
            print(f"{name:26} {kind:14}", *(f"{count:12,.1f} {count / counts[0]:6.3f}" for count in counts))


if __name__ == "__main__":
    main()
