"""The brake (DESIGN guarantee 9): expiry that would leave too few of a service's instances is held back for a while.

A service that sets ``min_healthy`` keeps at least that fraction of its *base*: the ready instances that it has and
those that it lost by expiry within the last ``brake_timeout``, less one for each that came since. (Without the lost
ones a service whose leases end one after the other would shrink by one each time, and never be below any fraction of
what it just was.) What was held back goes when there is room again, or after ``brake_timeout`` at the latest; then its
losses are forgotten too.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from discovery import limits
from discovery.core import consul_names, feature_levels
from discovery.model import DEFAULTS_SERVICE, OWN_SERVICE, Instance, InstanceRecord
from discovery.store.tables.catalog import Catalog, ServiceState
from discovery.store.tables.leases import LeaseRecord, sorted_attachments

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
        losses: (log time in ms, ready instances that expired), oldest first.
        held: log time in ms since when each lease is held back.
    """

    losses: list[tuple[int, int]]
    held: dict[int, int]


class Brakes:
    """The brakes of all services that have lost or held back something; ``leases`` says whose a lease is."""

    __slots__ = ("leases", "services")

    def __init__(self) -> None:
        self.services: dict[ServiceKey, Brake] = {}
        self.leases: dict[int, ServiceKey] = {}

    def get_or_create(self, key: ServiceKey) -> Brake:
        """The service's brake, made if need be."""
        brake = self.services.get(key)
        if brake is None:
            brake = self.services[key] = Brake([], {})
        return brake

    def hold(self, lease_id: int, key: ServiceKey, now_ms: int) -> None:
        """Hold a lease back."""
        self.get_or_create(key).held[lease_id] = now_ms
        self.leases[lease_id] = key

    def since_ms(self, lease_id: int) -> int:
        """Log time since when a lease is held back that is."""
        return self.services[self.leases[lease_id]].held[lease_id]

    def release(self, lease_id: int) -> ServiceKey | None:
        """The lease is held back no longer; the service it was held for, if any."""
        key = self.leases.pop(lease_id, None)
        if key is not None:
            del self.services[key].held[lease_id]
        return key

    def record_loss(self, key: ServiceKey, count: int, now_ms: int, timeout_ms: int) -> None:
        """Ready instances expired; losses that lie close together count as one."""
        losses = self.get_or_create(key).losses
        while losses and losses[0][0] <= now_ms - timeout_ms:
            losses.pop(0)
        if losses and now_ms - losses[-1][0] < timeout_ms // _LOSSES_MAX:
            losses[-1] = (losses[-1][0], losses[-1][1] + count)
        else:
            losses.append((now_ms, count))

    def record_return(self, key: ServiceKey) -> None:
        """A ready instance came, or came back: one loss less, or each return would count as another instance."""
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
        if brake is not None and not brake.held:
            del self.services[key]

    def releasable(self, catalog: Catalog, leases: Mapping[int, LeaseRecord], now_ms: int) -> Iterator[int]:
        """Yield the held leases that every affected service can now afford to lose.

        The result is only a hint for the leader. ``apply`` decides again, at the feature level in force.
        """
        rooms: dict[ServiceKey, int] = {}
        for key, brake in self.services.items():
            if not brake.held or not self._cached_headroom(key, catalog, now_ms, rooms):
                continue
            for lease_id in brake.held:
                lost = braked_services(leases[lease_id], catalog, feature_levels.LEVEL)[0]
                if all(count <= self._cached_headroom(one, catalog, now_ms, rooms) for one, count in lost.items()):
                    for one, count in lost.items():
                        rooms[one] -= count
                    yield lease_id
                if not rooms[key]:
                    break

    def _cached_headroom(self, key: ServiceKey, catalog: Catalog, now_ms: int, known: dict[ServiceKey, int]) -> int:
        """What :meth:`headroom` says at first; without a brake there is room for all."""
        if key not in known:
            policy = policy_of(catalog, key, feature_levels.LEVEL)
            known[key] = limits.LEASES_MAX if policy is None else self.headroom(policy, now_ms)
        return known[key]


def policy_of(catalog: Catalog, key: ServiceKey, level: int) -> Policy | None:
    """Return the brake settings of a service, or ``None`` if it has no brake. Its own settings override the default."""
    service = catalog.find(*key)
    if service is None:
        return None
    defaults = catalog.find(*DEFAULTS_SERVICE) if level >= feature_levels.RETENTION and key != OWN_SERVICE else None
    ppm, timeout_ms = 0, limits.BRAKE_TIMEOUT_MS_DEFAULT
    for source in (defaults, service):
        if source is not None and source.record is not None:
            spec = source.record.spec
            ppm = ppm if spec.min_healthy_ppm is None else spec.min_healthy_ppm
            timeout_ms = spec.brake_timeout_ms or timeout_ms
    return Policy(service, ppm, timeout_ms) if ppm else None


def dependent_instances(held: LeaseRecord, catalog: Catalog, level: int) -> list[InstanceRecord]:
    """Return the instances that leave DNS when a lease expires: attached to it, or through a Consul TTL check."""
    names, keys = sorted_attachments(held)
    if keys and level >= feature_levels.RETENTION:
        names = sorted({*names, *filter(None, map(consul_names.checked_instance, keys))})
    return [record for name in names if (record := catalog.instance(*name)) is not None]


def braked_services(
    held: LeaseRecord, catalog: Catalog, level: int
) -> tuple[dict[ServiceKey, int], dict[ServiceKey, Policy]]:
    """Count the ready instances that each braked service would lose with a lease. Also return their policies."""
    if isinstance(held.attached, Instance):  # the common case
        specs = [held.attached]
    else:
        specs = [record.spec for record in dependent_instances(held, catalog, level)]
    counts: dict[ServiceKey, int] = {}
    policies: dict[ServiceKey, Policy] = {}
    for spec in specs:
        key = (spec.namespace, spec.service)
        if spec.status == "ready" and (policy := policy_of(catalog, key, level)) is not None:
            counts[key] = counts.get(key, 0) + 1
            policies[key] = policy
    return counts, policies
