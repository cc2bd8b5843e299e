"""Operator drains, which outlast the lease of their instance.

A client that lost its lease registers again without knowing that an operator took it out of service, so the store
has to remember. A status request without a lease comes from an operator; one that names the lease comes from the
instance's own client, the holder. A retained drain applies only to a holder that registers again.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from discovery import limits
from discovery.command import Register, SetStatus
from discovery.model import EventKind, Status

InstanceKey = tuple[str, str, str]  # namespace, service, id
_LEASE_LOST: Final = ("expired", "revoked")


class Drain(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An operator's decision to keep an instance out of service.

    Args:
        reported: the holder's latest status during the drain. It applies when the operator sets ``ready``.
        lost_ms: log time at which the instance lost its lease; ``None`` while it is registered.
        owner: the token that set the drain, or empty.
    """

    key: InstanceKey
    status: Literal["draining", "maintenance"]
    reported: Status = "ready"
    lost_ms: int | None = None
    owner: str = ""


class Drains:
    """The drains of leased instances. Empty below :data:`discovery.core.feature_levels.RETENTION`."""

    __slots__ = ("_absent", "_absent_by_owner", "_present")

    def __init__(self) -> None:
        self._present: dict[InstanceKey, Drain] = {}
        self._absent: dict[InstanceKey, Drain] = {}  # oldest first
        self._absent_by_owner: dict[str, dict[InstanceKey, None]] = {}

    def rows(self) -> list[Drain]:
        """Return all drains, in an order from which :meth:`put` rebuilds the same table."""
        return [*self._present.values(), *self._absent.values()]

    def put(self, drain: Drain) -> None:
        """Add or replace a drain. If too many are retained, the owner with the most loses its oldest."""
        self.discard(drain.key)
        if drain.lost_ms is None:
            self._present[drain.key] = drain
            return
        self._absent[drain.key] = drain
        by_owner = self._absent_by_owner
        by_owner.setdefault(drain.owner, {})[drain.key] = None
        if len(self._absent) > limits.DRAINS_RETAINED_MAX:
            largest = max(by_owner, key=lambda owner: (len(by_owner[owner]), owner))
            self.discard(next(iter(by_owner[largest])))

    def discard(self, key: InstanceKey) -> None:
        """End the drain of an instance, if it has one."""
        self._present.pop(key, None)
        if (drain := self._absent.pop(key, None)) is not None:
            keys = self._absent_by_owner[drain.owner]
            del keys[key]
            if not keys:
                del self._absent_by_owner[drain.owner]

    def on_status(self, command: SetStatus, owner: str) -> Status:
        """Record an accepted status request, and return the status that the instance gets."""
        key, status = (command.namespace, command.service, command.id), command.status
        drain = self._present.get(key)
        if command.holder:
            if drain is None:
                return status
            self.put(replace(drain, reported=status))
            return drain.status
        reported = drain.reported if drain else "ready"
        match status:
            case "draining" | "maintenance":
                self.put(Drain(key, status, reported, owner=owner))
            case _:
                self.discard(key)
        return reported if status == "ready" else status

    def after_registration(self, command: Register, now_ms: int) -> Drain | None:
        """Return the drain that an instance would have after registering with a lease. Changes nothing."""
        spec = command.instance
        key = (spec.namespace, spec.service, spec.id)
        drain = self._present.get(key) or self._absent.get(key)
        if drain is None:
            return None
        if drain.lost_ms is None and command.status_given and not command.holder:
            return None  # a deliberate replacement of the instance and its status
        if drain.lost_ms is not None and not command.holder:
            return None  # a new process; any lease counts, because a client may have missed the reply with its last one
        if drain.lost_ms is not None and now_ms - drain.lost_ms >= limits.DRAIN_RETENTION_MS:
            return None
        reports = command.status_given or not command.holder
        return replace(drain, reported=spec.status if reports else drain.reported, lost_ms=None)

    def on_removal(self, key: InstanceKey, reason: EventKind, now_ms: int) -> None:
        """Retain the drain of an instance that lost its lease. Any other removal ends it."""
        drain = self._present.pop(key, None)
        if drain is not None and reason in _LEASE_LOST:
            self.put(replace(drain, lost_ms=now_ms))
