"""Compare desired and actual registrations, and decide the next action for each instance. No I/O.

A claim is a registration that a running container should have. The actual state comes from the registry's responses.
Each instance has at most one next action. The caller performs it, records the outcome and repeats until no action is
left. The result therefore does not depend on the order of events or on lost events.

A registration is *outdated* if it has an address or a port that its container no longer has. Another container may have
it by now, so the lease must not be renewed: a heartbeat tells a cut-off agent to serve the registration and restore it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal, Protocol

import msgspec

from discovery.containers.model.desired import MOVED, Claim, Key
from discovery.model import Status
from discovery.traffic import reach

DIED: Final = "container_died"
DEREGISTERED: Final = "deregistered"
_ADDRESS_META: Final = (reach.PUBLISHED, reach.CLUSTER_ADDRESS)


class Cause(msgspec.Struct, frozen=True):
    """The reason why a container's claims ended, as the fields of the deregistration."""

    reason: str = DEREGISTERED
    detail: str = ""
    planned: bool | None = None


NO_CAUSE: Final = Cause()


class ClaimSink(Protocol):
    """A receiver of claims, such as the reconciler."""

    def set_claims(self, container: str, claims: Sequence[Claim], cause: Cause) -> None:
        """Replace a container's claims, without blocking."""

    async def report_stop(self, container: str) -> None:
        """Note that a container's exit was a requested stop."""


class Registered(msgspec.Struct, frozen=True):
    """A registration that this tracker holds.

    Args:
        container: the container id.
        lease: the lease id, or ``None`` if it has no lease.
        revision: the last known modification revision.
        unknown: the field that a request without a response may have changed in the registry.
        is_abandoned: an update has taken too long, so the registration is removed instead while it is outdated.
    """

    container: str
    lease: str | None
    revision: int
    body: Mapping[str, object]
    status: Status
    unknown: Literal["body", "status"] | None = None
    is_abandoned: bool = False


class Register(msgspec.Struct, frozen=True):
    """Action: register a claim, provided that its instance id is free."""

    claim: Claim


class Update(msgspec.Struct, frozen=True):
    """Action: replace the current registration with a claim."""

    claim: Claim
    current: Registered


class SetStatus(msgspec.Struct, frozen=True):
    """Action: change only the status."""

    claim: Claim
    current: Registered


class Remove(msgspec.Struct, frozen=True):
    """Action: deregister the current registration."""

    current: Registered
    cause: Cause


class Withdraw(msgspec.Struct, frozen=True):
    """Action: take back a registration that only this host's agent has."""


Action = Register | Update | SetStatus | Remove | Withdraw


def _endpoints(body: Mapping[str, Any]) -> set[object]:
    """Return the addresses and ports that callers can get from a registration, or from the API's view of it."""
    meta = body.get("meta", {})
    return {
        *body.get("addresses", ()),
        *((port.get("name") or "", port["port"], port["protocol"]) for port in body.get("ports", ())),
        *((key, meta[key]) for key in _ADDRESS_META if key in meta),
    }


class Planner:
    """The claims and the current registrations of one tracker."""

    def __init__(self) -> None:
        self.registered: dict[Key, Registered] = {}
        self.queued: set[Key] = set()  # the agent holds a registration that the registry lacks
        self._claims: dict[Key, dict[str, Claim]] = {}
        self._keys: dict[str, frozenset[Key]] = {}
        self._causes: dict[str, Cause] = {}
        self._registering: dict[Key, str] = {}  # the container whose registration is in flight
        self._lost_leases: dict[tuple[Key, str], str | None] = {}  # by key and container, while it claims the key

    def set_claims(self, container: str, claims: Sequence[Claim], cause: Cause = NO_CAUSE) -> set[Key]:
        """Replace a container's claims.

        Args:
            cause: the reason for any claims that are withdrawn.

        Returns:
            The keys that may need an action.
        """
        previous = self._keys.pop(container, frozenset())
        current = {claim.key: claim for claim in claims}
        changed = {key for key in previous if key not in current}
        for key in changed:
            self._causes[container] = cause
            self._withdraw(key, container)
        for key, claim in current.items():
            by_container = self._claims.setdefault(key, {})
            if by_container.get(container) != claim:
                by_container[container] = claim
                changed.add(key)
        if current:
            self._keys[container] = frozenset(current)
        self._forget_cause(container)
        return changed

    def _withdraw(self, key: Key, container: str) -> None:
        claims = self._claims.get(key, {})
        claims.pop(container, None)
        self._lost_leases.pop((key, container), None)
        if not claims:
            self._claims.pop(key, None)

    def _forget_cause(self, container: str) -> None:
        holders = (registration.container for registration in self.registered.values())
        if container in self._causes and container not in self._registering.values() and container not in holders:
            del self._causes[container]

    def owner(self, key: Key) -> Claim | None:
        """Return the winning claim: that of the current holder, otherwise that of the container that started first."""
        claims = self._claims.get(key)
        if not claims:
            return None
        current = self.registered.get(key)
        if current is not None and current.container in claims:
            return claims[current.container]
        return min(claims.values(), key=lambda claim: (claim.started_at, claim.container))

    def is_outdated(self, key: Key) -> bool:
        """Return whether there is a registration with an address or a port that its container does not claim."""
        current = self.registered.get(key)
        if current is None:
            return False
        claim = self._claims.get(key, {}).get(current.container)
        if claim is None:
            return True
        if claim.body == current.body:
            return False
        return not _endpoints(current.body).issubset(_endpoints(claim.body))

    def may_renew(self, key: Key) -> bool:
        """Return whether there is a registration, and a heartbeat would attract no calls that must not come."""
        current = self.registered.get(key)
        if current is None or self.is_outdated(key):
            return False
        claim = self._claims[key][current.container]
        is_wrongly_ready = current.status == "ready" and claim.status != "ready"
        if not is_wrongly_ready:
            return True
        return claim.body == current.body  # an agent takes no status from a failed update

    def rejected_claims(self, key: Key) -> list[Claim]:
        """Return the claims that lose to the owner's claim on the same key."""
        owner = self.owner(key)
        return [claim for claim in self._claims.get(key, {}).values() if claim is not owner]

    def keys_of(self, container: str) -> frozenset[Key]:
        """Return the keys that a container claims."""
        return self._keys.get(container, frozenset())

    def lost_lease(self, claim: Claim) -> str | None:
        """Return the lease that the container last lost for this id since it started, if any."""
        return self._lost_leases.get((claim.key, claim.container))

    def next_action(self, key: Key) -> Action | None:
        """Return the next action for a key, or ``None`` if the registry is up to date.

        A container can exit while its registration is in flight. The cause is retained until the outcome is known, so
        that the deregistration can report it.
        """
        action = self._decide(key)
        previous = self._registering.pop(key, None)
        if isinstance(action, Register):
            self._registering[key] = action.claim.container
        if previous is not None:
            self._forget_cause(previous)
        return action

    def _decide(self, key: Key) -> Action | None:
        owner = self.owner(key)
        current = self.registered.get(key)
        if current is None:
            if owner is not None:
                return Register(owner)
            return Withdraw() if key in self.queued else None
        if owner is None or owner.container != current.container:
            return Remove(current, self._causes.get(current.container, NO_CAUSE))
        if current.is_abandoned and self.is_outdated(key):
            return Remove(current, Cause(detail=MOVED))
        if owner.body != current.body or current.unknown == "body":
            return Update(owner, current)
        if owner.status != current.status or current.unknown == "status":
            return SetStatus(owner, current)
        return None

    def must_remove(self, key: Key) -> bool:
        """Return whether the next action for a key is a removal."""
        return isinstance(self._decide(key), Remove)

    def abandon(self, key: Key) -> None:
        """Give up on updating a registration if it is outdated, so that it is removed instead."""
        if self.is_outdated(key):
            self.registered[key] = msgspec.structs.replace(self.registered[key], is_abandoned=True)

    # Outcomes

    def mark_registered(self, key: Key, registration: Registered) -> None:
        """Record a successful registration or update."""
        self.registered[key] = registration
        self.queued.discard(key)

    def mark_unknown(self, key: Key, field: Literal["body", "status"]) -> None:
        """Record that a new value is being sent. Until that succeeds, even the old value must be sent again."""
        if (current := self.registered.get(key)) is not None:
            self.registered[key] = msgspec.structs.replace(current, unknown=field)

    def mark_lost(self, key: Key, lease: str | None) -> bool:
        """Record that a registration was evicted, removed or taken over. Return whether the state changed."""
        current = self.registered.get(key)
        if current is None or current.lease != lease:
            return False
        del self.registered[key]
        if key in self.keys_of(current.container):
            self._lost_leases[key, current.container] = lease
        self._forget_cause(current.container)
        return True
