"""Measure the cost of more instances and more edges. Run by ``make bench``.

docs/internals/benchmarks.md describes the method.

    bench_scale.py                              run everything (about ten minutes, 8 GiB) and print the tables
    bench_scale.py "1000 " edges                run only the rows with these prefixes
    bench_scale.py --page docs/performance.md   also update the tables in that page
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import aiohttp
import uvloop

from discovery.drill.workload import session
from harness.bench.dataset import address_of, populate_in_subprocess, service_of
from harness.bench.dns_load import on_cpu_s, quantile, rss_mib
from harness.bench.http_clients import Connection
from harness.bench.http_clusters import Request
from harness.bench.http_pool import connect_clients, send_all
from harness.bench.report import Report
from harness.bench.runner import parse_options, publishing
from harness.cluster.edges import Edge
from harness.cluster.nodes import Node, eventually

COUNTS = (1_000, 10_000, 100_000, 1_000_000)
EDGES = (1, 10, 100)
EDGE_INSTANCES = 1_000
HEARTBEATS, CHANGES, CLIENTS = 20_000, 2_000, 16
PROPAGATIONS, IDLE_S, WATCH_S = 100, 20.0, 60.0
START_BATCH = 10
SIZES, COSTS, EDGE_COSTS = "Memory, disk and restart time", "CPU time and backup pause", "Edges following one node"
SIZE_COLUMNS = ("node process", "DNS worker", "disk", "backup", "edge's initial sync", "restart (CPU)")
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


class PopulatedNode:
    """One node with ``count`` instances."""

    def __init__(self, folder: Path, count: int) -> None:
        self.count = count
        self.node = Node("n1", folder)
        self._random = random.Random(count)

    def start(self) -> tuple[float, float]:
        """Start the node and return the elapsed and the CPU seconds until DNS resolves an instance."""
        started, number = time.monotonic(), self.count - 1

        def resolves() -> bool:
            with suppress(OSError):
                return address_of(number) in self.node.query(f"{service_of(number)}.default", timeout_s=0.2).addresses
            return False

        self.node.start()
        eventually(resolves, 600, "a DNS answer")
        elapsed_s = time.monotonic() - started
        cpu = on_cpu_s([self.node.supervisor])
        self.node.wait_ready(600)
        return elapsed_s, cpu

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
        response = self.node.request("GET", "feed", headers={"Accept-Encoding": "gzip"}, timeout_s=600)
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


def measure_instances(report: Report, count: int) -> None:
    """Measure a node with ``count`` instances."""
    with tempfile.TemporaryDirectory() as folder:
        progress(f"{count:,}: registering")
        populate_in_subprocess(Path(folder) / "n1", count)
        subject = PopulatedNode(Path(folder), count)
        try:
            wall_s, cpu_s = subject.start()
            node, workers = subject.node.node_process(), subject.node.worker_processes()
            memory = rss_mib([node]), rss_mib(workers)
            backup_s, backup_mib, longest_ms = subject.backup()
            heartbeat_us, (change_us, worker_us) = subject.heartbeat_us(), subject.change_us()
            sizes = subject.disk_mib(), backup_mib, subject.state_mib()
        finally:
            subject.node.close()
    cells = [f"{mib:,.0f} MiB" for mib in memory] + [f"{mib:,.1f} MiB" for mib in sizes]
    report.row(SIZES, f"{count:,}", *cells, f"{wall_s:.1f} s ({cpu_s:.1f} s)")
    core_usage = f"{100 * count / 10 * heartbeat_us / 1e6:,.1f} %"
    cpu_cells = [f"{heartbeat_us:.0f} us", core_usage, f"{change_us:.0f} us", f"{worker_us:.0f} us"]
    report.row(COSTS, f"{count:,}", *cpu_cells, f"{backup_s:.1f} s", f"{longest_ms:.0f} ms")
    progress(f"{count:,}: {cells} {wall_s:.1f} s; {cpu_cells}; {backup_s:.1f} s, {longest_ms:.0f} ms")


def measure_edges(report: Report, count: int) -> None:
    """Measure a node with ``count`` complete edges, each with its own processes and DNS worker."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        populate_in_subprocess(Path(folder) / "n1", EDGE_INSTANCES)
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
        memory = sum(rss_mib([edge.supervisor]) for edge in edges) / count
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


ROWS: dict[str, Callable[[Report], None]] = {
    **{f"{count} instances": partial(measure_instances, count=count) for count in COUNTS},
    **{f"edges {count}": partial(measure_edges, count=count) for count in EDGES},
}


def main() -> None:
    options, report = parse_options("The scale benchmark.", ROWS), Report()
    report.table(SIZES, "instances", *SIZE_COLUMNS)
    report.table(COSTS, "instances", *COST_COLUMNS)
    report.table(EDGE_COSTS, "edges", *EDGE_COLUMNS)
    with publishing("scale", report, options.page):
        for title, row in ROWS.items():
            if options.selects(title):
                row(report)


if __name__ == "__main__":
    main()
