"""Instances and their addresses, pre-encoded for responses. No I/O.

An instance resolves under two labels: its hostname, which other instances may share, and its *unique label* (``i-`` and
a hash of its ID). RDATA is stored in wire format with its length prefix (RDLENGTH and RDATA, RFC 1035 section 3.2.1).

An instance whose address is a host name has no address records. That name is its *alias*.
"""

import ipaddress
import struct
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final

from discovery.base.model import Instance, Port, host_name
from discovery.base.traffic.networks import visible_addresses
from discovery.dns.protocol import codes, name
from discovery.dns.zone.priority import PriorityRoundRobin

_SRV: Final = struct.Struct("!HHHH")
Dependency = int | bytes
"""The part of a service that a cached response depends on: :data:`ENTIRE_SERVICE`, A, AAAA or a host label."""
ENTIRE_SERVICE: Final = 0
_OCTETS: Final = {str(value): bytes((value,)) for value in range(256)}


def rdata(data: bytes) -> bytes:
    """Prefix RDATA with its length."""
    return len(data).to_bytes(2, "big") + data


def packed(address: str) -> bytes:
    """Return the 4 or 16 bytes of an IP address given in canonical form."""
    return address_rdata(address)[2:]


def address_rdata(address: str) -> bytes:
    """Return the length-prefixed A or AAAA RDATA of an IP address given in canonical form."""
    if ":" in address:
        return b"\0\x10" + bytes.fromhex(ipv6_digits(address))
    first, second, third, fourth = address.split(".")
    return b"".join((b"\0\4", _OCTETS[first], _OCTETS[second], _OCTETS[third], _OCTETS[fourth]))


def ipv6_digits(address: str) -> str:
    """Return the 32 hexadecimal digits of an IPv6 address given in canonical form."""
    if "." in address:
        return ipaddress.IPv6Address(address).packed.hex()
    head, _, tail = address.partition("::")  # several times faster than ``ipaddress``
    first = "".join([group.zfill(4) for group in head.split(":")])
    return first + "".join([group.zfill(4) for group in tail.split(":") if group]).zfill(32 - len(first))


def srv_rdata(priority: int, weight: int, port: int, target: bytes) -> bytes:
    """Return length-prefixed SRV RDATA (RFC 2782). ``target`` is an uncompressed wire name."""
    return _SRV.pack(6 + len(target), priority, weight, port) + target


# shared by all empty sets (most services have no IPv6); never modified
_NO_RECORDS: Final[PriorityRoundRobin[bytes]] = PriorityRoundRobin()


class Addresses:
    """The A and AAAA records of one name, and the aliases of its instances."""

    __slots__ = ("aliases", "v4", "v6")

    def __init__(self) -> None:
        self.v4 = self.v6 = self.aliases = _NO_RECORDS

    @classmethod
    def of(cls, addresses: Iterable[str]) -> Addresses:
        """Return the records of IP addresses with equal priority and no TTL. The result must not be modified."""
        v4: dict[bytes, None] = {}
        v6: dict[bytes, None] = {}
        for address in addresses:
            (v6 if ":" in address else v4)[address_rdata(address)] = None
        records = cls()
        if v4:
            records.v4 = PriorityRoundRobin.of(v4)
        if v6:
            records.v6 = PriorityRoundRobin.of(v6)
        return records

    def is_alias(self) -> bool:
        """Return whether the name is a CNAME. It cannot also have addresses (RFC 1034 section 3.6.2), so those win."""
        return self.aliases is not _NO_RECORDS and not self.v4 and not self.v6

    def add_instance(self, instance: PublishedInstance) -> None:
        """Add an instance's addresses or its alias."""
        spec = instance.spec
        for data in instance.addresses:
            self.add(data, spec.dns_ttl, spec.priority)
        if instance.alias:
            if self.aliases is _NO_RECORDS:
                self.aliases = PriorityRoundRobin()
            self.aliases.add(instance.alias, spec.dns_ttl, spec.priority)

    def remove_instance(self, instance: PublishedInstance) -> None:
        """Remove what :meth:`add_instance` added."""
        spec = instance.spec
        for data in instance.addresses:
            self.remove(data, spec.dns_ttl, spec.priority)
        if instance.alias:
            self.aliases.remove(instance.alias, spec.dns_ttl, spec.priority)
            if not self.aliases:
                self.aliases = _NO_RECORDS

    def replace_instance(self, old: PublishedInstance, new: PublishedInstance) -> None:
        """Replace an instance with a version for which :meth:`PublishedInstance.can_replace` holds."""
        old_ttl, new_ttl, priority = old.spec.dns_ttl, new.spec.dns_ttl, new.spec.priority
        old_address, new_address = old.addresses[0], new.addresses[0]
        if len(old_address) != len(new_address):
            self.remove(old_address, old_ttl, priority)
            self.add(new_address, new_ttl, priority)
        elif old_address != new_address or old_ttl != new_ttl:
            records = self.v4 if len(old_address) == 6 else self.v6
            records.replace(old_address, new_address, old_ttl, new_ttl, priority)

    def add(self, data: bytes, ttl: int | None, priority: int = 0) -> None:
        """Add one occurrence of a record."""
        if len(data) == 6:
            if self.v4 is _NO_RECORDS:
                self.v4 = PriorityRoundRobin()
            self.v4.add(data, ttl, priority)
        else:
            if self.v6 is _NO_RECORDS:
                self.v6 = PriorityRoundRobin()
            self.v6.add(data, ttl, priority)

    def remove(self, data: bytes, ttl: int | None, priority: int = 0) -> None:
        """Remove one occurrence of a record."""
        (self.v4 if len(data) == 6 else self.v6).remove(data, ttl, priority)

    def of_type(self, rtype: int) -> PriorityRoundRobin[bytes] | None:
        """Return the records of a type, or ``None`` if it is neither A nor AAAA."""
        return self.v4 if rtype == codes.A else self.v6 if rtype == codes.AAAA else None


@lru_cache(4096)
def intern_ports(ports: tuple[Port, ...]) -> tuple[tuple[Port, ...], tuple[tuple[bytes, bytes, int], ...]]:
    """Return shared copies of ``ports`` and of the named ports as (protocol, name, number), to save memory."""
    return ports, tuple([(p.protocol.encode(), p.name.encode(), p.port) for p in ports if p.name])


def dependencies(old: Instance | None, new: Instance | None) -> frozenset[Dependency]:
    """Return the parts of a service that two versions of a published instance with IP addresses contribute to."""
    parts: list[Dependency] = [ENTIRE_SERVICE]
    for spec in (old, new):
        if spec is not None:
            parts.append(name.hostname(spec).encode())
            for address in spec.addresses:
                parts.append(codes.AAAA if ":" in address else codes.A)
            instance_id = spec.id
    return frozenset((*parts, name.unique_label(instance_id)))


class PublishedInstance:
    """An instance that appears in DNS, with its records pre-encoded.

    Attributes:
        host: its hostname label.
        alias: its address as a wire name if that is a host name, else empty.
    """

    __slots__ = ("addresses", "alias", "host", "ports", "spec", "unique_label")

    def __init__(self, spec: Instance, previous: PublishedInstance | None = None, network: str | None = None) -> None:
        """Encode ``spec`` for clients on ``network``, or on no known network if that is ``None``.

        ``previous`` is the earlier version of the instance. Its unchanged parts are reused.
        """
        self.spec = spec
        self.addresses: tuple[bytes, ...]
        self.alias: bytes
        self.ports: tuple[tuple[bytes, bytes, int], ...]
        self.unique_label: bytes = previous.unique_label if previous is not None else name.unique_label(spec.id)
        same = previous if previous is not None and previous.spec.addresses == spec.addresses else None
        self.host: bytes = same.host if same and same.spec.hostname == spec.hostname else name.hostname(spec).encode()
        if same is not None and same.spec.networks == spec.networks:
            self.addresses, self.alias = same.addresses, same.alias
        elif (alias := host_name(spec)) is not None:
            self.addresses, self.alias = (), name.to_wire(name.from_text(alias))
        else:
            self.addresses, self.alias = tuple(map(address_rdata, visible_addresses(network, spec))), b""
        if previous is not None and previous.spec.ports == spec.ports:
            self.ports = previous.ports
        else:
            self.ports = intern_ports(spec.ports)[1]

    @property
    def labels(self) -> tuple[bytes, bytes]:
        """The two labels under which the instance resolves."""
        return self.host, self.unique_label

    def can_replace(self, old: PublishedInstance) -> bool:
        """Return whether this version of an instance keeps the hostname and the priority, and both have one address.

        Nearly all changes are of this kind, and replacing takes a third of the time of removing and adding.
        """
        return (
            len(old.addresses) == len(self.addresses) == 1
            and old.host == self.host
            and old.spec.priority == self.spec.priority
        )

    def port_numbers(self, protocol: bytes | None, port: bytes | None) -> Iterator[int]:
        """Yield the numbers of the given named port.

        If both arguments are ``None``, yield those of all named ports, or of the unnamed ones if no port has a name.
        """
        if not self.ports and protocol is None:
            yield from (unnamed.port for unnamed in self.spec.ports)
        for port_protocol, port_name, number in self.ports:
            if protocol is None or (port_protocol == protocol and port_name == port):
                yield number


NO_ADDRESSES: Final = Addresses()  # never modified


class HostGroup:
    """The addresses at a host label, in all cases except the common one of a single instance with one address.

    If the label is an instance's unique label, it resolves only to that instance, even if other instances use it as
    their hostname.
    """

    __slots__ = ("_label", "_owner", "addresses", "instances")

    def __init__(self, label: bytes) -> None:
        self.instances: dict[PublishedInstance, None] = {}
        self.addresses = Addresses()
        self._label = label
        self._owner: PublishedInstance | None = None

    def add(self, instance: PublishedInstance) -> None:
        """Add an instance that has this label."""
        self.instances[instance] = None
        if self._owner is not None:
            return
        if instance.unique_label == self._label:
            self._owner = instance
            self.addresses = Addresses()
        self.addresses.add_instance(instance)

    def remove(self, instance: PublishedInstance) -> None:
        """Remove an instance that had this label."""
        del self.instances[instance]
        if self._owner is None:
            self.addresses.remove_instance(instance)
        elif self._owner is instance:
            self._owner = None
            self.addresses = Addresses()
            for other in self.instances:
                self.addresses.add_instance(other)
