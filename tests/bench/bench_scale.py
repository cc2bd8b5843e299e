"""Measure the cost of more instances and more edges. Run by ``make bench``.

docs/internals/benchmarks.md describes the method. The longest HTTP delay during a backup stands for the pause of a
Raft snapshot, because both start by copying the tables in one step.

    bench_scale.py                              run everything (about six minutes, 8 GiB) and print the tables
    bench_scale.py "1000 " edges                run only the rows with these prefixes
    bench_scale.py --page docs/performance.md   also put the headline rows on that page
"""

import asyncio
import json
import random
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import aiohttp
import dnslib
import uvloop

from discovery.cli.drill.workload import session
from harness.bench.cpu import node_pss_mib
from harness.bench.dataset import PER_SERVICE, address_of, populate, service_of
from harness.bench.dns_load import on_cpu_s, quantile
from harness.bench.http_clients import Connection
from harness.bench.http_clusters import Request
from harness.bench.http_pool import connect_clients, send_all
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, publishing
from harness.cluster.edges import Edge
from harness.cluster.nodes import Node
from harness.cluster.releases import PREVIOUS, previous_release
from harness.waiting import eventually

COUNTS = (1_000, 10_000, 100_000, 1_000_000)
EDGES = (1, 10, 100)
EDGE_INSTANCES = 1_000
HEARTBEATS, CHANGES, CLIENTS = 20_000, 2_000, 16
PROPAGATIONS, IDLE_S, WATCH_S = 100, 5.0, 60.0
START_BATCH, QUERY_BATCH = 10, 32
GOAL_COUNT, ROUNDS = 100_000, 3  # larger registries restart only once of each kind
STARTED_MIB_MAX, WARM_MIB_MAX, RESTART_RATIO_MAX = 200, 280, 1.1
# Linear growth gives 1 and quadratic growth 10. The margins cover noise, CPU caches and the steps of hash tables.
MEMORY_GROWTH_MAX, TIME_GROWTH_MAX = 1.25, 1.5
SIZES, COSTS, EDGE_COSTS = "Memory, disk and restart time", "CPU time and backup pause", "Edges following one node"
SIZE_COLUMNS = (
    "memory after start",
    "memory, warm",
    "disk",
    "backup",
    "edge's initial sync",
    "restart after a stop (CPU)",
    "restart after a crash (CPU)",
)
COST_COLUMNS = (
    "CPU per heartbeat",
    "core usage at one heartbeat per 10 s",
    "CPU per change, node",
    "CPU per change, DNS worker",
    "backup duration",
    "longest HTTP delay during backup",
)
EDGE_COLUMNS = ("added idle CPU on the node", "node CPU per change", "propagation p50", "p99", "max", "memory per edge")


def progress(text: str) -> None:
    """Print a progress line to stderr."""
    print(text, file=sys.stderr, flush=True)


def path(number: int) -> str:
    """Return the API path of an instance."""
    return f"/api/v1/namespaces/default/services/{service_of(number)}/instances/i{number}"


def change_port(number: int, port: int) -> Request:
    """Return a request that registers an instance again with another port."""
    body = {"address": address_of(number), "ports": {"http": port}, "ttl": 3600}
    return Request("PUT", path(number), json.dumps(body).encode())


class Start(NamedTuple):
    """The elapsed and the CPU seconds until DNS resolved an instance, and the node's memory once it was ready."""

    elapsed_s: float
    cpu_s: float
    memory_mib: float

    @classmethod
    def median(cls, starts: list[Start]) -> Start:
        """Return the median of each field."""
        return cls(*map(median, zip(*starts, strict=True)))

    def __str__(self) -> str:
        return f"{self.elapsed_s:.1f} s ({self.cpu_s:.1f} s)"


class Costs(NamedTuple):
    """The results for one number of instances that must grow no faster than that number, or not at all."""

    totals: dict[str, float]
    per_request: dict[str, float]


class PopulatedNode:
    """One node with ``count`` instances, at first in the data directory that a crash leaves."""

    def __init__(self, node: Node, count: int) -> None:
        populate(node.data, count, prefix=node.prefix)
        self.count = count
        self.node = node
        self._random = random.Random(count)

    def start(self) -> Start:
        """Start the node and wait until it is ready."""
        started, number = time.monotonic(), self.count - 1

        def resolves() -> bool:
            with suppress(OSError):
                return address_of(number) in self.node.query(f"{service_of(number)}.default", timeout_s=0.02).addresses
            return False

        self.node.start()
        eventually(resolves, 600, "a DNS answer")
        elapsed_s = time.monotonic() - started
        cpu_s = on_cpu_s([self.node.supervisor])
        self.node.wait_ready(600)
        return Start(elapsed_s, cpu_s, node_pss_mib(self.node))

    def stop(self) -> None:
        """Stop the node gracefully."""
        code = self.node.terminate()
        assert code == 0, self.node.log()

    def start_after_crash(self) -> Start:
        """Kill the node if it runs, and start it."""
        self.node.close()
        return self.start()

    def query_every_service(self) -> None:
        """Send an A and an AAAA query for every service, as a stub resolver does."""
        names = (f"{service_of(number)}.default.svc.cluster.local" for number in range(0, self.count, PER_SERVICE))
        queries = [dnslib.DNSRecord.question(name, qtype).pack() for name in names for qtype in ("A", "AAAA")]
        addresses = 0
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.settimeout(WATCH_S)
            sock.connect(self.node.dns)
            for start in range(0, len(queries), QUERY_BATCH):
                batch = queries[start : start + QUERY_BATCH]
                for query in batch:
                    sock.send(query)
                addresses += sum(int.from_bytes(sock.recv(4096)[6:8]) for _ in batch)  # ANCOUNT
        assert addresses == self.count, f"DNS returned {addresses} of {self.count} addresses"

    def cpu_per_request_us(self, requests: list[Request]) -> tuple[float, float]:
        """Send the requests and return the CPU time per request of the node process and of the DNS worker."""
        node, workers = [self.node.node_process()], self.node.worker_processes()
        before = on_cpu_s(node), on_cpu_s(workers)

        async def send() -> None:
            clients = await connect_clients([self.node.http_port], CLIENTS)
            await send_all(clients, requests)
            for client in clients:
                client.close()

        uvloop.run(send())
        return 1e6 * (on_cpu_s(node) - before[0]) / len(requests), 1e6 * (on_cpu_s(workers) - before[1]) / len(requests)

    def heartbeat_us(self) -> float:
        """Return the node's CPU time per heartbeat."""
        return self.cpu_per_request_us(
            [Request("PUT", f"{path(self._random_instance())}/heartbeat") for _ in range(HEARTBEATS)]
        )[0]

    def change_us(self) -> tuple[float, float]:
        """Return the CPU time per change of the node process and of the DNS worker."""
        return self.cpu_per_request_us(
            [change_port(self._random_instance(), 9000 + number % 1000) for number in range(CHANGES)]
        )

    def _random_instance(self) -> int:
        return self._random.randrange(self.count)

    def backup(self) -> tuple[float, float, float]:
        """Download a backup. Return its duration in seconds, its size in MiB, and the longest HTTP delay in ms."""
        with probing_latency(self.node) as latencies:
            started = time.monotonic()
            response = self.node.request("GET", "snapshot", timeout_s=600)
            elapsed_s = time.monotonic() - started
        assert response.status == 200, response.body[:200]
        return elapsed_s, len(response.body) / 2**20, 1000 * max(latencies)

    def state_mib(self) -> float:
        """Return the compressed size of an edge's initial sync."""
        headers = {"Accept-Encoding": "gzip", "X-Registry-Level": "99"}
        response = self.node.request("GET", "feed", headers=headers, timeout_s=600)
        assert response.status == 200, response.body[:200]
        return len(response.body) / 2**20

    def disk_mib(self) -> float:
        """Return the size of the data directory."""
        return sum(file.stat().st_size for file in self.node.data.rglob("*") if file.is_file()) / 2**20


@contextmanager
def probing_latency(node: Node) -> Iterator[list[float]]:
    """Send small requests during the block, and collect their latencies in seconds."""
    latencies: list[float] = []
    stop = threading.Event()

    def probe() -> None:
        with Connection(node.http_port) as connection:
            while not stop.is_set():
                started = time.monotonic()
                latencies.append(connection.call(Request("GET", "/healthz")) - started)
                stop.wait(0.002)

    thread = threading.Thread(target=probe)
    thread.start()
    try:
        yield latencies
    finally:
        stop.set()
        thread.join()


def measure_instances(report: Report, costs: dict[int, Costs], count: int) -> None:
    """Measure a node with ``count`` instances, and add the results to ``costs``."""
    rounds = ROUNDS if count <= GOAL_COUNT else 1
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        progress(f"{count:,}: registering")
        subject = PopulatedNode(Node("n1", Path(folder), options=("--dns-rate-limit", "0")), count)
        stack.callback(subject.node.close)
        baseline = None
        if count == GOAL_COUNT:
            baseline = PopulatedNode(previous_release(Path(folder)), count)
            stack.callback(baseline.node.close)
            baseline.start()  # compiles its modules
            baseline.stop()
        crashes = [subject.start_after_crash() for _ in range(rounds)]
        stops, baseline_stops = restart_after_stops(subject, baseline, rounds)
        subject.query_every_service()
        warm_mib = node_pss_mib(subject.node)
        backup_s, backup_mib, longest_ms = subject.backup()
        heartbeat_us, (change_us, worker_us) = subject.heartbeat_us(), subject.change_us()
        sizes = subject.disk_mib(), backup_mib, subject.state_mib()
    crash, stop = Start.median(crashes), Start.median(stops)
    started_mib = max(crash.memory_mib, stop.memory_mib)
    cells = [f"{started_mib:,.0f} MiB", f"{warm_mib:,.0f} MiB", *(f"{mib:,.1f} MiB" for mib in sizes)]
    report.row(SIZES, f"{count:,}", *cells, str(stop), str(crash))
    core_usage = f"{100 * count / 10 * heartbeat_us / 1e6:,.1f} %"
    cpu_cells = [f"{heartbeat_us:.0f} us", core_usage, f"{change_us:.0f} us", f"{worker_us:.0f} us"]
    report.row(COSTS, f"{count:,}", *cpu_cells, f"{backup_s:.1f} s", f"{longest_ms:.0f} ms")
    report.headline(
        {
            "Instances": f"{count:,}",
            "Memory": cells[1],
            "Disk": cells[2],
            "Restart": f"{stop.elapsed_s:.1f} s",
            "After a crash": f"{crash.elapsed_s:.1f} s",
        }
    )
    progress(f"{count:,}: {cells} {stop}, {crash}; {cpu_cells}; {backup_s:.1f} s, {longest_ms:.0f} ms")
    costs[count] = Costs(
        {"memory after start": stop.memory_mib, "warm memory": warm_mib, "restart CPU": stop.cpu_s, "backup": backup_s},
        {"heartbeat": heartbeat_us, "change": change_us + worker_us},
    )
    if baseline is not None:
        check_node_goals(report, crashes, stops, baseline_stops, warm_mib)


def restart_after_stops(
    subject: PopulatedNode, baseline: PopulatedNode | None, rounds: int
) -> tuple[list[Start], list[Start]]:
    """Stop and start the running ``subject``, in turns with ``baseline``. Only one of them runs at a time."""
    stops, baseline_stops = [], []
    for _ in range(rounds):
        subject.stop()
        if baseline is not None:
            baseline_stops.append(baseline.start())
            baseline.stop()
        stops.append(subject.start())
    return stops, baseline_stops


def check_node_goals(
    report: Report, crashes: list[Start], stops: list[Start], baseline: list[Start], warm_mib: float
) -> None:
    """Check the memory and the restart time of a node with :data:`GOAL_COUNT` instances."""
    size = f"{GOAL_COUNT:,} instances"
    for cause, starts in (("a stop", stops), ("a crash", crashes)):
        memory = Range.of([start.memory_mib for start in starts])
        report.check_goal(f"{size}: memory when started after {cause}", memory, STARTED_MIB_MAX, " MiB")
    report.check_goal(f"{size}: warm memory", Range.of([warm_mib]), WARM_MIB_MAX, " MiB")
    restart = Range.of_ratios([start.elapsed_s for start in stops], [start.elapsed_s for start in baseline])
    report.check_goal(f"{size}: restart after a stop vs. {PREVIOUS}", restart, RESTART_RATIO_MAX)
    report.row(SIZES, f"{GOAL_COUNT:,}, release {PREVIOUS}", *baseline_cells(Start.median(baseline)))


def baseline_cells(start: Start) -> list[str]:
    """Return the cells of :data:`SIZE_COLUMNS` for a release of which only the restart after a stop is measured."""
    return [f"{start.memory_mib:,.0f} MiB", "", "", "", "", str(start), ""]


def check_growth_goals(report: Report, costs: dict[int, Costs]) -> None:
    """Check that an instance and a request cost no more in the largest registry than in the two before it.

    The cost of an instance is that of an *added* one, so that the fixed costs of a node cannot hide growth.
    """
    if len(costs) < 3:
        return
    small, medium, large = sorted(costs)[-3:]

    def per_added_instance(name: str, low: int, high: int) -> float:
        return (costs[high].totals[name] - costs[low].totals[name]) / (high - low)

    for name in costs[large].totals:
        growth = per_added_instance(name, medium, large) / per_added_instance(name, small, medium)
        goal = MEMORY_GROWTH_MAX if "memory" in name else TIME_GROWTH_MAX
        title = f"{name} per added instance, up to {large:,} vs. up to {medium:,}"
        report.check_goal(title, Range.of([growth]), goal, invalid="" if growth > 0 else "noise exceeds the cost")
    for name, cost in costs[large].per_request.items():
        growth = cost / costs[small].per_request[name]
        report.check_goal(f"CPU per {name}, {large:,} vs. {small:,} instances", Range.of([growth]), TIME_GROWTH_MAX)


def measure_edges(report: Report, count: int) -> None:
    """Measure a node with ``count`` complete edges, each with its own processes and DNS worker."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        populate(Path(folder) / "n1", EDGE_INSTANCES)
        node = Node("n1", Path(folder))
        stack.callback(node.close)
        node.start().wait_ready()
        baseline = idle_percent(node)
        edges = [Edge(f"e{number}", Path(folder), follow=[node.url]) for number in range(count)]
        for start in range(0, count, START_BATCH):
            for edge in edges[start : start + START_BATCH]:
                stack.callback(edge.close)
                edge.start()
            for edge in edges[start : start + START_BATCH]:
                edge.wait_ready(600)
        added_idle = idle_percent(node) - baseline
        delays, cpu_us = measure_propagation(node, edges)
        memory = sum(node_pss_mib(edge) for edge in edges) / count
    spread = [f"{1000 * quantile(delays, share):.0f} ms" for share in (0.5, 0.99, 1.0)]
    cells = [f"{added_idle:.2f} %", f"{cpu_us:.0f} us", *spread, f"{memory:.0f} MiB"]
    report.row(EDGE_COSTS, str(count), *cells)
    progress(f"{count} edges: {cells}")


def idle_percent(node: Node) -> float:
    """Return the CPU usage of the idle node's processes, as a percentage of one core."""
    before = on_cpu_s([node.supervisor])
    time.sleep(IDLE_S)  # the measurement interval, not a wait for a condition
    return 100 * (on_cpu_s([node.supervisor]) - before) / IDLE_S


def measure_propagation(node: Node, edges: list[Edge]) -> tuple[list[float], float]:
    """Return the sorted seconds from each registration to each edge's event, and the node's CPU us per change."""
    before = on_cpu_s([node.supervisor])
    delays = uvloop.run(_propagation_delays(node, edges))
    return sorted(delays), 1e6 * (on_cpu_s([node.supervisor]) - before) / PROPAGATIONS


async def _propagation_delays(node: Node, edges: list[Edge]) -> list[float]:
    async with session() as http:
        timeout = aiohttp.ClientTimeout(total=None, sock_read=WATCH_S)
        watches = [await http.get(f"{edge.url}/api/v1/watch?namespace=seen", timeout=timeout) for edge in edges]
        await asyncio.gather(*(_wait_for_line(watch, b'"synced"') for watch in watches))
        delays = []
        for number in range(PROPAGATIONS):
            marker, sent = f'"id":"s{number}"'.encode(), time.monotonic()
            instance = f"{node.url}/api/v1/namespaces/seen/services/web/instances/s{number}"
            async with http.put(instance, json={"address": "10.7.7.7", "ttl": 3600}) as response:
                assert response.status == 201, await response.text()
            delays += [
                received - sent
                for received in await asyncio.gather(*(_wait_for_line(watch, marker) for watch in watches))
            ]
        for watch in watches:
            watch.close()
    return delays


async def _wait_for_line(watch: aiohttp.ClientResponse, marker: bytes) -> float:
    """Return the time at which a line containing ``marker`` arrives."""
    while marker not in await watch.content.readline():
        if watch.content.at_eof():
            raise RuntimeError("an edge ended the watch")
    return time.monotonic()


def main() -> None:
    report = Report()
    costs: dict[int, Costs] = {}
    rows = {f"{count} instances": partial(measure_instances, report, costs, count) for count in COUNTS}
    rows |= {f"edges {count}": partial(measure_edges, report, count) for count in EDGES}
    options = parse_options("The scale benchmark.", rows, publishes=True)
    report.table(SIZES, "instances", *SIZE_COLUMNS)
    report.table(COSTS, "instances", *COST_COLUMNS)
    report.table(EDGE_COSTS, "edges", *EDGE_COLUMNS)
    with publishing("scale", report, options.page):
        for title, row in rows.items():
            if options.selects(title):
                row()
        check_growth_goals(report, costs)


if __name__ == "__main__":
    main()
