"""Convert records to their JSON representation (``docs/reference/api.md``). No I/O.

The class names are public OpenAPI schema names, and the docstrings are their descriptions.
"""

import datetime
import hashlib
import ipaddress
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, Final, NotRequired, TypedDict, cast

import msgspec

from discovery.api.schema.checks import CheckView, check_views
from discovery.api.schema.codec import encode_base64, seconds
from discovery.base import limits, service_settings
from discovery.base.command import OpResult
from discovery.base.model import (
    Event,
    EventKind,
    Instance,
    InstanceRecord,
    KeyRecord,
    Lease,
    MarkEventKind,
    Mirror,
    Port,
    Service,
    ServiceRecord,
    Suspicion,
    host_name,
    is_label,
    lease_text,
)
from discovery.base.naming import sites
from discovery.base.reserved_keys.service_addresses import AddressRecord
from discovery.base.traffic import marks
from discovery.cluster.catalog.checks.redaction import public_output, public_value


def host_label(spec: Instance) -> str:
    """Return an instance's DNS label: its hostname, else its ID if that is a valid label, else its dashed address.

    See the Kubernetes DNS specification 1.1.0, section 2.4.1. An IPv6 address is written with all eight groups. A
    host name is replaced by a digest of the ID.
    """
    if spec.hostname is not None:
        return spec.hostname
    lowered = spec.id.lower()
    if is_label(lowered):
        return lowered
    if host_name(spec) is not None:
        return f"i-{hashlib.sha256(spec.id.encode()).hexdigest()[:8]}"
    return ipaddress.ip_address(spec.addresses[0]).exploded.replace(".", "-").replace(":", "-")


def service_name(namespace: str, service: str, zone: str) -> str:
    """Return the DNS name of a service."""
    return f"{service}.{namespace}.svc.{zone}"


class PortView(msgspec.Struct, gc=False):
    """A port."""

    name: str | None
    port: int
    protocol: str


class LeaseView(msgspec.Struct, gc=False):
    """A lease with its TTL and remaining time in seconds. A time is null if it is unknown."""

    id: str
    ttl: float | int | None
    remaining: float | int | None


class MirroredCheckView(msgspec.Struct, gc=False, omit_defaults=True, kw_only=True):
    """The last result of a check that runs in the source. ``of_node`` marks a check of the node."""

    id: str
    name: str = ""
    status: str
    of_node: bool = False


class MirrorView(msgspec.Struct, gc=False, omit_defaults=True):
    """The origin of a mirrored instance. ``sync`` names its owner as KIND/NAME. Empty members are omitted."""

    sync: str
    node: str = ""
    node_address: str = ""
    node_meta: dict[str, str] = {}
    id: str = ""
    name: str = ""
    checks: list[MirroredCheckView] = []


def mirror(origin: Mirror) -> MirrorView:
    """Return the view of an instance's origin."""
    checks = [
        MirroredCheckView(id=check.id, name=check.name, status=check.status, of_node=check.of_node)
        for check in origin.checks
    ]
    return MirrorView(
        origin.sync, origin.node, origin.node_address, dict(origin.node_meta), origin.id, origin.name, checks
    )


class ConsulView(msgspec.Struct, gc=False):
    """The node, service ID and service name of an instance that was registered through the Consul API."""

    node: str
    node_address: str
    id: str
    name: str


# A Struct rather than a TypedDict, because lists of 10,000 are built at once.
class InstanceView(msgspec.Struct, gc=False):
    """An instance with its lease (null if it has none) and DNS names.

    ``addresses`` are IP addresses, or one host name. ``networks`` has the network of each address, and is omitted if no
    address has one. ``checks`` is omitted if there are none. ``warning`` is present if a check warns, and ``node`` if
    the instance is on a Consul node. ``notes`` is in the response to a write that has less effect than it asked for.
    ``host`` and ``locality`` say where the instance runs, and are omitted if unknown. ``mirror`` is present if a sync
    has copied the instance. ``dns`` has the names of its service and its own, and is empty in a mirror namespace.
    ``local`` is present if a client on the host of its Consul node has registered it.
    ``holds`` is present if an operator has set any, and ``inactive`` if its service has another active host.
    ``own_status`` is then the status without those.
    ``status_reported`` is present if its client has reported its own status, so that no operator can make it ready.
    ``suspect`` is present while its ``host`` does not respond, or its ``port`` has closed.
    ``has_failed`` is present in an overview if it has been suspect for long enough to count as failed.
    ``consul`` and ``service_address`` are present only if the query parameter of that name asks for them.
    """

    namespace: str
    service: str
    id: str
    addresses: tuple[str, ...]
    ports: tuple[PortView, ...]
    hostname: str | None
    weight: int
    priority: int
    dns_ttl: int | None
    tags: tuple[str, ...]
    meta: dict[str, str]
    status: str
    lease: LeaseView | None
    created_revision: int
    revision: int
    dns: tuple[str, ...]
    networks: tuple[str | None, ...] | msgspec.UnsetType = msgspec.UNSET
    checks: tuple[CheckView, ...] | msgspec.UnsetType = msgspec.UNSET
    warning: bool | msgspec.UnsetType = msgspec.UNSET
    node: str | msgspec.UnsetType = msgspec.UNSET
    host: str | msgspec.UnsetType = msgspec.UNSET
    locality: str | msgspec.UnsetType = msgspec.UNSET
    mirror: MirrorView | msgspec.UnsetType = msgspec.UNSET
    local: bool | msgspec.UnsetType = msgspec.UNSET
    holds: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    own_status: str | msgspec.UnsetType = msgspec.UNSET
    suspect: Suspicion | msgspec.UnsetType = msgspec.UNSET
    status_reported: bool | msgspec.UnsetType = msgspec.UNSET
    inactive: bool | msgspec.UnsetType = msgspec.UNSET
    notes: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    consul: ConsulView | msgspec.UnsetType = msgspec.UNSET
    service_address: str | msgspec.UnsetType = msgspec.UNSET
    has_failed: bool | msgspec.UnsetType = msgspec.UNSET


def ttl_notes(dns_ttl: int, zone_ttl: int) -> tuple[str, ...]:
    """Return a note if DNS answers with a lower TTL than the requested one."""
    if dns_ttl <= zone_ttl:
        return ()
    return (f"dns_ttl is {dns_ttl} s, but DNS answers with the zone's maximum of {zone_ttl} s (--dns-ttl of the node)",)


def ports(items: Iterable[Port]) -> tuple[PortView, ...]:
    return tuple([PortView(port.name, port.port, port.protocol) for port in items])


def lease(id: int, ttl_ms: int, remaining_ms: int | None) -> LeaseView:
    """Return the view of a lease. ``ttl_ms`` is 0 if unknown, as on an edge just after the lease ended."""
    return LeaseView(lease_text(id), seconds(ttl_ms or None), seconds(remaining_ms))


def instance(record: InstanceRecord, attached_lease: Lease | None, remaining_ms: int | None, zone: str) -> InstanceView:
    """Return the view of an instance."""
    spec = record.spec
    name = service_name(spec.namespace, spec.service, zone)
    return InstanceView(
        spec.namespace,
        spec.service,
        spec.id,
        spec.addresses,
        ports(spec.ports),
        spec.hostname,
        spec.weight,
        spec.priority,
        spec.dns_ttl,
        spec.tags,
        dict(spec.meta),
        spec.status,
        None if attached_lease is None else lease(attached_lease.id, attached_lease.ttl_ms, remaining_ms),
        record.create_revision,
        record.mod_revision,
        () if sites.SEPARATOR in spec.namespace else (name, f"{host_label(spec)}.{name}"),
        spec.networks or msgspec.UNSET,
        check_views(spec) if spec.checks else msgspec.UNSET,
        spec.warning or msgspec.UNSET,
        spec.node or msgspec.UNSET,
        spec.agent or msgspec.UNSET,
        spec.locality or msgspec.UNSET,
        mirror(spec.mirror) if spec.mirror else msgspec.UNSET,
        spec.local or msgspec.UNSET,
        (spec.declared and spec.declared.holds) or msgspec.UNSET,
        spec.declared.status if spec.declared else msgspec.UNSET,
        spec.suspect or msgspec.UNSET,
        spec.status_is_reported or msgspec.UNSET,
        spec.is_inactive or msgspec.UNSET,
    )


PPM: Final = 1_000_000  # parts per million
SHARES_PER_PERCENT: Final = limits.SPLIT_TOTAL // 100


class SettingsView(service_settings.PlainSettingsView):
    """The settings of a service. ``split`` has the share of each tag in percent."""

    ports: tuple[PortView, ...]
    default_ttl: float | int | None
    min_healthy: float | None
    brake_timeout: float | int | None
    split: dict[str, float | int]


class _Notes(TypedDict, total=False):
    notes: tuple[str, ...]


class ServiceView(SettingsView, _Notes):
    """A service with its settings and instance counts. ``braked`` counts expired instances kept by ``min_healthy``.

    ``address`` is its service address. DNS answers with that unless ``address_obstacle`` gives a reason.
    """

    namespace: str
    name: str
    address: str | None
    address_obstacle: str | None
    instances: int
    ready: int
    braked: int
    created_revision: int
    revision: int
    dns: tuple[str, ...]


def service(
    namespace: str,
    name: str,
    record: ServiceRecord | None,
    counts: tuple[int, int],
    braked: int,
    zone: str,
    address: AddressRecord | None = None,
) -> ServiceView:
    """Return the view of a service, with default settings if it has none.

    ``braked`` is the number of expired instances that the eviction brake (``min_healthy``) keeps registered.
    """
    spec = Service(namespace, name) if record is None else record.spec
    return {
        "namespace": namespace,
        "name": name,
        **settings(spec),  # type: ignore[typeddict-item]  # mypy looks for the optional key here
        "address": None if address is None else address.address,
        "address_obstacle": address.obstacle if address and address.obstacle else None,
        "instances": counts[0],
        "ready": counts[1],
        "braked": braked,
        "created_revision": 0 if record is None else record.create_revision,
        "revision": 0 if record is None else record.mod_revision,
        "dns": () if sites.is_mirror(namespace) else (service_name(namespace, name, zone),),
    }


def settings(spec: Service) -> SettingsView:
    """Return the view of a service's settings."""
    view = service_settings.values(spec)
    view["ports"] = ports(spec.ports)
    view["default_ttl"] = seconds(spec.default_ttl_ms)
    view["min_healthy"] = None if spec.min_healthy_ppm is None else spec.min_healthy_ppm / PPM
    view["brake_timeout"] = seconds(spec.brake_timeout_ms)
    view["split"] = {tag: _percent(share) for tag, share in view["split"]}
    return cast(SettingsView, view)


def _percent(share: int) -> float | int:
    """Convert a share of a split to percent, as an integer if possible."""
    return share / SHARES_PER_PERCENT if share % SHARES_PER_PERCENT else share // SHARES_PER_PERCENT


class KeyView(TypedDict):
    """A key with its value. With ``?value_bytes=``, it has the start of the value and its full ``size`` in bytes."""

    key: str
    value_base64: str
    revision: int
    create_revision: int
    version: int
    lease: str | None
    size: NotRequired[int]


def key(name: str, record: KeyRecord, value_bytes: int | None = None) -> KeyView:
    """Return the view of a key in a list, with at most ``value_bytes`` of its value."""
    value = public_value(name, record.value)
    view: KeyView = {
        "key": name,
        "value_base64": encode_base64(value[:value_bytes]),
        "revision": record.mod_revision,
        "create_revision": record.create_revision,
        "version": record.version,
        "lease": lease_text(record.lease) if record.lease else None,
    }
    if value_bytes is not None:
        view["size"] = len(value)
    return view


def operation(result: OpResult, revision: int) -> dict[str, Any]:
    """Return the result of one transaction operation, keyed by the operation's name."""
    if result.kind == "get":
        return {"get": {"items": [key(name, record) for name, record in result.items]}}
    if result.kind == "delete":
        return {"delete": {"deleted": result.deleted}}
    return {"put": {"revision": revision}}


_TIMESTAMP_MS_MAX: Final = 253_402_300_799_999
"""The end of the year 9999, the latest time that RFC 3339 can represent."""


@lru_cache(16)  # the events of one Raft entry have the same time
def timestamp(milliseconds: int | None) -> str | None:
    """Format Unix milliseconds as RFC 3339 in UTC, clamped to the range from 1970 to 9999."""
    if milliseconds is None:
        return None
    unix_s, fraction_ms = divmod(min(max(milliseconds, 0), _TIMESTAMP_MS_MAX), 1000)
    time = datetime.datetime.fromtimestamp(unix_s, datetime.UTC).replace(microsecond=fraction_ms * 1000)
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


class EventContainer(TypedDict):
    """The container that an event is about. ``address`` is its cluster address, or else its first one."""

    name: str
    address: str


class EventView(TypedDict):
    """An instance event. Times are in RFC 3339 format.

    Only the kinds ``suspect`` and ``cleared`` have the member ``suspect``, with the reason that starts or ends.
    """

    kind: EventKind | MarkEventKind
    namespace: str
    service: str
    id: str
    revision: int
    time: str | None
    actor: str
    last_heartbeat: str | None
    detail: str
    planned: bool | None
    suspect: NotRequired[Suspicion]
    container: NotRequired[EventContainer]


def event(record: Event) -> EventView:
    """Return the view of an event."""
    view: EventView = {
        "kind": record.kind,
        "namespace": record.namespace,
        "service": record.service,
        "id": record.id,
        "revision": record.revision,
        "time": timestamp(record.time_ms),
        "actor": record.actor,
        "last_heartbeat": timestamp(record.last_heartbeat_ms),
        "detail": public_output(record.detail),
        "planned": record.planned,
    }
    if record.container is not None:
        name, address = record.container
        view["container"] = {"name": name, "address": address}
    if record.kind in ("suspect", "cleared"):
        view["suspect"] = cast("Suspicion", record.detail)
        reason = marks.REASONS.get(view["suspect"], record.detail)  # an edge may follow a newer cluster
        view["detail"] = reason if record.kind == "suspect" else f"ended: {reason}"
    return view


def page(name: str, items: list[Any], next_after: str | None, revision: int) -> Mapping[str, Any]:
    """Return one page of a list. It has ``next`` only if there are more items."""
    body = {name: items, "revision": revision}
    if next_after is not None:
        body["next"] = next_after
    return body
