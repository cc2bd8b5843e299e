"""The bodies of answers as types: mypy holds the handlers to them, and ``/openapi.json`` is made of them. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, NotRequired, TypedDict

from discovery.api.schema.views import EventView, InstanceView, KeyView


class Namespaces(TypedDict):
    """A page of namespaces; ``next`` only while there is more."""

    namespaces: list[str]
    next: NotRequired[str]


class ServiceCount(TypedDict):
    """A service in a list."""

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
    """A page of instances."""

    instances: list[InstanceView]
    revision: int
    next: NotRequired[str]


class Heartbeat(TypedDict):
    """A renewed lease, seconds; nulls for a permanent instance."""

    ttl: float | int | None
    remaining: float | int | None


class Heartbeats(TypedDict):
    """What became of a batch: (namespace, service, id) of those that are gone, or held by another."""

    renewed: int
    missing: Sequence[Sequence[str]]
    conflict: Sequence[Sequence[str]]


class Granted(TypedDict):
    """A new lease."""

    id: str
    ttl: float | int | None


class TokenView(TypedDict):
    """A token without its secret."""

    name: str
    allow: list[str]
    created: str | None
    expires: str | None


class NewToken(TypedDict):
    """A token as it is shown once."""

    token: str
    name: str
    allow: list[str]
    expires: str | None


class Tokens(TypedDict):
    """A page of tokens."""

    tokens: list[TokenView]
    revision: int
    next: NotRequired[str]


class LeaseState(TypedDict):
    """A lease with what hangs on it."""

    id: str
    ttl: float | int | None
    remaining: float | int | None
    instances: Sequence[Sequence[str]]
    keys: Sequence[str]


class InstanceLease(TypedDict):
    """What remains of the lease of an instance, seconds; nulls for a permanent one, or when unknown."""

    service: str
    id: str
    ttl: float | int | None
    remaining: float | int | None


class Remaining(TypedDict):
    """The leases of some instances of a namespace."""

    leases: list[InstanceLease]
    revision: int


class Revision(TypedDict):
    """The revision of a write."""

    revision: int


class Keys(TypedDict):
    """A page of keys with their values."""

    items: list[KeyView]
    revision: int
    next: NotRequired[str]


class Deleted(TypedDict):
    """How many keys went; ``more`` with a limit."""

    deleted: int
    revision: int
    more: NotRequired[bool]


class Transacted(TypedDict):
    """What a transaction did, an object for each operation under its name."""

    succeeded: bool
    results: list[dict[str, Any]]
    revision: int


class Events(TypedDict):
    """What happened, oldest first."""

    events: list[EventView]


Role = Literal["leader", "follower", "learner"]


class Process(TypedDict):
    """A process of the node, and how often it was started."""

    name: str
    starts: int
    held: float


class DnsWorker(TypedDict):
    """A DNS worker of the node: the revision that it serves, and whether no change of a name is missing there."""

    worker: int
    revision: int | None
    in_step: bool


class Member(TypedDict):
    """A member of the cluster as the node sees it."""

    id: str
    raft: str
    raft_mismatch: str | None
    http: str
    role: Role
    alive: bool
    last_contact_ms: int | None
    applied: int | None
    problem: str | None
    level: int | None
    version: str


class Cluster(TypedDict):
    """The cluster as the node sees it."""

    node: str
    leader: str | None
    term: int
    revision: int
    history: str
    level: int
    braked: int
    processes: list[Process]
    dns_workers: list[DnsWorker]
    members: list[Member]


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
    """What a backup became."""

    revision: int
    history: str


class Resolved(TypedDict):
    """What DNS answers."""

    rcode: str
    answers: list[Any]
    stale: bool


class Targets(TypedDict):
    """A group of targets with their labels."""

    targets: list[str]
    labels: dict[str, str]


class Endpoints(TypedDict):
    """A DiscoveryResponse of Envoy."""

    version_info: str
    type_url: str
    resources: list[dict[str, Any]]


class Health(TypedDict):
    """The process lives, or is ready."""

    status: Literal["ok", "ready"]


class Fault(TypedDict):
    """A field at fault."""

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
