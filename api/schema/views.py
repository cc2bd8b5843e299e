"""Convert records to their JSON representation (``docs/reference/api.md``). No I/O."""

import datetime
import hashlib
import ipaddress
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, cast

import msgspec

from discovery.api.schema.checks import check_views
from discovery.api.schema.codec import encode_base64, seconds
from discovery.api.schema.responses.events import EventContainer, EventView
from discovery.api.schema.responses.instances import InstanceView, MirroredCheckView, MirrorView
from discovery.api.schema.responses.keys import DeleteResult, GetResult, KeyView, OperationResult, Revision
from discovery.api.schema.responses.leases import LeaseView
from discovery.api.schema.responses.services import PortView, ServiceView, SettingsView
from discovery.base import limits
from discovery.base.command import OpResult
from discovery.base.model import (
    Event,
    Instance,
    InstanceRecord,
    KeyRecord,
    Lease,
    Mirror,
    Policy,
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


def mirror(origin: Mirror) -> MirrorView:
    """Return the view of an instance's origin."""
    checks = [
        MirroredCheckView(id=check.id, name=check.name, status=check.status, of_node=check.of_node)
        for check in origin.checks
    ]
    return MirrorView(
        origin.sync, origin.node, origin.node_address, dict(origin.node_meta), origin.id, origin.name, checks
    )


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
_NO_RULES: Final = Policy()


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
    return ServiceView(
        namespace=namespace,
        name=name,
        **msgspec.structs.asdict(settings(spec)),
        address=None if address is None else address.address,
        address_obstacle=address.obstacle if address and address.obstacle else None,
        instances=counts[0],
        ready=counts[1],
        braked=braked,
        created_revision=0 if record is None else record.create_revision,
        revision=0 if record is None else record.mod_revision,
        dns=() if sites.is_mirror(namespace) else (service_name(namespace, name, zone),),
    )


def settings(spec: Service) -> SettingsView:
    """Return the view of a service's settings."""
    policy = spec.policy or _NO_RULES
    return SettingsView(
        type=spec.type,
        virtual_ips=spec.virtual_ips,
        ports=ports(spec.ports),
        external_name=spec.external_name,
        dns_ttl=spec.dns_ttl,
        default_ttl=seconds(spec.default_ttl_ms),
        publish_not_ready=spec.publish_not_ready,
        min_healthy=None if spec.min_healthy_ppm is None else spec.min_healthy_ppm / PPM,
        brake_timeout=seconds(spec.brake_timeout_ms),
        prefer=policy.prefer,
        prefer_min=policy.prefer_min,
        use_priority=policy.use_priority,
        use_weight=policy.use_weight,
        max_addresses=policy.max_addresses,
        split={tag: _percent(share) for tag, share in policy.split},
        failover=policy.failover,
        aliases=spec.aliases,
        allow_from=spec.allow_from,
        service_address=spec.service_address,
        active_host=spec.active_host,
    )


def _percent(share: int) -> float | int:
    """Convert a share of a split to percent, as an integer if possible."""
    return share / SHARES_PER_PERCENT if share % SHARES_PER_PERCENT else share // SHARES_PER_PERCENT


def key(name: str, record: KeyRecord, value_bytes: int | None = None) -> KeyView:
    """Return the view of a key in a list, with at most ``value_bytes`` of its value."""
    value = public_value(name, record.value)
    view = KeyView(
        key=name,
        value_base64=encode_base64(value[:value_bytes]),
        revision=record.mod_revision,
        create_revision=record.create_revision,
        version=record.version,
        lease=lease_text(record.lease) if record.lease else None,
    )
    if value_bytes is not None:
        view.size = len(value)
    return view


def operation(result: OpResult, revision: int) -> OperationResult:
    """Return the result of one transaction operation, keyed by the operation's name."""
    if result.kind == "get":
        return OperationResult(get=GetResult([key(name, record) for name, record in result.items]))
    if result.kind == "delete":
        return OperationResult(delete=DeleteResult(result.deleted))
    return OperationResult(put=Revision(revision))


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


def event(record: Event) -> EventView:
    """Return the view of an event."""
    view = EventView(
        kind=record.kind,
        namespace=record.namespace,
        service=record.service,
        id=record.id,
        revision=record.revision,
        time=timestamp(record.time_ms),
        actor=record.actor,
        last_heartbeat=timestamp(record.last_heartbeat_ms),
        detail=public_output(record.detail),
        planned=record.planned,
    )
    if record.container is not None:
        name, address = record.container
        view.container = EventContainer(name, address)
    if record.kind in ("suspect", "cleared"):
        view.suspect = cast("Suspicion", record.detail)
        reason = marks.REASONS.get(view.suspect, record.detail)  # an edge may follow a newer cluster
        view.detail = reason if record.kind == "suspect" else f"ended: {reason}"
    return view
