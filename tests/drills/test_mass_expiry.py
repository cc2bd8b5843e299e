"""When thousands of instances expire at once, they leave the DNS of all nodes promptly and never early."""

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable
from datetime import datetime

import aiohttp
import dnslib
import pytest

from discovery.cli.drill.expiry_workload import ExpiringGroup
from harness.bench.cpu import CpuUsage
from harness.checkers.guarantees import HTTP_TIMEOUT
from harness.checkers.measures import distribution
from harness.cluster.nodes import Cluster, Node
from harness.waiting import POLL_S, eventually

PrintResult = Callable[[str], None]
GOALS_S = {5_000: 0.3, 20_000: 1.0}
TTLS_S = {300: 8.0, 5_000: 8.0, 20_000: 15.0}  # long enough to renew all of them on a busy host
BATCH = 64  # outstanding queries per node; all fit in the socket buffer
FEW = 4  # names polled until the first eviction, to detect an early one


class Poller:
    """Polls one node for all services of a fleet until none is left. A plain socket makes this fast enough."""

    def __init__(self, node: Node, fleet: ExpiringGroup) -> None:
        self.left = dict(enumerate(fleet.names().values()))
        self.shrunk: dict[int, float] = {}
        self.gone: dict[int, float] = {}
        self._queries = [dnslib.DNSRecord.question(name).pack()[2:] for name in fleet.names()]
        self._sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._sock.settimeout(0.2)
        self._sock.connect(node.dns)

    def sweep(self, limit: int) -> None:
        """Query the first ``limit`` of the remaining services."""
        numbers = list(self.left)[:limit]
        for start in range(0, len(numbers), BATCH):
            batch = numbers[start : start + BATCH]
            for number in batch:
                self._sock.send(number.to_bytes(2, "big") + self._queries[number])
            with contextlib.suppress(TimeoutError):  # a lost query is repeated in the next sweep
                for _ in batch:
                    self._record(self._sock.recv(4096))

    def _record(self, data: bytes) -> None:
        number, records = int.from_bytes(data[:2], "big"), int.from_bytes(data[6:8], "big")
        assert data[3] & 15 in (0, 3), "expected NOERROR or NXDOMAIN"
        if number in self.left and records < self.left[number]:
            self.shrunk.setdefault(number, time.monotonic())
            if not records:
                self.gone[number] = time.monotonic()
                del self.left[number]

    def close(self) -> None:
        self._sock.close()


def wait_until_served(cluster: Cluster) -> None:
    """Wait until every node's DNS has all earlier writes. Answers of a node that lags look like an early eviction."""
    eventually(lambda: cluster.leader().register("marker", "0", "10.0.0.1", ttl=None).status < 300, what="a write")
    eventually(lambda: all(node.query("marker.default").addresses for node in cluster), what="the marker in DNS")


def watch(cluster: Cluster, fleet: ExpiringGroup, poll_s: float) -> list[Poller]:
    """Poll all nodes until every service is gone from all of them. Poll only a few until the first eviction."""
    pollers = [Poller(node, fleet) for node in cluster]

    def all_gone() -> bool:
        unchanged = not any(poller.shrunk for poller in pollers)
        for poller in pollers:
            poller.sweep(FEW if unchanged else len(poller.left))
        return not any(poller.left for poller in pollers)

    eventually(all_gone, fleet.ttl_s + 60, "the removal of all services", poll_s=poll_s)
    for poller in pollers:
        poller.close()
    return pollers


def last_heartbeat_at(node: Node) -> float:
    """Return the monotonic time at which the leader received the last heartbeat of any expired instance."""
    events = node.request("GET", "events?namespace=default").json()["events"]
    timestamp = max(event["last_heartbeat"] for event in events if event["kind"] == "expired")
    return datetime.fromisoformat(timestamp).timestamp() - time.time() + time.monotonic()


def cpu_shares(cluster: Cluster, usage: CpuUsage, count: int) -> str:
    """Format the CPU time per eviction of each node's node process and DNS worker."""
    shares = ((node.id, usage.node_s(node.id), usage.workers_s(node.id)) for node in cluster)
    return ", ".join(f"{id} {1e6 * node / count:.0f} + {1e6 * workers / count:.0f}" for id, node, workers in shares)


@pytest.mark.parametrize("count", [300, *(pytest.param(many, marks=pytest.mark.long) for many in (5_000, 20_000))])
async def test_mass_expiry_leaves_the_dns_of_all_nodes_together(
    cluster: Cluster, count: int, print_result: PrintResult, measured: bool
) -> None:
    fleet = ExpiringGroup(cluster.urls, count, TTLS_S[count], "default", "mass", "cluster.local")
    leader = await asyncio.to_thread(cluster.leader)
    async with aiohttp.ClientSession(timeout=HTTP_TIMEOUT) as http:
        await fleet.register(http)
        await fleet.heartbeat(http)
        await asyncio.to_thread(wait_until_served, cluster)
        await fleet.heartbeat(http)
    usage = CpuUsage(cluster)
    term = leader.request("GET", "cluster").json()["term"]
    pollers = await asyncio.to_thread(watch, cluster, fleet, 0.004 if measured else POLL_S)
    assert leader.request("GET", "cluster").json()["term"] == term, "an election restarts the TTL of the dead leases"

    due = await asyncio.to_thread(last_heartbeat_at, leader) + fleet.ttl_s
    delays = [at - due for poller in pollers for at in poller.gone.values()]
    print_result(
        f"{count} expired at once; removed from three nodes' DNS after last heartbeat + TTL: {distribution(delays)}"
    )
    print_result(
        f"CPU of node process + DNS worker, including polling: {cpu_shares(cluster, usage, count)} us per eviction"
    )
    assert min(at for poller in pollers for at in poller.shrunk.values()) >= fleet.expires_at, (
        f"evicted early; the leader was {leader.id}"
    )
    if measured:
        assert max(delays) <= 10 * GOALS_S[count]
