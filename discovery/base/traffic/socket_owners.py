"""Selection of one endpoint per address and port, for Envoy and Prometheus. No I/O.

Several instances of a service may have the same address and port, as after a restart under a new ID. They are one
server, so one of them represents it and the others contribute nothing, not even their weight.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, Literal

from discovery.base.model import InstanceRecord

Family = Literal["ipv4", "ipv6", "all"]
FAMILIES: Final[tuple[Family, ...]] = ("ipv4", "ipv6", "all")
Rank = tuple[int, ...]
"""A sort key. The lowest value is the best."""


class Owners:
    """The instance that represents each address and port of one service.

    It is the one with the best ``rank``, then the newest, then the one with the lowest ID. The result does not depend
    on the order of the claims, so it is the same on every node.
    """

    __slots__ = ("_owners", "_rank", "_shared")

    def __init__(self, rank: Callable[[InstanceRecord], Rank]) -> None:
        self._rank: Final = rank
        self._owners: Final[dict[tuple[str, int], InstanceRecord]] = {}
        self._shared = False

    def is_shared(self) -> bool:
        """Return whether any address and port has several claims."""
        return self._shared

    def claim(self, record: InstanceRecord, addresses: Iterable[str], port: int) -> None:
        """Make the instance the owner of each address at this port, unless a better instance has it."""
        for address in addresses:
            owner = self._owners.setdefault((address, port), record)
            if owner is not record:
                self._shared = True
                if self._order(record) < self._order(owner):
                    self._owners[address, port] = record

    def owned(self, record: InstanceRecord, addresses: Sequence[str], port: int) -> Sequence[str]:
        """Return those of the claimed addresses that the instance owns. Call this after all claims."""
        if not self._shared:
            return addresses
        return [address for address in addresses if self._owners[address, port] is record]

    def _order(self, record: InstanceRecord) -> tuple[Rank, int, str]:
        return self._rank(record), -record.create_revision, record.spec.id


def by_family(addresses: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the IPv4 and the IPv6 addresses. A host name counts as IPv4."""
    families: tuple[list[str], list[str]] = ([], [])
    for address in addresses:
        families[":" in address].append(address)
    return families


def preferred(addresses: Sequence[str], family: Family) -> Sequence[str]:
    """Return the addresses of a family, or all addresses if none is of that family."""
    if len(addresses) == 1 or family == "all":
        return addresses
    ipv4, ipv6 = by_family(addresses)
    return (ipv4 if family == "ipv4" else ipv6) or addresses


def dual_stack_groups(addresses: Sequence[str], ipv6_first: bool = False) -> Sequence[Sequence[str]]:
    """Group the addresses of one server into endpoints: each of the first family, followed by its share of the other.

    Addresses of the same family are separate endpoints, as DNS rotates over them.
    """
    if len(addresses) == 1:
        return (addresses,)
    ipv4, ipv6 = by_family(addresses)
    first, other = (ipv6, ipv4) if not ipv4 or (ipv6_first and ipv6) else (ipv4, ipv6)
    if len(first) == 1:
        return (first + other,)
    return [[address, *other[position :: len(first)]] for position, address in enumerate(first)]
