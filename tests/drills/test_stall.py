"""With 100,000 live instances, none is evicted and no heartbeat is delayed for long."""

import asyncio
import time
from collections.abc import Callable

import aiohttp
import pytest

from discovery.cli.drill.expiry_workload import ExpiringGroup
from discovery.cli.drill.workload import session
from harness.bench.cpu import CpuUsage
from harness.checkers.measures import distribution
from harness.cluster.nodes import Cluster

PrintResult = Callable[[str], None]
COUNT, BATCH = 100_000, 100
TTL_S = 45.0
PERIOD_S = 10.0  # one heartbeat per instance and period: 10,000 per second
SPAN_S = 30.0
CHANGES_PER_S = 50
WAIT_S_MAX = 0.5  # ten times the goal


class HeartbeatSender:
    """Sends batch heartbeats for a fleet at a steady rate to all nodes, and records their latencies."""

    def __init__(self, http: aiohttp.ClientSession, urls: list[str], fleet: ExpiringGroup) -> None:
        self.latencies: list[float] = []
        self.missing = 0
        self._http, self._urls, self._fleet = http, urls, fleet

    async def run(self, span_s: float) -> None:
        started, per_s = time.monotonic(), COUNT / BATCH / PERIOD_S
        async with asyncio.TaskGroup() as tasks:
            for number in range(round(span_s * per_s)):
                tasks.create_task(self._send_batch(number))
                await asyncio.sleep(max(0.0, started + number / per_s - time.monotonic()))

    async def _send_batch(self, number: int) -> None:
        first = number * BATCH % COUNT
        names = [["default", *self._fleet.instance(index)[:2]] for index in range(first, first + BATCH)]
        sent = time.monotonic()
        url = f"{self._urls[number % len(self._urls)]}/api/v1/heartbeats"
        async with self._http.post(url, json={"instances": names}) as response:
            body = await response.json()
        self.latencies.append(time.monotonic() - sent)
        self.missing += len(body["missing"])


async def change(http: aiohttp.ClientSession, url: str, fleet: ExpiringGroup) -> None:
    """Keep changing the tags of instances until cancelled."""
    number = 0
    while True:
        service, instance, address = fleet.instance(number % COUNT)
        body = {"address": address, "ttl": TTL_S, "tags": [f"v{number}"]}
        path = f"{url}/api/v1/namespaces/default/services/{service}/instances/{instance}"
        async with http.put(path, json=body) as response:
            assert response.status == 200
        number += 1
        await asyncio.sleep(1 / CHANGES_PER_S)


async def own_stalls(stalls: list[float]) -> None:
    """Record the stalls of this process, which cannot be distinguished from server latency."""
    while True:
        started = time.monotonic()
        await asyncio.sleep(0.002)
        stalls.append(time.monotonic() - started - 0.002)


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_heartbeat_latency_stays_low_with_100_000_instances(cluster: Cluster, print_result: PrintResult) -> None:
    fleet = ExpiringGroup(cluster.urls, COUNT, TTL_S, "default", "many", "cluster.local")
    leader = await asyncio.to_thread(cluster.leader)
    client_stalls: list[float] = []
    async with session() as http:
        await fleet.register(http)
        await fleet.heartbeat(http)
        sender, usage, started = HeartbeatSender(http, cluster.urls, fleet), CpuUsage(cluster), time.monotonic()
        background = [
            asyncio.create_task(change(http, leader.url, fleet)),
            asyncio.create_task(own_stalls(client_stalls)),
        ]
        await sender.run(SPAN_S)
        elapsed_s = time.monotonic() - started
        for task in background:
            task.cancel()
    shares = {node.id: usage.node_s(node.id) / elapsed_s for node in cluster}
    print_result(f"{COUNT} instances, {CHANGES_PER_S} changes/s: batch latency {distribution(sender.latencies)}")
    print_result(
        f"client stalls {distribution(client_stalls)}; busiest node process {max(shares.values()):.0%} of a core"
    )
    assert sender.missing == 0, "live instances were evicted"
    assert max(sender.latencies) <= WAIT_S_MAX
