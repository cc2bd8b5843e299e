"""Map Consul names to registry names and keys, and back. No I/O.

Consul accepts almost any text as a service name, node name or ID. In the registry, a service name is an RFC 1123 label
and an instance ID has a restricted alphabet. A valid name is used unchanged, so that both APIs and DNS agree on it. Any
other name becomes its valid characters plus a stable digest, and the original is stored in the record.
"""

from __future__ import annotations

import functools
import hashlib
import re
from typing import Final

from discovery import limits
from discovery.keys import consul_names

NAMESPACE: Final = consul_names.NAMESPACE
CLUSTER_NODE: Final = consul_names.CLUSTER_NODE  # the virtual node of native instances and cluster-wide IDs

# Key prefixes. They are a stored format; :mod:`.records` describes the values.
ALL: Final = consul_names.ALL
KV: Final = consul_names.KV
NODES: Final = consul_names.NODES
SERVICES: Final = "consul/service/"
SERVICE_IDS: Final = "consul/service-id/"  # index: node and service ID -> service label, and "/INSTANCE" if stored
CHECKS: Final = "consul/check/"
CHECK_IDS: Final = "consul/check-id/"  # index: node and check ID -> key of the check
OWNERS: Final = "consul/owner/"  # index: service or check ID -> the nodes that have it
FORMER_OWNERS: Final = "consul/former-owner/"  # on a lease: a remote client's replica of a shared ID was removed
ALIVE: Final = consul_names.ALIVE  # keys that exist until the TTL of a check expires
OUTPUTS: Final = "consul/says/"  # not longer than CHECKS, so that any valid check key has a valid output key
INHERITED: Final = "consul/inherited/"  # on a lease: the mirrored status of a check that is not registered yet
SESSIONS: Final = "consul/session/"
LOCKS: Final = "consul/lock/"
DELAYS: Final = "consul/lock-delay/"
EVENTS: Final = "consul/event/"
QUERIES: Final = consul_names.QUERIES
QUERY_GUARD: Final = "consul/query-count"  # a single key, rewritten with every prepared query to detect conflicts

_ESCAPE_SEQUENCE: Final = re.compile(r"%(25|2F|00|2E)")
_DOT_SEGMENT: Final = re.compile(r"\.(?<![^/]\.)(?=\.?(?:/|\Z))")  # the first dot of a segment "." or ".."


label: Final = consul_names.label


def instance_id(node: str, id: str) -> str:
    """Return the instance ID of a service whose record stores none. On the cluster node a valid ID is unchanged."""
    return consul_names.plain_id(id) if node == CLUSTER_NODE else qualified_id(node, id)


def qualified_id(node: str, id: str, attempt: int = 0) -> str:
    """Return an instance ID that differs for each node, service ID and attempt."""
    is_short = len(node) + len(id) <= limits.INSTANCE_ID_CHARS_MAX  # bounds the size of the cache
    return (_recent_qualified_id if is_short else consul_names.qualified_id)(node, id, attempt)


# One write needs its ID many times, and again after its commit. Many others may be planned in between.
_recent_qualified_id: Final = functools.lru_cache(maxsize=256)(consul_names.qualified_id)


def service_id_key(node: str, id: str) -> str:
    """Return the index key of a service ID on a node."""
    return key(SERVICE_IDS, instance_id(node, id))


def service_ids_prefix(node: str) -> str:
    """Return a key prefix that covers the service IDs of a node, and possibly those of similar node names."""
    return SERVICE_IDS + instance_id(node, "").rpartition("-")[0]


def escape(part: str) -> str:
    """Escape text for use as one key segment, which cannot contain a slash or NUL, or be ``.`` or ``..``."""
    if "/" in part or "%" in part or "\0" in part:
        return _escape_chars(part)
    return f"%2E{part[1:]}" if part in (".", "..") else part


def _escape_chars(text: str) -> str:
    return text.replace("%", "%25").replace("/", "%2F").replace("\0", "%00")


def unescape(segment: str) -> str:
    """Reverse :func:`escape`."""
    return _ESCAPE_SEQUENCE.sub(lambda match: chr(int(match[1], 16)), segment) if "%" in segment else segment


def key(prefix: str, *parts: str) -> str:
    """Build a key under ``prefix`` with one escaped segment per part."""
    text = "".join(parts)
    is_plain = not ("/" in text or "%" in text or "\0" in text or "." in parts or ".." in parts)
    return prefix + "/".join(parts if is_plain else map(escape, parts))


def parts(key: str, prefix: str) -> list[str]:
    """Reverse :func:`key`."""
    return list(map(unescape, key.removeprefix(prefix).split("/")))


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
    plain = head + _escape_chars(last)
    return [plain, head + escape(last)] if last in (".", "..") else [plain]


def output_key(check: str) -> str:
    """Return the key of a check's latest output, given the key of the check."""
    return OUTPUTS + check.removeprefix(CHECKS)


def locks_prefix(session: str) -> str:
    """Return the prefix of a session's lock markers."""
    return f"{LOCKS}{escape(session)}/"


def lock_key(session: str, stored: str) -> str:
    """Return the marker key that records a session's lock on ``stored``, so that it can be released when it ends."""
    return f"{locks_prefix(session)}{hashlib.sha256(stored.encode()).hexdigest()[:32]}"


def delay_key(stored: str) -> str:
    """Return the key whose presence puts ``stored`` under a lock delay."""
    return f"{DELAYS}{hashlib.sha256(stored.encode()).hexdigest()[:32]}"


def node_id(name: str) -> str:
    """Return a stable UUID for a node name. Every Consul node has one."""
    digest = hashlib.sha256(f"node {name}".encode()).hexdigest()
    return "-".join((digest[:8], digest[8:12], digest[12:16], digest[16:20], digest[20:32]))
