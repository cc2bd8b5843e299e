"""Who lives, as the leader sees it: told to all nodes twice a second, so that all divide the checks alike.

A node that hears nothing for a while believes in nobody, itself included: by then the others have its checks, and
without a leader nothing could be written anyway.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from discovery.lease.leadership import Consensus, Leadership
from discovery.raft.protocol.types import RaftStatus

KIND: Final = "living"
BROADCAST_INTERVAL_S: Final = 0.5
CONTACT_TIMEOUT_S: Final = 2.0
"""A node that the leader has not heard for so long does not live."""
LIST_TTL_S: Final = 3.0
"""For so long a node believes what it was told."""

_decoder: Final = msgspec.msgpack.Decoder(list[str])


class Registry(Protocol):
    """What is asked of ``discovery.registry.service.Registry``."""

    node_id: str
    lead: Leadership

    def status(self) -> RaftStatus:
        """Raft, for who the members are."""

    def consensus(self) -> Consensus:
        """Raft, to tell the others."""


class LiveNodes:
    """Of one node; make it before Raft starts, :meth:`run` is its task.

    Args:
        needed: whether anybody has to know.
        changed: is called when others live than before.
        clock: monotonic seconds.
    """

    def __init__(
        self,
        registry: Registry,
        needed: Callable[[], bool],
        changed: Callable[[], object],
        clock: Callable[[], float],
    ) -> None:
        self._registry = registry
        self._needed = needed
        self._changed = changed
        self._clock = clock
        self._latest: tuple[float, frozenset[str]] = (float("-inf"), frozenset())
        registry.consensus().on_request(KIND, self._on_broadcast)

    def nodes(self) -> frozenset[str]:
        """The living; nobody when that is not known."""
        when, nodes = self._latest
        return nodes if self._clock() - when <= LIST_TTL_S else frozenset()

    async def run(self) -> None:
        """While this node leads, tell the others and itself."""
        while True:
            if self._registry.lead.ready and self._needed():
                self._broadcast()
            await asyncio.sleep(BROADCAST_INTERVAL_S)

    def _broadcast(self) -> None:
        status = self._registry.status()
        heard = [
            member.id
            for member in status.members
            if member.alive and member.last_contact_ms is not None and member.last_contact_ms < CONTACT_TIMEOUT_S * 1000
        ]
        nodes = frozenset((*heard, status.node))
        payload = msgspec.msgpack.encode(sorted(nodes))
        for node in nodes - {status.node}:
            self._registry.consensus().request(node, KIND, payload, BROADCAST_INTERVAL_S).add_done_callback(
                _ignore_error
            )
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


def _ignore_error(done: asyncio.Future[bytes]) -> None:
    """Who cannot be told now is told again."""
    if not done.cancelled():
        done.exception()
