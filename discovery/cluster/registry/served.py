"""What the parts of a daemon may use of its registry, whether it is a node or an edge."""

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from discovery.base import limits
from discovery.base.command import Command, Idempotency, TxnDone, Written
from discovery.base.conditions import Condition
from discovery.base.model import Lease
from discovery.cluster.feed.frames import Sample
from discovery.cluster.feed.server import FeedHub
from discovery.cluster.lease.heartbeats import Beat, HeartbeatResult, Records
from discovery.cluster.lease.leadership import Consensus, Leadership
from discovery.cluster.raft.protocol.status import RaftStatus
from discovery.cluster.registry.readiness import Problem
from discovery.cluster.registry.waiters import ChangeNotifier
from discovery.cluster.store import Store


class ServedRegistry(Protocol):
    """The ``Registry`` of a node, or the ``Replica`` of an edge.

    Attributes:
        hub: the feed to the DNS workers.
        lead: the lease clocks of this node as leader.
        waiting: the source of change notifications.
        removal: why this host serves nothing, if it was removed from the cluster; otherwise empty.
    """

    node_id: str
    store: Store
    hub: FeedHub
    lead: Leadership
    waiting: ChangeNotifier
    removal: str
    samples: list[Callable[[], Iterable[Sample]]]
    fleet_samples: list[Callable[[], Iterable[Sample]]]
    conditions: list[Callable[[], Iterable[Condition]]]

    @property
    def level(self) -> int:
        """The feature level in force, or 0 on an edge that has heard from no node. Cheaper than :meth:`status`."""

    def has_leader(self) -> bool:
        """Return whether a leader is known. This is much cheaper than :meth:`status`."""

    def staleness_ms(self) -> int:
        """Return the milliseconds since the state was last known to be current."""

    def status(self) -> RaftStatus:
        """Return the cluster status as this node sees it."""

    async def write(
        self,
        command: Command,
        *,
        idempotency: Idempotency | None = None,
        actor: str = "",
        timeout_s: float = limits.WRITE_TIMEOUT_S,
    ) -> Written | TxnDone:
        """Apply a command through Raft. Raises the errors in :mod:`discovery.base.errors`."""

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

    def readiness(self) -> Sequence[Problem]:
        """Return the reasons why this node is not ready."""

    def consensus(self) -> Consensus:
        """Return Raft, for membership changes. Raises NotApplied if it has not started."""
