"""Pace the direct reads of a source that fails. No I/O.

Services that need a confirmation wait here without causing requests. After each delay one of them tries, in turn, and
its success releases all. A failure that affects only one namespace delays only that namespace.
"""

from __future__ import annotations

from typing import Final

import msgspec

from discovery.sync.engine.model import Key, SourceUnavailable

DELAY_S_MIN: Final = 0.5
DELAY_S_MAX: Final = 2.0  # short, because it adds to the time to converge after an outage


class _Outage(msgspec.Struct):
    """Consecutive failures, and the services that wait for their end, oldest first."""

    reason: str = ""
    delay_s: float = 0.0
    retry_at: float = 0.0
    waiting: dict[Key, None] = {}


class SourceBackoff:
    """The outages of a source, by namespace. The namespace ``""`` stands for the whole source."""

    def __init__(self) -> None:
        self._outages: dict[str, _Outage] = {}

    def reasons(self) -> list[str]:
        """Return why services are waiting. Any thread may call this."""
        return [outage.reason for outage in list(self._outages.values())]

    def hold(self, key: Key, now: float) -> str | None:
        """Make a service wait and return the reason, or return ``None`` if it may be read."""
        for outage in self._affecting(key):
            if now < outage.retry_at:
                outage.waiting[key] = None
                return outage.reason
        return None

    def discard(self, key: Key) -> None:
        """Stop a service from waiting."""
        for outage in self._affecting(key):
            outage.waiting.pop(key, None)

    def failed(self, key: Key, error: SourceUnavailable, now: float) -> None:
        """Record a failed read, and make its service wait."""
        outage = self._outages.setdefault(error.namespace, _Outage(str(error)))
        outage.reason = str(error)
        outage.delay_s = min(max(DELAY_S_MIN, 2 * outage.delay_s), DELAY_S_MAX)
        outage.retry_at = now + outage.delay_s
        outage.waiting[key] = None

    def succeeded(self, key: Key) -> list[Key]:
        """Record a successful read, and return the services that it releases."""
        ended = [self._outages.pop(scope) for scope in ("", key[0]) if scope in self._outages]
        return [waiting for outage in ended for waiting in outage.waiting]

    def due(self, now: float) -> list[Key]:
        """Return the next service of each outage whose delay is over. Forget outages for which none is waiting."""
        self._outages = {scope: outage for scope, outage in self._outages.items() if outage.waiting}
        return [next(iter(outage.waiting)) for outage in self._outages.values() if now >= outage.retry_at]

    def _affecting(self, key: Key) -> list[_Outage]:
        return [self._outages[scope] for scope in ("", key[0]) if scope in self._outages]
