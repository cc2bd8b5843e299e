"""What it costs to hold more instances, and to have more edges: the tables of docs/scale.md.

bench_scale.py                          all of it; minutes, and 8 GiB for the million
bench_scale.py "1000 " edges           the rows that begin so
bench_scale.py --page docs/scale.md     the tables go to their place in that page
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
from harness.bench.http_peers import Request
from harness.bench.http_pool import connect_clients, send_all
from harness.bench.report import Report
from harness.bench.runner import parse_options, publishing
from harness.cluster.edges import Edge
from harness.cluster.nodes import Node, eventually

COUNTS = (1_000, 10_000, 100_000, 1_000_000)
EDGES = (1, 10, 100)
EDGES_HOLD = 1_000
BEATS, CHANGES, CLIENTS = 20_000, 2_000, 16
SEEN, IDLE_S, WATCH_S = 100, 20.0, 60.0
STARTED_AT_ONCE = 10
HOLDS, COSTS, FOLLOWED = "What a node holds", "What a node does", "Edges of one node"
COST_COLUMNS = (
    "CPU of a heartbeat",
    "a core's share for one each 10 s",
    "CPU of a change",
    "the DNS worker's part",
    "backup",
    "longest wait of others meanwhile",
)
FOLLOWED_COLUMNS = (
    "the node's idle CPU for them",
    "its CPU for a change",
    "seen p50",
    "p99",
    "last",
    "memory of an edge",
)


def say(text: str) -> None:
    """How far it has come."""
    print(text, file=sys.stderr, flush=True)


def path(number: int) -> str:
    """Of an instance."""
    return f"/api/v1/namespaces/default/services/{service_of(number)}/instances/i{number}"


def moved(number: int, port: int) -> Request:
    """Register an instance anew, with another port."""
    body = {"address": address_of(number), "ports": {"http": port}, "ttl": 3600}
    return Request("PUT", path(number), json.dumps(body).encode())


class Measured:
    """One node with ``count`` instances."""

    def __init__(self, folder: Path, count: int) -> None:
        self.count = count
        self.node = Node("n1", folder)
        self._drawn = random.Random(count)

    def start(self) -> tuple[float, float]:
        """Until DNS answers for an instance: seconds by the clock, and of CPU."""
        began, number = time.monotonic(), self.count - 1

        def answers() -> bool:
            with suppress(OSError):
                return address_of(number) in self.node.query(f"{service_of(number)}.default", timeout_s=0.2).addresses
            return False

        self.node.start()
        eventually(answers, 600, "a DNS answer")
        took = time.monotonic() - began
        cpu = on_cpu_s([self.node.supervisor])
        self.node.wait_ready(600)
        return took, cpu

    def ask_all(self, asks: list[Request]) -> tuple[float, float]:
        """CPU of node process and DNS worker for one of these requests, microseconds."""
        node, workers = [self.node.node_process()], self.node.worker_processes()
        before = on_cpu_s(node), on_cpu_s(workers)

        async def send() -> None:
            clients = await connect_clients([self.node.http_port], CLIENTS)
            await send_all(clients, asks)
            for client in clients:
                client.close()

        uvloop.run(send())
        return 1e6 * (on_cpu_s(node) - before[0]) / len(asks), 1e6 * (on_cpu_s(workers) - before[1]) / len(asks)

    def beats(self) -> float:
        """Microseconds of CPU for a heartbeat."""
        return self.ask_all([Request("PUT", f"{path(self._any())}/heartbeat") for _ in range(BEATS)])[0]

    def changes(self) -> tuple[float, float]:
        """Microseconds of CPU for a change: of the node process, and of the DNS worker."""
        return self.ask_all([moved(self._any(), 9000 + number % 1000) for number in range(CHANGES)])

    def _any(self) -> int:
        return self._drawn.randrange(self.count)

    def backup(self) -> tuple[float, float, float]:
        """A snapshot of all by the API: seconds, MiB, and the longest wait of another request meanwhile, ms."""
        with waits(self.node) as found:
            began = time.monotonic()
            answer = self.node.request("GET", "snapshot", timeout_s=600)
            took = time.monotonic() - began
        assert answer.status == 200, answer.body[:200]
        return took, len(answer.body) / 2**20, 1000 * max(found)

    def state_mib(self) -> float:
        """What an edge reads at first, compressed."""
        answer = self.node.request("GET", "feed", headers={"Accept-Encoding": "gzip"}, timeout_s=600)
        assert answer.status == 200, answer.body[:200]
        return len(answer.body) / 2**20

    def disk_mib(self) -> float:
        """Of the data directory."""
        return sum(file.stat().st_size for file in self.node.data.rglob("*") if file.is_file()) / 2**20


@contextmanager
def waits(node: Node) -> Iterator[list[float]]:
    """How long each of many small requests took within, seconds."""
    found: list[float] = []
    ending = threading.Event()

    def ask() -> None:
        with Connection(node.http_port) as connection:
            while not ending.is_set():
                began = time.monotonic()
                found.append(connection.call(Request("GET", "/healthz")) - began)
                ending.wait(0.002)

    asking = threading.Thread(target=ask)
    asking.start()
    try:
        yield found
    finally:
        ending.set()
        asking.join()


def held(report: Report, count: int) -> None:
    """All about one number of instances."""
    with tempfile.TemporaryDirectory() as folder:
        say(f"{count:,}: registering")
        populate_in_subprocess(Path(folder) / "n1", count)
        one = Measured(Path(folder), count)
        try:
            wall_s, cpu_s = one.start()
            node, workers = one.node.node_process(), one.node.worker_processes()
            memory = rss_mib([node]), rss_mib(workers)
            backup_s, backup_mib, longest_ms = one.backup()
            beat_us, (change_us, worker_us) = one.beats(), one.changes()
            sizes = one.disk_mib(), backup_mib, one.state_mib()
        finally:
            one.node.close()
    cells = [f"{mib:,.0f} MiB" for mib in memory] + [f"{mib:,.1f} MiB" for mib in sizes]
    report.row(HOLDS, f"{count:,}", *cells, f"{wall_s:.1f} s ({cpu_s:.1f} s)")
    shares = f"{100 * count / 10 * beat_us / 1e6:,.1f} %"
    figures = [f"{beat_us:.0f} us", shares, f"{change_us:.0f} us", f"{worker_us:.0f} us"]
    report.row(COSTS, f"{count:,}", *figures, f"{backup_s:.1f} s", f"{longest_ms:.0f} ms")
    say(f"{count:,}: {cells} {wall_s:.1f} s; {figures}; {backup_s:.1f} s, {longest_ms:.0f} ms")


def followed(report: Report, count: int) -> None:
    """A node with so many edges, all of them whole: processes and DNS workers of their own."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        populate_in_subprocess(Path(folder) / "n1", EDGES_HOLD)
        node = Node("n1", Path(folder))
        stack.callback(node.close)
        node.start().wait_ready()
        alone = idle(node)
        edges = [Edge(f"e{number}", Path(folder), follow=[node.url]) for number in range(count)]
        for start in range(0, count, STARTED_AT_ONCE):
            for edge in edges[start : start + STARTED_AT_ONCE]:
                stack.callback(edge.close)
                edge.start()
            for edge in edges[start : start + STARTED_AT_ONCE]:
                edge.wait_ready(600)
        quiet = idle(node) - alone
        seen, cpu_us = changes_seen(node, edges)
        memory = sum(rss_mib([edge.supervisor]) for edge in edges) / count
    spread = [f"{1000 * quantile(seen, share):.0f} ms" for share in (0.5, 0.99, 1.0)]
    cells = [f"{quiet:.2f} %", f"{cpu_us:.0f} us", *spread, f"{memory:.0f} MiB"]
    report.row(FOLLOWED, str(count), *cells)
    say(f"{count} edges: {cells}")


def idle(node: Node) -> float:
    """How much of a core the node's processes take when nobody changes anything, in percent."""
    before = on_cpu_s([node.supervisor])
    time.sleep(IDLE_S)  # no condition: the time is what is measured
    return 100 * (on_cpu_s([node.supervisor]) - before) / IDLE_S


def changes_seen(node: Node, edges: list[Edge]) -> tuple[list[float], float]:
    """From when a registration is sent until each edge tells it, in order, seconds; and the node's CPU for one, us."""
    before = on_cpu_s([node.supervisor])
    seen = uvloop.run(_told(node, edges))
    return sorted(seen), 1e6 * (on_cpu_s([node.supervisor]) - before) / SEEN


async def _told(node: Node, edges: list[Edge]) -> list[float]:
    async with session() as http:
        endless = aiohttp.ClientTimeout(total=None, sock_read=WATCH_S)
        watches = [await http.get(f"{edge.url}/api/v1/watch?namespace=seen", timeout=endless) for edge in edges]
        await asyncio.gather(*(_until(watch, b'"synced"') for watch in watches))
        found = []
        for number in range(SEEN):
            mark, sent = f'"id":"s{number}"'.encode(), time.monotonic()
            instance = f"{node.url}/api/v1/namespaces/seen/services/web/instances/s{number}"
            async with http.put(instance, json={"address": "10.7.7.7", "ttl": 3600}) as answer:
                assert answer.status == 201, await answer.text()
            found += [moment - sent for moment in await asyncio.gather(*(_until(watch, mark) for watch in watches))]
        for watch in watches:
            watch.close()
    return found


async def _until(watch: aiohttp.ClientResponse, mark: bytes) -> float:
    """When a line with ``mark`` came."""
    while mark not in await watch.content.readline():
        if watch.content.at_eof():
            raise RuntimeError("an edge ended the watch")
    return time.monotonic()


ROWS: dict[str, Callable[[Report], None]] = {
    **{f"{count} instances": partial(held, count=count) for count in COUNTS},
    **{f"edges {count}": partial(followed, count=count) for count in EDGES},
}


def main() -> None:
    asked, report = parse_options("What more instances and more edges cost.", ROWS), Report()
    report.table(HOLDS, "instances", "node process", "DNS worker", "disk", "backup", "edge's first state", "restart")
    report.table(COSTS, "instances", *COST_COLUMNS)
    report.table(FOLLOWED, "edges", *FOLLOWED_COLUMNS)
    with publishing(report, asked.page):
        for title, row in ROWS.items():
            if asked.selects(title):
                row(report)


if __name__ == "__main__":
    main()
