"""The removal of a node, on real Raft members."""

import pytest

from discovery.base import limits
from discovery.base.access import host_tokens
from discovery.base.command import PutToken
from discovery.base.credentials import tokens
from discovery.base.model import OWN_SERVICE, Instance
from discovery.base.reserved_keys.agents import AgentInfo
from discovery.cluster.catalog import agent_membership
from discovery.cluster.feed import frames
from discovery.cluster.registry import host_removal
from discovery.daemon.node.member_reaper import MemberReaper
from harness.commands import registration
from harness.waiting import until


async def add_host(registry, id):
    await registry.write(PutToken(tokens.generate(host_tokens.of_node(id), host_tokens.NODE_RULES)[1]))
    await registry.write(registration(Instance(*OWN_SERVICE, id, ("10.0.0.1",)), ttl_ms=None))
    await agent_membership.register(registry, AgentInfo(id, "10.0.0.1"), id)


def traces(store):
    """Return the hosts that have a token, a registration and an agent."""
    return (
        sorted(token.name.removeprefix("operator-") for token in store.tokens()),
        sorted(store.instances(*OWN_SERVICE)),
        [agent.name for agent in agent_membership.all_agents(store)],
    )


async def test_leader_that_removes_itself_loses_its_token_and_stops_serving(start_members, leader, followers, worker):
    nodes = await start_members(3)
    removed, others = leader(nodes), followers(nodes)
    for node in nodes:
        await add_host(node.registry, node.name)
    await removed.raft.admin.remove(removed.name)
    await (registry := others[0].registry).barrier()
    assert traces(registry.store) == ([node.name for node in others],) * 3
    assert registry.store.events(None, *OWN_SERVICE)[-1].kind == "deregistered"

    await until(lambda: removed.registry.removal)
    assert removed.registry.waiting.closed
    late = await worker(removed)
    await until(late.has_copy)
    assert isinstance(late.frames[0], frames.State)
    assert late.frames[0].removed
    assert not any(node.registry.removal for node in others)


async def test_next_leader_finishes_a_removal(member):
    registry = member.registry
    for id in ("n1", "gone"):
        await add_host(registry, id)
    await registry.write(PutToken(tokens.generate("operator-alice", ("operate",))[1]))
    assert await MemberReaper(registry).step()
    assert traces(registry.store) == (["alice", "n1"], ["n1"], ["n1"])
    assert host_removal.is_revoked(registry.store, "operator-gone")


async def test_tombstones_are_limited(member, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(limits, "REMOVED_HOSTS_MAX", 2)
    registry = member.registry
    for name in map(host_tokens.of_edge, "abc"):
        await registry.write(PutToken(tokens.generate(name, host_tokens.EDGE_RULES)[1]))
        await host_removal.revoke(registry, name, "test")
    assert [key[-1] for key, _ in registry.store.keys(host_tokens.TOMBSTONES)] == ["b", "c"]
    assert registry.store.tokens() == []
