"""Read the instances of a service, and the tags of all services, through :mod:`discovery.cluster.catalog.cache`.

A long read pauses, and the state may change meanwhile. Each instance is read from one revision, which is never older
than the start of the read. A *label* is a service's name in the registry.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final

import msgspec

from discovery.api.consul_wire.request import ConsulRequest, local_address
from discovery.api.http import read_budget
from discovery.api.http.chunked import SINGLE_WRITE_BYTES
from discovery.api.request.pagination import CHECKPOINT_ITEMS, SCAN_STEP
from discovery.base.access import acl
from discovery.base.traffic import health
from discovery.cluster.catalog.cache import CatalogCache, ListedInstance, Query, ShortResponse, TagLists, cache_key
from discovery.cluster.catalog.index import CatalogIndex, service_topic
from discovery.cluster.catalog.reader import CatalogReader, ServiceEntry
from discovery.cluster.registry import topics
from discovery.cluster.store import Store

_RESCANNED_INSTANCES_MAX: Final = 32  # the tags of a larger service are also cached by instance
_UNCACHED_PARAMETERS: Final = ("index", "wait", "consistent", "leader", "max_stale", "near", "pretty")
"""These wait, depend on more than the service, or format the body again."""
_encode: Final = msgspec.json.Encoder().encode

Format = Callable[[CatalogReader, ServiceEntry], dict[str, Any]]
"""Returns the JSON of an instance in a list."""


def listed(reader: CatalogReader, entry: ServiceEntry, format: Format | None) -> ListedInstance:
    """Encode an instance. Its status is that of the ``Checks`` in its JSON. Without ``format``, it has no JSON."""
    fields = format(reader, entry) if format else {}
    return ListedInstance(
        name=entry.name,
        tags=tuple(entry.tags),
        node=entry.node.name,
        node_meta=entry.node.meta,
        position=entry.position,
        spec=entry.instance.spec,
        status=health.worst(check["Status"] for check in fields.get("Checks", ())),
        json=_encode(fields) if format else b"",
        unless_member=entry.node.name in reader.possible_members,
        mirrored_id=entry.id if entry.is_mirrored else "",
    )


def _query(request: ConsulRequest, format: Format) -> Query:
    call = request.call
    viewpoint = call.viewpoint if call.app.agents.hosts.have_viewpoints else None  # saves a call on a hot path
    return format, call.parameters["name"], call.raw_query, local_address(request), request.datacenter, viewpoint


def cached_response(request: ConsulRequest, label: str, format: Format) -> ShortResponse | None:
    """Return the response that :func:`cache_response` stored for the same path and query, if the client may read it."""
    if request.call.edition or not request.call.can_read(request.namespace, label):
        return None
    cache = CatalogIndex.of(request.call.registry.waiting).cache
    return cache.response(cache_key(label, request.site), _query(request, format))


def cache_response(request: ConsulRequest, label: str, format: Format, response: ShortResponse) -> None:
    """Cache a response that was built from the current revision, unless serving it again would not be cheap."""
    if request.call.edition:
        return
    if len(response.body) <= SINGLE_WRITE_BYTES and not any(map(request.has, _UNCACHED_PARAMETERS)):
        cache = CatalogIndex.of(request.call.registry.waiting).cache
        cache.put_response(cache_key(label, request.site), _query(request, format), response)


class CatalogLists:
    """The lists of one request. They omit the services that its client may not read."""

    def __init__(self, request: ConsulRequest) -> None:
        self._call: Final = request.call
        self.viewpoint: Final = request.call.viewpoint
        self._index: Final = CatalogIndex.of(request.call.registry.waiting)
        self._address: Final = local_address(request)
        self._datacenter: Final = request.datacenter
        self._site: Final = request.site
        self._namespace: Final = request.namespace
        self._current: tuple[Store, int, CatalogReader] | None = None

    def _reader(self) -> CatalogReader:
        """Return a reader of the current revision. It has all permissions, because clients share what it reads."""
        store, registry = self._call.store, self._call.registry
        if self._current is None or self._current[0] is not store or self._current[1] != store.revision:
            reader = CatalogReader(
                store, lambda: registry.status().members, self._address, None, self._datacenter, site=self._site
            )
            self._current = store, store.revision, reader
        return self._current[2]

    def _is_replicated(self, instance: ListedInstance) -> bool:
        """Return whether an instance follows from the store alone, so that it can be cached."""
        return not (instance.unless_member and self._reader().is_member(instance.node))

    async def instances(
        self,
        label: str,
        format: Format | None,
        needed: Callable[[ServiceEntry], bool] = lambda _: True,
        *,
        keep: bool = True,
    ) -> list[ListedInstance]:
        """Return the instances of a service in ID order.

        Args:
            needed: returns whether the caller can use an instance. Others are encoded only if the cache keeps them.
            keep: add the missing instances to the cache.
        """
        if not self._call.can_read(self._namespace, label):
            return []
        key = cache_key(label, self._site)
        viewpoint = self.viewpoint if format else None  # the list of names and tags is complete
        variant = (format, self._address, self._datacenter, viewpoint) if format else None
        # The shared cache has the store's instances, and must not get those of the host's view.
        own_cache = CatalogCache() if self._call.edition else None
        keep = keep and own_cache is None

        ids = self._call.store.instance_ids(self._namespace, label)
        instances = []
        for start in range(0, len(ids), SCAN_STEP):
            if start:
                await read_budget.checkpoint()
            step = ids[start : start + SCAN_STEP]
            cache = own_cache or self._index.cache  # the property catches up with the changes during a pause
            for id, cached in zip(step, cache.get(key, variant, step), strict=True):
                if cached is not None and (not cached.unless_member or self._is_replicated(cached)):
                    instances.append(cached)
                    continue
                reader = self._reader()
                stored = reader.entry_at(label, id)
                entry = None if stored is None else stored.seen_from(viewpoint)
                if entry is not None and (keep or needed(entry)):
                    if entry.record is not None and own_cache is None:
                        self._index.track(entry.record)
                    instance = listed(reader, entry, format)
                    instances.append(instance)
                    if keep and self._is_replicated(instance):
                        keep = self._index.cache.put(key, variant, id, instance)
                await read_budget.checkpoint()
        return instances

    async def derived(
        self,
        label: str,
        format: Format,
        instances: Sequence[ListedInstance],
        kind: str,
        encode: Callable[[ListedInstance], bytes],
    ) -> dict[str, bytes]:
        """Return ``encode`` of some results of :meth:`instances`, by ID. Each is cached as long as its instance."""
        key = cache_key(label, self._site)
        source = (format, self._address, self._datacenter, self.viewpoint)
        variant = (*source, kind)
        found = {}
        for start in range(0, len(instances), CHECKPOINT_ITEMS):
            step = instances[start : start + CHECKPOINT_ITEMS]
            ids = [item.spec.id for item in step]
            cache = self._index.cache
            sources = cache.get(key, source, ids)
            for item, current, cached in zip(step, sources, cache.get(key, variant, ids), strict=True):
                is_shared = item is current  # otherwise it has changed during a pause, or only this request has it
                if cached is not None and is_shared:
                    found[item.spec.id] = cached.json
                    continue
                json = found[item.spec.id] = encode(item)
                if is_shared:
                    cache.put(key, variant, item.spec.id, msgspec.structs.replace(item, json=json))
            await read_budget.checkpoint()
        return found

    async def summary(
        self,
        label: str,
        format: Format,
        query: Query,
        encode: Callable[[Sequence[ListedInstance]], Awaitable[bytes]],
    ) -> bytes:
        """Return ``encode`` of all instances of a service. It is cached under ``query`` until the service changes."""
        call = self._call
        if not call.can_read(self._namespace, label):
            return b""
        key = cache_key(label, self._site)
        query = (*query, self._address, self._datacenter, self.viewpoint)
        is_shared = not call.edition
        if is_shared and (cached := self._index.cache.response(key, query)) is not None:
            return cached.body

        store = call.store
        revision = store.revision
        instances = await self.instances(label, format)
        body = await encode(instances)
        is_current = call.store is store and store.revision == revision
        if is_shared and is_current and self.is_complete(label, instances):
            self._index.cache.put_response(key, query, ShortResponse(body, 0))
        return body

    def is_complete(self, label: str, instances: Sequence[ListedInstance]) -> bool:
        """Return whether these are all instances of a service, and will stay valid until the service changes."""
        count = self._call.store.counts(self._namespace, label)[0]
        return len(instances) == count and not any(instance.unless_member for instance in instances)

    async def tags(self) -> dict[str, tuple[str, ...]]:
        """Return the name of each service with the sorted tags of all its instances."""
        call = self._call
        labels = call.store.services(self._namespace)
        cached = self._index.cache.tag_lists
        if call.edition:
            cached = {key: lists for key, lists in cached.items() if not self._is_in_view(key)}
        tags: dict[str, tuple[str, ...]] = {}
        for start in range(0, len(labels), SCAN_STEP):
            step = labels[start : start + SCAN_STEP]
            if call.access is not acl.FULL:
                step = [label for label in step if call.can_read(self._namespace, label)]
            for label in step:
                key = cache_key(label, self._site)
                for name, own in cached[key] if key in cached else await self._tag_lists(label):
                    tags[name] = _union((tags[name], own)) if name in tags else own
            await read_budget.checkpoint()
        return tags

    def _is_in_view(self, label: str) -> bool:
        """Return whether the request reads a version of a service that only this host has."""
        return bool(self._call.edition) and (self._namespace, label) in self._call.app.view.editions

    async def _tag_lists(self, label: str) -> TagLists:
        """Collect the tags of a service, and cache them unless it changed meanwhile."""
        store = self._call.store
        waiting = self._call.registry.waiting
        topic = topics.service(self._namespace, label) if self._site else service_topic(label)
        index, count = waiting.index(topic), store.counts(self._namespace, label)[0]
        instances = await self.instances(label, None, keep=count > _RESCANNED_INSTANCES_MAX)
        by_name: dict[str, set[tuple[str, ...]]] = {}
        for name, tags in {(instance.name, instance.tags) for instance in instances}:
            by_name.setdefault(name, set()).add(tags)
        lists = tuple((name, _union(tags)) for name, tags in by_name.items())
        exists = count > 0 or store.service(self._namespace, label) is not None
        unchanged = exists and self._call.store is store and waiting.index(topic) == index
        if unchanged and self.is_complete(label, instances) and not self._is_in_view(label):
            self._index.cache.put_tag_lists(cache_key(label, self._site), lists)
        return lists


def _union(lists: Iterable[tuple[str, ...]]) -> tuple[str, ...]:
    return tuple(sorted({tag for tags in lists for tag in tags}))
