"""Records that the catalog stores in keys under ``consul/``, for data that the registry has no field for. No I/O.

All records are JSON, so ``discovery kv get consul/…`` can print them. Their field names are a stored format.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Any, Final, Literal
from uuid import UUID

import msgspec

from discovery.base import limits
from discovery.base.model import KeyRecord
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.base.reserved_keys.agents import LIVENESS_CHECK, ClientPlace
from discovery.base.reserved_keys.core_keys import decode
from discovery.base.traffic import health
from discovery.base.traffic.hosts import HostNetwork

Status = health.CheckStatus
STATUSES: Final = health.CHECK_STATUSES
MAINTENANCE: Final = "maintenance"
_OPERATOR: Final = "_operator:"
LIVENESS: Final = "serf"
"""The kind of an agent's ``serfHealth`` check. Like a TTL check it has a lease, but only its agent renews it."""
LIVENESS_OUTPUT: Final = {"passing": "Agent alive and reachable", "critical": "Agent not live or unreachable"}
EXPIRED: Final = "TTL expired"
UNPROVEN: Final = "Waiting for a new result after the failure of the agent"
ACTIVE_KINDS: Final = frozenset({"http", "tcp", "grpc", "alias"})
LOCK_DELAY_MS_MAX: Final = 60_000
"""The same limit as in Consul."""


class NodeRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """An agent, or a node registered through ``catalog/register`` (key ``consul/node/NODE``).

    Args:
        role: ``node`` or ``edge`` for an agent, otherwise empty. ``mirror``, which is never stored, is an agent of
            another system.
        url, version: the API URL and the release of an agent.
        left: the agent was removed. Its node lasts as long as it has services of remote clients.
        external: ``catalog/register`` created it at feature level 8.
        locality: in Consul's JSON form.
        record, boot, ca, lock, network, ephemeral, renewal: as in
            :class:`discovery.base.reserved_keys.agents.AgentInfo`.
        create, modify: the revisions of the key, filled in by :func:`read`.
    """

    name: str
    address: str
    id: str = ""
    tagged_addresses: dict[str, str] = {}
    meta: dict[str, str] = {}
    role: str = ""
    url: str = ""
    version: str = ""
    left: bool = False
    external: bool = False
    locality: dict[str, str] = {}
    record: str = ""
    boot: str = ""
    ca: str = ""
    lock: str = ""
    network: HostNetwork | None = None
    ephemeral: bool = False
    renewal: str = ""
    create: int = 1
    modify: int = 1


class ServiceRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The Consul-specific fields of an instance (key ``consul/service/LABEL/INSTANCE``).

    Args:
        label: the service name in the registry.
        name: the service name as the client spelled it.
        passing, warning: the DNS weights for these statuses.
        tagged_addresses: in Consul's JSON form.
        inherits_address: the registration had no address, so the instance follows that of its node.
        local: a local client of the agent registered it, so it fails with the agent's liveness check.
        origin: the host of the client that registered it (:attr:`discovery.base.reserved_keys.agents.Caller.origin`).
        instance: the instance ID, if it differs from the one that follows from the node and the ID.
        file_agent: the agent whose files define the service; empty if a client registered it.
        extra: ``Ports``, ``SocketPath`` and ``Locality``, in Consul's JSON form.
        agent_tags: the tags of the last agent registration, if a catalog write has overridden them.
    """

    node: str
    id: str
    label: str
    name: str
    meta: dict[str, str] = {}
    tags: tuple[str, ...] = ()
    passing: int = 1
    warning: int = 1
    enable_tag_override: bool = False
    tagged_addresses: dict[str, Any] = {}
    inherits_address: bool = False
    local: bool = False
    origin: str = ""
    instance: str = ""
    extra: dict[str, Any] = {}
    file_agent: str = ""
    agent_tags: tuple[str, ...] | None = None


class CheckRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A check (key ``consul/check/LABEL/INSTANCE/CHECK``, or ``consul/check//NODE/CHECK`` for a node check).

    Args:
        instance: the instance ID, or the node name if ``label`` is empty.
        kind: ``ttl``, one of :data:`ACTIVE_KINDS`, ``script``, ``maintenance``, :data:`LIVENESS`, or empty if an
            external monitor reports the status.
        ttl_ms: the TTL of a TTL check.
        output: the output at the last status change. Later outputs have their own key (``consul/says/…``), so that they
            do not wake blocking queries on the service.
        lease: the lease that times a TTL check; 0 while the check is critical.
        deregister_after_ms: how long the check may be critical before its service is removed; 0 means no limit.
        definition: fields of the client's definition, with lower-case names and times as Go durations.
        agent: the agent that runs an active check; empty if no agent does.
        locality: where the client that registered the check runs, relative to the agent that it called.
        origin: the host of that client; empty if the check does not belong to an agent.
        file_agent: the agent whose files define the check; empty if a client registered it.
        restarts: how often a registration has restarted ``deregister_after_ms``. The reaper watches it for changes.
    """

    node: str
    id: str
    label: str
    instance: str
    name: str
    status: Status = "critical"
    notes: str = ""
    output: str = ""
    service_id: str = ""
    service_name: str = ""
    kind: str = ""
    ttl_ms: Annotated[int, msgspec.Meta(ge=0, le=limits.CONSUL_CHECK_TTL_MS_MAX)] = 0
    lease: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0
    deregister_after_ms: Annotated[int, msgspec.Meta(ge=0, le=2**53)] = 0
    definition: dict[str, Any] = {}
    agent: str = ""
    locality: ClientPlace = "remote"
    origin: str = ""
    file_agent: str = ""
    restarts: int = 0
    create: int = 1
    modify: int = 1


class Owner(msgspec.Struct, frozen=True, omit_defaults=True):
    """The holder of an ID on one node. Its key is ``consul/owner/KIND/ID/ORIGIN/NODE``.

    Args:
        origin: the origin of the client that registered the entry; empty if it is unknown.
        local: that client was local.
        shared: the ID has had several owners at once, and has had an owner ever since.
        private: other origins must not use the entry. It is a node check, or its service has a default ID.
        endpoint: the address and port of a service.
    """

    node: str
    origin: str = ""
    local: bool = False
    shared: bool = False
    private: bool = False
    endpoint: str = ""


class SessionRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A session (key ``consul/session/ID``, attached to a lease if it has a TTL).

    Args:
        lock_delay_ms: how long its keys cannot be locked after it ends.
        behavior: what happens to its locked keys when it ends.
        ttl: as the client sent it; empty if the session does not expire.
        watched: the keys of its node and checks. The session ends if one is removed or becomes critical.
    """

    id: str
    node: str
    name: str = ""
    lock_delay_ms: Annotated[int, msgspec.Meta(ge=0, le=LOCK_DELAY_MS_MAX)] = 0
    behavior: Literal["release", "delete"] = "release"
    ttl: str = ""
    node_checks: tuple[str, ...] = ()
    service_checks: tuple[str, ...] = ()
    watched: tuple[str, ...] = ()
    create: int = 1
    modify: int = 1


class LockRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A lock marker (key ``consul/lock/SESSION/…``): a key to release when the session ends. It may be stale."""

    key: str
    session: str
    behavior: Literal["release", "delete"] = "release"
    delay_ms: Annotated[int, msgspec.Meta(ge=0, le=LOCK_DELAY_MS_MAX)] = 0


class EventRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A user event (key ``consul/event/POSITION``)."""

    id: UUID
    name: str
    number: Annotated[int, msgspec.Meta(ge=1, le=2**53)]
    payload: bytes = b""
    node: str = ""
    service: str = ""
    tag: str = ""


class QueryRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A prepared query (key ``consul/query/ID``).

    Args:
        ignored: the IDs of checks to ignore.
        ttl_ms, ttl_text: the TTL of its DNS answers, and how the client wrote it.
        template, regexp, remove_empty_tags: the query is a template that matches names by prefix, and its options.
        session: the session with which the query ends.
        nearest_n, datacenters, targets: the failover options.
    """

    id: str
    name: str
    service: str
    only_passing: bool = False
    tags: tuple[str, ...] = ()
    node_meta: dict[str, str] = {}
    service_meta: dict[str, str] = {}
    ignored: tuple[str, ...] = ()
    near: str = ""
    ttl_ms: int = 0
    template: bool = False
    regexp: str = ""
    remove_empty_tags: bool = False
    session: str = ""
    nearest_n: int = 0
    datacenters: tuple[str, ...] = ()
    targets: tuple[dict[str, str], ...] = ()
    ttl_text: str = ""


encode: Final = msgspec.json.Encoder(order="deterministic").encode


def read[Versioned: (NodeRecord, CheckRecord, SessionRecord)](
    stored: KeyRecord, kind: type[Versioned]
) -> Versioned | None:
    """Decode a record and fill in the revisions of its key."""
    record = decode(stored.value, kind)
    if record is None:
        return None
    return msgspec.structs.replace(record, create=stored.create_revision, modify=stored.mod_revision)


def instance_of(record: ServiceRecord) -> str:
    """Return the instance ID of a service."""
    return record.instance or catalog_names.instance_id(record.node, record.id)


def service_pointer(record: ServiceRecord) -> bytes:
    """Return the value of a service's key in the index of service IDs."""
    return (f"{record.label}/{record.instance}" if record.instance else record.label).encode()


def pointer_target(id_key: str, pointer: KeyRecord) -> tuple[str, str]:
    """Return the label and the instance ID that a key in the index of service IDs points to."""
    label, _, instance = pointer.value.decode("utf-8", "replace").partition("/")
    return label, instance or core_keys.unescape(id_key.removeprefix(catalog_names.SERVICE_IDS))


def service_by_id(get: Callable[[str], KeyRecord | None], id_key: str) -> ServiceRecord | None:
    """Follow a key in the index of service IDs to its record. ``get`` reads a key."""
    pointer = get(id_key)
    if pointer is None:
        return None
    label, instance = pointer_target(id_key, pointer)
    record = service_at(label, instance, get(core_keys.key(catalog_names.SERVICES, label, instance)))
    return record if record is not None and catalog_names.service_id_key(record.node, record.id) == id_key else None


def find_service(get: Callable[[str], KeyRecord | None], node: str, id: str) -> ServiceRecord | None:
    """Find a service by its node and ID. ``get`` reads a key."""
    record = service_by_id(get, catalog_names.service_id_key(node, id))
    return record if record is not None and (record.node, record.id) == (node, id) else None


def find_node(get: Callable[[str], KeyRecord | None], name: str) -> NodeRecord | None:
    """Find a stored node by its name. ``get`` reads a key."""
    return node_named(name, get(core_keys.key(core_keys.NODES, name)))


def check_by_id(get: Callable[[str], KeyRecord | None], node: str, id: str) -> CheckRecord | None:
    """Find a check by its node and ID, without its latest output. ``get`` reads a key."""
    pointer = get(core_keys.key(catalog_names.CHECK_IDS, node, id))
    if pointer is None:
        return None
    key = pointer.value.decode("utf-8", "replace")
    check = check_at(key, get(key))
    return check if check is not None and (check.node, check.id) == (node, id) else None


def node_named(name: str, stored: KeyRecord | None) -> NodeRecord | None:
    """Decode the record of a node; ``None`` if it is absent, invalid or belongs to another node."""
    node = None if stored is None else read(stored, NodeRecord)
    return node if node is not None and node.name == name else None


def applicable(
    node_checks: Sequence[CheckRecord], record: ServiceRecord | None, *, braked: bool = False
) -> Sequence[CheckRecord]:
    """Return the checks of a node that count for one of its services.

    An agent's failure affects only local services. The others then also ignore the checks that its host maintained.
    They always ignore the expiry of such a check, because a short TTL runs out before the agent of a dead host fails.

    Args:
        braked: the eviction brake keeps this local service, so its agent's failure does not count yet.
    """
    if record is not None and record.local:
        return [check for check in node_checks if not has_failed([check])] if braked else node_checks
    if has_failed(node_checks):
        return [check for check in node_checks if check.kind != LIVENESS and check.locality == "remote"]
    return [check for check in node_checks if check.locality == "remote" or not _has_expired(check)]


def is_maintained_by(check: CheckRecord, agent: str) -> bool:
    """Return whether the results of a check come from an agent's host: it runs the check, or its clients report."""
    if check.kind == "ttl":
        return bool(check.label) or check.locality != "remote"
    return check.agent == agent and (bool(check.label) or check.locality != "remote")


def has_failed(checks: Iterable[CheckRecord]) -> bool:
    """Return whether the checks include the liveness check of a failed agent."""
    return any(check.kind == LIVENESS and check.status == "critical" for check in checks)


def _has_expired(check: CheckRecord) -> bool:
    return check.status == "critical" and (check.output == UNPROVEN or (check.kind, check.output) == ("ttl", EXPIRED))


def service_at(label: str, instance: str, stored: KeyRecord | None) -> ServiceRecord | None:
    """Decode the service record of an instance; ``None`` if it is absent, invalid or belongs to another instance."""
    record = None if stored is None else decode(stored.value, ServiceRecord)
    if record is None or (record.label, instance_of(record)) != (label, instance):
        return None
    return record


def key_of(check: CheckRecord) -> str:
    """Return the key of a check."""
    return core_keys.key(catalog_names.CHECKS, check.label, check.instance, check.id)


def check_at(key: str, stored: KeyRecord | None, output: KeyRecord | None = None) -> CheckRecord | None:
    """Decode a check with its latest output; ``None`` if it is absent, invalid or belongs to another key."""
    check = None if stored is None else read(stored, CheckRecord)
    if check is None or key_of(check) != key:
        return None
    if output is None or output.mod_revision < check.modify:  # older versions leave a stale output key behind
        return check
    return msgspec.structs.replace(check, output=output.value.decode("utf-8", "replace"))


def session_at(key: str, stored: KeyRecord | None) -> SessionRecord | None:
    """Decode a session; ``None`` if it is absent, invalid or belongs to another key."""
    session = None if stored is None else read(stored, SessionRecord)
    return session if session is not None and core_keys.key(catalog_names.SESSIONS, session.id) == key else None


def liveness_check(node: str, *, alive: bool, kind: str = LIVENESS) -> CheckRecord:
    """Return the ``serfHealth`` check of a node, without a lease."""
    status: Status = "passing" if alive else "critical"
    output = LIVENESS_OUTPUT[status]
    return CheckRecord(node, LIVENESS_CHECK, "", node, "Serf Health Status", status, output=output, kind=kind)


def maintenance_check(record: ServiceRecord, id_prefix: str, notes: str) -> CheckRecord:
    """Return a check that keeps a service in maintenance."""
    return CheckRecord(
        record.node,
        id_prefix + record.id,
        record.label,
        instance_of(record),
        "Service Maintenance Mode",
        notes=notes,
        service_id=record.id,
        service_name=record.name,
        kind=MAINTENANCE,
    )


def operator_check(record: ServiceRecord) -> CheckRecord:
    """Return the check that keeps a service in an operator's maintenance.

    It has an ID of its own, so that it and the maintenance that a Consul client sets end independently.
    """
    notes = "An operator has started this maintenance. End it with `discovery maintenance off`."
    return maintenance_check(record, _OPERATOR, notes)


def is_operator_check(check: CheckRecord) -> bool:
    """Return whether a check is an :func:`operator_check`."""
    return check.kind == MAINTENANCE and check.id.startswith(_OPERATOR)


def state_of(checks: Sequence[CheckRecord], *, draining: bool = False) -> health.State:
    """Apply the health model to the checks that count for a service. A drain has no stored check."""
    in_maintenance = any(check.kind == MAINTENANCE for check in checks)
    return health.state(
        (check.status for check in checks if check.kind != LIVENESS),
        agent_failed=has_failed(checks),
        hold="draining" if draining else "maintenance" if in_maintenance else None,
    )
