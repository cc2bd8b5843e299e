"""The cache of an adapter's records, in the canonical form in which they are compared with the registry."""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Final, NoReturn

import msgspec

from discovery.api.schema import requests, views
from discovery.base.errors import RegistryError
from discovery.base.model import OWN_SERVICE, InstanceRecord
from discovery.base.validation import field_errors
from discovery.integrations.syncs.engine.adapter import Entry, Malformed, Record, Unreadable
from discovery.integrations.syncs.engine.model import (
    Key,
    Outage,
    Owner,
    WatchStatus,
    excerpt,
    mirrored_body,
    pack,
    unpack,
)
from discovery.integrations.syncs.engine.work_queue import WorkQueue

logger: Final = logging.getLogger(__name__)

LOGGED_MAX: Final = 100  # skipped records that are logged per update
UNREADABLE: Final = "\0unreadable"  # a suffix: the unreadable entries of a scope are a part of their own


class Packed(msgspec.Struct, frozen=True, gc=False):
    """A valid record with its canonical body as JSON. ``digest`` is the hash of the body that the adapter gave."""

    path: str
    key: Key
    id: str
    body: bytes
    digest: int


def normalize(record: Record, owner: Owner, previous: Packed | None = None) -> Packed | Malformed:
    """Return a record in its canonical form, or why it cannot be mirrored.

    The parser is that of the HTTP API, so a record that passes is accepted, and is never rewritten while unchanged.

    Args:
        previous: the last result for the same path. It is returned if the record has not changed.
    """
    try:
        mirror = {**(record.body.get("mirror") or {}), "sync": owner.sync}
        text = msgspec.json.encode({"host": "", **record.body, "mirror": mirror})
        if previous and (previous.digest, previous.key, previous.id) == (hash(text), record.key, record.id):
            return previous
        spec = requests.decoded_registration(*record.key, record.id, unpack(text), _no_caller).instance
        view = views.instance(InstanceRecord(spec, 0, 0, 0, 0), None, None, "")
        body = pack(mirrored_body(msgspec.json.decode(msgspec.json.encode(view))))
    except RegistryError as error:
        return Malformed(record.path, field_errors.summary(error.errors) or error.detail)
    except (AttributeError, TypeError, ValueError, OverflowError, RecursionError) as error:
        return Malformed(record.path, str(error))
    if spec.namespace == OWN_SERVICE[0] or not owner.may_write(spec.namespace):
        return Malformed(record.path, f"the namespace {spec.namespace} is reserved")
    return Packed(record.path, _shared((spec.namespace, spec.service)), spec.id, body, hash(text))


@lru_cache(1024)
def _shared(key: Key) -> Key:
    """Return one object for equal keys, to save memory."""
    return key


def _no_caller() -> NoReturn:
    raise ValueError("an address is required, and checks are not supported")


class Scope:
    """The cache of one scope. It implements :class:`~.adapter.Sink`.

    Args:
        lock: shared by all scopes of a source.
        on_change: called under the lock with the IDs that have changed, those to register first, and with whether this
            is the first listing.

    Attributes:
        outage: why the scope is not followed. There is none during the first attempt.
        services: the record of each ID. Of several, it is the one with the first path.
        protected: the mirrored instances that have no record but may be in an unreadable entry, with its path.
    """

    def __init__(
        self,
        name: str,
        owner: Owner,
        lock: threading.RLock,
        on_change: Callable[[Sequence[tuple[Key, str]], bool], None],
    ) -> None:
        self.name: Final = name
        self.status: Final = WatchStatus(name)
        self.loaded = False
        self.outage: Final = Outage()
        self.services: Final[dict[Key, dict[str, Packed]]] = {}
        self.protected: Final[dict[tuple[Key, str], str]] = {}
        self._unreadable: Unreadable = lambda key, id: ""
        self._expired: set[tuple[Key, str]] = set()  # protected for longer than --keep-stale
        self._owner = owner
        self._lock = lock
        self._on_change = on_change
        self._records: dict[str, Packed] = {}
        self._malformed: dict[str, str] = {}
        self._shadowed: dict[tuple[Key, str], dict[str, Packed]] = {}

    def replace(self, entries: Iterable[Entry]) -> None:
        """Replace all entries with a complete listing, and mark the scope as loaded and current."""
        listed = self._normalize(entries)
        with self._lock:
            self._apply(listed, {*self._records, *self._malformed} - listed.keys())
            self.loaded = True
            self.status.lists += 1
            self._succeeded()

    def update(self, entries: Iterable[Entry] = (), deleted: Iterable[str] = ()) -> None:
        """Store entries and delete paths, in one step. If the scope is loaded, mark it as current."""
        stored = self._normalize(entries)
        paths = [path for path in deleted if path not in stored]
        with self._lock:
            self._apply(stored, paths)
            if self.loaded:
                self._succeeded()

    def protect(self, unreadable: Unreadable) -> None:
        """Keep the mirrored instances that may be in unreadable entries, and release the others."""
        with self._lock:
            self._unreadable = unreadable
            self._expired = {name for name in self._expired if unreadable(*name)}
            released = [name for name in self.protected if not unreadable(*name)]
            for name in released:
                del self.protected[name]
            self._on_change(released, False)

    def hides(self, key: Key, id: str) -> bool:
        """Return whether the record of an instance may be in an unreadable entry."""
        return bool(self._unreadable(key, id))

    def protects(self, key: Key, id: str) -> bool:
        """Return whether a mirrored instance without a record must stay, and remember it if so."""
        if (key, id) not in self._expired and (path := self._unreadable(key, id)):
            self.protected[key, id] = path
        return (key, id) in self.protected

    def expire_protected(self) -> None:
        """Let the protected instances be removed."""
        with self._lock:
            self._expired.update(self.protected)
            self._on_change(list(self.protected), False)
            self.protected.clear()

    def records(self, key: Key) -> Sequence[Record]:
        """Return the cached records of a service."""
        with self._lock:
            records = list(self.services.get(key, {}).values())
        return [Record(record.path, key, record.id, unpack(record.body)) for record in records]

    def has(self, path: str) -> bool:
        """Return whether a valid record has this path."""
        return path in self._records

    def failed(self, reason: str) -> bool:
        """Record why the scope is not followed, and return whether that is new."""
        with self._lock:
            is_new = self.outage.failed(reason)
            self.status.connected = False
            self.status.errors += 1
        return is_new

    def skipped_count(self) -> int:
        """Return the number of entries that are malformed, or whose ID an entry with other data has."""
        with self._lock:
            return len(self._malformed) + sum(
                record.body != self.services[key][id].body
                for (key, id), records in self._shadowed.items()
                for record in records.values()
            )

    def _succeeded(self) -> None:
        if self.outage.end():
            logger.info("following %s again", excerpt(self.name or "the source"))
        self.status.connected, self.status.last_success = True, time.time()

    def _normalize(self, entries: Iterable[Entry]) -> dict[str, Packed | Malformed]:
        """Convert entries without the lock, since a listing takes seconds."""
        known = self._records
        return {
            entry.path: normalize(entry, self._owner, known.get(entry.path)) if isinstance(entry, Record) else entry
            for entry in entries
        }

    def _apply(self, entries: dict[str, Packed | Malformed], deleted: Iterable[str]) -> None:
        added: list[tuple[Key, str]] = []
        removed: list[tuple[Key, str]] = []
        skipped: list[Malformed] = []
        for path in deleted:
            self._malformed.pop(path, None)
            removed += self._remove(path)
        for path, entry in entries.items():
            if isinstance(entry, Malformed):
                removed += self._remove(path)
                skipped += [entry] if self._malformed.get(path) != entry.reason else []
                self._malformed[path] = entry.reason
            elif self._records.get(path) != entry:
                self._malformed.pop(path, None)
                removed += self._remove(path)
                skipped += self._add(entry)
                added.append((entry.key, entry.id))
        self._on_change(added + removed, not self.loaded)
        self.status.skipped += len(skipped)
        for entry in skipped[:LOGGED_MAX]:
            logger.warning("skipping malformed record %s: %s", excerpt(entry.path), excerpt(entry.reason))
        if len(skipped) > LOGGED_MAX:
            logger.warning("skipping %d more malformed records", len(skipped) - LOGGED_MAX)

    def _add(self, record: Packed) -> list[Malformed]:
        """Store a record, and return the one that is skipped because it has the same ID and other data."""
        self._records[record.path] = record
        service = self.services.setdefault(record.key, {})
        other = service.setdefault(record.id, record)
        if other is record:
            return []
        first, second = (record, other) if record.path < other.path else (other, record)
        service[record.id] = first
        self._shadowed.setdefault((record.key, record.id), {})[second.path] = second
        return [] if first.body == second.body else [Malformed(second.path, f"{first.path} has the same instance ID")]

    def _remove(self, path: str) -> list[tuple[Key, str]]:
        """Remove a record, and return its service and ID if it existed."""
        if (record := self._records.pop(path, None)) is None:
            return []
        name, service = (record.key, record.id), self.services[record.key]
        if shadowed := self._shadowed.get(name):
            if shadowed.pop(path, None) is None:
                service[record.id] = shadowed.pop(min(shadowed))
            if not shadowed:
                del self._shadowed[name]
        else:
            del service[record.id]
            if not service:
                del self.services[record.key]
        return [name]


class Records:
    """The records of all scopes of an adapter. If several scopes have an ID, the first counts. Thread-safe.

    Args:
        queue: receives the services that change.
    """

    def __init__(self, scopes: Sequence[str], owner: Owner, queue: WorkQueue) -> None:
        self._owner = owner
        self._queue = queue
        self._lock = threading.RLock()
        self._changes: dict[Key, dict[str, None]] = {}
        self.scopes: Final = [Scope(name, owner, self._lock, self._on_change) for name in scopes]
        self._kept = self.scopes  # those that are not withdrawn

    def withdraw(self, parts: frozenset[str]) -> None:
        """Treat exactly these parts as empty."""
        self._kept = [scope for scope in self.scopes if scope.name not in parts]
        for scope in self._kept:
            if scope.name + UNREADABLE in parts:
                scope.expire_protected()

    @property
    def has_withdrawn(self) -> bool:
        """Whether a scope is withdrawn."""
        return len(self._kept) < len(self.scopes)

    @property
    def is_complete(self) -> bool:
        """Whether a record that is not in the cache does not exist."""
        return all(scope.loaded for scope in self._kept)

    @property
    def is_unread(self) -> bool:
        """Whether no scope has been listed or withdrawn yet."""
        return not (self.has_withdrawn or any(scope.loaded for scope in self.scopes))

    def is_gone(self, key: Key, id: str) -> bool:
        """Return whether the source is known to have no record for an instance that is not in the cache."""
        with self._lock:
            is_known = self.is_complete and not self.has_withdrawn and self.body(key, id) is None
            return is_known and not any(scope.hides(key, id) for scope in self.scopes)

    def is_empty(self) -> bool:
        """Return whether no service has records."""
        with self._lock:
            return not any(scope.services for scope in self._kept)

    def services(self) -> list[Key]:
        """Return the services that have records."""
        with self._lock:
            return [key for scope in self._kept for key in scope.services]

    def ids(self, key: Key) -> list[str]:
        """Return the IDs of a service."""
        with self._lock:
            return [id for scope in self._kept for id in scope.services.get(key, ())]

    def bodies(self, key: Key) -> Iterator[tuple[str, bytes]]:
        """Return the ID and packed body of each record of a service."""
        with self._lock:
            records = [record for scope in self._kept for record in scope.services.get(key, {}).values()]
        return ((record.id, record.body) for record in records)

    def body(self, key: Key, id: str) -> bytes | None:
        """Return the packed body of an instance, or ``None`` if the cache has none."""
        with self._lock:
            for scope in self._kept:
                if (service := scope.services.get(key)) and (record := service.get(id)):
                    return record.body
        return None

    def protects(self, key: Key, id: str) -> bool:
        """Return whether a mirrored instance that had no record must stay, because it may be in an unreadable entry."""
        with self._lock:
            if self.body(key, id) is not None:
                return id in self._changes.get(key, ())  # its record has just returned, and it is queued again
            return any(scope.protects(key, id) for scope in self._kept)

    def take_changes(self, key: Key) -> dict[str, None]:
        """Return the IDs of a service that have changed since the last call, as an ordered set."""
        with self._lock:
            return self._changes.pop(key, {})

    def packed(self, key: Key, records: Sequence[Record]) -> dict[str, bytes]:
        """Return the bodies that the cache would have for these records of a service, by ID."""
        with self._lock:
            order = {record.path: self._position(record.path) for record in records}
        ordered = sorted(records, key=lambda record: (order[record.path], record.path), reverse=True)
        entries = (normalize(record, self._owner) for record in ordered)
        return {entry.id: entry.body for entry in entries if isinstance(entry, Packed) and entry.key == key}

    def read_problems(self) -> list[str]:
        """Return a line for each scope that cannot read the record of a mirrored instance."""
        with self._lock:
            paths = [next(iter(scope.protected.values())) for scope in self.scopes if scope.protected]
        return [f"cannot read {excerpt(path)}, so its instances may be outdated; grant access to it" for path in paths]

    def _position(self, path: str) -> int:
        """Return the position of the first scope that has a path."""
        return next((number for number, scope in enumerate(self.scopes) if scope.has(path)), len(self.scopes))

    def _on_change(self, names: Sequence[tuple[Key, str]], is_first: bool) -> None:
        for key, id in names:
            self._changes.setdefault(key, {})[id] = None
        self._queue.add(dict.fromkeys(key for key, _ in names), background=is_first)
