"""Run clients against a real cluster during a fault, and check the guarantees of ``docs/guarantees.md``.

Writers put keys on all nodes in turn, instances send heartbeats, and every node is queried for their names. Afterwards
every node must have all acknowledged writes and resolve all instances, and no live instance may have been evicted.
"""

import asyncio
import time
from base64 import b64decode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import aiohttp

from discovery.cli.drill.workload import DnsProbe, Instances, Writers, running, session
from harness.checkers.measures import acknowledged_since, wrong_replies
from harness.cluster.nodes import Cluster, Node
from harness.waiting import eventually, until

TIMEOUT_S: Final = 45.0
TTL_S: Final = 3.0
POLL_S: Final = 0.02
BUSY_TTL_S: Final = 6.0  # with a heartbeat every third of it, an instance survives a stall of 3 s
HTTP_TIMEOUT: Final = aiohttp.ClientTimeout(total=60)  # the drill's session allows only 1 s to connect


async def register_all(instances: Instances, http: aiohttp.ClientSession) -> None:
    """Register the instances, and retry if a request misses the drill's short timeouts on a busy machine."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return await instances.register(http)
        except RuntimeError as error:
            if not str(error).endswith("status 0") or time.monotonic() > deadline:
                raise
        await asyncio.sleep(POLL_S)


async def missing_writes(http: aiohttp.ClientSession, node: Node, writers: Writers) -> list[str]:
    """Return the acknowledged keys that are missing or have the wrong value on a node."""
    values: dict[str, bytes] = {}
    query = {"prefix": "true", "limit": "5000"}
    while True:
        async with http.get(f"{node.url}/api/v1/kv/{writers.prefix}/", params=query, timeout=HTTP_TIMEOUT) as response:
            page = await response.json()
        values |= {item["key"]: b64decode(item["value_base64"]) for item in page["items"]}
        if "next" not in page:
            return [key for key, value in writers.acknowledged().items() if values.get(key) != value]
        query["after"] = page["next"]


def drill_leftovers(node: Node) -> tuple[list[str], list[str]]:
    """Return the non-empty services and the keys that a drill should have removed."""
    services = node.request("GET", "namespaces/drill/services").json()["services"]
    default = node.request("GET", "namespaces/default/services").json()["services"]
    services += [item for item in default if item["name"].startswith("drill-")]
    keys = node.request("GET", "kv/drill?prefix=true").json()["items"]
    return [item["name"] for item in services if item["instances"]], [item["key"] for item in keys]


class GuaranteeChecker:
    """Clients of one cluster and the responses they received. ``ttl_s`` is the TTL of the live instances."""

    def __init__(self, cluster: Cluster, ttl_s: float = TTL_S) -> None:
        self.cluster = cluster
        self.writers = Writers(cluster.urls, 60.0, "guarantees")
        self.live_instances = Instances(cluster.urls, 12, 3, ttl_s)
        self.probes = {node.id: DnsProbe(*node.dns, list(self.live_instances.names()), 30.0) for node in cluster}
        self.started = 0.0

    @asynccontextmanager
    async def checking(self) -> AsyncIterator[GuaranteeChecker]:
        """Run the clients for the duration of the block, then check the guarantees."""
        async with session() as http:
            await register_all(self.live_instances, http)
            self.started = time.monotonic()
            clients = [
                self.writers.run(http),
                self.live_instances.run(http),
                *(probe.run() for probe in self.probes.values()),
            ]
            async with running(*clients):
                await self.wait_for_writes(20)
                yield self
                await self.wait_for_writes(20)
            self._assert_resolved(time.monotonic())
            assert not self.live_instances.re_registered, "a live instance was evicted"
            for node in self.cluster:
                await asyncio.to_thread(self._assert_writes_present, node)

    async def wait_for_writes(self, count: int) -> float:
        """Wait for ``count`` more acknowledged writes and return the seconds until the first."""
        since = time.monotonic()
        await until(lambda: acknowledged_since(self.writers, since) >= count, what=f"{count} more acknowledged writes")
        completion_times = (
            attempt.answered for attempt in self.writers.attempts if attempt.acknowledged and attempt.sent >= since
        )
        return min(completion_times) - since

    def _assert_resolved(self, ended: float) -> None:
        for node, probe in self.probes.items():
            for name, addresses in self.live_instances.names().items():
                wrong = wrong_replies(probe, name, set(addresses), self.started, ended)
                assert not wrong, f"{node} omitted live instances from DNS answers: {wrong[:2]}"

    def _assert_writes_present(self, node: Node) -> None:
        """Check with a linearizable read that the node has every acknowledged write."""

        def read() -> list[Any]:
            path = f"kv/{self.writers.prefix}?prefix=true&consistency=strong&limit=10000"
            response = node.request("GET", path, timeout_s=TIMEOUT_S)
            return [response.json()["items"]] if response.status == 200 else []

        [items] = eventually(read, TIMEOUT_S, f"a strong read at {node.id}")
        lost = sorted(set(self.writers.acknowledged()) - {item["key"] for item in items})
        assert not lost, f"{node.id} lost acknowledged writes: {lost[:5]}"


class ExpiringInstance:
    """An instance that registers and never sends a heartbeat."""

    def __init__(self, ttl_s: float) -> None:
        self.ttl_s = ttl_s
        self._sent = 0.0

    async def register(self, node: Node) -> None:
        self._sent = time.monotonic()
        response = await asyncio.to_thread(node.register, "expiring", "one", "10.66.6.6", ttl=self.ttl_s)
        assert response.status in (200, 201), response.body

    async def wait_for_removal(self, node: Node) -> float:
        """Wait until the node's DNS omits the instance. Return the seconds since its TTL ended, by the local clock."""
        await asyncio.to_thread(eventually, lambda: not node.query("expiring.default").addresses, TIMEOUT_S, "expiry")
        return time.monotonic() - self._sent - self.ttl_s
