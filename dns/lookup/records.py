"""The result of looking up one name, and builders for address records. No I/O."""

from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from discovery.dns.protocol import name
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.catalog import ADDRESS_SIZES, ADDRESS_TYPES
from discovery.dns.zone.instance import Addresses, HostGroup, PublishedInstance
from discovery.dns.zone.service import ServiceRoster
from discovery.dns.zone.settings import DnsSettings

Instances = Callable[[], list[PublishedInstance]]
"""Returns one answer's worth of the instances that a name stands for."""
PortEncoder = Callable[[PublishedInstance, tuple[bytes, bytes] | None, bytes], dict[bytes, None]]
"""Returns the distinct SRV or SVCB RDATA of an instance, given a port and a target name."""


class LookupResult(msgspec.Struct):
    """The result of looking up one name and type.

    Attributes:
        exists: false for NXDOMAIN.
        rrset: the records of the queried type.
        cname: the target as a wire name, if the name is an alias.
        instances: the instances whose host names the CNAME was chosen from. Only a loop needs them.
        refused: the worker lacks the data to answer.
        is_free_name, is_provisional: see :class:`discovery.dns.protocol.sections.Response`.
        roster: the indexed service, if the result depends on only one. Other results are not cached.
    """

    exists: bool = True
    rrset: RRSet | None = None
    additional: list[RRSet] = []
    cname: bytes | None = None
    cname_ttl: int = 0
    instances: Instances | None = None
    refused: bool = False
    roster: ServiceRoster | None = None
    is_free_name: bool = False
    is_provisional: bool = False


NXDOMAIN: Final = LookupResult(exists=False)


NODATA: Final = LookupResult()


def instance_addresses(instance: PublishedInstance, rtype: int, ttl_cap: int, owner: bytes | None) -> RRSet:
    """Return the A or AAAA records of one instance."""
    size = ADDRESS_SIZES.get(rtype, 0)
    instance_ttl = instance.spec.dns_ttl
    ttl = ttl_cap if instance_ttl is None else min(instance_ttl, ttl_cap)
    return RRSet(rtype, ttl, [data for data in instance.addresses if len(data) == size], owner)


def address_records(
    settings: DnsSettings,
    addresses: Addresses,
    rtype: int,
    ttl_cap: int,
    roster: ServiceRoster | None,
    instances: Instances | None = None,
) -> LookupResult:
    """Return the A or AAAA records in ``addresses``, or NODATA for any other type.

    If there are only aliases, return a CNAME to one of those with the best priority. They belong to ``instances``,
    which by default are all instances of ``roster``.
    """
    if addresses.is_alias():
        cname, ttl = addresses.aliases.best().pick(), addresses.aliases.ttls.minimum(ttl_cap)
        return LookupResult(
            cname=cname, cname_ttl=ttl, instances=instances or partial(some_instances, settings, roster)
        )
    rotation = addresses.of_type(rtype)
    if rotation is None:
        return LookupResult(roster=roster)
    rrset = RRSet(rtype, rotation.ttls.minimum(ttl_cap), rotation.select(settings.max_answers))
    if rotation.has_mixed_priorities and len(rrset.data) == len(rotation):
        rrset.by_priority = rotation.select_by_priority
    return LookupResult(rrset=rrset, roster=roster)


def some_instances(settings: DnsSettings, roster: ServiceRoster | None) -> list[PublishedInstance]:
    """Return the next ``max_answers`` instances of a service, best priority first."""
    group = None if roster is None else roster.index().with_tag(b"")
    return [] if group is None else group.instances.select_by_priority(settings.max_answers)


def external_cname(target: str, ttl: int) -> LookupResult:
    """Return the CNAME of an external service."""
    return LookupResult(cname=name.to_wire(name.from_text(target)), cname_ttl=ttl)


def host_records(
    settings: DnsSettings, host: PublishedInstance | HostGroup, rtype: int, ttl_cap: int, roster: ServiceRoster
) -> LookupResult:
    """Return the A or AAAA records or the CNAME of an instance, or of all instances that share a hostname."""
    if isinstance(host, HostGroup):
        return address_records(
            settings, host.addresses, rtype, ttl_cap, roster, lambda: list(islice(host.instances, settings.max_answers))
        )
    return LookupResult(rrset=instance_addresses(host, rtype, ttl_cap, None), roster=roster)


def additional_addresses(instance: PublishedInstance, ttl_cap: int, owner: bytes) -> list[RRSet]:
    """Return the instance's A and AAAA records at ``owner``, for the additional section."""
    sets = [instance_addresses(instance, rtype, ttl_cap, owner) for rtype in ADDRESS_TYPES]
    return [rrset for rrset in sets if rrset.data]


def all_addresses(addresses: Addresses, ttl: int, owner: bytes) -> list[RRSet]:
    """Return all A and AAAA records in ``addresses`` at ``owner``, for the additional section."""
    families = [(rtype, addresses.of_type(rtype)) for rtype in ADDRESS_TYPES]
    return [RRSet(rtype, ttl, rotation.select(len(rotation)), owner) for rtype, rotation in families if rotation]


def port_records(
    roster: ServiceRoster,
    instances: Iterable[PublishedInstance],
    key: tuple[bytes, bytes] | None,
    ttl_cap: int,
    count_max: int,
    encode: PortEncoder,
) -> tuple[list[bytes], list[RRSet]]:
    """Return up to ``count_max`` RDATA for the port ``key`` or for all ports, and the addresses of the targets."""
    data: dict[bytes, None] = {}  # instances with the same alias and port make one record
    additional: list[RRSet] = []
    for instance in instances:
        target = roster.target_name(instance)
        if not target:
            continue
        data |= encode(instance, key, target)
        additional += additional_addresses(instance, ttl_cap, target)
        if len(data) >= count_max:
            break
    return list(data)[:count_max], additional
