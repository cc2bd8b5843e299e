"""Compare desired and actual registrations, and decide the next action for each instance. No I/O.

A claim is a registration that a running container should have. The actual state comes from the registry's responses.
Each instance has at most one next action. The caller performs it, records the outcome and repeats until no action is
left. The result therefore does not depend on the order of events or on lost events.

A registration is *outdated* if it has an address or a port that its container no longer has. Another container may have
it by now, so the lease must not be renewed: a heartbeat tells a cut-off agent to serve the registration and restore it.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, Literal, Protocol

import msgspec

from discovery.base.model import Status
from discovery.base.traffic import reach
from discovery.containers.model.desired import MOVED, Claim, Key

DIED: Final = "container_died"
_ADDRESS_META: Final = (reach.PUBLISHED, reach.CLUSTER_ADDRESS)


class Cause(msgspec.Struct, frozen=True):
    """The reason why a container's claims ended, as the fields of the deregistration."""

    reason: str = "deregistered"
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


class Put(msgspec.Struct, frozen=True):
    """Action: replace the current registration with a claim. Without one, its instance id must be free."""

    claim: Claim
    current: Registered | None = None


class SetStatus(msgspec.Struct, frozen=True):
    """Action: change only the status."""

    claim: Claim
    current: Registered


class Remove(msgspec.Struct, frozen=True):
    """Action: deregister the current registration or, without one, take back an unconfirmed one."""

    current: Registered | None
    cause: Cause


Action = Put | SetStatus | Remove


def _endpoints(body: Mapping[str, Any]) -> set[object]:
    """Return the addresses and ports that callers can get from a registration, or from the API's view of it."""
    meta = body.get("meta", {})
    return {
        *body.get("addresses", ()),
        *((port.get("name") or "", port["port"], port["protocol"]) for port in body.get("ports", ())),
        *((key, meta[key]) for key in _ADDRESS_META if key in meta),
    }


class Planner:
    """The claims and the current registrations of one tracker.

    Attributes:
        unconfirmed: the container of each registration that has failed, but that the agent or the registry may have.
    """

    def __init__(self) -> None:
        self.registered: dict[Key, Registered] = {}
        self.unconfirmed: dict[Key, str] = {}
        self._claims: dict[Key, dict[str, Claim]] = {}
        self._keys: dict[str, set[Key]] = {}
        self._causes: dict[Key, dict[str, Cause]] = {}  # of the ended claims, until the key needs no more action
        self._lost_leases: dict[tuple[Key, str], str | None] = {}  # by key and container, while it claims the key

    def set_claims(self, container: str, claims: Sequence[Claim], cause: Cause = NO_CAUSE) -> set[Key]:
        """Replace a container's claims, and return the keys that may need an action. ``cause`` is why any has ended."""
        keys = {claim.key for claim in claims}
        changed = self._keys.pop(container, set()) - keys
        for key in changed:
            self._causes.setdefault(key, {})[container] = cause
            self._lost_leases.pop((key, container), None)
            del self._claims[key][container]
            if not self._claims[key]:
                del self._claims[key]
        for claim in claims:
            by_container = self._claims.setdefault(claim.key, {})
            if by_container.get(container) != claim:
                by_container[container] = claim
                changed.add(claim.key)
        if keys:
            self._keys[container] = keys
        return changed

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
        return claim.body != current.body and not _endpoints(current.body) <= _endpoints(claim.body)

    def may_renew(self, key: Key) -> bool:
        """Return whether there is a registration, and a heartbeat would attract no calls that must not come."""
        current = self.registered.get(key)
        if current is None or self.is_outdated(key):
            return False
        claim = self._claims[key][current.container]
        is_wrongly_ready = current.status == "ready" and claim.status != "ready"
        return not is_wrongly_ready or claim.body == current.body  # an agent takes no status from a failed update

    def is_accurate(self, key: Key) -> bool:
        """Return whether a registration is right about where calls succeed, although no request may have passed."""
        if not self.may_renew(key):
            return False
        current = self.registered[key]
        return current.status != "ready" or self._claims[key][current.container].status == "ready"

    def claims(self, key: Key) -> Collection[Claim]:
        """Return the owner's claim on a key, and those that lose to it."""
        return self._claims.get(key, {}).values()

    def leases_of(self, container: str) -> list[tuple[Key, str]]:
        """Return the instances that a container claims and holds, with their leases."""
        held = ((key, self.registered.get(key)) for key in self._keys.get(container, ()))
        return [(key, each.lease) for key, each in held if each and each.lease and each.container == container]

    def lost_lease(self, claim: Claim) -> str | None:
        """Return the lease that the container last lost for this id since it started, if any."""
        return self._lost_leases.get((claim.key, claim.container))

    def next_action(self, key: Key) -> Action | None:
        """Return the next action for a key, or ``None`` if the registry is up to date."""
        owner = self.owner(key)
        current = self.registered.get(key)
        causes = self._causes.get(key, {})
        if current is None:
            if owner is not None:
                return Put(owner)
            return Remove(None, causes.get(self.unconfirmed[key], NO_CAUSE)) if key in self.unconfirmed else None
        if owner is None or owner.container != current.container:
            return Remove(current, causes.get(current.container, NO_CAUSE))
        if current.is_abandoned and self.is_outdated(key):
            return Remove(current, Cause(detail=MOVED))
        if owner.body != current.body or current.unknown == "body":
            return Put(owner, current)
        if owner.status != current.status or current.unknown == "status":
            return SetStatus(owner, current)
        return None

    def abandon(self, key: Key) -> bool:
        """Give up on updating a registration if it is outdated, so that it is removed instead. Return whether it is."""
        if is_outdated := self.is_outdated(key):
            self.registered[key] = msgspec.structs.replace(self.registered[key], is_abandoned=True)
        return is_outdated

    # Outcomes

    def mark_registered(self, key: Key, registration: Registered) -> None:
        """Record a successful registration or update."""
        self.registered[key] = registration
        self.unconfirmed.pop(key, None)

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
        if current.container in self._claims.get(key, ()):
            self._lost_leases[key, current.container] = lease
        return True

    def mark_settled(self, key: Key) -> None:
        """Record that a key has neither an action nor a request in flight, whose outcome might need a cause."""
        self._causes.pop(key, None)
