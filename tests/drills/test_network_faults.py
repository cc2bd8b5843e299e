"""Packet loss, resets, link failures, low bandwidth, delay, duplication and reordering between real nodes."""

import asyncio
import random
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import pytest

from harness.checkers.guarantees import BUSY_TTL_S, TTL_S, GuaranteeChecker
from harness.cluster.hosts import RAFT_PORT, Hosts, cluster_on
from harness.cluster.nodes import Cluster, Node
from harness.cluster.requirements import require_root, require_tool
from harness.cluster.switch import SwitchedHosts
from harness.waiting import eventually

pytestmark = pytest.mark.system

PrintResult = Callable[[str], None]
Fault = Callable[[Hosts, int], AbstractContextManager[None]]


@contextmanager
def loss(network: Hosts, leader: int) -> Iterator[None]:
    """Drop 10 % of the packets between hosts."""
    network.drop_packets(10)
    try:
        yield
    finally:
        network.heal()


@contextmanager
def link_down(network: Hosts, leader: int) -> Iterator[None]:
    """Make the leader's host unreachable, for clients too."""
    network.unplug(leader)
    try:
        yield
    finally:
        network.plug(leader)


@contextmanager
def resets(network: Hosts, leader: int) -> Iterator[None]:
    """Reset the leader's Raft connections, as a firewall would."""
    network.reset_connections(leader, RAFT_PORT)
    try:
        yield
    finally:
        network.stop_resets(leader)


@contextmanager
def low_bandwidth(network: Hosts, leader: int) -> Iterator[None]:
    """Limit the bandwidth to one follower."""
    follower = (leader + 1) % network.count
    network.limit_bandwidth(follower, "512kbit")
    try:
        yield
    finally:
        network.limit_bandwidth(follower, "")


@contextmanager
def small_mtu(network: Hosts, leader: int) -> Iterator[None]:
    """Silently drop large packets to one follower, on connections that were opened with a larger MTU."""
    follower = (leader + 1) % network.count
    network.set_mtu(follower, 600)
    try:
        yield
    finally:
        network.set_mtu(follower, 1500)


def long(fault: Fault) -> Any:
    return pytest.param(fault, marks=pytest.mark.long)


@pytest.mark.parametrize("fault", [loss, link_down, long(resets), long(low_bandwidth), long(small_mtu)])
async def test_guarantees_hold_under(
    fault: Fault, network: Hosts, networked_cluster: Cluster, print_result: PrintResult, measured: bool
) -> None:
    cluster = networked_cluster
    leader = await asyncio.to_thread(cluster.leader, 30)
    checker = GuaranteeChecker(cluster, TTL_S if measured else BUSY_TTL_S)
    large = random.randbytes(40_000)
    async with checker.checking():
        with fault(network, cluster.nodes.index(leader)):
            ttl_end = time.monotonic() + checker.live_instances.ttl_s
            during_s = await checker.wait_for_writes(20)
            status = await asyncio.to_thread(_put_elsewhere, cluster, leader.id, large)
            await checker.wait_for_writes(20)
            connected = [] if fault in (link_down, resets) else cluster.nodes
            for node in connected:
                await asyncio.to_thread(_wait_for, node, large)
            if not measured:  # the longer TTL must not hide an eviction
                await asyncio.sleep(ttl_end - time.monotonic())
        after_s = await checker.wait_for_writes(20)
    for node in cluster:
        await asyncio.to_thread(_wait_for, node, large)
    print_result(
        f"{fault.__name__}: a write after {during_s:.2f} s (large write: {status}); after healing: {after_s:.2f} s"
    )


def _wait_for(node: Node, value: bytes) -> None:
    eventually(lambda: node.request("GET", "kv/large").body == value, 60, f"the large value at {node.id}")


def _put_elsewhere(cluster: Cluster, leader: str, value: bytes) -> int:
    node = next(node for node in cluster if node.id != leader)
    for _ in range(10):
        status = node.request("PUT", "kv/large", value, timeout_s=15).status
        if status in (200, 201):
            return status
    pytest.fail("the large write failed ten times")


@pytest.fixture
def lossy_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Run nodes whose frames to each other take 2 to 18 ms and may be reordered, duplicated or lost."""
    require_root()
    require_tool("ip", "iproute2")
    network = SwitchedHosts(3, ["--delay", "0.01", "--jitter", "0.008", "--loss", "0.02", "--doubled", "0.05"])
    try:
        try:
            network.create()
        except OSError as error:
            pytest.skip(f"cannot create the switched network: {error}")
        with network.inside():
            cluster = cluster_on(network, tmp_path)
            try:
                yield cluster.start()
            finally:
                cluster.close()
    finally:
        network.remove()


async def test_guarantees_hold_when_frames_are_delayed_lost_duplicated_and_reordered(
    lossy_cluster: Cluster, print_result: PrintResult
) -> None:
    checker = GuaranteeChecker(lossy_cluster)
    async with checker.checking():
        first = await checker.wait_for_writes(40)
        victim = await asyncio.to_thread(lossy_cluster.leader, 30)
        await asyncio.to_thread(victim.kill_node_process)
        gap = await checker.wait_for_writes(40)
    print_result(
        f"2 to 18 ms, 2 % lost, 5 % duplicated: a write after {first:.2f} s, with the leader killed after {gap:.2f} s"
    )
