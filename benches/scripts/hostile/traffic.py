"""The two callers. Each runs in a process of its own until `stop.value` is set."""

import asyncio
import collections
import gc
import itertools
import os
import time

from calls import decode, grpc, rest
from client import Client
from generator import DIMS
from server import FORK

# A server may refuse or end a valid request in these ways.
EXPECTED = {"ok", "exhausted", "deadline", "left"}
# Under load, a refusal during an upload can reset the connection, and a partition can be busy.
EXPECTED_UNDER_LOAD = EXPECTED | {"closed", "unavailable"}


class Attacker:
    def __init__(self, server, attack, calls, options):
        self.server = server
        self.attack = attack
        self.calls = calls
        self.options = options
        self.is_connected = FORK.RawValue("b", options.check)
        self.statuses = collections.Counter()
        self.faults = {}
        # The server can still have the collections of earlier attacks.
        self.nonces = (f"n{len(server.attacks):03}{number:08}" for number in itertools.count())

    def run(self, stop):
        """Returns the number of calls by status, and the unexpected responses. The end of the process closes the connections."""
        gc.freeze()
        asyncio.new_event_loop().run_until_complete(self.send_once() if self.options.check else self.send_until(stop))
        return +self.statuses, list(self.faults.values())

    def client(self):
        # The server penalizes addresses, so the attacker has its own.
        return Client(self.server.port, self.server.keys[self.attack.caller], self.attack.conduct, "127.0.0.2", kept_bytes=1)

    async def send(self, client, call, nonce, timeout_s, patience_s):
        self.statuses["open"] += 1
        start = time.monotonic()
        response = await client.send(call, timeout_s, patience_s, nonce)
        # A model or a node without a response at the deadline counts as unavailable.
        is_late = time.monotonic() - start > timeout_s / 2
        self.statuses.update({"open": -1, response.status: 1})
        is_calm = self.options.check and not (is_late or len(call.body) > 1 << 20 or self.attack.has_restart or self.server.node_ports)
        if response.status not in (EXPECTED if is_calm else EXPECTED_UNDER_LOAD).union(call.allowed) or b"requests_per_minute of" in response.body:
            self.faults[call.route, response.status] = f"{call.route}: {response.status}: {response.body[:300].decode(errors='replace').strip()}"
        return response.status

    async def send_once(self):
        client = self.client()
        nonce = next(self.nonces)
        timeout_s = self.attack.timeout_s if self.attack.is_sequence else self.options.seconds
        patience_s = 0.1 if self.attack.conduct in ("stall", "unread") else self.attack.patience_s
        for call in self.calls:
            while await self.send(client, call, nonce, timeout_s, patience_s) == "closed" and self.attack.has_restart:
                await asyncio.sleep(0.1)

    async def send_until(self, stop):
        clients = [self.client() for _ in range(self.attack.connections)] * self.attack.streams
        for client in clients:
            if any(call.is_grpc for call in self.calls):
                await client.connect_grpc()
            if not all(call.is_grpc for call in self.calls):
                client.idle.append(await client.connect())
        os.nice(10)
        self.tasks = [asyncio.create_task(self.repeat(client, number)) for number, client in enumerate(clients)]
        self.is_connected.value = True
        while not stop.value:
            await asyncio.sleep(0.01)
        for task in filter(asyncio.Task.done, self.tasks):
            task.result()

    async def repeat(self, client, number):
        for turn in itertools.count(number):
            nonce = next(self.nonces)
            for call in self.calls if self.attack.is_sequence else [self.calls[turn % len(self.calls)]]:
                if await self.send(client, call, nonce, self.attack.timeout_s, self.attack.patience_s) != "ok":
                    await asyncio.sleep(0.05)
                    break


def neighbour_call(kind, number):
    """Returns a small call, and a function that checks its response."""
    if kind == "livez":
        return rest("GET /livez"), lambda body: body == b"alive\n"
    key = number % 100
    if kind == "write":
        call = grpc("Records/Upsert", {"collection": "neighbour", "records": [{"key": 100 + key, "payload": {"n": number}}]})
        return call, lambda body: decode(call, body).upserted == 1
    search = {"collection": "neighbour", "vector": [key + number % 9973 / 30_000] * DIMS, "limit": 1, "with_payload": True}
    if kind == "rerank":
        search |= {"rerank": {"model": "model", "query": f"neighbour {number}", "fields": ["text"]}, "rerank_candidates": 1}
    call = grpc("Search/Search", search)
    return call, lambda body: [hit.record.payload["text"].text for hit in decode(call, body).hits] == [f"record {key}"]


class Neighbour:
    """Starts its calls at fixed intervals. If it waited for each response, a long pause of the server would be only one sample."""

    INTERVALS_S = {"search": 0.01, "write": 0.02, "livez": 0.02, "rerank": 0.1}

    def __init__(self, server, uses_model, is_check):
        self.server = server
        self.is_check = is_check
        self.latencies_ms = {kind: [] for kind in self.INTERVALS_S if uses_model or kind != "rerank"}
        self.failures = collections.Counter()

    def run(self, stop):
        """Returns the latencies by kind, and the numbers of failed calls."""
        gc.disable()
        asyncio.run(self.send_until(stop))
        return self.latencies_ms, self.failures

    async def send_until(self, stop):
        async with asyncio.TaskGroup() as tasks:
            for kind in self.latencies_ms:
                tasks.create_task(self.repeat(kind, tasks, stop))

    async def repeat(self, kind, tasks, stop):
        # Like a probe of Kubernetes, each request for `/livez` has a new connection, to each process in turn.
        ports = [self.server.port, *self.server.node_ports]
        shared = Client(self.server.port, self.server.keys["neighbour"])
        for number in itertools.count():
            client = Client(ports[number % len(ports)], "", "reconnect") if kind == "livez" else shared
            tasks.create_task(self.send(client, kind, number))
            await asyncio.sleep(0.1 if self.is_check else self.INTERVALS_S[kind])
            if stop.value:
                return

    async def send(self, client, kind, number):
        call, is_right = neighbour_call(kind, number)
        start = time.monotonic()
        response = await client.send(call, 60 if self.is_check else 3)
        self.latencies_ms[kind].append(1000 * (time.monotonic() - start))
        if response.status != "ok" or not is_right(response.body):
            self.failures[f"{kind} {'wrong' if response.status == 'ok' else response.status}"] += 1
