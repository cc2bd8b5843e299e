"""The live nodes and edges, on which all nodes must agree to assign checks in the same way.

An edge is alive while its liveness key exists. The leader broadcasts the list of live nodes twice a second.
When the list is not refreshed in time, a node treats every node as dead, including itself. By then the others have
taken over its checks, and without a leader it could not write results anyway.
"""

import contextlib
from collections.abc import Callable
from typing import Final

import msgspec

from discovery.base.reserved_keys import agents, core_keys
from discovery.cluster.lease.leadership import retrieve_exception
from discovery.cluster.registry.leader_loop import LeaderLoop
from discovery.cluster.store import Store
from discovery.cluster.store.tables import agent_records
lazy from discovery.cluster.registry.service import Registry

# The RPC kind is sent between nodes of different versions and must not change.
KIND: Final = "living"
BROADCAST_INTERVAL_S: Final = 0.5
CONTACT_TIMEOUT_S: Final = 2.0
"""The leader omits a node that it has had no contact with for this long."""
LIST_TTL_S: Final = 3.0
"""How long a received list stays valid."""

_decoder: Final = msgspec.msgpack.Decoder(list[str])
_AGENT_KEYS: Final = (core_keys.NODES, f"{core_keys.ALIVE}/")


class LiveNodes(LeaderLoop):
    """One node's view of the live nodes. Create it before Raft starts, and run :meth:`run` as a task.

    Args:
        needed: returns whether any instance has checks. Otherwise nothing is broadcast.
        changed: called when the list changes.
        clock: returns monotonic seconds.
    """

    INTERVAL_S = BROADCAST_INTERVAL_S

    def __init__(
        self,
        registry: Registry,
        needed: Callable[[], bool],
        changed: Callable[[], object],
        clock: Callable[[], float],
    ) -> None:
        super().__init__(registry.lead)
        self._registry = registry
        self._needed = needed
        self._changed = changed
        self._clock = clock
        self._latest: tuple[float, frozenset[str]] = (float("-inf"), frozenset())
        registry.consensus().on_request(KIND, self._on_broadcast)

    def nodes(self) -> frozenset[str]:
        """Return the live nodes, or an empty set if the list has expired."""
        received_at, nodes = self._latest
        return nodes if self._clock() - received_at <= LIST_TTL_S else frozenset()

    async def work(self) -> bool:
        """Broadcast the list."""
        if self._needed():
            self._broadcast()
        return True

    def _broadcast(self) -> None:
        status = self._registry.status()
        reachable = [
            member.id
            for member in status.members
            if member.alive and member.last_contact_ms is not None and member.last_contact_ms < CONTACT_TIMEOUT_S * 1000
        ]
        nodes = frozenset((*reachable, status.node))
        voters = {member.id for member in status.members if member.role != "learner"}
        if 2 * len(voters & nodes) <= len(voters):
            # The fault is then probably its own, so its probes of other hosts would fail, and be committed later.
            self._update(frozenset())
            return
        payload = msgspec.msgpack.encode(sorted(nodes))
        for node in nodes - {status.node}:
            response = self._registry.consensus().request(node, KIND, payload, BROADCAST_INTERVAL_S)
            response.add_done_callback(retrieve_exception)  # the next broadcast retries
        self._update(nodes)

    def _on_broadcast(self, peer: str, payload: bytes) -> bytes:
        if peer == self._registry.lead.leader:
            with contextlib.suppress(msgspec.MsgspecError):
                self._update(frozenset(_decoder.decode(payload)))
        return b""

    def _update(self, nodes: frozenset[str]) -> None:
        before = self.nodes()
        self._latest = (self._clock(), nodes)
        if nodes != before:
            self._changed()


def is_edge(store: Store, name: str) -> bool:
    """Return whether an edge has registered as an agent under this name."""
    return agent_records.role(store.key(core_keys.NODES + name)) == "edge"


def is_alive(store: Store, name: str) -> bool:
    """Return whether an agent holds its liveness lease. The lease outlasts a restart of the agent."""
    return store.key(agents.liveness_key(name)) is not None


class LiveEdges:
    """The names of the live edges, kept up to date from the changes of the store."""

    def __init__(self) -> None:
        self.names: frozenset[str] = frozenset()

    def load(self, store: Store) -> None:
        """Read all agents."""
        names = (_agent_of(key) for key, _ in store.keys(_AGENT_KEYS[1]))
        self.names = frozenset(name for name in names if is_alive(store, name) and is_edge(store, name))

    def update(self, store: Store, key: str) -> bool:
        """Take note of a changed key. Return whether the names have changed."""
        if not key.startswith(_AGENT_KEYS):
            return False
        name = _agent_of(key)
        changed = (is_alive(store, name) and is_edge(store, name)) != (name in self.names)
        if changed:
            self.names ^= {name}
        return changed


def _agent_of(key: str) -> str:
    return key.removeprefix(_AGENT_KEYS[0]).removeprefix(_AGENT_KEYS[1]).partition("/")[0]
