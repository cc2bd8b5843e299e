"""The Consul zone: a second zone that serves the same catalog under Consul's names. No I/O.

Sources: Consul's DNS documentation, and RFC 2782 for ``_web._tcp``. Service names refer to the namespace ``default``.
The zone publishes the same instances as the main zone. Its names are::

    [TAG.]SERVICE.service   _SERVICE._tcp[.service]   _SERVICE._TAG[.service]
    NODE.node   QUERY.query   HEX.addr

Each may be followed by the datacenter, as ``.dc1`` or ``.dc1.dc``. Their ancestors are empty non-terminals (RFC 8020),
so that resolvers with QNAME minimization find them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from discovery.core import consul_names
from discovery.dns.lookup.records import NODATA, NXDOMAIN, LookupResult, address_records, host_records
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
# Catalog keys (namespace, service). The cluster's own nodes are a built-in service, which Consul clients know as
# ``consul``. Nodes from Consul's catalog API and prepared queries are stored as instances of two pseudo-services.
_SERVERS: Final = tuple(part.encode() for part in OWN_SERVICE)
_NODES: Final = tuple(part.encode() for part in consul_names.DNS_LOCATIONS[consul_names.NODES])
_QUERIES: Final = tuple(part.encode() for part in consul_names.DNS_LOCATIONS[consul_names.QUERIES])
_SERVER_PORT: Final = "raft"
_PRIORITY_MAX: Final = 65535
_ADDRESS_TYPES: Final = {4: codes.A, 16: codes.AAAA}


def find(catalog: Catalog, relative: Labels, rtype: int) -> LookupResult:
    """Look up a name relative to the apex of the Consul zone.

    1. Strip the optional datacenter suffix.
    2. The last label selects the kind of lookup, except in ``_SERVICE._tcp``.
    3. The remaining labels are the name. If there are none, the name is an empty non-terminal.
    """
    labels = _without_datacenter(relative)  # 1
    if not labels or labels == (b"dc",):
        return NODATA
    lookup = _LOOKUPS.get(labels[-1])  # 2
    if lookup is None:
        return _service(catalog, labels, rtype) if labels[-1].startswith(b"_") else NXDOMAIN
    return lookup(catalog, labels[:-1], rtype) if len(labels) > 1 else NODATA  # 3


def is_nxdomain(catalog: Catalog, relative: Labels) -> bool:
    """Return whether a name does not exist. The lookup uses type TXT, which leaves the round-robin order unchanged."""
    return relative != name.CONSUL_NS_LABELS and find(catalog, relative, codes.TXT) is NXDOMAIN


def _without_datacenter(relative: Labels) -> Labels:
    for end in ((_DATACENTER,), (_DATACENTER, b"dc")):
        if relative[-len(end) :] == end:
            return relative[: -len(end)]
    return relative


def _service(catalog: Catalog, labels: Labels, rtype: int) -> LookupResult:
    """Look up ``SERVICE``, ``TAG.SERVICE`` or ``_SERVICE._TAG``. A tag may contain dots; ``_tcp`` means no tag."""
    service, tag = labels[-1], b".".join(labels[:-1])
    if service.startswith(b"_"):
        if not tag:
            return NODATA
        if len(labels) > 2 or not tag.startswith(b"_"):
            return NXDOMAIN
        service, tag = tag[1:], b"" if service == b"_tcp" else service[1:]
    view = _find_service(catalog, service)
    if view is None or view.tag_index is None:
        return NXDOMAIN
    group = view.tag_index.with_tag(tag)
    if group is None:
        return _without_instances(catalog, view, rtype) if not tag else NXDOMAIN
    return _group_records(catalog, view, group, rtype, is_unfiltered=not tag)


def _find_service(catalog: Catalog, service: bytes) -> ServiceView | None:
    if service == consul_names.SERVER_SERVICE.encode():
        return catalog.find(*_SERVERS)
    return catalog.find(_NAMESPACE, consul_names.label(service.decode("utf-8", "replace")).encode())


def _without_instances(catalog: Catalog, view: ServiceView, rtype: int) -> LookupResult:
    """Look up a virtual or external service that has no published instances."""
    ttl = view.ttl_cap(catalog.origin.settings.ttl)
    alias = view.external_name()
    if alias is not None:
        return LookupResult(cname=alias, cname_ttl=ttl)
    return address_records(catalog.origin.settings, view.virtual, rtype, ttl, view)


def _group_records(
    catalog: Catalog, view: ServiceView, group: InstanceGroup, rtype: int, *, is_unfiltered: bool
) -> LookupResult:
    settings = catalog.origin.settings
    ttl = view.ttl_cap(settings.ttl)
    if rtype == codes.SRV:
        return _srv(catalog, view, group, ttl)
    addresses = view.virtual if is_unfiltered and view.is_virtual() else group.addresses
    return address_records(settings, addresses, rtype, ttl, view)


def _srv(catalog: Catalog, view: ServiceView, group: InstanceGroup, ttl_cap: int) -> LookupResult:
    """Return one SRV record per instance. The target encodes its first address, as in ``0a000007.addr.dc1``."""
    ttl = group.instances.ttls.minimum(ttl_cap)
    data: dict[bytes, None] = {}
    glue: dict[bytes, RRSet] = {}
    for instance in group.instances.select_by_priority(catalog.origin.settings.max_answers):
        address = instance.addresses[0]
        owner = address_name(address[2:], catalog)
        priority = min(1 + instance.spec.priority, _PRIORITY_MAX)  # Consul always uses priority 1
        data[srv_rdata(priority, instance.spec.weight, _port(view, instance), owner)] = None
        glue[owner] = RRSet(_ADDRESS_TYPES[len(address) - 2], ttl, [address], owner)
    return LookupResult(rrset=RRSet(codes.SRV, ttl, list(data)), additional=list(glue.values()), view=view)


def _port(view: ServiceView, instance: PublishedInstance) -> int:
    """Return the instance's first port, as the Consul API does, or 0. For a cluster node, return its Raft port."""
    ports = instance.spec.ports
    if (view.namespace, view.name) == _SERVERS:
        ports = tuple(port for port in ports if port.name == _SERVER_PORT) or ports
    return ports[0].port if ports else 0


def address_name(address: bytes, catalog: Catalog) -> bytes:
    """Return the wire name under ``addr`` that encodes an address of 4 or 16 bytes."""
    zone = catalog.origin.consul
    assert zone is not None
    return name.to_wire((address.hex().encode(), b"addr", _DATACENTER))[:-1] + zone.wire


def _address(catalog: Catalog, labels: Labels, rtype: int) -> LookupResult:
    """Decode an address from a label such as ``0a000007``. The catalog is not consulted."""
    try:
        address = bytes.fromhex(labels[0].decode("ascii")) if len(labels) == 1 else b""
    except ValueError:
        return NXDOMAIN
    address_type = _ADDRESS_TYPES.get(len(address))
    if address_type is None or len(labels[0]) != 2 * len(address):  # bytes.fromhex skips whitespace
        return NXDOMAIN
    return (
        LookupResult(rrset=RRSet(address_type, catalog.origin.settings.ttl, [rdata(address)]))
        if rtype == address_type
        else LookupResult()
    )


def _node(catalog: Catalog, labels: Labels, rtype: int) -> LookupResult:
    """Look up ``NODE.node``: a cluster node, a node from Consul's catalog API, or the cluster's pseudo-node.

    The pseudo-node resolves to the addresses of all cluster nodes.
    """
    settings = catalog.origin.settings
    node = b".".join(labels)
    for kind in (_SERVERS, _NODES):
        view = catalog.find(*kind)
        if view is None:
            continue
        ttl = view.ttl_cap(settings.ttl)
        if node == consul_names.CLUSTER_NODE.encode() and kind is _SERVERS:
            return address_records(settings, view.addresses, rtype, ttl, view)
        host = view.hosts.get(node)
        if host is not None:
            return host_records(settings, host, rtype, ttl, view)
    return NXDOMAIN


def _prepared_query(catalog: Catalog, labels: Labels, rtype: int) -> LookupResult:
    """Look up a prepared query by name, or by ID if it has no name. ``_NAME._tcp`` works too.

    A prepared query is stored as a pseudo-instance whose ``meta`` holds the service, followed by the criteria (see
    :mod:`discovery.core.consul_names`). The criterion ``refused`` marks a query that needs data that DNS workers lack.
    The result is never cached.
    """
    if len(labels) > 1 and labels[0].startswith(b"_") and labels[-1].startswith(b"_"):
        labels = (labels[0][1:], *labels[1:-1])
    queries = catalog.find(*_QUERIES)
    entry = queries.hosts.get(b".".join(labels)) if queries is not None else None
    if not isinstance(entry, HostGroup):  # an entry without addresses is always a group
        return NXDOMAIN
    query = next(iter(entry.instances)).spec
    (_, service), *criteria = query.meta
    if ("refused", "") in criteria:
        return LookupResult(refused=True)
    view = _find_service(catalog, service.lower().encode())
    group = view.tag_index.matching(tuple(criteria)) if view is not None and view.tag_index is not None else None
    if view is None or group is None or not group.instances:
        return NXDOMAIN
    result = _group_records(catalog, view, group, rtype, is_unfiltered=not criteria)
    result.view = None  # do not cache: the service view does not report changes to the prepared query
    if result.rrset is not None and query.dns_ttl is not None:
        result.rrset.ttl = min(result.rrset.ttl, query.dns_ttl)
    return result


_LOOKUPS: Final[dict[bytes, Callable[[Catalog, Labels, int], LookupResult]]] = {
    b"service": _service,
    b"node": _node,
    b"addr": _address,
    b"query": _prepared_query,
}
