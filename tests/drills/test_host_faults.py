"""A node survives cgroup limits on its CPU, memory and disk operations, and being frozen."""

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.checkers.guarantees import GuaranteeChecker
from harness.cluster.disks import ext4_disk
from harness.cluster.nodes import Cluster, running_cluster
from harness.cluster.pressure import control_group, cpu_limit, processes_of
from harness.cluster.processes import alive
from harness.waiting import until

PrintResult = Callable[[str], None]
Require = Callable[..., object]
pytestmark = pytest.mark.long


@pytest.fixture
def root(require_root: Require) -> None:
    require_root()


async def test_guarantees_hold_when_the_leader_has_2_percent_of_a_core(
    root: None, cluster: Cluster, print_result: PrintResult
) -> None:
    leader = await asyncio.to_thread(cluster.leader)
    async with GuaranteeChecker(cluster).checking() as checker:
        with cpu_limit(processes_of(leader), 0.02) as cgroup:
            slow = await checker.wait_for_writes(30)
            stat = cgroup / "cpu.stat"
            await until(lambda: "nr_throttled 0\n" not in stat.read_text(), what="CPU throttling")
            await checker.wait_for_writes(30)
            new_leader = await asyncio.to_thread(cluster.leader, 30)
        fast = await checker.wait_for_writes(30)
    print_result(
        f"2 % of a core: a write after {slow:.2f} s, leader {leader.id} -> {new_leader.id}; unthrottled: {fast:.2f} s"
    )


async def test_frozen_leader_is_replaced_and_rejoins(root: None, cluster: Cluster, print_result: PrintResult) -> None:
    leader = await asyncio.to_thread(cluster.leader)
    checker = GuaranteeChecker(cluster, 2.0)
    async with checker.checking():
        with control_group("freezer", processes_of(leader)) as cgroup:
            (cgroup / "freezer.state").write_text("FROZEN")
            await until(lambda: (cgroup / "freezer.state").read_text() == "FROZEN\n", what="the freeze")
            gap = await checker.wait_for_writes(30)
            await asyncio.sleep(checker.live_instances.ttl_s)  # longer than a TTL, to show that no lease expires
        await until(lambda: leader.request("GET", "/readyz").status == 200, what="the thawed node to become ready")
    print_result(f"frozen by the kernel: a write elsewhere after {gap:.2f} s")


async def test_oom_killed_node_process_is_restarted(root: None, cluster: Cluster, print_result: PrintResult) -> None:
    leader = await asyncio.to_thread(cluster.leader)
    other = next(node for node in cluster if node is not leader)
    process = leader.node_process()
    async with GuaranteeChecker(cluster).checking() as checker:
        with control_group("memory", [process]) as cgroup:
            (cgroup / "memory.limit_in_bytes").write_text(str(8 * 2**20))
            for number in range(100):
                await asyncio.to_thread(other.request, "PUT", f"kv/large{number}", os.urandom(300_000), timeout_s=15)
                if not alive(process):
                    break
            await until(lambda: not alive(process), what="the OOM kill")
        gap = await checker.wait_for_writes(30)
        await until(lambda: leader.request("GET", "/readyz").status == 200, what="the node to become ready again")
    assert leader.node_process() != process
    print_result(f"the leader's node process was OOM-killed at write {number}: writes after {gap:.2f} s")


async def test_guarantees_hold_when_the_leaders_disk_is_limited_to_20_iops(
    root: None, tmp_path: Path, print_result: PrintResult
) -> None:
    with ext4_disk(tmp_path / "disk") as disk, running_cluster(disk) as cluster:
        leader = await asyncio.to_thread(cluster.leader)
        device = disk.stat().st_dev
        async with GuaranteeChecker(cluster).checking() as checker:
            with control_group("blkio", processes_of(leader)) as cgroup:
                limit = f"{os.major(device)}:{os.minor(device)} 20"
                (cgroup / "blkio.throttle.write_iops_device").write_text(limit)
                slow = await checker.wait_for_writes(60)
            fast = await checker.wait_for_writes(30)
        print_result(f"20 IOPS: a write after {slow:.2f} s; unthrottled: {fast:.2f} s")
