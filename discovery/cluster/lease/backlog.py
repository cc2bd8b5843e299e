"""Tell the leader that heartbeats may be waiting in the queue of new connections of a node or an edge.

An edge reports that with its own heartbeat, and its node passes it on. :mod:`.stalls` has the effect.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.errors import InvalidInput
from discovery.base.reserved_keys import agents
from discovery.cluster.lease.leadership import Consensus, Leadership, retrieve_exception
from discovery.cluster.store import Store

KIND: Final = "backlog"
_reports: Final[msgspec.msgpack.Decoder[tuple[float, str]]] = msgspec.msgpack.Decoder(tuple[float, str])


class Backlog:
    """One node's reports of late connections and, at the leader, their effect."""

    def __init__(self, raft: Consensus, leadership: Leadership, store: Callable[[], Store]) -> None:
        self._raft = raft
        self._leadership = leadership
        self._store = store
        leadership.lessor.hosts_of = self._hosts_of
        raft.on_request(KIND, self._handle_report)

    def report(self, waited_s: float, edge: str = "") -> None:
        """Report for how long new connections have waited at an edge, or else at this node."""
        if self._leadership.ready:
            self._leadership.lessor.stalls.note(self._leadership.now(), waited_s, edge)
        elif self._leadership.leader is not None:  # one of the previous release refuses this
            payload = msgspec.msgpack.encode((waited_s, edge))
            response = self._raft.request(self._leadership.leader, KIND, payload, limits.HEARTBEAT_TIMEOUT_S)
            response.add_done_callback(retrieve_exception)

    def _handle_report(self, peer: str, payload: bytes) -> bytes:
        try:
            waited_s, edge = _reports.decode(payload)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise InvalidInput(f"cannot decode a report of late connections: {error}") from error
        if self._leadership.ready:
            self.report(waited_s, edge)
        return b""

    def _hosts_of(self, id: int) -> set[str]:
        """Return the agents of a lease's instances, or the one whose liveness it shows. Other keys have no host."""
        store = self._store()
        lease = store.lease(id)
        if lease is None:
            return set()
        records = filter(None, (store.instance(*names) for names in lease.instances))
        hosts = {record.spec.agent.lower() for record in records}
        hosts.update(filter(None, map(agents.agent_of_liveness_key, lease.keys)))
        return hosts or {""}
