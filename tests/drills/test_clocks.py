"""Wall and monotonic clocks that jump or differ between hosts, on real processes. Leases are unaffected."""

import asyncio
import signal
import subprocess
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest

from harness.checkers.guarantees import BUSY_TTL_S, ExpiringInstance, GuaranteeChecker
from harness.cluster.clocks import ClockOffset, build
from harness.cluster.measuring import also_measured
from harness.cluster.nodes import Cluster, Node
from harness.cluster.processes import children
from harness.waiting import eventually

PrintResult = Callable[[str], None]
Require = Callable[..., str]
FAKETIME = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1"
DAY_S = 86_400
LATE_S_MAX = 5.0  # over ten times the cost of an election


class ClockJumpNode(Node):
    """A node whose clocks, including the monotonic one, can jump while it runs, as after a live migration."""

    @property
    def offset_file(self) -> Path:
        return self.folder / f"{self.id}.clock"

    def command(self) -> list[str]:
        self.set_offset(0)
        fake = ["env", f"LD_PRELOAD={FAKETIME}", f"FAKETIME_TIMESTAMP_FILE={self.offset_file}", "FAKETIME_NO_CACHE=1"]
        return [*fake, *super().command()]

    def set_offset(self, seconds: int) -> None:
        new = self.offset_file.with_suffix(".new")
        new.write_text(f"{seconds:+d}\n")
        new.rename(self.offset_file)


class TimeNamespaceNode(Node):
    """A node with its own monotonic clock, as if its host had a different uptime."""

    up_s = 0

    def command(self) -> list[str]:
        shift = ["unshare", "--time", "--monotonic", str(self.up_s), "--boottime", str(self.up_s), "--fork"]
        return [*shift, *super().command()]

    @property
    def supervisor(self) -> int:
        """The child of ``unshare``, which stays alive and waits for it."""
        unshare = super().supervisor
        return eventually(lambda: children(unshare), what="the process in the time namespace")[0]


def cluster_of(kind: type[Node], folder: Path) -> Cluster:
    return Cluster.of([kind(f"n{number}", folder) for number in (1, 2, 3)])


@pytest.fixture
def cluster_with_offsets(require_tool: Require, tmp_path: Path) -> Iterator[tuple[Cluster, dict[str, ClockOffset]]]:
    """Yield a cluster and the wall clock offset of each node."""
    library = build(require_tool("gcc", "gcc"), tmp_path)
    cluster = cluster_of(Node, tmp_path)
    offsets = {node.id: ClockOffset(tmp_path / f"{node.id}.offset", library) for node in cluster}
    for node in cluster:
        node.prefix = offsets[node.id].prefix
    try:
        yield cluster.start(), offsets
    finally:
        cluster.close()


def event_times(node: Node) -> list[datetime]:
    """Return the time of every instance event, in log order."""
    events = node.request("GET", "events?consistency=strong").json()["events"]
    return [datetime.fromisoformat(event["time"]) for event in events]


@also_measured
async def test_wall_clock_jumps_cause_no_early_or_late_eviction(
    cluster_with_offsets: tuple[Cluster, dict[str, ClockOffset]], print_result: PrintResult, measured: bool
) -> None:
    cluster, offsets = cluster_with_offsets
    leader = await asyncio.to_thread(cluster.leader)
    delays = []
    put_once = partial(leader.request, "PUT", "kv/once", b"1", headers={"Idempotency-Key": "once"})
    first = put_once().json()
    checker = GuaranteeChecker(cluster, 2.0 if measured else BUSY_TTL_S)
    async with checker.checking():
        for ahead in (DAY_S, -DAY_S):
            victim = ExpiringInstance(1.0)
            await victim.register(leader)
            offsets[leader.id].set(ahead)
            delays.append(await victim.wait_for_removal(leader))
        for offset in offsets.values():
            offset.set(DAY_S)
        await checker.wait_for_writes(20)
        await asyncio.sleep(checker.live_instances.ttl_s)
    leader.register("late", "late-0", "10.0.0.1")
    print_result(
        f"leader's wall clock a day ahead, then behind: evictions were {delays[0]:.2f} and {delays[1]:.2f} s late"
    )
    assert min(delays) > 0, "an instance was evicted before its TTL"
    if measured:
        assert max(delays) < LATE_S_MAX
    assert put_once().json() == first, "a jump moved log time beyond its bound, so the write was applied twice"
    assert abs(event_times(leader)[-1] - datetime.now(UTC) - timedelta(days=1)) < timedelta(minutes=2)
    assert f"{datetime.now(UTC) + timedelta(days=1):%Y-%m-%d}" in await asyncio.to_thread(leader.log), (
        "the clock did not jump"
    )


@pytest.mark.long
async def test_monotonic_clock_jump_is_treated_as_a_stall(
    require_tool: Require, tmp_path: Path, print_result: PrintResult
) -> None:
    require_tool("faketime", "faketime")
    if not Path(FAKETIME).exists():
        pytest.skip("libfaketime has another path on this architecture")
    cluster = cluster_of(ClockJumpNode, tmp_path)
    try:
        await asyncio.to_thread(cluster.start)
        leader = await asyncio.to_thread(cluster.leader)
        assert isinstance(leader, ClockJumpNode)
        victim = ExpiringInstance(2.0)
        async with GuaranteeChecker(cluster, 2.0).checking():
            await victim.register(leader)
            leader.set_offset(3600)
            late = await victim.wait_for_removal(next(node for node in cluster if node is not leader))
        print_result(f"leader's monotonic clock jumped an hour: the eviction was {late:.2f} s late")
        assert 0 < late < LATE_S_MAX
    finally:
        cluster.close()


@pytest.fixture
def skewed_cluster(require_root: Callable[[], None], require_tool: Require, tmp_path: Path) -> Iterator[Cluster]:
    require_root()
    unshare = require_tool("unshare", "util-linux")
    if subprocess.run([unshare, "--time", "--monotonic", "1", "--fork", "true"], check=False).returncode:
        pytest.skip("this kernel has no time namespaces")
    cluster = cluster_of(TimeNamespaceNode, tmp_path)
    for node, up_s in zip(cluster, (0, 10 * DAY_S, 1000 * DAY_S), strict=True):
        assert isinstance(node, TimeNamespaceNode)
        node.up_s = up_s
    try:
        yield cluster.start()
    finally:
        cluster.close()


@pytest.mark.long
async def test_failover_keeps_leases_correct_when_monotonic_clocks_differ(
    skewed_cluster: Cluster, print_result: PrintResult
) -> None:
    delays = []
    async with GuaranteeChecker(skewed_cluster, 3.0).checking():
        for _ in range(2):
            leader = await asyncio.to_thread(skewed_cluster.leader)
            survivor = next(node for node in skewed_cluster if node is not leader)
            victim = ExpiringInstance(1.0)
            await victim.register(survivor)
            await asyncio.to_thread(leader.signal_processes, signal.SIGSTOP)
            try:
                delays.append(await victim.wait_for_removal(survivor))
            finally:
                await asyncio.to_thread(leader.signal_processes, signal.SIGCONT)
            await asyncio.to_thread(leader.request, "GET", "namespaces?consistency=strong")
    print_result(
        f"failover between hosts with different uptimes: evictions were {delays[0]:.2f} and {delays[1]:.2f} s late"
    )
    assert min(delays) > 0
    assert max(delays) < LATE_S_MAX
