"""Who lives: told by the leader, believed for a moment."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from discovery.checks.live_nodes import CONTACT_TIMEOUT_S, KIND, LIST_TTL_S, LiveNodes


def member(id, alive=True, contact_ms=10):
    return SimpleNamespace(id=id, alive=alive, last_contact_ms=contact_ms)


class Node:
    """A registry as :class:`LiveNodes` sees it: its Raft carries messages to the other nodes at once."""

    def __init__(self, node_id, net):
        self.node_id, self.net, self.now = node_id, net, 100.0
        self.lead = SimpleNamespace(ready=False, leader="n1")
        self.members = [member("n1", contact_ms=None), member("n2"), member("n3")]
        self.changes = 0
        net[node_id] = self
        self.living = LiveNodes(self, lambda: True, self.changed, lambda: self.now)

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
        answer = asyncio.get_running_loop().create_future()
        answer.set_result(self.net[peer].handler(self.node_id, payload))
        return answer


@pytest.fixture
async def nodes():
    net = {}
    found = [Node(f"n{number}", net) for number in (1, 2, 3)]
    found[0].lead.ready = True
    tasks = [asyncio.create_task(node.living.run()) for node in found]
    await asyncio.sleep(0)
    yield found
    for task in tasks:
        task.cancel()


async def test_all_believe_what_the_leader_tells_and_nothing_before(nodes):
    assert [node.living.nodes() for node in nodes] == [{"n1", "n2", "n3"}] * 3
    assert [node.changes for node in nodes] == [1, 1, 1]
    assert Node("n4", {}).living.nodes() == frozenset()


async def test_who_is_gone_or_silent_does_not_live(nodes):
    nodes[0].members = [member("n1"), member("n2", alive=False), member("n3", contact_ms=CONTACT_TIMEOUT_S * 1000 + 1)]
    nodes[0].living._tell()
    assert nodes[0].living.nodes() == {"n1"}


async def test_who_hears_nothing_believes_in_nobody_for_itself_too(nodes):
    nodes[2].now += LIST_TTL_S + 0.1
    assert nodes[2].living.nodes() == frozenset()


async def test_only_the_leader_is_believed_and_only_what_can_be_read(nodes):
    nodes[1].handler("n3", msgspec.msgpack.encode(["n3"]))
    nodes[1].handler("n1", b"\xc1")
    assert nodes[1].living.nodes() == {"n1", "n2", "n3"}
