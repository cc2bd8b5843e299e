"""An operator's holds, and the rule that combines them with what an instance declares. No I/O.

The client and the checks decide an instance's *own* status. An operator's intent is a separate record, and
:func:`served` derives what every interface shows. ``docs/reference/holds.md`` has the table of states and events.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.model import OWN_SERVICE, Declared, HoldKind, Instance, Status
from discovery.base.traffic import meta_keys

STATUS_OF: Final[dict[HoldKind, Status]] = {
    "host_maintenance": "maintenance",
    "maintenance": "maintenance",
    "host_drain": "draining",
    "drain": "draining",
}
"""The status that each hold gives. The first one that an instance has wins."""
DRAINS: Final[tuple[HoldKind, ...]] = ("drain", "host_drain")
"""The holds that end with the instance's process."""


class Absence(msgspec.Struct, frozen=True):
    """The record of a held or lost instance that is not registered.

    Args:
        time_ms, wall_ms: when it was removed, in log time and by the wall clock.
        process: its last :func:`process_of`.
        host, addresses: where it ran.
        is_expected: the next registration counts as the same process, and so keeps the drains.
    """

    time_ms: int
    wall_ms: int
    process: str = ""
    host: str = ""
    addresses: tuple[str, ...] = ()
    is_expected: bool = False

    @classmethod
    def of(cls, spec: Instance, time_ms: int, wall_ms: int) -> Absence:
        """Return the record of an instance that is being removed."""
        return cls(time_ms, wall_ms, process_of(spec), spec.agent, spec.addresses)


class Intent(msgspec.Struct, frozen=True, omit_defaults=True):
    """What operators want for one instance or host. It is a stored format.

    Args:
        weight: counts if ``holds`` has ``weight``.
        since_ms, owner: when the latest hold began, and the token that it is charged to.
        node: the instance's Consul node, for which its ID stays reserved.
        address: that of a host.
        unscoped: a hold from before feature level 14. It may have been set for the instance or for its whole host.
        has_status_maintenance: only a status has started its maintenance, so a status may end it.
    """

    holds: tuple[HoldKind, ...] = ()
    weight: int = 0
    since_ms: int = 0
    owner: str = ""
    node: str = ""
    address: str = ""
    unscoped: HoldKind | None = None
    absence: Absence | None = None
    has_status_maintenance: bool = False

    @property
    def has_named_maintenance(self) -> bool:
        """Whether it has a maintenance that no status ends. Before feature level 14, a status started every one."""
        return "maintenance" in self.holds and not self.has_status_maintenance and self.unscoped != "maintenance"

    def adding(self, kind: HoldKind) -> Intent:
        """Return the intent with one more hold. An ``unscoped`` hold of that kind becomes an ordinary one."""
        unscoped = None if self.unscoped == kind else self.unscoped
        return replace(self, holds=tuple(sorted({*self.holds, kind})), unscoped=unscoped)

    def without(self, *kinds: HoldKind) -> Intent:
        """Return the intent without these holds."""
        remaining = tuple(kind for kind in self.holds if kind not in kinds)
        unscoped = self.unscoped if self.unscoped in remaining else None
        is_status = self.has_status_maintenance and "maintenance" in remaining
        return replace(self, holds=remaining, unscoped=unscoped, has_status_maintenance=is_status)

    def at(self, time_ms: int) -> Intent:
        """Return what is left at a log time. Only maintenance outlasts a long absence."""
        if self.absence is None or time_ms - self.absence.time_ms < limits.DRAIN_RETENTION_MS:
            return self
        return self.without(*DRAINS, "weight")


NO_INTENT: Final = Intent()


def own(spec: Instance) -> Instance:
    """Return an instance as its client and its checks have declared it, without the effect of any hold."""
    if spec.declared is None:
        return spec
    return replace(spec, status=spec.declared.status, weight=spec.declared.weight, declared=None)


def served(spec: Instance, intent: Intent, *, is_inactive: bool = False) -> Instance:
    """Return an instance as every interface shows it.

    Args:
        intent: includes the maintenance of its host.
        is_inactive: its service has another active host.
    """
    spec = own(spec)
    if not (intent.holds or is_inactive) or spec.is_mirrored:
        return spec
    status = next((status for kind, status in STATUS_OF.items() if kind in intent.holds), spec.status)
    if is_inactive or spec.status == "maintenance":  # a drain must not expose it to removal by its checks
        status = "maintenance"
    weight = intent.weight if "weight" in intent.holds else spec.weight
    declared = Declared(spec.status, spec.weight, intent.holds, is_inactive)
    return replace(spec, status=status, weight=weight, declared=declared)


def with_holds_of(spec: Instance, stored: Instance) -> Instance:
    """Return an instance as it is served under the holds that a stored copy of it shows."""
    intent = Intent(stored.declared.holds, stored.weight) if stored.declared else NO_INTENT
    return served(spec, intent, is_inactive=stored.is_inactive)


def withholding(spec: Instance) -> list[HoldKind]:
    """Return the holds that keep a stored instance out of service."""
    if spec.declared is None:
        return []
    return [kind for kind in spec.declared.holds if kind in STATUS_OF]


def is_on_host(spec: Instance, host: str, address: str) -> bool:
    """Return whether a host's maintenance covers an instance: it names the host, or names none and has its address."""
    if spec.is_mirrored or (spec.namespace, spec.service) == OWN_SERVICE:
        return False
    if spec.agent:
        return spec.agent.lower() == host
    return address in spec.addresses or host in spec.addresses


def is_same_process(absence: Absence | None, spec: Instance, *, names_lease: bool, has_restarted: bool) -> bool:
    """Return whether a registration is from the process that had the instance. Both drains and crashes depend on it.

    Args:
        absence: ``None`` if the instance is still registered.
        names_lease: the client had the instance before. Any lease counts: it may have missed the latest response.
        has_restarted: the registration shows that by itself (:func:`discovery.base.holders.is_restart`).
    """
    if names_lease:
        return True
    if absence is None or absence.is_expected:
        return not has_restarted
    return bool(absence.process) and absence.process == process_of(spec)


def process_of(spec: Instance) -> str:
    """Return what identifies the process of a client that cannot name a lease; empty if nothing does."""
    timestamp = dict(spec.meta).get(meta_keys.PROCESS_STAMP, "0")
    return "" if timestamp == "0" else f"{timestamp} {spec.addresses[0]}"
