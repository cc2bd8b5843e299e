"""Drains: ``draining`` and ``maintenance`` statuses set by operators, which outlast the lease of their instance.

These are the rules of feature levels 7 to 13 (:mod:`discovery.cluster.store.apply.drains`).
From level 14 the table only shrinks: see :mod:`discovery.cluster.store.apply.intents`.

A client that lost its lease registers again without knowing that an operator took it out of service, so the store has
to remember the drain.

A request that names a lease (``command.holder``) comes from the instance's own client, the *holder*. A status request
without one comes from an operator. A drain that is retained after a lost lease applies only to a registration that
names a lease. The *owner* of a drain is unrelated: it is the token that the drain is charged to.
"""

from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.command import Register, SetStatus
from discovery.base.model import EventKind, Instance, Status

InstanceKey = tuple[str, str, str]  # namespace, service, id
_LEASE_LOST: Final = ("expired", "revoked")


class Drain(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An operator's decision to keep an instance out of service.

    Args:
        reported: the holder's latest status. It applies when the operator sets ``ready``.
        lost_ms: log time at which the instance lost its lease; ``None`` while it is registered.
        owner: the token that set the drain, or empty.
    """

    key: InstanceKey
    status: Literal["draining", "maintenance"]
    reported: Status = "ready"
    lost_ms: int | None = None
    owner: str = ""


class Drains:
    """The drains of leased instances. The table is empty below feature level 7."""

    __slots__ = ("_registered", "_retained", "_retained_by_owner")

    def __init__(self) -> None:
        self._registered: dict[InstanceKey, Drain] = {}  # the instance is in the catalog
        self._retained: dict[InstanceKey, Drain] = {}  # the instance lost its lease; oldest first
        self._retained_by_owner: dict[str, dict[InstanceKey, None]] = {}

    def get(self, key: InstanceKey) -> Drain | None:
        """Return the drain of an instance, which may have lost its lease."""
        return self._registered.get(key) or self._retained.get(key)

    def rows(self) -> list[Drain]:
        """Return all drains, in an order from which :meth:`put` rebuilds the same table."""
        return [*self._registered.values(), *self._retained.values()]

    def put(self, drain: Drain) -> None:
        """Add or replace a drain. If too many are retained, the owner with the most loses its oldest."""
        self.discard(drain.key)
        if drain.lost_ms is None:
            self._registered[drain.key] = drain
            return
        self._retained[drain.key] = drain
        by_owner = self._retained_by_owner
        by_owner.setdefault(drain.owner, {})[drain.key] = None
        if len(self._retained) > limits.DRAINS_RETAINED_MAX:
            largest = max(by_owner, key=lambda owner: (len(by_owner[owner]), owner))
            self.discard(next(iter(by_owner[largest])))

    def discard(self, key: InstanceKey) -> None:
        """End the drain of an instance, if it has one."""
        self._registered.pop(key, None)
        if (drain := self._retained.pop(key, None)) is not None:
            keys = self._retained_by_owner[drain.owner]
            del keys[key]
            if not keys:
                del self._retained_by_owner[drain.owner]

    def on_status(self, command: SetStatus, owner: str, *, is_unready: bool) -> Status:
        """Record an accepted status request, and return the status that the instance gets.

        Args:
            is_unready: a drain that starts now must end in ``not_ready``, unless the holder reports otherwise.
        """
        key, status = (command.namespace, command.service, command.id), command.status
        drain = self._registered.get(key)
        if command.holder:
            if drain is None:
                return status
            self.put(replace(drain, reported=status))
            return drain.status
        reported = drain.reported if drain else "ready"
        match status:
            case "draining" | "maintenance":
                self.put(Drain(key, status, "not_ready" if is_unready else reported, owner=owner))
            case _:
                self.discard(key)
        return reported if status == "ready" else status

    def after_registration(self, command: Register, now_ms: int) -> Drain | None:
        """Return the drain that an instance would have after registering with a lease. Changes nothing."""
        spec = command.instance
        key = (spec.namespace, spec.service, spec.id)
        drain = self.get(key)
        if drain is None or spec.mirror is not None:
            return None
        if drain.lost_ms is None and command.status_given and not command.holder:
            return None  # a deliberate replacement of the instance and its status
        if drain.lost_ms is not None and not command.holder:
            # A client that names no previous lease is a new process, so the drain does not apply. The lease need not
            # be the latest one, because the client may have missed the response that contained it.
            return None
        if drain.lost_ms is not None and now_ms - drain.lost_ms >= limits.DRAIN_RETENTION_MS:
            return None
        sets_status = command.status_given or not command.holder
        return replace(drain, reported=spec.status if sets_status else drain.reported, lost_ms=None)

    def on_replacement(self, spec: Instance) -> None:
        """End the drain of an instance that was registered without one.

        A mirrored instance leaves a retained drain in place, for the client that may yet return.
        """
        key = (spec.namespace, spec.service, spec.id)
        if spec.mirror is None or key in self._registered:
            self.discard(key)

    def on_removal(self, key: InstanceKey, reason: EventKind, now_ms: int) -> None:
        """Retain the drain of an instance that lost its lease. Any other removal ends it."""
        drain = self._registered.pop(key, None)
        if drain is not None and reason in _LEASE_LOST:
            self.put(replace(drain, lost_ms=now_ms))
