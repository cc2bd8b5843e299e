"""What a service consists of: instances ready for the wire, their addresses, the names that several share.

Pure. Record data stands here as it goes on the wire, with its length in front (RFC 1035 section 3.2.1:
RDLENGTH, RDATA).
"""

from __future__ import annotations

import ipaddress
import struct
from collections.abc import Iterator
from functools import lru_cache
from typing import Final

from discovery.dns.protocol import codes, name
from discovery.dns.zone.priority import PriorityRoundRobin
from discovery.model import Instance, Port

_SRV: Final = struct.Struct("!HHHH")
Dependency = int | bytes
"""What of a service an answer was made from: :data:`ENTIRE_SERVICE`, its addresses of a type (A, AAAA), a host's label."""
ENTIRE_SERVICE: Final = 0


def rdata(data: bytes) -> bytes:
    """Record data with its length in front."""
    return len(data).to_bytes(2, "big") + data


def packed(address: str) -> bytes:
    """4 or 16 bytes of an address literal in its canonical form."""
    if ":" in address:
        return ipaddress.IPv6Address(address).packed
    return bytes(map(int, address.split(".")))


def address_rdata(address: str) -> bytes:
    """A or AAAA record data of an address literal in its canonical form, with its length in front."""
    if ":" in address:
        return b"\0\x10" + packed(address)
    return b"\0\4" + bytes(map(int, address.split(".")))


def srv_rdata(priority: int, weight: int, port: int, target: bytes) -> bytes:
    """SRV record data (RFC 2782); ``target`` is an uncompressed wire name."""
    return _SRV.pack(6 + len(target), priority, weight, port) + target


_NO_RECORDS: Final[PriorityRoundRobin[bytes]] = PriorityRoundRobin()  # what most services have of IPv6; never changed


class Addresses:
    """A and AAAA records of one name."""

    __slots__ = ("v4", "v6")

    def __init__(self) -> None:
        self.v4 = self.v6 = _NO_RECORDS

    def add(self, data: bytes, ttl: int | None, priority: int = 0) -> None:
        """Count a record in."""
        if len(data) == 6:
            if self.v4 is _NO_RECORDS:
                self.v4 = PriorityRoundRobin()
            self.v4.add(data, ttl, priority)
        else:
            if self.v6 is _NO_RECORDS:
                self.v6 = PriorityRoundRobin()
            self.v6.add(data, ttl, priority)

    def remove(self, data: bytes, ttl: int | None, priority: int = 0) -> None:
        """Count a record out."""
        (self.v4 if len(data) == 6 else self.v6).remove(data, ttl, priority)

    def of_type(self, rtype: int) -> PriorityRoundRobin[bytes] | None:
        """The records of a type, ``None`` when it is no address type."""
        return self.v4 if rtype == codes.A else self.v6 if rtype == codes.AAAA else None


@lru_cache(4096)
def intern_ports(ports: tuple[Port, ...]) -> tuple[tuple[Port, ...], tuple[tuple[bytes, bytes, int], ...]]:
    """The ports of an instance, and the named ones for the wire: one copy for all instances that have the same."""
    return ports, tuple([(p.protocol.encode(), p.name.encode(), p.port) for p in ports if p.name])


def visible_addresses(network: str | None, spec: Instance) -> tuple[str, ...]:
    """The addresses of an instance for clients on a network, in the order given; ``None``: on none that we know.

    Of each family those on the client's network or on all; all of that family when there is none such. So what is the
    same for everybody is ``spec.addresses`` itself, and nobody loses a family for asking from a network.
    """
    if network is None or not spec.networks:
        return spec.addresses
    near = [on is None or on == network for on in spec.networks]
    families = {":" in address for address, here in zip(spec.addresses, near, strict=True) if here}
    kept = [one for one, here in zip(spec.addresses, near, strict=True) if here or (":" in one) not in families]
    return spec.addresses if len(kept) == len(near) else tuple(kept)


class PublishedInstance:
    """A published instance, ready for the wire. ``host``: its hostname; ``unique``: the label that it alone has."""

    __slots__ = ("addresses", "host", "ports", "spec", "unique_label")

    def __init__(self, spec: Instance, before: PublishedInstance | None = None, network: str | None = None) -> None:
        """``before``: the same instance as it was, whose bytes are taken over as far as they are the same.

        ``network``: of the clients it is for; ``None``: any.
        """
        self.spec = spec
        self.addresses: tuple[bytes, ...]
        self.ports: tuple[tuple[bytes, bytes, int], ...]
        self.unique_label: bytes = before.unique_label if before is not None else name.unique_label(spec.id)
        self.host = name.hostname(spec).encode()
        if before is not None and before.spec.addresses == spec.addresses and before.spec.networks == spec.networks:
            self.addresses = before.addresses
        else:
            self.addresses = tuple(map(address_rdata, visible_addresses(network, spec)))
        if before is not None and before.spec.ports == spec.ports:
            self.ports = before.ports
        else:
            self.ports = intern_ports(spec.ports)[1]

    @property
    def labels(self) -> tuple[bytes, bytes]:
        """The names that it answers to."""
        return self.host, self.unique_label

    def dependencies(self) -> set[Dependency]:
        """What of its service comes from this instance."""
        types = {codes.A if len(data) == 6 else codes.AAAA for data in self.addresses}
        return {ENTIRE_SERVICE, *types, *self.labels}

    def has_same_ptr(self, other: PublishedInstance) -> bool:
        """Whether both have the same addresses, name and TTL, so that reverse look-ups find the same."""
        return (
            self.addresses == other.addresses and self.labels == other.labels and self.spec.dns_ttl == other.spec.dns_ttl
        )

    def port_numbers(self, protocol: bytes | None, port: bytes | None) -> Iterator[int]:
        """Port numbers of the port so named, or of all named ports when both are ``None``."""
        for own_protocol, own_name, number in self.ports:
            if protocol is None or (own_protocol == protocol and own_name == port):
                yield number


NO_ADDRESSES: Final = Addresses()  # never changed


class HostGroup:
    """What several instances that share a hostname answer together, or one with several addresses.

    A unique label is its owner's alone, also when others chose it as their hostname: they are hidden behind him.
    """

    __slots__ = ("_label", "_owner", "addresses", "instances")

    def __init__(self, label: bytes) -> None:
        self.instances: dict[PublishedInstance, None] = {}
        self.addresses = Addresses()
        self._label = label
        self._owner: PublishedInstance | None = None

    def add(self, member: PublishedInstance) -> None:
        """Let ``member`` share the name."""
        self.instances[member] = None
        if self._owner is not None:
            return
        if member.unique_label == self._label:
            self._owner = member
            self.addresses = Addresses()
        self._add_addresses(member)

    def remove(self, member: PublishedInstance) -> None:
        """``member`` no longer has the name."""
        del self.instances[member]
        if self._owner is None:
            for data in member.addresses:
                self.addresses.remove(data, member.spec.dns_ttl, member.spec.priority)
        elif self._owner is member:
            self._owner = None
            self.addresses = Addresses()
            for other in self.instances:
                self._add_addresses(other)

    def _add_addresses(self, member: PublishedInstance) -> None:
        for data in member.addresses:
            self.addresses.add(data, member.spec.dns_ttl, member.spec.priority)
