"""Cached parts of Consul's lists. :mod:`.index` drops each part in the revision that changes it. No I/O.

Instances are cached one by one, so that a change to a large service costs one encoding. Nothing here depends on a
token: readers check the permission for a service before they look it up. A *label* is a service's name in the registry.
"""

from collections.abc import Hashable, Iterable
from sys import getsizeof
from typing import Final

import msgspec

from discovery.base import limits
from discovery.base.model import Instance
from discovery.base.traffic.health import CheckStatus
from discovery.base.traffic.selection import Position
from discovery.cluster.registry.sized_cache import SizedCache

_ENTRY_BYTES: Final = 250  # an instance or a name, with its place in a dictionary
_VARIANT_BYTES: Final = 800  # the dictionaries of a service
_RESPONSES_PER_SERVICE: Final = 16

Variant = Hashable
"""All that the form of an instance depends on, apart from the state."""
Query = tuple[Hashable, ...]
"""All that a response depends on, apart from the state and the permission to read its service."""
TagLists = tuple[tuple[str, tuple[str, ...]], ...]
"""Each spelling of a service's name, with the sorted tags of the instances that use it."""


def cache_key(label: str, site: str) -> str:
    """Return the label under which the cache keeps a service of a site. An empty site is this cluster."""
    return f"{label}@{site}" if site else label


class ListedInstance(msgspec.Struct, frozen=True, gc=False):
    """An instance as it appears in a list, with the fields by which lists select it.

    Args:
        name: the service name as the client spelled it.
        spec: as the caller sees it. Whether it gets traffic also depends on the others, so that is not cached.
        status: the worst of its checks.
        json: empty in a variant that needs only names and tags.
        unless_member: it holds only while its node is not a cluster member, whose address and liveness come from Raft.
        mirrored_id: the service ID if a sync has copied the instance, otherwise empty.
    """

    name: str
    tags: tuple[str, ...]
    node: str
    node_meta: dict[str, str]
    position: Position
    spec: Instance
    status: CheckStatus
    json: bytes
    unless_member: bool
    mirrored_id: str


class ShortResponse(msgspec.Struct, frozen=True, gc=False):
    """A list that fits one write, or a service's part of a longer one. ``index`` is 0 if it depends on more."""

    body: bytes
    index: int


class _Service(msgspec.Struct):
    """The cached instances of a service, by variant and instance ID, and the responses built from them."""

    variants: dict[Variant, dict[str, ListedInstance]] = {}
    responses: dict[Query, ShortResponse] = {}
    has_mirrors: bool = False

    def drop_responses(self) -> int:
        """Drop all responses, and return their size."""
        responses, self.responses = self.responses, {}
        return sum(map(_response_size, responses, responses.values(), strict=True))


class CatalogCache:
    """The instances and the tags of the services that clients have listed.

    Attributes:
        services: by label.
        tag_lists: by label. Use :meth:`put_tag_lists` to add one.
        tag_bytes: at most ``limits.CONSUL_TAG_LISTS_BYTES_MAX``.
    """

    def __init__(self) -> None:
        self.services: Final = SizedCache[str, _Service](limits.CONSUL_LISTS_BYTES_MAX)
        self.tag_lists: Final[dict[str, TagLists]] = {}
        self.tag_bytes = 0

    def get(self, label: str, variant: Variant, ids: Iterable[str]) -> list[ListedInstance | None]:
        """Return the instances with these IDs, and ``None`` for each that is not cached."""
        service = self.services.get(label)
        if service is None or variant not in service.variants:
            return [None for _ in ids]
        return list(map(service.variants[variant].get, ids))

    def put(self, label: str, variant: Variant, id: str, instance: ListedInstance) -> bool:
        """Cache an instance, evicting other services if necessary. Return False if its own service fills the cache."""
        service = self.services.get(label) or _Service()
        instances = service.variants.get(variant)
        size = self.services.size(label) + _size(instance)
        if instances is None:
            size += _VARIANT_BYTES
        elif old := instances.get(id):
            size -= _size(old)
        if size > limits.CONSUL_LISTS_BYTES_MAX:
            return False
        service.variants.setdefault(variant, {})[id] = instance
        service.has_mirrors |= bool(instance.mirrored_id)
        self.services.put(label, service, size)
        return True

    def response(self, label: str, query: Query) -> ShortResponse | None:
        """Return the response to a query for a service, if it is cached."""
        service = self.services.get(label)
        return None if service is None else service.responses.get(query)

    def put_response(self, label: str, query: Query, response: ShortResponse) -> None:
        """Cache a response until the service changes. It is kept only along with the service's instances."""
        service = self.services.get(label)
        if service is None or query in service.responses:
            return
        if self.services.size(label) + _response_size(query, response) > limits.CONSUL_LISTS_BYTES_MAX:
            return
        freed = service.drop_responses() if len(service.responses) == _RESPONSES_PER_SERVICE else 0
        service.responses[query] = response
        self.services.put(label, service, self.services.size(label) - freed + _response_size(query, response))

    def put_tag_lists(self, label: str, lists: TagLists) -> None:
        """Cache the tags of a service if they fit. Each request reads all services, so eviction would gain nothing."""
        size = _tags_size(lists)
        if label not in self.tag_lists and self.tag_bytes + size <= limits.CONSUL_TAG_LISTS_BYTES_MAX:
            self.tag_lists[label] = lists
            self.tag_bytes += size

    def drop_instance(self, label: str, id: str) -> None:
        """Drop an instance from all variants."""
        if (service := self.services.entries.get(label)) is None:
            return
        dropped = [instances.pop(id) for instances in service.variants.values() if id in instances]
        if any(service.variants.values()):
            self.services.shrink(label, service.drop_responses() + sum(map(_size, dropped)))
        else:
            self.services.drop(label)  # an emptied dictionary keeps its memory

    def drop_mirrors(self, label: str, node: str, service_id: str) -> None:
        """Drop the mirrored instances that a registration with this node and service ID hides."""
        service = self.services.entries.get(label)
        if service is not None and service.has_mirrors:
            cached = (item for instances in service.variants.values() for item in instances.items())
            for hidden in [id for id, each in cached if each.mirrored_id == service_id and each.node == node]:
                self.drop_instance(label, hidden)

    def drop_tag_lists(self, label: str) -> None:
        """Drop the tags of a service."""
        if (old := self.tag_lists.pop(label, None)) is not None:
            self.tag_bytes -= _tags_size(old)

    def clear(self) -> None:
        """Drop everything."""
        self.services.clear()
        self.tag_lists.clear()
        self.tag_bytes = 0


def _size(instance: ListedInstance) -> int:
    meta = instance.node_meta
    texts = (instance.name, instance.node, instance.json, *instance.tags, *meta, *meta.values())
    parts = (instance.tags, meta, instance.position, instance.spec, *texts)
    return _ENTRY_BYTES + len(instance.mirrored_id) + sum(map(getsizeof, parts))


def _response_size(query: Query, response: ShortResponse) -> int:
    return _ENTRY_BYTES + sum(map(getsizeof, (response.body, *query)))


def _tags_size(lists: TagLists) -> int:
    return sum(_ENTRY_BYTES + sum(map(getsizeof, (name, tags, *tags))) for name, tags in lists) or _ENTRY_BYTES
