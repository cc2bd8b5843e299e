"""Measure the CPU time that Eureka clients cost. Run by ``make bench``; it takes about five minutes.

All clients call one follower with a token, on a new connection each time. Each sends a heartbeat and fetches a delta
every 30 seconds, and one instance changes every second. For the first three minutes a delta has every instance.

    bench_eureka.py                              print the table
    bench_eureka.py --page docs/performance.md   also put the headline rows on that page
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import tempfile
import time
from pathlib import Path

import aiohttp

from discovery.api.eureka.listing import DELTA_S
from harness.bench.cpu import node_cpu_s
from harness.bench.report import Range, Report
from harness.bench.runner import parse_options, publishing
from harness.cluster.nodes import Cluster, running_cluster

CLIENTS, INSTANCES, APPLICATIONS = 1_000, 10_000, 500
INTERVAL_S, IDLE_S, STEADY_ROUNDS = 30, 15, 2
CPU_PERCENT_MAX = 10
TABLE = f"{CLIENTS:,} Eureka clients and {INSTANCES:,} instances: median (range) of {INTERVAL_S} s rounds"


class Load:
    """The clients. It records the slowest heartbeat and the size of the last response."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session
        self._versions = itertools.count(1)
        self.slowest_s = 0.0
        self.delta_bytes = 0

    async def _send(self, method: str, path: str, body: object = None) -> int:
        async with self._session.request(method, f"/eureka/apps/{path}", json=body) as response:
            assert response.status in (200, 204), (path, response.status)
            return len(await response.read())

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
        await self._send("POST", app, {"instance": instance})

    async def _client(self, number: int) -> None:
        await asyncio.sleep(number * INTERVAL_S / CLIENTS)
        started = time.monotonic()
        await self._send("PUT", f"app-{number % APPLICATIONS}/i-{number}?status=UP")
        self.slowest_s = max(self.slowest_s, time.monotonic() - started)
        self.delta_bytes = await self._send("GET", "delta")

    async def _change(self, second: int) -> None:
        await asyncio.sleep(second)
        await self.register(CLIENTS + next(self._versions) % (INSTANCES - CLIENTS))

    async def round(self) -> None:
        """Run one interval of all clients."""
        await asyncio.gather(*map(self._client, range(CLIENTS)), *map(self._change, range(INTERVAL_S)))


async def cpu_percent(cluster: Cluster, load: Load | None) -> float:
    """Return the CPU time of all processes of all nodes during a round, or while idle, in percent of a core."""
    before_s, started = sum(map(node_cpu_s, cluster)), time.monotonic()
    await (load.round() if load else asyncio.sleep(IDLE_S))
    return 100 * (sum(map(node_cpu_s, cluster)) - before_s) / (time.monotonic() - started)


async def measure(cluster: Cluster, report: Report) -> None:
    token = cluster.leader().create_token("spring", "register:default")
    credentials = base64.b64encode(f"eureka:{token}".encode()).decode()
    headers = {"Authorization": f"Basic {credentials}", "Accept": "application/json", "Accept-Encoding": "gzip"}
    connector = aiohttp.TCPConnector(force_close=True)
    url = cluster.followers()[0].url
    async with aiohttp.ClientSession(url, connector=connector, headers=headers, auto_decompress=False) as session:
        load = Load(session)
        for start in reversed(range(0, INSTANCES, 100)):
            await asyncio.gather(*map(load.register, range(start, start + 100)))
        await asyncio.sleep(5)  # for a snapshot to finish
        idle = await cpu_percent(cluster, None)
        report.note(f"The idle cluster uses {idle:.1f}% of a core, which is subtracted.")
        for phase, rounds in (("first three minutes", round(DELTA_S / INTERVAL_S)), ("afterwards", STEADY_ROUNDS)):
            load.slowest_s = 0.0
            used = Range.of([await cpu_percent(cluster, load) - idle for _ in range(rounds)])
            report.row(TABLE, phase, str(used), f"{load.delta_bytes / 1000:.0f} kB", f"{load.slowest_s * 1000:.0f} ms")
            report.headline(
                {f"{CLIENTS:,} Eureka clients": phase, "CPU of three nodes": f"{used.median:.1f}% of a core"}
            )
            report.check_goal(f"CPU for {CLIENTS:,} Eureka clients, {phase}", used, CPU_PERCENT_MAX, "%")


def main() -> None:
    options, report = parse_options("The Eureka benchmark.", ()), Report()
    report.table(TABLE, "time", "% of a core, three nodes", "delta with gzip", "slowest heartbeat")
    with (
        publishing("eureka", report, options.page),
        tempfile.TemporaryDirectory() as folder,
        running_cluster(Path(folder), options=("--http-anonymous", "read")) as cluster,
    ):
        asyncio.run(measure(cluster, report))


if __name__ == "__main__":
    main()
