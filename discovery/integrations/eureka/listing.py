"""The instances of one namespace as Eureka clients see them, and those that changed recently.

A client does not say what it has. It applies a *delta*, which has everything that changed in the last three minutes,
and fetches the full list if its counts by status then differ from the server's. Equal counts can hide a missed change,
so a delta must never omit one. The three minutes therefore start when this listing learns of a change, because its
clients cannot have known it earlier. After a restart or a restore, nothing is known about what they have. Every
instance then counts as changed, and so does every removal in the store's change log.

Whether an instance gets traffic depends on the others and on the policy. So every change to a service also counts as a
change to the instances that are or were idle.
"""

import asyncio
import math
import weakref
from collections import Counter, OrderedDict
from collections.abc import Callable
from itertools import takewhile
from typing import Final, NamedTuple

import msgspec

from discovery.api.request.application import Application
from discovery.api.request.context import Call
from discovery.api.request.pagination import in_slices
from discovery.base import limits
from discovery.base.mappings import add_counts
from discovery.base.model import Instance, InstanceRecord, Policy
from discovery.base.traffic import selection
from discovery.base.traffic.hosts import record_seen_from
from discovery.base.traffic.reach import Viewpoint
from discovery.cluster.registry.sized_cache import SizedCache
from discovery.cluster.store import Store
from discovery.integrations.eureka import formats, mapping

DELTA_S: Final = 180.0  # as in Eureka
DELETED: Final = "DELETED"
_WITHHELD_BYTES: Final = 300  # a counter, with its place in a dictionary
_Withheld = tuple[float, dict[str, Counter[str]]]
"""The time of a refresh, and the result of :meth:`EurekaListing.withheld` at that time."""


class Entry(msgspec.Struct, gc=False):
    """One version of an instance, with its Eureka names. Each encoding is built when it is first needed."""

    record: InstanceRecord
    app: str
    id: str
    status: str
    ttl_ms: int
    action: str
    json: bytes = b""
    xml: bytes = b""

    def seen_from(self, viewpoint: Viewpoint | None) -> Entry:
        """Return the entry with the address that a caller gets. If that is withheld, it counts as deleted."""
        record = record_seen_from(viewpoint, self.record)
        if record is self.record:
            return self
        action = DELETED if record is None else self.action
        return Entry(record or self.record, self.app, self.id, self.status, self.ttl_ms, action)

    def deleted(self) -> Entry:
        """Return the entry that makes a client drop the instance."""
        return Entry(self.record, self.app, self.id, self.status, self.ttl_ms, DELETED)

    def encoded(self, is_xml: bool) -> bytes:
        """Return the instance as an item of a list."""
        if is_xml:
            self.xml = self.xml or self._encode(formats.xml_name)
            return self.xml
        self.json = self.json or self._encode(None)
        return self.json

    def _encode(self, xml_name: Callable[[str], str] | None) -> bytes:
        document = mapping.document(self.record, self.app, self.id, self.ttl_ms, self.action, xml_name)
        return formats.instance(document, xml_name is not None)


class Idle(NamedTuple):
    """The IDs of a service's instances that some caller may not get, and the policy under which they are idle."""

    ids: frozenset[str]
    policy: Policy | None


class EurekaListing:
    """A copy of a namespace that catches up when it is read. Hold ``lock`` to refresh or read it.

    Attributes:
        services: the entries by service and instance ID.
        counts: the number of entries by service and status.
        totals: the number of entries by status.
        suspects: the entries of suspect instances, by service and instance ID.
        idle: by service, for those that have idle instances.
        recent: the entries of a delta by service, application and ID, each with the time of its change; oldest first.
        revision: the revision of the last change.
        stamp: is replaced whenever the content of a list or a delta changes.
    """

    def __init__(self, app: Application[Call], namespace: str, *, follows_view: bool = False) -> None:
        self._follows_view: Final = follows_view
        self._app: Final[Application[Call]] = weakref.proxy(app)
        self._namespace: Final = namespace
        self._source: tuple[weakref.ref[Store], str] | None = None
        self._seen = 0  # the store's revision at the last refresh
        self._refreshed_s = 0.0
        self._withheld: Final = SizedCache[Viewpoint, _Withheld](limits.EUREKA_WITHHELD_BYTES_MAX)
        self._viewpoints: Final[dict[str, Viewpoint | None]] = {}  # by host, at its last read
        self._services_by_id: Final[dict[str, list[str]]] = {}
        self._services_by_vip: Final[dict[str, dict[str, int]]] = {}  # with their numbers of entries that have it
        self.lock: Final = asyncio.Lock()
        self.services: Final[dict[str, dict[str, Entry]]] = {}
        self.counts: Final[Counter[tuple[str, str]]] = Counter()
        self.totals: Final[Counter[str]] = Counter()
        self.suspects: Final[dict[tuple[str, str], Entry]] = {}
        self.idle: Final[dict[str, Idle]] = {}
        self.recent: Final[OrderedDict[tuple[str, str, str], tuple[float, Entry]]] = OrderedDict()
        self.revision = 0
        self.stamp = object()

    @property
    def _store(self) -> Store:
        return self._app.view.store if self._follows_view else self._app.registry.store

    def services_with_id(self, id: str) -> list[str]:
        """Return the sorted services that have an instance with this ID."""
        return sorted(self._services_by_id.get(id, ()))

    def services_with_vip(self, vip: str) -> list[str]:
        """Return the sorted services that have an instance with this plain or secure virtual address."""
        return sorted(self._services_by_vip.get(vip, ()))

    def suspects_for(self, viewpoint: Viewpoint | None) -> dict[tuple[str, str], Entry]:
        """Return :attr:`suspects` with the containers that a caller's tunnel does not reach. Do not modify it."""
        if viewpoint is None or not viewpoint.silent_peers:
            return self.suspects
        found = dict(self.suspects)
        for namespace, service, id in sorted(self._store.names_at(*viewpoint.silent_peers)):
            entry = self.services.get(service, {}).get(id) if namespace == self._namespace else None
            if entry is not None and entry.seen_from(viewpoint).record.spec.is_suspect:
                found[service, id] = entry
        return found

    def _may_hide(self) -> bool:
        """Return whether any caller has suspects."""
        return bool(self.suspects) or any(each and each.silent_peers for each in self._viewpoints.values())

    async def withheld(self, viewpoint: Viewpoint) -> dict[str, Counter[str]]:
        """Count the entries that the callers of a host do not get, by service and status. Do not modify the result."""
        counted_s, counts = self._withheld.get(viewpoint) or (-math.inf, {})
        if counted_s >= self._refreshed_s - DELTA_S:  # `recent` has every change since the last count
            changes = takewhile(lambda change: change[0] >= counted_s, reversed(self.recent.values()))
            services = {entry.record.spec.service async for _, entry in in_slices(changes)}
        else:
            services = {*self.services, *counts}
        async for service in in_slices(services):
            entries = in_slices(self.services.get(service, {}).values())
            statuses = [entry.status async for entry in entries if record_seen_from(viewpoint, entry.record) is None]
            if statuses:
                counts[service] = Counter(statuses)
            else:
                counts.pop(service, None)
        self._withheld.put(viewpoint, (self._refreshed_s, counts), _WITHHELD_BYTES * (1 + len(counts)))
        return counts

    async def refresh(self, now_s: float) -> None:
        """Catch up with the store, at a cost that depends on what has changed."""
        store = self._store
        source = (weakref.ref(store), store.history)
        revision = store.revision
        is_continued = source == self._source and self._seen >= store.floor
        change_sets = store.changes_since(self._seen if is_continued else store.floor)
        self._source = None  # until this has finished, in case it is cancelled
        changed: set[str] = set()
        if not is_continued:
            await self._rescan(store, now_s)
            changed.update(self.services, self.idle)
        async for change_set in in_slices(change_sets):
            for change in change_set.changes:
                if change.resource == "instance" and change.namespace == self._namespace:
                    record = change.record if isinstance(change.record, InstanceRecord) else None
                    self._replace(change.service, change.name, record, now_s)
                    self.revision = max(self.revision, change_set.revision)
                elif change.resource == "service" and self._may_hide():  # min_healthy may have changed
                    self.stamp = object()
                if change.namespace == self._namespace:
                    changed.add(change.service)
        async for service in in_slices(sorted(changed)):
            if await self._review_idle(store, service, now_s):
                self.revision = max(self.revision, revision)
        self._source = source
        self._seen = revision
        self._refreshed_s = now_s

        while self.recent:
            oldest_s, _ = next(iter(self.recent.values()))
            if oldest_s >= now_s - DELTA_S:
                break
            self.recent.popitem(last=False)
            self.stamp = object()

    async def _review_idle(self, store: Store, service: str, now_s: float) -> bool:
        """Find the idle instances of a service that has changed. Return whether it has or had any."""
        before = self.idle[service].ids if service in self.idle else frozenset()
        policy = store.policy(self._namespace, service)
        entries = self.services.get(service, {})
        ids: frozenset[str] = frozenset()
        if store.may_have_idle(self._namespace, service):
            profiles = {
                id: selection.profile(entry.record.spec, policy)
                async for id, entry in in_slices(entries.items())
                if entry.status == "UP"
            }
            idle = selection.idle(set(profiles.values()))
            ids = frozenset(id for id, profile in profiles.items() if profile in idle)

        async for id in in_slices(sorted((before | ids) & entries.keys())):
            self._note(entries[id], now_s)
        if ids:
            self.idle[service] = Idle(ids, policy)
        else:
            self.idle.pop(service, None)
        return bool(before or ids)

    async def follow_viewpoint(self, host: str, viewpoint: Viewpoint | None, now_s: float) -> None:
        """Count an instance as changed if the callers of a host get another address for it than at their last read."""
        known = self._viewpoints.get(host)
        if viewpoint == known:
            return
        entries = [entry for by_id in self.services.values() for entry in by_id.values()]
        changed = set()
        async for entry in in_slices(entries):
            if record_seen_from(viewpoint, entry.record) != record_seen_from(known, entry.record):
                self._note(entry, now_s)
                changed.add(entry.record.spec.service)
        for service in sorted(changed & self.idle.keys()):  # an idle instance may replace one that is withheld
            async for id in in_slices(sorted(self.idle[service].ids)):
                self._note(self.services[service][id], now_s)
        self._viewpoints[host] = viewpoint
        if len(self._viewpoints) > limits.AGENTS_MAX:
            del self._viewpoints[next(iter(self._viewpoints))]

    async def _rescan(self, store: Store, changed_s: float) -> None:
        """Load every instance, and remove those that the store no longer has."""
        records: dict[tuple[str, str], InstanceRecord | None]
        records = {(service, id): None for service, entries in self.services.items() for id in entries}
        for service in store.services(self._namespace):
            records |= {(service, id): record for id, record in store.instances(self._namespace, service).items()}
        self.revision, self.stamp = store.floor, object()
        async for (service, id), record in in_slices(records.items()):
            self._replace(service, id, record, changed_s)

    def _replace(self, service: str, id: str, record: InstanceRecord | None, changed_s: float) -> None:
        entries = self.services.setdefault(service, {})
        old = entries.pop(id, None)
        self.suspects.pop((service, id), None)
        if old is not None:
            self._index(old, -1)
        elif record is None:  # it was registered before the change log begins, and only its names matter
            old = self._entry(InstanceRecord(Instance(self._namespace, service, id, ("127.0.0.1",)), 0, 0, 0, 0))
        if old is not None:  # a new entry with the same Eureka names replaces this
            self._note(old.deleted(), changed_s)
        if record is not None:
            new = entries[id] = self._entry(record)
            self._index(new, 1)
            self._note(new, changed_s)
            if record.spec.is_suspect:
                self.suspects[service, id] = new
        if not entries:
            del self.services[service]

    def _entry(self, record: InstanceRecord) -> Entry:
        spec = record.spec
        meta = dict(spec.meta)
        may_have_digest = "-" in spec.service  # only such a label needs the Consul name
        consul = self._app.consul_view(spec, self._store) if may_have_digest else None
        app, id = mapping.names(spec, meta, consul.name if consul else "")
        lease = self._store.brief_lease(record.lease)
        action = "ADDED" if record.version == 1 else "MODIFIED"
        return Entry(record, app, id, mapping.shown_status(spec, meta), lease.ttl_ms if lease else 0, action)

    def _index(self, entry: Entry, step: int) -> None:
        """Add an entry to the counts and indexes if ``step`` is 1, or remove it if that is -1."""
        spec = entry.record.spec
        add_counts(self.counts, [(spec.service, entry.status)], step)
        add_counts(self.totals, [entry.status], step)

        vips = ",".join(mapping.vips(entry.app, entry.record).values())
        for vip in set(vips.split(",")):
            add_counts(self._services_by_vip.setdefault(vip, {}), [spec.service], step)
            if not self._services_by_vip[vip]:
                del self._services_by_vip[vip]

        services = self._services_by_id.setdefault(spec.id, [])
        if step > 0:
            services.append(spec.service)
        else:
            services.remove(spec.service)
        if not services:
            del self._services_by_id[spec.id]

    def _note(self, entry: Entry, changed_s: float) -> None:
        key = (entry.record.spec.service, entry.app, entry.id)
        self.recent[key] = (changed_s, entry)
        self.recent.move_to_end(key)
        self.stamp = object()
