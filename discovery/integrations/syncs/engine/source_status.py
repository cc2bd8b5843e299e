"""What the replicas of a sync record about their source: which one it is, and whether any of them reaches it.

:class:`SourceClaim` keeps a second source out, since two under one name would each remove the instances of the other.
The key ``source`` holds the identity of the first that had records, and ends with its data.

:class:`Staleness` marks the sync as stale, and decides when its data has expired. A replica that follows its source
holds a ``connected`` key with a short lease. One that is cut off and finds no such key creates the stale key, and only
a connected replica deletes it. The stale key has a shared lease, so it survives a restart and ends with the data. The
leader creates it for a site whose replicas are dead or frozen.

A replica that follows only some parts lists them in its ``connected`` key. The sync is then stale, but no replica
expires those parts.
"""

import contextlib
import logging
import math
from collections.abc import Callable, Iterator
from http import HTTPStatus
from typing import Final

import msgspec

from discovery.base.reserved_keys import core_keys, sync_keys
from discovery.client.renewal import Renewal
from discovery.integrations.syncs.engine.leases import ANNOUNCE_RETRY_S, Leases
from discovery.integrations.syncs.engine.model import (
    RunSettings,
    SourceHealth,
    SourceIdentity,
    SourceUnavailable,
    excerpt,
)
from discovery.integrations.syncs.engine.observer import Observer
from discovery.integrations.syncs.engine.registry import PermanentError, RegistryClient, TemporaryError

logger: Final = logging.getLogger(__name__)

REMEMBERED_MAX: Final = 256  # IDs, and addresses, of one source
CONNECTED_TTL_S: Final = 10.0  # how long a replica that has died still counts as connected
GRACE_S: Final = 1.0  # a shorter outage, such as a move to another server of the source, is not marked
_NAME_OPTIONS: Final = {sync_keys.CLUSTER: "--site", sync_keys.KUBERNETES: "--cluster"}


class SourceConflict(Exception):
    """The sync mirrors another source, so this replica must not write. The message has the remedy."""


def is_same_source(stored: SourceIdentity, own: SourceIdentity) -> bool:
    """Return whether two identities are of one source. A restore changes its IDs, but not its name or addresses."""
    if not set(stored.scope) <= set(own.scope):
        return False
    if _has_mistyped_filter(stored, own):
        return False
    if set(stored.ids) & set(own.ids):
        return True
    if stored.name and own.name and stored.name != own.name:
        return False
    return not (stored.ids and own.ids) or bool(set(stored.addresses) & set(own.addresses))


def _has_mistyped_filter(stored: SourceIdentity, own: SourceIdentity) -> bool:
    return own.matches_nothing and bool(stored.filters) and not set(own.filters) <= set(stored.filters)


def merge_identities(stored: SourceIdentity, own: SourceIdentity) -> SourceIdentity:
    """Return the identity that recognizes all replicas, which may use different servers or have missed a restore."""

    def union(old: tuple[str, ...], new: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(dict.fromkeys((*old, *new)))[-REMEMBERED_MAX:]

    ids = union(stored.ids, own.ids)
    addresses = union(stored.addresses, own.addresses)
    scope = union(stored.scope, own.scope)
    return SourceIdentity(own.name or stored.name, ids, addresses, scope, union(stored.filters, own.filters))


def read_identity(registry: RegistryClient) -> SourceIdentity | None:
    """Return the stored identity of a sync's source, for an adapter that needs it to load. Raises SourceUnavailable."""
    try:
        path = f"kv/{registry.owner.prefix}{sync_keys.SOURCE}?consistency=strong"
        response = registry.request("GET", path, allow=(404,))
    except (TemporaryError, PermanentError) as error:
        raise SourceUnavailable(f"cannot read the identity of the source from the registry: {error}") from error
    return core_keys.decode(response.body, SourceIdentity) if response.ok else None


class SourceClaim:
    """One replica's check of its source against the stored identity."""

    def __init__(
        self, registry: RegistryClient, observer: Observer, leases: Leases, clock: Callable[[], float]
    ) -> None:
        self._registry = registry
        self._observer = observer
        self._leases = leases
        self._clock = clock
        self._key = f"{registry.owner.prefix}{sync_keys.SOURCE}"
        self._published: SourceIdentity | None = None
        self._retry_at = clock()

    def verify(self, own: SourceIdentity | None) -> None:
        """Raise SourceConflict if the observer's copy of the keys names another source. ``None`` is unknown."""
        stored, owner = self._observer.source, self._registry.owner
        if own is not None and stored is not None and not is_same_source(stored, own):
            cause = f"mirrors another source: {_describe(stored)}, not {_describe(own)}"
            if is_same_source(stored, msgspec.structs.replace(own, matches_nothing=False)):
                cause = f"ran with {stored.filters[-1]}, and matches nothing with {own.filters[0]}"
            raise SourceConflict(
                f"the sync {owner.sync} {cause}. "
                f"Correct the options, or choose another {_NAME_OPTIONS.get(owner.kind, '--name')}. "
                f"To replace the source, stop its replicas and run `discovery kv delete {self._key}`"
            )

    def hold(self, own: SourceIdentity | None) -> None:
        """Verify the identity, and store it if it is new. Raises SourceConflict and the errors of the registry."""
        self.verify(own)
        while own is not None and self._is_due(own) and not self._store(own):
            self._observer.refresh_keys(force=True)  # another replica was first
            self.verify(own)

    def _is_due(self, own: SourceIdentity) -> bool:
        if not self._observer.covers_source_key():  # every write would fail its comparison
            return False
        return (self._observer.source is None or own != self._published) and self._clock() >= self._retry_at

    def _store(self, own: SourceIdentity) -> bool:
        """Add an identity to the key. Return false if the key or its lease has changed since it was read."""
        observer = self._observer
        merged = own if observer.source is None else merge_identities(observer.source, own)
        if merged != observer.source:
            try:
                lease = self._leases.any()
                path = f"kv/{self._key}?lease={lease}&if_revision={observer.source_revision}"
                response = self._registry.request("PUT", path, msgspec.json.encode(merged), allow=(404, 412))
            except PermanentError as error:  # a full quota must not stop the removal of instances
                logger.debug("cannot store the identity of the source: %s", error)
                self._retry_at = self._clock() + ANNOUNCE_RETRY_S
                return True
            if response.status == HTTPStatus.NOT_FOUND:
                self._leases.lost(lease)
            if not response.ok:
                return False
            observer.source, observer.source_revision = merged, response.json()["revision"]
        self._published = own
        return True


def _describe(identity: SourceIdentity) -> str:
    scope = f" ({', '.join(identity.scope)})" if identity.scope else ""
    return excerpt(f"{identity.name or 'the cluster'} at {', '.join(identity.addresses[-3:])}{scope}")


class Staleness:
    """One replica's part in the stale mark.

    Attributes:
        since: the Unix time from which the sync is stale, or ``None``.
        expired: the parts of the source that have been stale for longer than ``--keep-stale``.
        standing_by: this replica is cut off, and another is connected.
    """

    def __init__(
        self,
        registry: RegistryClient,
        observer: Observer,
        leases: Leases,
        settings: RunSettings,
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
    ) -> None:
        self.since: float | None = None
        self.expired: frozenset[str] = frozenset()
        self.standing_by = False
        self._registry = registry
        self._observer = observer
        self._leases = leases
        self._keep_s = settings.keep_stale_s
        self._clock = clock
        self._wall_clock = wall_clock
        self._path = f"kv/{sync_keys.stale_key(registry.owner.sync)}"
        self._renewal = Renewal(min(settings.ttl_s, CONNECTED_TTL_S))
        self._retry_at = clock()
        self._alone_at: float | None = None  # when this replica found that none is connected
        self._failed_at: dict[str, float] = {}  # by part that was seen to be followed; infinite while it is

    @property
    def _lease(self) -> str:
        return self._renewal.lease or ""

    def update(self, health: SourceHealth) -> None:
        """Publish this replica's state, given the observer's copy of the keys. Raises the errors of the registry."""
        others = self._observer.connected.keys() - {self._lease}
        self.standing_by = bool(health.outage and others)
        if health.connected:
            self._connect(problem=health.problem)
            self._unmark()
        elif health.outage and health.followed:
            self._connect(health.followed)
        elif health.outage:
            self.disconnect()
        if health.connected or others:
            self._alone_at = self.since = None
        elif self._observer.stale is not None:
            self.since = self._observer.stale.since
            if health.outage and self._observer.stale.reason == sync_keys.NO_REPLICA:
                self._mark(health.outage, replace=True)
        elif health.outage:
            self._mark(health.outage)
        previous, self.expired = self.expired, self._expired_parts(health)
        if self.expired - previous:
            logger.warning("the source has been unreachable for longer than --keep-stale; removing its services")

    def _expired_parts(self, health: SourceHealth) -> frozenset[str]:
        """Return the failing parts whose time is over. One that has failed after the mark counts from its failure."""
        now = self._clock()
        followed = health.followed.union(*(parts for id, parts in self._observer.partial.items() if id != self._lease))
        failing = health.failing - followed
        self._failed_at |= dict.fromkeys(followed, math.inf)
        self._failed_at |= {part: min(at, now) for part, at in self._failed_at.items() if part in failing}
        if self.since is None or self.age_s() < self._keep_s:
            return frozenset()
        return frozenset(part for part in failing if now - self._failed_at.get(part, -math.inf) >= self._keep_s)

    def age_s(self) -> float:
        """Return for how long the sync has been stale. Any thread may call this."""
        since = self.since
        return 0.0 if since is None else max(0.0, self._wall_clock() - since)

    def renew_if_due(self) -> None:
        """Renew the lease of the ``connected`` key."""
        if self._lease and (now := self._clock()) >= self._renewal.due_at:
            self._renewal.on_renewal(self._registry.request("PUT", f"leases/{self._lease}", allow=(403, 404)), now)

    def disconnect(self) -> None:
        """Delete the ``connected`` key."""
        if self._lease:
            self._registry.request("DELETE", f"leases/{self._lease}", allow=(403, 404))
            self._observer.connected.pop(self._lease, None)
            self._observer.partial.pop(self._lease, None)
            self._renewal.lose()

    def _connect(self, parts: frozenset[str] | None = None, problem: str = "") -> None:
        """Store the ``connected`` key, with the followed parts unless they are the whole source."""
        observer = self._observer
        if parts is None:
            is_stored = observer.connected.get(self._lease) == problem
        else:
            is_stored = observer.partial.get(self._lease) == parts
        if is_stored or self._clock() < self._retry_at:
            return
        with self._tolerating_rejection():
            if not self._lease:
                response = self._registry.request("POST", "leases", {"ttl": self._renewal.ttl_s})
                self._renewal.hold(response.json(), self._clock())
            path = f"kv/{self._registry.owner.prefix}{sync_keys.CONNECTED}/{self._lease}?lease={self._lease}"
            value = b"" if parts is None and not problem else msgspec.json.encode(problem or sorted(parts or ()))
            if not self._registry.request("PUT", path, value, allow=(404,)).ok:
                self._renewal.lose()

    def _unmark(self) -> None:
        if self._observer.stale is not None and self._registry.request("DELETE", self._path, allow=(403, 404)).ok:
            logger.info("the sync is no longer stale")
            self._observer.stale = None

    def _mark(self, reason: str, *, replace: bool = False) -> None:
        """Create the stale key, or replace one that the leader has written without knowing the reason."""
        now = self._clock()
        self._alone_at = now if self._alone_at is None else self._alone_at
        if now - self._alone_at < GRACE_S or now < self._retry_at:
            return
        since = self._wall_clock() - (now - self._alone_at) if self.since is None else self.since
        mark = sync_keys.Stale(round(since, 3), reason)
        with self._tolerating_rejection():
            path = f"{self._path}?lease={self._leases.any()}{'' if replace else '&if_revision=0'}"
            if self._registry.request("PUT", path, msgspec.json.encode(mark), allow=(404, 412)).ok:
                logger.warning("no replica reaches the source; keeping its last state, marked as stale")
                self.since, self._observer.stale = mark.since, mark

    @contextlib.contextmanager
    def _tolerating_rejection(self) -> Iterator[None]:
        """Retry later if the quota is full, or if the token does not permit the key."""
        try:
            yield
        except PermanentError as error:
            logger.debug("cannot publish the state of the source: %s", error)
            self._retry_at = self._clock() + ANNOUNCE_RETRY_S
