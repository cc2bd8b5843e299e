"""Decide whether a replica may write from its cache, or must first read the source directly. No I/O.

All replicas write, and none is a leader. A cache can be out of date without knowing it, and the source's versions
cannot be compared, because they go backward when it is restored. A replica therefore writes from its cache only if
no other process has written the service since the cache last matched the registry. A single replica rarely reads
directly.
"""

from collections.abc import Callable, Collection
from typing import Final

import msgspec

from discovery.base.reserved_keys.sync_keys import ManagedSettings
from discovery.base.retry.backoff import retry_delay_s
from discovery.integrations.syncs.engine.model import ActualState, DesiredState, Key, SourceUnavailable, Version

SUSPECT_S: Final = 30.0  # after a sign that the cache lags, every write is confirmed for this long
RECHECK_S: Final = 1.0  # time between reads of a service whose cached state or settings are known to be stale
REPAIRS_MAX: Final = 3  # identical repairs of one service, after which the other writer is assumed to be persistent
REPAIR_GAP_S: Final = 5.0  # repairs that are further apart are unrelated
CONTEST_S: Final = 30.0  # how long the other writer is then left alone
LATE_WRITE_S: Final = 300.0  # how long the settings write of a paused replica is expected
DELAY_S_MIN: Final = 0.5  # between direct reads that fail
DELAY_S_MAX: Final = 2.0  # short, because it adds to the time to converge after an outage


class _Repairs(msgspec.Struct, frozen=True):
    """Consecutive repairs that restored the same state."""

    desired: DesiredState
    count: int
    until: float


class Trust:
    """One replica's record of where its cache matches the registry."""

    def __init__(self) -> None:
        self._revisions: dict[Key, dict[str, int]] = {}
        self._claims: dict[Key, int] = {}
        self._stale: set[Key] = set()
        self._lost: set[Key] = set()
        self._repairs: dict[Key, _Repairs] = {}
        self._late_settings: dict[Key, dict[ManagedSettings, float]] = {}
        self._suspect_until = float("-inf")

    def instance_count(self) -> int:
        """Return the number of instances that were registered when their services were last reconciled."""
        return sum(map(len, list(self._revisions.values())))

    def written_by_others(self, key: Key, version: Version) -> bool:
        """Return whether the service differs from what this replica last saw or wrote."""
        known = self._revisions.get(key, {})
        if version.ids is not None:
            known = {id: known[id] for id in version.ids if id in known}
        return (known, self._claims.get(key, 0)) != (version.instances, version.claim)

    def services(self) -> Collection[Key]:
        """Return the services in which the owner had instances when they were last reconciled."""
        return self._revisions.keys()

    def ids(self, key: Key) -> Collection[str]:
        """Return the IDs that this replica last saw or wrote in a service."""
        return self._revisions.get(key, {}).keys()

    def revision(self, key: Key, id: str) -> int:
        """Return the revision of an instance that this replica last saw or wrote, or 0."""
        return self._revisions.get(key, {}).get(id, 0)

    def accept(self, key: Key, id: str, revision: int) -> None:
        """Record that the cache may overwrite this revision of an instance. 0 stands for its absence."""
        if revision:
            self._revisions.setdefault(key, {})[id] = revision
        elif (known := self._revisions.get(key)) and known.pop(id, 0) and not known:
            del self._revisions[key]

    def is_stale(self, key: Key) -> bool:
        """Return whether the cache differed from the last direct read of the service, and has not caught up since."""
        return key in self._stale

    def allows_cache(self, key: Key, version: Version, now: float) -> bool:
        """Return whether the cache may be written without confirmation."""
        return now >= self._suspect_until and not self.is_stale(key) and not self.written_by_others(key, version)

    def record(self, key: Key, version: Version, *, stale: bool = False) -> None:
        """Record the version of a service after reconciling it, and whether the cache differs from it."""
        self._lost.discard(key)
        for id in {*self.ids(key), *version.instances} if version.ids is None else version.ids:
            self.accept(key, id, version.instances.get(id, 0))
        self._claims.pop(key, None)
        if version.claim:
            self._claims[key] = version.claim
        if stale:
            self._stale.add(key)
        else:
            self._stale.discard(key)

    def suspect(self, at: float) -> None:
        """Record the time of a sign that the whole cache may be out of date."""
        self._suspect_until = max(self._suspect_until, at + SUSPECT_S)

    def suspect_s(self, now: float) -> float:
        """Return for how much longer every write must be confirmed."""
        return max(0.0, self._suspect_until - now)

    def lease_lost(self, held: Callable[[Key], bool]) -> None:
        """Record that the services for which ``held`` is true have lost their lease."""
        for key in filter(held, {*self._revisions, *self._claims}):
            self._revisions.pop(key, None)
            self._claims.pop(key, None)
            self._repairs.pop(key, None)
            self._lost.add(key)

    def begin_restore(self, key: Key, actual: ActualState) -> bool:
        """Return whether missing data may be added from the cache when the source cannot confirm it.

        That is so if the service has lost its lease, or has none of the owner's instances, unless there is a sign that
        it was emptied on purpose. This lasts until :meth:`end_restore`, so that an interrupted restore resumes.
        """
        if not (
            actual.instances or actual.has_more or self.is_stale(key) or self.written_by_others(key, actual.version)
        ):
            self._lost.add(key)
        return key in self._lost

    def end_restore(self, key: Key) -> None:
        """Record that nothing is missing from a service."""
        self._lost.discard(key)

    def repaired(self, key: Key, desired: DesiredState, now: float) -> None:
        """Record that this replica undid another writer's change."""
        count = self._repair_count(key, desired, now) + 1
        self._repairs[key] = _Repairs(desired, count, now + (REPAIR_GAP_S if count < REPAIRS_MAX else CONTEST_S))

    def wrote(self, key: Key, desired: DesiredState) -> None:
        """Record a write of ``desired``, which ends a series of repairs to another state."""
        if key in self._repairs and self._repairs[key].desired != desired:
            del self._repairs[key]

    def is_contested(self, key: Key, desired: DesiredState, now: float) -> bool:
        """Return whether another writer keeps undoing ``desired``, so that repairing it would only cause flapping."""
        return self._repair_count(key, desired, now) >= REPAIRS_MAX

    def expect_late(self, key: Key, settings: ManagedSettings, now: float) -> None:
        """Record that this replica completes or overrules a claim whose settings another replica may still write.

        A claim and its settings cannot be written atomically, and a change of settings causes no event.
        """
        self._late_settings.setdefault(key, {})[settings] = now + LATE_WRITE_S

    def late_settings(self, key: Key) -> Collection[ManagedSettings]:
        """Return the settings that may still appear."""
        return self._late_settings.get(key, {}).keys()

    def expire(self, now: float) -> None:
        """Forget old repairs and late settings."""
        for key, deadlines in list(self._late_settings.items()):
            self._late_settings[key] = {settings: until for settings, until in deadlines.items() if now < until}
            if not self._late_settings[key]:
                del self._late_settings[key]
        self._repairs = {key: repairs for key, repairs in self._repairs.items() if now < repairs.until}

    def _repair_count(self, key: Key, desired: DesiredState, now: float) -> int:
        repairs = self._repairs.get(key)
        return repairs.count if repairs and now < repairs.until and repairs.desired == desired else 0


class _Outage(msgspec.Struct):
    """Consecutive failures, and the services that wait for their end, oldest first."""

    reason: str = ""
    failures: int = 0
    retry_at: float = 0.0
    waiting: dict[Key, None] = {}


class SourceBackoff:
    """The outages of a source, by namespace. The namespace ``""`` stands for the whole source.

    Services that need a confirmation wait here without causing requests. After each delay one of them tries, in turn,
    and its success releases all.
    """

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
        outage.failures += 1
        outage.retry_at = now + retry_delay_s(outage.failures, DELAY_S_MAX, min_s=DELAY_S_MIN)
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
