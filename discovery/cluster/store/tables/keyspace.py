"""The key-value table, with sorted reads by prefix."""

from collections.abc import Collection, Iterable, Iterator
from copy import copy
from typing import Final

from discovery.base.feature_levels import LEVEL
from discovery.base.model import Change, KeyRecord
from discovery.base.reserved_keys import catalog_names, core_keys, own_keys, sync_keys
from discovery.cluster.store.tables import agent_records
from discovery.cluster.store.tables.holds import Holds
from discovery.cluster.store.tables.ledger import CONSUL_RECORDS, KEYS, Scope
from discovery.cluster.store.tables.sorted_index import Index, SortedIndex

_INDEXED: Final = (sync_keys.SITE_ROOT, core_keys.HOLDS, core_keys.SUSPECTS)
_UNIX_MS_DIGITS_MAX: Final = 14
_LAST_CHAR: Final = "\U0010ffff"


def key_scope(key: str) -> Scope:
    """Return the quota that a key counts against: the Consul API's own records have a separate one."""
    return CONSUL_RECORDS if key.startswith(core_keys.ALL) and not key.startswith(catalog_names.KV) else KEYS


class Keyspace:
    """Keys and their records. ``bytes`` is the total size of keys (in characters) and values.

    The sorted index contains each existing key and each key with a tombstone exactly once.

    Attributes:
        holds: the operators' intents, decoded from their keys.
        suspect_hosts: the Unix ms at which each marked host was marked.
        stale_sites: the sites whose stale key exists.
        stale_changed: the revision of the last change to such a key. It is exact only above the compaction floor.
    """

    __slots__ = (
        "_sorted",
        "bytes",
        "changed",
        "consul_bytes",
        "consul_records",
        "holds",
        "records",
        "stale_changed",
        "stale_sites",
        "suspect_hosts",
        "tombstones",
    )

    def __init__(self) -> None:
        self.records: dict[str, KeyRecord] = {}
        self.tombstones: dict[str, int] = {}
        self.holds = Holds()
        self.suspect_hosts: dict[str, int] = {}
        self.bytes = 0
        self.consul_records = 0  # included in the totals
        self.consul_bytes = 0
        self.changed = 0
        self.stale_sites: frozenset[str] = frozenset()
        self.stale_changed = 0
        self._sorted = SortedIndex(self._index())

    def copy(self) -> Keyspace:
        """Return an independent copy, which shares the immutable records."""
        other = copy(self)
        other.records = self.records.copy()
        other.tombstones = self.tombstones.copy()
        other._sorted = self._sorted.copy(other._index())
        return other

    def put(self, key: str, record: KeyRecord) -> None:
        """Add or replace a key."""
        revision = record.mod_revision
        known = key in self.records or self.tombstones.pop(key, None) is not None
        self._store(key, record)
        self.changed = revision
        if known:
            self._sorted.touch(key, revision)
        else:
            self._sorted.add(key, revision)

    def _store(self, key: str, record: KeyRecord) -> None:
        old = self.records.get(key)
        if old is None:
            self._count(key, 1, len(key) + len(record.value))
        elif growth := len(record.value) - len(old.value):
            self._count(key, 0, growth)
        self.records[key] = record
        if key.startswith(_INDEXED):
            self._track(key, record.value, record.mod_revision)

    def _track(self, key: str, value: bytes, revision: int) -> None:
        if key.startswith(core_keys.HOLDS):
            self.holds.track(key, value)
        elif key.startswith(core_keys.SUSPECTS):
            self._track_suspect(key, value)
        else:
            self._track_stale(key, revision)

    def _track_suspect(self, key: str, value: bytes) -> None:
        host = key.removeprefix(core_keys.SUSPECTS)
        if key in self.records:
            is_time = value.isdigit() and len(value) <= _UNIX_MS_DIGITS_MAX  # earlier releases stored any value
            self.suspect_hosts[host] = int(value) if is_time else 0
        else:
            del self.suspect_hosts[host]

    def _track_stale(self, key: str, revision: int) -> None:
        if site := sync_keys.stale_site(key):
            self.stale_sites = self.stale_sites | {site} if key in self.records else self.stale_sites - {site}
            self.stale_changed = max(self.stale_changed, revision)

    def _count(self, key: str, count: int, size: int) -> None:
        self.bytes += size
        if key_scope(key) is CONSUL_RECORDS:
            self.consul_records += count
            self.consul_bytes += size

    def size(self, key: str) -> int | None:
        """Return the size of a key with its value, or ``None`` if it does not exist."""
        record = self.records.get(key)
        return None if record is None else len(key) + len(record.value)

    def load(self, key: str, record: KeyRecord) -> None:
        """Add a key from a snapshot, in any order. Call :meth:`rebuild_index` before the next read."""
        self._store(key, record)

    def rebuild_index(self) -> None:
        """Rebuild the sorted index after loading keys and tombstones."""
        self._sorted = SortedIndex(self._index(), (*self.records, *self.tombstones))

    def remove(self, key: str, revision: int) -> None:
        """Remove an existing key."""
        self._count(key, -1, -len(key) - len(self.records.pop(key).value))
        self.tombstones[key] = revision
        self.changed = revision
        if key.startswith(_INDEXED):
            self._track(key, b"", revision)
        self._sorted.touch(key, revision)

    def with_prefix(self, prefix: str, after: str | None = None) -> Iterator[str]:
        """Yield the existing keys that start with ``prefix`` and sort after ``after``, in order."""
        return (key for key in self._sorted.names(prefix, after) if key in self.records)

    def listed(self, prefix: str, after: str | None = None, level: int = LEVEL) -> Iterator[str]:
        """Yield the keys of :meth:`with_prefix` that a client's list shows."""
        return self._without(own_keys.hidden_from(prefix, level), prefix, after)

    def deletable(self, prefix: str, level: int = LEVEL) -> Iterator[str]:
        """Yield the keys that a delete of a prefix removes."""
        return self.without_agent_records(self._without(own_keys.spared_by(prefix, level), prefix, None))

    def without_agent_records(self, keys: Iterable[str]) -> Iterator[str]:
        """Yield some existing keys, except for the records of agents and the cluster settings."""
        return (key for key in keys if not agent_records.is_record(key, self.records))

    def _without(self, entries: Collection[own_keys.Entry], prefix: str, after: str | None) -> Iterator[str]:
        """Yield the keys of :meth:`with_prefix`. Those of some entries are skipped unread, since there can be many."""
        keys = self.with_prefix(prefix, after)
        while (key := next(keys, None)) is not None:
            entry = own_keys.find(key) if entries else None
            if entry is None or entry not in entries:
                yield key
            elif entry.prefix.endswith("/"):
                keys = self.with_prefix(prefix, max(key, entry.prefix + _LAST_CHAR))

    def index(self, key: str, floor: int) -> int:
        """Return the revision of a key's last change or deletion, or the floor."""
        record = self.records.get(key)
        return self.tombstones.get(key, floor) if record is None else record.mod_revision

    def _index(self) -> Index:
        """Return :meth:`index` without a floor. A bound method would be a cycle, which keeps replaced tables alive."""
        records, tombstones = self.records, self.tombstones

        def index(key: str) -> int:
            record = records.get(key)
            return tombstones.get(key, 0) if record is None else record.mod_revision

        return index

    def prefix_index(self, prefix: str, floor: int) -> int:
        """Return the revision of the last change to any key that starts with ``prefix``, or the floor if that is later.

        The floor covers compacted deletions, which may be newer than every existing key.
        """
        return max(self._sorted.last_change(prefix) if prefix else self.changed, floor)

    def prune_tombstones(self, changes: Iterable[Change], floor: int) -> None:
        """Drop the tombstones at or below ``floor`` for ``changes``, which have just left the change log."""
        for change in changes:
            if change.resource == "key" and self.tombstones.get(change.name, floor + 1) <= floor:
                del self.tombstones[change.name]
                self._sorted.discard(change.name)

    def restore_tombstones(self, changes: Iterable[Change], revision: int) -> None:
        """Rebuild tombstones from the change log, in revision order. Call :meth:`rebuild_index` afterward."""
        for change in changes:
            if change.kind == "delete" and change.resource == "key" and change.name not in self.records:
                self.tombstones[change.name] = revision
                self._track_stale(change.name, revision)
