"""Which host reports the condition ``clock``."""

import asyncio
from collections.abc import Callable
from email.utils import formatdate
from types import SimpleNamespace
from typing import Any, cast

import pytest

from discovery.base.errors import NotApplied
from discovery.cluster.registry.clocks import EdgeClock, NodeClock

EPOCH = 1_800_000_000.25


class Hosts:
    """Nodes whose clocks are ahead by some seconds. A request takes ``delays_s``, on its way out and back."""

    def __init__(self, **ahead_s: float) -> None:
        self.now, self.ahead_s, self.delays_s = 0.0, ahead_s, (0.0, 0.0)
        self.handlers: dict[str, Callable[[str, bytes], bytes]] = {}
        self.nodes = {id: self._node(id) for id in ahead_s}
        self.edges: dict[str, EdgeClock] = {}

    def _node(self, id: str) -> NodeClock:
        members = [SimpleNamespace(id=member, alive=True) for member in self.ahead_s]
        raft = SimpleNamespace(
            status=lambda: SimpleNamespace(node=id, members=members),
            on_request=lambda kind, handler: self.handlers.update({id: handler}),
            request=self._request,
        )
        return NodeClock(cast(Any, raft), lambda: self.now, lambda: self.wall(id))

    async def _request(self, peer: str, kind: str, payload: bytes, timeout_s: float) -> bytes:
        if peer not in self.handlers:
            raise NotApplied("unknown request")
        self.now += self.delays_s[0]
        response = self.handlers[peer]("", payload)
        self.now += self.delays_s[1]
        return response

    def wall(self, id: str) -> float:
        return EPOCH + self.now + self.ahead_s[id]

    async def compare_nodes(self) -> None:
        for node in self.nodes.values():
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(node.run(), 0.05)

    def follow(self, name: str, node: str, ahead_s: float) -> None:
        """Let an edge send two heartbeats: the first measures its clock, and the second reports it."""
        self.ahead_s[name] = ahead_s
        edge = self.edges.setdefault(name, EdgeClock())
        for _ in range(2):
            self.now += self.delays_s[0]
            headers = {"Date": formatdate(self.wall(node), usegmt=True)} | self.nodes[node].exchange(name, edge.headers)
            self.now += self.delays_s[1]
            edge.compare(headers, sum(self.delays_s), self.wall(name))

    def wrong(self) -> dict[str, str]:
        hosts: dict[str, NodeClock | EdgeClock] = {**self.nodes, **self.edges}
        return {id: condition.what for id, host in hosts.items() for condition in host.conditions()}


async def test_node_is_blamed_instead_of_its_peers_and_edges() -> None:
    hosts = Hosts(n1=7200, n2=0, n3=1)
    await hosts.compare_nodes()
    hosts.follow("e1", "n1", 0)
    assert hosts.wrong() == {"n1": "has a clock that is 7199 s ahead of the other hosts"}


async def test_edges_cannot_outvote_three_nodes() -> None:
    hosts = Hosts(n1=0, n2=0, n3=0)
    await hosts.compare_nodes()
    for name in ("e1", "e2", "e3", "e4"):
        hosts.follow(name, "n1", -60)
    assert hosts.wrong().keys() == {"e1", "e2", "e3", "e4"}


async def test_only_a_majority_of_nodes_changes_the_time_for_dates() -> None:
    three, two = Hosts(n1=7200, n2=0, n3=0), Hosts(n1=7200, n2=0)
    await three.compare_nodes()
    await two.compare_nodes()
    two.follow("e1", "n2", 7200)
    assert three.nodes["n1"].now() == EPOCH
    assert two.nodes["n2"].now() == EPOCH


def test_edges_outvote_a_single_node() -> None:
    hosts = Hosts(n1=-600)
    for name in ("e1", "e2", "e1"):
        hosts.follow(name, "n1", 0)
    assert hosts.wrong().keys() == {"n1"}


def test_both_of_two_hosts_report_that_they_disagree() -> None:
    hosts = Hosts(n1=0)
    hosts.follow("e1", "n1", 600)
    assert hosts.wrong().keys() == {"n1", "e1"}


@pytest.mark.parametrize("delays_s", [(30.0, 0.0), (0.0, 30.0)])
async def test_slow_link_is_not_a_wrong_clock(delays_s: tuple[float, float]) -> None:
    hosts = Hosts(n1=0, n2=0)
    hosts.delays_s = delays_s
    await hosts.compare_nodes()
    hosts.follow("e1", "n1", 0)
    assert hosts.wrong() == {}


async def test_jump_of_a_node_is_not_blamed_on_its_edge_before_the_next_comparison() -> None:
    hosts = Hosts(n1=0, n2=0, n3=0)
    await hosts.compare_nodes()
    hosts.ahead_s["n1"] = 600
    hosts.follow("e1", "n1", 0)
    assert hosts.wrong().keys() == {"n1"}


async def test_peer_of_an_earlier_release_is_left_out() -> None:
    hosts = Hosts(n1=0, n2=600)
    del hosts.handlers["n2"], hosts.nodes["n2"]
    await hosts.compare_nodes()
    assert hosts.wrong() == {}
