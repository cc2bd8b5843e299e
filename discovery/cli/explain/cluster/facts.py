"""The reports from which a cluster is diagnosed, and the findings. No I/O.

A node's ``history`` is the id of its sequence of revisions; it is empty until the cluster is bootstrapped.
"""

from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Final, Literal

import msgspec

from discovery.api.schema.responses.agents import AgentView
from discovery.api.schema.responses.cluster import Cluster, Member, Quota
from discovery.api.schema.responses.holds import Holds
from discovery.api.schema.responses.outages import Outages
from discovery.api.schema.responses.projects import ProjectList
from discovery.api.schema.responses.settings import SettingsView
from discovery.api.schema.responses.syncs import SyncView
from discovery.api.schema.responses.tokens import TokenView
from discovery.base.access import host_tokens, join_token
from discovery.base.conditions import Condition
from discovery.base.kubernetes import node_pods
from discovery.base.traffic.name_servers import NameServer
from discovery.client.instance import Instance
from discovery.client.protocol import Response
from discovery.cluster.registry import lost_data

EDGE_NO_CONTACT: Final = "no contact with a node"  # how an edge says why it is not ready

Samples = Mapping[str, Sequence[tuple[Mapping[str, str], float]]]


class NodeReport(msgspec.Struct, frozen=True):
    """A node's report on itself.

    Args:
        id: the node id.
        url: the URL that was queried; empty if unknown.
        error: why the node did not respond; empty if it did.
        readiness_failures: the name and description of each failed readiness check.
        cluster: what the node knows about the cluster (``/api/v1/cluster``); ``None`` if it did not say.
        metrics: samples with their labels, by metric name.
        error_status: the HTTP status if the request for ``cluster`` or ``metrics`` failed, otherwise 0.
        now: the local Unix time.
        quotas: usage of each resource (``/api/v1/quotas``).
        tokens: ``/api/v1/tokens``, if one needs attention and the client may list them.
        is_missed: a load balancer has passed all connections to other nodes, which says nothing about this one.
        response: the source of ``cluster``, which also has the fields that this version does not know.
    """

    id: str
    url: str = ""
    error: str = ""
    readiness_failures: tuple[tuple[str, str], ...] = ()
    cluster: Cluster | None = None
    metrics: Samples = {}
    error_status: int = 0
    now: float = 0.0
    quotas: Sequence[Quota] = ()
    tokens: Sequence[TokenView] = ()
    is_missed: bool = False
    response: Response | None = None

    def values(self, name: str) -> list[float]:
        """Return the values of a metric, or an empty list if the node does not export it."""
        return [value for _, value in self.metrics.get(f"discovery_{name}", ())]

    @property
    def conditions(self) -> list[Condition]:
        """What does not work on its host."""
        return self.cluster.conditions if self.cluster else []

    @property
    def revision(self) -> int:
        """Its revision, or 0 if it did not say."""
        return self.cluster.revision if self.cluster else 0

    @property
    def history(self) -> str:
        """Its history, or an empty string if it has none or did not say."""
        return self.cluster.history if self.cluster else ""

    @property
    def removed(self) -> bool:
        """Whether the node was removed from its cluster or fenced off by a recovery."""
        return any(name == "member" for name, _ in self.readiness_failures)

    @property
    def is_refusing_edge(self) -> bool:
        """Whether this is an edge that reports a refusal, or is cut off and so cannot verify the client's token."""
        if self.error_status:
            return dict(self.readiness_failures).get("leader", "").startswith(EDGE_NO_CONTACT)
        return any(each.name in lost_data.EDGE_REFUSALS for each in self.conditions)


class Finding(msgspec.Struct, frozen=True):
    """A diagnosed condition and its remedy.

    An empty ``node`` means the cluster. ``what`` completes a sentence whose subject is the node or the cluster, such as
    "has no leader". The field names appear in ``--json``.
    """

    kind: Literal["problem", "advice"]
    node: str
    what: str
    remedy: str

    @classmethod
    def of(cls, host: str, condition: Condition) -> Finding:
        """Return the finding for a condition of a host."""
        return cls("problem" if condition.kind == "problem" else "advice", host, condition.what, condition.remedy)


class ClusterFacts(msgspec.Struct, frozen=True):
    """The cluster status from one node, every node's report on itself, and the lists that the client may read.

    ``outages`` is the body of ``/api/v1/outages``, or ``None`` if that is not available. ``instances`` has ready
    instances, and only in a cluster with containers and several hosts.
    """

    cluster: Cluster
    nodes: Sequence[NodeReport]
    agents: Sequence[AgentView] = ()
    tokens: Sequence[TokenView] = ()
    syncs: Sequence[SyncView] = ()
    outages: Outages | None = None
    instances: Sequence[Instance] = ()
    holds: Holds | None = None
    projects: ProjectList | None = None
    dns_failures: Mapping[NameServer, str] = {}  # why each name server did not answer this host
    settings: SettingsView | None = None  # those of the cluster, if any host has private projects
    refusing_edge: NodeReport | None = None  # the client's edge, if it does not follow the node that gave these facts
    responses: Mapping[str, Response | None] = {}  # the sources of cluster, agents, outages and holds, for --json

    @property
    def failed_hosts(self) -> list[str]:
        """The names of the agents that have failed, apart from the edges that are ephemeral or in maintenance."""
        stopped = (agent for agent in self.agents if agent.status != "alive" and not agent.ephemeral)
        return [agent.name for agent in stopped if not (agent.in_maintenance and agent.role == "edge")]

    @property
    def members(self) -> Sequence[Member]:
        """The members listed in the cluster status."""
        return self.cluster.members

    @property
    def reachable(self) -> Sequence[NodeReport]:
        """The nodes that responded."""
        return [node for node in self.nodes if not node.error]

    @property
    def pod(self) -> node_pods.NodePod | None:
        """A pod in which to run commands, if the nodes are in Kubernetes. It is the one that has responded, if any."""
        responder = node_pods.first(member.raft for member in self.members if member.id == self.cluster.node)
        return responder or node_pods.first(member.raft for member in self.members)

    @property
    def unchecked_nodes(self) -> list[str]:
        """The nodes that have refused the client because it has the token of another node's data directory."""
        if self.cluster.token != host_tokens.local(self.cluster.node):
            return []
        refusing = (node.id for node in self.reachable if node.error_status == HTTPStatus.UNAUTHORIZED)
        return [id for id in refusing if id != self.cluster.node]

    @property
    def empty_members(self) -> list[Member]:
        """The members that run with an empty data directory, according to any node."""
        reports = (self.cluster, *(node.cluster for node in self.reachable if node.cluster))
        ids = {member.id for report in reports for member in report.members if member.empty}
        if self.cluster.history:  # then a member is alive only with its data, whoever else uses its id
            ids -= {member.id for member in self.members if member.alive}
        return [member for member in self.members if member.id in ids]

    @property
    def bootstrapped(self) -> bool:
        """Whether any node belongs to a cluster."""
        return any((node.cluster or self.cluster).history for node in self.reachable)

    @property
    def has_leader(self) -> bool:
        """Whether any node knows a leader."""
        return any((node.cluster or self.cluster).leader for node in self.reachable)

    @property
    def cut_off_edge(self) -> NodeReport | None:
        """The edge that gave these facts, if it has no contact with the cluster. It cannot know the cluster's health.

        A lagging edge also counts if no node reports a leader, because its backlog may be blocking their responses.
        """
        members = {member.id for member in self.members}
        for node in self.reachable:
            failures = dict(node.readiness_failures)
            is_blocked = "lag" in failures and node.id not in members and not self.has_leader
            is_cut_off = is_blocked or failures.get("leader", "").startswith(EDGE_NO_CONTACT)
            if is_cut_off and node.id == self.cluster.node:
                return node
        return None

    @property
    def leaderless_members(self) -> list[str]:
        """The members that respond and have data, if no node knows a leader."""
        if self.has_leader:
            return []
        members = {member.id for member in self.members}
        current = (node for node in self.reachable if node.id in members and not node.removed)
        return [node.id for node in current if node.history]

    @property
    def half_reachable(self) -> bool:
        """Whether at least half of the nodes responded, so that the others cannot form a quorum."""
        return len(self.reachable) * 2 >= len(self.nodes)


def is_pod(member: Member) -> bool:
    """Return whether a member runs in Kubernetes."""
    return join_token.is_pod_address(member.raft)
