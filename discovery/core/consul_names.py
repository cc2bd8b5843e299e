"""Names and key prefixes shared by the Consul API and the Consul DNS zone. No I/O."""

from __future__ import annotations

import hashlib
import ipaddress
import re
from typing import Final
from urllib.parse import unquote

import msgspec

from discovery import limits, model
from discovery.core.acl import EVERYTHING, AccessTarget, Permission

DATACENTER: Final = "dc1"
"""The default name of the datacenter."""
NAMESPACE: Final = "default"
"""The namespace of all services registered through the Consul API."""
CLUSTER_NODE: Final = "discovery"
"""The virtual node that represents the whole cluster. It owns the services registered through any member."""
SERVER_SERVICE: Final = "consul"
"""The name of the service that lists Consul's servers. Here it lists the cluster members."""
ALL: Final = "consul/"
"""Prefix of every key that the Consul API writes."""
KV: Final = "consul/kv/"
"""Prefix of the clients' key-value data. All other keys under :data:`ALL` are the API's own records."""
NODES: Final = "consul/node/"
"""Prefix of the nodes registered through ``catalog/register``."""
QUERIES: Final = "consul/query/"
"""Prefix of the prepared queries."""
ALIVE: Final = "consul/alive/"
"""Prefix of the keys ``SERVICE/INSTANCE/CHECK`` that exist while the lease of a TTL check lives."""
SETTINGS: Final = "consul/settings"
"""The key of :class:`discovery.core.agents.ClusterSettings`."""
DNS_LOCATIONS: Final = {NODES: ("", "node"), QUERIES: ("", "query")}
"""The namespace and service under which DNS workers store the keys of each prefix, as pseudo-instances.

No DNS name has an empty label, so these cannot be resolved as ordinary services.
"""

_DIGEST_CHARS: Final = 8
_INVALID_LABEL_CHARS: Final = re.compile(r"[^a-z0-9]+")


class _Node(msgspec.Struct):
    """The fields of a stored node that DNS uses."""

    name: str
    address: str


class _Query(msgspec.Struct):
    """The fields of a stored prepared query that DNS uses."""

    name: str
    service: str
    only_passing: bool = False
    tags: tuple[str, ...] = ()
    node_meta: dict[str, str] = {}
    service_meta: dict[str, str] = {}
    ignored: tuple[str, ...] = ()
    ttl_ms: int = 0


def dns_location(key: str) -> tuple[str, str] | None:
    """Return the namespace and service under which DNS workers store a key, or ``None`` if they do not need it."""
    return next((names for prefix, names in DNS_LOCATIONS.items() if key.startswith(prefix)), None)


def checked_instance(key: str) -> tuple[str, str, str] | None:
    """Return the namespace, service and instance ID of a TTL check's liveness key, or ``None`` for other keys."""
    if not key.startswith(ALIVE):
        return None
    parts = key.removeprefix(ALIVE).split("/")
    return (NAMESPACE, parts[0], unquote(parts[1])) if len(parts) == 3 else None


def dns_instance(key: str, value: bytes) -> model.Instance | None:
    """Convert a stored node or query to a pseudo-instance for DNS; ``None`` if it is invalid or has no DNS name."""
    try:
        return _node(key, value) if key.startswith(NODES) else _query(key, value)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None


def _node(key: str, value: bytes) -> model.Instance | None:
    """Convert a node. It has a DNS name only if its address is an IP address."""
    node = msgspec.json.decode(value, type=_Node)
    address = str(ipaddress.ip_address(node.address))
    named = node.name and "%" not in address
    return model.Instance(*DNS_LOCATIONS[NODES], key, (address,), hostname=node.name.lower()) if named else None


def _query(key: str, value: bytes) -> model.Instance:
    """Convert a query. Its criteria become the meta pairs ``service``, ``tag``, ``meta`` and ``refused``.

    A tag that starts with ``!`` is negated. A ``meta`` criterion has the form ``KEY=VALUE``. ``refused`` marks a query
    that DNS cannot evaluate, and answers with REFUSED.
    """
    query = msgspec.json.decode(value, type=_Query)
    criteria = [("service", query.service), *(("tag", tag.lower()) for tag in query.tags)]
    criteria += [("meta", f"{name}={expected}") for name, expected in query.service_meta.items()]
    # workers do not know the checks or the node of an instance
    if query.only_passing or query.node_meta or query.ignored:
        criteria.append(("refused", ""))
    name = query.name.lower() or key.removeprefix(QUERIES)
    ttl = max(1, query.ttl_ms // 1000) if query.ttl_ms > 0 else None
    return model.Instance(*DNS_LOCATIONS[QUERIES], key, (), hostname=name, dns_ttl=ttl, meta=tuple(criteria))


def digest(name: str) -> str:
    """Return the suffix that distinguishes names which would otherwise be sanitized to the same text."""
    return hashlib.sha256(name.encode()).hexdigest()[:_DIGEST_CHARS]


def label(name: str) -> str:
    """Return the registry's service name for a Consul service name. Case is ignored, as in DNS."""
    name = name.lower()
    if model.is_label(name):
        return name
    stem = _INVALID_LABEL_CHARS.sub("-", name).strip("-")[: limits.LABEL_CHARS_MAX - _DIGEST_CHARS - 1].rstrip("-")
    return f"{stem}-{digest(name)}" if stem else f"x-{digest(name)}"


def is_internal(key: str, prefix: bool) -> bool:
    """Return whether a key or key prefix covers internal records of the Consul API rather than only client data."""
    return (key.startswith(ALL) and not key.startswith(KV)) or (prefix and ALL.startswith(key))


def required_permission(permission: Permission, target: AccessTarget) -> tuple[Permission, AccessTarget]:
    """Return the permission that an access needs.

    Writing internal Consul records requires ``operate`` on everything.
    """
    if permission == "register" and target.key is not None and is_internal(target.key, target.prefix):
        return "operate", EVERYTHING
    return permission, target
