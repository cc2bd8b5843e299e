"""Convert an instance of another site to its copy in a mirror namespace. No I/O."""

from collections.abc import Mapping
from typing import Any, Final

from discovery.base.naming import sites
from discovery.base.reserved_keys import catalog_names
from discovery.base.validation import address_rules
from discovery.integrations.syncs.cluster.changes import instance_path
from discovery.integrations.syncs.engine.adapter import Entry, Malformed, Record
from discovery.integrations.syncs.engine.model import Body

_OPTIONAL: Final = ("ports", "hostname", "tags", "meta", "networks", "warning", "locality")
"""The fields that are copied if they have a value."""


def entry(view: Mapping[str, Any], site: str) -> Entry:
    """Return the record for an instance from the API of ``site``."""
    path = instance_path(view)
    try:
        return Record(
            path, (sites.mirror_namespace(view["namespace"], site), view["service"]), view["id"], _body(view, site)
        )
    except (LookupError, TypeError, AttributeError, ValueError) as error:
        return Malformed(path, f"not an instance ({type(error).__name__}: {error})")


def _body(view: Mapping[str, Any], site: str) -> Body:
    body = {name: view[name] for name in ("addresses", "status", "weight", "priority", "dns_ttl")}
    body |= {name: view[name] for name in _OPTIONAL if view.get(name)}
    body["host"] = qualified_host(view.get("host", ""), site)
    if origin := _origin(view):
        body["mirror"] = origin
    return body


def qualified_host(host: str, site: str) -> str:
    """Return ``HOST.SITE``, so that a local agent of the same name does not count as the instance's host.

    The result is empty if the host is unknown, or is a Consul node whose name is not a host name.
    """
    name = f"{host.lower()}.{site}"
    return name if host and not address_rules.host(name) else ""


def _origin(view: Mapping[str, Any]) -> Body:
    """Return the fields of ``mirror`` that say how the Consul API of the source shows the instance."""
    if "mirror" in view:
        return {name: value for name, value in view["mirror"].items() if name != "sync"}
    origin = view.get("consul") or {"node": view.get("node", "")}
    implied = {"node": catalog_names.CLUSTER_NODE, "id": view["id"], "name": view["service"]}
    return {name: value for name, value in origin.items() if value and value != implied.get(name)}
