"""Measure the CPU time that Eureka clients cost. Run by ``make bench``; it takes about five minutes.

All clients call one follower with a token, and keep their connections as Spring does. Each sends a heartbeat and
fetches a delta every 30 seconds, and one instance changes every second.
For the first three minutes a delta has every instance.

    bench_eureka.py                              print the table
"""

import asyncio
import base64
import contextlib
import itertools
import resource
import tempfile
import time
from pathlib import Path

import aiohttp

from discovery.integrations.eureka.listing import DELTA_S
from harness.bench.cpu import node_cpu_s
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, reporting
from harness.cluster.nodes import Cluster, Node, running_cluster

CLIENTS, INSTANCES, APPLICATIONS = 1_000, 10_000, 500
INTERVAL_S, IDLE_S, STEADY_ROUNDS = 30, 15, 2
CPU_PERCENT_MAX = 10
REMOTE = {"X-Registry-Client": "10.0.0.1 remote"}  # or the node would record all instances as those of its own host
TABLE = f"{CLIENTS:,} Eureka clients and {INSTANCES:,} instances: median (range) of {INTERVAL_S} s rounds"


class Load:
    """The clients. It records the slowest heartbeat."""

    def __init__(self, sessions: list[aiohttp.ClientSession]) -> None:
        self._sessions = sessions
        self._versions = itertools.count(1)
        self.slowest_s = 0.0

    async def _send(self, number: int, method: str, path: str, body: object = None) -> None:
        session, headers = self._sessions[number % CLIENTS], REMOTE if body else {}
        async with session.request(method, f"/eureka/apps/{path}", json=body, headers=headers) as response:
            assert response.status in (200, 204), (path, response.status)
            await response.read()

    async def register(self, number: int) -> None:
        """Register an instance as Spring does, with new metadata. Its lease outlasts the benchmark."""
        app, host, version = f"app-{number % APPLICATIONS}", f"host-{number}.example", next(self._versions)
        instance = {
            "instanceId": f"i-{number}",
            "app": app,
            "hostName": host,
            "ipAddr": f"10.0.{number // 250}.{number % 250 + 1}",
            "port": {"$": 8080, "@enabled": "true"},
            "dataCenterInfo": {"name": "MyOwn"},
            "leaseInfo": {"durationInSecs": 90 if number < CLIENTS else 3600},
            "metadata": {"management.port": "8080", "version": str(version)},
            "homePageUrl": f"http://{host}:8080/",
            "statusPageUrl": f"http://{host}:8080/actuator/info",
            "healthCheckUrl": f"http://{host}:8080/actuator/health",
            "lastDirtyTimestamp": version,
        }
        await self._send(number, "POST", app, {"instance": instance})

    async def _client(self, number: int) -> None:
        await asyncio.sleep(number * INTERVAL_S / CLIENTS)
        started = time.monotonic()
        await self._send(number, "PUT", f"app-{number % APPLICATIONS}/i-{number}?status=UP")
        self.slowest_s = max(self.slowest_s, time.monotonic() - started)
        await self._send(number, "GET", "delta")

    async def _change(self, second: int) -> None:
        await asyncio.sleep(second)
        await self.register(CLIENTS + next(self._versions) % (INSTANCES - CLIENTS))

    async def round(self) -> None:
        """Run one interval of all clients."""
        await asyncio.gather(*map(self._client, range(CLIENTS)), *map(self._change, range(INTERVAL_S)))


async def cpu_percent(nodes: list[Node], load: Load | None) -> list[float]:
    """Return the CPU time of each node's processes during a round, or while idle, in percent of a core."""
    before_s, started = list(map(node_cpu_s, nodes)), time.monotonic()
    await (load.round() if load else asyncio.sleep(IDLE_S))
    elapsed_s = time.monotonic() - started
    return [100 * (node_cpu_s(node) - used_s) / elapsed_s for node, used_s in zip(nodes, before_s, strict=True)]


async def measure(cluster: Cluster, report: Report) -> None:
    nodes = [*cluster.followers(), cluster.leader()]
    token = cluster.leader().create_token("spring", "register:default")
    credentials = base64.b64encode(f"eureka:{token}".encode()).decode()
    headers = {"Authorization": f"Basic {credentials}", "Accept": "application/json", "Accept-Encoding": "gzip"}
    async with contextlib.AsyncExitStack() as stack:
        sessions = []
        for _ in range(CLIENTS):
            connector = aiohttp.TCPConnector(keepalive_timeout=2 * INTERVAL_S)
            session = aiohttp.ClientSession(nodes[0].url, connector=connector, headers=headers, auto_decompress=False)
            sessions.append(await stack.enter_async_context(session))
        load = Load(sessions)
        for start in reversed(range(0, INSTANCES, 100)):
            await asyncio.gather(*map(load.register, range(start, start + 100)))
        await asyncio.sleep(5)  # for a snapshot to finish
        idle = await cpu_percent(nodes, None)
        report.note(f"The idle cluster uses {sum(idle):.1f}% of a core, which is subtracted.")
        for phase, count in (("first three minutes", round(DELTA_S / INTERVAL_S)), ("afterwards", STEADY_ROUNDS)):
            load.slowest_s = 0.0
            rounds = [await cpu_percent(nodes, load) for _ in range(count)]
            own = Range.of([used[0] - idle[0] for used in rounds])
            total = Range.of([sum(used) - sum(idle) for used in rounds])
            report.row(TABLE, phase, str(own), str(total), f"{load.slowest_s * 1000:.0f} ms")
            report.check_goal(f"CPU of the node of {CLIENTS:,} Eureka clients, {phase}", own, CPU_PERCENT_MAX, "%")


def main() -> None:
    parse_options("The Eureka benchmark.", ())
    report = Report()
    report.table(TABLE, "time", "% of a core, their node", "all three nodes", "slowest heartbeat")
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with (
        reporting(report),
        tempfile.TemporaryDirectory() as folder,
        running_cluster(Path(folder), options=("--http-anonymous", "read")) as cluster,
    ):
        asyncio.run(measure(cluster, report))


if __name__ == "__main__":
    main()
