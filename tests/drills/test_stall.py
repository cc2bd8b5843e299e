"""100,000 instances that live: nobody is evicted, and no heartbeat waits long for its turn."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

import aiohttp
import pytest

from discovery.drill.expiry_workload import ExpiringGroup
from discovery.drill.report.observations import distribution
from discovery.drill.workload import session
from harness.bench.cpu import CpuUsage
from harness.cluster.nodes import Cluster

Say = Callable[[str], None]
COUNT, BATCH = 100_000, 100
TTL_S = 45.0
PERIOD_S = 10.0  # each instance beats once in it: 10,000 heartbeats a second
SPAN_S = 30.0
CHANGES_PER_S = 50
WAIT_S_MAX = 0.5  # ten times the goal


class Beats:
    """Heartbeats of a fleet in batches at a steady rate over all nodes, and how long each took to be answered."""

    def __init__(self, http: aiohttp.ClientSession, urls: list[str], fleet: ExpiringGroup) -> None:
        self.waits: list[float] = []
        self.missing = 0
        self._http, self._urls, self._fleet = http, urls, fleet

    async def run(self, span_s: float) -> None:
        began, per_s = time.monotonic(), COUNT / BATCH / PERIOD_S
        async with asyncio.TaskGroup() as tasks:
            for number in range(round(span_s * per_s)):
                tasks.create_task(self._beat(number))
                await asyncio.sleep(max(0.0, began + number / per_s - time.monotonic()))

    async def _beat(self, number: int) -> None:
        first = number * BATCH % COUNT
        names = [["default", *self._fleet.instance(one)[:2]] for one in range(first, first + BATCH)]
        sent = time.monotonic()
        url = f"{self._urls[number % len(self._urls)]}/api/v1/heartbeats"
        async with self._http.post(url, json={"instances": names}) as response:
            answer = await response.json()
        self.waits.append(time.monotonic() - sent)
        self.missing += len(answer["missing"])


async def change(http: aiohttp.ClientSession, url: str, fleet: ExpiringGroup) -> None:
    """Instances get other tags, again and again, until cancelled."""
    number = 0
    while True:
        service, instance, address = fleet.instance(number % COUNT)
        body = {"address": address, "ttl": TTL_S, "tags": [f"v{number}"]}
        path = f"{url}/api/v1/namespaces/default/services/{service}/instances/{instance}"
        async with http.put(path, json=body) as response:
            assert response.status == 200
        number += 1
        await asyncio.sleep(1 / CHANGES_PER_S)


async def own_stalls(longest: list[float]) -> None:
    """How long this process itself did not get to run: no wait below can be told from that."""
    while True:
        began = time.monotonic()
        await asyncio.sleep(0.002)
        longest.append(time.monotonic() - began - 0.002)


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_no_heartbeat_waits_long_at_100_000_instances(cluster: Cluster, print_result: Say) -> None:
    fleet = ExpiringGroup(cluster.urls, COUNT, TTL_S, "default", "many", "cluster.local")
    leader = await asyncio.to_thread(cluster.leader)
    own: list[float] = []
    async with session() as http:
        await fleet.register(http)
        await fleet.heartbeat(http)
        beats, usage, began = Beats(http, cluster.urls, fleet), CpuUsage(cluster), time.monotonic()
        others = [asyncio.create_task(change(http, leader.url, fleet)), asyncio.create_task(own_stalls(own))]
        await beats.run(SPAN_S)
        took = time.monotonic() - began
        for task in others:
            task.cancel()
    shares = {node.id: usage.node_s(node.id) / took for node in cluster}
    print_result(f"{COUNT} instances, {CHANGES_PER_S} changes/s: {BATCH} heartbeats waited {distribution(beats.waits)}")
    print_result(
        f"the client itself stood still {distribution(own)}; busiest node process {max(shares.values()):.0%} of a core"
    )
    assert beats.missing == 0, "living instances were evicted"
    assert max(beats.waits) <= WAIT_S_MAX
