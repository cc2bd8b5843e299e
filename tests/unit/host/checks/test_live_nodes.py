"""The leader broadcasts the list of live nodes, and each node trusts it for a limited time."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from discovery.host.checks.live_nodes import CONTACT_TIMEOUT_S, KIND, LIST_TTL_S, LiveNodes


def member(id, alive=True, contact_ms=10, role="follower"):
    return SimpleNamespace(id=id, role=role, alive=alive, last_contact_ms=contact_ms)


class Node:
    """A fake registry for :class:`LiveNodes` that delivers RPCs immediately."""

    def __init__(self, node_id, net):
        self.node_id, self.net, self.now = node_id, net, 100.0
        self.lead = SimpleNamespace(ready=False, term=1, leader="n1")
        self.members = [member("n1", contact_ms=None), member("n2"), member("n3")]
        self.changes = 0
        net[node_id] = self
        self.live_nodes = LiveNodes(self, lambda: True, self.changed, lambda: self.now)

    def changed(self):
        self.changes += 1

    def status(self):
        return SimpleNamespace(node=self.node_id, members=self.members)

    def consensus(self):
        return self

    def on_request(self, kind, handler):
        assert kind == KIND
        self.handler = handler

    def request(self, peer, kind, payload, timeout_s):
        response = asyncio.get_running_loop().create_future()
        response.set_result(self.net[peer].handler(self.node_id, payload))
        return response


@pytest.fixture
async def registries():
    net = {}
    cluster = [Node(f"n{number}", net) for number in (1, 2, 3)]
    cluster[0].lead.ready = True
    tasks = [asyncio.create_task(node.live_nodes.run()) for node in cluster]
    await asyncio.sleep(0)
    yield cluster
    for task in tasks:
        task.cancel()


async def test_all_nodes_adopt_leader_list_and_start_empty(registries):
    assert [node.live_nodes.nodes() for node in registries] == [{"n1", "n2", "n3"}] * 3
    assert [node.changes for node in registries] == [1, 1, 1]
    assert Node("n4", {}).live_nodes.nodes() == frozenset()


async def test_dead_or_silent_member_is_omitted(registries):
    registries[0].members = [
        member("n1"),
        member("n2"),
        member("n3"),
        member("n4", alive=False),
        member("n5", contact_ms=CONTACT_TIMEOUT_S * 1000 + 1),
    ]
    registries[0].live_nodes._broadcast()
    assert registries[0].live_nodes.nodes() == {"n1", "n2", "n3"}


async def test_leader_and_one_follower_take_over_the_checks_of_the_third(registries):
    leader = registries[0]
    leader.members = [member("n1", role="leader"), member("n2"), member("n3", alive=False)]

    leader.live_nodes._broadcast()

    assert leader.live_nodes.nodes() == {"n1", "n2"}


async def test_leader_without_a_majority_takes_over_no_checks(registries):
    leader = registries[0]
    leader.members = [member("n1"), member("n2", alive=False), member("n3", role="learner")]

    leader.live_nodes._broadcast()

    assert leader.live_nodes.nodes() == frozenset()


async def test_expired_list_is_empty(registries):
    registries[2].now += LIST_TTL_S + 0.1
    assert registries[2].live_nodes.nodes() == frozenset()


async def test_list_from_follower_or_malformed_list_is_ignored(registries):
    registries[1].handler("n3", msgspec.msgpack.encode(["n3"]))
    registries[1].handler("n1", b"\xc1")
    assert registries[1].live_nodes.nodes() == {"n1", "n2", "n3"}
