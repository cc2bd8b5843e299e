"""What the API needs from the daemon that it runs in, besides the registry.

The API reaches the DNS lookup code and the backups only through these protocols. It never imports the DNS server.
"""

from collections.abc import Mapping
from typing import Any, BinaryIO, Protocol

from discovery.cluster.store import Snapshot, Store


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
