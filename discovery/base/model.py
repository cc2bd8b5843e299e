"""The registry's data model: services, instances, keys, leases, tokens and events. No I/O, clocks or randomness.

Records are ``msgspec.Struct(gc=False)`` and contain only tuples, so a full garbage collection never visits them. A
collection over 100,000 dict records pauses the process for 0.14 s; over these records it takes about 1 ms.

Names are RFC 1123 labels (section 2.1: letters, digits and hyphens, at most 63 octets, may start with a digit). From
feature level 9, those of namespaces, services, hosts and ports may also contain underscores (:func:`is_name`). Below
that level, port names are RFC 6335 section 5.1 service names.

The eviction *brake* delays expiry that would leave a service with less than ``min_healthy`` of its instances. *Log
time* is the timestamp that the leader puts on Raft entries; it never decreases.

A *feature level* numbers the formats and rules that all members support (:mod:`discovery.base.feature_levels`). Records
are encoded as arrays, so a new field goes at the end.
"""

import re
from collections.abc import Iterable
from typing import Final, Literal

import msgspec
from msgspec.structs import astuple

from discovery.base import limits

Protocol = Literal["tcp", "udp", "sctp"]
Status = Literal["ready", "not_ready", "draining", "maintenance"]
HoldKind = Literal["drain", "host_drain", "maintenance", "host_maintenance", "weight"]
Mark = Literal["host", "port"]
Doubt = Literal["port_unconfirmed", "probe", "queue"]
"""Evidence against a port that is weaker than a refusal."""
PortFinding = Literal["port", Doubt]
Suspicion = Literal["host", PortFinding]
"""Why an instance is suspect. :data:`discovery.base.traffic.marks.REASONS` explains each value."""
ServiceType = Literal["headless", "virtual", "external"]
CheckType = Literal["http", "tcp", "grpc", "https", "alias"]
OnFailure = Literal["not_ready", "deregister"]

CONTAINER_HOST: Final = "container.host"
"""The key of the metadata that names the host of a container's tracker."""
CONTAINER_NAME: Final = "container.name"
OWN_SERVICE: Final = ("system", "discovery")
"""Namespace and name of the service whose instances are the nodes themselves."""
DRILL_NAMESPACE: Final = "drill"
"""The namespace of the services that a drill registers and lets expire."""
DEFAULTS_SERVICE: Final = ("system", "defaults")
"""Namespace and name of the service whose brake settings are the default for all other services."""
REPLICATED: Final = "*"
"""The ``active_host`` of a service whose instances get calls on every host."""
STATUSES: Final[tuple[Status, ...]] = ("ready", "not_ready", "draining", "maintenance")
PROTOCOLS: Final[tuple[Protocol, ...]] = ("tcp", "udp", "sctp")
CHECK_TYPES: Final[tuple[CheckType, ...]] = ("http", "tcp", "grpc", "https", "alias")
ON_FAILURE: Final[tuple[OnFailure, ...]] = ("not_ready", "deregister")

LABEL: Final = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")
NAME: Final = re.compile(limits.NAME_PATTERN)
PORT_NAME: Final = re.compile(r"(?=[a-z0-9-]*[a-z])[a-z0-9](?:(?:-?[a-z0-9])*)?")
INSTANCE_ID: Final = re.compile(rf"[A-Za-z0-9._:-]{{1,{limits.INSTANCE_ID_CHARS_MAX}}}")


class Port(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A port of an instance or of a virtual service.

    ``name`` is its SRV label without the leading underscore, or ``None``. An unnamed port has an SRV record only at
    the name of the service, and only if no port beside it has a name.
    """

    name: str | None
    port: int
    protocol: Protocol = "tcp"


class Check(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An active health check that the nodes run against an instance (docs/guides/checks.md).

    The types ``https`` and ``alias``, and the fields from ``method`` on, need feature level 8.

    Args:
        place: index of the address to probe in the instance's addresses.
        port: port to probe. It need not be one of the instance's ports. 0 for an ``alias`` check.
        path: request path of an ``http`` or ``https`` check.
        service: service name of a ``grpc`` check; empty for the whole server.
        interval_ms, timeout_ms: time between probes, and the timeout of one probe.
        successes, failures: consecutive results needed to change the status.
        on_failure: whether a failing instance is marked not ready or deregistered.
        method, headers, body: the request of an ``http`` or ``https`` check. An empty method means GET.
        tls: whether a ``grpc`` check uses TLS.
        tls_server_name: the name to send and to verify; empty for the host that is probed.
        target: the IP address or host name to probe instead of the address at ``place``.
        alias: the namespace, service and instance ID whose health an ``alias`` check follows. An empty ID means
            the whole service.
        warning_statuses: the HTTP statuses that are a warning rather than a failure.
    """

    type: CheckType
    port: int
    place: int = 0
    path: str = ""
    service: str = ""
    interval_ms: int = limits.CHECK_INTERVAL_MS_DEFAULT
    timeout_ms: int = limits.CHECK_TIMEOUT_MS_DEFAULT
    successes: int = 1
    failures: int = limits.CHECK_FAILURES_DEFAULT
    on_failure: OnFailure = "not_ready"
    method: str = ""
    headers: tuple[tuple[str, str], ...] = ()
    body: str = ""
    tls: bool = False
    tls_server_name: str = ""
    tls_skip_verify: bool = False
    target: str = ""
    alias: tuple[str, str, str] | None = None
    warning_statuses: tuple[int, ...] = ()

    @property
    def is_extended(self) -> bool:
        """Whether the check has a type or field of feature level 8."""
        first = self.__struct_fields__.index("method")
        return self.type in ("https", "alias") or any(astuple(self)[first:])


class Checks(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The checks of an instance, and the agent that runs them.

    Args:
        node: the node or edge that accepted the registration. It runs the checks while it is alive.
        loopback: a client on that agent's host registered them, so they may probe its loopback addresses.
        local: a client on that host or in one of its containers registered them, so they may probe the agent's address.
    """

    node: str
    items: tuple[Check, ...]
    loopback: bool = False
    local: bool = False

    @property
    def is_extended(self) -> bool:
        """Whether the checks have a type or field of feature level 8."""
        return self.loopback or self.local or any(check.is_extended for check in self.items)


class MirroredCheck(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The last result of a check that runs in the source of a mirrored instance. ``of_node`` marks a node check."""

    id: str
    name: str
    status: Literal["passing", "warning", "critical"]
    of_node: bool = False


class Mirror(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The origin of an instance that a sync has copied. The Consul API shows the instance with these fields.

    Args:
        sync: the sync that owns the instance, as ``KIND/NAME``.
        node, node_address, node_meta: its Consul node in the source, if it has one.
        id, name: its Consul service ID, and the service name as spelled there. Empty if they are those of the instance.
        checks: empty if the source reports only a status.
    """

    sync: str
    node: str = ""
    node_address: str = ""
    node_meta: tuple[tuple[str, str], ...] = ()
    id: str = ""
    name: str = ""
    checks: tuple[MirroredCheck, ...] = ()


class Declared(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An instance's own status and weight, and the holds that override them (:mod:`discovery.base.traffic.holds`).

    Args:
        is_inactive: its service has another active host. Level 16. It is stored apart from the holds.
    """

    status: Status
    weight: int
    holds: tuple[HoldKind, ...]
    is_inactive: bool = False


class Instance(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The specification of one instance of a service, as registered, without lease and revisions.

    A host name as the address, and the fields from ``node`` on, need feature level 8. Those from ``host`` on need 10.
    ``mirror`` and a mirror namespace (:mod:`discovery.base.naming.sites`) need 11, and ``follows_host`` needs 13.

    Args:
        addresses: IPv4 and IPv6 literals in canonical form (:mod:`ipaddress`), in the client's order, or exactly one
            lower-case host name (see :func:`host_name`).
        hostname: the instance's DNS label, or ``None`` to derive one (see ``dns/protocol/name.py``).
        dns_ttl: seconds, or ``None`` for the service's or the zone's default.
        meta: sorted (key, value) pairs.
        networks: the network of each address, where ``None`` means all networks. Empty if no address has a network.
        checks: ``None`` if only the instance's own client reports its health.
        node: the Consul node that the instance is on. Empty for native instances and for the cluster's virtual node.
        inherits_address: the address is that of the Consul node, because the registration gave none.
        warning: a check warns. This does not make the instance unready.
        local: a client on the host of the agent ``node`` registered it, so it fails when that agent's lease expires.
        host: the name of the agent on the instance's host, if that is known and differs from ``node``.
        locality: ``REGION/ZONE``, ``REGION`` or empty.
        inherits_locality: the locality is that of its agent, because the registration gave none.
        inherits_host: the registration named no host, so ``host`` is that of its client, or empty.
        mirror: its origin, if a sync has copied it from another system.
        follows_host: the address of a native instance is that of the agent ``host``, because the registration gave
            none. Unlike ``inherits_address``, it does not hide the address from Consul clients.
        declared: set while it is held or inactive. ``status`` and ``weight`` are always the served ones. Level 14.
        status_is_reported: its client has set ``draining`` or ``maintenance`` after registering, so only that client
            can end it. Level 14. From level 16, that also goes for a ``not_ready`` from the client's own checks.
        marks: why it is suspect, in sorted order (:mod:`discovery.base.traffic.marks`). No client can set them. Level
            14.
        doubt: set if the mark ``port`` is not certain. Level 15.
    """

    namespace: str
    service: str
    id: str
    addresses: tuple[str, ...]
    ports: tuple[Port, ...] = ()
    hostname: str | None = None
    weight: int = 1
    priority: int = 0
    dns_ttl: int | None = None
    tags: tuple[str, ...] = ()
    meta: tuple[tuple[str, str], ...] = ()
    status: Status = "ready"
    networks: tuple[str | None, ...] = ()
    checks: Checks | None = None
    node: str = ""
    inherits_address: bool = False
    warning: bool = False
    local: bool = False
    host: str = ""
    locality: str = ""
    inherits_locality: bool = False
    inherits_host: bool = False
    mirror: Mirror | None = None
    follows_host: bool = False
    declared: Declared | None = None
    status_is_reported: bool = False
    marks: tuple[Mark, ...] = ()
    doubt: Doubt | None = None

    @property
    def suspect(self) -> Suspicion | Literal[""]:
        """Why it is suspect, or an empty string. A silent host cannot confirm what it has said about a port."""
        if not self.marks:
            return ""
        if "host" in self.marks:
            return "host"
        return self.doubt or "port"

    @property
    def is_suspect(self) -> bool:
        """Whether it gets no traffic while other instances can take it."""
        return bool(self.marks)

    @property
    def is_inactive(self) -> bool:
        """Whether its service has another active host, so that it must get no call."""
        return self.declared is not None and self.declared.is_inactive

    @property
    def agent(self) -> str:
        """The name of the agent on the instance's host, or an empty string."""
        return self.host or self.node

    @property
    def is_extended(self) -> bool:
        """Whether a field of feature level 8 is set. A host name does not count, because it needs no new field."""
        if self.node or self.inherits_address or self.warning or self.local:
            return True
        return self.checks is not None and self.checks.is_extended

    @property
    def has_position(self) -> bool:
        """Whether a field of feature level 10 is set."""
        return bool(self.host or self.locality or self.inherits_locality or self.inherits_host)

    @property
    def is_impaired(self) -> bool:
        """Whether it is not ready, has a warning or is suspect."""
        return self.status != "ready" or bool(self.warning or self.marks)

    @property
    def is_mirrored(self) -> bool:
        """Whether it is a copy of an instance in another system: it has ``mirror`` or is in a mirror namespace."""
        return self.mirror is not None or "@" in self.namespace  # see discovery.base.naming.sites


class Verdict(msgspec.Struct, frozen=True, array_like=True):
    """The combined result of an instance's health checks.

    Args:
        revision: the instance revision that was checked. The result is ignored for any other revision.
        to: the new status, or ``gone`` to deregister the instance. ``warning`` (feature level 8) is ``ready`` with
            :attr:`Instance.warning` set.
        detail: human-readable reason for a failure.
        overdue: the instance has been failing for the whole brake timeout of its service.
    """

    namespace: str
    service: str
    id: str
    revision: int
    to: Literal["ready", "not_ready", "gone", "warning"]
    detail: str = ""
    overdue: bool = False


class Registrant(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The process that holds an instance (:mod:`discovery.base.holders`).

    Args:
        source: where its registration came from, or empty if that is unknown.
        stamp: the timestamp of that registration, if its client sends one.
        has_rivals: other processes had claimed the ID. Edges have no more than this.
        doubt: the instance is from a backup. ``outdated`` means that its client had changed it since.
    """

    source: str
    stamp: int = 0
    has_rivals: bool = False
    doubt: Literal["", "restored", "outdated"] = ""

    @property
    def is_disputed(self) -> bool:
        """Whether it matters who sends a request for the instance."""
        return self.has_rivals or bool(self.doubt)


class Rival(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A process that has claimed an instance ID, and does not hold it.

    Args:
        source, addresses, ports, stamp, lease: those of its registration, as far as they are known.
        since_ms, heard_ms: when it lost the ID, and when it last claimed it, in Unix ms.
        has_left: it has deregistered.
        is_probed: checks decided its health, so it may be silent while it lives.
    """

    source: str
    addresses: tuple[str, ...]
    ports: tuple[Port, ...]
    stamp: int
    lease: int
    since_ms: int
    heard_ms: int
    has_left: bool = False
    is_probed: bool = False


class InstanceRecord(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A stored instance: its specification, lease ID (0 if permanent) and revisions.

    Args:
        marked_ms: since when it has been suspect without a break, in Unix ms of the leader's wall clock. It is 0
            without a mark, and for one from before feature level 15.
        registrant: ``None`` if no process is recorded, as before feature level 17.
    """

    spec: Instance
    lease: int
    create_revision: int
    mod_revision: int
    version: int
    marked_ms: int = 0
    registrant: Registrant | None = None


class Policy(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The rules that select among the ready instances of a service (:mod:`discovery.base.traffic.selection`).

    Args:
        prefer: some of ``host``, ``zone`` and ``region``, in that order.
        prefer_min: the number of ready instances that a preferred tier needs.
        use_priority: select only the instances with the lowest priority value.
        use_weight: the first record of an A or AAAA answer follows the weights.
        split: tags and their shares of the traffic, sorted by tag. The shares add up to ``limits.SPLIT_TOTAL``.
        failover: the sites to try, in order, if no local instance is ready. ``*`` is any other.
        max_addresses: the most records in an A or AAAA answer, or 0 for no limit of its own.
    """

    prefer: tuple[str, ...] = ()
    prefer_min: int = 1
    use_priority: bool = False
    use_weight: bool = False
    split: tuple[tuple[str, int], ...] = ()
    failover: tuple[str, ...] = ()
    max_addresses: int = 0


class Handover(msgspec.Struct, frozen=True):
    """A promotion between its two steps. It is stored as the ``active_host``, and :func:`in_force` has its effect.

    Its text is ``FORMER>SUCCESSOR``, followed by ``:HOST,HOST`` unless only the former host has to fence.

    Args:
        former: the ``active_host`` that comes back if the promotion is undone.
        fencing: the hosts that must report the first step as installed. There may be none.
    """

    former: str | None
    successor: str
    fencing: tuple[str, ...]

    @classmethod
    def of(cls, active_host: str | None) -> Handover | None:
        """Return the handover that an ``active_host`` stands for, if any."""
        former, separator, rest = (active_host or "").partition(">")
        if not separator:
            return None
        successor, has_list, fencing = rest.partition(":")
        hosts = fencing.split(",") if fencing else []
        return cls(former or None, successor, tuple(hosts) if has_list else (former,))

    def __str__(self) -> str:
        text = f"{self.former or ''}>{self.successor}"
        return text if self.fencing == (self.former,) else f"{text}:{','.join(self.fencing)}"


def in_force(active_host: str | None) -> str | None:
    """Return the value that decides which host gets calls. That of a handover names none, so every copy is inactive.

    Only the successor of replicas needs no pause, because it has had calls all along.
    """
    handover = Handover.of(active_host)
    return handover.successor if handover and handover.former in (None, REPLICATED) else active_host


def named_hosts(active_host: str | None) -> list[str]:
    """Return all hosts in an ``active_host``."""
    if handover := Handover.of(active_host):
        return sorted({*named_hosts(handover.former), handover.successor, *handover.fencing})
    return [] if active_host is None or active_host == REPLICATED else active_host.split("|")


def dispute(hosts: Iterable[str]) -> str:
    """Return the ``active_host`` of a service that several hosts have served. It names none, so no copy gets calls."""
    return "|".join(sorted(set(hosts)))


def contenders(active_host: str | None) -> list[str]:
    """Return the hosts of a :func:`dispute`, or none if an ``active_host`` is something else."""
    hosts = (active_host or "").split("|")
    return hosts if len(hosts) > 1 and not Handover.of(active_host) else []


class Service(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The settings of a service. They are optional: instances can register without them.

    :mod:`discovery.base.service_settings` has the name, range, help and feature level of each.

    Args:
        dns_ttl: seconds, or ``None``.
        default_ttl_ms: lease TTL for registrations that do not specify one, or ``None``.
        min_healthy_ppm: share of ready instances, in parts per million, that the brake protects from expiry; ``None``
            for the cluster default.
        brake_timeout_ms: how long the brake delays expiry; ``None`` for the default.
        policy: the selection policy, or ``None`` if no rule is set.
        aliases: further DNS names, in lower case and without the final dot.
        allow_from: who may call it in the mesh, as ``NAMESPACE/SERVICE`` or ``NAMESPACE/*``.
        service_address: whether it gets a service address; ``None`` for the cluster's setting.
        active_host: the only host whose instances get calls, :data:`REPLICATED`, or ``None`` if nobody has decided.
            It can also be the text of a :class:`Handover`, or a :func:`dispute`.
    """

    namespace: str
    name: str
    type: ServiceType = "headless"
    virtual_ips: tuple[str, ...] = ()
    ports: tuple[Port, ...] = ()
    external_name: str | None = None
    dns_ttl: int | None = None
    default_ttl_ms: int | None = None
    publish_not_ready: bool = False
    min_healthy_ppm: int | None = None
    brake_timeout_ms: int | None = None
    policy: Policy | None = None
    aliases: tuple[str, ...] = ()
    allow_from: tuple[str, ...] = ()
    service_address: bool | None = None
    active_host: str | None = None

    @property
    def has_routing(self) -> bool:
        """Whether a field of feature level 10 is set."""
        return self.policy is not None or bool(self.aliases)

    @property
    def sole_host(self) -> str:
        """The only host whose instances get calls, or an empty string if those of every host do."""
        return "" if self.active_host in (None, REPLICATED) else str(in_force(self.active_host))

    @property
    def failover(self) -> tuple[str, ...]:
        """The failover sites in its policy."""
        return () if self.policy is None else self.policy.failover


class ServiceRecord(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Service settings with their revisions."""

    spec: Service
    create_revision: int
    mod_revision: int
    version: int


class KeyRecord(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A public key-value pair (etcd's data model: create_revision, mod_revision, version, lease; lease 0 = none)."""

    value: bytes
    lease: int
    create_revision: int
    mod_revision: int
    version: int


class Lease(msgspec.Struct, gc=False, array_like=True):
    """The replicated part of a lease. Its deadline exists only in the leader's memory (``lease.lessor``).

    Args:
        id: random 63-bit number chosen by the proposer. The API shows it as 16 hex digits.
        ttl_ms: time to live.
        version: incremented by every registration, TTL change or ``ttl: null`` that affects the lease. An eviction
            names (ID, version) and is skipped if the version has changed.
        remaining_ms: last checkpoint of the remaining TTL (leases of 60 s or more), or ``None``.
        instances: attached instances as (namespace, service, ID).
        keys: attached keys.
    """

    id: int
    ttl_ms: int
    version: int = 1
    remaining_ms: int | None = None
    instances: tuple[tuple[str, str, str], ...] = ()
    keys: tuple[str, ...] = ()


class OldSecret(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A secret that a rotation has replaced. It works until ``expires_ms``, or as long as its token if that is 0."""

    serial: int
    digest: bytes
    expires_ms: int


class Token(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A bearer token, without its secret. The fields from ``creator`` on need feature level 12, and stay on the nodes.

    Args:
        name: a label. Clients send ``NAME.SECRET``, or ``NAME~SERIAL.SECRET`` after a rotation.
        digest: SHA-256 of the secret. The secret has 256 random bits, so a salt or a slow hash would add nothing.
        rules: its permissions, in the syntax of :func:`discovery.base.access.acl.parse_rule`.
        created_ms: Unix ms; 0 in the command that creates it.
        expires_ms: Unix ms, or 0 if it never expires.
        creator: the name of the token that created it, or else the client's address.
        serial: the number of its rotations (:mod:`discovery.base.access.token_lifecycle`).
        renewed_ms: when a rotation or an extension last set ``expires_ms``, or 0.
        voucher_key: signs the vouchers with which edges restore its clients' services; empty until one needs it.
    """

    name: str
    digest: bytes
    rules: tuple[str, ...]
    created_ms: int = 0
    expires_ms: int = 0
    creator: str = ""
    serial: int = 0
    renewed_ms: int = 0
    old_secrets: tuple[OldSecret, ...] = ()
    voucher_key: bytes = b""

    def basic(self) -> Token:
        """Return the token without the fields of feature level 12."""
        return Token(self.name, self.digest, self.rules, self.created_ms, self.expires_ms)


class Change(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A change to one instance, service or key. ``record`` is the new record, or ``None`` for a deletion.

    ``name`` is the instance ID or the key. It is empty for service settings.
    """

    kind: Literal["put", "delete"]
    resource: Literal["instance", "service", "key"]
    namespace: str
    service: str
    name: str
    record: InstanceRecord | ServiceRecord | KeyRecord | None
    reason: str = ""


class ChangeSet(msgspec.Struct, frozen=True, gc=False):
    """All changes of one revision, in order. Watchers, DNS workers and edges receive changes in these units.

    ``serial`` is the DNS zone's serial after the changes, and ``time_ms`` is their log time.
    """

    revision: int
    serial: int
    time_ms: int
    changes: tuple[Change, ...]


EventKind = Literal[
    "registered",
    "updated",
    "deregistered",
    "expired",
    "revoked",
    "container_died",
    "check_failed",
    "drained",
    "braked",
]
MarkEventKind = Literal["suspect", "cleared"]


class Event(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A lifecycle event of an instance, as listed by ``GET /api/v1/events``.

    Args:
        time_ms: log time in Unix ms.
        last_heartbeat_ms: Unix ms of the last heartbeat known to the leader, or ``None``.
        detail: free text. For a :data:`MarkEventKind`, the :data:`Suspicion` that starts or ends.
        planned: whether somebody asked for a removal; ``None`` for other events, and below feature level 14.
        is_new_process: the client registered without naming an earlier lease. Only a restored history records this,
            because there an agent may put back the drains of the process before.
        container: the name of a container and the address that its callers see, which outlast its record. Level 16.
    """

    kind: EventKind | MarkEventKind
    namespace: str
    service: str
    id: str
    revision: int
    time_ms: int
    actor: str
    last_heartbeat_ms: int | None = None
    detail: str = ""
    planned: bool | None = None
    is_new_process: bool = False
    container: tuple[str, str] | None = None

    def row(self) -> tuple[object, ...]:
        """Return the stored form. Without the last three fields it is that of feature level 13."""
        if self.container is not None:
            return astuple(self)
        fields = astuple(self)[:-1]
        if self.is_new_process or self.kind in ("suspect", "cleared"):  # level 15 stores all fields of a mark
            return fields
        return fields[:-2] if self.planned is None else fields[:-1]


def is_host_name(address: str) -> bool:
    """Return whether a valid address is a host name rather than an IP address."""
    return ":" not in address and not address.rpartition(".")[2].isdigit()


def host_name(spec: Instance) -> str | None:
    """Return the host name that is the instance's only address, or ``None`` if it has IP addresses."""
    addresses = spec.addresses
    return addresses[0] if len(addresses) == 1 and is_host_name(addresses[0]) else None


def lease_text(lease_id: int) -> str:
    """Format a lease ID as the API shows it: 16 hex digits."""
    return f"{lease_id:016x}"


def is_label(text: str) -> bool:
    """Return whether ``text`` is a lower-case RFC 1123 label."""
    return LABEL.fullmatch(text) is not None


def is_name(text: str) -> bool:
    """Return whether ``text`` can name a namespace, service or host: a label that may contain underscores.

    It cannot start with one, because that marks the labels of SRV and DNS-SD names (RFC 8552).
    """
    return NAME.fullmatch(text) is not None


def is_port_label(text: str) -> bool:
    """Return whether ``text`` can name a port: a name that leaves room for SRV's underscore and is not a number."""
    return len(text) <= limits.PORT_LABEL_CHARS_MAX and is_name(text) and not text.isdigit()


def is_port_name(text: str) -> bool:
    """Return whether ``text`` is a lower-case RFC 6335 service name (at most 15 characters, at least one letter)."""
    return len(text) <= limits.PORT_NAME_CHARS_MAX and PORT_NAME.fullmatch(text) is not None


def is_instance_id(text: str) -> bool:
    """Return whether ``text`` is a valid instance ID: ``[A-Za-z0-9._:-]{1,128}``."""
    return INSTANCE_ID.fullmatch(text) is not None
