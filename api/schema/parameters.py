"""Every parameter of paths and queries: its schema and what it is for. Pure."""

from __future__ import annotations

from typing import Any, Final

from discovery import limits
from discovery.api.schema.codec import DURATION_PATTERN, INTEGER_MAX, LEASE_PATTERN
from discovery.api.schema.types import LABEL_SCHEMA, Schema
from discovery.model import INSTANCE_ID, STATUSES

_TEXT: Final[Schema] = {"type": "string"}
_FLAG: Final[Schema] = {"type": "string", "enum": ["true", "false"]}


def _number(least: int, most: int = INTEGER_MAX) -> dict[str, Any]:
    return {"type": "integer", "minimum": least, "maximum": most}


QUERY: Final[dict[str, tuple[Schema, str]]] = {
    "after": (_TEXT, "the page after this entry: `next` of the page before"),
    "client": (_TEXT, "the address that asks, for networks; default: the requester's"),
    "consistency": ({"type": "string", "enum": ["stale", "strong"]}, "strong: linearizable, through the leader"),
    "detail": ({"type": "string", "maxLength": limits.EVENT_DETAIL_CHARS_MAX}, "of the reason, for people"),
    "for": ({"type": "string", "enum": ["dns", "reads", "writes"]}, "ready for this alone"),
    "force": (_FLAG, "replace the contents of a cluster that is not empty"),
    "history": (_TEXT, "410 when the revisions are of another history"),
    "if_revision": (_number(0), "only if its revision is this; 0: only if it is not there"),
    "index": (_number(0), "answer once the index of what is asked exceeds this, or after the wait"),
    "instances": (_TEXT, "SERVICE/ID, several with commas between them"),
    "key_prefix": (_TEXT, "watch keys that begin with this"),
    "lease": ({"type": "string", "pattern": LEASE_PATTERN}, "the lease that holds it"),
    "limit": (_number(1, limits.LIST_LIMIT_MAX), "most entries of a page"),
    "meta": (_TEXT, "only those whose meta holds KEY=VALUE"),
    "name": (_TEXT, "a DNS name"),
    "namespace": (LABEL_SCHEMA, "of this namespace only"),
    "port": (_TEXT, "name or number of a port"),
    "prefix": (_FLAG, "all keys that begin with the one given"),
    "reason": (
        {"type": "string", "enum": ["deregistered", "drained", "container_died", "check_failed"]},
        "the kind of the event",
    ),
    "service": (LABEL_SCHEMA, "of this service only"),
    "since": (_number(0), "what came after this revision"),
    "status": ({"type": "string", "enum": list(STATUSES)}, "only those that are so"),
    "tag": ({"type": "array", "items": {"type": "string"}}, "only those with every tag"),
    "type": ({"type": "string", "pattern": "^[A-Za-z][A-Za-z0-9]{0,9}$"}, "a DNS record type, default A"),
    "visible": ({"type": "string", "enum": ["cluster"]}, "wait until DNS shows it on every live node"),
    "wait": ({"type": "string", "pattern": DURATION_PATTERN}, "longest wait for index, default 60s, at most 10m"),
}
PATH: Final[dict[str, tuple[Schema, str]]] = {
    "namespace": (LABEL_SCHEMA, "an RFC 1123 label; taken in lower case"),
    "service": (LABEL_SCHEMA, "an RFC 1123 label; taken in lower case"),
    "file": (_TEXT, "of the page"),
    "id": ({"type": "string", "pattern": f"^{INSTANCE_ID.pattern}$"}, "of an instance, or of a member"),
    "lease": ({"type": "string", "pattern": LEASE_PATTERN}, "16 hex digits"),
    "name": (LABEL_SCHEMA, "of a token"),
    "key": ({"type": "string", "minLength": 1}, "the rest of the path, percent-decoded once; slashes belong to it"),
}
