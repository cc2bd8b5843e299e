"""A follower without a link to the leader renews its leases through a peer."""

import asyncio

from discovery.base.errors import NotApplied
from harness.commands import leased
from harness.waiting import until


def cut(first, second) -> None:
    """Drop all messages between two nodes, and keep their connection open."""
    for node, peer in ((first, second), (second, first)):
        transport = node.raft._peers.transport
        transport.send = lambda to, frames, send=transport.send, peer=peer: to == peer.name or send(to, frames)


async def cut_off_follower(start_members, leader, followers):
    nodes = await start_members(3)
    follower = followers(nodes)[0]
    await follower.registry.write(leased("a", 60_000, new_lease=7))
    cut(leader(nodes), follower)
    await until(lambda: follower.registry.lead.leader is None)
    return follower


async def test_heartbeats_go_through_the_third_node(start_members, leader, followers) -> None:
    follower = await cut_off_follower(start_members, leader, followers)
    result = None
    async with asyncio.timeout(20):
        while result is None:
            try:
                result = await follower.registry.heartbeat([("default", "web", id, 0) for id in "ab"])
            except NotApplied:  # it has not heard from the third node yet
                await asyncio.sleep(0.05)
    assert (result.ttls, result.missing) == ([60_000, None], [("default", "web", "b")])
    assert follower.registry.lead.leader is None
