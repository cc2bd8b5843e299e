"""Compare three nodes with three etcd members: rates, CPU time, latency and memory. Run by ``make bench``.

Where servers and client share two cores, ratios and CPU time are more reliable than rates. docs/internals/benchmarks.md
describes the method.

    bench_http.py                              run everything (about eight minutes) and print the tables
    bench_http.py registrations lists          run only the rows with these prefixes
    bench_http.py --page docs/performance.md   also put the headline rows on that page
"""

import asyncio
import gc
import itertools
import signal
import statistics
import sys
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import NamedTuple

import uvloop

from discovery.base import limits
from harness.bench import go_client
from harness.bench.dns_load import on_cpu_s, quantile
from harness.bench.etcd_cluster import EtcdCluster, running_etcd
from harness.bench.go_client import Operation, Session, run_load
from harness.bench.http_clients import Connection, run_wrk
from harness.bench.http_clusters import (
    PER_NAMESPACE,
    PER_SERVICE,
    DiscoveryCluster,
    Request,
    running_discovery,
)
from harness.bench.http_pool import Client, PacedSender, connect_clients, send_all
from harness.bench.report import Range, Report
from harness.bench.runner import ETCD, parse_options, program_version, progress, publishing
from harness.bench.throughput import ROUNDS, Throughput, measure_throughput
from harness.cluster.releases import PREVIOUS, running_from, source_of
from harness.cluster.requirements import PIP_PROGRAM

CLIENTS = 64
ROUND_S, FILL_S_MAX = 1.0, 600.0
WRITES_MAX = 20_000  # prepared for one round, which ends early if they run out
FIRST = limits.HOST_ENTRIES_MAX  # local registrations that a node also keeps in its host record, which costs more
KNOWN = 1000  # instances used for lists and heartbeats
MANY = 100_000
BATCH, BULK_CLIENTS = 100, 4
WATCHED, WATCHED_TURN, WATCHED_FROM = 300, 50, 100 * PER_NAMESPACE
EXPIRING, EXPIRING_TTL_S, EXPIRING_STEP_S, EXPIRING_FROM = 40, 3, 0.05, 99 * PER_NAMESPACE
OUTAGES, WRITE_EVERY_S, OUTAGE_S_MAX = 5, 0.01, 30.0
FAULTS = {
    "kill -9 of the leader": signal.SIGKILL,
    "power loss of the leader": signal.SIGSTOP,  # its peers get neither FIN nor RST
}
LIVE_TTL_S, LIVE_PERIOD_S, LIVE_S, LIVE_STEP = 10, 9.0, 30.0, 5000
LIVE_CLIENTS = 600  # 54 ms of heartbeats; with fewer clients they would wait for a connection
PROBE, PROBES_PER_S = Request("GET", "/healthz"), 100
IDLE_S = 5.0

RATES = "Maximum throughput, at the leader unless stated"
SHARES = "CPU time of the leader relative to that of a follower that serves local reads"
TIMES = "Latency"
MEMORY = "Memory of the largest member (PSS of all its processes)"
LIVE = f"{MANY:,} instances with a {LIVE_TTL_S} s TTL and one request per heartbeat"
RELEASE = "CPU per request of a single node, 64 clients"
RELEASE_CPU_MAX = 1.0
REGISTER_MIN = 1.2
BULK_CPU_MAX = 1.0
HEARTBEAT_MIN, BATCHED_MIN_PER_S, LOCAL_MIN, STRONG_MIN = 1.5, 430_000, 1.5, 1.5
LEADER_SHARE_MAX, FREEZES, FROZEN_MAX_MS = 0.05, 10, 50
MEMORY_MAX_MIB, CORE_MAX, STALL_MAX_MS = 280, 50, 50

ClusterUnderTest = DiscoveryCluster | EtcdCluster
Starter = Callable[[], AbstractContextManager[ClusterUnderTest]]
Job = Callable[[ClusterUnderTest], Sequence[Operation]]
"""Returns the operations of one round."""


class Workload(NamedTuple):
    """One kind of operation at one cluster.

    Args:
        once: no operation may run twice.
        each: the number of items that one operation counts as.
    """

    cluster: ClusterUnderTest
    job: Job
    clients: int = CLIENTS
    once: bool = False
    at_follower: bool = False
    each: int = 1

    def run(self, result: Throughput, seconds: float) -> None:
        """Run one round and add it to ``result``."""
        cluster = self.cluster
        operations = self.job(cluster)
        port = followers(cluster)[0] if self.at_follower else cluster.leader()
        before_s = on_cpu_s(cluster.pids())
        load = run_load(cluster.protocol, port, operations, self.clients, seconds, once=self.once)
        result.add(load._replace(requests=load.requests * self.each), on_cpu_s(cluster.pids()) - before_s)


def measure(workloads: Sequence[Workload]) -> list[Throughput]:
    """Run the workloads in alternating rounds, after a warm-up."""
    for workload in workloads:
        workload.run(Throughput(), ROUND_S / 2)
    results = [Throughput() for _ in workloads]
    for _ in range(ROUNDS):
        for workload, result in zip(workloads, results, strict=True):
            workload.run(result, ROUND_S)
    return results


def measure_first_registrations(starters: Sequence[Starter]) -> list[Throughput]:
    """Register the first instances of a new cluster in each round. A warm-up would fill the host record."""
    results = [Throughput() for _ in starters]
    for _ in range(ROUNDS):
        for start, result in zip(starters, results, strict=True):
            with start() as cluster:
                Workload(cluster, partial(registrations, numbers=range(FIRST)), once=True).run(result, FILL_S_MAX)
    return results


def count_clients(count: int) -> str:
    return "1 client" if count == 1 else f"{count} clients"


def distribution(seconds: Sequence[float]) -> list[str]:
    """Return the median, p99 and maximum as table cells."""
    ordered = sorted(seconds)
    return [f"{1000 * value:.1f} ms" for value in (quantile(ordered, 0.5), quantile(ordered, 0.99), ordered[-1])]


class Bench:
    """Both clusters, with one method for each row of the benchmark."""

    def __init__(self, stack: ExitStack, report: Report) -> None:
        self.report = report
        self._stack = stack
        self.ours = stack.enter_context(running_discovery())
        self.etcd = stack.enter_context(running_etcd())
        self.all: list[ClusterUnderTest] = [self.ours, self.etcd]
        self.numbers = itertools.count(KNOWN * 10)
        report.table(
            RATES,
            "operation",
            "server",
            "rate",
            "CPU per operation, 3 members",
            "p50",
            "p99",
            "rate relative to etcd",
            "CPU relative to etcd",
        )
        report.table(SHARES, "reads", "ratio (range)")
        report.table(TIMES, "measurement", "server", "p50", "p99", "max", "samples")
        report.table(MEMORY, "state", "server", "MiB")
        report.table(LIVE, "measurement", "value")
        empty_mib = [cluster.memory_mib() for cluster in self.all]
        for cluster, mib in zip(self.all, empty_mib, strict=True):
            report.row(MEMORY, "empty", cluster.name, f"{mib:.0f}")
        self._compare_costs("memory, empty", *empty_mib, "{:.0f} MiB")
        for cluster in self.all:
            fill(cluster, range(KNOWN))

    def _compare_costs(self, name: str, ours: float, etcd: float, form: str) -> None:
        figures = form.format(ours), form.format(etcd)
        self.report.compare(name, "etcd", figures, Range.of([etcd / ours]), headline=True)

    # Throughput

    def _rows(self, title: str, ours: Throughput, etcd: Throughput | None = None) -> None:
        """Add our result to the full table, beside etcd's if there is one."""
        rows = [[self.ours.name, *ours.cells(), "", ""]]
        if etcd:
            rows[0][-2:] = map(str, ours.relative_to(etcd))
            rows.append([self.etcd.name, *etcd.cells(), "", ""])
        for cells in rows:
            self.report.row(RATES, title, *cells)
            progress(title, " ".join(cells))

    def _compare(self, name: str, results: Sequence[Throughput], goal: float = 0, *, headline: bool = False) -> None:
        """Compare the rate and the CPU time of one job. ``goal`` is the lowest acceptable ratio of the rates."""
        ours, etcd = results
        speed, cost = ours.relative_to(etcd)
        self._rows(name, ours, etcd)
        self.report.compare(name, "etcd", (ours.rate(), etcd.rate()), speed, headline=headline)
        self.report.compare(f"{name}, CPU time", "etcd", (ours.cpu(), etcd.cpu()), cost.inverse())
        if goal:
            self.report.check_goal(f"{name}: speed relative to etcd", speed, goal, at_least=True)

    def registrations(self) -> None:
        """Register the first instances of new clusters. For each, etcd grants a lease and puts a key."""
        results = measure_first_registrations([running_discovery, running_etcd])
        self._compare(f"registration, {CLIENTS} clients", results, REGISTER_MIN, headline=True)
        results = [Throughput(), Throughput()]
        with running_discovery() as ours, running_etcd() as etcd:
            for _ in range(ROUNDS):  # one client is slow, so all rounds fit into one host record
                job = partial(registrations, numbers=self._numbers(FIRST // ROUNDS))
                for cluster, result in zip((ours, etcd), results, strict=True):
                    Workload(cluster, job, clients=1, once=True).run(result, ROUND_S)
        self._compare("registration, 1 client", results)

    def bulk(self) -> None:
        """Register new instances in bulk. An etcd put is another job, so it only serves as the unit of the goal."""

        def batches(_: ClusterUnderTest) -> list[Operation]:
            return [[self.ours.bulk(self._numbers(BATCH))] for _ in range(WRITES_MAX // BATCH)]

        in_bulk = Workload(self.ours, batches, BULK_CLIENTS, once=True, each=BATCH)
        before = self.ours.instance_count()
        ours, etcd = measure([in_bulk, Workload(self.etcd, self._key_writes, once=True)])
        at_least = sum(min(rate * ROUND_S, WRITES_MAX) for rate in ours.rates)
        if self.ours.instance_count() - before < at_least:
            raise RuntimeError("items of the bulk registrations failed")
        self._rows(f"instance of a bulk registration, {BULK_CLIENTS} clients, {BATCH} per request", ours)
        label = "bulk registration, CPU per instance relative to an etcd put"
        self.report.check_goal(label, ours.relative_to(etcd)[1], BULK_CPU_MAX)

    def keys(self) -> None:
        """Write new keys of 128 bytes."""
        for clients in (1, CLIENTS):
            results = measure([Workload(cluster, self._key_writes, clients, once=True) for cluster in self.all])
            self._compare(f"key write, {count_clients(clients)}", results)

    def _numbers(self, count: int) -> list[int]:
        return list(itertools.islice(self.numbers, count))

    def _key_writes(self, cluster: ClusterUnderTest) -> list[Operation]:
        return [[cluster.key(number)] for number in self._numbers(WRITES_MAX)]

    def heartbeats(self) -> None:
        """Send single heartbeats, then batches."""
        results = measure([Workload(cluster, heartbeats) for cluster in self.all])
        self._compare(f"heartbeat, {CLIENTS} clients", results, HEARTBEAT_MIN, headline=True)
        batches = [self.ours.heartbeats(range(start, start + BATCH)) for start in range(0, KNOWN, BATCH)]
        [result] = measure_throughput([self.ours], lambda _: batches, 16)
        self._rows(f"batch of {BATCH} heartbeats, 16 clients", result)
        rate = Range.of([BATCH * value for value in result.rates])
        self.report.check_goal(f"heartbeats in batches of {BATCH}", rate, BATCHED_MIN_PER_S, "/s", at_least=True)

    def lists(self) -> None:
        """List services of five instances."""
        for kind, goal in (("local", LOCAL_MIN), ("strong", STRONG_MIN)):
            results = measure([Workload(cluster, partial(lists, strong=kind == "strong")) for cluster in self.all])
            self._compare(f"list 5 instances, {kind} read, {CLIENTS} clients", results, goal, headline=kind == "strong")

    def follower_lists(self) -> None:
        """List the same services at a follower, and measure how much that depends on the leader."""
        title = "list 5 instances, local read at a follower"
        results = measure([Workload(cluster, lists, at_follower=True) for cluster in self.all])
        self._compare(f"{title}, {CLIENTS} clients", results)
        requests = [self.ours.list(service, strong=False) for service in range(KNOWN // PER_SERVICE)]
        for clients in (1, CLIENTS):
            reads = f"{KNOWN // PER_SERVICE} services, {count_clients(clients)}"
            share = Range.of([leader_share(self.ours, requests, clients) for _ in range(3)])
            self.report.row(SHARES, reads, str(share))
            self.report.check_goal(
                f"{title}, {reads}: leader's CPU relative to the follower's", share, LEADER_SHARE_MAX
            )
        times = [read_with_frozen_leader(self.ours, request) for request in requests[:FREEZES]]
        self._times(f"{title}, leader frozen", {self.ours.name: times})
        self.report.check_goal(
            f"{title}, leader frozen", Range.of([1000 * each for each in times]), FROZEN_MAX_MS, " ms"
        )

    def release(self) -> None:
        """Compare the CPU time per request of a single node with that of the last release, on the same Python."""
        start_new = partial(running_discovery, 1, program=PIP_PROGRAM)
        start_old = partial(start_new, prefix=running_from(source_of(PREVIOUS)))
        results = {"registration": measure_first_registrations([start_new, start_old])}
        with start_new() as new_node, start_old() as old_node:
            nodes = new_node, old_node
            for node in nodes:
                fill(node, range(KNOWN))
            results["heartbeat"] = measure([Workload(node, heartbeats) for node in nodes])
            results["list 5 instances"] = measure([Workload(node, lists) for node in nodes])
            results["key write"] = measure([Workload(node, self._key_writes, once=True) for node in nodes])
        self.report.table(RELEASE, "operation", "this version", PREVIOUS, "ratio (range)")
        for name, (new, old) in results.items():
            ratio = new.relative_to(old)[1]
            self.report.row(RELEASE, name, new.cpu(), old.cpu(), str(ratio))
            self.report.check_goal(f"{name}: CPU relative to {PREVIOUS}", ratio, RELEASE_CPU_MAX)
            progress(name, f"CPU relative to {PREVIOUS}: {ratio}")

    # Latency

    def watch(self) -> None:
        """Measure the time from a change at one follower to its event at the other, in alternating rounds of 50."""
        times: dict[str, list[float]] = {cluster.name: [] for cluster in self.all}
        for turn in range(WATCHED // WATCHED_TURN):
            for cluster in self.all:
                times[cluster.name] += watch_latencies(cluster, turn, WATCHED_TURN)
        self._times("change at one follower to watch event at the other", times)
        self._compare_times("watch latency", times)

    def expiry(self) -> None:
        """Measure how long after its TTL an instance is removed at a follower. An earlier removal is an error."""
        times = {cluster.name: expiry_delays(cluster) for cluster in self.all}
        self._times(f"end of a {EXPIRING_TTL_S} s TTL to removal at a follower", times)
        # Callers wait for the TTL as well, so a ratio of these delays would overstate the difference.
        ours, etcd = (1000 * statistics.median(samples) for samples in times.values())
        figures = f"{ours:,.0f} ms", f"{etcd:,.0f} ms"
        self.report.compare("removal after the TTL", "etcd", figures, None, headline=ours > etcd)

    def outage(self) -> None:
        """Measure the time from the loss of the leader until a write that was sent afterwards is acknowledged."""
        with running_discovery() as ours, running_etcd() as etcd:  # empty members restart sooner
            for fault, number in FAULTS.items():
                times: dict[str, list[float]] = {ours.name: [], etcd.name: []}
                for _ in range(OUTAGES):
                    for cluster in (ours, etcd):
                        times[cluster.name].append(write_outage_s(cluster, number, self.numbers))
                self._times(f"{fault} to next acknowledged write", times)
                self._compare_times(f"write outage after {fault}", times)

    def _compare_times(self, name: str, times: dict[str, list[float]]) -> None:
        ours, etcd = (1000 * statistics.median(samples) for samples in times.values())
        self._compare_costs(name, ours, etcd, "{:,.1f} ms")

    def _times(self, title: str, times: dict[str, list[float]]) -> None:
        for name, samples in times.items():
            self.report.row(TIMES, title, name, *distribution(samples), str(len(samples)))
            progress(title, f"{name} {' '.join(distribution(samples))}")

    # 100,000 instances

    def memory(self) -> None:
        """Measure each cluster alone with 100,000 instances, then send heartbeats to ours.

        This must be the last row, because it stops both shared clusters.
        """
        self._stack.close()
        with running_etcd() as etcd:
            fill(etcd, range(MANY))
            etcd_mib = self._record_memory(etcd)
        gc.disable()  # a collection pauses this client for up to 50 ms, which would count against the nodes
        with running_discovery() as cluster:
            uvloop.run(self._keep_alive(cluster))
            if cluster.instance_count() < MANY:  # a busy machine lets some expire, which would lower the figure
                batches = [[cluster.bulk(range(start, start + BATCH))] for start in range(0, MANY, BATCH)]
                run_load(cluster.protocol, cluster.leader(), batches, BULK_CLIENTS, FILL_S_MAX, once=True)
            mib = self._record_memory(cluster)
        self.report.check_goal(f"node memory, {MANY:,} instances", Range.of([mib]), MEMORY_MAX_MIB, " MiB")
        self._compare_costs(f"memory, {MANY:,} leases", mib, etcd_mib, "{:.0f} MiB")

    def _record_memory(self, cluster: ClusterUnderTest) -> float:
        mib = cluster.memory_mib()
        self.report.row(MEMORY, f"{MANY:,} instances with a lease each", cluster.name, f"{mib:.0f}")
        progress("memory", f"{cluster.name} {mib:.0f} MiB")
        return mib

    async def _keep_alive(self, cluster: DiscoveryCluster) -> None:
        """Renew every instance before its TTL ends, with one request per heartbeat."""
        sender = await HeartbeatSender(cluster).start()
        first = await sender.run(LIVE_TTL_S + 1)  # until the deadlines are spread like the heartbeats
        self._times(f"heartbeat, {MANY:,} instances, first TTL after a bulk renewal", {"discovery": first})
        pids, started = {pid: on_cpu_s([pid]) for pid in cluster.pids()}, time.monotonic()
        waits, *probes = await asyncio.gather(
            sender.run(LIVE_S), *(probe_latencies(port, LIVE_S) for port in cluster.ports)
        )
        elapsed_s = time.monotonic() - started
        busiest = max(100 * (on_cpu_s([pid]) - before) / elapsed_s for pid, before in pids.items())
        report = self.report
        stalls = list(itertools.chain(*probes))
        title = f"heartbeat, {MANY:,} instances, {len(waits) / elapsed_s:,.0f} heartbeats/s"
        self._times(title, {"discovery": waits})
        self._times(f"{PROBE.path} under that load (event loop delay)", {"discovery": stalls})
        invalid = f"{sender.late} heartbeats were sent after their TTL; the machine is too busy" if sender.late else ""
        progress("heartbeats", f"{sender.evicted} evicted, busiest node {busiest:.0f} % of a core; {invalid}")
        report.row(LIVE, "live instances evicted", f"invalid: {invalid}" if invalid else str(sender.evicted))
        report.row(LIVE, "CPU of the busiest node", f"{busiest:.0f} % of a core")
        report.check_goal("live instances evicted", Range.of([float(sender.evicted)]), 0, invalid=invalid)
        report.check_goal("CPU of the busiest node", Range.of([busiest]), CORE_MAX, " %", invalid=invalid)
        slowest_ms = Range.of([1000 * max(stalls)])
        report.check_goal("maximum event loop delay", slowest_ms, STALL_MAX_MS, " ms", invalid=invalid)

    def idle(self) -> None:
        """Measure the CPU usage of the idle clusters."""
        before, started = [on_cpu_s(cluster.pids()) for cluster in self.all], time.monotonic()
        time.sleep(IDLE_S)  # the measurement interval, not a wait for a condition
        for cluster, used_s in zip(self.all, before, strict=True):
            share = (on_cpu_s(cluster.pids()) - used_s) / (time.monotonic() - started)
            progress("idle", f"{cluster.name} {100 * share:.1f} % of a core")


def registrations(cluster: ClusterUnderTest, numbers: Sequence[int]) -> list[Operation]:
    return [cluster.registration(number) for number in numbers]


def heartbeats(cluster: ClusterUnderTest) -> list[Operation]:
    return [[cluster.heartbeat(number)] for number in range(KNOWN)]


def lists(cluster: ClusterUnderTest, *, strong: bool = False) -> list[Operation]:
    return [[cluster.list(service, strong=strong)] for service in range(KNOWN // PER_SERVICE)]


def fill(cluster: ClusterUnderTest, numbers: Sequence[int]) -> None:
    """Register instances with leases."""
    load = run_load(cluster.protocol, cluster.leader(), registrations(cluster, numbers), CLIENTS, FILL_S_MAX, once=True)
    if load.requests < len(numbers):
        raise TimeoutError(f"{cluster.name} registered only {load.requests} of {len(numbers)} instances")


async def probe_latencies(port: int, seconds: float) -> list[float]:
    """Return the latencies of trivial requests. They show stalls of the node's event loop, and of this process."""
    [client] = await connect_clients([port], 1)
    latencies: list[float] = []
    probes = itertools.repeat(PROBE.raw())
    await PacedSender([client], PROBES_PER_S).run(
        seconds, probes, lambda _, sent, __: latencies.append(time.monotonic() - sent)
    )
    client.close()
    return latencies


def followers(cluster: ClusterUnderTest) -> list[int]:
    leader = cluster.leader()
    return [port for port in cluster.ports if port != leader]


def leader_share(cluster: DiscoveryCluster, requests: Sequence[Request], clients: int) -> float:
    """Load a follower. Return the leader's CPU time, including its idle work, relative to the follower's."""
    port = followers(cluster)[0]
    pids = [cluster.node(each).supervisor for each in (cluster.leader(), port)]
    before = [on_cpu_s([pid]) for pid in pids]
    run_wrk(port, requests, clients)
    leader_s, follower_s = (on_cpu_s([pid]) - start for pid, start in zip(pids, before, strict=True))
    return leader_s / follower_s


def read_with_frozen_leader(cluster: DiscoveryCluster, request: Request) -> float:
    """Return the seconds that a follower needs for a read whose lease times it does not know."""
    leader = cluster.node(cluster.leader())
    time.sleep(limits.REMAINING_AGE_S_MAX)
    with Connection(followers(cluster)[0]) as connection:
        leader.signal_processes(signal.SIGSTOP)
        try:
            sent = connection.send(request)
            return connection.read_response() - sent
        finally:
            leader.signal_processes(signal.SIGCONT)


def watch_latencies(cluster: ClusterUnderTest, turn: int, count: int) -> list[float]:
    """Change the ports of instances at one follower. Return the seconds until each event arrives from the other."""
    write_port, watch_port = followers(cluster)
    first = WATCHED_FROM + turn * PER_NAMESPACE
    numbers = range(first, first + count)
    times = []
    with Session(cluster.protocol) as stream, Session(cluster.protocol) as writer:
        stream.watch(watch_port, cluster.watch(first))
        run_load(cluster.protocol, write_port, registrations(cluster, numbers), count, FILL_S_MAX, once=True)
        stream.arrivals(map(cluster.marker, numbers))
        for number in numbers:
            sent = writer.call(write_port, cluster.put(number, turn=1)).sent
            [arrived] = stream.arrivals([cluster.marker(number)]).values()
            times.append(arrived - sent)
    return times


def expiry_delays(cluster: ClusterUnderTest) -> list[float]:
    """Register instances without heartbeats. Return the seconds from the end of each TTL to removal at a follower.

    Raises:
        RuntimeError: an instance was removed before its TTL ended.
    """
    leader = cluster.leader()
    due: dict[str, tuple[float, float]] = {}
    with Session(cluster.protocol) as stream, Session(cluster.protocol) as writer:
        stream.watch(followers(cluster)[0], cluster.watch(EXPIRING_FROM))
        last_at = time.monotonic() + EXPIRING * EXPIRING_STEP_S
        for number in range(EXPIRING_FROM, EXPIRING_FROM + EXPIRING):
            grant, *_ = (writer.call(leader, call) for call in cluster.registration(number, EXPIRING_TTL_S))
            due[cluster.marker(number)] = (grant.sent + EXPIRING_TTL_S, grant.received + EXPIRING_TTL_S)
            if time.monotonic() > last_at:  # on a slow machine, removals would mix with the registrations
                break
            time.sleep(max(0.0, grant.sent + EXPIRING_STEP_S - time.monotonic()))
        stream.arrivals(due)  # the registrations
        removed_at = stream.arrivals(due)
    early = [marker for marker, (earliest, _) in due.items() if removed_at[marker] < earliest]
    if early:
        raise RuntimeError(f"{cluster.name}: {early} were removed before their TTL ended")
    return [removed_at[marker] - latest for marker, (_, latest) in due.items()]


def write_outage_s(cluster: ClusterUnderTest, fault: signal.Signals, numbers: Iterator[int]) -> float:
    """Signal the leader, and return the seconds until a later write is acknowledged. Then restart that member."""
    leader = cluster.leader()
    survivors = [port for port in cluster.ports if port != leader]
    with Session(cluster.protocol) as writer:
        for port in survivors:
            writer.call(port, cluster.key(next(numbers)))
        failed_at = time.monotonic()
        cluster.send_signal(leader, fault)
        acknowledged_at = first_acknowledgement(writer, survivors, map(cluster.key, numbers))
    cluster.kill(leader)
    cluster.restart()
    return acknowledged_at - failed_at


def first_acknowledgement(writer: Session, ports: Sequence[int], writes: Iterator[go_client.Call]) -> float:
    """Start writes at a steady rate, at the ports in turn, and return when the first succeeded. None is retried."""
    for port in itertools.islice(itertools.cycle(ports), int(OUTAGE_S_MAX / WRITE_EVERY_S)):
        time.sleep(WRITE_EVERY_S)  # also before the first write, so that the signal has taken effect
        writer.send(port, next(writes))
        while reply := writer.poll(0):
            if not reply.error:
                return reply.received
    raise TimeoutError(f"no write was acknowledged within {OUTAGE_S_MAX:.0f} s")


class HeartbeatSender:
    """Keeps many instances with a short TTL alive.

    Attributes:
        evicted: instances that were gone less than a TTL after their last acknowledged heartbeat was sent.
        late: instances that were gone because this process was too slow.
    """

    def __init__(self, cluster: DiscoveryCluster) -> None:
        self._cluster = cluster
        self._requests = itertools.cycle([cluster.heartbeat(number).raw() for number in range(MANY)])
        self._sent = array("d", bytes(8 * MANY))
        self.evicted = self.late = self._before = 0

    async def start(self) -> HeartbeatSender:
        """Register all instances, while renewing those that are already registered."""
        clients = await connect_clients(self._cluster.ports, BULK_CLIENTS)
        for start in range(0, MANY, LIVE_STEP):
            batches = (range(first, first + BATCH) for first in range(start, start + LIVE_STEP, BATCH))
            started = time.monotonic()
            await send_all(clients, (self._cluster.bulk(batch, LIVE_TTL_S) for batch in batches))
            for number in range(start, start + LIVE_STEP):
                self._sent[number] = started
            await self._renew_all(clients, start + LIVE_STEP)
        for client in clients:
            client.close()
        # Connect only now, because a node closes a connection that does not send its first request in time.
        self._clients = await connect_clients(self._cluster.ports, LIVE_CLIENTS)
        return self

    async def _renew_all(self, clients: Sequence[Client], count: int) -> None:
        started = time.monotonic()
        batches = (range(start, min(start + 1000, count)) for start in range(0, count, 1000))
        await send_all(clients, map(self._cluster.heartbeats, batches))
        for number in range(count):
            self._sent[number] = started

    async def run(self, seconds: float) -> list[float]:
        """Send heartbeats in rotation, continuing from the last run, and return their latencies in seconds."""
        sender = PacedSender(self._clients, MANY / LIVE_PERIOD_S)
        await sender.run(seconds, self._requests, self._on_result)
        self._before += len(sender.latencies_s)
        return sender.latencies_s

    def _on_result(self, number: int, sent: float, status: int) -> None:
        instance = (self._before + number) % MANY
        if status == 200:
            self._sent[instance] = sent
        elif sent - self._sent[instance] < LIVE_TTL_S:
            self.evicted += 1
        else:
            self.late += 1


ROWS: dict[str, Callable[[Bench], None]] = {
    "idle": Bench.idle,
    "registrations": Bench.registrations,
    "heartbeats": Bench.heartbeats,
    "lists": Bench.lists,
    "follower": Bench.follower_lists,
    "release": Bench.release,
    "watch": Bench.watch,
    "expiry": Bench.expiry,
    "outage": Bench.outage,
    "keys": Bench.keys,
    "bulk": Bench.bulk,  # late, because the two clusters hold different data afterwards
    "memory": Bench.memory,
}


def main() -> None:
    options = parse_options("The HTTP benchmark.", ROWS, publishes=True)
    for program in (ETCD, go_client.PROGRAM):
        if not program.exists():
            sys.exit(f"{program} is not installed: run make bench BENCHMARKS=http")
    report = Report([program_version(ETCD, "--version"), program_version("wrk", "-v")])
    with publishing("http", report, options.page), ExitStack() as stack:
        bench = Bench(stack, report)
        for title, row in ROWS.items():
            if options.selects(title):
                row(bench)


if __name__ == "__main__":
    main()
