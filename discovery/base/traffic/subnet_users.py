"""Find the few services that a new or a removed container network concerns, without planning all again. No I/O."""

from collections.abc import Iterable
from ipaddress import IPv4Network
from typing import Final

_AREA_BITS: Final = 16


class SubnetUsers[K]:
    """The services whose plans depend on whether some IPv4 addresses lie in a container network."""

    def __init__(self) -> None:
        self._areas: dict[K, set[str]] = {}
        self._services: dict[str, set[K]] = {}  # by area

    def note(self, service: K, addresses: Iterable[str]) -> None:
        """Replace the addresses of a service."""
        for area in self._areas.pop(service, ()):
            self._services[area].remove(service)
            if not self._services[area]:
                del self._services[area]
        for area in set(map(_area, addresses)):
            self._areas.setdefault(service, set()).add(area)
            self._services.setdefault(area, set()).add(service)

    def affected(self, before: Iterable[str], after: Iterable[str]) -> set[K]:
        """Return the services with an address in or near a subnet that only one of two lists has."""
        changed: set[str] = set()
        for subnet in map(IPv4Network, set(before) ^ set(after)):
            parts = subnet.subnets(new_prefix=max(subnet.prefixlen, _AREA_BITS))
            changed.update(_area(str(part.network_address)) for part in parts)
        return {service for area in changed for service in self._services.get(area, ())}


def _area(address: str) -> str:
    """Return the first two numbers of an address."""
    return address.rsplit(".", 2)[0]
