"""The keys that DNS workers need, and their form in the feed. No I/O.

Consul nodes, prepared queries, the cluster settings, the state of site syncs and service addresses are keys in the
store. Workers receive each as a *pseudo-instance*: an instance in the namespace ``""``, whose ID is the key. That of an
agent has its :class:`discovery.base.traffic.hosts.NetworkedHost` as JSON in the field ``host``. That of a service
address has its record there. A worker decodes them to the types of :mod:`.records`.
"""

from typing import Final

import msgspec

from discovery.base import model
from discovery.base.naming.zones import CONSUL_ZONE
from discovery.base.reserved_keys import service_addresses, sync_keys
from discovery.base.reserved_keys.agents import read_settings
from discovery.base.reserved_keys.catalog_names import QUERIES
from discovery.base.reserved_keys.core_keys import NODES, SETTINGS
from discovery.base.reserved_keys.prepared_queries import failover_names
from discovery.base.reserved_keys.sync_keys import SITE_ROOT
from discovery.base.traffic import placement
from discovery.base.traffic.hosts import HostNetwork, NetworkedHost
from discovery.base.validation import address_rules

DNS_LOCATIONS: Final = {
    NODES: ("", "node"),
    QUERIES: ("", "query"),
    SETTINGS: ("", "settings"),
    SITE_ROOT: ("", "sync"),
    service_addresses.PREFIX: ("", "address"),
}
"""The namespace and service under which DNS workers store the keys of each prefix, as pseudo-instances.

No DNS name has an empty label, so these cannot be resolved as ordinary services.
"""
OWN_HOST: Final = ("", "host", "own")
"""The pseudo-instance with which a daemon describes its own host to its workers. No key corresponds to it."""
AGENT_TAG: Final = "agent"
"""The tag of a node's pseudo-instance if the node is an agent."""
TEMPLATE_MARK: Final = "T:"
"""Precedes a template's prefix in its hostname. Names are looked up in lower case, so no query name equals it."""
FAILOVER_PAIRS: Final = frozenset({"nearest_n", "datacenter"})
"""The kinds of pair in the ``meta`` of a query that hold its failover options."""
_FAMILY_ADDRESSES: Final = ("lan_ipv4", "lan_ipv6")


class _Node(msgspec.Struct):
    """The fields of a stored node that DNS uses. Unlike ``NodeRecord``, it accepts any value in the others."""

    name: str
    address: str
    tagged_addresses: dict[str, str] = {}
    meta: dict[str, str] = {}
    role: str = ""
    locality: object = None
    network: HostNetwork = HostNetwork()


class _Query(msgspec.Struct):
    """The fields of a stored prepared query that DNS uses. Unlike ``QueryRecord``, it needs no ``id``."""

    name: str
    service: str
    only_passing: bool = False
    tags: tuple[str, ...] = ()
    node_meta: dict[str, str] = {}
    service_meta: dict[str, str] = {}
    ignored: tuple[str, ...] = ()
    ttl_ms: int = 0
    template: bool = False
    regexp: str = ""
    remove_empty_tags: bool = False
    nearest_n: int = 0
    datacenters: tuple[str, ...] = ()
    targets: tuple[dict[str, str], ...] = ()


_node_decoder: Final = msgspec.json.Decoder(_Node)


def marks_site(key: str) -> bool:
    """Return whether a key shows that a site is mirrored: that of a replica of its sync, or its stale mark."""
    if not key.startswith(SITE_ROOT):
        return False
    return sync_keys.split(key)[1] == sync_keys.REPLICA or bool(sync_keys.stale_site(key))


def dns_location(key: str) -> tuple[str, str] | None:
    """Return the namespace and service under which DNS workers store a key, or ``None`` if they do not need it."""
    if not key.startswith((NODES, QUERIES, SETTINGS, service_addresses.PREFIX)) and not marks_site(key):
        return None
    return next(names for prefix, names in DNS_LOCATIONS.items() if key.startswith(prefix))


def dns_instance(key: str, value: bytes) -> model.Instance | None:
    """Convert a key of :data:`DNS_LOCATIONS` to a pseudo-instance; ``None`` if it is invalid or has no effect."""
    if key.startswith(SITE_ROOT):
        return model.Instance(*DNS_LOCATIONS[SITE_ROOT], key, (), hostname="sync") if marks_site(key) else None
    try:
        if key.startswith(service_addresses.PREFIX):
            return _service_address(key, value)
        if key.startswith(SETTINGS):
            return _zone_switch(key, value)
        return _node(key, value) if key.startswith(NODES) else _query(key, value)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return None


def _service_address(key: str, value: bytes) -> model.Instance | None:
    if service_addresses.service_of(key) is None:
        return None
    return model.Instance(*DNS_LOCATIONS[service_addresses.PREFIX], key, (), host=value.decode())


def _zone_switch(key: str, value: bytes) -> model.Instance | None:
    """Convert the cluster settings to an instance that exists while they enable the Consul zone."""
    is_enabled = key == SETTINGS and read_settings(value).consul_zone
    return model.Instance(*DNS_LOCATIONS[SETTINGS], key, (), hostname=CONSUL_ZONE) if is_enabled else None


def _node(key: str, value: bytes) -> model.Instance | None:
    """Convert a node. One with an IP address also gets its tagged LAN address of the other family."""
    node = _node_decoder.decode(value)
    if not node.name:
        return None
    addresses = _valid_host(node.address)
    if addresses and node.tagged_addresses and not model.is_host_name(addresses[0]):
        tagged = (host for tag in _FAMILY_ADDRESSES for host in _valid_host(node.tagged_addresses.get(tag, "")))
        others = [host for host in tagged if not model.is_host_name(host) and (":" in host) != (":" in addresses[0])]
        addresses += tuple(others[:1])
    return model.Instance(
        *DNS_LOCATIONS[NODES],
        key,
        addresses,
        hostname=node.name.lower(),
        tags=(AGENT_TAG,) if node.role else (),
        meta=tuple(sorted(node.meta.items())),
        host=_encode_host(node) if node.role else "",
    )


def _encode_host(node: _Node) -> str:
    locality = placement.from_consul(node.locality) if isinstance(node.locality, dict) else ""
    return msgspec.json.encode(NetworkedHost(node.name, node.address, node.network, locality)).decode()


def own_host_instance(host: NetworkedHost) -> model.Instance:
    """Return the pseudo-instance :data:`OWN_HOST`."""
    return model.Instance(*OWN_HOST, (), host=msgspec.json.encode(host).decode())


def mirrored_node(mirror: model.Mirror) -> model.Instance:
    """Convert the node of a mirrored instance to the form of a stored node."""
    addresses = _valid_host(mirror.node_address)
    return model.Instance(*DNS_LOCATIONS[NODES], "", addresses, hostname=mirror.node.lower(), meta=mirror.node_meta)


def _valid_host(text: str) -> tuple[str, ...]:
    """Return an IP address or host name in canonical form, or nothing if ``text`` is neither."""
    if not text:
        return ()
    host = address_rules.canonical_host(text)
    return (host,) if address_rules.host_rule(host) is None else ()


def _query(key: str, value: bytes) -> model.Instance:
    """Convert a query. Its ``meta`` starts with the pair ``service``, followed by criteria and template options.

    The criteria are ``tag`` (negated if it starts with ``!``), ``meta`` and ``node_meta`` (both ``KEY=VALUE``), and
    ``passing``. ``refused`` marks a query that DNS cannot evaluate. The options are ``regexp`` and
    ``remove_empty_tags``, and :data:`FAILOVER_PAIRS`.
    """
    query = msgspec.json.decode(value, type=_Query)
    criteria = [("service", query.service), *(("tag", tag.lower()) for tag in query.tags)]
    criteria += [("meta", f"{name}={expected}") for name, expected in query.service_meta.items()]
    criteria += [("node_meta", f"{name}={expected}") for name, expected in query.node_meta.items()]
    if query.only_passing:
        criteria.append(("passing", ""))
    if query.ignored:  # workers do not know the individual checks of an instance
        criteria.append(("refused", ""))
    if query.nearest_n:
        criteria.append(("nearest_n", str(query.nearest_n)))
    criteria += [("datacenter", site) for site in failover_names(query.datacenters, query.targets)]
    name = query.name.lower() or key.removeprefix(QUERIES)
    if query.template:
        name = TEMPLATE_MARK + query.name.lower()
        criteria.append(("regexp", query.regexp))
        if query.remove_empty_tags:
            criteria.append(("remove_empty_tags", ""))
    ttl = max(1, query.ttl_ms // 1000) if query.ttl_ms > 0 else None
    return model.Instance(*DNS_LOCATIONS[QUERIES], key, (), hostname=name, dns_ttl=ttl, meta=tuple(criteria))
