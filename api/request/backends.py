"""What the API needs from the daemon that it runs in.

The API reaches the registry and the DNS lookup code only through these protocols. It never imports the Raft engine or
the DNS server.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, BinaryIO, Protocol

from discovery import limits
from discovery.command import (
    Command,
    Idempotency,
    TxnDone,
    Written,
)
from discovery.lease.heartbeats import Beat, HeartbeatResult, Records
from discovery.lease.leadership import Consensus
from discovery.model import Lease
from discovery.registry.metrics import NodeStats
from discovery.registry.readiness import Problem
from discovery.registry.waiters import ChangeNotifier
from discovery.store import Snapshot, Store


class Resolver(Protocol):
    """The DNS lookup code, applied to this node's state (``GET /api/v1/resolve``)."""

    @property
    def ttl_max(self) -> int:
        """The zone's maximum TTL in seconds."""

    @property
    def service_ttl(self) -> int | None:
        """The TTL in seconds of a service that sets none. ``None`` means :attr:`ttl_max`."""

    @property
    def service_zones(self) -> tuple[str, ...]:
        """The zones in which the names below ``svc`` can only be those of services."""

    def alias_rule(self, alias: str) -> str | None:
        """Return the rule that keeps this node's zones from serving an alias, or ``None``."""

    def has_static(self, name: str) -> bool:
        """Return whether this node has a static record with that name."""

    def service_of_alias(self, name: str, type: str = "A") -> tuple[str, str] | None:
        """Return the namespace and name of the service that answers for a name through an alias, or ``None``."""

    def query(self, name: str, type: str, client: str = "", source: Store | None = None) -> Mapping[str, Any]:
        """Return ``{"rcode", "answers", "stale"}``. Raises InvalidInput for an invalid name or type."""


class ServedRegistry(NodeStats, Protocol):
    """What the API serves: the ``Registry`` of a node, or the ``Replica`` of an edge."""

    async def write(
        self,
        command: Command,
        *,
        idempotency: Idempotency | None = None,
        actor: str = "",
        timeout_s: float = limits.WRITE_TIMEOUT_S,
    ) -> Written | TxnDone:
        """Apply a command through Raft. Raises the errors in :mod:`discovery.errors`."""

    async def visible(self, result: Written | TxnDone, *, cluster: bool = False) -> tuple[bool, list[str]]:
        """Return whether DNS serves the write, and which nodes did not confirm it."""

    async def heartbeat(self, items: Sequence[Beat], records: Records | None = None) -> HeartbeatResult:
        """Renew the leases of instances (namespace, service, id, lease or 0). ``records`` saves looking them up."""

    async def renew_lease(self, id: int) -> Lease:
        """Renew one lease. Raises NotFound."""

    async def remaining(self, lease_ids: Sequence[int], *, recent: bool = False) -> dict[int, int | None]:
        """Return the remaining milliseconds on the leader's clock, ``None`` if unknown. ``recent`` ones can be old."""

    async def barrier(self) -> None:
        """Wait until local reads are linearizable. Raises Unavailable."""

    async def wait_for_tokens(self) -> None:
        """Wait until this node knows every token created before this call. Raises Unavailable."""

    def is_member(self, node: str) -> bool:
        """Return whether ``node`` is a member of the cluster."""

    @property
    def removal(self) -> str:
        """Why this host serves nothing, if it was removed from the cluster; otherwise empty."""

    def readiness(self) -> Sequence[Problem]:
        """Return the reasons why this node is not ready."""

    @property
    def waiting(self) -> ChangeNotifier:
        """The source of change notifications."""

    def consensus(self) -> Consensus:
        """Return Raft, for membership changes. Raises NotApplied if it has not started."""


class ReplacedStates(Protocol):
    """A node's files with the states that restores have replaced, by their histories."""

    async def save_replaced(self, snapshot: Snapshot) -> None:
        """Save a state that is about to be replaced. Raises OSError."""

    async def flush(self) -> None:
        """After a restore, bring that file up to the last write."""

    async def discard_replaced(self, history: str) -> None:
        """Delete the file if the history is still the current one."""

    async def open_replaced(self, history: str) -> BinaryIO:
        """Open a file. Raises OSError."""
