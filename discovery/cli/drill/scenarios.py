"""The drill scenarios. Each one injects a different fault; the measurements are the same for all."""

import asyncio
import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

from discovery.cli.drill.call_scenarios import container_death, host_loss, quorum_loss
from discovery.cli.drill.context import DrillContext, ScenarioFunction
from discovery.cli.drill.edge_partition import edge_partition
from discovery.cli.drill.storm import LargeService

SMALL_GROUP_SIZE: Final = 5
BEFORE_KILL_S: Final = 1.0


@dataclass(frozen=True)
class Scenario:
    """One drill scenario.

    Args:
        title: a heading for the report.
        description: what the scenario did and what it requires of the cluster, for the report.
        actions: the injector actions that it needs for every node.
        min_nodes: the minimum cluster size.
        floods: whether it overloads the nodes, which needs confirmation as ``actions`` do.
        cuts_edge: whether it partitions the edge on this host, which also needs confirmation.
        section: the section of the plan that has its commands. Without a plan, such a scenario runs in a sandbox.
        warning: what it does beyond the failure of one node. With a plan, such a scenario runs only if it is named.
    """

    name: str
    title: str
    description: str
    run: ScenarioFunction
    actions: frozenset[str] = frozenset()
    min_nodes: int = 3
    floods: bool = False
    cuts_edge: bool = False
    section: str = ""
    warning: str = ""


async def _leader_kill(context: DrillContext) -> None:
    """Kill the leader a second after some heartbeats stop. The next leader must still evict those instances."""
    for _ in range(context.scale.rounds):
        group = await context.register_group(SMALL_GROUP_SIZE, context.scale.expiring_ttl_s)
        leader = await context.leader()
        await context.stop_heartbeats(group)
        await asyncio.sleep(BEFORE_KILL_S)
        await context.inject("kill", leader, f"kill the leader {leader}")
        await context.wait_for_removal(group, "leader-kill", skip_node=leader)
        await asyncio.sleep(context.scale.settle_s)
        await context.recover(leader)
        await asyncio.sleep(context.scale.settle_s)


async def _leader_outage(action: str, verb: str, context: DrillContext) -> None:
    """Freeze or isolate the leader for longer than a TTL."""
    for _ in range(context.scale.rounds):
        leader = await context.leader()
        await context.inject(action, leader, f"{verb} the leader {leader}")
        await context.hold_fault(leader)
        await context.recover(leader)
        await asyncio.sleep(context.scale.settle_s)


async def _node_kill(context: DrillContext) -> None:
    for _ in range(context.scale.rounds):
        node = await context.follower()
        await context.inject("kill", node, f"kill the follower {node}")
        await asyncio.sleep(context.scale.settle_s)
        await context.recover(node)
        await asyncio.sleep(context.scale.settle_s)


async def _heartbeat_stop(context: DrillContext) -> None:
    for _ in range(context.scale.rounds):
        group = await context.register_group(SMALL_GROUP_SIZE, context.scale.expiring_ttl_s)
        await context.stop_heartbeats(group)
        await context.wait_for_removal(group, "heartbeat-stop")


async def _mass_expiry(context: DrillContext) -> None:
    group = await context.register_group(context.scale.mass, context.scale.expiring_ttl_s)
    await context.stop_heartbeats(group)
    await context.wait_for_removal(group, "mass-expiry")


async def _read_storm(context: DrillContext) -> None:
    """Flood the leader, then a follower. A few instances die during each storm and must still be evicted."""
    scale = context.scale
    target = context.target
    service = LargeService(target, f"drill-storm-{context.run_id}", scale.storm_instances)
    async with service.registered():
        nodes = {"leader": await context.leader()}
        if len(target.nodes) > 1:
            nodes["follower"] = await context.follower()
        first_term = await target.term()
        for role, node in nodes.items():
            async with service.storm(node, scale.readers) as reads:
                end = time.monotonic() + scale.storm_s
                context.mark(f"{scale.readers:,} clients list {scale.storm_instances:,} instances at the {role} {node}")
                group = await context.register_group(SMALL_GROUP_SIZE, scale.ttl_s)
                await context.stop_heartbeats(group)
                await context.wait_for_removal(group, "read-storm")
                await asyncio.sleep(end - time.monotonic())
            context.log.reads |= reads
            context.mark(
                f"{node} answered {sum(counts.answered for counts in reads.values()):,} reads", is_action=False
            )
            context.log.elections = max(context.log.elections, await target.term() - first_term)


async def _rolling_restart(context: DrillContext) -> None:
    """Restart each node, the leader last, so that leadership changes only once."""
    leader = await context.leader()
    for node in sorted(context.target.nodes, key=lambda node: (node == leader, node)):
        await context.inject("stop", node, f"stop {node}")
        await context.recover(node)
        await asyncio.sleep(context.scale.settle_s)


_EXPECTATION: Final = (
    "The other nodes must keep answering DNS queries correctly, resume writes quickly and evict no healthy instance."
)
SCENARIOS: Final[Mapping[str, Scenario]] = {
    scenario.name: scenario
    for scenario in (
        Scenario(
            "leader-kill",
            "Leader crash",
            "The leader was killed one second after five instances stopped sending heartbeats, and was restarted "
            f"later. {_EXPECTATION} The five instances must still expire.",
            _leader_kill,
            frozenset({"kill", "start"}),
        ),
        Scenario(
            "leader-pause",
            "Leader freeze",
            "The leader was frozen with its connections open, like a swapping host or a paused virtual machine, and "
            f"was then resumed. {_EXPECTATION} The old leader must not act on stale state.",
            partial(_leader_outage, "pause", "freeze"),
            frozenset({"pause", "resume"}),
        ),
        Scenario(
            "partition",
            "Leader partition",
            "The leader was isolated from the other nodes, and the network was then restored. The isolated node must "
            f"not acknowledge writes, because they would be lost. {_EXPECTATION}",
            partial(_leader_outage, "partition", "isolate"),
            frozenset({"partition", "heal"}),
        ),
        Scenario(
            "node-kill",
            "Follower crash",
            f"A follower was killed and was restarted later. {_EXPECTATION}",
            _node_kill,
            frozenset({"kill", "start"}),
        ),
        Scenario(
            "heartbeat-stop",
            "Instance expiry",
            "Five instances stopped sending heartbeats. Every node must remove them from DNS soon after their TTL "
            "expires, and never before.",
            _heartbeat_stop,
            min_nodes=1,
        ),
        Scenario(
            "mass-expiry",
            "Mass expiry",
            "Many instances stopped sending heartbeats at the same moment, as when a rack fails. Every node must "
            "remove all of them from DNS on time, without affecting healthy instances.",
            _mass_expiry,
            min_nodes=1,
        ),
        Scenario(
            "read-storm",
            "Read storm",
            "Many clients listed a large service continuously, through the native API and the Consul API. The "
            "cluster must keep its leader and its healthy instances, and must still evict expired ones on time.",
            _read_storm,
            min_nodes=1,
            floods=True,
        ),
        Scenario(
            "rolling-restart",
            "Rolling restart",
            "Each node was stopped gracefully and restarted in turn, the leader last, as in an upgrade. Clients "
            "should see no interruption.",
            _rolling_restart,
            frozenset({"stop", "start"}),
        ),
        Scenario(
            "edge-partition",
            "Edge partition",
            "An edge was cut off from the nodes until it had failed as an agent, while a client on its host held a "
            "lock and three of five instances died. The holder must stop before the lock moves. The live instances "
            "must resolve at the edge throughout and return to all nodes by themselves, and the dead ones must not.",
            edge_partition,
            min_nodes=1,
            cuts_edge=True,
        ),
        Scenario(
            "quorum-loss",
            "Lost quorum",
            "Followers were stopped until the cluster had no quorum, for longer than a TTL. Every call by name must "
            "still arrive, no write may be acknowledged meanwhile, and no instance may expire afterward.",
            quorum_loss,
            frozenset({"stop", "start"}),
            warning="The cluster will lose its quorum: all writes will fail, and lock holders will stop.",
        ),
        Scenario(
            "host-loss",
            "Host loss",
            "The host of one of three providers fell silent, as after a power failure. Calls by name must soon go "
            "only to the other two, and its instance must return to DNS with the host.",
            host_loss,
            min_nodes=1,
            section="host",
            warning="The host in the [host] section will be taken down, with everything that runs on it.",
        ),
        Scenario(
            "container-death",
            "Container death",
            "The container of one of three providers was killed. Calls by name must go only to the other two at once.",
            container_death,
            min_nodes=1,
            section="container",
            warning="A container will be started and killed with the commands in the [container] section.",
        ),
    )
}
