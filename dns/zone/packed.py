"""The instances of a small service: one byte string, and indexes that last only while queries need them. No I/O.

A query builds the indexes. They are dropped when the service changes or the zone's budget runs out.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from discovery.base.model import Instance
from discovery.base.traffic import health
from discovery.dns.zone import packing
from discovery.dns.zone.budget import IndexBudget
from discovery.dns.zone.instance import (
    Addresses,
    PublishedInstance,
)
from discovery.dns.zone.instance_index import InstanceIndex

PACKED_UPDATES_MAX: Final = 32  # see PackedRoster._update_indexes
# Upper estimates of the memory of indexes, in bytes.
_ADDRESSES_BYTES: Final = 400
_PLAIN_RECORD_BYTES: Final = 56  # an address without a TTL or a priority of its own
_INDEX_BYTES: Final = 1_500
_INSTANCE_BYTES: Final = 400
_ITEM_BYTES: Final = 400  # an address, port, tag or metadata pair of an instance


class PackedRoster:
    """The instances of a service in the form of :mod:`.packing`, published or not.

    Args:
        network: the network of the roster's clients, or ``None`` for all clients.

    Attributes:
        count: the number of published instances.
    """

    __slots__ = ("_generation", "addresses", "budget", "count", "data", "index", "network", "publish_not_ready")

    def __init__(self, network: str | None, budget: IndexBudget) -> None:
        self.network = network
        self.budget = budget
        self.publish_not_ready = False
        self.data = packing.EMPTY
        self.count = 0
        self.addresses: Addresses | None = None
        self.index: InstanceIndex | None = None
        self._generation = 0  # how often the indexes were dropped

    def is_vacant(self) -> bool:
        """Return whether it has no instances, published or not."""
        return self.data == packing.EMPTY

    def instance(self, instance_id: str) -> Instance | None:
        """Return an instance, published or not."""
        return packing.drop(self.data, instance_id)[1]

    def instances(self) -> list[Instance]:
        """Return all instances, published or not."""
        return packing.unpack(self.data)

    def snapshot(self) -> bytes:
        """Return the packed form."""
        return self.data

    def load(self, data: bytes, specs: Sequence[Instance]) -> list[Instance]:
        """Replace all instances with ``specs``, whose packed form is ``data``. Return the published ones."""
        self.drop_indexes()
        self.data = data
        publish_not_ready = self.publish_not_ready
        published = [
            spec for spec in specs if spec.status == "ready" or health.is_published(spec.status, publish_not_ready)
        ]
        self.count = len(published)
        return published

    def put(self, spec: Instance) -> Instance | None:
        """Add or replace an instance. Return its previous version if that was published."""
        data, old = packing.put(self.data, spec)
        if old is not None and not health.is_published(old.status, self.publish_not_ready):
            old = None
        if data == self.data:
            return old
        self.data = data
        if old is not None:
            self.count -= 1
        if health.is_published(spec.status, self.publish_not_ready):
            self.count += 1
        self._update_indexes(spec.id, spec)
        return old

    def drop(self, instance_id: str) -> Instance | None:
        """Remove an instance, if present. Return it if it was published."""
        self.data, old = packing.drop(self.data, instance_id)
        self._update_indexes(instance_id, None)
        if old is None or not health.is_published(old.status, self.publish_not_ready):
            return None
        self.count -= 1
        return old

    def build_addresses(self, may_have_alias: bool) -> Addresses:
        """Index the addresses of the published instances."""
        specs = self.published_specs()
        texts: list[str] = []
        is_plain = not may_have_alias and self.network is None
        for spec in specs:
            texts += spec.addresses
            is_plain = is_plain and not spec.networks and spec.dns_ttl is None and spec.priority == specs[0].priority
        if is_plain:  # the common case takes a fifth of the time
            addresses = Addresses.of(texts)
        else:
            addresses = Addresses()
            for spec in specs:
                addresses.add_instance(PublishedInstance(spec, None, self.network))
        self.addresses = addresses
        self.charge(_ADDRESSES_BYTES + len(texts) * (_PLAIN_RECORD_BYTES if is_plain else _ITEM_BYTES))
        return addresses

    def build_index(self) -> InstanceIndex:
        """Index the published instances."""
        index, items = InstanceIndex(), 0
        for spec in self.published_specs():
            index.add(PublishedInstance(spec, None, self.network))
            items += _items(spec)
        self.index = index
        self.charge(_INDEX_BYTES + self.count * _INSTANCE_BYTES + items * _ITEM_BYTES + len(self.data))
        return index

    def _update_indexes(self, instance_id: str, spec: Instance | None) -> None:
        """Drop the indexes after an instance was replaced with ``spec`` or removed, or update them.

        Only indexes with a selector are updated, because it is slow to build. The budget gets nothing back for what an
        update removes, so they are still dropped after some updates.
        """
        index = self.index
        selector = index.selector if index is not None and index.tags is None else None
        if index is None or selector is None or selector.updates >= PACKED_UPDATES_MAX or self.data == packing.EMPTY:
            self.drop_indexes()
            return
        selector.updates += 1
        if self.addresses is not None:
            self.addresses = None
            self._generation += 1
        old = index.published.get(instance_id)
        if spec is None or not health.is_published(spec.status, self.publish_not_ready):
            if old is not None:
                index.remove(old)
            return
        new = PublishedInstance(spec if spec.checks is None else replace(spec, checks=None), old, self.network)
        if old is not None and new.can_replace(old):
            index.replace(old, new)
        else:
            if old is not None:
                index.remove(old)
            index.add(new)
        self.charge(_INSTANCE_BYTES + (_items(spec) + len(spec.tags)) * _ITEM_BYTES + len(packing.pack((spec,))))

    def published_specs(self) -> list[Instance]:
        """Return the published instances, shuffled again each time the indexes were dropped.

        A new index starts its rotations again. In a fixed order, a service that is rebuilt between queries would send
        all clients to the same instance.
        """
        specs = packing.unpack(self.data)
        if len(specs) != self.count:
            specs = [spec for spec in specs if health.is_published(spec.status, self.publish_not_ready)]
        if generation := self._generation:
            specs = [specs[position] for position in _shuffled(len(specs), generation)]
        return specs

    def charge(self, size: int) -> None:
        """Account for ``size`` more bytes of indexes."""
        self.budget.charge(self, size)

    def drop_indexes(self) -> None:
        """Drop the indexes. The next query builds them again."""
        if self.addresses is not None or self.index is not None:
            self.addresses = self.index = None
            self._generation += 1
            self.budget.release(self)


def _items(spec: Instance) -> int:
    """Return the number of ``_ITEM_BYTES`` that an instance needs in an index."""
    has_tiers = spec.priority or spec.dns_ttl is not None
    return (len(spec.addresses) + len(spec.ports)) * (3 if has_tiers else 1) + len(spec.tags) + len(spec.meta)


def _shuffled(size: int, seed: int) -> list[int]:
    """Return the numbers below ``size`` in a pseudo-random order that is the same in every process."""
    return sorted(range(size), key=lambda position: hash((seed, position, seed)))
