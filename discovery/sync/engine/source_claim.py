"""Keep a second source out of a sync. The key ``source`` holds the identity of the first, and ends with its data.

Two sources under one name would each remove the instances of the other.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from http import HTTPStatus
from typing import Final

import msgspec

from discovery.keys import sync_keys
from discovery.sync.engine.leases import ANNOUNCE_RETRY_S, Leases
from discovery.sync.engine.model import SourceIdentity, SourceUnavailable, printable
from discovery.sync.engine.observer import Observer
from discovery.sync.engine.registry import PermanentError, Registry, TemporaryError

logger: Final = logging.getLogger(__name__)

REMEMBERED_MAX: Final = 256  # IDs, and addresses, of one source


class SourceConflict(Exception):
    """The sync mirrors another source, so this replica must stop. The message has the remedy."""


def is_same(stored: SourceIdentity, own: SourceIdentity) -> bool:
    """Return whether two identities are of one source. A restore changes its IDs, but not its name or addresses."""
    if set(stored.ids) & set(own.ids):
        return True
    if stored.name and own.name and stored.name != own.name:
        return False
    return not (stored.ids and own.ids) or bool(set(stored.addresses) & set(own.addresses))


def merge(stored: SourceIdentity, own: SourceIdentity) -> SourceIdentity:
    """Return the identity that recognizes all replicas, which may use different servers or have missed a restore."""

    def union(old: tuple[str, ...], new: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(dict.fromkeys((*old, *new)))[-REMEMBERED_MAX:]

    return SourceIdentity(own.name or stored.name, union(stored.ids, own.ids), union(stored.addresses, own.addresses))


def read_identity(registry: Registry) -> SourceIdentity | None:
    """Return the stored identity of a sync's source, for an adapter that needs it to load. Raises SourceUnavailable."""
    try:
        path = f"kv/{registry.owner.prefix}{sync_keys.SOURCE}?consistency=strong"
        response = registry.request("GET", path, allow=(404,))
        return msgspec.json.decode(response.body, type=SourceIdentity) if response.ok else None
    except (TemporaryError, PermanentError) as error:
        raise SourceUnavailable(f"cannot read the identity of the source from the registry: {error}") from error
    except (ValueError, msgspec.DecodeError):  # not written by a sync
        return None


class SourceClaim:
    """One replica's check of its source against the stored identity."""

    def __init__(self, registry: Registry, observer: Observer, leases: Leases, clock: Callable[[], float]) -> None:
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
        if own is not None and stored is not None and not is_same(stored, own):
            raise SourceConflict(
                f"the sync {owner.sync} mirrors another source: {_describe(stored)}, not {_describe(own)}. "
                f"Correct --source, or choose another {'--site' if owner.site else '--name'}. "
                f"To replace the source, stop its replicas and run `discovery kv delete {self._key}`"
            )

    def hold(self, own: SourceIdentity | None) -> None:
        """Verify the identity, and store it if it is new. Raises SourceConflict and the errors of the registry."""
        self.verify(own)
        while own is not None and self._is_due(own) and not self._store(own):
            self._observer.refresh_keys(force=True)  # another replica was first
            self.verify(own)

    def _is_due(self, own: SourceIdentity) -> bool:
        return (self._observer.source is None or own != self._published) and self._clock() >= self._retry_at

    def _store(self, own: SourceIdentity) -> bool:
        """Add an identity to the key. Return false if the key or its lease has changed since it was read."""
        observer = self._observer
        merged = own if observer.source is None else merge(observer.source, own)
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
    return printable(f"{identity.name or 'the cluster'} at {', '.join(identity.addresses[-3:])}")
