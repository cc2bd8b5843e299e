"""Tell an operator what the nodes and edges of earlier releases cannot do."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any, Final

from discovery.client.http import API, Client, Unreachable
from discovery.explain.cluster import UPGRADE_EDGE
from discovery.reserved_keys.compat import learns_members
from discovery.retry.server_list import usable

NO_AUDIT_ROUTE: Final = "this node or edge is older than 0.8.0; upgrade it, or pass another with --server"
NO_AUDIT_TRAIL: Final = "the audit trail starts once all nodes run version 0.8.0 or later; see `discovery members`"
NO_WHOAMI: Final = "whoami needs release 0.9.0 on the server"
NO_LOSSES: Final = "services: lost instances are not counted until all nodes run 0.9.0"
OUTAGES_RELEASE: Final = "0.9.0"
SETTINGS_EPILOG: Final = """\b
A cluster created by release 0.1.0 has cluster-wide Consul IDs. To scope them to agents:
  discovery settings --consul-ids agent"""
STRANDING_TIMEOUT_S: Final = 3.0  # the node that is removed may hang


def stranding_warnings(id: str, client: Client) -> list[str]:
    """Return a warning for each older edge that the removal of a member may leave without a node to follow."""
    warnings: list[str] = []
    servers = client.server_list.configured
    token = client.token
    timeout_s = min(client.timeout_s, STRANDING_TIMEOUT_S)
    with contextlib.suppress(Unreachable, ValueError, LookupError, TypeError):  # they must not prevent the removal
        with Client(servers, token, timeout_s) as cluster:
            urls = {member["id"]: member["http"] for member in cluster.get(f"{API}cluster").json()["members"]}
            url = urls[id.lower()]
            agents = cluster.get(f"{API}agents").json()["agents"]
        warnings += [stranding_warning(id.lower(), agent) for agent in agents if agent["role"] == "edge"]
        for node in usable(servers, [url]):
            with Client([node], token, timeout_s) as member:
                addresses = member.get(f"{API}agents").json()["unregistered_edges"]
            warnings += [_old_edge_warning(f"at {address}", "0.1.0", f"follows {id}") for address in addresses]
    return [warning for warning in warnings if warning]


def stranding_warning(id: str, edge: Mapping[str, Any]) -> str:
    """Return a warning if an edge may depend on the member ``id``, otherwise an empty string."""
    contacted = set(edge["contacted_nodes"])
    earlier = set(edge["earlier_nodes"])
    if learns_members(edge["version"]) or contacted - {id} or id not in contacted | earlier:
        return ""
    if not earlier - {id}:
        what = f"will probably be cut off, because all other nodes are newer than {edge['name']}"
        return _old_edge_warning(edge["name"], edge["version"], what)
    return _old_edge_warning(edge["name"], edge["version"], f"has used only {id}") if contacted else ""


def _old_edge_warning(name: str, version: str, what: str) -> str:
    """Return a warning about an edge that does not learn the members."""
    return (
        f"the edge {name} {what}. Release {version} follows only the nodes in its edge.follow. "
        f"Unless that lists a remaining node, {UPGRADE_EDGE}"
    )
