"""The list of agents."""

from typing import Annotated

import msgspec

from discovery.api.schema.responses.enums import known
from discovery.base.conditions import Condition
from discovery.base.traffic.hosts import HostNetwork


class AgentView(msgspec.Struct):
    """An agent.

    Args:
        locality: ``REGION/ZONE``, ``REGION`` or empty.
        lag_revisions: how many revisions it was behind at its last contact; null if unknown.
        last_contact_ms: the time since that contact; null if unknown.
        contacted_nodes: the members that have received a heartbeat of this edge since they started.
        earlier_nodes: the members that had joined when this edge last learned the members.
        ca: a digest of the CAs in its host's CA file, ``unwritable``, or empty if it does not update that file.
        conditions: what does not work on its host. The list is empty for an agent that has failed.
        in_maintenance: an operator has put its host into maintenance.
        suspect: its host does not respond, so its instances get no traffic while others can take it.
        awaited: it is an edge that counts as alive only because of a backup, and no running node has heard from it.
        ephemeral: it is an edge that leaves when it stops, and is removed soon after it has failed.
        installed_revision: its kernel has the active hosts, projects and openings up to this revision; null if unknown,
            as without the container network.
        network: that of its host; null if it reports none. Fields that are empty or false are omitted.
    """

    name: str
    role: str
    id: str
    address: str
    locality: str
    meta: dict[str, str]
    version: str
    url: str
    status: Annotated[str, known("alive", "failed")]
    lag_revisions: int | None
    last_contact_ms: int | None
    contacted_nodes: list[str]
    earlier_nodes: list[str]
    ca: str
    conditions: list[Condition]
    network: HostNetwork | None
    in_maintenance: bool
    suspect: bool
    awaited: bool
    ephemeral: bool = False
    installed_revision: int | None = None


class Agents(msgspec.Struct):
    """All agents, in name order.

    Args:
        unregistered_edges: always empty.
        node: the name of the agent that has responded.
        seen_from: the address from which it has got the request; empty if a load balancer may have replaced it.
    """

    agents: list[AgentView]
    unregistered_edges: list[str]
    node: str
    seen_from: str
