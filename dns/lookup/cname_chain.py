"""Follows CNAMEs through the local zones, and breaks their loops. No I/O.

A loop usually comes from an instance whose address is a name of its own service, such as ``vault.service.consul``. As
in Consul, that name then has the address of the instance's node. The same applies to a loop through several names.
"""

from collections.abc import Callable, Container, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.base import limits
from discovery.base.model import Instance
from discovery.base.naming import sites
from discovery.cluster.feed import catalog_keys
from discovery.dns.lookup.records import LookupResult, address_records
from discovery.dns.protocol import name
from discovery.dns.protocol.name import Labels
from discovery.dns.zone.catalog import CONSUL_NODES, Catalog
from discovery.dns.zone.instance import Addresses, HostGroup, PublishedInstance
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.service import ServiceRoster

_STEPS_MAX: Final = 4 * limits.CNAME_CHAIN_MAX  # more links than resolvers follow

Find = Callable[[Catalog, Origin, Labels, int], tuple[LookupResult, bool]]


class Link(NamedTuple):
    """A name in a chain, its zone, the result of its lookup, and whether it can own records at all."""

    labels: Labels
    origin: Origin
    result: LookupResult
    has_records: bool


def follow(catalog: Catalog, first: Link, rtype: int, find: Find) -> list[Link] | None:
    """Return the chain up to a name that is no CNAME, or up to a CNAME that leaves the local zones.

    No name occurs twice in it. Return ``None`` if the chain has no end.
    """
    links = [first]
    looped: set[bytes] = set()
    for _ in range(_STEPS_MAX):
        if (target := links[-1].result.cname) is None:
            return links
        labels = name.from_wire(target)
        start = next((index for index, link in enumerate(links) if link.labels == labels), None)
        if start is None:
            if (origin := catalog.origin.enclosing_zone(labels)) is None:
                return links
            links.append(Link(labels, origin, *find(catalog, origin, labels, rtype)))
            continue
        looped.update([name.to_wire(link.labels) for link in links[start:]])
        for index, link in enumerate(links[start:], start):
            if (result := _way_out(catalog, link.result, looped, rtype)) is not None:
                links[index:] = [link._replace(result=result)]
                break
        else:
            return None
    return None


def _way_out(catalog: Catalog, cname: LookupResult, looped: Container[bytes], rtype: int) -> LookupResult | None:
    """Replace a CNAME in a loop with the addresses of its instances' nodes, or else with another host name."""
    instances = [] if cname.instances is None else cname.instances()
    if not instances:
        return None
    turn = next(catalog.origin.turns)
    first = hash((turn, turn)) % len(instances)  # plain rotation would fall into step with pairs of A and AAAA queries
    addresses = addresses_outside_loop(catalog, instances[first:] + instances[:first], looped.__contains__)
    if addresses is None:
        return None
    result = address_records(catalog.origin.settings, addresses, rtype, cname.cname_ttl, None)
    return replace(result, instances=cname.instances)


def addresses_outside_loop(
    catalog: Catalog, instances: Iterable[PublishedInstance], is_looped: Callable[[bytes], bool]
) -> Addresses | None:
    """Return the addresses of ``instances``, with the node in place of each whose host name is in the loop, if any."""
    addresses = Addresses()
    for instance in instances:
        source = node_of(catalog, instance.spec) if is_looped(instance.alias) else instance
        if source is not None and not is_looped(source.alias):
            addresses.add_instance(source)
    return addresses if addresses.v4 or addresses.v6 or addresses.aliases else None


def node_of(catalog: Catalog, spec: Instance) -> PublishedInstance | None:
    """Return the Consul node or the agent that an instance is on, if it is known at this site."""
    if sites.is_mirror(spec.namespace):
        return None
    if spec.mirror is not None:
        return PublishedInstance(catalog_keys.mirrored_node(spec.mirror)) if spec.mirror.node_address else None
    return named(catalog.find(*CONSUL_NODES), (spec.node or spec.host).lower().encode())


def named(roster: ServiceRoster | None, hostname: bytes) -> PublishedInstance | None:
    """Return the node or prepared query that has this name in the roster of its pseudo-service."""
    entry = roster.hosts.get(hostname) if roster is not None else None
    return next(iter(entry.instances)) if isinstance(entry, HostGroup) else entry
