"""The instances of a large service, in permanent indexes that each change updates. No I/O.

Such a service would take too long to index during a query.
"""

from sys import intern

from msgspec.structs import replace

from discovery.base.model import Instance
from discovery.base.traffic import health
from discovery.base.traffic.networks import routed_addresses, visible_addresses
from discovery.dns.zone.instance import (
    Addresses,
    PublishedInstance,
    intern_ports,
)
from discovery.dns.zone.instance_index import InstanceIndex


class ResidentRoster:
    """The instances of a service as objects, with the same methods as :class:`.packed.PackedRoster`.

    Args:
        network: the network of the roster's clients, or ``None`` for all clients.

    Attributes:
        count: the number of published instances.
        publish_not_ready: applies to the instances that are put from now on. See :meth:`misplaced`.
    """

    __slots__ = ("_unpublished", "addresses", "count", "index", "network", "publish_not_ready")

    def __init__(self, network: str | None, publish_not_ready: bool = False) -> None:
        self.network = network
        self.publish_not_ready = publish_not_ready
        self.count = 0
        self.addresses = Addresses()
        self.index = InstanceIndex()
        self._unpublished: dict[str, Instance] = {}

    def is_vacant(self) -> bool:
        """Return whether it has no instances, published or not."""
        return not self.count and not self._unpublished

    def instance(self, instance_id: str) -> Instance | None:
        """Return an instance, published or not."""
        published = self.index.published.get(instance_id)
        return self._unpublished.get(instance_id) if published is None else published.spec

    def instances(self) -> list[Instance]:
        """Return all instances, published or not."""
        return [*self.published_specs(), *self._unpublished.values()]

    def snapshot(self) -> dict[str, PublishedInstance]:
        """Return a copy of the published instances by ID."""
        return self.index.published.copy()

    def published_specs(self) -> list[Instance]:
        """Return the published instances."""
        return [instance.spec for instance in self.index.published.values()]

    def misplaced(self) -> list[Instance]:
        """Return the instances that must be put again since ``publish_not_ready`` has changed."""
        if self.publish_not_ready:
            return [spec for spec in self._unpublished.values() if spec.status == "not_ready"]
        return [instance.spec for instance in self.index.published.values() if instance.spec.status == "not_ready"]

    def put(self, spec: Instance, shared: PublishedInstance | None = None) -> Instance | None:
        """Add or replace an instance. Return its previous version if that was published.

        ``shared`` is another roster's object for ``spec``. It is reused if the visible addresses are the same.
        """
        if not health.is_published(spec.status, self.publish_not_ready):
            self._unpublished[spec.id] = spec
            return self._unpublish(spec.id)
        index, addresses = self.index, self.addresses
        old = index.published.get(spec.id)
        if shared is None:  # share equal values instead of keeping a copy per instance
            ports = intern_ports(spec.ports)[0]
            spec = replace(spec, namespace=intern(spec.namespace), service=intern(spec.service), ports=ports)
            new = PublishedInstance(spec, old, self.network)
        elif visible_addresses(self.network, spec) == routed_addresses(spec):
            new = shared
        else:
            new = PublishedInstance(shared.spec, old, self.network)
        if old is not None and new.can_replace(old):
            addresses.replace_instance(old, new)
            index.replace(old, new)
            return old.spec
        if old is None:
            self._unpublished.pop(spec.id, None)
        else:
            self._unpublish(spec.id)
        addresses.add_instance(new)
        index.add(new)
        self.count += 1
        return None if old is None else old.spec

    def drop(self, instance_id: str) -> Instance | None:
        """Remove an instance, if present. Return it if it was published."""
        self._unpublished.pop(instance_id, None)
        return self._unpublish(instance_id)

    def _unpublish(self, instance_id: str) -> Instance | None:
        instance = self.index.published.get(instance_id)
        if instance is None:
            return None
        self.addresses.remove_instance(instance)
        self.index.remove(instance)
        self.count -= 1
        return instance.spec

    def build_addresses(self, may_have_alias: bool) -> Addresses:
        """Return :attr:`addresses`, which always exist."""
        return self.addresses

    def build_index(self) -> InstanceIndex:
        """Return :attr:`index`, which always exists."""
        return self.index

    def charge(self, size: int) -> None:
        """Charge nothing, because these indexes cannot be dropped."""
