"""Automatic update of this node's stored address after it has restarted at a new one.

A node cannot tell whether others can reach the address it listens on (NAT, a mistyped option). The address is therefore
stored only if another member's ``--peer`` names it too, or if there is no other member.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import Final

from discovery import limits
from discovery.errors import RegistryError
from discovery.raft.admin import Admin, RaftNode
from discovery.raft.membership import Membership
from discovery.raft.protocol.addresses import same_address

_log: Final = logging.getLogger(__name__)
_CONFIGURED_ADDRESS_RPC: Final = "raft.configured-address"
_RETRY_S: Final = 1.0


class Relocation:
    """The updater of this node's address.

    It also sends each member that has moved the address that this node's ``--peer`` option lists for it.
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
            _log.warning(
                "this node advertises %s, but its stored address is %s; unless another member's --peer has the new "
                "address, run: discovery members update %s --raft %s",
                address,
                stored,
                node,
                address,
            )
        self._task = asyncio.create_task(self._run(stored, address), name="relocation")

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
                        _log.info("stored the new Raft address of this node: %s", address)
                        return
            except RegistryError as error:
                _log.debug("cannot store the new Raft address yet: %s", error.detail)
            await asyncio.sleep(_RETRY_S)

    async def _is_confirmed(self, address: str) -> bool:
        others = [peer for peer in self._members.active.members if peer != self._members.node]
        for peer in others:
            with contextlib.suppress(RegistryError):  # disconnected, or an older version
                configured = await self._raft.request(peer, _CONFIGURED_ADDRESS_RPC, b"", _RETRY_S)
                if same_address(configured.decode(errors="replace"), address):
                    return True
        return not others
