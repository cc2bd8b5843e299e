"""Fetch, format and assess the list of agents, for ``discovery members`` and ``discovery status``."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

from discovery import feature_levels
from discovery.cli.common import edge_diagnosis, output
from discovery.client.http import API, Client, Unreachable
from discovery.client.problem import printable
from discovery.retry.server_list import usable

STRANDING_TIMEOUT_S: Final = 3.0  # the node that is removed may hang


def fetch(cluster: Mapping[str, Any], server: str, token: str, timeout_s: float) -> Sequence[Mapping[str, Any]] | None:
    """Return the agents, or ``None`` if the cluster has none yet or the server cannot list them."""
    if (cluster.get("level") or 0) < feature_levels.AGENTS:
        return None
    try:
        with Client([server], token, timeout_s) as client:
            response = client.get(f"{API}agents")
    except Unreachable:
        return None
    return response.json()["agents"] if response.ok else None


def stranding_warnings(id: str, *, servers: Sequence[str], token: str, timeout_s: float) -> list[str]:
    """Return a warning for each older edge that the removal of a member may leave without a node to follow."""
    warnings: list[str] = []
    timeout_s = min(timeout_s, STRANDING_TIMEOUT_S)
    with contextlib.suppress(Unreachable, ValueError, LookupError, TypeError):  # they must not prevent the removal
        with Client(servers, token, timeout_s) as client:
            url = {member["id"]: member["http"] for member in client.get(f"{API}cluster").json()["members"]}[id.lower()]
            agents = client.get(f"{API}agents").json()["agents"]
        warnings += [edge_diagnosis.stranding(id.lower(), agent) for agent in agents if agent["role"] == "edge"]
        for node in usable(servers, [url]):
            with Client([node], token, timeout_s) as client:
                addresses = client.get(f"{API}agents").json()["unregistered_edges"]
            warnings += [edge_diagnosis.warning(f"at {address}", "0.1.0", f"follows {id}") for address in addresses]
    return [printable(warning) for warning in warnings if warning]


def edge_table(agents: Sequence[Mapping[str, Any]] | None) -> list[str]:
    """Return a table of the edges as a list of one item, or an empty list if there are no edges."""
    edges = [agent for agent in agents or () if agent["role"] == "edge"]
    extra = ("locality",) if any(agent.get("locality") for agent in edges) else ()
    rows = [
        (
            agent["name"],
            "yes" if agent["status"] == "alive" else "no",
            agent["address"],
            agent["lag_revisions"],
            last_contact(agent),
            agent["version"],
            *(agent[name] or None for name in extra),
        )
        for agent in edges
    ]
    headings = ("EDGE", "ALIVE", "ADDRESS", "LAG", "LAST CONTACT", "VERSION", *map(str.upper, extra))
    return [output.table(headings, rows)] if rows else []


def last_contact(agent: Mapping[str, Any]) -> str | None:
    """Format the time since a member or an agent was last heard from."""
    age_ms = agent.get("last_contact_ms")
    return None if age_ms is None else f"{age_ms:g} ms ago"
