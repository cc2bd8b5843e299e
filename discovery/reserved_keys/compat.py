"""What the agents and nodes of earlier releases know of an agent's description and of its refusal. No I/O."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from discovery import feature_levels
from discovery.errors import RegistryError
from discovery.reserved_keys.agents import COPIED_ID, TAKEN_NAME, AgentInfo
from discovery.traffic.hosts import HostNetwork

# Up to 0.10.0, a refusal has only its text. Edges of those releases would take a new type of error for an outage.
NAME_TAKEN: Final = "another agent named"
"""Must begin the detail of a refusal with ``TAKEN_NAME``."""
SAME_ID: Final = " and has the same ID"
"""Must be part of the detail of a refusal with ``COPIED_ID``."""
_NETWORK_AT_LEVEL_14: Final = (
    "addresses",
    "bridges",
    "has_overlay",
    "tracks_containers",
    "keeps_addresses",
    "routes",
    "project_names",
    "name_servers",
)


def contested_fields(refusal: RegistryError) -> set[str]:
    """Return the fields that a refused agent shares with another one, whichever release has refused it."""
    if refusal.errors:
        return {error.field for error in refusal.errors} if refusal.status in (409, 429) else set()
    if not refusal.detail.startswith(NAME_TAKEN):
        return set()
    return {TAKEN_NAME.field, COPIED_ID.field} if SAME_ID in refusal.detail else {TAKEN_NAME.field}


def learns_members(version: str) -> bool:
    """Return whether an edge of this release learns the members. Earlier ones follow only their configured nodes."""
    return not version.startswith("0.7.")  # the first release whose edges register


def reports_network(version: str) -> bool:
    """Return whether an agent of this release describes the network of its host, once the cluster can store it."""
    return not version.startswith(("0.7.", "0.8.", "0.9."))


def storable(agent: AgentInfo, level: int) -> AgentInfo:
    """Return the description that a cluster at this feature level can store."""
    if level >= feature_levels.SERVICE_ADDRESSES or agent.network is None:
        return agent
    if level < feature_levels.ROUTES:
        return replace(agent, network=None)
    network = HostNetwork(**{name: getattr(agent.network, name) for name in _NETWORK_AT_LEVEL_14})
    return replace(agent, network=network)
