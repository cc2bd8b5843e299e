"""Three nodes beside three members of etcd, asked for the same by HTTP: rates, CPU time, latencies, memory.

Run by ``make bench``. The contenders take turns in rounds of a second within one run, because a shared machine drifts;
the client is the same to the letter (wrk, with requests that were made before). Rates mean little where members and
client share two cores; their ratio, and the CPU time of all processes of a cluster by answers received, hold better.
etcd and wrk come from Debian (etcd-server, wrk).

    bench_http.py                                   everything, some ten minutes; the tables go to standard output
    bench_http.py registrations lists               the rows whose names begin so
    bench_http.py --page docs/http-performance.md   the tables go to their place in that page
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
from harness.bench.http_peers import (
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
RATE_MAX = 40_000  # requests made ahead for a round of writes
LEASES_AHEAD = 200  # a lease is there before its key, though another connection asks for it
KNOWN = 1000  # instances that lists and heartbeats are about
MANY = 100_000
BATCH = 100
WATCHED, WATCHED_TURN, WATCHED_FROM = 300, 50, 100 * PER_NAMESPACE
DYING, DYING_TTL_S, DYING_STEP_S, DYING_FROM = 40, 3, 0.05, 101 * PER_NAMESPACE
QUIET_S = 0.2
KILLS, WRITE_EVERY_S, WRITE_S_MAX = 5, 0.01, 10.0
LIVING_TTL_S, LIVING_PERIOD_S, LIVING_S, LIVING_STEP = 10, 9.0, 60.0, 5000
LIVING_CLIENTS = 600  # as many heartbeats are due in 54 ms: with fewer, they wait for a connection and not for a node
PROBE, PROBES_PER_S = Request("GET", "/healthz"), 100
IDLE_S = 5.0

RATES = "As many requests as it takes, at the leader"
TIMES = "Latencies"
MEMORY = "Resident memory of the largest process"
REGISTER_LEAST = {1: 1.0, 16: 1.5, 64: 2.0}
HEARTBEAT_LEAST, BATCHED_LEAST_PER_S, LOCAL_LEAST, STRONG_LEAST, WATCH_LEAST = 1.5, 430_000, 1.5, 1.0, 1.0
MEMORY_MOST_MIB, EMPTY_MOST_MIB, CORE_MOST, STALL_MOST_MS = 200, 64, 50, 50


@dataclass
class Result:
    """What the rounds of one contender came to; latencies in milliseconds."""

    rates: list[float] = field(default_factory=list)
    cpu_us: list[float] = field(default_factory=list)
    p50_ms: list[float] = field(default_factory=list)
    p99_ms: list[float] = field(default_factory=list)

    def by(self, other: Result) -> tuple[Range, Range]:
        """The ratios of neighbouring rounds, without the one to warm up: of rates, and of CPU times."""
        return _ratio(self.rates, other.rates), _ratio(self.cpu_us, other.cpu_us)

    def cells(self) -> list[str]:
        rate, us, p50, p99 = (statistics.median(one[1:]) for one in (self.rates, self.cpu_us, self.p50_ms, self.p99_ms))
        return [f"{rate:,.0f}/s", f"{us:.0f} us", f"{p50:.2f} ms", f"{p99:.1f} ms"]


def _ratio(these: Sequence[float], those: Sequence[float]) -> Range:
    return Range.of([a / b for a, b in zip(these[1:], those[1:], strict=True)])


def say(title: str, text: str) -> None:
    """How far it has come."""
    print(f"{title:28} {text}", file=sys.stderr, flush=True)


def distribution(seconds: Sequence[float]) -> list[str]:
    """(median, 99 of 100, most), as cells."""
    ordered = sorted(seconds)
    return [f"{1000 * one:.1f} ms" for one in (quantile(ordered, 0.5), quantile(ordered, 0.99), ordered[-1])]


class Bench:
    """Both clusters, and the rows made of them."""

    def __init__(self, stack: ExitStack, report: Report) -> None:
        self.report = report
        self._stack = stack
        self.ours = stack.enter_context(running_discovery())
        other = stack.enter_context(running_etcd())
        self.all: list[ClusterUnderTest] = [self.ours, *([other] if other else [])]
        self.numbers = itertools.count(KNOWN * 10)
        report.table(
            RATES, "what", "contender", "rate", "CPU, three members", "p50", "p99", "rate by etcd's", "CPU by etcd's"
        )
        report.table(TIMES, "what", "contender", "p50", "p99", "most", "n")
        report.table(MEMORY, "state", "contender", "MiB")
        for one in self.all:
            report.row(MEMORY, "empty", one.name, f"{one.memory_mib():.0f}")
        self.empty_mib = self.ours.memory_mib()
        for one in self.all:
            uvloop.run(fill(one, range(KNOWN)))

    # As many as it takes

    def _compare(
        self,
        title: str,
        clients: int,
        asks: Callable[[ClusterUnderTest], Sequence[Request]],
        once: bool = False,
        each: Callable[[ClusterUnderTest], int] = lambda _: 1,
    ) -> Range:
        """All by turns; the ratio of our rate to the other's.

        Args:
            once: no request may be sent twice.
            each: how many requests make one of what is counted.
        """
        results = {one.name: Result() for one in self.all}
        for _ in range(ROUNDS + 1):
            for one in self.all:
                ready, leader, pids = asks(one), one.leader(), one.pids()
                before = on_cpu_s(pids)
                found = run_wrk(leader, ready, clients, once=once)
                result, count = results[one.name], found.requests / each(one)
                result.cpu_us.append(1e6 * (on_cpu_s(pids) - before) / count)
                result.rates.append(count / found.seconds)
                result.p50_ms.append(found.p50_ms)
                result.p99_ms.append(found.p99_ms)
        first = results[self.ours.name]
        ratios = first.by(results["etcd"]) if "etcd" in results else (Range.of([]), Range.of([]))
        for name, result in results.items():
            shown = map(str, ratios) if result is first and "etcd" in results else ("", "")
            cells = [*result.cells(), *shown]
            self.report.row(RATES, title, name, *cells)
            say(title, f"{name} {' '.join(cells)}")
        self.rate = Range.of(first.rates[1:])
        return ratios[0]

    def registrations(self) -> None:
        """New instances, each once: beside a key of etcd's, as was promised, and beside its lease and key."""
        for clients, least in REGISTER_LEAST.items():
            title = f"registrations, {clients} clients"
            ratio = self._compare(title, clients, lambda one: self._fresh(one.put), once=True)
            self._judge(f"registrations by etcd's puts, {clients} clients", ratio, least)
            title = f"registrations with a lease, {clients} clients"
            ratio = self._compare(title, clients, self._leased, once=True, each=lambda one: len(one.leased(0)))
            self._judge(f"registrations by etcd's leases with a key, {clients} clients", ratio, least)

    def keys(self) -> None:
        """New keys with 128 bytes, each once."""
        for clients in REGISTER_LEAST:
            self._compare(f"keys, {clients} clients", clients, lambda one: self._fresh(one.key), once=True)

    def _fresh(self, ask: Callable[[int], Request]) -> Sequence[Request]:
        return [ask(number) for number in itertools.islice(self.numbers, RATE_MAX)]

    def _leased(self, one: ClusterUnderTest) -> Sequence[Request]:
        """Leases and keys by turns; one request each where that is enough."""
        first, *more = zip(*map(one.leased, itertools.islice(self.numbers, RATE_MAX)), strict=True)
        if not more:
            return first
        with Connection(one.leader()) as client:
            for ask in first[:LEASES_AHEAD]:
                client.call(ask)
        return [ask for pair in zip(first[LEASES_AHEAD:], more[0], strict=False) for ask in pair]

    def heartbeats(self) -> None:
        """One at a time, and many in a request."""
        ratio = self._compare("heartbeats", 64, lambda one: [one.heartbeat(number) for number in range(KNOWN)])
        self._judge("heartbeats by etcd's keepalives, 64 clients", ratio, HEARTBEAT_LEAST)
        batches = [self.ours.heartbeats(range(at, at + BATCH)) for at in range(0, KNOWN, BATCH)]
        both, self.all = self.all, [self.ours]
        self._compare(f"batches of {BATCH} heartbeats", 16, lambda _: batches)
        self.all = both
        found = Range(*(BATCH * one for one in self.rate))
        self.report.check_goal(f"heartbeats in batches of {BATCH}", found, BATCHED_LEAST_PER_S, "/s", at_least=True)

    def lists(self) -> None:
        """Of five instances."""
        services = range(KNOWN // PER_SERVICE)
        ratio = self._compare("lists of 5, local", 64, lambda one: [one.list(at, strong=False) for at in services])
        self._judge("lists of 5 by etcd's, local", ratio, LOCAL_LEAST)
        ratio = self._compare("lists of 5, strong", 64, lambda one: [one.list(at, strong=True) for at in services])
        self._judge("lists of 5 by etcd's, strong", ratio, STRONG_LEAST)

    def _judge(self, promise: str, ratio: Range, least: float) -> None:
        void = "" if len(self.all) > 1 else "no etcd"
        self.report.check_goal(promise, ratio, least, invalid=void, at_least=True)

    # One at a time

    def watch(self) -> None:
        """From the write at one follower to the event at the other, by turns of 50."""
        times: dict[str, list[float]] = {one.name: [] for one in self.all}
        for turn in range(WATCHED // WATCHED_TURN):
            for one in self.all:
                times[one.name] += watched(one, turn, WATCHED_TURN)
        self._times("a write at one follower, its event at the other", times)
        if "etcd" in times:
            ratio = statistics.median(times["etcd"]) / statistics.median(times["ours"])
            self._judge("watch: etcd's median time by ours", Range.of([ratio]), WATCH_LEAST)

    def expiry(self) -> None:
        """How long after its TTL what is dead leaves a follower; before that is a fault."""
        times = {one.name: expired(one) for one in self.all}
        self._times(f"gone at a follower after the last sign of life and a TTL of {DYING_TTL_S} s", times)

    def gap(self) -> None:
        """From the kill of the leader to the first write that was sent after it and acknowledged."""
        times: dict[str, list[float]] = {one.name: [] for one in self.all}
        for _ in range(KILLS):
            for one in self.all:
                times[one.name].append(asyncio.run(write_gap(one, self.numbers)))
        self._times("no write acknowledged after kill -9 of the leader", times)

    def _times(self, title: str, times: dict[str, list[float]]) -> None:
        for name, found in times.items():
            self.report.row(TIMES, title, name, *distribution(found), str(len(found)))
            say(title, f"{name} {' '.join(distribution(found))}")

    # Many

    def memory(self) -> None:
        """Each alone with 100,000 instances; ours goes on to live with them. The last row: it ends both clusters."""
        self._stack.close()
        self.report.check_goal("a node process's memory, empty", Range.of([self.empty_mib]), EMPTY_MOST_MIB, " MiB")
        with running_etcd() as other:
            if other is not None:
                uvloop.run(fill(other, range(MANY)))
                self._remember(other)
        gc.disable()  # a collection stops this client for up to 50 ms, which would count against the nodes
        with running_discovery() as cluster:
            uvloop.run(self._living(cluster))

    def _remember(self, one: ClusterUnderTest) -> float:
        mib = one.memory_mib()
        self.report.row(MEMORY, f"{MANY:,} instances with a lease each", one.name, f"{mib:.0f}")
        say("memory", f"{one.name} {mib:.0f} MiB")
        return mib

    async def _living(self, cluster: DiscoveryCluster) -> None:
        """Every instance beats before its TTL is over, one request each."""
        life = await Life(cluster).begin()
        first = await life.run(LIVING_TTL_S + 1)  # until their deadlines are spread as their heartbeats are
        self._times(f"{MANY:,} instances renewed in one go: heartbeats in the TTL after that", {"ours": first})
        pids, began = {pid: on_cpu_s([pid]) for pid in cluster.pids()}, time.monotonic()
        waits, *probes = await asyncio.gather(life.run(LIVING_S), *(probed(port, LIVING_S) for port in cluster.ports))
        took = time.monotonic() - began
        busiest = max(100 * (on_cpu_s([pid]) - before) / took for pid, before in pids.items())
        mib, report = self._remember(cluster), self.report
        stalls = list(itertools.chain(*probes))
        title = f"{MANY:,} instances, {len(waits) / took:,.0f} heartbeats/s, from when one was due to its answer"
        self._times(title, {"ours": waits})
        self._times(f"meanwhile {PROBE.path}, which waits for the loop alone", {"ours": stalls})
        void = f"{life.late} heartbeats came after their TTL, the machine is too busy" if life.late else ""
        say("living", f"{life.evicted} evicted, busiest node {busiest:.0f} % of a core; {void}")
        report.check_goal("a node process's memory, 100,000 instances", Range.of([mib]), MEMORY_MOST_MIB, " MiB")
        report.check_goal("evictions of the living", Range.of([float(life.evicted)]), 0, invalid=void)
        report.check_goal("busiest node meanwhile, of a core", Range.of([busiest]), CORE_MOST, " %", invalid=void)
        for what, seconds in (("wait for a node's loop", stalls), ("wait of a heartbeat", waits)):
            report.check_goal(
                f"longest {what} meanwhile", Range.of([1000 * max(seconds)]), STALL_MOST_MS, " ms", invalid=void
            )

    def idle(self) -> None:
        """What it costs to do nothing."""
        for one in self.all:
            before, began = on_cpu_s(one.pids()), time.monotonic()
            time.sleep(IDLE_S)  # no condition: the time is what is measured
            share = (on_cpu_s(one.pids()) - before) / (time.monotonic() - began)
            say("idle", f"{one.name} {100 * share:.1f} % of a core")


async def fill(one: ClusterUnderTest, numbers: Sequence[int]) -> None:
    """Register these, each with a lease. A lease comes before its key, on another connection perhaps: in two turns."""
    clients = await connect_clients([one.leader()], 32)
    for turn in range(len(one.leased(0))):
        await send_all(clients, (one.leased(number)[turn] for number in numbers))
    for client in clients:
        client.close()


async def probed(port: int, seconds: float) -> list[float]:
    """How long questions took that cost a node nothing: the stalls of its loop, and those of ours on top."""
    [client] = await connect_clients([port], 1)
    took: list[float] = []
    probes = itertools.repeat(PROBE.raw())
    await PacedSender([client], PROBES_PER_S).run(
        seconds, probes, lambda _, sent, __: took.append(time.monotonic() - sent)
    )
    client.close()
    return took


def followers(one: ClusterUnderTest) -> list[int]:
    leader = one.leader()
    return [port for port in one.ports if port != leader]


def watched(one: ClusterUnderTest, turn: int, count: int) -> list[float]:
    """Seconds from a write at one follower to its event at the other."""
    there, here = followers(one)
    times = []
    with Connection(here) as stream, Connection(there) as writer:
        stream.send(one.watch(WATCHED_FROM))
        stream.drain(QUIET_S)
        for number in range(WATCHED_FROM + turn * count, WATCHED_FROM + (turn + 1) * count):
            sent = writer.send(one.put(number))
            times.append(stream.wait_for_marker(one.marker(number)) - sent)
            writer.read_response()
    return times


def expired(one: ClusterUnderTest) -> list[float]:
    """Seconds after its TTL until each of some that were registered and never heard of again is gone at a follower.

    Raises:
        RuntimeError: one went before its TTL was over.
    """
    due: dict[bytes, tuple[float, float]] = {}
    with Connection(followers(one)[0]) as stream, Connection(one.leader()) as writer:
        stream.send(one.watch(DYING_FROM))
        for number in range(DYING_FROM, DYING_FROM + DYING):
            signs = one.leased(number, DYING_TTL_S)
            sent, answered = time.monotonic(), writer.call(signs[0])
            due[one.marker(number)] = (sent + DYING_TTL_S, answered + DYING_TTL_S)
            for more in signs[1:]:
                writer.call(more)
            time.sleep(max(0.0, sent + DYING_STEP_S - time.monotonic()))
        stream.drain(QUIET_S)
        gone = dict(stream.find_markers(due))
    early = [mark for mark, (earliest, _) in due.items() if gone[mark] < earliest]
    if early:
        raise RuntimeError(f"{one.name}: {early} went before their TTL was over")
    return [gone[mark] - latest for mark, (_, latest) in due.items()]


async def write_gap(one: ClusterUnderTest, numbers: Iterator[int]) -> float:
    """Kill the leader; seconds until a write is acknowledged that was sent afterwards. Every one is sent just once."""
    leader = await asyncio.to_thread(one.leader)
    survivors = [port for port in one.ports if port != leader]
    first: asyncio.Future[float] = asyncio.get_running_loop().create_future()

    async def write(ask: Request, port: int) -> None:
        try:
            answer = await SingleRequestClient(f"http://{HOST}:{port}").send(*ask, timeout_s=WRITE_S_MAX)
        except (OSError, TimeoutError):
            return
        if 200 <= answer.status < 300 and not first.done():
            first.set_result(time.monotonic())

    killed = time.monotonic()
    await asyncio.to_thread(one.kill, leader)
    async with asyncio.TaskGroup() as tasks:
        writes: list[asyncio.Task[None]] = []
        while not first.done():
            writes.append(tasks.create_task(write(one.put(next(numbers)), survivors[len(writes) % 2])))
            await asyncio.wait([first], timeout=WRITE_EVERY_S)
        for task in writes:
            task.cancel()
    await asyncio.to_thread(one.restart)
    return first.result() - killed


class Life:
    """Many instances under a short TTL, each of which beats in time.

    Attributes:
        evicted: how many were gone although their last acknowledged heartbeat was sent less than a TTL before.
        late: how many were gone because this process was slow.
    """

    def __init__(self, cluster: DiscoveryCluster) -> None:
        self._cluster = cluster
        self._raws = itertools.cycle([cluster.heartbeat(number).raw() for number in range(MANY)])
        self._sent = array("d", bytes(8 * MANY))
        self.evicted = self.late = self._before = 0

    async def begin(self) -> Life:
        """Register all, keeping those alive that are."""
        clients = self._clients = await connect_clients(self._cluster.ports, LIVING_CLIENTS)
        for start in range(0, MANY, LIVING_STEP):
            asks = (self._cluster.leased(number, LIVING_TTL_S)[0] for number in range(start, start + LIVING_STEP))
            began = time.monotonic()
            await send_all(clients, asks)
            for number in range(start, start + LIVING_STEP):
                self._sent[number] = began
            await self._beat_all(clients, start + LIVING_STEP)
        return self

    async def _beat_all(self, clients: Sequence[Client], count: int) -> None:
        began = time.monotonic()
        batches = (range(start, min(start + 1000, count)) for start in range(0, count, 1000))
        await send_all(clients, map(self._cluster.heartbeats, batches))
        for number in range(count):
            self._sent[number] = began

    async def run(self, seconds: float) -> list[float]:
        """One heartbeat after the other, from where the last run ended; how long each waited, seconds."""
        pace = PacedSender(self._clients, MANY / LIVING_PERIOD_S)
        await pace.run(seconds, self._raws, self._told)
        self._before += len(pace.latencies_s)
        return pace.latencies_s

    def _told(self, number: int, sent: float, status: int) -> None:
        place = (self._before + number) % MANY
        if status == 200:
            self._sent[place] = sent
        elif sent - self._sent[place] < LIVING_TTL_S:
            self.evicted += 1
        else:
            self.late += 1


def version(program: str, *flags: str) -> str:
    """Its name and version, or that it is not installed."""
    if shutil.which(program) is None:
        return f"{program} (not installed)"
    told = subprocess.run([program, *flags], capture_output=True, text=True, check=False).stdout
    found = re.search(r"\d+\.\d+\.\d+", told)
    return f"{program} {found.group() if found else 'of unknown version'}"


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
    asked, report = parse_options("The HTTP benchmark.", ROWS), Report()
    with publishing(report, asked.page, version("etcd", "--version"), version("wrk", "-v")), ExitStack() as stack:
        bench = Bench(stack, report)
        for title, row in ROWS.items():
            if asked.selects(title):
                row(bench)


if __name__ == "__main__":
    main()
