"""A registration resolves immediately, and a dead instance leaves DNS on time and never early."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from datetime import datetime

import dnslib
import pytest

from discovery.cli.drill.dns_client import DnsClient, dns_client
from harness.checkers.guarantees import BUSY_TTL_S
from harness.checkers.measures import distribution
from harness.cluster.nodes import HOST, Cluster, Node, free_port
from harness.waiting import eventually

PrintResult = Callable[[str], None]
LATE_S_MAX = 2.5  # ten times the goal


def addresses(node: Node, name: str) -> set[str]:
    query = dnslib.DNSRecord.question(name)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(30)
        sock.connect(node.dns)
        sock.send(query.pack())
        return {str(rr.rdata) for rr in dnslib.DNSRecord.parse(sock.recv(4096)).rr}


@pytest.mark.parametrize("count", [60, pytest.param(500, marks=pytest.mark.long)])
def test_registrations_and_removals_are_visible_in_dns_immediately(
    nodes: Cluster, count: int, print_result: PrintResult
) -> None:
    misses, stale = 0, 0
    for number in range(count):
        node = nodes.nodes[number % 3]
        name, path = f"r{number}.default.svc.cluster.local", f"namespaces/default/services/r{number}/instances/a"
        assert not addresses(node, name)  # the negative answer must not stay cached
        response = node.request("PUT", path, {"address": "10.1.2.3"})
        assert response.status == 201
        assert response.headers["x-registry-visible"] == "true"
        misses += addresses(node, name) != {"10.1.2.3"}
        assert node.request("DELETE", path).status == 204
        stale += addresses(node, name) != set()
    print_result(f"{count} registrations: {misses} not resolvable at once; {count} removals: {stale} still resolvable")
    assert (misses, stale) == (0, 0)


def test_visible_cluster_waits_for_every_node(nodes: Cluster) -> None:
    for number in range(30):
        path = f"namespaces/default/services/c{number}/instances/a?visible=cluster"
        response = nodes.nodes[number % 3].request("PUT", path, {"address": "10.1.2.3"})
        assert response.headers["x-registry-visible"] == "true"
        for node in nodes:
            assert addresses(node, f"c{number}.default.svc.cluster.local") == {"10.1.2.3"}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [2, pytest.param(50, marks=pytest.mark.long)])
async def test_killed_service_leaves_dns_soon_after_its_ttl(
    nodes: Cluster, count: int, print_result: PrintResult, measured: bool
) -> None:
    lateness: list[float] = []
    ttl = 2.0 if measured else BUSY_TTL_S
    for number in range(0, count, 5):
        lateness += await asyncio.gather(
            *(_expiry_delay(nodes, f"d{number + i}", ttl) for i in range(min(5, count - number)))
        )
    print_result(f"removed from all three nodes' DNS after last heartbeat + TTL: {distribution(lateness)}")
    assert min(lateness) >= 0.0, "evicted early"
    if measured:
        assert max(lateness) <= LATE_S_MAX


async def _expiry_delay(cluster: Cluster, service: str, ttl: float) -> float:
    """Run and kill a service. Return the seconds from the end of its TTL until no node resolves it."""
    port = free_port()
    argv = [sys.executable, "-P", "-m", "discovery.cli", "run", service, "--address", HOST, "--port", f"http={port}"]
    argv += ["--ttl", str(ttl), "--id", "one", "--", sys.executable, "-P", "-m", "http.server", str(port)]
    environment = {**os.environ, "DISCOVERY_SERVER": ",".join(cluster.urls)}
    wrapper = subprocess.Popen(
        argv, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True
    )
    name = f"{service}.default.svc.cluster.local"

    def resolves(node: Node) -> bool:
        return bool(node.query(f"{name}.").addresses and node.query(f"_http._tcp.{name}.", "SRV").answers)

    try:
        async with contextlib.AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(dns_client(*node.dns)) for node in cluster]
            await asyncio.to_thread(eventually, lambda: all(map(resolves, cluster)), 60, f"{service} in DNS")
            await asyncio.sleep(ttl / 2)  # allow a heartbeat
            os.killpg(wrapper.pid, signal.SIGKILL)
            removal_times = await asyncio.gather(*(_removed_at(client, name) for client in clients))
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(wrapper.pid, signal.SIGKILL)
        wrapper.wait()
    events = cluster.nodes[0].request("GET", f"events?namespace=default&service={service}").json()["events"]
    expired = [event for event in events if event["kind"] == "expired"]
    assert len(expired) == 1, events
    return max(removal_times) - datetime.fromisoformat(expired[0]["last_heartbeat"]).timestamp() - ttl


async def _removed_at(client: DnsClient, name: str) -> float:
    """Return the Unix time at which a node stops resolving the name."""
    while True:
        reply = await client.query(name)
        if reply.rcode >= 0 and not reply.addresses:
            return time.time()
        await asyncio.sleep(0.004)
