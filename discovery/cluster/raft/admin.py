"""Cluster administration: add, update and remove members, and transfer leadership. Any node accepts these requests.

The leader makes the change (:mod:`.core.conf_change`). The receiving node retries against the current leader until it
has a definite result or the timeout expires. Retrying is safe because each request describes the desired state.

A node that restarts at a new address makes such a request itself (:class:`AddressUpdater`).
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from discovery.base import limits
from discovery.base.errors import (
    Conflict,
    InvalidInput,
    NotApplied,
    NotFound,
    OutcomeUnknown,
    RegistryError,
    Unavailable,
)
from discovery.cluster.raft.membership import Membership
from discovery.cluster.raft.protocol.addresses import same_address
from discovery.cluster.raft.protocol.bootstrap import MEMBERS_BYTES_MAX, members_bytes
from discovery.cluster.raft.protocol.configuration import Add, Admit, Change, Remove, Update, decode_change
from discovery.cluster.raft.protocol.types import RaftStatus

logger: Final = logging.getLogger(__name__)
_CHANGE_RPC: Final = "raft.change"
_TRANSFER_RPC: Final = "raft.lead"
_CONFIGURED_ADDRESS_RPC: Final = "raft.configured-address"
_RETRY_S: Final = 0.02
_ADDRESS_RETRY_S: Final = 1.0


class RaftNode(Protocol):
    """The part of :class:`.node.Raft` that administration uses."""

    @property
    def node(self) -> str:
        """The id of this node."""

    def status(self) -> RaftStatus:
        """Return the role, the leader and the members."""

    def request(self, peer: str, kind: str, payload: bytes, timeout_s: float) -> asyncio.Future[bytes]:
        """Send a request to a member."""

    def on_request(self, kind: str, handler: Callable[[str, bytes], bytes | Awaitable[bytes]]) -> None:
        """Register the handler for one kind of request."""

    async def read_barrier(self, timeout_s: float) -> None:
        """Wait until this node has applied every acknowledged write."""

    def dial_at(self, node: str, raft: str) -> None:
        """Also dial a member at another address."""

    async def change(self, change: Change, timeout_s: float) -> Any:
        """Make a membership change and wait until it is applied here (leader only)."""

    async def hand_over(self, peer: str | None = None) -> str | None:
        """Transfer leadership to ``peer``, or to the most up-to-date voter, and return the new leader."""


class MemberHooks(NamedTuple):
    """The callbacks with which the rest of a node takes part in what happens to members.

    Args:
        before_change: gets the timeout before a request goes to the leader. It returns the time left, or raises.
        after_removal: gets the id of a removed member and the actor, on the leader. Its RegistryError is ignored.
        on_copy: gets a member's id and an IP address whenever a copy of that member is refused there.
    """

    before_change: Callable[[float], Awaitable[float]] | None = None
    after_removal: Callable[[str, str], Awaitable[None]] | None = None
    on_copy: Callable[[str, str], None] = lambda node, host: None


class Admin:
    """The administrative operations of one node. An ``actor`` is recorded in the audit trail."""

    def __init__(self, raft: RaftNode, hooks: MemberHooks) -> None:
        self._raft = raft
        self._hooks = hooks
        raft.on_request(_CHANGE_RPC, self._on_change_request)
        raft.on_request(_TRANSFER_RPC, self._on_transfer_request)

    async def add(
        self, node: str, raft: str, http: str, timeout_s: float = limits.MEMBERSHIP_TIMEOUT_S, *, actor: str = ""
    ) -> None:
        """Add a node as a learner, which is promoted once it has caught up. Adding it again has no effect.

        Raises:
            Conflict: the id is already a member, there are too many members, or the addresses are too long.
            NotApplied, OutcomeUnknown: no leader made the change in time.
        """
        self._check_size(node, raft)
        await self._send_to_leader(_CHANGE_RPC, msgspec.msgpack.encode(Add(node, raft, http, actor)), timeout_s)

    async def admit(self, node: str, raft: str, http: str, *, actor: str = "") -> None:
        """Add an empty node under the rule of :mod:`.protocol.admission`. Raises the errors of :meth:`add`."""
        self._check_size(node, raft)
        request = msgspec.msgpack.encode(Admit(node, raft, http, actor))
        await self._send_to_leader(_CHANGE_RPC, request, limits.MEMBERSHIP_TIMEOUT_S)

    async def update(
        self, node: str, raft: str, http: str, timeout_s: float = limits.MEMBERSHIP_TIMEOUT_S, *, actor: str = ""
    ) -> None:
        """Store a member's new addresses. It keeps its data and its vote.

        Raises:
            NotFound: there is no such member.
            Conflict: another member is running at the address, or it is too long.
            NotApplied, OutcomeUnknown: no leader made the change in time.
        """
        self._raft.dial_at(node, raft)  # the quorum may depend on that member
        await self._raft.read_barrier(timeout_s)
        for other in self._raft.status().members:
            # raft_mismatch is the address that the member advertises, if that differs from the stored one.
            if other.id != node and other.alive and same_address(other.raft_mismatch or other.raft, raft):
                raise Conflict(f"{raft} is in use by {other.id}; each member needs its own address")
        self._check_size(node, raft)
        await self._send_to_leader(_CHANGE_RPC, msgspec.msgpack.encode(Update(node, raft, http, actor)), timeout_s)

    def _check_size(self, node: str, raft: str) -> None:
        addresses = {member.id: member.raft for member in self._raft.status().members}
        if members_bytes({**addresses, node: raft}) > MEMBERS_BYTES_MAX:
            raise Conflict("the members' ids and Raft addresses are too long for a handshake; use shorter ones")

    async def remove(self, node: str, timeout_s: float = limits.MEMBERSHIP_TIMEOUT_S, *, actor: str = "") -> None:
        """Remove a member. If it is the leader, it transfers leadership first.

        Raises:
            NotFound: there is no such member.
            Conflict: the remaining members would have no quorum.
            NotApplied, OutcomeUnknown: no leader made the change in time.
        """
        with contextlib.suppress(_AlreadyRemoved):
            await self._send_to_leader(_CHANGE_RPC, msgspec.msgpack.encode(Remove(node, actor)), timeout_s)

    async def transfer_leadership(self, node: str, timeout_s: float = limits.HANDOVER_TIMEOUT_S) -> None:
        """Make ``node`` the leader.

        Raises:
            NotFound: there is no such member.
            Conflict: it is a learner.
            NotApplied, OutcomeUnknown: it did not become the leader in time.
        """
        member = next((member for member in self._raft.status().members if member.id == node), None)
        if member is None:
            raise NotFound(f"{node} is not a member")
        if member.role == "learner":
            raise Conflict(f"{node} is a learner: it has no vote yet, so it cannot lead")
        await self._send_to_leader(_TRANSFER_RPC, node.encode(), timeout_s)

    async def _send_to_leader(self, kind: str, payload: bytes, timeout_s: float) -> None:
        """Send a request to the current leader, and retry until the result is definite or the timeout expires."""
        if self._hooks.before_change is not None:
            timeout_s = await self._hooks.before_change(timeout_s)
        deadline = time.monotonic() + timeout_s
        last_error: NotApplied | OutcomeUnknown = Unavailable("no leader is known")
        while (remaining_s := deadline - time.monotonic()) > 0:
            leader = self._raft.status().leader
            if leader is not None:
                try:
                    await self._raft.request(leader, kind, payload, remaining_s)
                    return
                except NotApplied as error:
                    last_error = last_error if isinstance(last_error, OutcomeUnknown) else error
                except OutcomeUnknown as error:
                    last_error = error
                except NotFound as error:
                    if isinstance(last_error, OutcomeUnknown):
                        raise _AlreadyRemoved(error.detail) from error
                    raise
            await asyncio.sleep(_RETRY_S)
        raise last_error

    def _on_change_request(self, peer: str, payload: bytes) -> Awaitable[bytes]:
        return self._change(decode_change(payload))

    async def _change(self, change: Change) -> bytes:
        if isinstance(change, Remove) and change.node == self._raft.node and self._is_leader():
            if (
                self._raft.status().member_role == "voter"
                and not await self._raft.hand_over()
                and self._is_only_live_voter()
            ):
                raise Conflict(f"cannot remove {change.node}: it is the leader, and no other voter can take over")
            raise Unavailable(f"{change.node} is transferring leadership; the next leader will remove it")
        await self._raft.change(change, limits.MEMBERSHIP_TIMEOUT_S)
        if isinstance(change, Remove) and self._hooks.after_removal is not None:
            with contextlib.suppress(RegistryError):
                await self._hooks.after_removal(change.node, change.actor)
        return b""

    def _is_only_live_voter(self) -> bool:
        """Return whether no other voter is alive. A live one may just have been slow, so the transfer is retried."""
        others = (member for member in self._raft.status().members if member.id != self._raft.node)
        return not any(member.alive and member.role != "learner" for member in others)

    def _is_leader(self) -> bool:
        return self._raft.status().leader == self._raft.node

    def _on_transfer_request(self, peer: str, payload: bytes) -> Awaitable[bytes]:
        try:
            return self._transfer(payload.decode())
        except UnicodeDecodeError as error:
            raise InvalidInput(f"invalid node id: {error}") from error

    async def _transfer(self, node: str) -> bytes:
        if not self._is_leader():
            raise Unavailable("cannot transfer leadership: this node is not the leader")
        if node != self._raft.node and await self._raft.hand_over(node) != node:
            raise Unavailable(f"leadership transfer to {node} failed: it is unreachable or too far behind")
        return b""


class _AlreadyRemoved(NotFound):
    """The member is gone, so an earlier attempt whose outcome was unknown must have removed it."""


class AddressUpdater:
    """The task that stores this node's address, after the node has restarted at a new one.

    A node cannot tell whether others can reach the address it listens on (NAT, a mistyped option). The address is
    therefore stored only if another member's ``--peer`` names it too, or if there is no other member.

    This class also sends each member that has moved the address that this node's ``--peer`` option lists for it.
    """

    def __init__(self, raft: RaftNode, admin: Admin, members: Membership) -> None:
        self._raft, self._admin, self._members = raft, admin, members
        self._task: asyncio.Task[None] | None = None
        raft.on_request(_CONFIGURED_ADDRESS_RPC, lambda peer, _: members.configured.get(peer, "").encode())

    def start(self) -> None:
        """Start the update if this node has moved since its address was stored."""
        members, node = self._members, self._members.node
        if not (address := members.address_mismatch(node)):
            return
        stored = members.raft_address(node)
        if len(members.active.members) > 1:
            logger.warning(
                "this node advertises %s, but its stored address is %s; unless another member's --peer has the new "
                "address, run: discovery members update %s --raft %s",
                address,
                stored,
                node,
                address,
            )
        self._task = asyncio.create_task(self._run(stored, address), name="address-update")

    async def stop(self) -> None:
        """Cancel the update."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self, stored: str, address: str) -> None:
        members, node = self._members, self._members.node
        while not members.removed and (applied := members.identity.members.get(node)) and applied.raft == stored:
            try:
                if await self._is_confirmed(address):
                    await self._raft.read_barrier(limits.BARRIER_TIMEOUT_S)
                    if members.raft_address(node) == stored:  # an update by the operator takes precedence
                        await self._admin.update(node, address, members.http_address(node), actor=node)
                        logger.info("stored the new Raft address of this node: %s", address)
                        return
            except RegistryError as error:
                logger.debug("cannot store the new Raft address yet: %s", error.detail)
            await asyncio.sleep(_ADDRESS_RETRY_S)

    async def _is_confirmed(self, address: str) -> bool:
        others = [peer for peer in self._members.active.members if peer != self._members.node]
        for peer in others:
            with contextlib.suppress(RegistryError):  # it is not connected
                configured = await self._raft.request(peer, _CONFIGURED_ADDRESS_RPC, b"", _ADDRESS_RETRY_S)
                if same_address(configured.decode(errors="replace"), address):
                    return True
        return not others
