"""The records found at one name, and builders for address records. No I/O."""

from __future__ import annotations

from typing import Final

import msgspec

from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone import catalog
from discovery.dns.zone.instance import Addresses, HostGroup, PublishedInstance
from discovery.dns.zone.service import ServiceView
from discovery.dns.zone.settings import Settings


class LookupResult(msgspec.Struct):
    """What stands at one name: whether it exists, records of the type asked for, or the name it is an alias of.

    ``refused``: we cannot say.
    """

    exists: bool = True
    rrset: RRSet | None = None
    additional: list[RRSet] = []
    cname: str | None = None
    cname_ttl: int = 0
    refused: bool = False
    view: ServiceView | None = None


NXDOMAIN: Final = LookupResult(exists=False)


NODATA: Final = LookupResult()


def instance_addresses(member: PublishedInstance, rtype: int, ttl_cap: int, owner: bytes | None) -> RRSet:
    """A or AAAA records of one instance."""
    size = catalog.ADDRESS_SIZES.get(rtype, 0)
    own = member.spec.dns_ttl
    ttl = ttl_cap if own is None else min(own, ttl_cap)
    return RRSet(rtype, ttl, [data for data in member.addresses if len(data) == size], owner)


def address_records(settings: Settings, addresses: Addresses, rtype: int, ttl_cap: int, view: ServiceView | None) -> LookupResult:
    """A or AAAA records of a name; nothing for another type."""
    rotor = addresses.of_type(rtype)
    if rotor is None:
        return LookupResult(view=view)
    rrset = RRSet(rtype, rotor.ttls.minimum(ttl_cap), rotor.select(settings.max_answers))
    if rotor.has_mixed_priorities and len(rrset.data) == len(rotor):
        rrset.by_priority = rotor.select_by_priority
    return LookupResult(rrset=rrset, view=view)


def host_records(settings: Settings, there: PublishedInstance | HostGroup, rtype: int, ttl_cap: int, view: ServiceView) -> LookupResult:
    """The same of an instance, or of those that share its name."""
    if isinstance(there, HostGroup):
        return address_records(settings, there.addresses, rtype, ttl_cap, view)
    return LookupResult(rrset=instance_addresses(there, rtype, ttl_cap, None), view=view)


def additional_addresses(member: PublishedInstance, ttl_cap: int, owner: bytes) -> list[RRSet]:
    """The addresses of ``owner``, a name of ``member``, for the additional section."""
    sets = [instance_addresses(member, rtype, ttl_cap, owner) for rtype in catalog.ADDRESS_TYPES]
    return [rrset for rrset in sets if rrset.data]
