"""The response types for the cluster's status, quotas and health."""

from typing import Annotated, Literal, get_args

import msgspec

from discovery.api.schema.responses.enums import known
from discovery.base.conditions import Condition

Role = Literal["leader", "follower", "learner"]


class Process(msgspec.Struct, gc=False):
    """A process of the node. ``starts`` counts its starts, and ``held`` is the delay of its restart in seconds."""

    name: str
    starts: int
    held: float


class DnsWorker(msgspec.Struct, gc=False):
    """A DNS worker of the node. It serves ``revision``, and ``in_step`` is true if it has every DNS change."""

    worker: int
    revision: int | None
    in_step: bool


class Member(msgspec.Struct, gc=False):
    """A cluster member as the responding node sees it."""

    id: str
    raft: str
    raft_mismatch: str | None
    http: str
    external_url: str | None
    role: Annotated[str, known(*get_args(Role))]
    alive: bool
    empty: bool
    last_contact_ms: int | None
    applied: int | None
    problem: str | None
    level: int | None
    version: str


class SuspectInstance(msgspec.Struct, gc=False):
    """An instance whose ``host`` does not respond, or whose ``port`` has closed."""

    namespace: str
    service: str
    id: str
    suspect: str


class Suspects(msgspec.Struct, gc=False):
    """The number of suspect instances, and a few of those that the client may read."""

    count: int
    instances: list[SuspectInstance]


class Cluster(msgspec.Struct, gc=False):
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


class Quota(msgspec.Struct, gc=False):
    """Usage of one resource, in total and by the token that uses the most. Only operators see that token's name."""

    resource: str
    used: int
    limit: int
    token: str | None
    token_used: int
    token_limit: int


class Quotas(msgspec.Struct, gc=False):
    """Usage of every limited resource."""

    quotas: list[Quota]


class Health(msgspec.Struct, gc=False):
    """The result of a successful liveness or readiness check."""

    status: Literal["ok", "ready"]
