"""Compare three nodes with three etcd members over HTTP: rates, CPU time, latency and memory. Run by ``make bench``.

Where servers and client share two cores, ratios and CPU time are more reliable than rates. docs/internals/benchmarks.md
describes the method. Needs the Debian packages etcd-server and wrk.

    bench_http.py                              run everything (about ten minutes) and print the tables
    bench_http.py registrations lists          run only the rows with these prefixes
    bench_http.py --page docs/performance.md   also update the tables in that page
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import re
import shutil
import statistics
import subprocess
import sys
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field

import uvloop

from harness.bench.dns_load import on_cpu_s, quantile
from harness.bench.http_clients import Connection, run_wrk
from harness.bench.http_clusters import (
    PER_NAMESPACE,
    PER_SERVICE,
    ClusterUnderTest,
    DiscoveryCluster,
    Request,
    running_discovery,
    running_etcd,
)
from harness.bench.http_pool import Client, PacedSender, connect_clients, send_all
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, publishing
from harness.checkers.single_request import SingleRequestClient
from harness.cluster.nodes import HOST

ROUNDS = 7
RATE_MAX = 40_000  # requests prepared for one round of writes
LEASES_AHEAD = 200  # a lease must exist before its key, although another connection grants it
KNOWN = 1000  # instances used for lists and heartbeats
MANY = 100_000
BATCH = 100
WATCHED, WATCHED_TURN, WATCHED_FROM = 300, 50, 100 * PER_NAMESPACE
EXPIRING, EXPIRING_TTL_S, EXPIRING_STEP_S, EXPIRING_FROM = 40, 3, 0.05, 101 * PER_NAMESPACE
QUIET_S = 0.2
KILLS, WRITE_EVERY_S, WRITE_S_MAX = 5, 0.01, 10.0
LIVE_TTL_S, LIVE_PERIOD_S, LIVE_S, LIVE_STEP = 10, 9.0, 60.0, 5000
LIVE_CLIENTS = 600  # 54 ms of heartbeats; with fewer clients they would wait for a connection
PROBE, PROBES_PER_S = Request("GET", "/healthz"), 100
IDLE_S = 5.0

RATES = "Maximum throughput at the leader"
TIMES = "Latency"
MEMORY = "Resident memory of the largest process"
LIVE = f"{MANY:,} instances with a {LIVE_TTL_S} s TTL and one request per heartbeat"
REGISTER_MIN = {1: 1.0, 16: 1.5, 64: 2.0}
HEARTBEAT_MIN, BATCHED_MIN_PER_S, LOCAL_MIN, STRONG_MIN, WATCH_MIN = 1.5, 430_000, 1.5, 1.0, 1.0
MEMORY_MAX_MIB, EMPTY_MAX_MIB, CORE_MAX, STALL_MAX_MS = 200, 64, 50, 50


@dataclass
class Result:
    """The results of all rounds of one cluster."""

    rates: list[float] = field(default_factory=list)
    cpu_us: list[float] = field(default_factory=list)
    p50_ms: list[float] = field(default_factory=list)
    p99_ms: list[float] = field(default_factory=list)

    def relative_to(self, other: Result) -> tuple[Range, Range]:
        """Return the ratios of rate and of CPU time in adjacent rounds, excluding the warm-up round."""
        return _ratio(self.rates, other.rates), _ratio(self.cpu_us, other.cpu_us)

    def cells(self) -> list[str]:
        rate, us, p50, p99 = (
            statistics.median(values[1:]) for values in (self.rates, self.cpu_us, self.p50_ms, self.p99_ms)
        )
        return [f"{rate:,.0f}/s", f"{us:.0f} us", f"{p50:.2f} ms", f"{p99:.1f} ms"]


def _ratio(values: Sequence[float], baseline: Sequence[float]) -> Range:
    return Range.of([a / b for a, b in zip(values[1:], baseline[1:], strict=True)])


def progress(title: str, text: str) -> None:
    """Print a progress line to stderr."""
    print(f"{title:28} {text}", file=sys.stderr, flush=True)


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
        etcd = stack.enter_context(running_etcd())
        self.all: list[ClusterUnderTest] = [self.ours, *([etcd] if etcd else [])]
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
        report.table(TIMES, "measurement", "server", "p50", "p99", "max", "samples")
        report.table(MEMORY, "state", "server", "MiB")
        report.table(LIVE, "measurement", "value")
        for cluster in self.all:
            report.row(MEMORY, "empty", cluster.name, f"{cluster.memory_mib():.0f}")
        self.empty_mib = self.ours.memory_mib()
        for cluster in self.all:
            uvloop.run(fill(cluster, range(KNOWN)))

    # Throughput

    def _compare(
        self,
        title: str,
        clients: int,
        make_requests: Callable[[ClusterUnderTest], Sequence[Request]],
        once: bool = False,
        each: Callable[[ClusterUnderTest], int] = lambda _: 1,
    ) -> Range:
        """Run the clusters in alternating rounds and return the ratio of our rate to etcd's.

        Args:
            once: no request may be sent twice.
            each: returns the number of requests per counted operation.
        """
        results = {cluster.name: Result() for cluster in self.all}
        for _ in range(ROUNDS + 1):
            for cluster in self.all:
                requests, leader, pids = make_requests(cluster), cluster.leader(), cluster.pids()
                before = on_cpu_s(pids)
                load = run_wrk(leader, requests, clients, once=once)
                result, count = results[cluster.name], load.requests / each(cluster)
                result.cpu_us.append(1e6 * (on_cpu_s(pids) - before) / count)
                result.rates.append(count / load.seconds)
                result.p50_ms.append(load.p50_ms)
                result.p99_ms.append(load.p99_ms)
        ours = results[self.ours.name]
        ratios = ours.relative_to(results["etcd"]) if "etcd" in results else (Range.of([]), Range.of([]))
        for name, result in results.items():
            ratio_cells = map(str, ratios) if result is ours and "etcd" in results else ("", "")
            cells = [*result.cells(), *ratio_cells]
            self.report.row(RATES, f"{title}, {count_clients(clients)}", name, *cells)
            progress(title, f"{count_clients(clients)}: {name} {' '.join(cells)}")
        self.rate = Range.of(ours.rates[1:])
        return ratios[0]

    def registrations(self) -> None:
        """Register new instances, and compare with an etcd put and with an etcd lease plus a put."""
        for clients, goal in REGISTER_MIN.items():
            title = "registration vs. put"
            ratio = self._compare(title, clients, lambda cluster: self._fresh(cluster.put), once=True)
            self._check_ratio(f"{title}, {count_clients(clients)}", ratio, goal)
            title = "registration vs. lease + put"
            ratio = self._compare(title, clients, self._leased, once=True, each=lambda cluster: len(cluster.leased(0)))
            self._check_ratio(f"{title}, {count_clients(clients)}", ratio, goal)

    def keys(self) -> None:
        """Write new keys of 128 bytes."""
        for clients in REGISTER_MIN:
            self._compare("key write", clients, lambda cluster: self._fresh(cluster.key), once=True)

    def _fresh(self, make_request: Callable[[int], Request]) -> Sequence[Request]:
        return [make_request(number) for number in itertools.islice(self.numbers, RATE_MAX)]

    def _leased(self, cluster: ClusterUnderTest) -> Sequence[Request]:
        """Return new registrations. For etcd, interleave the lease grants and the puts."""
        first, *more = zip(*map(cluster.leased, itertools.islice(self.numbers, RATE_MAX)), strict=True)
        if not more:
            return first
        with Connection(cluster.leader()) as client:
            for request in first[:LEASES_AHEAD]:
                client.call(request)
        return [request for pair in zip(first[LEASES_AHEAD:], more[0], strict=False) for request in pair]

    def heartbeats(self) -> None:
        """Send single heartbeats, then batches."""
        ratio = self._compare("heartbeat", 64, lambda cluster: [cluster.heartbeat(number) for number in range(KNOWN)])
        self._check_ratio("heartbeat, 64 clients", ratio, HEARTBEAT_MIN)
        batches = [self.ours.heartbeats(range(start, start + BATCH)) for start in range(0, KNOWN, BATCH)]
        both, self.all = self.all, [self.ours]
        self._compare(f"batch of {BATCH} heartbeats", 16, lambda _: batches)
        self.all = both
        rate = Range(*(BATCH * value for value in self.rate))
        self.report.check_goal(f"heartbeats in batches of {BATCH}", rate, BATCHED_MIN_PER_S, "/s", at_least=True)

    def lists(self) -> None:
        """List services of five instances."""
        services = range(KNOWN // PER_SERVICE)
        ratio = self._compare(
            "list 5 instances, local read",
            64,
            lambda cluster: [cluster.list(service, strong=False) for service in services],
        )
        self._check_ratio("list 5 instances, local read", ratio, LOCAL_MIN)
        ratio = self._compare(
            "list 5 instances, strong read",
            64,
            lambda cluster: [cluster.list(service, strong=True) for service in services],
        )
        self._check_ratio("list 5 instances, strong read", ratio, STRONG_MIN)

    def _check_ratio(self, label: str, ratio: Range, goal: float) -> None:
        invalid = "" if len(self.all) > 1 else "no etcd"
        self.report.check_goal(f"{label}: speed relative to etcd", ratio, goal, invalid=invalid, at_least=True)

    # Latency

    def watch(self) -> None:
        """Measure the time from a write at one follower to its event at the other, in alternating rounds of 50."""
        times: dict[str, list[float]] = {cluster.name: [] for cluster in self.all}
        for turn in range(WATCHED // WATCHED_TURN):
            for cluster in self.all:
                times[cluster.name] += watch_latencies(cluster, turn, WATCHED_TURN)
        self._times("write at one follower to watch event at the other", times)
        if "etcd" in times:
            ratio = statistics.median(times["etcd"]) / statistics.median(times["discovery"])
            self._check_ratio("median watch latency", Range.of([ratio]), WATCH_MIN)

    def expiry(self) -> None:
        """Measure how long after its TTL an instance is removed at a follower. An earlier removal is an error."""
        times = {cluster.name: expiry_delays(cluster) for cluster in self.all}
        self._times(f"end of a {EXPIRING_TTL_S} s TTL to removal at a follower", times)

    def gap(self) -> None:
        """Measure the time from killing the leader until a write sent after the kill is acknowledged."""
        times: dict[str, list[float]] = {cluster.name: [] for cluster in self.all}
        for _ in range(KILLS):
            for cluster in self.all:
                times[cluster.name].append(asyncio.run(write_gap(cluster, self.numbers)))
        self._times("kill -9 of the leader to next acknowledged write", times)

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
        self.report.check_goal("node process memory, empty", Range.of([self.empty_mib]), EMPTY_MAX_MIB, " MiB")
        with running_etcd() as etcd:
            if etcd is not None:
                uvloop.run(fill(etcd, range(MANY)))
                self._record_memory(etcd)
        gc.disable()  # a collection pauses this client for up to 50 ms, which would count against the nodes
        with running_discovery() as cluster:
            uvloop.run(self._keep_alive(cluster))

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
        mib, report = self._record_memory(cluster), self.report
        stalls = list(itertools.chain(*probes))
        title = f"heartbeat, {MANY:,} instances, {len(waits) / elapsed_s:,.0f} heartbeats/s"
        self._times(title, {"discovery": waits})
        self._times(f"{PROBE.path} under that load (event loop delay)", {"discovery": stalls})
        invalid = f"{sender.late} heartbeats were sent after their TTL; the machine is too busy" if sender.late else ""
        progress("heartbeats", f"{sender.evicted} evicted, busiest node {busiest:.0f} % of a core; {invalid}")
        report.row(LIVE, "live instances evicted", f"invalid: {invalid}" if invalid else str(sender.evicted))
        report.row(LIVE, "CPU of the busiest node", f"{busiest:.0f} % of a core")
        report.check_goal("node process memory, 100,000 instances", Range.of([mib]), MEMORY_MAX_MIB, " MiB")
        report.check_goal("live instances evicted", Range.of([float(sender.evicted)]), 0, invalid=invalid)
        report.check_goal("CPU of the busiest node", Range.of([busiest]), CORE_MAX, " %", invalid=invalid)
        for label, seconds in (("event loop delay", stalls), ("heartbeat latency", waits)):
            report.check_goal(f"maximum {label}", Range.of([1000 * max(seconds)]), STALL_MAX_MS, " ms", invalid=invalid)

    def idle(self) -> None:
        """Measure the CPU usage of the idle clusters."""
        for cluster in self.all:
            before, started = on_cpu_s(cluster.pids()), time.monotonic()
            time.sleep(IDLE_S)  # the measurement interval, not a wait for a condition
            share = (on_cpu_s(cluster.pids()) - before) / (time.monotonic() - started)
            progress("idle", f"{cluster.name} {100 * share:.1f} % of a core")


async def fill(cluster: ClusterUnderTest, numbers: Sequence[int]) -> None:
    """Register instances with leases. For etcd, grant all leases first, since a put may use another connection."""
    clients = await connect_clients([cluster.leader()], 32)
    for step in range(len(cluster.leased(0))):
        await send_all(clients, (cluster.leased(number)[step] for number in numbers))
    for client in clients:
        client.close()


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


def watch_latencies(cluster: ClusterUnderTest, turn: int, count: int) -> list[float]:
    """Return the seconds from each write at one follower to its event at the other."""
    write_port, watch_port = followers(cluster)
    times = []
    with Connection(watch_port) as stream, Connection(write_port) as writer:
        stream.send(cluster.watch(WATCHED_FROM))
        stream.drain(QUIET_S)
        for number in range(WATCHED_FROM + turn * count, WATCHED_FROM + (turn + 1) * count):
            sent = writer.send(cluster.put(number))
            times.append(stream.wait_for_marker(cluster.marker(number)) - sent)
            writer.read_response()
    return times


def expiry_delays(cluster: ClusterUnderTest) -> list[float]:
    """Register instances without heartbeats. Return the seconds from the end of each TTL to removal at a follower.

    Raises:
        RuntimeError: an instance was removed before its TTL ended.
    """
    due: dict[bytes, tuple[float, float]] = {}
    with Connection(followers(cluster)[0]) as stream, Connection(cluster.leader()) as writer:
        stream.send(cluster.watch(EXPIRING_FROM))
        for number in range(EXPIRING_FROM, EXPIRING_FROM + EXPIRING):
            requests = cluster.leased(number, EXPIRING_TTL_S)
            sent, acknowledged = time.monotonic(), writer.call(requests[0])
            due[cluster.marker(number)] = (sent + EXPIRING_TTL_S, acknowledged + EXPIRING_TTL_S)
            for request in requests[1:]:
                writer.call(request)
            time.sleep(max(0.0, sent + EXPIRING_STEP_S - time.monotonic()))
        stream.drain(QUIET_S)
        removed_at = dict(stream.find_markers(due))
    early = [marker for marker, (earliest, _) in due.items() if removed_at[marker] < earliest]
    if early:
        raise RuntimeError(f"{cluster.name}: {early} were removed before their TTL ended")
    return [removed_at[marker] - latest for marker, (_, latest) in due.items()]


async def write_gap(cluster: ClusterUnderTest, numbers: Iterator[int]) -> float:
    """Kill the leader and return the seconds until a later write is acknowledged. No write is retried."""
    leader = await asyncio.to_thread(cluster.leader)
    survivors = [port for port in cluster.ports if port != leader]
    first: asyncio.Future[float] = asyncio.get_running_loop().create_future()

    async def write(request: Request, port: int) -> None:
        try:
            response = await SingleRequestClient(f"http://{HOST}:{port}").send(*request, timeout_s=WRITE_S_MAX)
        except (OSError, TimeoutError):
            return
        if 200 <= response.status < 300 and not first.done():
            first.set_result(time.monotonic())

    killed = time.monotonic()
    await asyncio.to_thread(cluster.kill, leader)
    async with asyncio.TaskGroup() as tasks:
        writes: list[asyncio.Task[None]] = []
        while not first.done():
            writes.append(tasks.create_task(write(cluster.put(next(numbers)), survivors[len(writes) % 2])))
            await asyncio.wait([first], timeout=WRITE_EVERY_S)
        for task in writes:
            task.cancel()
    await asyncio.to_thread(cluster.restart)
    return first.result() - killed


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
        clients = self._clients = await connect_clients(self._cluster.ports, LIVE_CLIENTS)
        for start in range(0, MANY, LIVE_STEP):
            requests = (self._cluster.leased(number, LIVE_TTL_S)[0] for number in range(start, start + LIVE_STEP))
            started = time.monotonic()
            await send_all(clients, requests)
            for number in range(start, start + LIVE_STEP):
                self._sent[number] = started
            await self._renew_all(clients, start + LIVE_STEP)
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


def version(program: str, *flags: str) -> str:
    """Return a program's name and version, or a note that it is not installed."""
    if shutil.which(program) is None:
        return f"{program} (not installed)"
    output = subprocess.run([program, *flags], capture_output=True, text=True, check=False).stdout
    match = re.search(r"\d+\.\d+\.\d+", output)
    return f"{program} {match.group() if match else '(unknown version)'}"


ROWS: dict[str, Callable[[Bench], None]] = {
    "idle": Bench.idle,
    "registrations": Bench.registrations,
    "keys": Bench.keys,
    "heartbeats": Bench.heartbeats,
    "lists": Bench.lists,
    "watch": Bench.watch,
    "expiry": Bench.expiry,
    "gap": Bench.gap,
    "memory": Bench.memory,
}


def main() -> None:
    options, report = parse_options("The HTTP benchmark.", ROWS), Report()
    with (
        publishing("http", report, options.page, version("etcd", "--version"), version("wrk", "-v")),
        ExitStack() as stack,
    ):
        bench = Bench(stack, report)
        for title, row in ROWS.items():
            if options.selects(title):
                row(bench)


if __name__ == "__main__":
    main()
