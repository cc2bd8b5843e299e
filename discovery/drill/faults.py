"""Confirm that a fault took effect. A command that exits with 0 does not prove it.

Every fault makes the other nodes lose contact with the node. Every fault except a partition also stops its HTTP API.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Iterable, Mapping
from typing import Any, Final

import aiohttp

from discovery.drill.cluster import POLL_S, POLL_TIMEOUT, TargetCluster
from discovery.drill.workload import running

SILENCE_MS: Final = 1000  # after this long without a response, a node counts as unreachable
_PROBE_TIMEOUT: Final = aiohttp.ClientTimeout(total=SILENCE_MS / 1000)


class Fault:
    """The observed effects of one command on one node."""

    def __init__(self, action: str, node: str, members: Iterable[str]) -> None:
        self.action = action
        self.node = node
        # Node id -> why its latest response does not confirm the fault.
        self._unconfirmed = {member: f"{member} has not reported" for member in members}
        if action == "partition":
            del self._unconfirmed[node]
        self.observers = list(self._unconfirmed)

    @property
    def confirmed(self) -> bool:
        """Whether every observer has confirmed the fault."""
        return not self._unconfirmed

    @property
    def unconfirmed_reasons(self) -> str:
        """The observations that contradict the fault."""
        return ", ".join(self._unconfirmed.values())

    def observe(self, observer: str, view: Mapping[str, Any] | None) -> None:
        """Record a node's response to ``GET /api/v1/cluster``; ``None`` means no response.

        A confirmation is final, because a service manager may restart a killed node at once.
        """
        if observer in self._unconfirmed:
            self._unconfirmed[observer] = self._unconfirmed_reason(observer, view)
            if not self._unconfirmed[observer]:
                del self._unconfirmed[observer]

    def _unconfirmed_reason(self, observer: str, view: Mapping[str, Any] | None) -> str:
        if observer == self.node:
            return "" if view is None else f"{observer} still responds to HTTP requests"
        if view is None:
            return f"{observer} does not respond"
        connected = any(member["id"] == self.node and _in_contact(member) for member in view["members"])
        return f"{observer} is still in contact with {self.node}" if connected else ""


def _in_contact(member: Mapping[str, Any]) -> bool:
    silence_ms = member["last_contact_ms"]
    return bool(member["alive"] and silence_ms is not None and silence_ms < SILENCE_MS)


async def confirm(
    target: TargetCluster, fault: Fault, timeout_s: float, command: Awaitable[None] | None = None
) -> None:
    """Poll the nodes while ``command`` runs and for up to ``timeout_s`` after it, until the fault is confirmed."""
    done = asyncio.Event()

    async def poll(observer: str) -> None:
        timeout = _PROBE_TIMEOUT if observer == fault.node else POLL_TIMEOUT
        while not done.is_set():
            fault.observe(observer, await target.cluster_view(observer, timeout))
            if fault.confirmed:
                done.set()
            await asyncio.sleep(POLL_S)

    async with running(*map(poll, fault.observers)):
        try:
            if command is not None:
                await command
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(done.wait(), timeout_s)
        finally:
            done.set()
