"""Adding, removing and replacing members of a real cluster under load loses no write and causes no long gap."""

import asyncio
import json
import shutil
import signal
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from discovery.cli.drill.workload import Writers, running, session
from harness.checkers.guarantees import missing_writes
from harness.checkers.measures import acknowledged_since, longest_write_gap
from harness.cluster import recovery
from harness.cluster.measuring import also_measured
from harness.cluster.nodes import Cluster, Node
from harness.waiting import eventually, until

GAP_S_MAX = 10.0  # several times the usual gap
PLANNED_GAP_S_MAX = 5.0  # many times the goal for a planned leadership transfer
PrintResult = Callable[[str], None]


def discovery(node: Node, *arguments: str) -> str:
    return recovery.discovery(*arguments, server=node.url)


def roles(node: Node) -> dict[str, str]:
    return {member["id"]: member["role"] for member in node.request("GET", "cluster").json()["members"]}


def ready(node: Node) -> dict[str, Any]:
    response = node.request("GET", "/readyz")
    return {"status": response.status, **json.loads(response.body)}


def new_node(cluster: Cluster, id: str) -> Node:
    """Add an unstarted node that has the others as peers."""
    node = Node(id, cluster.nodes[0].folder)
    node.peers = {**{other.id: other.raft for other in cluster.nodes}, id: node.raft}
    cluster.nodes.append(node)
    return node


async def under_load(cluster: Cluster, survivors: list[str], act: Callable[[], Awaitable[None]]) -> float:
    """Run ``act`` while clients write to all nodes, check that no write is lost, and return the longest write gap."""
    async with session() as http:
        writers = Writers([node.url for node in cluster.running])
        async with running(writers.run(http)):
            await until(lambda: len(writers.acknowledged()) > 25, what="writes before the change")
            start = time.monotonic()
            await act()
            changed = time.monotonic()
            await until(lambda: acknowledged_since(writers, changed) > 25, what="writes after the change")
            end = time.monotonic()
        for id in survivors:
            node = cluster[id]
            assert node.request("GET", "kv/none?consistency=strong").status == 404
            assert not await missing_writes(http, node, writers), f"writes are lost at {id}"
        return longest_write_gap(writers, start, end)


@pytest.mark.long
async def test_fourth_node_is_added_under_load(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    fourth = new_node(cluster, "n4").start()
    eventually(lambda: "must add this node first" in fourth.log() or "to bootstrap the cluster" in fourth.log(), 30)

    async def act() -> None:
        add = ("members", "add", "n4", "--raft", fourth.raft, "--http", fourth.url)
        output = await asyncio.to_thread(discovery, cluster["n2"], *add)
        assert "n4 is now a voting member" in output

    gap = await under_load(cluster, ["n1", "n4"], act)
    with capsys.disabled():
        print(f"\n  add a fourth: write gap {gap:.3f} s")
    assert gap < GAP_S_MAX
    fourth.wait_ready()
    assert fourth.register("web", "a", "10.0.0.1", ttl=None).status == 201
    eventually(
        lambda: all(node.query("web.default").addresses == ["10.0.0.1"] for node in cluster),
        what="the instance in every node's DNS",
    )
    cluster.leader().kill()
    eventually(lambda: fourth.request("PUT", "kv/after", b"1").status == 200, what="a write with three of four")


@also_measured
async def test_dead_node_is_removed_and_wiped_node_is_replaced(
    cluster: Cluster, capsys: pytest.CaptureFixture[str], measured: bool
) -> None:
    leader = cluster.leader()
    dead, other = cluster.followers()
    dead.kill()

    async def remove() -> None:
        assert f"removed {dead.id} from the cluster" in await asyncio.to_thread(
            discovery, other, "members", "remove", dead.id
        )

    gap = await under_load(cluster, [leader.id, other.id], remove)
    assert dead.id not in roles(other)
    dead.start()  # it returns with its old data
    eventually(lambda: "removed" in str(ready(dead)), 30, "the node to report its removal")
    assert ready(dead)["status"] == 503
    assert "was removed from the cluster" in dead.log()
    dead.terminate()

    shutil.rmtree(dead.data)
    dead.start()

    async def replace() -> None:
        add = ("members", "add", dead.id, "--raft", dead.raft, "--http", dead.url)
        assert "is now a voting member" in await asyncio.to_thread(discovery, leader, *add)

    gap_replacing = await under_load(cluster, [leader.id, dead.id], replace)
    with capsys.disabled():
        print(f"\n  remove a dead node: write gap {gap:.3f} s; replace a wiped node: {gap_replacing:.3f} s")
    if measured:
        assert max(gap, gap_replacing) < GAP_S_MAX
    dead.wait_ready()
    assert set(roles(other)) == {"n1", "n2", "n3"}


@also_measured
async def test_leadership_transfer_shutdown_and_leader_removal_under_load(
    cluster: Cluster, capsys: pytest.CaptureFixture[str], measured: bool
) -> None:
    gaps = []
    for _ in range(3 if measured else 1):
        target = cluster.followers()[0]

        async def transfer(target: Node = target) -> None:
            output = await asyncio.to_thread(discovery, cluster.nodes[0], "leader", "--to", target.id)
            assert output == f"{target.id}\n"

        gaps.append(await under_load(cluster, [], transfer))
    first = cluster.leader()

    async def stop() -> None:
        assert first.process is not None
        first.process.send_signal(signal.SIGTERM)
        await asyncio.to_thread(first.process.wait, 30)

    term_gap = await under_load(cluster, [], stop)
    first.process = None
    first.restart()
    leader = cluster.leader()
    survivor = next(node for node in cluster if node is not leader)

    async def remove() -> None:
        await asyncio.to_thread(discovery, leader, "members", "remove", leader.id)

    removal_gap = await under_load(cluster, [survivor.id], remove)
    eventually(lambda: "removed" in str(ready(leader)), 30, "the node to report its removal")
    with capsys.disabled():
        transfer_gaps = ", ".join(f"{gap:.3f}" for gap in gaps)
        print(f"\n  write gaps: transfer {transfer_gaps} s; SIGTERM {term_gap:.3f} s; removal {removal_gap:.3f} s")
    if measured:
        assert max(*gaps, term_gap, removal_gap) < PLANNED_GAP_S_MAX
