"""Compare our DNS with NSD, Knot, BIND, Unbound, dnsmasq and CoreDNS on the same zone. Run by ``make bench``.

The main figure is the server's CPU time per response, which unlike the rate hardly depends on the load generator.
Unless a row says "lone", many queries are outstanding, so that a server can handle them in batches.
docs/internals/benchmarks.md describes the method. ``make bench`` installs the other servers; one that is not installed
is skipped. Forwarded queries go to a loopback server in this process.

    bench_dns.py                              run everything (about eight minutes) and print the tables
    bench_dns.py A changes                    run only the rows with these prefixes
    bench_dns.py --page docs/performance.md   also put the headline rows on that page
"""

import asyncio
import os
import random
import socket
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from discovery.base import limits
from discovery.cluster.feed import frames
from discovery.dns.protocol import codes
from discovery.dns.protocol.cookies import FULL_BYTES
from harness.bench import dns_containers, dns_coredns, dns_policies, http_load
from harness.bench.cpu import pss_mib
from harness.bench.dns_containers import Exchange, check_responses, with_cookies
from harness.bench.dns_discovery import MINIMAL, ChangeGenerator, all_features, check_zone, forwarding, running_workers
from harness.bench.dns_load import Generator, measure_latencies, on_cpu_s, pin, quantile, user_system_s
from harness.bench.dns_overlay import overlay_costs
from harness.bench.dns_peers import REFERENCE_SERVERS, RESOLVERS, Server, forwarding_to, running
from harness.bench.dns_response_cost import response_costs
from harness.bench.dns_sample import SERVICES, query_mixes, zone_file
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, publishing
from harness.cluster.nodes import Node
from harness.fakes.dns_upstream import upstream
from harness.fakes.dns_worker import FeedNode

MANY_SERVICES = 20_000  # 100,000 instances
ROUND_S, ROUNDS, WARM_S = 0.3, 7, 1.0
REGISTRY_ROUND_S, REGISTRY_ROUNDS = 0.5, 3
CLOSE_ROUNDS = 11  # for two configurations of our worker, where the differences are small
CPUS = sorted(os.sched_getaffinity(0))
SERVER_CPU, GENERATOR_CPU = CPUS[0], CPUS[-1]
CHANGES_PER_S = 500
PROBES_PER_S = 1000
LATENCY_S, LATENCY_ROUNDS = 1.2, 5
HALF_LOAD_MAX_PER_S = 60_000  # the highest rate that the generator can pace
TCP_CONNECTIONS, TCP_CLIENTS, TCP_MORE_US = 2000, 40, 2000

QUERIES = "CPU time per response"
EFFECTS = "Effect of other activity"
LATENCY = "Latency"
RESOLVING = "CPU time per response, as the resolver of containers"
POLICIES = "CPU time per response under a selection policy"
AFTER_CHANGE = ("a change and one query", "relative to a plain service (range)")
REGISTRY_CPU = "CPU time per response of a whole registry with one member"
REGISTRY_COSTS = "Memory of that registry, and the time from a change until DNS shows it"
MEMORY = "Memory (PSS)"
NONE = "\u2013"
OVERLAY = "CPU time per answer with the overlay and one suspect host"
PARTS = "CPU time in the worker's own code, excluding the kernel"
GOALS = {  # row: (label, the highest acceptable ratio of CPU time to that of each server)
    "A": ("A, 5 records", {"NSD": 1.3, "BIND": 0.9}),
    "mixed": (
        "mixed: 60 % A, 20 % AAAA (NODATA), 10 % SRV, 5 % instance names, 5 % NXDOMAIN",
        {"NSD": 1.5},
    ),
    "random case": ("A, random letter case", {"NSD": 1.0}),
    "NXDOMAIN flood": ("NXDOMAIN, random names", {"NSD": 1.0}),
}
WORKER = "one worker"  # the two setups, which the rows of the performance page name
NODE = "whole node"
LONE_A, BATCHED_A, BATCHED_NXDOMAIN = "lone A query", "A query, batched", "NXDOMAIN flood, batched"
COMPARED = {"A": BATCHED_A, "NXDOMAIN flood": BATCHED_NXDOMAIN}  # row: its name in the table of comparisons
WORKERS_MAX, CHANGES_MAX, HTTP_MAX, TCP_MAX = 1.1, 1.3, 2.0, 3.0
MEMORY_MAX_MIB, WARM_MEMORY_MAX_MIB = 60, 110
PLAIN_HIT_MAX = 2.0  # the cost of a forwarded name or a cookie, relative to a plain cache hit
POLICY_MAX = 1.3  # the cost of an answer under a policy, relative to a plain answer with as many records
NEW_COOKIES = 20  # per name; in total more than a worker remembers
PLAIN, FORWARDED = "cached A", "cached forwarded A"
CLIENT_COOKIE, SERVER_COOKIE = "A with a client cookie", "A with a valid server cookie"
NEW_COOKIE = "A with a new client cookie in each query"
CONTAINER_MIX = f"container mix, {MANY_SERVICES:,} services"

BackgroundTask = Callable[[], None]


def do_nothing() -> None: ...


class Contender(NamedTuple):
    """A server to measure, and a task that the generator calls repeatedly during the measurement.

    ``packets``, if any, replace the queries of the comparison. ``round_s`` is the length of its rounds.
    """

    name: str
    server: Server
    background: BackgroundTask = do_nothing
    packets: Sequence[bytes] = ()
    round_s: float = ROUND_S


class Flow(NamedTuple):
    """The generator's number of sockets, and of outstanding queries per socket. See :class:`Generator`."""

    sockets: int = 8
    outstanding: int = 16
    source: str = ""
    lost_after_s: float = 0.1


DEFAULT_FLOW = Flow()
ONE_CLIENT = Flow(source=dns_containers.CLIENT)
PATIENT = Flow(lost_after_s=5.0)  # for servers that may need milliseconds per query
LONE = PATIENT._replace(sockets=1, outstanding=1)
MANY_OPEN = Flow(32, 16)  # enough sockets for the kernel to spread over two workers and fill their batches


@dataclass
class Result:
    """The results of all rounds of one contender under one load."""

    us: list[float] = field(default_factory=list)
    rates: list[float] = field(default_factory=list)
    user_s: float = 0.0
    system_s: float = 0.0

    @property
    def median_us(self) -> float:
        return statistics.median(self.us[1:])

    def relative_to(self, other: Result) -> Range:
        """Return the ratios of CPU time in adjacent rounds, excluding the warm-up round."""
        return Range.of_ratios(self.us[1:], other.us[1:])

    def __str__(self) -> str:
        share = 100 * self.system_s / max(self.user_s + self.system_s, 1e-9)
        return f"{self.median_us:.2f} us ({share:.0f} % kernel, {statistics.median(self.rates[1:]) / 1000:.0f}k/s)"


def measure(
    contender: Contender, packets: Sequence[bytes], result: Result, seconds: float, flow: Flow = DEFAULT_FLOW
) -> None:
    """Run one round and add it to ``result``."""
    pids = contender.server.pids
    start = random.randrange(len(packets))
    generator = Generator(contender.server.port, packets, start, **flow._asdict(), networks=not flow.source)
    try:
        before, split_before, started = on_cpu_s(pids), user_system_s(pids), time.monotonic()
        responses = generator.run(seconds, contender.background)
        cpu_s, elapsed_s, split_after = on_cpu_s(pids) - before, time.monotonic() - started, user_system_s(pids)
    finally:
        generator.close()
    if not responses:
        raise RuntimeError(f"{contender.name} did not respond")
    result.us.append(1e6 * cpu_s / responses)
    result.rates.append(responses / elapsed_s)
    result.user_s += split_after[0] - split_before[0]
    result.system_s += split_after[1] - split_before[1]


def compare(
    title: str,
    packets: Sequence[bytes],
    contenders: Sequence[Contender],
    flow: Flow = DEFAULT_FLOW,
    rounds: int = ROUNDS,
) -> dict[str, Result]:
    """Run the contenders in alternating rounds under one load, and return their results by name."""
    results = {contender.name: Result() for contender in contenders}
    for number in range(1 + rounds):
        for contender in contenders:
            seconds = contender.round_s if number else WARM_S
            measure(contender, contender.packets or packets, results[contender.name], seconds, flow)
    progress(title, " | ".join(f"{name} {result}" for name, result in results.items()))
    return results


def progress(title: str, text: str) -> None:
    """Print a progress line to stderr."""
    print(f"{title:26} {text}", file=sys.stderr, flush=True)


class Bench:
    """The running servers, with one method for each row of the benchmark."""

    def __init__(self, stack: ExitStack, folder: Path, report: Report) -> None:
        self.stack, self.folder, self.report = stack, folder, report
        self.upstream = stack.enter_context(upstream(dns_containers.answer_outside_names)).port
        self.settings = all_features(self.upstream)
        self.server, self.feed = stack.enter_context(running_workers(folder, self.settings))
        minimal, _ = stack.enter_context(running_workers(folder, MINIMAL))
        servers = [
            stack.enter_context(running(peer, folder / peer.name, zone_file(), check_zone))
            for peer in REFERENCE_SERVERS
        ]
        self.peers = [Contender(server.name, server) for server in servers if server is not None]
        self.minimal = Contender("rate limiting and forwarding off", minimal)
        self.all = [Contender("discovery", self.server), *self.peers]
        for contender in (*self.all, self.minimal):
            check_zone(contender.server)
            pin(contender.server.pids, SERVER_CPU)
        self.loads = query_mixes()
        names = [peer.name for peer in REFERENCE_SERVERS]
        columns = [f"relative to {name} (range)" if name == "NSD" else f"relative to {name}" for name in names]
        report.table(QUERIES, "queries", "discovery", *columns)
        resolvers = [f"relative to {peer.name}" for peer in RESOLVERS]
        report.table(RESOLVING, "queries", "discovery", "relative to a plain hit", *resolvers)
        report.table(REGISTRY_CPU, "queries", "registry", "CPU time", "rate", "relative to discovery (range)")
        report.table(REGISTRY_COSTS, "registry", "PSS, 5,000 instances", "change, median", "change, maximum")
        report.table(POLICIES, "queries", "discovery", "relative to a plain answer (range)", *AFTER_CHANGE)
        report.table(EFFECTS, "comparison", "ratio (range)")
        report.table(LATENCY, "case", "p50", "p99", "p99.9", "lost")
        report.table(MEMORY, "100,000 instances", "MiB")
        report.table(OVERLAY, "query", "plain, us", "overlay, us", "ratio")
        report.table(PARTS, "response", "us")

    def queries(self, title: str) -> None:
        """Compare with the other servers. For A queries, also measure the worker with its features off."""
        label, goals = GOALS[title]
        results = compare(title, self.loads[title], self.all if title != "A" else [*self.all, self.minimal])
        ours = results["discovery"]
        self._row(label, ours, results)
        if self.minimal.name in results:
            self._row(f"{label}, {self.minimal.name}", results[self.minimal.name], results)
        dropped = _dropped(self.feed)
        if title in COMPARED and not dropped:
            for peer in self.peers:
                name = f"{WORKER}: {COMPARED[title]}"
                self._compare_cpu(name, peer.name, ours, results[peer.name])
        for peer, goal in goals.items():
            if peer in results:
                self.report.check_goal(
                    f"CPU time relative to {peer}: {label}", ours.relative_to(results[peer]), goal, invalid=dropped
                )

    def lone(self, title: str) -> None:
        """Compare with all other servers when each query arrives alone, as on a host with little traffic.

        The worker has its default rate limit, which exempts local clients. Otherwise the one client would exceed it.
        """
        exchanges = dns_containers.service_queries()
        with (
            running_workers(self.folder, forwarding(self.upstream)) as (worker, _),
            self._resolvers(SERVICES) as resolvers,
        ):
            pin(worker.pids, SERVER_CPU)
            contenders = [Contender(worker.name, worker), *self.peers]
            contenders += [Contender(server.name, server) for server in resolvers]
            for contender in contenders:
                check_responses(contender.server, exchanges)
            results = compare(title, _packets(exchanges), contenders, LONE, rounds=5)
        ours = results.pop(worker.name)
        self._row(LONE_A, ours, results)
        for peer, theirs in results.items():
            self._compare_cpu(f"{WORKER}: {LONE_A}", peer, ours, theirs, headline=True)

    def _compare_cpu(self, name: str, peer: str, ours: Result, theirs: Result, *, headline: bool = False) -> None:
        figures = f"{ours.median_us:.1f} µs", f"{theirs.median_us:.1f} µs"
        self.report.compare(name, peer, figures, theirs.relative_to(ours), headline=headline)

    def _row(self, label: str, ours: Result, results: dict[str, Result]) -> None:
        cells = []
        for name in (peer.name for peer in REFERENCE_SERVERS):
            ratio = ours.relative_to(results[name]) if name in results else None
            cells.append(NONE if ratio is None else str(ratio) if name == "NSD" else f"{ratio.median:.2f}")
        self.report.row(QUERIES, label, f"{ours.median_us:.2f} us", *cells)

    @contextmanager
    def _resolvers(self, services: int) -> Iterator[list[Server]]:
        """Run those of Unbound and dnsmasq that are installed, with the zone as local data."""
        first = dns_containers.service_queries()[:1]

        def check(server: Server) -> None:
            check_responses(server, first)

        with ExitStack() as stack:
            servers = []
            for peer in RESOLVERS:
                folder = Path(tempfile.mkdtemp(dir=self.folder), peer.name)
                data = dns_containers.local_data(peer.name, services)
                server = stack.enter_context(running(forwarding_to(peer, self.upstream), folder, data, check))
                if server is not None:
                    pin(server.pids, SERVER_CPU)
                    servers.append(server)
            yield servers

    def _resolver_row(self, label: str, ours: Result, plain: Result | None, others: dict[str, Result]) -> None:
        ratios = {name: ours.relative_to(result) for name, result in others.items()}
        cells = [str(ratios.get(peer.name, NONE)) for peer in RESOLVERS]
        relative = NONE if plain is None else str(ours.relative_to(plain))
        self.report.row(RESOLVING, label, f"{ours.median_us:.2f} us", relative, *cells)
        if label == SERVER_COOKIE:  # the resolvers ignore the cookie, so they do another job
            return
        for name, result in others.items():
            self._compare_cpu(f"{WORKER}: {label}, batched", name, ours, result)

    def forwarded_and_cookies(self, title: str) -> None:
        """Compare cached forwarded names and cookies with a plain cache hit, and with the resolvers."""
        with (
            running_workers(self.folder, forwarding(self.upstream)) as (ours, _),
            running_workers(self.folder, forwarding(self.upstream)) as (second, _),  # new cookies displace known ones
            self._resolvers(SERVICES) as peers,
        ):
            pin((*ours.pids, *second.pids), SERVER_CPU)
            loads = {PLAIN: dns_containers.service_queries(), FORWARDED: dns_containers.outside_queries()}
            loads |= _cookie_loads(ours)
            cases = [(second if label == NEW_COOKIE else ours, label) for label in loads]
            cases += [(peer, label) for peer in peers for label in (FORWARDED, SERVER_COOKIE)]
            for server, label in cases:
                check_responses(server, loads[label][:SERVICES])
            contenders = [
                Contender(f"{server.name}: {label}", server, packets=_packets(loads[label])) for server, label in cases
            ]
            results = compare(title, (), contenders, ONE_CLIENT, rounds=5)
            for server, label in cases:  # now from the caches
                check_responses(server, loads[label][:SERVICES])
        plain = results[f"discovery: {PLAIN}"]
        for label in loads:
            result = results[f"discovery: {label}"]
            others = {peer.name: results[f"{peer.name}: {label}"] for peer in peers if (peer, label) in cases}
            self._resolver_row(label, result, None if label == PLAIN else plain, others)
            if label != PLAIN:
                goal = f"CPU time relative to a plain cache hit: {label}"
                self.report.check_goal(goal, result.relative_to(plain), PLAIN_HIT_MAX)

    def containers(self, title: str) -> None:
        """Compare with the resolvers on the traffic of containers, after each server has seen every query."""
        mix, label = dns_containers.container_mix(MANY_SERVICES), CONTAINER_MIX
        with (
            running_workers(self.folder, forwarding(self.upstream), MANY_SERVICES) as (ours, _),
            self._resolvers(MANY_SERVICES) as peers,
        ):
            pin(ours.pids, SERVER_CPU)
            servers = [ours, *peers]
            repeated = [exchange for exchange, count in Counter(mix).items() if count > 1]
            for server in reversed(servers):  # ours last, because it caches NODATA from upstream for only a minute
                check_responses(server, mix)
                for _ in range(2):
                    check_responses(server, repeated)
            results = compare(title, _packets(mix), [Contender(server.name, server) for server in servers])
            for server in servers:  # now from the caches
                check_responses(server, mix[:5000])
            memory_mib = {server.name: sum(map(pss_mib, server.pids)) for server in servers}
        result = results.pop("discovery")
        self._resolver_row(label, result, None, results)
        if "Unbound" in results:
            self.report.check_goal(f"CPU time relative to Unbound: {label}", result.relative_to(results["Unbound"]), 1)
        self._memory_rows(title, "after the container mix", memory_mib, WARM_MEMORY_MAX_MIB)

    def coredns(self, title: str) -> None:
        """Compare a whole node with CoreDNS and etcd, with and without CoreDNS's cache."""
        if not dns_coredns.is_installed():
            progress(title, "CoreDNS or etcd is not installed, skipping them (make packages programs)")
            return
        memory_mib, delay_ms = {}, {}
        for name in dns_coredns.REGISTRIES:  # one at a time, so that they share no pages
            with self._registry(name) as registry:
                delays_ms = [1000 * delay for delay in dns_coredns.change_delays_s(registry)]
                measure(Contender(name, registry.server), self.loads["A"], Result(), 2 * WARM_S, PATIENT)
                memory_mib[name] = sum(map(pss_mib, registry.server.pids))
            delay_ms[name] = statistics.median(delays_ms)
            cells = f"{memory_mib[name]:.0f} MiB", f"{delay_ms[name]:,.1f} ms", f"{delays_ms[-1]:,.1f} ms"
            self.report.row(REGISTRY_COSTS, name, *cells)
            progress(title, f"{name}: {', '.join(cells)}")
        for peer in (dns_coredns.UNCACHED, dns_coredns.CACHED):
            # A ratio would measure the cache's TTL, or else this script's polling and etcd's JSON gateway.
            figures = f"{delay_ms[dns_coredns.OURS]:,.1f} ms", f"{delay_ms[peer]:,.1f} ms"
            self.report.compare(f"{NODE}: delay of a change", peer, figures, None, headline=True)
        self._compare_costs(f"{NODE}: memory, 5,000 instances", memory_mib, "{:.0f} MiB")
        with ExitStack() as stack:
            servers = [stack.enter_context(self._registry(name)).server for name in dns_coredns.REGISTRIES]
            self._registry_rows(LONE_A, "A", LONE, servers)
            for load, label in COMPARED.items():
                self._registry_rows(label, load, PATIENT, servers)

    @contextmanager
    def _registry(self, name: str) -> Iterator[dns_coredns.DnsRegistry]:
        """Run a registry with all its processes on one core."""
        with dns_coredns.REGISTRIES[name](Path(tempfile.mkdtemp(dir=self.folder))) as registry:
            pin(registry.server.pids, SERVER_CPU)
            yield registry

    def _registry_rows(self, label: str, load: str, flow: Flow, servers: Sequence[Server]) -> None:
        """Compare the registries under one load, and check their responses before and afterwards.

        With a cache, a round of existing names lasts one TTL. Each name then misses once, as under constant load.
        """
        contenders = []
        for server in servers:
            is_cached = server.name == dns_coredns.CACHED and load == "A"
            round_s = dns_coredns.TTL_S if is_cached else REGISTRY_ROUND_S
            contenders.append(Contender(server.name, server, round_s=round_s))
        missing = [Exchange(packet, codes.NXDOMAIN) for packet in self.loads["NXDOMAIN flood"][:SERVICES]]
        expected = dns_containers.service_queries() if load == "A" else missing
        for server in servers:
            check_responses(server, expected)
        results = compare(label, self.loads[load], contenders, flow, REGISTRY_ROUNDS)
        for server in servers:
            check_responses(server, expected)
        for name, result in results.items():
            ratio = result.relative_to(results[dns_coredns.OURS])
            cells = f"{result.median_us:.1f} us", f"{statistics.median(result.rates[1:]):,.0f}/s"
            self.report.row(REGISTRY_CPU, label, name, *cells, NONE if name == dns_coredns.OURS else str(ratio))
            if name != dns_coredns.OURS:
                self._compare_cpu(f"{NODE}: {label}", name, results[dns_coredns.OURS], result, headline=flow == LONE)

    def _compare_costs(self, name: str, costs: dict[str, float], form: str) -> None:
        """Compare our cost with that of each other server. ``form`` formats a cost."""
        ours = costs["discovery"]
        for peer, cost in costs.items():
            if peer != "discovery":
                figures = form.format(ours), form.format(cost)
                self.report.compare(name, peer, figures, Range.of([cost / ours]))

    def _memory_rows(self, title: str, state: str, memory_mib: dict[str, float], goal_mib: int) -> None:
        for name, mib in memory_mib.items():
            self.report.row(MEMORY, f"{name}, {state}", f"{mib:.0f}")
        progress(title, " | ".join(f"{name} {mib:.0f} MiB" for name, mib in memory_mib.items()))
        self._compare_costs(f"{WORKER}: memory {state}", memory_mib, "{:.0f} MiB")
        label = f"worker memory with 100,000 instances, {state}"
        self.report.check_goal(label, Range.of([memory_mib["discovery"]]), goal_mib, " MiB")

    def _effect(self, label: str, ratio: Range, goal: float, invalid: str = "") -> None:
        self.report.row(EFFECTS, label, f"invalid: {invalid}" if invalid else str(ratio))
        self.report.check_goal(label, ratio, goal, invalid=invalid)

    def policies(self, title: str) -> None:
        """Compare each kind of policy, and tag queries, with plain answers that have as many records.

        The goal applies to cached answers. The last two columns show the worst case, a change before every query.
        """
        settings = self.settings | dns_policies.POSITION
        for plain, *others in dns_policies.COMPARISONS:
            with ExitStack() as stack:
                contenders = []
                for case in (plain, *others):
                    server, _ = stack.enter_context(running_workers(self.folder, settings, contents=case.contents()))
                    pin(server.pids, SERVER_CPU)
                    contenders.append(Contender(case.label, server, packets=case.packets()))
                time.sleep(limits.STALE_AFTER_S)  # the fake node is silent, so each worker now clears its cache once
                for case, contender in zip((plain, *others), contenders, strict=True):
                    case.check(contender.server)
                results = compare(title, (), contenders)
            costs = [case.change_costs() for case in (plain, *others)]
            plain_us, *others_us = zip(*islice(zip(*costs, strict=True), 1, 1 + ROUNDS), strict=True)
            for case, us in zip(others, others_us, strict=True):
                result, ratio = results[case.label], results[case.label].relative_to(results[plain.label])
                changing = f"{statistics.median(us):.0f} us", str(Range.of_ratios(us, plain_us))
                self.report.row(POLICIES, case.label, f"{result.median_us:.2f} us", str(ratio), *changing)
                self.report.check_goal(f"CPU time relative to a plain answer: {case.label}", ratio, POLICY_MAX)

    def changes(self, title: str) -> None:
        """Compare the worker with and without a stream of changes. The other servers' zones are static."""
        changes = ChangeGenerator(self.feed, CHANGES_PER_S)
        contenders = [Contender("changing", self.server, changes), Contender("quiet", self.server)]
        results = compare(title, self.loads["mixed"], contenders, rounds=CLOSE_ROUNDS)
        change_rate = changes.sent / (WARM_S + CLOSE_ROUNDS * ROUND_S)
        progress(title, f"{change_rate:.0f} changes/s were sent")
        invalid = "" if change_rate > 0.95 * CHANGES_PER_S else f"only {change_rate:.0f} changes/s were sent"
        ratio = results["changing"].relative_to(results["quiet"])
        rate = statistics.median(results["quiet"].rates[1:]) / 1000
        label = f"CPU per response with {CHANGES_PER_S} changes/s vs. none, at {rate:.0f}k queries/s"
        self._effect(label, ratio, CHANGES_MAX, invalid=invalid)

    def two_workers(self, title: str) -> None:
        """Compare two workers on one core with a single worker."""
        with running_workers(self.folder, self.settings, workers=2) as (both, _):
            pin(both.pids, SERVER_CPU)
            contenders = [Contender("two", both), Contender("one", self.server)]
            results = compare(title, self.loads["A"], contenders, MANY_OPEN, CLOSE_ROUNDS)
        self._effect(
            "CPU per response with two workers on one core vs. one worker",
            results["two"].relative_to(results["one"]),
            WORKERS_MAX,
        )

    def latency(self, title: str) -> None:
        """Measure latency at half of our maximum rate, or at the highest rate that the generator can pace."""
        result = Result()
        measure(self.all[0], self.loads["mixed"], result, 1.0)
        rate = min(HALF_LOAD_MAX_PER_S, int(result.rates[0] / 2))
        cases = [Case(contender.name, contender.server.port) for contender in self.all]
        rounds_us = self._latencies(f"{title}, {rate / 1000:.0f}k/s", cases, self.loads["mixed"], rate)
        p99_us = {case.name: statistics.median(us) for case, us in zip(cases, rounds_us, strict=True)}
        self._compare_costs(f"{WORKER}: p99 latency at half load", p99_us, "{:,.0f} µs")

    def tcp(self, title: str) -> None:
        """Compare UDP latency with and without many idle and slow TCP connections."""
        port = self.server.port
        with_tcp = Case(f"{TCP_CONNECTIONS:,} TCP connections", port, lambda: _connections(port, TCP_CONNECTIONS))
        baseline_us, loaded_us = self._latencies(
            title, [Case("no TCP connections", port), with_tcp], self.loads["mixed"], 10_000
        )
        goal = max(TCP_MAX, 1 + TCP_MORE_US / statistics.median(baseline_us))
        label = f"UDP p99 with {TCP_CONNECTIONS:,} idle and slow TCP connections vs. none"
        self._effect(label, Range.of_ratios(loaded_us, baseline_us), round(goal, 1))

    def http(self, title: str) -> None:
        """Measure a real node, with its DNS worker on one core and its node process and HTTP clients on the other."""
        node = Node("n1", self.folder / "node").start()
        self.stack.callback(node.close)
        node.wait_ready()
        asyncio.run(http_load.register(node.url))
        pin([node.node_process()], GENERATOR_CPU)
        pin(tuple(node.worker_processes()), SERVER_CPU)
        packets = query_mixes(http_load.SERVICES)["mixed"]
        os.sched_setaffinity(0, {SERVER_CPU})  # move the probe; the kernel timestamps its responses
        loaded = Case("HTTP under full load", node.dns_port, lambda: http_load.http_load(node.url, GENERATOR_CPU))
        quiet_us, loaded_us = self._latencies(title, [Case("HTTP idle", node.dns_port), loaded], packets, 5_000)
        os.sched_setaffinity(0, {GENERATOR_CPU})
        self._effect("UDP p99 with HTTP under full load vs. idle", Range.of_ratios(loaded_us, quiet_us), HTTP_MAX)

    def _latencies(self, title: str, cases: Sequence[Case], packets: Sequence[bytes], rate: int) -> list[list[float]]:
        """Run the cases in alternating rounds, and return the p99 of each round of each case in microseconds."""
        times: list[list[list[float]]] = [[] for _ in cases]
        lost = [0] * len(cases)
        for _ in range(LATENCY_ROUNDS):
            for index, case in enumerate(cases):
                with case.setup():
                    latencies, missing = measure_latencies(
                        case.port, packets, LATENCY_S, background_per_s=rate - PROBES_PER_S, probes_per_s=PROBES_PER_S
                    )
                times[index].append(latencies)
                lost[index] += missing
        for case, rounds, missing in zip(cases, times, lost, strict=True):
            latencies = sorted(latency for samples in rounds for latency in samples)
            cells = [f"{1e6 * quantile(latencies, share):.0f} us" for share in (0.5, 0.99, 0.999)]
            self.report.row(LATENCY, f"{title}: {case.name}", *cells, str(missing))
            progress(title, f"{case.name}: p50, p99, p99.9 {', '.join(cells)}, {missing} lost")
        return [[1e6 * quantile(latencies, 0.99) for latencies in rounds] for rounds in times]

    def memory(self, title: str) -> None:
        """Measure each server's memory with 100,000 instances, after only a few queries."""
        memory_mib = {}
        with running_workers(self.folder, self.settings, MANY_SERVICES) as (server, _):
            memory_mib["discovery"] = sum(map(pss_mib, server.pids))
        zone = zone_file(MANY_SERVICES)
        for peer in REFERENCE_SERVERS:
            with running(peer, self.folder / f"{peer.name}-many", zone, check_zone) as other:
                if other is not None:
                    memory_mib[peer.name] = sum(map(pss_mib, other.pids))
        self._memory_rows(title, "after start", memory_mib, MEMORY_MAX_MIB)

    def overlay(self, title: str) -> None:
        for cost in overlay_costs():
            self.report.row(OVERLAY, cost.case, f"{cost.plain_us:.2f}", f"{cost.overlay_us:.2f}", f"{cost.ratio:.2f}")
            progress(title, f"{cost.ratio:6.2f} x {cost.case}")

    def parts(self, title: str) -> None:
        for kind, us in response_costs():
            self.report.row(PARTS, kind, f"{us:.2f}")
            progress(title, f"{us:6.2f} us {kind}")


class Case(NamedTuple):
    """One latency measurement: its name, the port to query, and a context manager that runs around it."""

    name: str
    port: int
    setup: Callable[[], AbstractContextManager[None]] = nullcontext


def _dropped(feed: FeedNode) -> str:
    """Return why the run is invalid if the rate limiter dropped queries, which costs less than a response."""
    feed.discard_frames()
    counts = {sample.name: sample.value for sample in feed.receive(frames.Stats).samples}
    dropped = counts["dns_rate_dropped_total"] + counts["dns_rate_slipped_total"]
    return f"{dropped:.0f} queries were rate-limited" if dropped else ""


def _packets(exchanges: Sequence[Exchange]) -> list[bytes]:
    return [exchange.packet for exchange in exchanges]


def _response_cookies(server: Server, exchanges: Sequence[Exchange], client_cookies: Sequence[bytes]) -> list[bytes]:
    """Return the complete cookie of each response. Raise ``ValueError`` if one lacks the client cookie of its query."""
    replies = check_responses(server, exchanges)
    return [reply[reply.rindex(own) :][:FULL_BYTES] for reply, own in zip(replies, client_cookies, strict=True)]


def _cookie_loads(server: Server) -> dict[str, list[Exchange]]:
    """Return queries with cookies by name. Each service is queried with its own cookie, as if by its own client."""
    plain = dns_containers.service_queries()
    client_cookies = [os.urandom(8) for _ in plain]
    first = with_cookies(plain, client_cookies)
    issued = _response_cookies(server, first, client_cookies)
    valid = with_cookies(plain, issued)
    if _response_cookies(server, valid, client_cookies) != issued:
        raise RuntimeError(f"{server.name} did not accept its own server cookies")
    new = with_cookies(plain * NEW_COOKIES, [os.urandom(8) for _ in plain * NEW_COOKIES])
    return {CLIENT_COOKIE: first, SERVER_COOKIE: valid, NEW_COOKIE: new}


@contextmanager
def _connections(port: int, count: int) -> Iterator[None]:
    """Hold TCP connections from many addresses. Every second one has sent the first byte of a query and then stalls."""
    with ExitStack() as stack:
        for number in range(count):
            source = (f"127.0.1.{number % TCP_CLIENTS + 1}", 0)
            sock = stack.enter_context(socket.create_connection(("127.0.0.1", port), 5, source))
            if number % 2:
                sock.send(b"\0")
        yield


ROWS: dict[str, Callable[[Bench, str], None]] = {
    "lone": Bench.lone,
    "A": Bench.queries,
    "mixed": Bench.queries,
    "random case": Bench.queries,
    "NXDOMAIN flood": Bench.queries,
    "forwarded and cookies": Bench.forwarded_and_cookies,
    "containers": Bench.containers,
    "CoreDNS": Bench.coredns,
    "policies": Bench.policies,
    "changes": Bench.changes,
    "workers": Bench.two_workers,
    "half load": Bench.latency,
    "tcp": Bench.tcp,
    "http": Bench.http,
    "memory": Bench.memory,
    "overlay": Bench.overlay,
    "parts": Bench.parts,
}


def main() -> None:
    options = parse_options("The DNS benchmark.", ROWS, publishes=True)
    os.sched_setaffinity(0, {GENERATOR_CPU})
    report = Report([peer.version() for peer in (*REFERENCE_SERVERS, *RESOLVERS)] + dns_coredns.versions())
    with (
        publishing("dns", report, options.page),
        tempfile.TemporaryDirectory() as folder,
        ExitStack() as stack,
    ):
        bench = Bench(stack, Path(folder), report)
        for title, row in ROWS.items():
            if options.selects(title):
                row(bench, title)


if __name__ == "__main__":
    main()
