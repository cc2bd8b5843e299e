"""Compare the failed calls to saturated servers with and without the effect of the mark ``queue``.

Each server runs as two equal services with three instances, on three edges, under ``discovery run`` without a check.
One of the two has ``min_healthy`` at 1, so its marks have no effect. All servers run together, so each has a small
capacity (:mod:`harness.bench.busy_servers`), and every 13 s one instance of each service gets SIGHUP.

Calls start at random times, even if earlier ones hang. In each minute, their rate is 70% of the capacity for 20 s,
100% for 20 s, 150% for 10 s and 30% for 10 s. Each call asks a caching dnsmasq, takes the addresses in turn, and fails
after 5 s. The difference has two standard errors, from its spread over the minutes.

    bench_saturation.py                              run all servers together (22 minutes) and print the tables
    bench_saturation.py gunicorn JVM                 run only the servers with these prefixes
    MINUTES=3 bench_saturation.py                    call them for 3 minutes instead of 20
"""

import asyncio
import contextlib
import itertools
import json
import math
import os
import random
import signal
import socket
import statistics
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import dnslib
import requests

from harness.bench import busy_servers
from harness.bench.busy_servers import MEAN_WORK_S, QUICK_S, SERVERS, SLOW_S, SLOW_SHARE, WORKERS, Server
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, progress, reporting
from harness.cluster.hosts import DNS_PORT, HTTP_PORT
from harness.cluster.mesh import TIMEOUT_S, Mesh, descendants, inside, mesh_cluster
from harness.cluster.processes import children
from harness.cluster.requirements import require_tool
from harness.waiting import eventually

MINUTES = int(os.environ.get("MINUTES", "20"))
INSTANCES = 3
LOADS = (0.7, 0.7, 1.0, 1.0, 1.5, 0.3)  # the calls in each step of a minute, as a share of the capacity
STEP_S = 60 / len(LOADS)
CALL_TIMEOUT_S = 5.0
RELOAD_EVERY_S = 13  # does not divide a minute, so reloads meet every load
CALIBRATION_S = 8
LATE_MAX_S = 3.0  # a stall of the caller hits both twins, but a long one changes the load
MARK = "queue"


@dataclass
class Service:
    """Three instances of one server. ``failed`` counts calls by the minute in which they started."""

    name: str
    server: Server
    port: int
    wrappers: list[int] = field(default_factory=list)
    main_pids: list[int] = field(default_factory=list)
    failed: Counter[int] = field(default_factory=Counter)

    def find_processes(self) -> None:
        """Find the main process of each instance. Its parents are ``discovery run`` and the machine's nsenter."""
        self.main_pids = [children(children(wrapper)[0])[0] for wrapper in self.wrappers]

    async def resolve(self) -> list[str]:
        """Return the sorted answer of the caller's caching resolver."""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sock.connect(("127.0.0.1", 53))
            sock.send(dnslib.DNSRecord.question(f"{self.name}.default.svc.cluster.local").pack())
            async with asyncio.timeout(CALL_TIMEOUT_S):
                response = await asyncio.get_running_loop().sock_recv(sock, 512)
        return sorted(str(record.rdata) for record in dnslib.DNSRecord.parse(response).rr)

    async def call(self, work_s: float, turn: int) -> bool:
        """Call the address whose turn it is, on a new connection, and return whether that succeeded.

        The resolver's own rotation would spread the calls to two twins differently, which would hide a small effect.
        """
        with contextlib.suppress(OSError):  # including the timeout
            async with asyncio.timeout(CALL_TIMEOUT_S):
                addresses = await self.resolve()
                if not addresses:
                    return False
                reader, writer = await asyncio.open_connection(addresses[turn % len(addresses)], self.port)
                with contextlib.closing(writer):
                    writer.write(self.server.request(work_s))
                    return self.server.success in await reader.read()
        return False


@dataclass
class Twins:
    """Two equal services that get the same calls and reloads. Marks have no effect on ``control``."""

    title: str
    marked: Service
    control: Service
    capacity_per_s: float = INSTANCES * WORKERS / MEAN_WORK_S
    calls: int = 0
    late_s: float = 0.0

    def __iter__(self) -> Iterator[Service]:
        return iter((self.marked, self.control))


class MarkLog:
    """The periods in which instances were suspect, from a watch."""

    def __init__(self) -> None:
        self.seconds: dict[tuple[str, str], list[float]] = defaultdict(list)  # by service and mark
        self._open: dict[tuple[str, str], tuple[str, float]] = {}  # the mark and its start, by service and instance

    def follow(self, response: requests.Response) -> None:
        """Record the changes until the server ends."""
        with contextlib.suppress(requests.RequestException):
            for change in map(json.loads, response.iter_lines(chunk_size=None)):
                if change.get("resource") == "instance":
                    self._set((change["service"], change["id"]), (change.get("instance") or {}).get("suspect"))

    def close(self) -> None:
        """End the periods that still last."""
        for key in list(self._open):
            self._set(key, None)

    def _set(self, key: tuple[str, str], mark: str | None) -> None:
        old, since = self._open.get(key, (None, 0.0))
        if old == mark:
            return
        if old:
            del self._open[key]
            self.seconds[key[0], old].append(time.monotonic() - since)
        if mark:
            self._open[key] = mark, time.monotonic()


def start_twins(mesh: Mesh, title: str, port: int, token_file: Path) -> Twins:
    """Start both services of a server on every edge. Does not wait."""
    name, server = title.lower(), SERVERS[title]
    twins = Twins(title, Service(name, server, port), Service(f"{name}-control", server, port + 1))
    mesh.nodes[0].output(f"discovery service set {twins.control.name} --min-healthy 1")
    for service, host in itertools.product(twins, mesh.edges):
        (folder := mesh.folder / f"{service.name}-{host.name}").mkdir()
        wrapper = f"discovery run {service.name} --port {service.port} --token-file {token_file} --"
        command = f"exec {wrapper} {server.prepare(folder, service.port)}"
        service.wrappers.append(host.start(command, f"{service.name}.log").pid)
    return twins


def wait_serving(mesh: Mesh, service: Service) -> None:
    """Wait until every instance is in the answers and responds."""

    async def is_serving() -> bool:
        is_listed = len(await service.resolve()) == INSTANCES
        return is_listed and all([await service.call(0, turn) for turn in range(INSTANCES)])

    try:
        eventually(lambda: asyncio.run(is_serving()), 2 * TIMEOUT_S, f"the instances of {service.name}")
    except TimeoutError as error:
        raise TimeoutError(f"{error}\n{(mesh.edges[0].folder / f'{service.name}.log').read_text()}") from None


def limit_cpu(service: Service, limits: contextlib.ExitStack) -> None:
    """Give each instance its own CPU quota. They have started without one, because that would take minutes."""
    for main in service.main_pids:
        add = limits.enter_context(busy_servers.cpu_limit(str(main)))
        for pid in (main, *descendants(main)):
            add(pid)


async def calibrate(twins: Twins) -> None:
    """Set the capacity to the rate at which a service responds to callers that each wait for their response."""
    deadline = time.monotonic() + CALIBRATION_S

    async def count_responses(service: Service, turn: int) -> int:
        responses = 0
        while time.monotonic() < deadline:
            responses += await service.call(0, turn)
        return responses

    callers = [count_responses(service, turn) for service in twins for turn in range(2 * INSTANCES)]
    twins.capacity_per_s = sum(await asyncio.gather(*callers)) / CALIBRATION_S / 2


async def load(twins: Twins, started: float) -> None:
    """Start each call at both services, at random times, even if earlier ones hang."""

    async def call(service: Service, work_s: float, turn: int, minute: int) -> None:
        if not await service.call(work_s, turn):
            service.failed[minute] += 1

    due_s = 0.0
    async with asyncio.TaskGroup() as calls:
        while due_s < MINUTES * 60:
            if (ahead_s := started + due_s - time.monotonic()) > 0:
                await asyncio.sleep(ahead_s)
            twins.late_s = max(twins.late_s, time.monotonic() - started - due_s)
            work_s = SLOW_S if random.random() < SLOW_SHARE else QUICK_S
            for service in twins:
                calls.create_task(call(service, work_s, twins.calls, int(due_s // 60)))
            twins.calls += 1
            share = LOADS[int(due_s // STEP_S) % len(LOADS)]
            due_s += random.expovariate(share * twins.capacity_per_s)


async def reload_in_turn(twins: Twins) -> None:
    """Reload one instance of both services at a time."""
    for turn in range(MINUTES * 60 // RELOAD_EVERY_S):
        await asyncio.sleep(RELOAD_EVERY_S)
        for service in twins:
            os.kill(service.main_pids[turn % INSTANCES], signal.SIGHUP)


async def show_progress(all_twins: list[Twins]) -> None:
    for minute in range(MINUTES):
        await asyncio.sleep(60)
        counts = [f"{twins.title} {twins.marked.failed.total()}/{twins.control.failed.total()}" for twins in all_twins]
        progress(f"minute {minute + 1}", f"failed with/without marks: {', '.join(counts)}")


async def saturate(all_twins: list[Twins]) -> None:
    await asyncio.gather(*(calibrate(twins) for twins in all_twins if twins.marked.server.is_cpu_bound))
    started = time.monotonic()
    loads = [load(twins, started) for twins in all_twins]
    await asyncio.gather(*loads, *map(reload_in_turn, all_twins), show_progress(all_twins))


def watch_marks(mesh: Mesh) -> MarkLog:
    """Start to record the marks of all instances."""
    log = MarkLog()
    headers = {"Authorization": f"Bearer {mesh.token('read').read_text().strip()}", "X-Registry-View": "off"}
    with inside(mesh.edges[0]):
        response = requests.get(f"http://127.0.0.1:{HTTP_PORT}/api/v1/watch", headers=headers, stream=True, timeout=60)
    response.raise_for_status()
    threading.Thread(target=log.follow, args=(response,), daemon=True).start()
    return log


def difference(twins: Twins) -> str:
    """Return how many more calls failed with marks, and two standard errors of that sum over the minutes."""
    by_minute = [twins.marked.failed[minute] - twins.control.failed[minute] for minute in range(MINUTES)]
    if MINUTES == 1:
        return f"{sum(by_minute):+,}"
    return f"{sum(by_minute):+,} ± {2 * statistics.stdev(by_minute) * math.sqrt(MINUTES):,.0f}"


def describe_marks(seconds: list[float]) -> dict[str, str]:
    return {
        "Marks": f"{len(seconds):,}",
        "Median": f"{statistics.median(seconds or [0]):.1f} s",
        "Longest": f"{max(seconds, default=0):.1f} s",
        "Time marked": f"{sum(seconds) / (INSTANCES * MINUTES * 60):.1%}",
    }


def add_results(report: Report, twins: Twins, marks: MarkLog) -> None:
    failed, failed_without = twins.marked.failed.total(), twins.control.failed.total()
    cells = {
        "Server": twins.title,
        "Calls": f"{twins.calls:,}",
        "Failed": f"{failed:,}",
        "Failed without marks": f"{failed_without:,}",
        "Difference": difference(twins),
        **describe_marks(marks.seconds.get((twins.marked.name, MARK), [])),
    }
    report.table("Saturation", *cells, "Capacity")
    report.row("Saturation", *cells.values(), f"{twins.capacity_per_s:.0f} calls/s")
    invalid = f"a call started {twins.late_s:.1f} s late" if twins.late_s > LATE_MAX_S else ""
    report.check_goal(f"{twins.title}: failed", Range.of([failed]), failed_without, " calls", invalid=invalid)


def main() -> None:
    options = parse_options("The benchmark of saturated servers.", SERVERS)
    report = Report()
    with (
        reporting(report),
        tempfile.TemporaryDirectory() as folder,
        contextlib.ExitStack() as limits,  # outlasts the machines, whose processes it holds
        mesh_cluster(Path(folder), nodes=1, edges=INSTANCES) as mesh,
    ):
        mesh.folder.chmod(0o755)  # for the servers that drop root
        caller = mesh.nodes[0]
        dnsmasq = f"{require_tool('dnsmasq', 'dnsmasq-base')} --no-daemon --conf-file=/dev/null --no-resolv"
        zone = f"--server=/cluster.local/{caller.address}#{DNS_PORT}"
        caller.start(f"exec {dnsmasq} --listen-address=127.0.0.1 --bind-interfaces {zone}", "dnsmasq.log")
        token_file = mesh.token("register:default")
        all_twins = []
        for title, port in zip(filter(options.selects, SERVERS), itertools.count(8000, 2)):
            progress(title, "starting")
            all_twins.append(start_twins(mesh, title, port, token_file))
        with inside(caller):
            for service in itertools.chain(*all_twins):
                wait_serving(mesh, service)
                service.find_processes()
                if service.server.is_cpu_bound:
                    limit_cpu(service, limits)
            marks = watch_marks(mesh)
            os.nice(-10)  # a caller that waits for a core would send its calls in bursts
            asyncio.run(saturate(all_twins))
        marks.close()
        for twins in all_twins:
            add_results(report, twins, marks)
        for (name, mark), seconds in sorted(marks.seconds.items()):
            cells = {"Service": name, "Mark": mark, **describe_marks(seconds)}
            report.table("All marks", *cells)
            report.row("All marks", *cells.values())


if __name__ == "__main__":
    main()
