"""Convert between Eureka's instances and the registry's. No I/O.

What has no native field is kept in the metadata as ``eureka.FIELD``, unless it has its default value. Any client can
write such metadata through the native API, so an invalid value is replaced by the default when it is read.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from discovery import limits
from discovery.api.schema import codec
from discovery.model import EUREKA_TIMESTAMP, Instance, InstanceRecord, Status
from discovery.reserved_keys import consul_names
from discovery.traffic import health

PREFIX: Final = "eureka."
DIRTY: Final = EUREKA_TIMESTAMP
"""When the client last changed its instance. Every instance that a Eureka client has registered has this key."""
STATUSES: Final[Mapping[str, Status]] = {
    "UP": "ready",
    "DOWN": "not_ready",
    "STARTING": "not_ready",
    "UNKNOWN": "not_ready",
    "OUT_OF_SERVICE": "draining",
}
_AWS: Final = "eureka.aws."
_HIDDEN: Final = ("@class", consul_names.SPELLING_META)
_DURATION_S: Final = 90
_RENEWAL_S: Final = 30
_INT_MAX: Final = 2**31 - 1
_LONG_MAX: Final = 2**63 - 1
_PORTS: Final = (("port", "http", 80), ("securePort", "https", 443))
_OPTIONAL: Final = ("appGroupName", "asgName", "homePageUrl", "statusPageUrl", "healthCheckUrl", "secureHealthCheckUrl")
_VIPS: Final = ("vipAddress", "secureVipAddress")


def service_of(app: str) -> str:
    """Return the service of an application: its name in lower case if that is valid, or else a label with a digest."""
    return consul_names.labels(app)[-1]


def status_name(field: str, value: object) -> str:
    """Return a valid Eureka status. Raises InvalidInput."""
    name = codec.text(field, value).upper()
    if name not in STATUSES:
        codec.reject(field, f"must be one of {', '.join(STATUSES)}", value)
    return name


def number(field: str, value: object, maximum: int = codec.INTEGER_MAX) -> int:
    """Return a number, which Eureka clients also send as text, or 0 if there is none. Raises InvalidInput."""
    return 0 if value is None or value == "" else codec.decimal(field, str(value), maximum=maximum)


def user_meta(pairs: Mapping[str, object]) -> dict[str, str]:
    """Return a client's metadata with all values as text. Raises InvalidInput."""
    meta = {}
    for key, value in pairs.items():
        if key.startswith(PREFIX):
            codec.reject("metadata", f"must have no key that starts with {PREFIX}, which is reserved", key)
        if isinstance(value, dict | list):
            codec.reject("metadata", "must have only text as values", key)
        if key != "@class" and value is not None:
            meta[key] = value if isinstance(value, str) else codec.encode(value).decode()
    return meta


# From Eureka


class Registration(NamedTuple):
    """A registration for the native API. ``is_drained`` marks a copy of an instance that an operator has overridden."""

    id: str
    body: dict[str, Any]
    is_drained: bool


def _object(fields: Mapping[str, Any], name: str) -> dict[str, Any]:
    value = fields.get(name) or {}
    if isinstance(value, str) and value.isspace():  # an empty XML element
        return {}
    if not isinstance(value, dict):
        codec.reject(name, "must be an object", value)
    return value


def _text(fields: Mapping[str, Any], name: str, *, is_required: bool = False) -> str:
    text = codec.text(name, fields.get(name) or "")
    if is_required and not text.strip():
        codec.reject(name, "is required")
    return text


def _port(fields: Mapping[str, Any], field: str) -> tuple[int, bool]:
    """Return the number of a port or 0, and whether it is enabled."""
    value = fields.get(field)
    port = value if isinstance(value, dict) else {"$": value}
    return number(field, port.get("$")), str(port.get("@enabled", field == "port")).lower() == "true"


def registration(app: str, document: object) -> Registration:
    """Convert the body of a registration. Raises InvalidInput."""
    fields = _object(document, "instance") if isinstance(document, dict) else {}
    if not fields:
        codec.reject("instance", "is required")
    host, address = _text(fields, "hostName", is_required=True), _text(fields, "ipAddr", is_required=True)
    if _text(fields, "app", is_required=True).upper() != app.upper():
        codec.reject("app", "must be the application in the path", fields["app"])
    if not _object(fields, "dataCenterInfo"):
        codec.reject("dataCenterInfo", "is required")
    lease, aws = _object(fields, "leaseInfo"), user_meta(_object(_object(fields, "dataCenterInfo"), "metadata"))
    id = _text(fields, "instanceId").strip() or aws.get("instance-id") or host
    is_drained = "OUT_OF_SERVICE" in (fields.get("overriddenStatus"), fields.get("overriddenstatus"))
    status = "UP" if is_drained else status_name("status", fields.get("status") or "UP")
    renewal_s = number("renewalIntervalInSecs", lease.get("renewalIntervalInSecs"))
    extras: list[tuple[str, object, object]] = [  # field, value, default
        ("instanceId", id, consul_names.plain_id(id)),
        ("hostName", host, address),
        ("status", status, "UP"),
        ("countryId", number("countryId", fields.get("countryId")), 1),
        ("renewalIntervalInSecs", renewal_s, _RENEWAL_S),
        *((field, _text(fields, field), app.lower()) for field in _VIPS),
        *((field, _text(fields, field), "") for field in _OPTIONAL),
    ]
    ports = {}
    for field, name, default in _PORTS:
        port, is_enabled = _port(fields, field)
        if port and is_enabled:
            ports[name] = port
        else:
            extras.append((field, port, default))
    meta = user_meta(_object(fields, "metadata"))
    meta |= {PREFIX + field: str(value) for field, value, default in extras if value and value != default}
    meta |= {_AWS + key: value for key, value in aws.items()}
    meta[DIRTY] = str(number("lastDirtyTimestamp", fields.get("lastDirtyTimestamp")))
    if service_of(app) != app.lower():
        meta[consul_names.SPELLING_META] = app.lower()
    ttl_s = number("durationInSecs", lease.get("durationInSecs"), limits.LEASE_TTL_MS_MAX // 1000) or _DURATION_S
    body = {"address": address, "ports": ports, "ttl": ttl_s, "status": STATUSES[status], "meta": meta}
    return Registration(consul_names.plain_id(id), body, is_drained)


# To Eureka


def _stored_number(text: str | None, default: int, maximum: int = _INT_MAX) -> int:
    return int(text) if text and text.isascii() and text.isdigit() and int(text) <= maximum else default


def dirty_ms(meta: Mapping[str, str]) -> int:
    """Return the client's timestamp of the stored registration, or 0."""
    return _stored_number(meta.get(DIRTY), 0, _LONG_MAX)


def reported_status(meta: Mapping[str, str]) -> str:
    """Return the status that the client has registered."""
    status = meta.get("eureka.status", "UP")
    return status if status in STATUSES else "UP"


def shown_status(spec: Instance, meta: Mapping[str, str]) -> str:
    """Return the status that Eureka clients see."""
    if spec.status != "not_ready":
        return "UP" if spec.status == "ready" else "OUT_OF_SERVICE"
    reported = reported_status(meta)
    return reported if STATUSES[reported] == "not_ready" else "DOWN"


def names(spec: Instance, meta: Mapping[str, str], consul_name: str) -> tuple[str, str]:
    """Return the application and ID of an instance. A spelling counts only if it maps to the stored name."""
    app = meta.get(consul_names.SPELLING_META) or (spec.mirror and spec.mirror.name) or consul_name
    id = meta.get("eureka.instanceId")
    return (
        (app if app and consul_names.label(app) == spec.service else spec.service).upper(),
        id if id and consul_names.plain_id(id) == spec.id else spec.id,
    )


def vips(app: str, record: InstanceRecord) -> dict[str, str]:
    """Return the virtual addresses, by which Spring looks instances up. Each is a comma-separated list.

    They attract another application's calls. Only a native registration, which has a lease, is authorized for that.
    """
    meta = dict(record.spec.meta) if record.lease and not record.spec.is_mirrored else {}
    return {field: meta.get(PREFIX + field) or app.lower() for field in _VIPS}


def _address(spec: Instance) -> str:
    """Return the address that most clients can reach: one that is in all networks, and IPv4 before IPv6."""
    networks = spec.networks or (None,) * len(spec.addresses)
    return min(zip(spec.addresses, networks, strict=True), key=lambda pair: (bool(pair[1]), ":" in pair[0]))[0]


def _ports(spec: Instance, meta: Mapping[str, str]) -> dict[str, object]:
    """Return ``port`` and ``securePort``. Spring calls the secure one whenever that is enabled."""
    tcp = [port for port in spec.ports if port.protocol == "tcp"]
    enabled = {port.name: port.port for port in tcp if port.name in ("http", "https")}
    if tcp and not enabled:
        enabled["https" if meta.get("secure") == "true" else "http"] = tcp[0].port  # as in Spring Cloud Consul
    elif "http" in enabled and DIRTY not in meta:
        enabled.pop("https", None)  # its certificate is unlikely to have the instance's address
    return {
        field: {
            "$": enabled.get(name) or _stored_number(meta.get(PREFIX + field), default),
            "@enabled": "true" if name in enabled else "false",
        }
        for field, name, default in _PORTS
    }


def document(
    record: InstanceRecord, app: str, id: str, ttl_ms: int, action: str, xml_name: Callable[[str], str] | None
) -> dict[str, object]:
    """Return an instance as Eureka shows it. ``xml_name`` escapes the keys of metadata, and is ``None`` for JSON."""
    spec = record.spec
    meta, address, escape = dict(spec.meta), _address(spec), xml_name or str
    changed_ms = dirty_ms(meta)
    is_overridden = health.hold_of(spec.status) and reported_status(meta) != "OUT_OF_SERVICE"
    center: dict[str, object] = {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"}
    if aws := {escape(key[len(_AWS) :]): value for key, value in spec.meta if key.startswith(_AWS) and key != _AWS}:
        center = {"@class": "com.netflix.appinfo.AmazonInfo", "name": "Amazon", "metadata": aws}
    metadata = {escape(key): value for key, value in spec.meta if not key.startswith(PREFIX) and key not in _HIDDEN}
    return {
        "instanceId": id,
        "hostName": meta.get("eureka.hostName") or (f"[{address}]" if ":" in address else address),
        "app": app,
        "ipAddr": address,
        "status": shown_status(spec, meta),
        "overriddenstatus" if xml_name else "overriddenStatus": "OUT_OF_SERVICE" if is_overridden else "UNKNOWN",
        **_ports(spec, meta),
        "countryId": _stored_number(meta.get("eureka.countryId"), 1),
        "dataCenterInfo": center,
        "leaseInfo": {
            "renewalIntervalInSecs": _stored_number(meta.get("eureka.renewalIntervalInSecs"), _RENEWAL_S),
            "durationInSecs": ttl_ms // 1000 or _DURATION_S,
            "registrationTimestamp": changed_ms,
            "lastRenewalTimestamp": changed_ms,
            "evictionTimestamp": 0,
            "serviceUpTimestamp": changed_ms,
        },
        "metadata": metadata or {"@class": "java.util.Collections$EmptyMap"},
        **{field: meta[PREFIX + field] for field in _OPTIONAL if PREFIX + field in meta},
        **vips(app, record),
        "isCoordinatingDiscoveryServer": "false",
        "lastUpdatedTimestamp": str(changed_ms),
        "lastDirtyTimestamp": str(changed_ms),
        "actionType": action,
    }
