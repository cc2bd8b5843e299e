"""What Consul's API keeps in public keys, for what the registry itself has no field for. Pure.

All are JSON, so that ``discovery kv get consul/…`` shows them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any, Final, Literal, TypeVar
from uuid import UUID

import msgspec

from discovery import limits, model
from discovery.api.consul.protocol import names
from discovery.model import KeyRecord

Status = Literal["passing", "warning", "critical"]
STATUSES: Final[tuple[Status, ...]] = ("passing", "warning", "critical")
MAINTENANCE: Final = "maintenance"
LOCK_DELAY_MS_MAX: Final = 60_000
"""Consul's own."""
_SEVERITY: Final[dict[str, int]] = {"passing": 0, "warning": 1, "critical": 2}


class NodeRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node that ``catalog/register`` named (``consul/node/NODE``).

    Args:
        create: revision of its first record; this and ``modify`` are filled in when it is read.
    """

    name: str
    address: str
    id: str = ""
    tagged_addresses: dict[str, str] = {}
    meta: dict[str, str] = {}
    create: int = 1
    modify: int = 1


class ServiceRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A service of Consul's API (``consul/service/LABEL/INSTANCE``), beside the instance that it is.

    Args:
        label: the registry's service.
        name: as the client wrote it.
        tagged_addresses: as Consul shows them.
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


class CheckRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A check (``consul/check/LABEL/INSTANCE/CHECK``; of a node, with an empty label, ``consul/check//NODE/CHECK``).

    Args:
        instance: the instance, or the node when ``label`` is empty.
        kind: ``ttl``, ``script``, ``maintenance``, or empty when somebody else watches over it.
        ttl_ms: of a TTL check, milliseconds.
        output: as of the last change of the status; a later one is kept apart (``consul/says/…``), so that those who
            watch the service are not woken by each pass that says something else.
        lease: on which the check's life hangs since it was last passed, 0 before.
        deregister_after_ms: how long critical until the service goes, milliseconds; 0: for ever.
        definition: as the client gave it, folded; its times are Go's.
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
    ttl_ms: Annotated[int, msgspec.Meta(ge=0, le=limits.LEASE_TTL_MS_MAX)] = 0
    lease: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0
    deregister_after_ms: Annotated[int, msgspec.Meta(ge=0, le=2**53)] = 0
    definition: dict[str, Any] = {}
    create: int = 1
    modify: int = 1


class SessionRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A session (``consul/session/ID``, on a lease of its TTL).

    Args:
        lock_delay_ms: how long after its end nobody may lock what it held, milliseconds.
        behavior: what becomes of the keys that it holds when it ends.
        ttl: as the client wrote it; empty: until it is destroyed.
        watched: keys of the node and the checks whose loss, or being critical, ends it.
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
    """That a session holds a key (``consul/lock/SESSION/…``), with what its end will mean; it may be out of date."""

    key: str
    session: str
    behavior: Literal["release", "delete"] = "release"
    delay_ms: Annotated[int, msgspec.Meta(ge=0, le=LOCK_DELAY_MS_MAX)] = 0


class EventRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A user event (``consul/event/SLOT``)."""

    id: UUID
    name: str
    number: Annotated[int, msgspec.Meta(ge=1, le=2**53)]
    payload: bytes = b""
    node: str = ""
    service: str = ""
    tag: str = ""


class QueryRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A prepared query (``consul/query/ID``).

    Args:
        ignored: ids of checks that do not count.
        ttl_ms: as DNS would tell it, milliseconds.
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


_Record = TypeVar(
    "_Record", NodeRecord, ServiceRecord, CheckRecord, SessionRecord, LockRecord, EventRecord, QueryRecord
)
_Versioned = TypeVar("_Versioned", NodeRecord, CheckRecord, SessionRecord)
encode: Final = msgspec.json.Encoder(order="deterministic").encode


def decode(value: bytes, kind: type[_Record]) -> _Record | None:
    """The record in a key's value; ``None`` when somebody else wrote something else there: the keys are public."""
    try:
        return msgspec.json.decode(value, type=kind)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None


def read(found: KeyRecord, kind: type[_Versioned]) -> _Versioned | None:
    """The record of a key, with its revisions."""
    record = decode(found.value, kind)
    if record is None:
        return None
    return msgspec.structs.replace(record, create=found.create_revision, modify=found.mod_revision)


def service_at(label: str, instance: str, found: KeyRecord | None) -> ServiceRecord | None:
    """Decode the service record of an instance; ``None`` if it is absent, invalid or belongs to another instance."""
    record = None if found is None else decode(found.value, ServiceRecord)
    if record is None or (record.label, names.instance_id(record.node, record.id)) != (label, instance):
        return None
    return record


def key_of(check: CheckRecord) -> str:
    """Where a check is kept."""
    return names.key(names.CHECKS, check.label, check.instance, check.id)


def check_at(key: str, found: KeyRecord | None, output: KeyRecord | None = None) -> CheckRecord | None:
    """The check in a key, with its latest output; ``None`` for what somebody copied there from elsewhere, too."""
    check = None if found is None else read(found, CheckRecord)
    if check is None or key_of(check) != key:
        return None
    if output is None or output.mod_revision < check.modify:  # nodes of former versions leave it behind
        return check
    return msgspec.structs.replace(check, output=output.value.decode("utf-8", "replace"))


def session_at(key: str, found: KeyRecord | None) -> SessionRecord | None:
    """The session in a key; ``None`` for what somebody copied there from elsewhere, too."""
    session = None if found is None else read(found, SessionRecord)
    return session if session is not None and names.key(names.SESSIONS, session.id) == key else None


def instance_status(checks: Iterable[CheckRecord]) -> model.Status:
    """What an instance is by its checks: DNS answers what passes or warns, as Consul's does."""
    found = list(checks)
    if any(one.kind == MAINTENANCE for one in found):
        return "maintenance"
    return "not_ready" if worst([one.status for one in found]) == "critical" else "ready"


def worst(statuses: list[Status]) -> Status:
    """The worst of several; passing when there is none."""
    return max(statuses, key=_SEVERITY.__getitem__, default="passing")
