"""What the API and DNS agree on when they speak to Consul's clients: names, and which of ours they stand for. Pure."""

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
"""The only one."""
NAMESPACE: Final = "default"
"""Where the services of Consul's API live."""
NODE: Final = "discovery"
"""The one node that Consul's clients see as their agent: the cluster. What they register at any node hangs on it."""
SERVERS: Final = "consul"
"""The service that Consul's servers are: our nodes."""
ALL: Final = "consul/"
"""Prefix of every key that the Consul API writes."""
KV: Final = "consul/kv/"
"""Prefix of the clients' key-value data. All other keys under :data:`ALL` are the API's own records."""
NODES: Final = "consul/node/"
"""Where the nodes stand that ``catalog/register`` named."""
QUERIES: Final = "consul/query/"
"""Where prepared queries stand."""
ALIVE: Final = "consul/alive/"
"""Prefix of the keys ``SERVICE/INSTANCE/CHECK`` that exist while the lease of a TTL check lives."""
DNS_LOCATIONS: Final = {NODES: ("", "node"), QUERIES: ("", "query")}
"""Namespace and service under which DNS workers hold what stands there: no name leads to an empty label."""

_DIGEST_CHARS: Final = 8
_INVALID_LABEL_CHARS: Final = re.compile(r"[^a-z0-9]+")


class _Node(msgspec.Struct):
    name: str
    address: str


class _Query(msgspec.Struct):
    name: str
    service: str
    only_passing: bool = False
    tags: tuple[str, ...] = ()
    node_meta: dict[str, str] = {}
    service_meta: dict[str, str] = {}
    ignored: tuple[str, ...] = ()
    ttl_ms: int = 0


def dns_location(key: str) -> tuple[str, str] | None:
    """Under which namespace and service DNS workers hold a key; ``None``: they hold it not."""
    return next((names for prefix, names in DNS_LOCATIONS.items() if key.startswith(prefix)), None)


def checked_instance(key: str) -> tuple[str, str, str] | None:
    """Return the namespace, service and instance id of a TTL check's liveness key, or ``None`` for other keys."""
    if not key.startswith(ALIVE):
        return None
    parts = key.removeprefix(ALIVE).split("/")
    return (NAMESPACE, parts[0], unquote(parts[1])) if len(parts) == 3 else None


def dns_instance(key: str, value: bytes) -> model.Instance | None:
    """What DNS workers hold of such a key; ``None``: nothing that has a name, whatever somebody wrote there."""
    try:
        return _node(key, value) if key.startswith(NODES) else _query(key, value)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None


def _node(key: str, value: bytes) -> model.Instance | None:
    """A node has a name when its address is an IP address."""
    found = msgspec.json.decode(value, type=_Node)
    address = str(ipaddress.ip_address(found.address))
    named = found.name and "%" not in address
    return model.Instance(*DNS_LOCATIONS[NODES], key, (address,), hostname=found.name.lower()) if named else None


def _query(key: str, value: bytes) -> model.Instance:
    """A query's criteria, as pairs: ``service``, ``tag`` (``!``: without), ``meta`` (``KEY=VALUE``), ``refused``."""
    found = msgspec.json.decode(value, type=_Query)
    criteria = [("service", found.service), *(("tag", tag.lower()) for tag in found.tags)]
    criteria += [("meta", f"{name}={wanted}") for name, wanted in found.service_meta.items()]
    if found.only_passing or found.node_meta or found.ignored:  # workers know neither checks nor whose service it is
        criteria.append(("refused", ""))
    name = found.name.lower() or key.removeprefix(QUERIES)
    ttl = max(1, found.ttl_ms // 1000) if found.ttl_ms > 0 else None
    return model.Instance(*DNS_LOCATIONS[QUERIES], key, (), hostname=name, dns_ttl=ttl, meta=tuple(criteria))


def digest(name: str) -> str:
    """What tells a name that was changed to fit from others that would become the same."""
    return hashlib.sha256(name.encode()).hexdigest()[:_DIGEST_CHARS]


def label(name: str) -> str:
    """The registry's service for a Consul service name, whose case never matters: DNS asks in any."""
    name = name.lower()
    if model.is_label(name):
        return name
    kept = _INVALID_LABEL_CHARS.sub("-", name).strip("-")[: limits.LABEL_CHARS_MAX - _DIGEST_CHARS - 1].rstrip("-")
    return f"{kept}-{digest(name)}" if kept else f"x-{digest(name)}"


def is_internal(key: str, prefix: bool) -> bool:
    """Whether a key, or one that begins with it, is a note of this API's own, and no client's."""
    return (key.startswith(ALL) and not key.startswith(KV)) or (prefix and ALL.startswith(key))


def required_permission(right: Permission, what: AccessTarget) -> tuple[Permission, AccessTarget]:
    """The right that it takes: to write what Consul's API notes for itself, that to operate everything."""
    if right == "register" and what.key is not None and is_internal(what.key, what.prefix):
        return "operate", EVERYTHING
    return right, what
