"""Response body types. mypy checks the handlers against them, and ``/openapi.json`` is generated from them.

The class names are public OpenAPI schema names, and the docstrings are their descriptions.
"""

from collections.abc import Sequence
from typing import Any, Literal, NotRequired, TypedDict

from discovery.api.schema.views import EventView, InstanceView, KeyView, SettingsView
from discovery.base.conditions import Condition
from discovery.base.traffic.selection import RuleName


class Namespaces(TypedDict):
    """A page of namespaces. ``next`` is present only if there are more."""

    namespaces: list[str]
    next: NotRequired[str]


class ServiceCount(TypedDict):
    """A service in a list, with its instance counts. ``braked`` counts expired instances kept by ``min_healthy``."""

    name: str
    instances: int
    ready: int
    braked: int


class Services(TypedDict):
    """A page of services."""

    services: list[ServiceCount]
    revision: int
    next: NotRequired[str]


class Instances(TypedDict):
    """A page of instances. The list of one service has its ``settings`` if it has a selection policy."""

    settings: NotRequired[SettingsView]
    instances: list[InstanceView]
    revision: int
    next: NotRequired[str]


class PositionView(TypedDict):
    """The position of a client. An empty field matches no instance."""

    host: str
    locality: str


class SelectionGroup(TypedDict):
    """The instances that receive one share of the traffic.

    ``tag`` is null if no split applies, and ``tier`` if the group is not narrowed to a preferred tier. ``size`` counts
    all its instances. ``next`` is present if ``instances`` has only some of them.
    """

    tag: str | None
    percent: float
    tier: str | None
    size: int
    instances: list[InstanceView]
    next: NotRequired[str]


class SelectionStep(TypedDict):
    """The effect of one rule of a policy, as a sentence for an operator."""

    rule: RuleName
    detail: str


class SelectionOutcome(TypedDict):
    """The groups and the share of one candidate, or the ``rule`` that left it out and the reason as a phrase."""

    id: str
    tags: list[str]
    percent: float
    rule: RuleName | None
    detail: str


class Selection(TypedDict):
    """The result of a service's policy. There are no groups if no published instance passes the filters.

    ``site`` is the site that the instances are mirrored from, or null if they are local. ``stale`` is true while the
    sync cannot reach that site.
    """

    position: PositionView
    site: str | None
    stale: bool
    groups: list[SelectionGroup]
    steps: list[SelectionStep]
    outcomes: NotRequired[list[SelectionOutcome]]
    revision: int


class Heartbeat(TypedDict):
    """A renewed lease, in seconds. Both fields are null for an instance without a lease."""

    ttl: float | int | None
    remaining: float | int | None


class Heartbeats(TypedDict):
    """The result of a heartbeat batch.

    ``missing`` and ``conflict`` list [namespace, service, id] of instances that do not exist or have another lease.
    """

    renewed: int
    missing: Sequence[Sequence[str]]
    conflict: Sequence[Sequence[str]]


class Granted(TypedDict):
    """A new lease."""

    id: str
    ttl: float | int | None


class OldSecretView(TypedDict):
    """A secret that a rotation has replaced. ``last_used`` is known only for recent requests to this node."""

    expires: str | None
    last_used: str | None


class TokenView(TypedDict):
    """A token without its secret."""

    name: str
    allow: list[str]
    created: str | None
    creator: str | None
    expires: str | None
    state: Literal["valid", "expiring", "expired"]
    old_secrets: list[OldSecretView]


class RotatedToken(TokenView):
    """A token with its new secret. ``is_own`` is whether the request was made with this token."""

    token: str
    is_own: bool


class NewToken(TypedDict):
    """A new token, including its secret."""

    token: str
    name: str
    allow: list[str]
    expires: str | None


class RevokedToken(TypedDict):
    """The name of a revoked token. It is null in the response to a repeated request."""

    name: str | None


class Tokens(TypedDict):
    """A page of tokens."""

    tokens: list[TokenView]
    revision: int
    next: NotRequired[str]


class LeaseState(TypedDict):
    """A lease with its attached instances and keys."""

    id: str
    ttl: float | int | None
    remaining: float | int | None
    instances: Sequence[Sequence[str]]
    keys: Sequence[str]


class InstanceLease(TypedDict):
    """The lease of an instance, in seconds. The times are null if it has no lease or they are unknown."""

    service: str
    id: str
    ttl: float | int | None
    remaining: float | int | None


class Remaining(TypedDict):
    """The leases of the requested instances."""

    leases: list[InstanceLease]
    revision: int


class Revision(TypedDict):
    """The revision of a write."""

    revision: int


class Keys(TypedDict):
    """A page of keys with their values. ``folders`` is present with ``?folders=true``."""

    items: list[KeyView]
    folders: NotRequired[list[str]]
    revision: int
    next: NotRequired[str]


class Deleted(TypedDict):
    """The number of deleted keys. ``more`` is present if the request had a limit."""

    deleted: int
    revision: int
    more: NotRequired[bool]


class Transacted(TypedDict):
    """The result of a transaction. Each result is an object with the operation's name as its key."""

    succeeded: bool
    results: list[dict[str, Any]]
    revision: int


class Events(TypedDict):
    """Instance events, oldest first."""

    events: list[EventView]


Role = Literal["leader", "follower", "learner"]


class Process(TypedDict):
    """A process of the node. ``starts`` counts its starts, and ``held`` is the delay of its restart in seconds."""

    name: str
    starts: int
    held: float


class DnsWorker(TypedDict):
    """A DNS worker of the node. It serves ``revision``, and ``in_step`` is true if it has every DNS change."""

    worker: int
    revision: int | None
    in_step: bool


class Member(TypedDict):
    """A cluster member as the responding node sees it."""

    id: str
    raft: str
    raft_mismatch: str | None
    http: str
    external_url: str | None
    role: Role
    alive: bool
    empty: bool
    last_contact_ms: int | None
    applied: int | None
    problem: str | None
    level: int | None
    version: str


class SuspectInstance(TypedDict):
    """An instance whose ``host`` does not respond, or whose ``port`` has closed."""

    namespace: str
    service: str
    id: str
    suspect: str


class Suspects(TypedDict):
    """The number of suspect instances, and a few of those that the client may read."""

    count: int
    instances: list[SuspectInstance]


class Cluster(TypedDict):
    """The cluster as the responding node sees it.

    ``history`` identifies the sequence of revisions, ``level`` is the feature level, and ``braked`` counts the expired
    leases that ``min_healthy`` keeps. ``datacenter`` is the name by which other sites know this one.
    ``token`` is the name of the request's token, if it has one and it was checked. ``conditions`` says what does not
    work on the responding host, and ``systemd`` whether its daemon runs as ``discovery.service``.
    """

    node: str
    token: str | None
    datacenter: str
    leader: str | None
    term: int
    revision: int
    history: str
    level: int
    braked: int
    suspects: Suspects
    processes: list[Process]
    dns_workers: list[DnsWorker]
    members: list[Member]
    conditions: list[Condition]
    systemd: bool


class Quota(TypedDict):
    """Usage of one resource, in total and by the token that uses the most. Only operators see that token's name."""

    resource: str
    used: int
    limit: int
    token: str | None
    token_used: int
    token_limit: int


class Quotas(TypedDict):
    """Usage of every limited resource."""

    quotas: list[Quota]


class Restored(TypedDict):
    """The revision and history after a restore, the value of ``?undo=`` that reverses it, and the tokens it added."""

    revision: int
    history: str
    undo: str
    tokens_to_review: list[str]


class ResolvedSource(TypedDict):
    """The alias or static name that matches a DNS query. Only an alias has a namespace and a service."""

    kind: Literal["alias", "static"]
    name: str
    namespace: NotRequired[str]
    service: NotRequired[str]


class Resolved(TypedDict):
    """The result of a DNS lookup."""

    rcode: str
    answers: list[Any]
    stale: bool
    ttl_max: NotRequired[int]
    zone: NotRequired[str]
    source: NotRequired[ResolvedSource]
    only_passing: NotRequired[bool]


class Targets(TypedDict):
    """A Prometheus target group."""

    targets: list[str]
    labels: dict[str, str]


class Endpoints(TypedDict):
    """An Envoy DiscoveryResponse."""

    version_info: str
    type_url: str
    resources: list[dict[str, Any]]


class Health(TypedDict):
    """The result of a successful liveness or readiness check."""

    status: Literal["ok", "ready"]


class Fault(TypedDict):
    """An invalid field, the rule that it breaks, and its value."""

    field: str
    rule: str
    value: Any


class ProblemView(TypedDict):
    """An error (RFC 9457)."""

    type: str
    title: str
    status: int
    detail: str
    errors: NotRequired[list[Fault]]


class RegistrationResult(TypedDict):
    """The status that a single registration would have had, with its instance or its error."""

    status: int
    instance: NotRequired[InstanceView]
    problem: NotRequired[ProblemView]


class Registrations(TypedDict):
    """The results of a bulk registration, in the order of its items. ``failed`` counts those with a problem."""

    failed: int
    results: list[RegistrationResult]
