"""The counts of calls that one node has: those of its own host, and a copy of those of the edges that use it.

Like the edges' conditions, they are exchanged between the nodes only when a client asks.
"""

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.errors import RegistryError
from discovery.base.reserved_keys.agents import HEARTBEAT_S
from discovery.base.traffic.calls import HostCalls, Update
from discovery.cluster.lease.leadership import Consensus

# The RPC kind is sent between nodes of different versions and must not change.
KIND: Final = "agent-calls"
SILENT_S: Final = 3 * HEARTBEAT_S
EXCHANGE_TIMEOUT_S: Final = 0.5
_RESPONSE_BYTES_MAX: Final = limits.PEER_FRAME_BYTES_MAX // 2

Wanted = tuple[str, str]
"""The called namespace and service. An empty one stands for any."""


class CallBoard:
    """The counts on one node.

    Args:
        has_reported: returns whether an edge has sent this node a heartbeat within some seconds.

    Attributes:
        own: returns those of this node's host.
    """

    def __init__(self, raft: Consensus, has_reported: Callable[[str, float], bool]) -> None:
        self.own: Callable[[], HostCalls] = HostCalls
        self._raft = raft
        self._has_reported = has_reported
        self._edges: dict[str, HostCalls] = {}
        raft.on_request(KIND, lambda peer, payload: self._encoded(msgspec.msgpack.decode(payload, type=Wanted)))

    def of_edge(self, name: str) -> HostCalls:
        """Return this node's copy of an edge's counts."""
        return self._edges.get(name, HostCalls())

    def update(self, name: str, update: Update) -> None:
        """Take an edge's new counts."""
        if name not in self._edges:
            self._drop_silent_edges()
        self._edges[name] = self.of_edge(name).updated(update)

    def _drop_silent_edges(self) -> None:
        self._edges = {name: calls for name, calls in self._edges.items() if self._has_reported(name, SILENT_S)}

    def local(self, wanted: Wanted = ("", "")) -> dict[str, HostCalls]:
        """Return the counts of the hosts that currently report to this node."""
        self._drop_silent_edges()
        every = {**self._edges, self._raft.status().node: self.own()}
        return {name: _only(calls, wanted) for name, calls in every.items() if calls.run}

    def _encoded(self, wanted: Wanted) -> bytes:
        by_host = {}
        room = _RESPONSE_BYTES_MAX
        for name, calls in self.local(wanted).items():
            data = msgspec.msgpack.encode(calls.update_for(""))
            room -= len(data)
            if room < 0:
                data = msgspec.msgpack.encode(Update(calls.run, 0, 0, is_truncated=True))
            by_host[name] = msgspec.Raw(data)
        return msgspec.msgpack.encode(by_host)

    async def gather(self, wanted: Wanted) -> dict[str, Update]:
        """Return all tallies of each host that some reachable node has."""
        status = self._raft.status()
        peers = [member.id for member in status.members if member.id != status.node and member.alive]
        responses = await asyncio.gather(*(self._request(peer, wanted) for peer in peers))
        own = {name: calls.update_for("") for name, calls in self.local(wanted).items()}
        by_host: dict[str, Update] = {}
        for response in (own, *responses):
            for name, update in response.items():  # an edge that has moved is on two nodes for a moment
                by_host[name] = max(by_host.get(name, update), update, key=lambda each: each.sequence)
        return by_host

    async def _request(self, node: str, wanted: Wanted) -> dict[str, Update]:
        try:
            response = await self._raft.request(node, KIND, msgspec.msgpack.encode(wanted), EXCHANGE_TIMEOUT_S)
            return msgspec.msgpack.decode(response, type=dict[str, Update])
        except RegistryError, msgspec.MsgspecError:
            return {}


def _only(calls: HostCalls, wanted: Wanted) -> HostCalls:
    namespace, service = wanted
    if not namespace:
        return calls
    start = f"{namespace}/{service}/" if service else f"{namespace}/"
    return replace(calls, tallies={key: tally for key, tally in calls.tallies.items() if key.startswith(start)})
