"""What operators ask of a cluster: members added and removed, leadership handed over. Any node takes the question.

The leader does it (:mod:`.changes`); the node that was asked goes on asking whoever leads until it has an outcome or
its time is over. That is safe: each question says what is to hold, and is answered alike when it holds already.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

import msgspec

from discovery import limits
from discovery.core import feature_levels
from discovery.errors import Conflict, InvalidInput, NotApplied, NotFound, OutcomeUnknown, Unavailable
from discovery.raft.protocol.addresses import same_address
from discovery.raft.protocol.bootstrap import MEMBERS_BYTES_MAX, members_bytes
from discovery.raft.protocol.configuration import Add, Change, Remove, Update, decode_change
from discovery.raft.protocol.types import RaftStatus

_CHANGE_RPC: Final = "raft.change"
_TRANSFER_RPC: Final = "raft.lead"
_RETRY_S: Final = 0.02


class RaftNode(Protocol):
    """What this room needs of :class:`.raft.Raft`."""

    @property
    def node(self) -> str:
        """Own id."""

    def status(self) -> RaftStatus:
        """Role, leader and members."""

    def request(self, peer: str, kind: str, payload: bytes, timeout_s: float) -> asyncio.Future[bytes]:
        """Ask a member."""

    def on_request(self, kind: str, handler: Callable[[str, bytes], bytes | Awaitable[bytes]]) -> None:
        """Answer such questions."""

    async def read_barrier(self, timeout_s: float) -> None:
        """Wait until this node has applied everything that was acknowledged."""

    async def change(self, change: Change, timeout_s: float) -> Any:
        """At the leader: make a change; returns once it is applied here."""

    async def hand_over(self, peer: str | None = None) -> str | None:
        """At the leader: make ``peer`` (``None``: who is furthest) the leader; who leads now."""


class Admin:
    """The operators' side of one node's Raft."""

    def __init__(self, raft: RaftNode) -> None:
        self._raft = raft
        raft.on_request(_CHANGE_RPC, self._on_change_request)
        raft.on_request(_TRANSFER_RPC, self._on_transfer_request)

    async def add(self, node: str, raft: str, http: str, timeout_s: float = limits.MEMBERSHIP_TIMEOUT_S) -> None:
        """Add a node as a learner; it becomes a voter by itself. Nothing happens when it was added already.

        Raises:
            Conflict: the id is a member's already, or there are too many members, or too long addresses.
            NotApplied, OutcomeUnknown: no leader did it in time.
        """
        self._check_size(node, raft)
        await self._send_to_leader(_CHANGE_RPC, msgspec.msgpack.encode(Add(node, raft, http)), timeout_s)

    async def update(self, node: str, raft: str, http: str, timeout_s: float = limits.MEMBERSHIP_TIMEOUT_S) -> None:
        """Store a member's new addresses. It keeps its data and its vote.

        Raises:
            NotFound: there is no such member.
            Conflict: the feature level is too low, another member is running at the address, or it is too long.
            NotApplied, OutcomeUnknown: no leader made the change in time.
        """
        await self._raft.read_barrier(timeout_s)
        status = self._raft.status()
        if status.level < feature_levels.RECOVERY:
            raise Conflict(
                f"changing an address needs feature level {feature_levels.RECOVERY}, but the cluster is at {status.level}; "
                f"upgrade all members first, and give them the new address with --peer until then"
            )
        for other in status.members:
            if other.id != node and other.alive and same_address(other.raft_mismatch or other.raft, raft):
                raise Conflict(f"{raft} is in use by {other.id}; each member needs its own address")
        self._check_size(node, raft)
        await self._send_to_leader(_CHANGE_RPC, msgspec.msgpack.encode(Update(node, raft, http)), timeout_s)

    def _check_size(self, node: str, raft: str) -> None:
        places = {member.id: member.raft for member in self._raft.status().members}
        if members_bytes({**places, node: raft}) > MEMBERS_BYTES_MAX:
            raise Conflict("ids and Raft addresses of all members are too long for a handshake")

    async def remove(self, node: str, timeout_s: float = limits.MEMBERSHIP_TIMEOUT_S) -> None:
        """Remove a member. One that leads hands its leadership over first.

        Raises:
            NotFound: there is no such member.
            Conflict: the rest could decide nothing.
            NotApplied, OutcomeUnknown: no leader did it in time.
        """
        with contextlib.suppress(_AlreadyRemoved):
            await self._send_to_leader(_CHANGE_RPC, msgspec.msgpack.encode(Remove(node)), timeout_s)

    async def transfer_leadership(self, node: str, timeout_s: float = limits.HANDOVER_TIMEOUT_S) -> None:
        """Make ``node`` the leader.

        Raises:
            NotFound: there is no such member.
            Conflict: it has no vote.
            NotApplied, OutcomeUnknown: it did not take over in time.
        """
        member = next((member for member in self._raft.status().members if member.id == node), None)
        if member is None:
            raise NotFound(f"{node} is no member")
        if member.role == "learner":
            raise Conflict(f"{node} is a learner: it has no vote yet, so it cannot lead")
        await self._send_to_leader(_TRANSFER_RPC, node.encode(), timeout_s)

    async def _send_to_leader(self, kind: str, payload: bytes, timeout_s: float) -> None:
        """Ask whoever leads, again after each answer that says nothing for good."""
        deadline = time.monotonic() + timeout_s
        unsure: NotApplied | OutcomeUnknown = Unavailable("no leader is known")
        while (left := deadline - time.monotonic()) > 0:
            leader = self._raft.status().leader
            if leader is not None:
                try:
                    await self._raft.request(leader, kind, payload, left)
                    return
                except NotApplied as error:
                    unsure = unsure if isinstance(unsure, OutcomeUnknown) else error
                except OutcomeUnknown as error:
                    unsure = error
                except NotFound as error:
                    if isinstance(unsure, OutcomeUnknown):
                        raise _AlreadyRemoved(error.detail) from error
                    raise
            await asyncio.sleep(_RETRY_S)
        raise unsure

    def _on_change_request(self, peer: str, payload: bytes) -> Awaitable[bytes]:
        return self._change(decode_change(payload))

    async def _change(self, change: Change) -> bytes:
        if isinstance(change, Remove) and change.node == self._raft.node and self._is_leader():
            if (
                self._raft.status().member_role == "voter"
                and not await self._raft.hand_over()
                and self._is_only_live_voter()
            ):
                raise Conflict(f"{change.node} leads, and nobody is there to take over: it cannot be removed")
            raise Unavailable(f"{change.node} led and hands over first: the next leader removes it")
        await self._raft.change(change, limits.MEMBERSHIP_TIMEOUT_S)
        return b""

    def _is_only_live_voter(self) -> bool:
        """Whether no other voter lives. One that does may only have been slow, and is asked again."""
        others = (one for one in self._raft.status().members if one.id != self._raft.node)
        return not any(one.alive and one.role != "learner" for one in others)

    def _is_leader(self) -> bool:
        return self._raft.status().leader == self._raft.node

    def _on_transfer_request(self, peer: str, payload: bytes) -> Awaitable[bytes]:
        try:
            return self._transfer(payload.decode())
        except UnicodeDecodeError as error:
            raise InvalidInput(f"not an id: {error}") from error

    async def _transfer(self, node: str) -> bytes:
        if not self._is_leader():
            raise Unavailable("this node does not lead (any more)")
        if node != self._raft.node and await self._raft.hand_over(node) != node:
            raise Unavailable(f"{node} did not take over: it is out of reach, or too far behind")
        return b""


class _AlreadyRemoved(NotFound):
    """What was to be removed is not there any more: the attempt whose outcome was unknown did it."""
