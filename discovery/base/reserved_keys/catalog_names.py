"""Map the catalog's names to the registry's names and keys, and back. No I/O.

Consul accepts almost any text as a service name, node name or ID. In the registry, a service name is an RFC 1123 label
and an instance ID has a restricted alphabet. A valid name is used unchanged, so that both APIs and DNS agree on it. Any
other name becomes its valid characters plus a stable digest, and the original is stored in the record.
"""

import functools
import hashlib
import re
from typing import Final
from urllib.parse import unquote

from discovery.base import limits, model
from discovery.base.access.acl import EVERYTHING, AccessTarget, Permission
from discovery.base.naming import sites
from discovery.base.reserved_keys import core_keys
from discovery.base.reserved_keys.core_keys import ALIVE, ALL, escape, escape_chars, unescape

DATACENTER: Final = "dc1"
"""The default name of the datacenter."""
NAMESPACE: Final = "default"
"""The namespace of all services registered through the Consul API."""
CLUSTER_NODE: Final = "discovery"
"""The virtual node that represents the whole cluster. It owns the services registered through any member."""
SERVER_SERVICE: Final = "consul"
"""The name of the service that lists Consul's servers. Here it lists the cluster members."""
SPELLING_META: Final = "container.service"
"""The metadata key with the Consul name of a native instance whose service name is a :func:`label` with a digest."""
AS_CONSUL: Final = " as consul"
"""Ends a rule whose service has the name that Consul clients use; see :func:`mapped_rule`."""


# Key prefixes. They are a stored format; :mod:`.catalog_records` describes the values, and :mod:`.own_keys` lists them.
KV: Final = core_keys.CONSUL_KV  # the clients' key-value data; all other keys are the API's own records
SERVICES: Final = "consul/service/"
SERVICE_IDS: Final = "consul/service-id/"  # index: node and service ID -> service label, and "/INSTANCE" if stored
CHECKS: Final = "consul/check/"
NODE_CHECKS: Final = f"{CHECKS}/"  # they have an empty service label
CHECK_IDS: Final = "consul/check-id/"  # index: node and check ID -> key of the check
OWNERS: Final = "consul/owner/"  # index: service or check ID -> the nodes that have it
FORMER_OWNERS: Final = "consul/former-owner/"  # on a lease: a remote client's replica of a shared ID was removed
OUTPUTS: Final = "consul/says/"  # not longer than CHECKS, so that any valid check key has a valid output key
INHERITED: Final = "consul/inherited/"  # on a lease: the mirrored status of a check that is not registered yet
SESSIONS: Final = "consul/session/"
LOCKS: Final = "consul/lock/"
DELAYS: Final = "consul/lock-delay/"
EVENTS: Final = "consul/event/"
EVENT_AGENTS: Final = "consul/event-agents/"  # an event's ID and the agents that it selected, one per line
QUERIES: Final = "consul/query/"  # prepared queries
QUERY_GUARD: Final = "consul/query-count"  # a single key, rewritten with every prepared query to detect conflicts


_DIGEST_CHARS: Final = 8
_INVALID_LABEL_CHARS: Final = re.compile(r"[^a-z0-9]+")
_INVALID_ID_CHARS: Final = re.compile(r"[^A-Za-z0-9._:-]+")
_RULE_TO_MAP: Final = re.compile(rf"(?P<scope>\w+:[^:/]+)/(?P<service>[^*]+){AS_CONSUL}")
_DOT_SEGMENT: Final = re.compile(r"\.(?<![^/]\.)(?=\.?(?:/|\Z))")  # the first dot of a segment "." or ".."


# Names and IDs


def site_namespace(site: str) -> str:
    """Return the namespace that has a site's Consul services. An empty site is this cluster."""
    return sites.mirror_namespace(NAMESPACE, site) if site else NAMESPACE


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


def labels(name: str) -> tuple[str, ...]:
    """Return the registry's service names that a Consul service name can refer to, in order of preference.

    The first is :func:`label`. A name with underscores can also be that of a service of the native API.
    """
    own, native = label(name), name.lower()
    return (own, native) if own != native and model.is_name(native) else (own,)


def instance_id(node: str, id: str) -> str:
    """Return the instance ID of a service whose record stores none. On the cluster node a valid ID is unchanged."""
    return plain_id(id) if node == CLUSTER_NODE else qualified_id(node, id)


def plain_id(id: str) -> str:
    """Return the instance ID that the first owner of a service ID gets. A valid ID is unchanged."""
    return id if model.is_instance_id(id) else _qualified_id(CLUSTER_NODE, id)


def qualified_id(node: str, id: str, attempt: int = 0) -> str:
    """Return an instance ID that differs for each node, service ID and attempt. This is a stored format."""
    is_short = len(node) + len(id) <= limits.INSTANCE_ID_CHARS_MAX  # bounds the size of the cache
    return (_recent_qualified_id if is_short else _qualified_id)(node, id, attempt)


def _qualified_id(node: str, id: str, attempt: int = 0) -> str:
    text = id if node == CLUSTER_NODE else f"{node}.{id}"
    suffix = digest(f"{node}/{id}" + "\0" * attempt)
    stem = _INVALID_ID_CHARS.sub("-", text)[: limits.INSTANCE_ID_CHARS_MAX - len(suffix) - 1]
    return f"{stem}-{suffix}"


# One write needs its ID many times, and again after its commit. Many others may be planned in between.
_recent_qualified_id: Final = functools.lru_cache(maxsize=256)(_qualified_id)


def mirror_id(node: str, id: str) -> str:
    """Return the instance ID for the copy of a Consul service, given its node and service ID in the source.

    A registration on the agent of that name replaces the copy and keeps this ID. One that is older than the copy has
    either this ID or :func:`plain_id`.
    """
    return _qualified_id(node, id)


def node_id(name: str) -> str:
    """Return a stable UUID for a node name. Every Consul node has one."""
    digest = hashlib.sha256(f"node {name}".encode()).hexdigest()
    return "-".join((digest[:8], digest[8:12], digest[12:16], digest[16:20], digest[20:32]))


# Keys of records


def service_id_key(node: str, id: str) -> str:
    """Return the index key of a service ID on a node."""
    return core_keys.key(SERVICE_IDS, instance_id(node, id))


def service_ids_prefix(node: str) -> str:
    """Return a key prefix that covers the service IDs of a node, and possibly those of similar node names."""
    return SERVICE_IDS + instance_id(node, "").rpartition("-")[0]


def output_key(check: str) -> str:
    """Return the key of a check's latest output, given the key of the check."""
    return OUTPUTS + check.removeprefix(CHECKS)


def checked_instance(key: str) -> tuple[str, str, str] | None:
    """Return the namespace, service and instance ID of a TTL check's liveness key, or ``None`` for other keys."""
    if not key.startswith(ALIVE):
        return None
    parts = key.removeprefix(ALIVE).split("/")
    return (NAMESPACE, parts[0], unquote(parts[1])) if len(parts) == 3 else None


def brake_key(label: str, instance_id: str) -> str:
    """Return the key that exists while the eviction brake keeps an instance whose agent has failed.

    It is the instance's own copy of the agent's liveness key, so its lease is braked like that of a TTL check.
    """
    segment = f"%2E{instance_id[1:]}" if instance_id in (".", "..") else instance_id
    return f"{ALIVE}{label}/{segment}/serfHealth"


# Keys of clients, and their locks


def kv_key(name: str) -> str:
    """Return the stored key for a Consul key. Only text that the store does not allow is escaped."""
    return KV + _DOT_SEGMENT.sub("%2E", name.replace("%", "%25").replace("\0", "%00"))


def kv_name(key: str) -> str:
    """Reverse :func:`kv_key`."""
    return "/".join(unescape(segment) for segment in key.removeprefix(KV).split("/"))


def kv_prefixes(prefix: str) -> list[str]:
    """Return the one or two disjoint stored prefixes that cover the Consul keys starting with ``prefix``.

    Two are needed if the last segment is ``.`` or ``..``: it is escaped as a complete segment, but not as the start of
    a longer one.
    """
    *parents, last = prefix.split("/")
    head = KV + "".join(f"{escape(segment)}/" for segment in parents)
    plain = head + escape_chars(last)
    return [plain, head + escape(last)] if last in (".", "..") else [plain]


def locks_prefix(session: str) -> str:
    """Return the prefix of a session's lock markers."""
    return f"{LOCKS}{escape(session)}/"


def lock_key(session: str, stored: str) -> str:
    """Return the marker key that records a session's lock on ``stored``, so that it can be released when it ends."""
    return f"{locks_prefix(session)}{hashlib.sha256(stored.encode()).hexdigest()[:32]}"


def delay_key(stored: str) -> str:
    """Return the key whose presence puts ``stored`` under a lock delay."""
    return f"{DELAYS}{hashlib.sha256(stored.encode()).hexdigest()[:32]}"


# Permissions


def mapped_rule(rule: str) -> str:
    """Turn ``PERMISSION:NAMESPACE/NAME as consul`` into the rule for the :func:`label` of that name.

    Any other text is returned unchanged. That includes a name with a wildcard, which has no label.
    """
    match = _RULE_TO_MAP.fullmatch(rule)
    if match is None or not rule.isprintable():
        return rule
    return f"{match['scope']}/{label(match['service'])}"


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
