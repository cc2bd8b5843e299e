"""What is claimed, what is held, and what therefore has to be done next for an id. Pure.

Claims come from the containers that live, holdings from the answers of the registry. For each instance there is at most
one next action; whoever carries it out enters the outcome here and asks again, until there is nothing to do. So it does
not matter in which order events came, or which were lost.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from discovery.containers.model.desired import Claim, Key
from discovery.model import Status

DIED: Final = "container_died"
DEREGISTERED: Final = "deregistered"


class Cause(msgspec.Struct, frozen=True):
    """Why the claims of a container ended: the reason and detail of the registry's event."""

    reason: str = DEREGISTERED
    detail: str = ""


NO_CAUSE: Final = Cause()


class Registered(msgspec.Struct, frozen=True):
    """A registration of ours.

    Args:
        container: id of the container it is of.
        lease: its lease; ``None`` for one without.
        ttl_s: of the lease.
        revision: at which it was last changed, as far as we know.
    """

    container: str
    lease: str | None
    ttl_s: float
    revision: int
    body: Mapping[str, object]
    status: Status


class Register(msgspec.Struct, frozen=True):
    """Register a claim whose id nobody may have."""

    claim: Claim


class Update(msgspec.Struct, frozen=True):
    """Register a claim in the place of what we hold."""

    claim: Claim
    current: Registered


class SetStatus(msgspec.Struct, frozen=True):
    """Change nothing but the status."""

    claim: Claim
    current: Registered


class Remove(msgspec.Struct, frozen=True):
    """Deregister what we hold."""

    current: Registered
    cause: Cause


Action = Register | Update | SetStatus | Remove


class Planner:
    """The claims and holdings of an agent."""

    def __init__(self) -> None:
        self.registered: dict[Key, Registered] = {}
        self._claims: dict[Key, dict[str, Claim]] = {}
        self._keys: dict[str, frozenset[Key]] = {}
        self._causes: dict[str, Cause] = {}
        self._registering: dict[Key, str] = {}  # the container that is being registered
        self._lost_leases: dict[tuple[Key, str], str | None] = {}  # by id and container, while it claims the id

    def set_claims(self, container: str, claims: Sequence[Claim], cause: Cause = NO_CAUSE) -> set[Key]:
        """What a container claims from now on, instead of what it claimed before.

        Args:
            cause: why it claims less, when it does.

        Returns:
            The ids for which something may have to be done.
        """
        before = self._keys.pop(container, frozenset())
        now = {claim.key: claim for claim in claims}
        changed = {key for key in before if key not in now}
        for key in changed:
            self._causes[container] = cause
            self._withdraw(key, container)
        for key, claim in now.items():
            by_container = self._claims.setdefault(key, {})
            if by_container.get(container) != claim:
                by_container[container] = claim
                changed.add(key)
        if now:
            self._keys[container] = frozenset(now)
        self._forget_cause(container)
        return changed

    def _withdraw(self, key: Key, container: str) -> None:
        claims = self._claims.get(key, {})
        claims.pop(container, None)
        self._lost_leases.pop((key, container), None)
        if not claims:
            self._claims.pop(key, None)

    def _forget_cause(self, container: str) -> None:
        held = (one.container for one in self.registered.values())
        if container in self._causes and container not in self._registering.values() and container not in held:
            del self._causes[container]

    def owner(self, key: Key) -> Claim | None:
        """The claim that counts: of who holds the id already, else of the container that was started first."""
        claims = self._claims.get(key)
        if not claims:
            return None
        held = self.registered.get(key)
        if held is not None and held.container in claims:
            return claims[held.container]
        return min(claims.values(), key=lambda claim: (claim.started_at, claim.container))

    def rejected_claims(self, key: Key) -> list[Claim]:
        """The claims of other living containers on the same id: they are refused."""
        owner = self.owner(key)
        return [claim for claim in self._claims.get(key, {}).values() if claim is not owner]

    def keys_of(self, container: str) -> frozenset[Key]:
        """The ids that a container claims."""
        return self._keys.get(container, frozenset())

    def lost_lease(self, claim: Claim) -> str | None:
        """Return the lease that the container last lost for this id since it started, if any."""
        return self._lost_leases.get((claim.key, claim.container))

    def claimed_keys(self) -> Iterable[Key]:
        """Every id that a living container claims."""
        return tuple(self._claims)

    def next_action(self, key: Key) -> Action | None:
        """What has to be done for an id, ``None`` when all is as it should be.

        Why a container died is remembered while it is being registered: it may be held before that is known.
        """
        action = self._decide(key)
        before = self._registering.pop(key, None)
        if isinstance(action, Register):
            self._registering[key] = action.claim.container
        if before is not None:
            self._forget_cause(before)
        return action

    def _decide(self, key: Key) -> Action | None:
        owner, held = self.owner(key), self.registered.get(key)
        if held is None:
            return None if owner is None else Register(owner)
        if owner is None or owner.container != held.container:
            return Remove(held, self._causes.get(held.container, NO_CAUSE))
        if owner.body != held.body:
            return Update(owner, held)
        return None if owner.status == held.status else SetStatus(owner, held)

    # Outcomes

    def mark_registered(self, key: Key, held: Registered) -> None:
        """It is registered so."""
        self.registered[key] = held

    def mark_lost(self, key: Key, lease: str | None) -> bool:
        """It is not ours any more: it was evicted, removed, or another holder has the id. Whether that was news."""
        held = self.registered.get(key)
        if held is None or held.lease != lease:
            return False
        del self.registered[key]
        if key in self.keys_of(held.container):
            self._lost_leases[key, held.container] = lease
        self._forget_cause(held.container)
        return True
