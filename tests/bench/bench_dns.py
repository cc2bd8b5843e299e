"""One DNS worker beside NSD, Knot and BIND on the same zone: what it costs, and whether what was promised holds.

Run by ``make bench``. 1,000 services of 5 instances each. The server is pinned to one core, the generator (this
process) to another; the contenders take turns in rounds of half a second within one run, because a shared machine
drifts. The figure is the time on a CPU of all threads of the server's process tree (schedstat) by answers received:
rates depend on the generator, this hardly does. The others come from Debian (nsd, knot, bind9); missing ones are named.

    bench_dns.py                                    everything, three to four minutes; the tables go to standard output
    bench_dns.py A changes                          the rows whose names begin so
    bench_dns.py --page docs/dns-performance.md     the tables go to their place in that page
"""

from __future__ import annotations

import asyncio
import os
import random
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from discovery.feed import frames
from harness.bench import http_load
from harness.bench.dns_load import Generator, measure_latencies, on_cpu_s, pin, quantile, rss_mib, user_system_s
from harness.bench.dns_ours import MINIMAL, ChangeGenerator, check_zone, running_workers
from harness.bench.dns_parts import response_costs
from harness.bench.dns_peers import REFERENCE_SERVERS, Server, running
from harness.bench.dns_sample import query_mixes, zone_file
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, publishing
from harness.cluster.nodes import Node

MANY_SERVICES = 20_000  # of 5: 100,000 instances
ROUND_S, ROUNDS, WARM_S = 0.5, 7, 1.5
ROUNDS_OF_OURS = 11  # of one of ours beside another: small differences
CPUS = sorted(os.sched_getaffinity(0))
SERVER_CPU, GENERATOR_CPU = CPUS[0], CPUS[-1]
CHANGES_PER_S = 500
PROBES_PER_S = 1000
LATENCY_S, LATENCY_ROUNDS = 1.2, 5
HALF_LOAD_MAX_PER_S = 60_000  # more a generator that paces itself does not do
TCP_CONNECTIONS, TCP_CLIENTS, TCP_MORE_US = 2000, 40, 2000

QUESTIONS = "CPU time an answer"
LATENCY = "Latency"
MEMORY = "Resident memory"
NONE = "\u2013"
PARTS = "An answer in the worker's own code, without the kernel"
GOALS = {  # by NSD, by BIND
    "A": ("A, 5 records", {"NSD": 1.3, "BIND": 0.9}),
    "mixed": (
        "mixed: 60 % A, 20 % AAAA without records, 10 % SRV, 5 % instances, 5 % NXDOMAIN",
        {"NSD": 1.5},
    ),
    "random case": ("A, random letter case", {"NSD": 1.6}),
    "NXDOMAIN flood": ("NXDOMAIN, every name another", {"NSD": 1.6}),
}
WORKERS_MOST, CHANGES_MOST, HTTP_MOST, TCP_MOST, MEMORY_MOST_MIB = 1.1, 1.3, 2.0, 3.0, 180

Meanwhile = Callable[[], None]


def nothing() -> None:
    """What happens meanwhile, usually."""


class Contender(NamedTuple):
    """Who takes a turn: a server, and what happens to it meanwhile."""

    name: str
    server: Server
    meanwhile: Meanwhile = nothing


class Flow(NamedTuple):
    """Sockets of the generator, and how many questions are open on each."""

    sockets: int = 8
    outstanding: int = 16


USUAL = Flow()
MANY_OPEN = Flow(32, 16)  # enough for the kernel to share out, and for two workers' batches


@dataclass
class Result:
    """What the rounds of one contender under one load came to."""

    us: list[float] = field(default_factory=list)
    rates: list[float] = field(default_factory=list)
    user_s: float = 0.0
    system_s: float = 0.0

    @property
    def median_us(self) -> float:
        return statistics.median(self.us[1:])

    def by(self, other: Result) -> Range:
        """The ratio of neighbouring rounds, without the one to warm up."""
        return Range.of([a / b for a, b in zip(self.us[1:], other.us[1:], strict=True)])

    def __str__(self) -> str:
        share = 100 * self.system_s / max(self.user_s + self.system_s, 1e-9)
        return f"{self.median_us:.2f} us ({share:.0f} % kernel, {statistics.median(self.rates[1:]) / 1000:.0f}k/s)"


def measure(contender: Contender, packets: Sequence[bytes], result: Result, seconds: float, flow: Flow = USUAL) -> None:
    """One round."""
    pids = contender.server.pids
    start = random.randrange(len(packets))
    generator = Generator(contender.server.port, packets, start, **flow._asdict(), networks=True)
    try:
        before, split, began = on_cpu_s(pids), user_system_s(pids), time.monotonic()
        answers = generator.run(seconds, contender.meanwhile)
        used, took, after = on_cpu_s(pids) - before, time.monotonic() - began, user_system_s(pids)
    finally:
        generator.close()
    if not answers:
        raise RuntimeError(f"{contender.name} did not answer")
    result.us.append(1e6 * used / answers)
    result.rates.append(answers / took)
    result.user_s += after[0] - split[0]
    result.system_s += after[1] - split[1]


def compare(
    title: str, packets: Sequence[bytes], contenders: Sequence[Contender], flow: Flow = USUAL, rounds: int = ROUNDS
) -> dict[str, Result]:
    """All under one load by turns; what each came to, by name."""
    results = {contender.name: Result() for contender in contenders}
    for seconds in (WARM_S, *[ROUND_S] * rounds):
        for contender in contenders:
            measure(contender, packets, results[contender.name], seconds, flow)
    say(title, " | ".join(f"{name} {result}" for name, result in results.items()))
    return results


def say(title: str, text: str) -> None:
    """How far it has come."""
    print(f"{title:26} {text}", file=sys.stderr, flush=True)


class Bench:
    """Everything that runs beside each other, and the rows made of it."""

    def __init__(self, stack: ExitStack, folder: Path, report: Report) -> None:
        self.stack, self.folder, self.report = stack, folder, report
        self.server, self.feed = stack.enter_context(running_workers(folder))
        bare, _ = stack.enter_context(running_workers(folder, settings=MINIMAL))
        found = [
            stack.enter_context(running(peer, folder / peer.name, zone_file(), check_zone))
            for peer in REFERENCE_SERVERS
        ]
        self.peers = [Contender(server.name, server) for server in found if server is not None]
        self.bare = Contender("clients not counted, no forwarding", bare)
        self.all = [Contender("ours", self.server), *self.peers]
        for contender in (*self.all, self.bare):
            check_zone(contender.server)
            pin(contender.server.pids, SERVER_CPU)
        self.loads = query_mixes()
        names = [peer.name for peer in REFERENCE_SERVERS]
        heads = [f"by {name} (range)" if name == "NSD" else f"by {name}" for name in names]
        report.table(QUESTIONS, "questions", "ours", *heads)
        report.table(LATENCY, "case", "p50", "p99", "p99.9", "lost")
        report.table(MEMORY, "100,000 instances, 300,000 records", "MiB")
        report.table(PARTS, "answer", "us")

    def questions(self, title: str) -> None:
        """Beside the others; of the simplest kind also what the features cost."""
        what, goals = GOALS[title]
        results = compare(title, self.loads[title], self.all if title != "A" else [*self.all, self.bare])
        first = results["ours"]
        self._row(what, first, results)
        if self.bare.name in results:
            self._row(f"{what}, {self.bare.name}", results[self.bare.name], results)
        refused = self._refused()
        for peer, most in goals.items():
            if peer in results:
                self.report.check_goal(f"CPU time by {peer}'s: {what}", first.by(results[peer]), most, invalid=refused)

    def _row(self, what: str, first: Result, results: dict[str, Result]) -> None:
        cells = []
        for name in (peer.name for peer in REFERENCE_SERVERS):
            ratio = first.by(results[name]) if name in results else None
            cells.append(NONE if ratio is None else str(ratio) if name == "NSD" else f"{ratio.median:.2f}")
        self.report.row(QUESTIONS, what, f"{first.median_us:.2f} us", *cells)

    def _refused(self) -> str:
        """Rate limiting is to count here, not to refuse: what is not answered costs less."""
        self.feed.discard_frames()
        counts = {sample.name: sample.value for sample in self.feed.receive(frames.Stats).samples}
        refused = counts["dns_rate_dropped_total"] + counts["dns_rate_slipped_total"]
        return f"{refused:.0f} questions were refused" if refused else ""

    def changes(self, title: str) -> None:
        """Beside itself without changes, in the same rounds; the others' zones stand still."""
        changes = ChangeGenerator(self.feed, CHANGES_PER_S)
        contenders = [Contender("changing", self.server, changes), Contender("quiet", self.server)]
        results = compare(title, self.loads["mixed"], contenders, rounds=ROUNDS_OF_OURS)
        reached = changes.sent / (WARM_S + ROUNDS_OF_OURS * ROUND_S)
        say(title, f"{reached:.0f} changes a second were sent")
        void = "" if reached > 0.95 * CHANGES_PER_S else f"only {reached:.0f} changes a second were sent"
        ratio = results["changing"].by(results["quiet"])
        rate = statistics.median(results["quiet"].rates[1:]) / 1000
        promise = f"CPU time with {CHANGES_PER_S} changes a second by that without, at {rate:.0f}k questions/s"
        self.report.check_goal(promise, ratio, CHANGES_MOST, invalid=void)

    def two_workers(self, title: str) -> None:
        """Both on the server's core, beside one."""
        with running_workers(self.folder, workers=2) as (both, _):
            pin(both.pids, SERVER_CPU)
            contenders = [Contender("two", both), Contender("one", self.server)]
            results = compare(title, self.loads["A"], contenders, MANY_OPEN, ROUNDS_OF_OURS)
        self.report.check_goal(
            "CPU time of two workers by that of one", results["two"].by(results["one"]), WORKERS_MOST
        )

    def latency(self, title: str) -> None:
        """At half of the rate that we reach, or what the generator can pace."""
        result = Result()
        measure(self.all[0], self.loads["mixed"], result, 1.0)
        rate = min(HALF_LOAD_MAX_PER_S, int(result.rates[0] / 2))
        cases = [Case(contender.name, contender.server.port) for contender in self.all]
        self._latencies(f"{title}, {rate / 1000:.0f}k/s", cases, self.loads["mixed"], rate)

    def tcp(self, title: str) -> None:
        """Connections that stand idle, and others that send a byte now and then, beside none."""
        port = self.server.port
        crowd = Case(f"{TCP_CONNECTIONS:,} TCP connections", port, lambda: _connections(port, TCP_CONNECTIONS))
        calm, crowded = self._latencies(title, [Case("no TCP connection", port), crowd], self.loads["mixed"], 10_000)
        most = max(TCP_MOST, 1 + TCP_MORE_US / statistics.median(calm))
        promise = f"UDP p99 with {TCP_CONNECTIONS:,} idle and slow TCP connections by that without"
        self.report.check_goal(promise, _ratio(crowded, calm), round(most, 1))

    def http(self, title: str) -> None:
        """A node of its own: its worker on the server's core, node process and HTTP clients on the other."""
        node = Node("n1", self.folder / "node").start()
        self.stack.callback(node.close)
        node.wait_ready()
        asyncio.run(http_load.register(node.url))
        pin([node.node_process()], GENERATOR_CPU)
        pin(tuple(node.worker_processes()), SERVER_CPU)
        packets = query_mixes(http_load.SERVICES)["mixed"]
        os.sched_setaffinity(0, {SERVER_CPU})  # the probe; the kernel's clock stamps what it receives
        loaded = Case("HTTP under full load", node.dns_port, lambda: http_load.http_load(node.url, GENERATOR_CPU))
        quiet_us, loaded_us = self._latencies(title, [Case("HTTP quiet", node.dns_port), loaded], packets, 5_000)
        os.sched_setaffinity(0, {GENERATOR_CPU})
        self.report.check_goal(
            "DNS p99 with HTTP under full load by that without", _ratio(loaded_us, quiet_us), HTTP_MOST
        )

    def _latencies(self, title: str, cases: Sequence[Case], packets: Sequence[bytes], rate: int) -> list[list[float]]:
        """The cases take turns; of each the p99 of every round, microseconds."""
        times: list[list[list[float]]] = [[] for _ in cases]
        lost = [0] * len(cases)
        for _ in range(LATENCY_ROUNDS):
            for at, case in enumerate(cases):
                with case.circumstances():
                    took, missing = measure_latencies(
                        case.port, packets, LATENCY_S, background_per_s=rate - PROBES_PER_S, probes_per_s=PROBES_PER_S
                    )
                times[at].append(took)
                lost[at] += missing
        for case, rounds, missing in zip(cases, times, lost, strict=True):
            took = sorted(one for each in rounds for one in each)
            figures = [f"{1e6 * quantile(took, share):.0f} us" for share in (0.5, 0.99, 0.999)]
            self.report.row(LATENCY, f"{title}: {case.name}", *figures, str(missing))
            say(title, f"{case.name}: p50, p99, p99.9 {', '.join(figures)}, {missing} lost")
        return [[1e6 * quantile(took, 0.99) for took in rounds] for rounds in times]

    def memory(self, title: str) -> None:
        """Resident memory of each alone with 100,000 instances, 300,000 records, before any question but a few."""
        found = {}
        with running_workers(self.folder, MANY_SERVICES) as (server, _):
            found["ours"] = rss_mib(server.pids)
        zone = zone_file(MANY_SERVICES)
        for peer in REFERENCE_SERVERS:
            with running(peer, self.folder / f"{peer.name}-many", zone, check_zone) as other:
                if other is not None:
                    found[peer.name] = rss_mib(other.pids)
        for name, mib in found.items():
            self.report.row(MEMORY, name, f"{mib:.0f}")
        say(title, " | ".join(f"{name} {mib:.0f} MiB" for name, mib in found.items()))
        self.report.check_goal(
            "a worker's memory at 100,000 instances", Range.of([found["ours"]]), MEMORY_MOST_MIB, " MiB"
        )

    def parts(self, title: str) -> None:
        for kind, us in response_costs():
            self.report.row(PARTS, kind, f"{us:.2f}")
            say(title, f"{us:6.2f} us {kind}")


def nothing_else() -> AbstractContextManager[None]:
    """What goes on while latency is measured, usually."""
    return nullcontext()


class Case(NamedTuple):
    """A name, the port that is asked, and what goes on meanwhile."""

    name: str
    port: int
    circumstances: Callable[[], AbstractContextManager[None]] = nothing_else


def _ratio(these: Sequence[float], those: Sequence[float]) -> Range:
    return Range.of([a / b for a, b in zip(these, those, strict=True)])


@contextmanager
def _connections(port: int, count: int) -> Iterator[None]:
    """TCP connections from many addresses; every other has begun a question and does not go on."""
    with ExitStack() as stack:
        for number in range(count):
            source = (f"127.0.1.{number % TCP_CLIENTS + 1}", 0)
            sock = stack.enter_context(socket.create_connection(("127.0.0.1", port), 5, source))
            if number % 2:
                sock.send(b"\0")
        yield


ROWS: dict[str, Callable[[Bench, str], None]] = {
    "A": Bench.questions,
    "mixed": Bench.questions,
    "random case": Bench.questions,
    "NXDOMAIN flood": Bench.questions,
    "changes": Bench.changes,
    "workers": Bench.two_workers,
    "half load": Bench.latency,
    "tcp": Bench.tcp,
    "http": Bench.http,
    "memory": Bench.memory,
    "parts": Bench.parts,
}


def main() -> None:
    asked, report = parse_options("The DNS benchmark.", ROWS), Report()
    os.sched_setaffinity(0, {GENERATOR_CPU})
    programs = [peer.version() for peer in REFERENCE_SERVERS]
    with publishing(report, asked.page, *programs), tempfile.TemporaryDirectory() as text, ExitStack() as stack:
        bench = Bench(stack, Path(text), report)
        for title, row in ROWS.items():
            if asked.selects(title):
                row(bench, title)


if __name__ == "__main__":
    main()
