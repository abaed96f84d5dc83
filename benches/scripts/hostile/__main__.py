"""Measures how the valid requests of a hostile tenant affect its neighbour. `attacks.py` contains the attacks.

  python benches/scripts/hostile --bin FLOTILLA [ATTACK ...]

Prints one line per attack, with `!` behind each value that misses its bar:

  search, write, rerank   the neighbour's p99 in ms: at most 3 times the median of the lines `alone`, plus 10 ms
  livez                   the slowest response in ms: at most 100
  MiB                     the peak of the anonymous memory of a process: at most 120 % of `memory.max_heap_mb`, which is 512
  elect                   elections in a cluster: none
  idle                    seconds from the end of the attack until the server is idle, including its background work
  cpu                     CPU seconds of the server

The attacker's statuses follow; `open` calls had no response at the end. Exits with 1 after a missed bar, a failed call of the neighbour,
an unexpected status or a panic, and if an RPC has no attack. Requires Linux, Python 3.11, protobuf 6.33 and hpack.

With `--apart`, the neighbour has a server of its own on the same machine. A bar that it still misses shows a shortage of cores or of
the disk, which no queue of the server causes.

With `--stops`, it instead abandons each call after 100 ms, and prints the CPU time that the server uses afterwards. This includes the
release of memory, committed writes and their background work.
"""

import argparse
import asyncio
import contextlib
import fnmatch
import math
import os
import resource
import signal
import statistics
import sys
import time

import generator
from attacks import ATTACKS, Attack
from calls import public_routes
from server import FORK, HEAP_MB, ModelProvider, Server, ServerFailure, child
from traffic import Attacker, Neighbour, neighbour_call

COLUMNS = ["search", "write", "rerank", "livez", "MiB", "elect", "idle", "cpu"]
ALONE = Attack(lambda _: [], connections=0, uses_model=True)
IDLE_WAIT_S = 3


class Benchmark:
    def __init__(self, options, provider):
        self.options = options
        self.provider = provider
        self.server = None
        self.server_apart = None
        self.peak_mb = 0
        self.bars = {"MiB": 1.2 * HEAP_MB}
        self.routes = public_routes()
        self.attacked_routes = set()
        self.failed = []

    def close_server(self):
        if self.server:
            self.server.close()
        self.server = None

    def generate(self, attack):
        if not self.server:
            self.server = Server(self.options, self.provider)
            self.server.start()
            self.routes |= {f"MCP {name}" for name in self.server.tools()}
        source = generator.Generator(self.server, self.options.seed, self.options.small)
        source.collection(generator.neighbour, "neighbour")
        return list(attack.generate(source))

    def watch(self, seconds=math.inf, pipe=None):
        """Samples the memory for some time, or until the pipe has a result."""
        end = time.monotonic() + seconds
        while time.monotonic() < end and not (pipe and pipe.poll()):
            self.server.check_processes()
            self.peak_mb = max(self.peak_mb, self.server.memory_mb())
            time.sleep(0.01)

    def result(self, pipe):
        self.watch(pipe=pipe)
        return pipe.recv()

    def wait_until_idle(self):
        """Returns the seconds until each process uses at most about 20 % of a core."""
        start = time.monotonic()
        while (waited_s := time.monotonic() - start) < IDLE_WAIT_S:
            before_s = self.server.cpu_s()
            self.watch(0.15)
            if self.server.cpu_s() - before_s < 0.035 * len(self.server.processes):
                return waited_s
        return math.inf

    def restart(self):
        """Returns the seconds until the neighbour gets a response."""
        self.watch(0.1 if self.options.small else 1)
        self.server.kill()
        start = time.monotonic()
        self.server.start()
        self.server.send(neighbour_call("search", 0)[0], "neighbour")
        return time.monotonic() - start

    def measure(self, attack, calls):
        """Returns the values by column, further notes, and faults."""
        server = self.server
        is_check = self.options.check
        if not is_check:
            self.wait_until_idle()
        self.peak_mb = self.provider.texts.value = 0
        server.attacks.append(attack)
        stop = FORK.RawValue("b")
        values = {}
        notes = []
        terms = {} if attack.has_restart else server.terms()
        with contextlib.ExitStack() as stack:
            attacker = Attacker(server, attack, calls, self.options)
            with child(attacker.run, stop) as outcome:
                server.wait_until("connections", lambda: attacker.is_connected.value)
                if attack.has_restart:
                    notes.append(f"restart {self.restart():.1f} s")
                start_cpu_s = server.cpu_s()
                neighbour = stack.enter_context(child(Neighbour(self.server_apart or server, attack.uses_model, is_check).run, stop))
                self.watch(math.inf if is_check else self.options.seconds, outcome)
                stop.value = True
                statuses, faults = self.result(outcome)
            if not is_check:
                values["idle"] = self.wait_until_idle()
            latencies_ms, failures = self.result(neighbour)
        server.check()
        for kind, samples in latencies_ms.items():
            values[kind] = max(samples) if kind == "livez" else sorted(samples)[math.ceil(0.99 * len(samples)) - 1]
        values |= {"MiB": self.peak_mb, "cpu": server.cpu_s() - start_cpu_s}
        if terms:
            values["elect"] = sum(term - (terms.get(group) or term) for group, term in server.terms().items())
        notes += [f"{status} {count}" for status, count in statuses.most_common()]
        if self.provider.texts.value:
            notes.append(f"texts for the model {self.provider.texts.value}")
        if failures:
            faults.append("neighbour: " + ", ".join(f"{failure} {count}" for failure, count in failures.items()))
        return values, notes, faults

    async def abandon(self, attack, call, number):
        """Returns the server's CPU milliseconds after the client has left, or `None` if the call ends earlier."""
        client = Attacker(self.server, attack, [], self.options).client()
        response = await client.send(call, attack.timeout_s, 0.1, f"n{number:011}")
        client.close()
        # The event loop closes the socket in its next round.
        await asyncio.sleep(0)
        start_s = self.server.cpu_s()
        if response.status == "left":
            self.wait_until_idle()
            return 1000 * (self.server.cpu_s() - start_s)

    def print_stops(self, name, attack):
        calls = self.generate(attack)
        # After a pause of the writes, the server seals and merges the records that prepare the attack.
        self.watch(IDLE_WAIT_S)
        self.wait_until_idle()
        stops = [(asyncio.run(self.abandon(attack, call, number)), call.route) for number, call in enumerate(calls)]
        if stops := sorted(stop for stop in stops if stop[0] is not None):
            print(f"{name:24}{len(stops):3} calls, median {stops[len(stops) // 2][0]:6.1f} ms, most {stops[-1][0]:6.1f} ms: {stops[-1][1]}", flush=True)
        self.close_server()

    def run(self, name, attack):
        values, notes, faults = {}, [], []
        try:
            calls = self.generate(attack)
            if not attack.is_sequence:
                calls = [call for call in calls if fnmatch.fnmatch(call.route, self.options.route)]
            self.attacked_routes |= {call.route for call in calls}
            values, notes, faults = self.measure(attack, calls) if calls or attack is ALONE else ({}, ["no calls"], [])
        except ServerFailure as failure:
            faults.append(str(failure))
        missed = {column for column, value in values.items() if value > self.bars.get(column, math.inf)}
        cells = [cell(column, values.get(column)) + ("!" if column in missed else " ") for column in COLUMNS]
        print(f"{name:24}{''.join(cells)} {', '.join(notes)}", *(f"  ! {fault}" for fault in faults), sep="\n", flush=True)
        if missed or faults:
            self.failed.append(name)
        # With a new server, the work and the memory of this attack do not count for the next one.
        if missed or faults or not (self.options.check and self.options.small):
            self.close_server()
        return values


def cell(column, value):
    if value is None or value == math.inf:
        return f"{'-' if value is None else f'>{IDLE_WAIT_S}':>7}"
    return f"{value:7.0f}" if column in ("MiB", "elect") else f"{value:7.1f}"


def parse_options():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, epilog="attacks: " + " ".join(ATTACKS)
    )
    parser.add_argument("--bin", required=True, type=os.path.abspath)
    parser.add_argument("--seconds", type=float, default=3, help="duration of each attack; with --check, the timeout of each call")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keys", action="store_true", help="the callers have keys without tenants")
    parser.add_argument("--cluster", action="store_true", help="three nodes and a router")
    parser.add_argument("--apart", action="store_true", help="the neighbour shares only the machine")
    parser.add_argument("--route", default="*", help="send only the calls that match, such as '/v1/*' or '*/Count'")
    parser.add_argument("--check", action="store_true", help="send each call once, and ignore times and elections")
    parser.add_argument("--stops", action="store_true", help="measure how quickly abandoned calls stop")
    parser.add_argument("--small", action="store_true", help="small requests and collections")
    parser.add_argument("attacks", nargs="*", metavar="ATTACK", help="a name, or a pattern such as 'known_*'")
    options = parser.parse_args()
    for pattern in options.attacks:
        if not fnmatch.filter(ATTACKS, pattern):
            parser.error(f"no attack matches {pattern}")
    return options


def main():
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
    provider = ModelProvider(delay_s=0 if options.check else 0.2)
    benchmark = Benchmark(options, provider)
    attacks = {name: attack for name, attack in ATTACKS.items() if any(fnmatch.fnmatch(name, pattern) for pattern in options.attacks or ["*"])}
    with child(provider.serve_forever), contextlib.ExitStack() as stack:
        stack.callback(benchmark.close_server)
        if options.apart:
            benchmark.generate(ALONE)
            benchmark.server_apart, benchmark.server = benchmark.server, None
            stack.callback(benchmark.server_apart.close)
        if options.stops:
            for name, attack in attacks.items():
                if attack.conduct == "normal" and not attack.is_sequence:
                    benchmark.print_stops(name, attack)
            return
        print(f"{'attack':24}" + "".join(f"{column:>7} " for column in COLUMNS), flush=True)
        if not options.check:
            # With a single run, one pause of the machine would loosen all bars.
            runs = [benchmark.run("alone", ALONE) for _ in range(3)]
            alone = {kind: statistics.median(run.get(kind, 0) for run in runs) for kind in ["search", "write", "rerank"]}
            benchmark.bars |= {kind: 3 * p99 + 10 for kind, p99 in alone.items()} | {"livez": 100, "elect": 0}
        for name, attack in attacks.items():
            benchmark.run(name, attack)
    if not options.attacks and options.route == "*":
        benchmark.failed += [f"no attack on {route}" for route in sorted(benchmark.routes - benchmark.attacked_routes)]
    if benchmark.failed:
        sys.exit("FAILED: " + ", ".join(benchmark.failed))


if __name__ == "__main__":
    main()
