"""The Consul zone: a second zone that serves the same catalog under Consul's names. No I/O.

Sources: Consul's DNS documentation, and RFC 2782 for ``_web._tcp``. Service names refer to the namespace ``default``.
The zone publishes the same instances as the main zone, except with ``only_passing``. Its names are::

    [TAG.]SERVICE.service   _SERVICE._tcp[.service]   _SERVICE._TAG[.service]
    NODE.node   QUERY.query   HEX.addr

A service may be followed by ``PORT.port``. Each name may end in the datacenter, as in ``.dc1`` or ``.dc1.dc``, and that
of a service or an address in a mirrored site instead. Their ancestors are empty non-terminals (RFC 8020), so that
resolvers with QNAME minimization find them. As in Consul, a name that is a CNAME for other types still answers SRV (a
service) or TXT (a node) itself.
"""

from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from typing import Final

from discovery.base.model import OWN_SERVICE, Instance
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.prepared_queries import failover_sites
from discovery.base.traffic.default_port import consul_port
from discovery.cluster.feed import catalog_keys
from discovery.dns.lookup import cname_chain, failover, selected
from discovery.dns.lookup.public_meta import public_meta
from discovery.dns.lookup.records import NODATA, NXDOMAIN, LookupResult, address_records, external_cname, host_records
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.name import Labels
from discovery.dns.protocol.sections import RRSet
from discovery.dns.zone.catalog import CONSUL_NODES, Catalog, stored_label
from discovery.dns.zone.instance import PublishedInstance, rdata
from discovery.dns.zone.mirrors import SiteRoster, node_label
from discovery.dns.zone.origin import CONSUL_LABELS, Origin, key_of
from discovery.dns.zone.selector import Pool
from discovery.dns.zone.service import ServiceRoster
from discovery.dns.zone.tag_index import PASSING, PASSING_TAG, Criteria, InstanceGroup, lower_tags
from discovery.integrations.consul import query_names as prepared_query

_NAMESPACE: Final = catalog_names.NAMESPACE.encode()
# Catalog keys (namespace, service). The cluster's own nodes are a built-in service, which Consul clients know as
# ``consul``. Consul nodes and prepared queries are stored as instances of two pseudo-services.
_SERVERS: Final = tuple(part.encode() for part in OWN_SERVICE)
_QUERIES: Final = tuple(part.encode() for part in catalog_keys.DNS_LOCATIONS[catalog_names.QUERIES])
_SERVER_PORT: Final = "raft"
_PRIORITY_MAX: Final = 65535
_ADDRESS_TYPES: Final = {4: codes.A, 16: codes.AAAA}
_NO_TYPE: Final = 0
_RAW_TXT_PREFIX: Final = "rfc1035-"
_STRING_BYTES_MAX: Final = 255  # RFC 1035 section 3.3
_TXT_BYTES_MAX: Final = 4096
_ALIASES_TESTED_MAX: Final = 64


def find_in_consul_zone(catalog: Catalog, zone: Origin, relative: Labels, rtype: int) -> LookupResult:
    """Look up a name relative to the apex of ``zone``, which is one of the names of the Consul zone.

    1. Strip the optional datacenter and port.
    2. The last label selects the kind of lookup, except in ``_SERVICE._tcp``.
    3. The remaining labels are the name. If there are none, the name is an empty non-terminal.
    """
    labels, site = _split_datacenter(catalog, relative)  # 1
    labels, port = (labels[:-2], labels[-2:][0]) if labels[-1:] == (b"port",) else (labels, b"")
    if not labels or (labels == (b"dc",) and not site and not port):
        return NODATA
    kind, subject = labels[-1], labels[:-1]  # 2
    if kind == b"service":
        return _service(catalog, zone, subject, rtype, site, port) if subject else NODATA  # 3
    lookup = _LOOKUPS.get(kind) if not port and (not site or kind == b"addr") else None
    if lookup is None:
        return _rfc2782(catalog, zone, labels, rtype, site, port) if kind.startswith(b"_") else NXDOMAIN
    return lookup(catalog, zone, subject, rtype) if subject else NODATA


def is_consul_nxdomain(catalog: Catalog, zone: Origin, relative: Labels) -> bool:
    """Return whether a name does not exist. The lookup uses no real type, so the round-robin order is unchanged."""
    if relative == name.CONSUL_NS_LABELS or relative[-1] in catalog.origin.forwarded_datacenters:
        return False
    return find_in_consul_zone(catalog, zone, relative, _NO_TYPE) is NXDOMAIN


def _split_datacenter(catalog: Catalog, relative: Labels) -> tuple[Labels, str]:
    """Return the labels in front of the datacenter, and the site if that is not this datacenter."""
    datacenter = catalog.origin.datacenter
    for end in ((datacenter, b"dc"), (datacenter,)):
        if relative[-len(end) :] == end:
            return relative[: -len(end)], ""
    is_explicit = len(relative) > 1 and relative[-1] == b"dc"
    at = -2 if is_explicit else -1
    if is_explicit or not (relative[-1] in CONSUL_LABELS or relative[-1].startswith(b"_")):
        site = relative[at].decode("latin-1")
        if site in catalog.mirrors.all_sites:
            return relative[:at], site
    return relative, ""


def _service(catalog: Catalog, zone: Origin, labels: Labels, rtype: int, site: str, port: bytes) -> LookupResult:
    """Look up ``SERVICE``, ``TAG.SERVICE`` or ``_SERVICE._TAG``. A tag may contain dots.

    The name of a service may start with an underscore too, but two such labels are always the RFC 2782 form.
    """
    service, tag = labels[-1], b".".join(labels[:-1])
    if service.startswith(b"_") and (
        (len(labels) == 2 and tag.startswith(b"_")) or _find_service(catalog, service, site) is None
    ):
        return _rfc2782(catalog, zone, labels, rtype, site, port)
    return _tagged(catalog, zone, service, tag, rtype, site, port)


def _rfc2782(catalog: Catalog, zone: Origin, labels: Labels, rtype: int, site: str, port: bytes) -> LookupResult:
    """Look up ``_SERVICE._TAG``, where ``_tcp`` means no tag. ``_TAG`` alone is an empty non-terminal."""
    if len(labels) == 1:
        return NODATA
    if len(labels) > 2 or not labels[0].startswith(b"_"):
        return NXDOMAIN
    return _tagged(catalog, zone, labels[0][1:], b"" if labels[1] == b"_tcp" else labels[1][1:], rtype, site, port)


def _tagged(
    catalog: Catalog, zone: Origin, service: bytes, tag: bytes, rtype: int, site: str, port: bytes
) -> LookupResult:
    """Look up a service with an optional tag and port. The local policy does not apply to a name that has a site."""
    roster = _find_service(catalog, service, site)
    if roster is None:
        return NXDOMAIN
    if not port and (site or not roster.selects()):
        result = _without_policy(catalog, zone, roster, tag, rtype)
    elif roster.failover and not site:
        result = failover.find(catalog, roster, lambda source: _with_policy(catalog, zone, source, tag, rtype, port))
    else:
        result = _with_policy(catalog, zone, roster, tag, rtype, port)
    if result.roster is not None and b"_" in roster.name:
        result.roster = None  # not cached, because a Consul service of this name would take precedence
    return result


def _with_policy(
    catalog: Catalog, zone: Origin, roster: ServiceRoster, tag: bytes, rtype: int, port: bytes
) -> LookupResult:
    if not (tag or port) and (not roster.has_instances() or (roster.is_virtual() and rtype != codes.SRV)):
        return _service_records(catalog, roster, rtype)
    tags = (tag,) if tag else ()
    pool = roster.selector(catalog.origin).pool((*tags, PASSING_TAG) if zone.settings.only_passing else tags)
    return NXDOMAIN if pool is None else _selected_records(catalog, zone, roster, pool, rtype, port)


def _without_policy(catalog: Catalog, zone: Origin, roster: ServiceRoster, tag: bytes, rtype: int) -> LookupResult:
    only_passing = zone.settings.only_passing
    if not tag and roster.has_mixed_weights():  # of another site, because a local service would select
        group = roster.matching(Criteria(frozenset([PASSING] if only_passing else [])), rtype, None)
        return NXDOMAIN if group is None else _group_records(catalog, zone, roster, group, rtype, is_unfiltered=True)
    if not tag and (not roster.has_instances() or (rtype != codes.SRV and (roster.is_virtual() or not only_passing))):
        return _service_records(catalog, roster, rtype)
    if only_passing:
        tags = [("tag", tag.decode("utf-8", "replace").lower())] if tag else []
        group = roster.index().matching(Criteria(frozenset([PASSING, *tags])))
    else:
        group = roster.index().with_tag(tag)
    return NXDOMAIN if group is None else _group_records(catalog, zone, roster, group, rtype, is_unfiltered=not tag)


def _find_service(catalog: Catalog, service: bytes, site: str = "") -> ServiceRoster | None:
    """Return a service by its Consul name, at this site or at another."""
    find = partial(catalog.find_mirror, site=site) if site else catalog.find
    if service == catalog_names.SERVER_SERVICE.encode():
        return find(*_SERVERS)
    roster = find(_NAMESPACE, stored_label(_NAMESPACE, service))
    return find(_NAMESPACE, service) if roster is None and b"_" in service else roster


def _service_records(catalog: Catalog, roster: ServiceRoster, rtype: int) -> LookupResult:
    """Look up a service without a tag, which needs no index of its instances. Instances override an external name."""
    ttl = roster.ttl_cap(catalog.origin.settings)
    alias = roster.external_name()
    if alias is not None and not roster.has_instances():
        return external_cname(alias, ttl)
    addresses = roster.virtual if roster.is_virtual() else roster.addresses
    return address_records(catalog.origin.settings, addresses, rtype, ttl, roster)


def _selected_records(
    catalog: Catalog, zone: Origin, roster: ServiceRoster, pool: Pool, rtype: int, port: bytes
) -> LookupResult:
    """Look up a service that needs a selection, or its instances that have a named TCP port."""
    settings = catalog.origin.settings
    ports = (b"tcp", port) if port else None
    plan = pool.instances(codes.SRV, ports) if port or rtype == codes.SRV else None
    if port and plan is None:
        return NXDOMAIN
    if rtype == _NO_TYPE:
        return LookupResult()
    if plan is None or rtype != codes.SRV:
        return selected.addresses(settings, roster, pool, rtype, ports)
    ttl = plan.ttl_below(roster.ttl_cap(settings))
    result = selected.next_answer(roster, plan, lambda _, some: _srv_records(catalog, zone, roster, some, ttl, port))
    result.roster = _srv_dependency(catalog, roster)
    return result


def _group_records(
    catalog: Catalog, zone: Origin, roster: ServiceRoster, group: InstanceGroup, rtype: int, *, is_unfiltered: bool
) -> LookupResult:
    settings = catalog.origin.settings
    ttl = roster.ttl_cap(settings)
    if rtype == codes.SRV:
        return _srv(catalog, zone, roster, group, ttl)
    addresses = roster.virtual if is_unfiltered and roster.is_virtual() else group.addresses
    instances = partial(group.instances.select_by_priority, settings.max_answers)
    return address_records(settings, addresses, rtype, ttl, roster, instances)


def _srv(catalog: Catalog, zone: Origin, roster: ServiceRoster, group: InstanceGroup, ttl_cap: int) -> LookupResult:
    instances = group.instances.select_by_priority(catalog.origin.settings.max_answers)
    rrset, additional = _srv_records(catalog, zone, roster, instances, group.instances.ttls.minimum(ttl_cap))
    return LookupResult(rrset=rrset, additional=additional, roster=_srv_dependency(catalog, roster))


def _srv_dependency(catalog: Catalog, roster: ServiceRoster) -> ServiceRoster | None:
    """Return the roster to cache SRV records under, or ``None`` if they may depend on nodes too.

    Those of the servers do, and those of instances whose addresses are names in a local zone.
    """
    aliases = roster.addresses.aliases.elements
    if (roster.namespace, roster.name) == _SERVERS or len(aliases) > _ALIASES_TESTED_MAX:
        return None
    return None if any(catalog.origin.enclosing_zone(name.from_wire(alias)) for alias in aliases) else roster


def _srv_records(
    catalog: Catalog,
    zone: Origin,
    roster: ServiceRoster,
    instances: Iterable[PublishedInstance],
    ttl: int,
    port: bytes = b"",
) -> tuple[RRSet, list[RRSet]]:
    """Return one SRV record per instance, with its named or default port, and the addresses of the targets.

    The target is the instance's alias, else the name of the node whose address it inherits, else a name that encodes
    its first address, such as ``0a000007.addr.dc1``. The nodes of other sites have no names here. If the alias is a
    name of the instance itself, its node is the target.
    """
    is_servers, is_remote = (roster.namespace, roster.name) == _SERVERS, isinstance(roster, SiteRoster)
    data: dict[bytes, None] = {}
    glue: dict[bytes, RRSet] = {}
    for instance in instances:
        spec, target = instance.spec, instance.alias
        host = cname_chain.node_of(catalog, spec) if target and _is_own_name(catalog, roster, instance) else None
        if host is not None and host.alias:
            target = host.alias
        elif addresses := (host or instance).addresses:
            address = addresses[0]
            if host is not None:
                node = host.host.decode()
            else:
                node = "" if is_remote else _server_node(catalog, instance) if is_servers else _address_node(spec)
            target = (node and _node_name(zone, node)) or _wire_name(zone, (address[2:].hex().encode(), b"addr"))
            glue[target] = RRSet(_ADDRESS_TYPES[len(address) - 2], ttl, [address], target)
        priority = min(1 + spec.priority, _PRIORITY_MAX)  # Consul always uses priority 1
        number = next(instance.port_numbers(b"tcp", port)) if port else _port(spec, is_server=is_servers)
        data[roster.srv_record(spec, priority, number, target)] = None
    return RRSet(codes.SRV, ttl, list(data)), list(glue.values())


def _is_own_name(catalog: Catalog, roster: ServiceRoster, instance: PublishedInstance) -> bool:
    """Return whether an instance's address is a name or an alias of its service, with no tag or one of its own."""
    labels = name.from_wire(instance.alias)
    zone = catalog.origin.enclosing_zone(labels)
    if zone is None or zone not in catalog.origin.consul or labels == zone.labels:
        return instance.alias == roster.wire or catalog.aliases.owner(key_of(labels)) == roster.key
    labels, site = _split_datacenter(catalog, labels[: -zone.label_count])
    if len(labels) < 2 or labels[-1] != b"service" or _find_service(catalog, labels[-2], site) is not roster:
        return False
    return len(labels) == 2 or b".".join(labels[:-2]) in lower_tags(instance)


def _address_node(spec: Instance) -> str:
    """Return the node whose address an instance inherits, or has in the Consul that it was mirrored from."""
    mirror = spec.mirror
    if mirror is None:
        return spec.node if spec.inherits_address else ""
    has_name = node_label(spec) not in (b"", catalog_names.CLUSTER_NODE.encode())
    return mirror.node if has_name and spec.addresses == (mirror.node_address,) else ""


def _port(spec: Instance, *, is_server: bool) -> int:
    """Return the port that the Consul API shows, or 0. For a cluster node, return its Raft port."""
    raft = next((port for port in spec.ports if port.name == _SERVER_PORT), None) if is_server else None
    port = raft or consul_port(spec)
    return port.port if port else 0


def _server_node(catalog: Catalog, server: PublishedInstance) -> str:
    """Return the name of a cluster node if its agent has the same address, else an empty string."""
    agent = cname_chain.named(catalog.find(*CONSUL_NODES), server.host)
    return server.spec.id if agent is not None and _is_agent(agent) and agent.addresses == server.addresses else ""


def _node_name(zone: Origin, node: str) -> bytes:
    """Return the wire form of ``NODE.node``, or ``b""`` if the node's name is not a valid domain name."""
    try:
        labels = name.from_text(f"{node}.node")
    except name.BadName:
        return b""
    wire = _wire_name(zone, labels)
    return wire if len(wire) <= name.NAME_BYTES_MAX else b""


def _wire_name(zone: Origin, labels: Labels) -> bytes:
    """Return the wire name of ``labels`` followed by the datacenter and the zone."""
    return name.to_wire((*labels, zone.datacenter))[:-1] + zone.wire


def _address(catalog: Catalog, zone: Origin, labels: Labels, rtype: int) -> LookupResult:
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


def _node(catalog: Catalog, zone: Origin, labels: Labels, rtype: int) -> LookupResult:
    """Look up ``NODE.node``.

    1. The cluster's virtual node resolves to the addresses of all cluster nodes.
    2. A cluster node without an agent resolves to its own instance. That is not cached, because an agent can appear.
    3. Agents and the nodes from Consul's catalog API have their addresses, and their metadata as TXT records. Only
       agents are cached, because a new cluster node can take the name of any other node.
    4. The node of a mirrored instance resolves in the same way, unless one of the above has its name.
    """
    settings = catalog.origin.settings
    label = b".".join(labels)
    servers, nodes = catalog.find(*_SERVERS), catalog.find(*CONSUL_NODES)
    node = cname_chain.named(nodes, label)
    is_cluster = label == catalog_names.CLUSTER_NODE.encode()
    if servers is not None:
        if is_cluster:  # 1
            return address_records(settings, servers.addresses, rtype, servers.ttl_cap(settings), servers)
        if label in servers.hosts and (node is None or not _is_agent(node)):  # 2
            result = host_records(settings, servers.hosts[label], rtype, servers.ttl_cap(settings), servers)
            result.roster = None
            return result
    if node is None and (mirror := catalog.mirrors.node(label)) is not None:  # 4
        nodes = catalog.origin.new_roster(*catalog_keys.DNS_LOCATIONS[core_keys.NODES])
        nodes.put(catalog_keys.mirrored_node(mirror))
        node = cname_chain.named(nodes, label)
    if nodes is None or node is None:
        return NXDOMAIN
    meta = public_meta(node.spec.meta, settings.txt_meta) if rtype == codes.TXT else ()
    if meta:  # 3
        data = dict.fromkeys(_txt_rdata(key, value) for key, value in meta)
        result = LookupResult(rrset=RRSet(codes.TXT, settings.ttl, list(data)), roster=nodes)
    else:
        result = host_records(settings, nodes.hosts[label], rtype, settings.ttl, nodes)
    if not _is_agent(node) or is_cluster:
        result.roster = None
    return result


def _is_agent(node: PublishedInstance) -> bool:
    return catalog_keys.AGENT_TAG in node.spec.tags


def _txt_rdata(key: str, value: str) -> bytes:
    """Encode a metadata pair as Consul does: by RFC 1464, or as the bare value if the key starts with ``rfc1035-``."""
    if not key.lower().startswith(_RAW_TXT_PREFIX):
        value = f"{key.replace('`', '``').replace('=', '`=')}={value.replace('`', '``')}"
    text = value.encode()[:_TXT_BYTES_MAX]
    parts = [text[start : start + _STRING_BYTES_MAX] for start in range(0, len(text) or 1, _STRING_BYTES_MAX)]
    return rdata(b"".join([bytes((len(part),)) + part for part in parts]))


def _prepared_query(catalog: Catalog, zone: Origin, labels: Labels, rtype: int) -> LookupResult:
    """Look up a prepared query. ``_NAME._tcp`` works too. The result is never cached."""
    if len(labels) > 1 and labels[0].startswith(b"_") and labels[-1].startswith(b"_"):
        labels = (labels[0][1:], *labels[1:-1])
    query_name = b".".join(labels)
    query = _find_query(catalog, query_name)
    if query is None:
        return NXDOMAIN
    selection = prepared_query.evaluate(query, query_name.decode("utf-8", "replace"), catalog.find(*CONSUL_NODES))
    if selection is None:
        return LookupResult(refused=True)
    found = _first_match(catalog, selection, rtype) if selection.service else None
    if found is None:
        return NXDOMAIN
    (roster, group), criteria = found, selection.criteria
    is_unfiltered = criteria.required <= {PASSING} and not criteria.excluded and criteria.nodes is None
    result = _group_records(catalog, zone, roster, group, rtype, is_unfiltered=is_unfiltered)
    result.roster = None  # the service roster does not report changes to the prepared query or to nodes
    if query.dns_ttl is not None:
        result.cname_ttl = min(result.cname_ttl, query.dns_ttl)
        if result.rrset is not None:
            result.rrset.ttl = min(result.rrset.ttl, query.dns_ttl)
    return result


def _first_match(
    catalog: Catalog, selection: prepared_query.QueryTarget, rtype: int
) -> tuple[ServiceRoster, InstanceGroup] | None:
    """Return the local instances that match a prepared query, or else those of its first failover site that has any."""
    service, criteria, mirrors = selection.service.lower().encode(), selection.criteria, catalog.mirrors
    sites = failover_sites(selection.nearest_n, selection.datacenters, mirrors.all_sites, mirrors.stale)
    for site in ("", *sites):
        roster = _find_service(catalog, service, site)
        if roster is None:
            continue
        if site:
            group = roster.matching(criteria.at_other_site(), rtype, None)
        else:
            group = roster.matching(criteria, rtype, roster.policy)
        if group is not None:
            return roster, group
    return None


def _find_query(catalog: Catalog, query_name: bytes) -> Instance | None:
    """Find a prepared query by ID, else by name, else the template with the longest prefix of the name."""
    queries = catalog.find(*_QUERIES)
    if queries is None:
        return None
    mark = catalog_keys.TEMPLATE_MARK.encode()
    by_id = queries.published.get(catalog_names.QUERIES + query_name.decode("latin-1"))
    if by_id is not None and not by_id.host.startswith(mark):
        return by_id.spec
    prefixes = (mark + query_name[:length] for length in range(len(query_name), -1, -1))
    hostname = next((key for key in chain((query_name,), prefixes) if key in queries.hosts), b"")
    found = cname_chain.named(queries, hostname)
    return None if found is None else found.spec


_LOOKUPS: Final[dict[bytes, Callable[[Catalog, Origin, Labels, int], LookupResult]]] = {
    b"node": _node,
    b"addr": _address,
    b"query": _prepared_query,
}
