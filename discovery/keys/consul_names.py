"""Names, key prefixes and query templates shared by the Consul API and the Consul DNS zone. No I/O."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final
from urllib.parse import unquote

from discovery import limits, model
from discovery.access.acl import EVERYTHING, AccessTarget, Permission
from discovery.naming import sites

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
"""Prefix of the agents, and of the nodes registered through ``catalog/register``."""
QUERIES: Final = "consul/query/"
"""Prefix of the prepared queries."""
ALIVE: Final = "consul/alive/"
"""Prefix of the keys ``SERVICE/INSTANCE/CHECK`` that exist while the lease of a TTL check lives."""
SETTINGS: Final = "consul/settings"
"""The key of :class:`.agents.ClusterSettings`."""
SPELLING_META: Final = "container.service"
"""The metadata key with the Consul name of a native instance whose service name is a :func:`label` with a digest."""

_DIGEST_CHARS: Final = 8
_INVALID_LABEL_CHARS: Final = re.compile(r"[^a-z0-9]+")
_INVALID_ID_CHARS: Final = re.compile(r"[^A-Za-z0-9._:-]+")
_PLACEHOLDER: Final = re.compile(r"\$\$\{|\$\{([^}]*)(\}?)")
_MATCH_CALL: Final = re.compile(r"match\(\s*([0-9]{1,4})\s*\)")


class TemplateError(ValueError):
    """A template that cannot be rendered. The message is meant for the client that sent it."""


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


def qualified_id(node: str, id: str, attempt: int = 0) -> str:
    """Return an instance ID that differs for each node, service ID and attempt. This is a stored format."""
    text = id if node == CLUSTER_NODE else f"{node}.{id}"
    suffix = digest(f"{node}/{id}" + "\0" * attempt)
    stem = _INVALID_ID_CHARS.sub("-", text)[: limits.INSTANCE_ID_CHARS_MAX - len(suffix) - 1]
    return f"{stem}-{suffix}"


def plain_id(id: str) -> str:
    """Return the instance ID that the first owner of a service ID gets. A valid ID is unchanged."""
    return id if model.is_instance_id(id) else qualified_id(CLUSTER_NODE, id)


def mirror_id(node: str, id: str) -> str:
    """Return the instance ID for the copy of a Consul service, given its node and service ID in the source.

    A registration on the agent of that name replaces the copy and keeps this ID. One that is older than the copy has
    either this ID or :func:`plain_id`.
    """
    return qualified_id(node, id)


def failover_sites(
    nearest_n: int, datacenters: Iterable[str], mirrored: Collection[str], stale: Collection[str]
) -> list[str]:
    """Return the sites that a prepared query tries, in order, if it finds no local instance. Stale sites come last.

    Args:
        nearest_n: how many sites to try before ``datacenters``. Distances are unknown, so they are taken by name.
        datacenters: the result of :func:`failover_names`.
        mirrored: the mirrored sites. Other names are skipped.
    """
    nearest = sorted(mirrored, key=lambda site: (site in stale, site))[:nearest_n]
    listed = dict.fromkeys([*nearest, *(name for name in map(str.lower, datacenters) if name in mirrored)])
    return sorted(listed, key=lambda site: site in stale)


def failover_names(datacenters: Iterable[str], targets: Iterable[Mapping[str, str]]) -> tuple[str, ...]:
    """Return the datacenters that the ``Datacenters`` and ``Targets`` of a prepared query name."""
    return (*datacenters, *(target.get("Datacenter", "") for target in targets if not target.get("Peer")))


def render_template(text: str, *, name: str, prefix: str, groups: Sequence[str]) -> str:
    """Expand the placeholders in one field of a prepared query template. ``$${`` stands for ``${``.

    Args:
        name: the query name that the client used.
        prefix: the template's own name, with which ``name`` starts.
        groups: the match of the template's regular expression in ``name``, followed by its groups.

    Raises:
        TemplateError: for an unknown placeholder.
    """
    variables = {"name.full": name, "name.prefix": prefix, "name.suffix": name[len(prefix) :], "agent.segment": ""}

    def expand(placeholder: re.Match[str]) -> str:
        if placeholder[1] is None:
            return "${"
        expression = placeholder[1].strip() if placeholder[2] else ""
        if call := _MATCH_CALL.fullmatch(expression):
            return groups[int(call[1])] if int(call[1]) < len(groups) else ""
        if expression not in variables:
            raise TemplateError(
                f"invalid placeholder {placeholder[0][:60]!r}: "
                "use ${name.full}, ${name.prefix}, ${name.suffix} or ${match(N)}"
            )
        return variables[expression]

    return _PLACEHOLDER.sub(expand, text)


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
