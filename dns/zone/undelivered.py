"""The instances that this host serves to its own callers in a version that the cluster lacks. No I/O."""

from typing import Final

from msgspec.structs import replace

from discovery.base.model import Instance
from discovery.base.traffic.hosts import UNDELIVERED, seen_from, with_addresses
from discovery.base.traffic.reach import Viewpoint
from discovery.cluster.feed.frames import InstanceKey
from discovery.dns.protocol import name


class Undelivered:
    """The undelivered instances of a zone, and the versions that other hosts get in their place.

    Args:
        overridden: the zone's attribute of that name, which has the committed versions.

    Attributes:
        by_service: the undelivered versions, by service and ID.
        by_address: the same, by each of their addresses.
    """

    def __init__(self, overridden: dict[tuple[str, str], dict[str, Instance | None]]) -> None:
        self.by_service: Final[dict[tuple[str, str], dict[str, Instance]]] = {}
        self.by_address: Final[dict[str, dict[InstanceKey, Instance]]] = {}
        self._overridden: Final = overridden

    def has(self, key: InstanceKey) -> bool:
        """Return whether the zone serves an undelivered version of an instance."""
        namespace, service, id = key
        return id in self.by_service.get((namespace, service), ())

    def note(self, key: InstanceKey, override: Instance | None) -> bool:
        """Note the override of an instance, or its end. Return whether the undelivered instances have changed."""
        namespace, service, id = key
        by_id = self.by_service.setdefault((namespace, service), {})
        before = by_id.pop(id, None)
        for address in set(before.addresses if before else ()):
            del self.by_address[address][key]
            if not self.by_address[address]:
                del self.by_address[address]
        if override is not None and UNDELIVERED in override.meta:
            by_id[id] = override
            for address in override.addresses:
                self.by_address.setdefault(address, {})[key] = override
        if not by_id:
            del self.by_service[namespace, service]
        return by_id.get(id) != before

    def stored(self, spec: Instance) -> Instance | None:
        """Return the committed version of an undelivered instance."""
        return self._overridden.get((spec.namespace, spec.service), {}).get(spec.id)

    def seen_from(self, viewpoint: Viewpoint | None, spec: Instance) -> Instance | None:
        """Return the committed version of an undelivered instance, without the addresses that it has left."""
        stored = self.stored(spec)
        if stored is None:
            return None
        committed = seen_from(viewpoint, stored)
        current = seen_from(viewpoint, spec)
        if committed is None or current is None:
            return None
        addresses = tuple(address for address in committed.addresses if address in current.addresses)
        if committed.addresses and not addresses:
            return None
        status = current.status if committed.status == "ready" else committed.status
        return replace(with_addresses(committed, addresses), status=status, hostname=name.hostname(stored))
