"""The engine's own interface between the reconciler and what it mirrors. A new source needs only an adapter.

There are two implementations. :mod:`.adapter_source` serves every adapter, and compares one instance at a time.
Kubernetes compares whole services, because it also mirrors their settings, and gives each shard of services one lease.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple, Protocol

from discovery.integrations.syncs.engine.leases import Leases
from discovery.integrations.syncs.engine.model import (
    ActualState,
    Coverage,
    DesiredState,
    InstanceEvent,
    Key,
    SourceHealth,
    SourceIdentity,
)
from discovery.integrations.syncs.engine.observer import Observer
from discovery.integrations.syncs.engine.registry import InstanceDelete, InstancePut, RegistryClient, WriteResult
from discovery.integrations.syncs.engine.telemetry import Telemetry
from discovery.integrations.syncs.engine.trust import Trust
from discovery.integrations.syncs.engine.work_queue import WorkQueue

States = tuple[DesiredState, ActualState]


class ReplicaContext(NamedTuple):
    """The parts of a replica that the reconciler shares with its comparison and its writer."""

    registry: RegistryClient
    observer: Observer
    leases: Leases
    trust: Trust
    queue: WorkQueue
    telemetry: Telemetry
    covers: Callable[[str], bool]  # whether the replica mirrors a namespace
    keep_alive: Callable[[], None]  # to call between requests
    retry: Callable[[Key, float], None]  # queues a service after some seconds


class Comparison(Protocol):
    """Both states of each service, and the leases of its instances. Only the reconciler's thread uses it."""

    resync_interval_s: float
    may_stand_by: bool  # whether a replica that is cut off can leave all work to a connected one

    def observe(self, events: Sequence[InstanceEvent], failing: Collection[Key]) -> None:
        """Queue the services that other processes have written, once per poll. Those ``failing`` await a retry."""

    def resync(self, existing: Sequence[Key] | None) -> None:
        """Queue every service. After missed events, ``existing`` lists those that the registry has now."""

    def select(self, key: Key, *, everything: bool = False) -> States | None:
        """Return the cached and the actual state of the next part of a service, or ``None`` if it must wait."""

    def reread(self, key: Key, cached: DesiredState) -> States:
        """Return the states of all that may differ in a service, in preparation for :meth:`fetch`."""

    def fetch(self, key: Key, actual: ActualState, timeout_s: float) -> tuple[DesiredState, bool]:
        """Return the desired state from the source itself, and whether the cache differs. Raises SourceUnavailable."""

    def read(self, key: Key) -> ActualState:
        """Read all that the owner has in a service which this replica does not mirror."""

    def lease_for(self, key: Key, id: str) -> tuple[str, bool]:
        """Return the lease for an instance, and whether the instance moves to it."""

    def has_lease(self, key: Key, lease: str) -> bool:
        """Return whether a service depends on a lease."""

    def wrote(self, write: InstancePut | InstanceDelete, result: WriteResult) -> None:
        """Record the result of a write in a mirrored namespace."""
        return

    def skip(self, key: Key) -> None:
        """Drop the changes of a service. A resync with ``existing`` follows before it is selected again."""
        return

    def is_waiting(self) -> bool:
        """Return whether a part of a service waits for the next poll."""
        return False


class Source(Protocol):
    """A system whose services are mirrored, with a cache of them. It reports changes through the work queue."""

    def comparison(self, context: ReplicaContext) -> Comparison:
        """Return the comparison of this source with the registry."""

    def start(self) -> None:
        """Start to fill the cache."""

    def stop(self) -> None:
        """Stop filling the cache, unless that ends with the process."""
        return

    def coverage(self) -> Coverage:
        """Return the namespaces that this replica mirrors."""

    def identity(self) -> SourceIdentity | None:
        """Return the identity of the source that is cached, or ``None`` until it is known."""

    def is_empty(self) -> bool:
        """Return whether the cache has nothing to mirror."""

    def health(self) -> SourceHealth:
        """Return the state of the connection."""

    def problems(self) -> Collection[str]:
        """Return the reasons why the cache may be incomplete or out of date."""

    def withdraw(self, parts: frozenset[str]) -> None:
        """Treat exactly these parts of the source as empty."""

    def skipped_count(self) -> int:
        """Return the number of records that are skipped now."""
        return 0

    def collect(self) -> Iterable[Any]:
        """Yield the source's own Prometheus metrics."""
