"""Reverse DNS names (RFC 1035 section 3.5, RFC 3596 section 2.5). No I/O.

``7.0.0.10.in-addr.arpa`` stands for the address 10.0.0.7, and ``0.10.in-addr.arpa`` for the prefix 10.0.0.0/16.
"""

import ipaddress
from bisect import insort
from collections.abc import Iterable
from typing import Final

import msgspec

from discovery.dns.protocol.name import Labels
from discovery.dns.zone.rotation import TtlSet

V4: Final[Labels] = (b"in-addr", b"arpa")
V6: Final[Labels] = (b"ip6", b"arpa")
_OCTETS: Final = {str(value).encode(): value for value in range(256)}  # no leading zero, no sign
_NIBBLES: Final = {f"{value:x}".encode(): value for value in range(16)}
_FAMILIES: Final[dict[Labels, tuple[int, int, dict[bytes, int]]]] = {V4: (8, 4, _OCTETS), V6: (4, 32, _NIBBLES)}


class Prefix(msgspec.Struct, frozen=True, gc=False):
    """The address prefix of a reverse name: ``value`` holds the first ``bits`` of ``address_bits`` (32 or 128)."""

    address_bits: int
    bits: int
    value: int

    def address(self) -> bytes | None:
        """Return the packed address if the prefix is a complete address, else ``None``."""
        return self.value.to_bytes(self.address_bits // 8, "big") if self.bits == self.address_bits else None


def parse(labels: Labels) -> Prefix | None:
    """Return the prefix of a name under ``in-addr.arpa`` or ``ip6.arpa``, or ``None`` if the name is invalid.

    1. The last two labels give the address family.
    2. The other labels, from right to left, are up to 4 decimal octets or up to 32 hexadecimal nibbles.
    """
    family = _FAMILIES.get(labels[-2:])  # 1
    if family is None:
        return None
    width, count_max, digits = family
    parts = labels[:-2]
    if len(parts) > count_max:
        return None
    value = 0
    for part in reversed(parts):  # 2
        digit = digits.get(part)
        if digit is None:
            return None
        value = value << width | digit
    return Prefix(width * count_max, width * len(parts), value)


def is_reverse(labels: Labels) -> bool:
    """Return whether the name is at or below ``in-addr.arpa`` or ``ip6.arpa``."""
    return labels[-2:] in _FAMILIES


def zones(networks: Iterable[str]) -> dict[Labels, None]:
    """Return the reverse zones of CIDR ranges. A prefix that does not end on a label boundary needs several."""
    apexes: dict[Labels, None] = {}
    for text in networks:
        network = ipaddress.ip_network(text, strict=False)
        family, width = (V4, 8) if network.version == 4 else (V6, 4)
        bits = -(-network.prefixlen // width) * width
        for subnet in network.subnets(new_prefix=bits):
            apexes[_zone(subnet, bits // width, family)] = None
    return apexes


def _zone(network: ipaddress.IPv4Network | ipaddress.IPv6Network, count: int, family: Labels) -> Labels:
    labels = network.network_address.reverse_pointer.encode().split(b".")[:-2]
    return (*labels[len(labels) - count :], *family)


class PtrNames:
    """The PTR targets of one address, each relative to ``svc.<zone>``, such as ``web-0.web.default``."""

    __slots__ = ("_names", "ttls")

    def __init__(self) -> None:
        self._names: list[bytes] = []  # sorted, with duplicates: two instances may share a hostname and an address
        self.ttls = TtlSet()

    def __len__(self) -> int:
        return len(self._names)

    def add(self, text: bytes, ttl: int | None) -> None:
        """Add one occurrence of a name."""
        insort(self._names, text)
        self.ttls.add(ttl)

    def first(self, count_max: int) -> list[bytes]:
        """Return the first ``count_max`` distinct names in sorted order."""
        return list(dict.fromkeys(self._names))[:count_max]
