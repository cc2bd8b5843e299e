"""The scenarios: what each does to the cluster. What is measured meanwhile is the same for all."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from discovery.drill.context import DrillContext, ScenarioFunction
from discovery.drill.storm import LargeService

SMALL_GROUP_SIZE: Final = 5
BEFORE_KILL_S: Final = 1.0


@dataclass(frozen=True)
class Scenario:
    """One rehearsal.

    Args:
        title: what happens, for a manager.
        story: what is done and what must hold, for a manager.
        acts: what must be possible to do to every node.
        nodes: how many the cluster needs at least.
        floods: whether it overloads the nodes, which needs confirmation as ``acts`` do.
    """

    name: str
    title: str
    description: str
    run: ScenarioFunction
    actions: frozenset[str] = frozenset()
    min_nodes: int = 3
    floods: bool = False


async def _leader_kill(stage: DrillContext) -> None:
    """The hardest moment: what stopped heartbeating a second ago must still be noticed by the next leader."""
    for _ in range(stage.scale.rounds):
        fleet = await stage.register_group(SMALL_GROUP_SIZE, stage.scale.expiring_ttl_s)
        leader = await stage.leader()
        await stage.stop_heartbeats(fleet)
        await asyncio.sleep(BEFORE_KILL_S)
        await stage.inject("kill", leader, f"kill the leader {leader}")
        await stage.wait_for_removal(fleet, "leader-kill", without=leader)
        await asyncio.sleep(stage.scale.settle_s)
        await stage.recover(leader)
        await asyncio.sleep(stage.scale.settle_s)


async def _leader_pause(stage: DrillContext) -> None:
    for _ in range(stage.scale.rounds):
        leader = await stage.leader()
        await stage.inject("pause", leader, f"freeze the leader {leader}")
        await stage.hold_fault(leader)
        await stage.recover(leader)
        await asyncio.sleep(stage.scale.settle_s)


async def _partition(stage: DrillContext) -> None:
    for _ in range(stage.scale.rounds):
        leader = await stage.leader()
        await stage.inject("partition", leader, f"cut the leader {leader} off")
        await stage.hold_fault(leader)
        await stage.recover(leader)
        await asyncio.sleep(stage.scale.settle_s)


async def _node_kill(stage: DrillContext) -> None:
    for _ in range(stage.scale.rounds):
        node = await stage.follower()
        await stage.inject("kill", node, f"kill the follower {node}")
        await asyncio.sleep(stage.scale.settle_s)
        await stage.recover(node)
        await asyncio.sleep(stage.scale.settle_s)


async def _heartbeat_stop(stage: DrillContext) -> None:
    for _ in range(stage.scale.rounds):
        fleet = await stage.register_group(SMALL_GROUP_SIZE, stage.scale.expiring_ttl_s)
        await stage.stop_heartbeats(fleet)
        await stage.wait_for_removal(fleet, "heartbeat-stop")


async def _mass_expiry(stage: DrillContext) -> None:
    fleet = await stage.register_group(stage.scale.mass, stage.scale.expiring_ttl_s)
    await stage.stop_heartbeats(fleet)
    await stage.wait_for_removal(fleet, "mass-expiry")


async def _read_storm(stage: DrillContext) -> None:
    """Flood the leader, then a follower. A few instances die during each storm and must still be evicted."""
    scale, target = stage.scale, stage.target
    service = LargeService(target, f"drill-storm-{stage.run_id}", scale.storm_instances)
    async with service.registered():
        nodes = {"leader": await stage.leader()}
        if len(target.nodes) > 1:
            nodes["follower"] = await stage.follower()
        first_term = await target.term()
        for role, node in nodes.items():
            async with service.storm(node, scale.readers) as reads:
                end = time.monotonic() + scale.storm_s
                stage.mark(f"{scale.readers:,} clients list {scale.storm_instances:,} instances at the {role} {node}")
                fleet = await stage.register_group(SMALL_GROUP_SIZE, scale.ttl_s)
                await stage.stop_heartbeats(fleet)
                await stage.wait_for_removal(fleet, "read-storm")
                await asyncio.sleep(end - time.monotonic())
            stage.log.reads |= reads
            stage.mark(f"{node} answered {sum(counts.answered for counts in reads.values()):,} reads", act=False)
            stage.log.elections = max(stage.log.elections, await target.term() - first_term)


async def _rolling_restart(stage: DrillContext) -> None:
    """The leader last, so that leadership changes once."""
    leader = await stage.leader()
    for node in sorted(stage.target.nodes, key=lambda node: (node == leader, node)):
        await stage.inject("stop", node, f"stop {node}")
        await stage.recover(node)
        await asyncio.sleep(stage.scale.settle_s)


_EXPECTATION: Final = (
    "The other nodes must go on: answer every question rightly, accept writes again soon, evict nobody."
)
SCENARIOS: Final[Mapping[str, Scenario]] = {
    scenario.name: scenario
    for scenario in (
        Scenario(
            "leader-kill",
            "The leading node dies",
            "The node that coordinates all writes was killed without warning, one second after five services had "
            f"stopped sending heartbeats; later it was started again. {_EXPECTATION} The dead services must be noticed.",
            _leader_kill,
            frozenset({"kill", "start"}),
        ),
        Scenario(
            "leader-pause",
            "The leading node freezes",
            "The leading node stopped running for a while without closing a connection, as a host that swaps or a "
            f"frozen virtual machine does; then it woke up. {_EXPECTATION} It must not act on what it remembers.",
            _leader_pause,
            frozenset({"pause", "resume"}),
        ),
        Scenario(
            "partition",
            "The leading node is cut off",
            "The network between the leading node and the others was cut; then it was mended. What the cut-off node "
            f"promises alone would be lost, so it must promise nothing. {_EXPECTATION}",
            _partition,
            frozenset({"partition", "heal"}),
        ),
        Scenario(
            "node-kill",
            "Another node dies",
            f"A node that does not lead was killed without warning and started again later. {_EXPECTATION}",
            _node_kill,
            frozenset({"kill", "start"}),
        ),
        Scenario(
            "heartbeat-stop",
            "A few services die",
            "Five services stopped sending heartbeats. They must leave every node's answers when their time is over: "
            "soon after, and never before.",
            _heartbeat_stop,
            min_nodes=1,
        ),
        Scenario(
            "mass-expiry",
            "A rack of services dies",
            "Many services stopped sending heartbeats at the same moment. They must all leave every node's answers "
            "together, and those that live must not suffer.",
            _mass_expiry,
            min_nodes=1,
        ),
        Scenario(
            "read-storm",
            "Many clients read at once",
            "Many clients listed a large service without pause, through the native API and the Consul API. The "
            "cluster must keep its leader and its healthy services, and must still evict dead ones on time.",
            _read_storm,
            min_nodes=1,
            floods=True,
        ),
        Scenario(
            "rolling-restart",
            "Every node is restarted",
            "Each node was stopped in an orderly way and started again, one after the other, the leading one last, as "
            "for an upgrade. Nobody should notice.",
            _rolling_restart,
            frozenset({"stop", "start"}),
        ),
    )
}
