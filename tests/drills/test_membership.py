"""Members added, removed and replaced in a loaded cluster of real processes: no write lost, no long gap."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from discovery.drill.workload import Writers, running, session
from harness.cluster.nodes import Cluster, Node, eventually

GAP_S_MAX = 10.0  # several times what is seen: CI asserts safety, the figures are printed
PLANNED_GAP_S_MAX = 5.0  # many times what is promised of a planned end of a leadership
Say = Callable[[str], None]


def discovery(node: Node, *arguments: str, code: int = 0) -> str:
    """Run ``discovery …`` against a node; what it printed."""
    line = [sys.executable, "-P", "-m", "discovery", *arguments]
    env = {"DISCOVERY_SERVER": node.url, "PATH": "/usr/bin:/bin"}
    done = subprocess.run(line, env=env, capture_output=True, text=True, timeout=90, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def roles(node: Node) -> dict[str, str]:
    return {member["id"]: member["role"] for member in node.request("GET", "cluster").json()["members"]}


def ready(node: Node) -> dict[str, Any]:
    answer = node.request("GET", "/readyz")
    return {"status": answer.status, **json.loads(answer.body)}


def another(cluster: Cluster, id: str) -> Node:
    """A node that knows where the others are."""
    node = Node(id, cluster.nodes[0].folder)
    node.peers = {**{other.id: other.raft for other in cluster.nodes}, id: node.raft}
    cluster.nodes.append(node)
    return node


async def under_load(cluster: Cluster, survivors: list[str], act: Callable[[], Awaitable[None]]) -> float:
    """Do something while clients write through all nodes; the longest write gap. All that was acknowledged is there."""
    async with session() as http:
        writers = Writers([node.url for node in cluster.running])
        async with running(writers.run(http)):
            await asyncio.sleep(0.5)
            begin = time.monotonic()
            await act()
            await asyncio.sleep(0.5)
            end = time.monotonic()
        acknowledged = writers.acknowledged()
        assert len(acknowledged) > 50
        for id in survivors:
            node = cluster[id]
            assert node.request("GET", "kv/none?consistency=strong").status == 404
            for key, value in acknowledged.items():
                async with http.get(f"{node.url}/api/v1/kv/{key}") as response:
                    assert (response.status, await response.read()) == (200, value), f"{key} is lost at {id}"
        return writers.longest_gap(begin, end)


async def test_a_fourth_node_is_added_to_a_loaded_cluster(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    fourth = another(cluster, "n4").start()
    eventually(lambda: "must add this node first" in fourth.log() or "to found the cluster" in fourth.log(), 30)

    async def act() -> None:
        add = ("members", "add", "n4", "--raft", fourth.raft, "--http", fourth.url)
        said = await asyncio.to_thread(discovery, cluster["n2"], *add)
        assert "n4 is a member and votes" in said

    gap = await under_load(cluster, ["n1", "n4"], act)
    with capsys.disabled():
        print(f"\n  add a fourth: write gap {gap:.3f} s")
    assert gap < GAP_S_MAX
    fourth.wait_ready()
    assert fourth.register("web", "a", "10.0.0.1", ttl=None).status == 201
    eventually(lambda: all(node.query("web.default").addresses == ["10.0.0.1"] for node in cluster), what="DNS of all")
    cluster.leader().kill()
    eventually(lambda: fourth.request("PUT", "kv/after", b"1").status == 200, what="a write with three of four")


async def test_a_dead_node_is_removed_and_a_wiped_one_replaced(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    leader = cluster.leader()
    dead, other = cluster.followers()
    dead.kill()

    async def remove() -> None:
        assert "no member any more" in await asyncio.to_thread(discovery, other, "members", "remove", dead.id)

    gap = await under_load(cluster, [leader.id, other.id], remove)
    assert dead.id not in roles(other)
    dead.start()  # it comes back with all it had
    eventually(lambda: "removed" in str(ready(dead)), 30, "its word that it was removed")
    assert ready(dead)["status"] == 503
    assert "was removed from the cluster" in dead.log()
    dead.terminate()

    shutil.rmtree(dead.data)
    dead.start()

    async def replace() -> None:
        add = ("members", "add", dead.id, "--raft", dead.raft, "--http", dead.url)
        assert "votes" in await asyncio.to_thread(discovery, leader, *add)

    gap_replacing = await under_load(cluster, [leader.id, dead.id], replace)
    with capsys.disabled():
        print(f"\n  remove a dead one: write gap {gap:.3f} s; replace a wiped one: {gap_replacing:.3f} s")
    assert max(gap, gap_replacing) < GAP_S_MAX
    dead.wait_ready()
    assert set(roles(other)) == {"n1", "n2", "n3"}


async def test_a_leader_is_removed_and_leadership_handed_over(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    gaps = []
    for _ in range(3):
        target = cluster.followers()[0]

        async def hand_over(target: Node = target) -> None:
            said = await asyncio.to_thread(discovery, cluster.nodes[0], "leader", "--to", target.id)
            assert said == f"{target.id}\n"

        gaps.append(await under_load(cluster, [], hand_over))
    first = cluster.leader()

    async def stop() -> None:
        assert first.process is not None
        first.process.send_signal(signal.SIGTERM)
        await asyncio.to_thread(first.process.wait, 30)

    term_gap = await under_load(cluster, [], stop)
    first.process = None
    first.restart()
    leader = cluster.leader()
    stays = next(node for node in cluster if node is not leader)

    async def remove() -> None:
        await asyncio.to_thread(discovery, leader, "members", "remove", leader.id)

    removal_gap = await under_load(cluster, [stays.id], remove)
    eventually(lambda: "removed" in str(ready(leader)), 30, "its word that it was removed")
    with capsys.disabled():
        shown = ", ".join(f"{gap:.3f}" for gap in gaps)
        print(f"\n  write gaps: hand-over {shown} s; SIGTERM {term_gap:.3f} s; the leader removed {removal_gap:.3f} s")
    assert max(*gaps, term_gap, removal_gap) < PLANNED_GAP_S_MAX
