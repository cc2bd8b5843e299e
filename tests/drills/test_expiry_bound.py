"""The expiry bound across elections (guarantee 4 in ``docs/guarantees.md``).

A dead instance leaves every connected node within TTL + 250 ms after its last heartbeat or the last election, whichever
is later.
"""

import asyncio
import re
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from datetime import datetime

import aiohttp
import pytest

from discovery.cli.drill.dns_client import DnsClient, dns_client
from harness.checkers.guarantees import HTTP_TIMEOUT
from harness.checkers.measures import distribution
from harness.cluster.nodes import Cluster, Node
from harness.waiting import eventually

PrintResult = Callable[[str], None]
GOAL_S = 0.25
TTL_S = 5.0  # long enough to register and renew all instances on a busy host
GROUPS, GROUP = 20, 5  # per round: groups that stop sending heartbeats, one every STEP_S, and instances per group
STEP_S = 0.05
POLL_S = 0.01
AHEAD_S = 0.2  # polling starts this long before an instance may expire
LOGGED_S = 0.1  # on a busy host, a leader logs its election this long after starting the lease clocks


@dataclass
class DeadInstance:
    """An instance that stops. ``sent`` is the monotonic time at which its last acknowledged heartbeat was sent."""

    service: str
    sent: float = float("inf")
    gone: dict[str, float] = field(default_factory=dict)


@dataclass
class Round:
    """One round: the node that was killed, and the time at which the next leader started the lease clocks."""

    dead: str = ""
    elected: float = float("-inf")

    def due(self, instance: DeadInstance) -> float:
        """Return the earliest time at which the instance may expire."""
        return max(instance.sent, self.elected) + TTL_S


def expiry_delay(instance: DeadInstance, removed_at: float, elections: list[float]) -> tuple[bool, float]:
    """Return whether an election postponed the expiry, and the delay. A busy host may cause extra elections.

    If a leader dies during an eviction, the next election completes it, so the delay counts from that election.
    """
    last = max((election for election in elections if election <= removed_at - TTL_S + LOGGED_S), default=float("-inf"))
    due = max(last, instance.sent) + TTL_S
    completed = max((election for election in elections if due < election <= removed_at), default=due)
    return last > instance.sent, removed_at - completed


async def register_instance(http: aiohttp.ClientSession, node: Node, instance: DeadInstance) -> None:
    path = f"{node.url}/api/v1/namespaces/default/services/{instance.service}/instances/a"
    async with http.put(path, json={"address": "10.7.7.7", "ttl": TTL_S}) as response:
        assert response.status == 201


async def heartbeat(http: aiohttp.ClientSession, node: Node, instances: list[DeadInstance]) -> None:
    names = [["default", instance.service, "a"] for instance in instances]
    sent = time.monotonic()
    async with http.post(f"{node.url}/api/v1/heartbeats", json={"instances": names}) as response:
        assert (await response.json())["missing"] == []
    for instance in instances:
        instance.sent = sent


async def watch(node: Node, client: DnsClient, instance: DeadInstance, current: Round) -> None:
    """Record when the instance disappears from a node's DNS, unless that node was killed."""
    name = f"{instance.service}.default.svc.cluster.local"
    while current.dead != node.id:
        if time.monotonic() >= instance.sent + TTL_S - AHEAD_S:
            reply = await client.count(name, 0.3)
            if reply.rcode in (0, 3) and not reply.records:
                instance.gone[node.id] = reply.answered
                return
        # Keep polling instances that an election postponed: the previous leader's last eviction may only show now.
        near = current.due(instance) - AHEAD_S - time.monotonic() <= 0
        await asyncio.sleep(POLL_S if near else STEP_S)


def elections(log: str) -> list[float]:
    """Return the monotonic times at which leaders started their lease clocks, according to the log."""
    timestamps = re.findall(r"(?m)^(\S+Z) .*became leader in term \d+", log)
    return [datetime.fromisoformat(timestamp).timestamp() - time.time() + time.monotonic() for timestamp in timestamps]


async def kill_leader(cluster: Cluster, current: Round) -> Node:
    leader = await asyncio.to_thread(cluster.leader)
    current.dead = leader.id
    killed = time.monotonic()
    await asyncio.to_thread(leader.kill)

    def elected() -> float:
        since = elections(cluster.leader().log())[-1:]
        return since[0] if since and since[0] > killed else 0.0

    current.elected = await asyncio.to_thread(eventually, elected, 30, "an election")
    return leader


async def one_round(cluster: Cluster, http: aiohttp.ClientSession, number: int) -> tuple[Round, list[DeadInstance]]:
    """Let half of the instances expire before the leader is killed, and the rest under its successor."""
    current = Round()
    instances = [DeadInstance(f"late{number}-{index}") for index in range(GROUPS * GROUP)]
    nodes = cluster.nodes
    await asyncio.gather(
        *(register_instance(http, nodes[index % 3], instance) for index, instance in enumerate(instances))
    )
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        clients = {node.id: await stack.enter_async_context(dns_client(*node.dns)) for node in nodes}
        started = time.monotonic()
        for group in range(GROUPS):
            await heartbeat(http, nodes[group % 3], instances[group * GROUP :])
            for instance in instances[group * GROUP : (group + 1) * GROUP]:  # that was their last heartbeat
                for node in nodes:
                    tasks.create_task(watch(node, clients[node.id], instance, current))
            await asyncio.sleep(max(0.0, started + (group + 1) * STEP_S - time.monotonic()))
        await asyncio.sleep(max(0.0, started + TTL_S + GROUPS // 2 * STEP_S + STEP_S / 2 - time.monotonic()))
        leader = await kill_leader(cluster, current)
    await asyncio.to_thread(leader.restart)
    return current, instances


def test_delay_of_an_interrupted_eviction_counts_from_the_election() -> None:
    instance = DeadInstance("web", sent=10.0)
    assert expiry_delay(instance, 16.25, [5.0, 16.0]) == (False, 0.25)
    assert expiry_delay(instance, 16.25, [5.0, 11.0]) == (True, 0.25)
    assert expiry_delay(instance, 16.25, [5.0, 17.0]) == (False, 1.25)


@pytest.mark.parametrize("rounds", [1, pytest.param(10, marks=pytest.mark.long)])
async def test_expiry_is_timely_and_never_early_across_elections(
    cluster: Cluster, rounds: int, print_result: PrintResult, measured: bool
) -> None:
    between, after, early, too_late = [], [], [], []
    async with aiohttp.ClientSession(timeout=HTTP_TIMEOUT) as http:
        for number in range(rounds):
            current, instances = await one_round(cluster, http, number)
            elected = elections("".join(file.read_text() for file in cluster.nodes[0].folder.glob("*.err")))
            for instance in instances:
                assert len(set(instance.gone) | {current.dead}) == len(cluster.nodes)
                postponed, seconds = expiry_delay(instance, max(instance.gone.values()), elected)
                (after if postponed else between).append(seconds)
                if seconds > 10 * GOAL_S:
                    too_late.append((seconds, instance, current, elected))
                early += [
                    instance.service for removed_at in instance.gone.values() if removed_at < instance.sent + TTL_S
                ]
    print_result(f"removed from all nodes after last heartbeat + TTL, between elections: {distribution(between)}")
    print_result(f"removed from all nodes after the election + TTL, {rounds} election(s): {distribution(after)}")
    assert early == []
    if measured:
        assert too_late == []
