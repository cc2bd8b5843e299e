"""From the names that Consul's clients choose to those of the registry, and back. Pure.

Consul takes nearly any text as the name of a service, node or id; here a service is an RFC 1123 label and an instance
id has its own alphabet. A name that fits is itself, so that both APIs and DNS speak of the same thing; any other
becomes what it can keep of its letters and a digest, always the same one, and the name itself stands in the record.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

from discovery import limits, model
from discovery.core import consul_names

NAMESPACE: Final = consul_names.NAMESPACE
NODE: Final = consul_names.NODE

ALL: Final = consul_names.ALL
KV: Final = consul_names.KV
NODES: Final = consul_names.NODES
SERVICES: Final = "consul/service/"
SERVICE_IDS: Final = "consul/service-id/"
CHECKS: Final = "consul/check/"
CHECK_IDS: Final = "consul/check-id/"
ALIVE: Final = consul_names.ALIVE
OUTPUTS: Final = "consul/says/"  # no longer than CHECKS: what fits there fits here
SESSIONS: Final = "consul/session/"
LOCKS: Final = "consul/lock/"
DELAYS: Final = "consul/lock-delay/"
EVENTS: Final = "consul/event/"
QUERIES: Final = consul_names.QUERIES
QUERY_COUNT: Final = "consul/query-count"

_INVALID_ID_CHARS: Final = re.compile(r"[^A-Za-z0-9._:-]+")
_NEEDS_ESCAPE: Final = re.compile(r"[%/\x00]")
_ESCAPE_SEQUENCE: Final = re.compile(r"%(25|2F|00|2E)")


label: Final = consul_names.label


def instance_id(node: str, id: str) -> str:
    """The registry's instance id for a service of a node; those of our own node keep their id when it fits."""
    if node == NODE and model.is_instance_id(id):
        return id
    text = id if node == NODE else f"{node}.{id}"
    digest = consul_names.digest(f"{node}/{id}")
    kept = _INVALID_ID_CHARS.sub("-", text)[: limits.INSTANCE_ID_CHARS_MAX - len(digest) - 1]
    return f"{kept}-{digest}"


def service_ids_prefix(node: str) -> str:
    """Return a key prefix that covers the service IDs of a catalog node, and possibly those of similar node names."""
    return SERVICE_IDS + instance_id(node, "").rpartition("-")[0]


def escape(part: str) -> str:
    """A text as one segment of a key: no slash, no NUL, no ``.`` or ``..``."""
    text = _NEEDS_ESCAPE.sub(lambda found: f"%{ord(found[0]):02X}", part)
    return f"%2E{text[1:]}" if text in (".", "..") else text


def unescape(segment: str) -> str:
    """What :func:`escape` was given."""
    return _ESCAPE_SEQUENCE.sub(lambda found: chr(int(found[1], 16)), segment) if "%" in segment else segment


def key(prefix: str, *parts: str) -> str:
    """A key below ``prefix`` with each part as one segment."""
    return prefix + "/".join(map(escape, parts))


def parts(key: str, prefix: str) -> list[str]:
    """The parts of such a key."""
    return list(map(unescape, key.removeprefix(prefix).split("/")))


def kv_key(key: str) -> str:
    """The registry's key for one of Consul's: the same text but for what our keys may not hold."""
    return KV + "/".join(escape(segment) for segment in key.split("/"))


def kv_name(key: str) -> str:
    """Consul's key for one of the registry's under :data:`KV`."""
    return "/".join(unescape(segment) for segment in key.removeprefix(KV).split("/"))


def kv_prefixes(prefix: str) -> list[str]:
    """Where the registry keeps Consul's keys that begin with ``prefix``: one place, or two that do not overlap.

    A last segment of only dots is written otherwise than the beginning of a longer one.
    """
    *above, last = prefix.split("/")
    begin = KV + "".join(f"{escape(segment)}/" for segment in above)
    plain = begin + _NEEDS_ESCAPE.sub(lambda found: f"%{ord(found[0]):02X}", last)
    return [plain, begin + escape(last)] if last in (".", "..") else [plain]


def output_key(check: str) -> str:
    """Where the latest output of a check is kept, by the key of the check."""
    return OUTPUTS + check.removeprefix(CHECKS)


def locks_prefix(session: str) -> str:
    """Where it stands what a session holds."""
    return f"{LOCKS}{escape(session)}/"


def lock_key(session: str, stored: str) -> str:
    """The key that says that a session holds the key ``stored``: what is to be looked at when it ends."""
    return f"{locks_prefix(session)}{hashlib.sha256(stored.encode()).hexdigest()[:32]}"


def delay_key(stored: str) -> str:
    """The key that keeps ``stored`` from being locked for a while."""
    return f"{DELAYS}{hashlib.sha256(stored.encode()).hexdigest()[:32]}"


def node_id(name: str) -> str:
    """A UUID for a node, always the same one: Consul's nodes have one each."""
    digest = hashlib.sha256(f"node {name}".encode()).hexdigest()
    return "-".join((digest[:8], digest[8:12], digest[12:16], digest[16:20], digest[20:32]))
