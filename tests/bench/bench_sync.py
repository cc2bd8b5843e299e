"""Measure ``discovery sync cluster`` between two sites, and one change in ``sync consul``. Run by ``make bench``.

Two single nodes and one sync run without TLS, and the source has the instances of the scale benchmark. The sync reads
through a relay that counts HTTP bytes and adds no delay. Instances get a new port at a fixed rate, and the delay lasts
until a watch on the mirror reports it.

    bench_sync.py                              run everything (about eight minutes) and print the tables
    bench_sync.py "10000 "                     run only the rows with these prefixes
"""

import random
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from discovery.base import limits
from discovery.client.http import Client
from discovery.client.watch import Watch
from discovery.client.watch_cursor import Batch
from harness.bench.cpu import cpu_s, pss_mib
from harness.bench.dataset import PER_SERVICE, address_of, populate, service_of
from harness.bench.dns_load import on_cpu_s, quantile
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, progress, reporting
from harness.bench.site_estimate import Costs, Usage, add_estimate
from harness.cluster.link import Link
from harness.cluster.mirrors import running_sync, site_node
from harness.cluster.nodes import Node
from harness.cluster.releases import PREVIOUS, running_from, source_of
from harness.cluster.requirements import PIP_PROGRAM, PROGRAM
from harness.consul import sync as consul_sync
from harness.consul.server import Consul, running_consul
from harness.waiting import eventually

COUNTS = (10_000, 30_000, 100_000)
BASELINE_S, IDLE_S = 5.0, 30.0
SETTLE_S_MAX, QUIET_CORES = 30.0, 0.05
CHANGES, CHANGES_PER_S = 2_000, 50
LARGE_CHANGES, LARGE_CHANGES_PER_S, LARGE_SHARE = 200, 10, 10
WAIT_S = 600
P99_MS_MAX, GROWTH_MAX = 1000, 1.5  # linear growth gives 1, quadratic growth 10
RELEASE_ROUNDS, RELEASE_CPU_MAX = 2, 1.1
CONSUL_CATALOGS = ((2_500, 25, ()), (10_000, 25, ()), (10_000, 1_000, ("--service", "web")), (10_000, 1_000, ()))
CONSUL_CHANGES, CONSUL_GROWTH_MAX = 7, 1.1
MIB = 1024 * 1024
FIRST, LATENCY, COSTS = "First sync", "From a write in the source to the mirror", "Measured costs"
AGAINST_RELEASE, CONSUL = "CPU of a first sync, per instance", "One change in `sync consul`"
RELEASE_ROW, CONSUL_ROW = f"release {PREVIOUS}", "consul"


class FirstSync(NamedTuple):
    """The time and CPU of a first sync, and the memory after it."""

    instances: int
    elapsed_s: float
    cpu: Usage
    memory: Usage
    catalog_bytes: int


class Sites:
    """A source with ``count`` instances, an empty mirror, and the link between them.

    Args:
        prefix: prepended to each command line, to run an earlier release.
    """

    def __init__(self, stack: ExitStack, folder: Path, count: int, prefix: Sequence[str] = ()) -> None:
        self.count, self._prefix = count, prefix
        nodes = (site_node(folder, site, prefix=prefix) for site in ("east", "west"))
        self.source, self.mirror = (stack.enter_context(closing(node)) for node in nodes)
        populate(self.source.data, count, prefix=prefix)
        for node in (self.source.start(), self.mirror.start()):
            node.wait_ready(WAIT_S)
        self._link = stack.enter_context(closing(Link(self.source.http_port)))
        self._stack, self._folder = stack, folder
        self._pids = [self.source.node_process(), self.mirror.node_process(), self.mirror.worker_processes()[0]]
        self._sync: int | None = None
        self.settle()

    def _counters(self) -> Usage:
        # The sync's threads come and go, and the scheduler's counts vanish with them.
        sync_s = 0.0 if self._sync is None else cpu_s(self._sync)
        return Usage(*(on_cpu_s([pid]) for pid in self._pids), sync_s, self._link.bytes)

    def used(self, work: Callable[[], object]) -> tuple[Usage, float]:
        """Return the CPU seconds and link bytes that ``work`` took, and the elapsed seconds."""
        before, started = self._counters(), time.monotonic()
        work()
        return minus(self._counters(), before), time.monotonic() - started

    def settle(self) -> None:
        """Wait until the work that follows a burst of writes has ended, or for at most ``SETTLE_S_MAX``."""
        deadline = time.monotonic() + SETTLE_S_MAX
        while sum(self.idle(1.0)[:-1]) > QUIET_CORES and time.monotonic() < deadline:
            pass

    def idle(self, seconds: float) -> Usage:
        """Return the usage per second without changes."""
        return divided(*self.used(lambda: time.sleep(seconds)))

    def first_sync(self) -> FirstSync:
        """Start the sync, and measure from its first request until the mirror has all instances."""
        instances, catalog_bytes = quota(self.mirror, "instances"), quota(self.mirror, "catalog_bytes")
        options = ("--source", self._link.url, "--server", self.mirror.url)
        sync = running_sync(self._folder / "sync.log", *options, prefix=self._prefix)
        self._sync = self._stack.enter_context(sync).pid
        eventually(lambda: any(b"/watch" in request for request in self._link.requests), WAIT_S, "a watch")
        before = self._counters()
        elapsed_s = self.used(lambda: self._wait_for_instances(instances + self.count))[1]
        self.settle()
        cpu = minus(self._counters(), before)
        last = self.count - 1
        assert address_of(last) in self.mirror.query(f"{service_of(last)}.default.svc.clusterset.local.").addresses
        memory = Usage(*(pss_mib(pid) * MIB for pid in (*self._pids, self._sync)), 0)
        return FirstSync(self.count, elapsed_s, cpu, memory, quota(self.mirror, "catalog_bytes") - catalog_bytes)

    def _wait_for_instances(self, count: int) -> None:
        deadline = time.monotonic() + WAIT_S
        while quota(self.mirror, "instances") < count:
            assert time.monotonic() < deadline, "the first sync timed out"
            time.sleep(0.1)

    def add_service(self, size: int) -> None:
        """Register the service ``large`` in the source, and wait until it is mirrored."""
        before, step = quota(self.mirror, "instances"), limits.REGISTRATIONS_PER_REQUEST_MAX
        for start in range(0, size, step):
            items = [
                {
                    "namespace": "default",
                    "service": "large",
                    "id": f"i{n}",
                    "body": {"address": address_of(n), "ttl": None},
                }
                for n in range(start, min(size, start + step))
            ]
            assert self.source.request("POST", "registrations", {"instances": items}).json()["failed"] == 0
        self._wait_for_instances(before + size)

    def latencies_ms(self, instances: list[tuple[str, int]], per_s: float) -> list[float]:
        """Give each instance a new port at a fixed rate. Return the sorted delays until the mirror reports them."""
        due: dict[tuple[str, str], float] = {}
        with self._arrivals(len(instances)) as arrived, Client([self.source.url]) as client:
            started = time.monotonic()
            for position, (service, number) in enumerate(instances):
                due[service, f"i{number}"] = at = started + position / per_s
                time.sleep(max(0.0, at - time.monotonic()))
                body = {"address": address_of(number), "ports": {"http": 8081}, "meta": {"version": "1", "zone": "a"}}
                path = f"/api/v1/namespaces/default/services/{service}/instances/i{number}"
                assert client.write("PUT", path, body | {"ttl": 3600}).ok
        return sorted((arrived[key] - at) * 1000 for key, at in due.items())

    @contextmanager
    def _arrivals(self, count: int) -> Iterator[dict[tuple[str, str], float]]:
        """Record when the mirror reports each changed instance, and wait for ``count`` of them after the block."""
        arrived: dict[tuple[str, str], float] = {}

        def record(batch: Batch) -> None:
            now = time.monotonic()
            arrived.update({(change["service"], change["id"]): now for _, change in batch if change["kind"] == "put"})
            if len(arrived) >= count:
                raise EOFError

        def watch(since: int) -> None:
            with suppress(EOFError):
                Watch(Client([self.mirror.url]), {"namespace": "default@east"}, since, record).run()

        revision = int(self.mirror.request("GET", "cluster").headers["x-registry-revision"])
        thread = threading.Thread(target=watch, args=(revision,), daemon=True)
        thread.start()
        yield arrived
        thread.join(WAIT_S)


def quota(node: Node, resource: str) -> int:
    """Return how much of a resource is in use."""
    return next(item["used"] for item in node.request("GET", "quotas").json()["quotas"] if item["resource"] == resource)


def minus(usage: Usage, other: Usage) -> Usage:
    """Return the difference of each field, or 0 where noise makes it negative."""
    return Usage(*(max(0.0, value - subtrahend) for value, subtrahend in zip(usage, other, strict=True)))


def divided(usage: Usage, divisor: float) -> Usage:
    """Return the quotient of each field."""
    return Usage(*(value / divisor for value in usage))


def measure_latency(report: Report, sites: Sites, case: str, instances: list[tuple[str, int]], per_s: int) -> None:
    """Add a row of latencies."""
    delays = sites.latencies_ms(instances, per_s)
    p99 = quantile(delays, 0.99)
    report.table(LATENCY, "mirrored instances", "changes", "p50", "p99", "max")
    figures = (f"{value:,.0f} ms" for value in (quantile(delays, 0.5), p99, delays[-1]))
    report.row(LATENCY, case, f"{len(delays):,} at {per_s}/s", *figures)
    report.check_goal(f"p99, {case}", Range.of([p99]), P99_MS_MAX, " ms")


def measure_running(report: Report, sites: Sites, baseline: Usage) -> tuple[Usage, Usage]:
    """Measure the latencies. Return what the sync adds per idle second, and the cost per change."""
    idle = sites.idle(IDLE_S)
    numbers = random.Random(1).sample(range(sites.count), CHANGES)
    changed, case = (
        [(service_of(number), number) for number in numbers],
        f"{sites.count:,} in services of {PER_SERVICE}",
    )
    used, elapsed_s = sites.used(lambda: measure_latency(report, sites, case, changed, CHANGES_PER_S))
    size = sites.count // LARGE_SHARE
    sites.add_service(size)
    sites.settle()
    changed = [("large", number) for number in range(LARGE_CHANGES)]
    measure_latency(report, sites, f"{size:,} in one service", changed, LARGE_CHANGES_PER_S)
    return minus(idle, baseline), divided(minus(used, divided(idle, 1 / elapsed_s)), CHANGES)


def report_first_syncs(report: Report, runs: list[FirstSync]) -> None:
    """Add the table of first syncs, and check that they grow linearly."""
    columns = ("time", "CPU of all processes", "time per instance, relative", "CPU per instance, relative")
    report.table(FIRST, "instances", *columns, "time per added instance")
    base = runs[0]
    for previous, run in zip([None, *runs], runs, strict=False):
        added = previous and (run.elapsed_s - previous.elapsed_s) / (run.instances - previous.instances)
        scale = base.instances / run.instances
        ratios = scale * run.elapsed_s / base.elapsed_s, scale * sum(run.cpu[:-1]) / sum(base.cpu[:-1])
        seconds = (f"{value:.1f} s" for value in (run.elapsed_s, sum(run.cpu[:-1])))
        report.row(
            FIRST,
            f"{run.instances:,}",
            *seconds,
            *(f"{ratio:.2f}" for ratio in ratios),
            f"{added * 1e6:,.0f} us" if added else "",
        )
    report.check_goal("growth of the time per instance", Range.of([ratios[0]]), GROWTH_MAX)


def report_costs(report: Report, small: FirstSync, large: FirstSync, idle: Usage, change: Usage) -> None:
    """Add the table of costs, and the calculation for many sites."""
    memory = divided(minus(large.memory, small.memory), large.instances - small.instances)
    first, sync_base = divided(large.cpu, large.instances), small.memory.sync - small.instances * memory.sync
    report.table(COSTS, "", "source's node", "mirror's node", "mirror's DNS worker", "sync", "link")
    report.row(COSTS, "memory per instance", "", *(f"{value:,.0f} bytes" for value in memory[1:-1]), "")
    report.row(COSTS, "memory without instances", "", "", "", f"{sync_base / MIB:.0f} MiB", "")
    for name, usage in (("first sync, per instance", first), ("one change", change)):
        report.row(COSTS, name, *(f"{value * 1e6:,.0f} us" for value in usage[:-1]), f"{usage.link:,.0f} bytes")
    report.row(COSTS, "idle, of a core", *(f"{value * 100:.2f} %" for value in idle[:-1]), f"{idle.link:,.0f} bytes/s")
    size = large.catalog_bytes / large.instances
    add_estimate(report, Costs(memory, sync_base, first, change, idle, large.instances, size, PER_SERVICE))


def measure_sizes(report: Report, counts: Sequence[int]) -> None:
    """Measure a first sync of each size, and the running sync of the last."""
    runs = []
    for count in counts:
        with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            sites = Sites(stack, Path(folder), count)
            baseline = sites.idle(BASELINE_S if count == counts[-1] else 0.1)
            runs.append(sites.first_sync())
            progress(f"{count} instances", f"first sync in {runs[-1].elapsed_s:.1f} s")
            if count == counts[-1]:
                idle, change = measure_running(report, sites, baseline)
    report_first_syncs(report, runs)
    if len(runs) > 1:
        report_costs(report, runs[0], runs[-1], idle, change)


def compare_with_release(report: Report) -> None:
    """Add the CPU time of the smallest first sync, in alternating rounds with the previous release."""
    prefixes = {RELEASE_ROW: running_from(source_of(PREVIOUS)), "this version": ()}
    rounds: dict[str, list[Sequence[float]]] = {name: [] for name in prefixes}
    for _ in range(RELEASE_ROUNDS):
        for name, prefix in prefixes.items():
            with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
                cpu = divided(Sites(stack, Path(folder), COUNTS[0], prefix).first_sync().cpu, COUNTS[0])[:-1]
            rounds[name].append((*cpu, sum(cpu)))
            progress(name, f"{sum(cpu) * 1e6:,.0f} us per instance")
    report.table(AGAINST_RELEASE, "", "source's node", "mirror's node", "mirror's DNS worker", "sync", "all")
    for name, usages in rounds.items():
        medians = map(statistics.median, zip(*usages, strict=True))
        report.row(AGAINST_RELEASE, name, *(f"{value * 1e6:,.0f} us" for value in medians))
    before, now = ([usage[-1] for usage in usages] for usages in rounds.values())
    report.check_goal(f"CPU of a first sync, relative to {PREVIOUS}", Range.of_ratios(now, before), RELEASE_CPU_MAX)


def consul_change(consul: Consul, node: Node, options: Sequence[str]) -> list[float]:
    """Return the medians of a change's bytes on the link, Consul's and the sync's CPU seconds, and its delay."""

    def change(port: int) -> None:
        service = {"Service": "web", "Port": port}
        consul.call("PUT", "/v1/catalog/register", {"Node": "web", "Address": "10.1.0.2", "Service": service})
        deadline = time.monotonic() + WAIT_S
        while b'"port":%d,' % port not in node.request("GET", "namespaces/default/services/web/instances").body:
            assert time.monotonic() < deadline, "the change timed out"
            time.sleep(0.01)

    def counters() -> tuple[float, ...]:
        assert consul.process is not None
        return link.bytes, on_cpu_s([consul.process.pid]), cpu_s(sync.pid)

    with closing(Link(consul.http_port)) as link:
        options = ["--source", link.url, "--server", node.url, *options]
        with consul_sync.running_sync(node.folder / "sync.log", options) as sync:
            change(1)
            eventually(lambda: _is_idle(sync.pid), WAIT_S, "the first sync")
            samples = []
            for port in range(2, 2 + CONSUL_CHANGES):
                before, started = counters(), time.monotonic()
                change(port)
                delay_s = time.monotonic() - started
                eventually(lambda: _is_idle(sync.pid), WAIT_S, "the next blocking query")
                samples.append((*(new - old for new, old in zip(counters(), before, strict=True)), delay_s))
    return [statistics.median(values) for values in zip(*samples, strict=True)]


def _is_idle(pid: int, window_s: float = 0.5) -> bool:
    before = cpu_s(pid)
    time.sleep(window_s)
    return cpu_s(pid) - before < QUIET_CORES * window_s


def measure_consul(report: Report) -> None:
    """Add the cost of one change for each catalog, and check that more instances do not raise it."""
    report.table(CONSUL, "other instances", "their services", "options", "link", "Consul's CPU", "sync's CPU", "delay")
    sizes = []
    for instances, services, options in CONSUL_CATALOGS:
        with (
            tempfile.TemporaryDirectory() as folder,
            running_consul(Path(folder)) as consul,
            closing(site_node(Path(folder), "west")) as node,
        ):
            node.start()
            consul_sync.fill_catalog(consul, instances, services)
            node.wait_ready(WAIT_S)
            size, *times_s = consul_change(consul, node, options)
        sizes.append(size)
        cells = f"{size / 1024:,.0f} KiB", *(f"{value * 1000:,.0f} ms" for value in times_s)
        report.row(CONSUL, f"{instances:,}", f"{services:,}", " ".join(options), *cells)
        progress(f"consul, {instances} in {services}", ", ".join(cells))
    report.check_goal("link use with 4 times the instances", Range.of([sizes[1] / sizes[0]]), CONSUL_GROWTH_MAX)


def main() -> None:
    """Run the benchmark."""
    rows = [*(f"{count} instances" for count in COUNTS), RELEASE_ROW, CONSUL_ROW]
    options = parse_options(__doc__.splitlines()[0], rows)
    if not any(map(options.selects, rows)):
        sys.exit("no row has that prefix; --help lists the rows")
    report = Report()
    with reporting(report):
        if counts := [count for count in COUNTS if options.selects(f"{count} instances")]:
            measure_sizes(report, counts)
        if options.selects(RELEASE_ROW) and PROGRAM == PIP_PROGRAM:  # the packaged build cannot run other source
            compare_with_release(report)
        if options.selects(CONSUL_ROW):
            measure_consul(report)


if __name__ == "__main__":
    main()
