"""Find the few services that a new or a removed container network concerns, without planning all again. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Network
from typing import Final, Generic, TypeVar

K = TypeVar("K")

_AREA_BITS: Final = 16


class SubnetUsers(Generic[K]):
    """The services whose plans depend on whether some IPv4 addresses lie in a container network."""

    def __init__(self) -> None:
        self._areas: dict[K, set[str]] = {}

    def note(self, service: K, addresses: Iterable[str]) -> None:
        """Replace the addresses of a service."""
        if areas := set(map(_area, addresses)):
            self._areas[service] = areas
        else:
            self._areas.pop(service, None)

    def affected(self, before: Iterable[str], after: Iterable[str]) -> list[K]:
        """Return the services with an address in or near a subnet that only one of two lists has."""
        changed: set[str] = set()
        for subnet in map(IPv4Network, set(before) ^ set(after)):
            parts = subnet.subnets(new_prefix=max(subnet.prefixlen, _AREA_BITS))
            changed.update(_area(str(part.network_address)) for part in parts)
        if not changed:
            return []
        return [service for service, areas in self._areas.items() if not changed.isdisjoint(areas)]


def _area(address: str) -> str:
    """Return the first two numbers of an address."""
    return address.rsplit(".", 2)[0]
