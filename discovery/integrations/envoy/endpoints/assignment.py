"""Encode the ClusterLoadAssignment of a service, for both REST and gRPC.

A large service keeps its encoded endpoints in a cache. Each use first brings them up to the store's revision, so the
cache needs no invalidation. Only the instances that changed, and those that share an address and port with them, are
encoded again. The result depends on the agent's position and on the client's host. The caller must authorize it.

A service that has failed over gets only the endpoints of the chosen site. They are never sent as a lower priority,
because Envoy and gRPC would use them whenever a local instance is ready but cannot be reached.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping
from itertools import chain, islice
from types import MappingProxyType
from typing import Any, Final, cast
from weakref import WeakKeyDictionary

import msgspec
from msgspec.structs import replace

from discovery.api.http import read_budget
from discovery.api.request import suspects
from discovery.api.request.pagination import in_slices
from discovery.base import limits
from discovery.base.mappings import add_counts
from discovery.base.model import InstanceRecord, Service
from discovery.base.naming import sites
from discovery.base.traffic import selection
from discovery.base.traffic.selection import Position
from discovery.base.traffic.socket_owners import Owners
from discovery.cluster.registry.sized_cache import SizedCache, changed_instances
from discovery.cluster.store import Store
from discovery.integrations.envoy.endpoints.groups import Chunks, Encoding, digest
from discovery.integrations.envoy.endpoints.policy_layout import PolicyLayout
from discovery.integrations.envoy.endpoints.priority_layout import PriorityLayout
from discovery.integrations.envoy.endpoints.resources import Endpoint, ResourceName, Selector

CACHED_INSTANCES_MIN: Final = 32  # a smaller service is encoded in less time than a request takes
_COMPARE_STEP: Final = 10_000  # instances that take about a millisecond to compare
_ITEM_BYTES: Final = 250  # memory per instance and per socket, besides IDs and encodings


class EncodedAssignment(msgspec.Struct, frozen=True, gc=False):
    """An assignment encoded as an item of a response, with its size in bytes and a digest of its content.

    Args:
        fails_over: the service has ``failover``, and the assignment has no endpoint that may get traffic.
        is_empty: it has no endpoints at all.
    """

    chunks: Chunks
    size: int
    digest: int
    fails_over: bool = False
    is_empty: bool = False


class _Assignment:
    """The encoded endpoints of one resource, for one history and one version of the service's settings.

    Args:
        namespace: the namespace of the instances. The settings are those of the local service even if it is a mirror.
    """

    def __init__(
        self,
        store: Store,
        name: str,
        query: ResourceName,
        encoding: Encoding,
        position: Position,
        namespace: str,
        min_healthy_ppm: int,
    ) -> None:
        self._name: Final = name
        self._query: Final = query
        self._service: Final = namespace, query.service
        self._encoding: Final = encoding
        self._history: Final = store.history
        self._settings = _settings(store, query)
        self._selector: Final = Selector(query, self._settings, is_mirror=sites.is_mirror(namespace))
        self._min_healthy_ppm: Final = min_healthy_ppm
        self._layout: Final[PolicyLayout | PriorityLayout] = (
            PolicyLayout(self._selector, encoding, position, self._min_healthy_ppm)
            if self._needs_plan(store)
            else PriorityLayout(encoding)
        )
        self._revision = 0  # of the store at the last update
        self._revisions: Final[dict[str, int]] = {}  # of each instance
        self._members: Final[dict[str, Any]] = {}  # the Member that the layout has returned for each
        self._claims: Final[dict[str, int]] = {}  # the number of instances that have each socket
        self._id_bytes = 0
        self._encoded: EncodedAssignment | None = None
        if self._selector.is_virtual:
            self._put("", None, (), self._selector.virtual_endpoints())

    def _needs_plan(self, store: Store) -> bool:
        """Return whether the endpoints depend on the selection rules, or must have the form that gRPC needs."""
        if self._selector.policy is not None or self._query.proxyless:
            return True
        if self._selector.is_virtual:
            return False
        return self._service in store.weightless or suspects.exist(store, *self._service, self._query.viewpoint)

    def adopt_settings(self, store: Store, min_healthy_ppm: int) -> bool:
        """Adopt the store's settings if at most the shares of a split have changed. Else the object is obsolete."""
        settings = _settings(store, self._query)
        if store.history != self._history or _without_shares(settings) != _without_shares(self._settings):
            return False
        if self._needs_plan(store) != isinstance(self._layout, PolicyLayout):
            return False
        if min_healthy_ppm != self._min_healthy_ppm:
            return False
        if settings and settings != self._settings and isinstance(self._layout, PolicyLayout) and self._layout.policy:
            self._layout.policy = settings.policy
            self._encoded = None
        self._settings = settings
        return True

    @property
    def size(self) -> int:
        """The estimated memory in bytes. An endpoint is held alone, in a block, and possibly in a locality."""
        size = (len(self._members) + len(self._claims)) * _ITEM_BYTES + self._id_bytes + self._layout.size
        return size + (0 if self._encoded is None else 3 * self._encoded.size)

    async def update(self, store: Store) -> EncodedAssignment:
        """Return the assignment at the store's current revision. If this raises, the object must be discarded."""
        previous = self._revision
        self._revision = store.revision
        if not self._selector.is_virtual and (not previous or store.index_of_service(*self._service) > previous):
            records = cast("MappingProxyType[str, InstanceRecord]", store.instances(*self._service)).copy()
            if changed := await self._changed(store, previous, records):
                await self._update_members(records, changed)
                self._encoded = None
        if self._encoded is None:
            self._encoded = await self._encode()
        return self._encoded

    async def _changed(self, store: Store, since: int, records: Mapping[str, InstanceRecord]) -> Collection[str]:
        """Return the IDs of the instances that changed: from the change log if that is shorter, else by comparison."""
        known = self._revisions
        logged = changed_instances(store, self._service, since, len(known)) if known else None
        if logged is not None:
            return logged
        items = iter(records.items())
        changed = list(known.keys() - records.keys())
        for start in range(0, len(records), _COMPARE_STEP):
            if start:
                await read_budget.checkpoint()
            changed += [id for id, record in islice(items, _COMPARE_STEP) if known.get(id) != record.mod_revision]
        return changed

    async def _update_members(self, records: Mapping[str, InstanceRecord], changed: Collection[str]) -> None:
        """Encode the changed instances, and the others whose sockets they have taken or given up."""
        released: set[str] = set()
        async for id in in_slices(changed):
            released.update(self._remove(id))
        sockets = {id: self._selector.sockets(records[id]) async for id in in_slices(changed) if id in records}
        async for id in in_slices(await self._claimants(chain(released, *sockets.values()))):
            sockets[id] = self._remove(id)

        rivals = await self._claimants(chain(*sockets.values()))  # unaffected, but they may own the other sockets
        owners = Owners(self._selector.rank)
        claimants = [*sockets, *rivals]
        async for id in in_slices(claimants):
            self._selector.claim(owners, records[id])
        if isinstance(self._layout, PolicyLayout) and owners.is_shared():
            async for id in in_slices(claimants):
                self._layout.claim(records[id])

        async for id, own in in_slices(sockets.items()):
            record = records[id]
            self._revisions[id] = record.mod_revision
            self._put(id, record, own, self._selector.endpoints(owners, record))

    async def _claimants(self, sockets: Iterable[str]) -> list[str]:
        """Return the members that have any of the sockets. Usually there is none, and nothing is scanned."""
        shared = set(filter(self._claims.__contains__, sockets))
        if not shared:
            return []
        return [id async for id, member in in_slices(self._members.items()) if not shared.isdisjoint(member.sockets)]

    def _put(
        self, id: str, record: InstanceRecord | None, sockets: tuple[str, ...], endpoints: Iterable[Endpoint]
    ) -> None:
        self._members[id] = self._layout.add(id, record, sockets, endpoints)
        self._id_bytes += len(id)
        add_counts(self._claims, sockets, 1)

    def _remove(self, id: str) -> tuple[str, ...]:
        """Remove a member if it exists, and return its sockets."""
        member = self._members.pop(id, None)
        if member is None:
            return ()
        del self._revisions[id]
        self._id_bytes -= len(id)
        self._layout.remove(id, member)
        sockets: tuple[str, ...] = member.sockets
        add_counts(self._claims, sockets, -1)
        return sockets

    async def _encode(self) -> EncodedAssignment:
        groups, digests = await self._layout.encode()
        chunks = self._encoding.assignment(self._name, groups)
        fails_over = isinstance(self._layout, PolicyLayout) and self._layout.fails_over
        version = digest(f"{self._name} {digests}".encode())
        return EncodedAssignment(chunks, sum(map(len, chunks)), version, fails_over, is_empty=not groups)


_Key = tuple[str, ResourceName, Encoding, Position, str]


class _Entry:
    """A place in the cache. Its lock lets concurrent requests share one update."""

    def __init__(self) -> None:
        self.lock: Final = asyncio.Lock()
        self.assignment: _Assignment | None = None


class AssignmentCache(SizedCache[_Key, _Entry]):
    """The most recently used assignments of one store, up to ``limits.ENVOY_CACHE_BYTES_MAX``.

    Clients use one service under several names, so the limit grows to ``limits.ENVOY_CACHE_COPIES_MAX`` times the
    largest assignment. Otherwise, each change of a very large service would encode all of it again.
    """

    def __init__(self) -> None:
        super().__init__(limits.ENVOY_CACHE_BYTES_MAX, limits.ENVOY_CACHE_COPIES_MAX)

    async def encode(
        self,
        store: Store,
        name: str,
        query: ResourceName,
        encoding: Encoding,
        position: Position,
        *,
        ignores_marks: bool = False,
    ) -> EncodedAssignment:
        """Return an assignment that reflects one revision, which is not older than the call."""
        local = await self._encode(store, (name, query, encoding, position, query.namespace), ignores_marks)
        settings = _settings(store, query) if local.fails_over else None
        if settings is not None and settings.type != "external":
            mirrored = store.service_sites(query.namespace, query.service)
            for site in selection.failover_order(settings.failover, mirrored, store.stale_sites):
                namespace = sites.mirror_namespace(query.namespace, site)
                remote = await self._encode(store, (name, query, encoding, position, namespace), ignores_marks)
                if not remote.fails_over:
                    return remote
        return local

    async def _encode(self, store: Store, key: _Key, ignores_marks: bool) -> EncodedAssignment:
        _, query, _, _, namespace = key

        def min_healthy_ppm() -> int:  # it can change during the wait for the lock
            if ignores_marks and suspects.exist(store, namespace, query.service):
                return selection.KEEP_ALL_PPM
            return store.min_healthy_ppm(namespace, query.service)

        if len(store.instances(namespace, query.service)) < CACHED_INSTANCES_MIN:
            self.drop(key)
            return await _Assignment(store, *key, min_healthy_ppm()).update(store)
        if (entry := self.get(key)) is None:
            entry = _Entry()
            self.put(key, entry, 0)
        async with entry.lock:
            assignment = entry.assignment
            entry.assignment = None  # an interrupted update leaves it unusable
            if assignment is None or not assignment.adopt_settings(store, min_healthy_ppm()):
                assignment = _Assignment(store, *key, min_healthy_ppm())
            try:
                encoded = await assignment.update(store)
            except BaseException:
                self.drop(key)
                raise
            entry.assignment = assignment
            if self.entries.get(key) is entry:
                self.put(key, entry, max(self.size(key), assignment.size))  # a dict keeps its size after deletions
            return encoded


def _settings(store: Store, query: ResourceName) -> Service | None:
    record = store.service(query.namespace, query.service)
    return None if record is None else record.spec


def _without_shares(settings: Service | None) -> Service | None:
    """Reduce a split to the tags that have a share, which is all that the profile of an instance depends on."""
    if settings is None or settings.policy is None:
        return settings
    split = tuple([(tag, 1) for tag, share in settings.policy.split if share])
    return replace(settings, policy=replace(settings.policy, split=split))


_caches: Final[WeakKeyDictionary[Store, AssignmentCache]] = WeakKeyDictionary()


def cache_of(store: Store) -> AssignmentCache:
    """Return the cache that the REST and gRPC servers share. A replaced store takes its cache with it."""
    cache = _caches.get(store)
    if cache is None:
        cache = _caches[store] = AssignmentCache()
    return cache
