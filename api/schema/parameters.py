"""The OpenAPI schema and description of every path and query parameter. No I/O."""

from typing import Any, Final

from discovery.api.schema.codec import DURATION_PATTERN, INTEGER_MAX, LEASE_PATTERN
from discovery.api.schema.types import LABEL_SCHEMA, NAME_SCHEMA, NAMESPACE_SCHEMA, SITE_SCHEMA, Schema
from discovery.base import limits
from discovery.base.model import INSTANCE_ID, STATUSES

_TEXT: Final[Schema] = {"type": "string"}
_TIME: Final[Schema] = {"type": "string", "format": "date-time"}
_FLAG: Final[Schema] = {"type": "string", "enum": ["true", "false"]}


def _number(minimum: int, maximum: int = INTEGER_MAX) -> dict[str, Any]:
    return {"type": "integer", "minimum": minimum, "maximum": maximum}


# Both tables map a parameter's name to its JSON Schema and its description.
QUERY: Final[dict[str, tuple[Schema, str]]] = {
    "actor": (_TEXT, "Only changes by this token, from this address or through this edge"),
    "address": (
        _TEXT,
        "Only instances with this address, cluster address or service address, and the containers of its host",
    ),
    "after": (_TEXT, "Start after this item; use `next` from the previous page"),
    "client": (_TEXT, "Resolve for this client address, which selects the network (default: the requester)"),
    "consistency": ({"type": "string", "enum": ["stale", "strong"]}, "strong: a linearizable read through the leader"),
    "consul": (_FLAG, "Add the Consul node, ID and name of the instances that were registered through the Consul API"),
    "detail": (
        {"type": "string", "maxLength": limits.EVENT_DETAIL_CHARS_MAX},
        "Free text that is recorded in the deregistration event",
    ),
    "family": (
        {"type": "string", "enum": ["ipv4", "ipv6", "all"]},
        "The address family at which a dual-stack instance is scraped (default ipv4)",
    ),
    "all": (_FLAG, "Confirm a delete whose prefix is empty or `/`, or covers all Consul keys"),
    "folders": (_FLAG, "List the keys that have a slash after the prefix as `folders`, each folder once"),
    "range": (_TEXT, "List the `overlaps` of this IPv4 range, instead of those of the one in use"),
    "for": ({"type": "string", "enum": ["dns", "reads", "writes"]}, "Check readiness only for this kind of request"),
    "id": (
        {"type": "string", "pattern": f"^{INSTANCE_ID.pattern}(,{INSTANCE_ID.pattern})*$"},
        "Only the instances with these comma-separated IDs",
    ),
    "force": (_FLAG, "Replace the contents of a cluster that is not empty, or move a service from an unreachable host"),
    "from_cluster": (_TEXT, "Accept another cluster's backup, if it has this history"),
    "undo": (_TEXT, "In place of a body, restore the state of this history that a restore has replaced"),
    "from": (_TIME, "Only changes at or after this time"),
    "history": (
        _TEXT,
        "The X-Registry-History of an earlier response. Fail with 410 if it changed, as after a restore",
    ),
    "host": (
        _TEXT,
        "Only instances on the host with this name or address. "
        "For a selection: select for a client on the host of this agent, instead of at this agent's position",
    ),
    "host_maintenance": (_FLAG, "With `host`: only the instances that the maintenance of that host covers"),
    "if_revision": (_number(0), "Write only if the resource has this revision; 0: only if it does not exist"),
    "impaired": (_FLAG, "Only instances that are not ready, have a warning or are suspect"),
    "index": (_number(0), "Block until the resource's X-Registry-Index exceeds this value, or `wait` ends"),
    "instances": (_TEXT, "Comma-separated list of SERVICE/ID"),
    "keep_drain": (_FLAG, "With `lease`: fail with 412 if the request would end the status draining or maintenance"),
    "key": (_TEXT, "Also return the permissions on this key"),
    "key_prefix": (_TEXT, "Watch the keys with this prefix"),
    "kind": (_TEXT, "Only these comma-separated kinds: key, token, member, setting, status or cluster"),
    "lease": ({"type": "string", "pattern": LEASE_PATTERN}, "The lease that the instance or key is attached to"),
    "limit": (_number(1, limits.LIST_LIMIT_MAX), "Maximum number of items"),
    "locality": (_TEXT, "Select for a client in this REGION or REGION/ZONE, instead of at this agent's position"),
    "marks": (_FLAG, "Add the events `suspect` and `cleared`, for the start and the end of a mark"),
    "meta": (_TEXT, "Only instances whose metadata contains KEY=VALUE"),
    "name": (_TEXT, "The DNS name to resolve, or the start of the name in an audit record"),
    "namespace": (NAMESPACE_SCHEMA, "Only this namespace"),
    "overview": (
        {"type": "string", "enum": ["services", "instances", "hosts"]},
        "Add counts, and list the most urgent of these first, as the web UI does",
    ),
    "per_service": (_FLAG, "false: leave out the metrics of the services and their calls"),
    "planned": (_FLAG, "Whether somebody asked the instance to stop. If false, it counts as lost"),
    "port": (_TEXT, "Only the port with this name or number"),
    "prefix": (_FLAG, "Apply to all keys that start with the given key"),
    "reason": (
        {"type": "string", "enum": ["deregistered", "drained", "container_died", "check_failed"]},
        "Why the instance is deregistered; recorded as the kind of the event",
    ),
    "search": (_TEXT, "Only instances that match all of these words, as in the web UI"),
    "service": (NAME_SCHEMA, "Only this service"),
    "services": (_TEXT, "The comma-separated services to report on, each NAMESPACE/SERVICE"),
    "since": (_number(0), "Only changes after this revision"),
    "service_address": (_FLAG, "Add the service address to the instances of each service that has one"),
    "site": (SITE_SCHEMA, "Only the instances of this site. A selection then does not fail over"),
    "sites": (_FLAG, "Also watch the mirrors of the service at all sites, and which sites are stale"),
    "split": (_TEXT, "Preview this split, a JSON object of percentages by tag, in place of the stored one"),
    "state": (_FLAG, "false: start with the next change, without the current state"),
    "status": (
        {"type": "string", "enum": list(STATUSES)},
        "Only instances with this status. For the end of a hold: ready or not_ready",
    ),
    "tag": ({"type": "array", "items": {"type": "string"}}, "Only instances with all of these tags"),
    "to": (_TIME, "Only changes at or before this time"),
    "type": ({"type": "string", "pattern": "^[A-Za-z][A-Za-z0-9]{0,9}$"}, "The DNS record type (default A)"),
    "value_bytes": (_number(0), "List only this many bytes of each value, and add its `size`"),
    "visible": ({"type": "string", "enum": ["cluster"]}, "Wait until DNS serves the change on every live node"),
    "wait": ({"type": "string", "pattern": DURATION_PATTERN}, "How long `index` blocks (default 60s, up to 10m)"),
    "weight": (_number(0, 65_535), "Preview `outcomes` with this weight for each `id`, for a client that uses weights"),
}
PATH: Final[dict[str, tuple[Schema, str]]] = {
    "namespace": (NAMESPACE_SCHEMA, "A DNS label, or LABEL@SITE for the mirror of a site; converted to lower case"),
    "service": (NAME_SCHEMA, "A DNS label, converted to lower case"),
    "file": (_TEXT, "A file of the web UI"),
    "id": ({"type": "string", "pattern": f"^{INSTANCE_ID.pattern}$"}, "The ID of the instance or member"),
    "lease": ({"type": "string", "pattern": LEASE_PATTERN}, "A lease ID of 16 hexadecimal digits"),
    "name": (LABEL_SCHEMA, "The name of the token, agent or host"),
    "project": (NAME_SCHEMA, "The namespace of a Compose project"),
    "target": (_TEXT, "PROJECT, SERVICE.PROJECT or *"),
    "caller": (_TEXT, "The calling project, or *"),
    "kind": ({"type": "string", "enum": ["drain", "host_drain", "maintenance", "weight"]}, "The kind of hold"),
    "key": ({"type": "string", "minLength": 1}, "The rest of the path, percent-decoded once; may contain slashes"),
}
