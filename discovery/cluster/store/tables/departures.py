"""Departures: the removed instances that their agents must not bring back as they remember them.

An agent restores what the registry lost while the two were apart. It cannot tell an expiry from a deregistration that
it missed, or know that an operator drained the instance first. The store therefore remembers both, from feature level
12, until the instance is registered again. From level 13 they are dated, and backups hold them.
"""

from typing import Final, Literal

import msgspec
from msgspec.structs import astuple

from discovery.base import limits
from discovery.base.model import EventKind, Instance
from discovery.base.traffic.health import Hold, hold_of

Cause = Literal["deregistered"] | Hold
DepartureKey = tuple[str, str, str, str]
"""The namespace, service and ID of an instance, and its Consul node. Another node can reuse the ID."""
INVOLUNTARY: Final = ("expired", "check_failed")
"""The reasons for a removal that no client or operator asked for."""


class Departure(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A deregistration, or the status with which an instance was removed involuntarily.

    Args:
        unseen: its agent had failed or is unknown. These have a limit of their own, so that the routine
            deregistrations on other hosts do not displace them.
        revision: the last one before the departure; 0 below feature level 13.
    """

    key: DepartureKey
    cause: Cause
    unseen: bool
    revision: int = 0

    def row(self) -> tuple[object, ...]:
        """Return the stored form. Without a revision it is that of feature level 12."""
        return astuple(self) if self.revision else astuple(self)[:-1]


class Departures:
    """The most recent departures."""

    __slots__ = ("_seen", "_unseen")

    def __init__(self) -> None:
        self._seen: dict[DepartureKey, Departure] = {}  # oldest first
        self._unseen: dict[DepartureKey, Departure] = {}

    def rows(self) -> list[Departure]:
        """Return all departures, in an order from which :meth:`put` rebuilds the same table."""
        return [*self._seen.values(), *self._unseen.values()]

    def put(self, departure: Departure) -> None:
        """Add or replace a departure, and forget the oldest of its kind if there are too many."""
        self._discard(departure.key)
        table = self._unseen if departure.unseen else self._seen
        table[departure.key] = departure
        if len(table) > limits.DEPARTURES_MAX:
            del table[next(iter(table))]

    def _discard(self, key: DepartureKey) -> None:
        self._seen.pop(key, None)
        self._unseen.pop(key, None)

    def cause(self, spec: Instance, created: int, base: int, *, only_unseen: bool = False) -> Cause | None:
        """Return how an instance departed, or ``None`` if it was in service and nobody asked for its removal.

        Args:
            created: the revision at which the instance was created. A departure from a backup can be older than that.
            base: the first revision after the last restore.
            only_unseen: ignore a departure unless it is :attr:`Departure.unseen`.
        """
        for key in _keys(spec):
            departure = self._unseen.get(key)
            if not only_unseen:
                departure = self._seen.get(key) or departure
            if departure is not None and not 0 < departure.revision < min(created, base):
                return departure.cause
        return None

    def on_registration(self, spec: Instance) -> None:
        """Forget the departure of an instance that exists again."""
        if (self._seen or self._unseen) and spec.mirror is None:
            for key in _keys(spec):
                self._discard(key)

    def on_removal(self, spec: Instance, reason: EventKind, revision: int, *, agent_failed: bool) -> None:
        """Remember the removal of an instance that has an agent, unless that agent may undo it."""
        cause: Cause | None = hold_of(spec.status) if reason in INVOLUNTARY else "deregistered"
        if cause is not None:
            self.put(Departure(_keys(spec)[-1], cause, agent_failed, revision))

    def on_missing(self, namespace: str, service: str, id: str, revision: int) -> None:
        """Remember the deregistration of an instance that does not exist. It may have expired a moment ago."""
        self.put(Departure((namespace, service, id, ""), "deregistered", unseen=True, revision=revision))


def _keys(spec: Instance) -> tuple[DepartureKey, DepartureKey]:
    return (spec.namespace, spec.service, spec.id, ""), (spec.namespace, spec.service, spec.id, spec.node)
