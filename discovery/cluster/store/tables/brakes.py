"""The eviction brake, which delays expiry that would leave a service with too few instances.

A service with ``min_healthy`` keeps at least that fraction of its *base*. The base is its ready instances plus those
lost to expiry within the last ``brake_timeout``, minus one for each instance that has arrived since. Without the recent
losses, a service whose leases expire one by one would never fall below any fraction of its previous size.

A *braked* lease has expired but is being kept. It is removed once the service can afford to lose it, or after
``brake_timeout``. A timeout also clears the recorded losses. See docs/guarantees.md, guarantee 9.

The brake never holds a mirrored instance. Its lease belongs to a sync, and says nothing about its health.
"""

from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from discovery.base import feature_levels, limits
from discovery.base.model import DEFAULTS_SERVICE, OWN_SERVICE, Instance, InstanceRecord
from discovery.base.naming import sites
from discovery.base.reserved_keys import catalog_names
from discovery.cluster.store.tables.agent_records import lease_agent
from discovery.cluster.store.tables.catalog import Catalog, ServiceState
from discovery.cluster.store.tables.leases import LeaseRecord, sorted_attachments

PPM: Final = 1_000_000
_LOSSES_MAX: Final = 16
ServiceKey = tuple[str, str]


class Policy(msgspec.Struct, frozen=True, gc=False):
    """The brake settings in effect for one service."""

    service: ServiceState
    min_healthy_ppm: int
    timeout_ms: int


class Brake(msgspec.Struct, gc=False):
    """The state of one service's brake.

    Args:
        losses: (log time in ms, number of ready instances that expired), oldest first.
        braked_at_ms: for each braked lease, the log time in ms at which it was braked.
    """

    losses: list[tuple[int, int]]
    braked_at_ms: dict[int, int]


class Brakes:
    """The brakes of all services with losses or braked leases. ``leases`` maps each braked lease to its service."""

    __slots__ = ("leases", "services")

    def __init__(self) -> None:
        self.services: dict[ServiceKey, Brake] = {}
        self.leases: dict[int, ServiceKey] = {}

    def get_or_create(self, key: ServiceKey) -> Brake:
        """Return the service's brake, creating it if necessary."""
        brake = self.services.get(key)
        if brake is None:
            brake = self.services[key] = Brake([], {})
        return brake

    def hold(self, lease_id: int, key: ServiceKey, now_ms: int) -> None:
        """Hold a lease back."""
        self.get_or_create(key).braked_at_ms[lease_id] = now_ms
        self.leases[lease_id] = key

    def since_ms(self, lease_id: int) -> int:
        """Return the log time at which a braked lease was braked."""
        return self.services[self.leases[lease_id]].braked_at_ms[lease_id]

    def release(self, lease_id: int) -> ServiceKey | None:
        """Release a lease, and return the service whose brake held it, if any."""
        key = self.leases.pop(lease_id, None)
        if key is not None:
            del self.services[key].braked_at_ms[lease_id]
        return key

    def record_loss(self, key: ServiceKey, count: int, now_ms: int, timeout_ms: int) -> None:
        """Record that ready instances expired. Losses that are close in time share one entry."""
        losses = self.get_or_create(key).losses
        while losses and losses[0][0] <= now_ms - timeout_ms:
            losses.pop(0)
        if losses and now_ms - losses[-1][0] < timeout_ms // _LOSSES_MAX:
            losses[-1] = (losses[-1][0], losses[-1][1] + count)
        else:
            losses.append((now_ms, count))

    def record_return(self, key: ServiceKey) -> None:
        """Cancel one loss when an instance becomes ready, so that a flapping instance does not inflate the base."""
        brake = self.services.get(key)
        if brake is not None and brake.losses:
            when, count = brake.losses.pop()
            if count > 1:
                brake.losses.append((when, count - 1))

    def headroom(self, policy: Policy, now_ms: int) -> int:
        """Return how many ready instances may expire now without leaving too few."""
        return max(0, policy.service.ready - self.min_ready(policy, now_ms))

    def min_ready(self, policy: Policy, now_ms: int) -> int:
        """Return how many ready instances must stay."""
        service = policy.service
        brake = self.services.get((service.namespace, service.name))
        oldest = now_ms - policy.timeout_ms
        lost = 0 if brake is None else sum(count for when, count in brake.losses if when > oldest)
        return -(-policy.min_healthy_ppm * (service.ready + lost) // PPM)

    def forget(self, key: ServiceKey) -> None:
        """Drop the brake of a service that no longer exists, unless it still holds a lease."""
        brake = self.services.get(key)
        if brake is not None and not brake.braked_at_ms:
            del self.services[key]

    def releasable(self, catalog: Catalog, leases: Mapping[int, LeaseRecord], now_ms: int) -> Iterator[int]:
        """Yield the held leases that every affected service can now afford to lose.

        The result is only a hint for the leader. ``apply`` decides again, at the feature level in force.
        """
        headroom: dict[ServiceKey, int] = {}
        for key, brake in self.services.items():
            if not brake.braked_at_ms or not self._cached_headroom(key, catalog, now_ms, headroom):
                continue
            for lease_id in brake.braked_at_ms:
                lost = braked_services(leases[lease_id], catalog, feature_levels.LEVEL)[0]
                if all(
                    count <= self._cached_headroom(service, catalog, now_ms, headroom)
                    for service, count in lost.items()
                ):
                    for service, count in lost.items():
                        headroom[service] -= count
                    yield lease_id
                if not headroom[key]:
                    break

    def _cached_headroom(self, key: ServiceKey, catalog: Catalog, now_ms: int, cache: dict[ServiceKey, int]) -> int:
        """Return :meth:`headroom`, computed once per ``cache``. It is unlimited for a service without a brake."""
        if key not in cache:
            policy = policy_of(catalog, key, feature_levels.LEVEL)
            cache[key] = limits.LEASES_MAX if policy is None else self.headroom(policy, now_ms)
        return cache[key]


def policy_of(catalog: Catalog, key: ServiceKey, level: int) -> Policy | None:
    """Return the brake settings of a service, or ``None`` if it has no brake. Its own settings override the default."""
    service = catalog.find(*key)
    if service is None or sites.is_mirror(service.namespace):
        return None
    defaults = catalog.find(*DEFAULTS_SERVICE) if level >= feature_levels.RETENTION and key != OWN_SERVICE else None
    ppm, timeout_ms = 0, limits.BRAKE_TIMEOUT_MS_DEFAULT
    for source in (defaults, service):
        if source is not None and source.record is not None:
            spec = source.record.spec
            ppm = ppm if spec.min_healthy_ppm is None else spec.min_healthy_ppm
            timeout_ms = spec.brake_timeout_ms or timeout_ms
    return Policy(service, ppm, timeout_ms) if ppm else None


def dependent_instances(lease: LeaseRecord, catalog: Catalog, level: int) -> list[InstanceRecord]:
    """Return the instances that leave DNS when a lease expires.

    They are attached to it, have a Consul TTL check that it times, or are local to the agent that holds it.
    """
    names, keys = sorted_attachments(lease)
    if keys and level >= feature_levels.RETENTION:
        checked = filter(None, map(catalog_names.checked_instance, keys))
        local = catalog.local.get(lease_agent(lease), ())  # no instance is local below level 8
        names = sorted({*names, *checked, *local})
    return [record for name in names if (record := catalog.instance(*name)) is not None]


def braked_services(
    lease: LeaseRecord, catalog: Catalog, level: int
) -> tuple[dict[ServiceKey, int], dict[ServiceKey, Policy]]:
    """Count the ready instances that each braked service would lose with a lease. Also return their policies."""
    if isinstance(lease.attached, Instance):  # the common case
        specs = [lease.attached]
    else:
        specs = [record.spec for record in dependent_instances(lease, catalog, level)]
    counts: dict[ServiceKey, int] = {}
    policies: dict[ServiceKey, Policy] = {}
    for spec in specs:
        key = (spec.namespace, spec.service)
        if spec.status == "ready" and spec.mirror is None and (policy := policy_of(catalog, key, level)) is not None:
            counts[key] = counts.get(key, 0) + 1
            policies[key] = policy
    return counts, policies
