"""Losses: the instances that expired or crashed and have not been replaced, counted by service (feature level 13).

Without them, a service that has lost its last instance would look like one that was deregistered on purpose. Times are
those of the leader's wall clock, in Unix ms. Readers ignore a loss that has ended, so ending one needs no command.
"""

from __future__ import annotations

import msgspec

from discovery import limits
from discovery.store.tables.brakes import ServiceKey


class Loss(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The number of instances that a service has lost, and the time until which they count."""

    namespace: str
    service: str
    count: int
    until_ms: int


class Losses:
    """The losses of at most ``limits.LOSSES_MAX`` services, in the order of their latest loss."""

    __slots__ = ("services",)

    def __init__(self) -> None:
        self.services: dict[ServiceKey, Loss] = {}

    def load(self, rows: list[Loss]) -> None:
        """Add the rows of a snapshot."""
        self.services.update(((loss.namespace, loss.service), loss) for loss in rows)

    def on_failure(self, key: ServiceKey, now_ms: int, *, is_down: bool) -> None:
        """Count a lost instance. ``is_down`` means that the service has no ready one left."""
        old = self.services.pop(key, None)
        count = old.count if old is not None and old.until_ms > now_ms else 0
        self.services[key] = Loss(*key, count + 1, now_ms + (limits.LOSS_DOWN_MS if is_down else limits.LOSS_MS))
        if len(self.services) > limits.LOSSES_MAX:
            del self.services[next(iter(self.services))]

    def on_put(self, key: ServiceKey, now_ms: int, *, is_new: bool, is_ready: bool) -> None:
        """Let a new instance replace a lost one. Once an instance is ready, the remaining losses end sooner."""
        old = self.services.get(key)
        if old is None:
            return
        until_ms = min(old.until_ms, now_ms + limits.LOSS_MS) if is_ready else old.until_ms
        self.services[key] = Loss(*key, old.count - is_new, until_ms)
        if old.count == is_new:
            del self.services[key]

    def forget(self, key: ServiceKey) -> Loss | None:
        """Drop the loss of a service, and return it."""
        return self.services.pop(key, None)
