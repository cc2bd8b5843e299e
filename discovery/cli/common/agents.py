"""Fetch and format the list of agents, for ``discovery members`` and ``discovery status``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from discovery.cli.common import output
from discovery.client.http import API, Client, Unreachable
from discovery.core import feature_levels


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
