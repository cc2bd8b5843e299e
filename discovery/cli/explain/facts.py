"""The facts that a diagnosis is based on, and the findings that it yields. No I/O."""

from dataclasses import dataclass, field
from typing import Literal

import msgspec

from discovery.api.schema.responses.agents import AgentView
from discovery.api.schema.responses.check_results import InstanceResults
from discovery.api.schema.responses.cluster import Cluster
from discovery.api.schema.responses.events import EventView
from discovery.api.schema.responses.holds import InstanceHolds
from discovery.api.schema.responses.instances import InstanceView
from discovery.api.schema.responses.refusals import RefusalView
from discovery.api.schema.responses.resolve import Resolved, ResolvedRecord, ResolvedSource
from discovery.api.schema.responses.rivals import RivalView
from discovery.api.schema.responses.selection import Selection, SelectionOutcome
from discovery.api.schema.responses.services import ServiceView, SiteCount
from discovery.base.conditions import Condition
from discovery.base.kubernetes import node_pods
from discovery.base.model import in_force
from discovery.base.reserved_keys.overlay_blocks import OverlayHosts
from discovery.base.service_settings import RULES
from discovery.base.traffic.name_servers import NameServer
from discovery.base.traffic.reach import Viewpoint
from discovery.base.traffic.selection import Position
from discovery.cli.explain.obstacles import Fleet
from discovery.cli.explain.target import Target


class QuerySelector(msgspec.Struct, rename="pascal"):
    """What a prepared query of the Consul API selects."""

    service: str
    only_passing: bool = False
    tags: tuple[str, ...] | None = None
    node_meta: dict[str, str] | None = None
    service_meta: dict[str, str] | None = None


@dataclass(frozen=True)
class Finding:
    """One result of the diagnosis.

    Args:
        severity: an ``error`` explains why the name does not resolve, or why a call in the mesh fails. A ``warning``
            can affect some clients.
        code: a stable name for programs.
    """

    severity: Literal["error", "warning", "note"]
    code: str
    message: str
    remedy: str = ""


@dataclass(frozen=True)
class Gap:
    """A request that failed, so that ``what`` is unknown."""

    what: str
    status: int
    detail: str


@dataclass(frozen=True)
class Lookup:
    """The result of the system resolver for one name. ``error`` is set if there are no addresses."""

    name: str
    addresses: tuple[str, ...] = ()
    error: str = ""
    timed_out: bool = False


@dataclass(frozen=True)
class HostResolver:
    """The resolver of this host: its ``resolv.conf`` and its answers.

    Args:
        name, short: the lookups of the full name, and of the name as typed if that is shorter.
        control: the lookup of a name in the same zone that always resolves, that of the cluster's nodes.
        dns_failures: the cluster's name servers that it may use and that do not answer, each with the reason.
        own_edge: the name servers of this host's edge, if it should use those because it may not reach the nodes.
        is_in_pod: this is a pod that uses the DNS of its Kubernetes cluster.
        dns_service: in such a pod, the lookup of the Service for DNS, if the nodes are pods too.
    """

    nameservers: tuple[str, ...] = ()
    search: tuple[str, ...] = ()
    ndots: int = 1
    name: Lookup | None = None
    short: Lookup | None = None
    control: Lookup | None = None
    dns_failures: tuple[tuple[NameServer, str], ...] = ()
    own_edge: tuple[NameServer, ...] = ()
    is_in_pod: bool = False
    dns_service: Lookup | None = None


@dataclass
class Facts:
    """Everything that is known about a name. A field keeps its default if it is irrelevant or could not be read.

    Args:
        responses: the DNS response for each record type.
        nodes: the instances of ``system/discovery``, which have the nodes' DNS addresses.
        consul_zone_served: whether the server answers for the zone of a Consul name.
        service_missing: the server confirmed that the service has neither settings nor instances.
        instances: those of the service; only a sample if ``instances_complete`` is false.
        results: the check results by instance ID.
        refusals: the recent registrations of the service that were refused, newest first.
        rivals: the live processes that claim the ID of one of its instances.
        crashes: the crashes in a row, if the service is in a crash loop.
        maintenance_hosts: the hosts in maintenance that have, or had, instances of the service.
        is_away: those hosts are the only reason why it has no instances.
        query: what the prepared query selects.
        subject_missing: the server confirmed that the Consul node or the prepared query does not exist.
        known_names: the services (``NAMESPACE/SERVICE``), nodes or queries among which to look for similar names.
        source: the alias or static record that answers for the name.
        position: the position that the user gave. ``unknown_host`` is its host if no such agent exists.
        selection: the result of the service's policy. ``outcomes`` has its effect on the listed instances, by ID.
        sites: the instance counts and the stale mark of each other site that has instances of the service.
        stale_syncs: the syncs that cannot reach their source, with the reason.
        caller: the service (``NAMESPACE/SERVICE``) whose call in the mesh the user asked about.
        absent_callers: it and the entries of ``allow_from`` that match no service, each with similar names.
        identity_refusal: the server's reason why the cluster issues no identities.
        conditions: the conditions of the hosts that have any, by host.
        refusal_note: what is known about the client's token, in case the server refuses it.
        viewpoint: that of the caller's host; ``None`` if the caller gets the registered addresses.
        is_answer_for_position: the DNS answer is for the host of ``position``, and not for this one.
        cluster_address: what the user typed, if ``target`` is the container that has this address in the overlay.
        typed_service_address: what the user typed, if ``target`` is the service that has this service address.
        has_service_addresses: the cluster setting ``service_addresses``.
        overlay: the overlay's range, hosts and openings.
        caller_instances: those of ``caller``, if any host has private projects or the hosts are unknown.
        calling_host: the host that the user has named in place of ``caller``.
        typed_name: the name as the user typed it, without the port.
        typed_port: the port after the name, or 0.
        typed_alias: what the user typed, if ``target`` is the project's service that has this alias.
        named_containers: those that have ``typed_alias``, unless it means exactly one service.
        projects_with_name: those whose containers have a bare name that is no service.
        is_bare_in_project: whether the name lacks a project, and so means that of the caller.
        environment: that of the caller, if it has changed the namespace of ``target``.
    """

    target: Target
    zone: str
    server: str = ""
    cluster: Cluster | None = None
    staleness_ms: int = 0
    responses: dict[str, Resolved] = field(default_factory=dict)
    nodes: list[InstanceView] = field(default_factory=list)
    consul_zone_served: bool | None = None
    datacenter: str = ""
    service: ServiceView | None = None
    service_missing: bool = False
    instances: list[InstanceView] = field(default_factory=list)
    instances_complete: bool = True
    results: dict[str, InstanceResults] = field(default_factory=dict)
    events: list[EventView] = field(default_factory=list)
    refusals: list[RefusalView] = field(default_factory=list)
    rivals: list[RivalView] = field(default_factory=list)
    crashes: int = 0
    maintenance_hosts: list[str] = field(default_factory=list)
    is_away: bool = False
    holds: list[InstanceHolds] = field(default_factory=list)  # those of the service, also without an instance
    query: QuerySelector | None = None
    subject_missing: bool = False
    known_names: list[str] = field(default_factory=list)
    gaps: list[Gap] = field(default_factory=list)
    host: HostResolver | None = None
    source: ResolvedSource | None = None
    position: Position | None = None
    unknown_host: str = ""
    selection: Selection | None = None
    outcomes: dict[str, SelectionOutcome] = field(default_factory=dict)
    sites: dict[str, SiteCount] = field(default_factory=dict)
    stale_syncs: dict[str, str] = field(default_factory=dict)
    caller: str = ""
    absent_callers: dict[str, list[str]] = field(default_factory=dict)
    identity_refusal: str = ""
    conditions: dict[str, list[Condition]] = field(default_factory=dict)
    refusal_note: str = ""
    agents: list[AgentView] = field(default_factory=list)
    fleet: Fleet = field(default_factory=Fleet)
    viewpoint: Viewpoint | None = None
    is_answer_for_position: bool = False
    cluster_address: str = ""
    typed_service_address: str = ""
    has_service_addresses: bool = False
    overlay: OverlayHosts | None = None
    caller_instances: list[InstanceView] = field(default_factory=list)
    calling_host: str = ""
    typed_name: str = ""
    typed_port: int = 0
    typed_alias: str = ""
    named_containers: list[InstanceView] | None = None
    projects_with_name: list[str] = field(default_factory=list)
    is_bare_in_project: bool = False
    environment: str = ""

    @property
    def may_get_service_address(self) -> bool:
        """Whether the name is of the kind that gets a service address, and the service or the cluster asks for one."""
        target, service = self.target, self.service
        selects_instances = target.host or target.instance or target.tags or target.port or self.named_containers
        is_elsewhere = target.consul_zone or target.in_clusterset or self.other_site
        if target.kind != "service" or selects_instances or is_elsewhere or service is None:
            return False
        return bool(self.has_service_addresses or service.service_address or self.service_address)

    @property
    def service_address(self) -> str:
        """The service address with which DNS answers some callers, or an empty string."""
        if self.service is None or self.service.address_obstacle:
            return ""
        return self.service.address or ""

    @property
    def service_type(self) -> str:
        """The type of the service, or an empty string if it is unknown."""
        return self.service.type if self.service else ""

    @property
    def active_host(self) -> str | None:
        """That setting of the service."""
        return in_force(self.service.active_host) if self.service else None

    @property
    def pod(self) -> node_pods.NodePod | None:
        """The first node's pod, if the nodes run in Kubernetes."""
        members = self.cluster.members if self.cluster else []
        return node_pods.first(member.raft for member in members)

    @property
    def has_leader(self) -> bool:
        """Whether the server is known to have contact with a leader."""
        return bool(self.cluster and self.cluster.leader)

    @property
    def is_answered_with_service_address(self) -> bool:
        """Whether this caller gets the service address."""
        return any(record.data == self.service_address for record in self.answers if record.type == "A")

    @property
    def caller_host(self) -> str:
        """The name of the host that has the viewpoint, or an empty string."""
        return "" if self.viewpoint is None else self.viewpoint.agents[0]

    @property
    def other_site(self) -> str:
        """The site that the name of a service or instance selects, unless it is the server's own."""
        own = self.cluster.datacenter if self.cluster else ""
        site = self.target.site or self.target.datacenter
        return site if own and self.target.kind == "service" and site != own.lower() else ""

    @property
    def named_sites(self) -> list[str]:
        """The sites whose instances the name covers without a failover. The local one is an empty string."""
        return ["", *self.sites] if self.target.in_clusterset and not self.target.site else [self.other_site]

    @property
    def may_fail_over(self) -> bool:
        """Whether a failover list applies to the name, or would if the service had one."""
        return self._is_selected and not self.other_site and self.service_type != "external"

    @property
    def failover_site(self) -> str:
        """The site that the name has failed over to, or an empty string."""
        if self.other_site or self.selection is None:
            return ""
        return self.selection.site or ""

    @property
    def policy(self) -> dict[str, object]:
        """The policy settings of the service, to print them. They are empty if it has no rule."""
        if self.service is None:
            return {}
        settings = msgspec.structs.asdict(self.service)
        if all(rule.is_default(settings[rule.name]) for rule in RULES):
            return {}
        return {rule.name: settings[rule.name] for rule in RULES}

    @property
    def prefer(self) -> tuple[str, ...]:
        """The tiers that the service prefers."""
        return self.service.prefer if self.service else ()

    @property
    def failover(self) -> tuple[str, ...]:
        """The failover list of the service."""
        return self.service.failover if self.service else ()

    @property
    def policy_applies(self) -> bool:
        """Whether a policy chooses the answer."""
        return bool(self.policy) and self._is_selected

    @property
    def has_suspects(self) -> bool:
        """Whether any of the known instances is suspect."""
        return any(instance.suspect for instance in self.instances)

    @property
    def may_leave_out(self) -> bool:
        """Whether a policy, a mark or a weight of 0 may keep a ready instance out of an answer."""
        return bool(self.policy) or self.has_suspects or any(not instance.weight for instance in self.instances)

    @property
    def needs_selection(self) -> bool:
        """Whether the server's selection explains the answer."""
        return self._is_selected and self.may_leave_out

    @property
    def is_flat_list(self) -> bool:
        """Whether the name lists the instances that get traffic, regardless of shares above 0 and of locality."""
        target = self.target
        has_site = target.in_clusterset or bool(target.consul_zone and self.other_site)
        return target.kind == "query" or (has_site and not (target.host or target.instance))

    @property
    def _is_selected(self) -> bool:
        """False for one instance, a prepared query, virtual IPs, the cluster set and another Consul datacenter."""
        target = self.target
        if target.in_clusterset or (target.consul_zone and self.other_site):
            return False
        lists_instances = target.tags or (target.consul_zone and target.types == ("SRV",))
        is_virtual = self.service_type == "virtual" and not lists_instances
        return target.kind == "service" and not (target.host or target.instance or is_virtual)

    @property
    def selected(self) -> list[InstanceView]:
        """The instances of all groups of the selection; only the first ones of a huge group."""
        groups = self.selection.groups if self.selection else []
        return [instance for group in groups for instance in group.instances]

    @property
    def answers(self) -> list[ResolvedRecord]:
        """The records of all responses. A CNAME is listed once."""
        records = (record for response in self.responses.values() for record in response.answers)
        return list({(record.name, record.type, record.data): record for record in records}.values())

    @property
    def rcode(self) -> str | None:
        """The response code of the first query."""
        return next((response.rcode for response in self.responses.values()), None)
