"""Names in Consul's form, in a zone of their own beside ours: the same catalogue for who asks as he asked Consul.

Pure. Source: Consul's documentation of its DNS interface, and RFC 2782 for ``_web._tcp``. A service is that of the
namespace ``default``; whom the zone answers, and whom not, is the same as in ours. Below the zone stand::

    [TAG.]SERVICE.service   _SERVICE._tcp[.service]   _SERVICE._TAG[.service]
    NODE.node  QUERY.query  HEX.addr                  each also in the datacenter: ….service.dc1, ….service.dc1.dc

What stands above such names exists and has no records (RFC 8020), so that resolvers which ask label by label find them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from discovery.core import consul_names
from discovery.dns.lookup.records import NXDOMAIN, NODATA, LookupResult, host_records, address_records
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.catalog import Catalog
from discovery.dns.zone.instance import HostGroup, PublishedInstance, rdata, srv_rdata
from discovery.dns.zone.service import ServiceView
from discovery.dns.zone.tag_index import InstanceGroup
from discovery.model import OWN_SERVICE

_DATACENTER: Final = consul_names.DATACENTER.encode()
_NAMESPACE: Final = consul_names.NAMESPACE.encode()
_SERVERS: Final = tuple(part.encode() for part in OWN_SERVICE)
_NODES: Final = tuple(part.encode() for part in consul_names.DNS_LOCATIONS[consul_names.NODES])
_QUERIES: Final = tuple(part.encode() for part in consul_names.DNS_LOCATIONS[consul_names.QUERIES])
_SERVER_PORT: Final = "raft"
_PRIORITY_MAX: Final = 65535
_ADDRESS_TYPES: Final = {4: codes.A, 16: codes.AAAA}


def find(catalogue: Catalog, below: Labels, rtype: int) -> LookupResult:
    """What stands at a name below the zone's apex.

    1. the datacenter, ours, may stand at the end;
    2. before it the kind of name, but for ``_SERVICE._tcp``;
    3. before that the name itself; without one it is an empty non-terminal.
    """
    rest = _without_datacenter(below)  # 1
    if not rest or rest == (b"dc",):
        return NODATA
    look = _LOOKUPS.get(rest[-1])  # 2
    if look is None:
        return _service(catalogue, rest, rtype) if rest[-1].startswith(b"_") else NXDOMAIN
    return look(catalogue, rest[:-1], rtype) if len(rest) > 1 else NODATA  # 3


def is_nxdomain(catalogue: Catalog, below: Labels) -> bool:
    """Whether a name does not exist; nothing is dealt out for that."""
    return below != name.CONSUL_NS_LABELS and find(catalogue, below, codes.TXT) is NXDOMAIN


def _without_datacenter(below: Labels) -> Labels:
    for end in ((_DATACENTER,), (_DATACENTER, b"dc")):
        if below[-len(end) :] == end:
            return below[: -len(end)]
    return below


def _service(catalogue: Catalog, labels: Labels, rtype: int) -> LookupResult:
    """``SERVICE``, ``TAG.SERVICE`` (a tag may hold dots), ``_SERVICE._TAG``, where ``_tcp`` is no tag."""
    service, tag = labels[-1], b".".join(labels[:-1])
    if service.startswith(b"_"):
        if not tag:
            return NODATA
        if len(labels) > 2 or not tag.startswith(b"_"):
            return NXDOMAIN
        service, tag = tag[1:], b"" if service == b"_tcp" else service[1:]
    view = _find_service(catalogue, service)
    if view is None or view.tag_index is None:
        return NXDOMAIN
    group = view.tag_index.with_tag(tag)
    if group is None:
        return _without_instances(catalogue, view, rtype) if not tag else NXDOMAIN
    return _group_records(catalogue, view, group, rtype, is_all=not tag)


def _find_service(catalogue: Catalog, service: bytes) -> ServiceView | None:
    if service == consul_names.SERVERS.encode():
        return catalogue.find(*_SERVERS)
    return catalogue.find(_NAMESPACE, consul_names.label(service.decode("utf-8", "replace")).encode())


def _without_instances(catalogue: Catalog, view: ServiceView, rtype: int) -> LookupResult:
    """A service that exists by its settings."""
    ttl = view.ttl_cap(catalogue.origin.settings.ttl)
    alias = view.external_name()
    if alias is not None:
        return LookupResult(cname=alias, cname_ttl=ttl)
    return address_records(catalogue.origin.settings, view.virtual, rtype, ttl, view)


def _group_records(catalogue: Catalog, view: ServiceView, group: InstanceGroup, rtype: int, *, is_all: bool) -> LookupResult:
    settings = catalogue.origin.settings
    ttl = view.ttl_cap(settings.ttl)
    if rtype == codes.SRV:
        return _srv(catalogue, view, group, ttl)
    addresses = view.virtual if is_all and view.is_virtual() else group.addresses
    return address_records(settings, addresses, rtype, ttl, view)


def _srv(catalogue: Catalog, view: ServiceView, group: InstanceGroup, ttl_cap: int) -> LookupResult:
    """A record an instance: its first port, and its first address as a name that says it (``0a000007.addr.dc1``)."""
    ttl = group.instances.ttls.minimum(ttl_cap)
    data: dict[bytes, None] = {}
    glue: dict[bytes, RRSet] = {}
    for member in group.instances.select_by_priority(catalogue.origin.settings.max_answers):
        address = member.addresses[0]
        owner = address_name(address[2:], catalogue)
        priority = min(1 + member.spec.priority, _PRIORITY_MAX)  # Consul's is 1
        data[srv_rdata(priority, member.spec.weight, _port(view, member), owner)] = None
        glue[owner] = RRSet(_ADDRESS_TYPES[len(address) - 2], ttl, [address], owner)
    return LookupResult(rrset=RRSet(codes.SRV, ttl, list(data)), additional=list(glue.values()), view=view)


def _port(view: ServiceView, member: PublishedInstance) -> int:
    """The first one, as Consul's API shows it, of a server that for other servers; 0 for none."""
    ports = member.spec.ports
    if (view.namespace, view.name) == _SERVERS:
        ports = tuple(port for port in ports if port.name == _SERVER_PORT) or ports
    return ports[0].port if ports else 0


def address_name(address: bytes, catalogue: Catalog) -> bytes:
    """The name that says an address of 4 or 16 bytes."""
    zone = catalogue.origin.consul
    assert zone is not None
    return name.to_wire((address.hex().encode(), b"addr", _DATACENTER))[:-1] + zone.wire


def _address(catalogue: Catalog, labels: Labels, rtype: int) -> LookupResult:
    """``0a000007``: whatever address it says; nothing is looked up."""
    try:
        address = bytes.fromhex(labels[0].decode("ascii")) if len(labels) == 1 else b""
    except ValueError:
        return NXDOMAIN
    own = _ADDRESS_TYPES.get(len(address))
    if own is None or len(labels[0]) != 2 * len(address):  # blanks are no digits
        return NXDOMAIN
    return LookupResult(rrset=RRSet(own, catalogue.origin.settings.ttl, [rdata(address)])) if rtype == own else LookupResult()


def _node(catalogue: Catalog, labels: Labels, rtype: int) -> LookupResult:
    """A node of ours by its id, the one that the cluster is, or one that Consul's API was told of."""
    settings = catalogue.origin.settings
    node = b".".join(labels)
    for kind in (_SERVERS, _NODES):
        view = catalogue.find(*kind)
        if view is None:
            continue
        ttl = view.ttl_cap(settings.ttl)
        if node == consul_names.NODE.encode() and kind is _SERVERS:
            return address_records(settings, view.addresses, rtype, ttl, view)
        there = view.hosts.get(node)
        if there is not None:
            return host_records(settings, there, rtype, ttl, view)
    return NXDOMAIN


def _prepared_query(catalogue: Catalog, labels: Labels, rtype: int) -> LookupResult:
    """A prepared query by name, or by id when it has none; ``_NAME._tcp`` as well. Its answers are never ready.

    One that asks for what a DNS worker does not know is refused.
    """
    if len(labels) > 1 and labels[0].startswith(b"_") and labels[-1].startswith(b"_"):
        labels = (labels[0][1:], *labels[1:-1])
    queries = catalogue.find(*_QUERIES)
    there = queries.hosts.get(b".".join(labels)) if queries is not None else None
    if not isinstance(there, HostGroup):  # it has no addresses
        return NXDOMAIN
    query = next(iter(there.instances)).spec
    (_, service), *criteria = query.meta
    if ("refused", "") in criteria:
        return LookupResult(refused=True)
    view = _find_service(catalogue, service.lower().encode())
    group = view.tag_index.matching(tuple(criteria)) if view is not None and view.tag_index is not None else None
    if view is None or group is None or not group.instances:
        return NXDOMAIN
    found = _group_records(catalogue, view, group, rtype, is_all=not criteria)
    found.view = None  # it would not tell when the query changes
    if found.rrset is not None and query.dns_ttl is not None:
        found.rrset.ttl = min(found.rrset.ttl, query.dns_ttl)
    return found


_LOOKUPS: Final[dict[bytes, Callable[[Catalog, Labels, int], LookupResult]]] = {
    b"service": _service,
    b"node": _node,
    b"addr": _address,
    b"query": _prepared_query,
}
