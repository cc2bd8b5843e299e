"""Convert between Eureka's instances and the registry's. No I/O.

A value that differs from the native field, or has none, is kept in the metadata as ``eureka.FIELD`` unless it is the
default. Any client can write such metadata through the native API, so an invalid value is read as the default.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from discovery.api.schema import codec
from discovery.base import limits
from discovery.base.model import Instance, InstanceRecord, Status
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.agents import Caller
from discovery.base.traffic import health, meta_keys
from discovery.integrations.eureka import overflow, usable

PREFIX: Final = "eureka."
DIRTY: Final = meta_keys.PROCESS_STAMP
"""When the client last changed its instance. Every instance that a Eureka client has registered has this key."""
STATUSES: Final[Mapping[str, Status]] = {
    "UP": "ready",
    "DOWN": "not_ready",
    "STARTING": "not_ready",
    "UNKNOWN": "not_ready",
    "OUT_OF_SERVICE": "draining",
}
_AWS: Final = "eureka.aws."
_ESCAPED: Final = "eureka.metadata."  # precedes a client's key that would otherwise have a meaning here
_HIDDEN: Final = ("@class", catalog_names.SPELLING_META)
_NUMBER: Final = re.compile(r"\s*([+-]?[0-9]{1,19})(\.[0-9]*)?\s*")
_INT_MAX: Final = 2**31 - 1
_LONG_MAX: Final = 2**63 - 1
_PORTS: Final = (("port", "http", 80), ("securePort", "https", 443))
_OPTIONAL: Final = ("appGroupName", "asgName", "homePageUrl", "statusPageUrl", "healthCheckUrl", "secureHealthCheckUrl")
_VIPS: Final = ("vipAddress", "secureVipAddress")
_PINNED: Final = frozenset(
    {DIRTY, catalog_names.SPELLING_META, *(PREFIX + field for field in ("instanceId", "status", *_VIPS))}
)
"""The keys that are read or authorized without unpacking the overflow."""


def service_of(app: str) -> str:
    """Return the service of an application: its name in lower case if that is valid, or else a label with a digest."""
    return catalog_names.labels(app)[-1]


def status_name(field: str, value: object) -> str:
    """Return a valid Eureka status. Raises InvalidInput."""
    name = codec.text(field, value).upper()
    if name not in STATUSES:
        codec.reject(field, f"must be one of {', '.join(STATUSES)}", value)
    return name


def _integer(value: object, maximum: int = _INT_MAX) -> int | None:
    """Return the whole part of a number, which may be text, or ``None`` if a Java client could not read it."""
    match = _NUMBER.fullmatch(str(value))
    if match is None:
        return None
    number = int(match[1])
    return number if abs(number) <= maximum else None


def _positive(value: object, default: int, maximum: int = _INT_MAX) -> int:
    number = _integer(value, maximum) or 0
    return number if number > 0 else default


def timestamp_ms(value: object) -> int:
    """Return a client's timestamp, or 0 if it is missing or invalid."""
    return _positive(value, 0, _LONG_MAX)


def _is_reserved(key: str) -> bool:
    return key.startswith(PREFIX) or key in _HIDDEN


# From Eureka


class Registration(NamedTuple):
    """A registration for the native API. ``is_drained`` marks a copy of an instance that an operator has overridden."""

    id: str
    body: dict[str, Any]
    is_drained: bool
    is_relayed: bool


def _object(fields: Mapping[str, Any], name: str) -> dict[str, Any]:
    value = fields.get(name) or {}
    if isinstance(value, str) and value.isspace():  # an empty XML element
        return {}
    if not isinstance(value, dict):
        codec.reject(name, "must be an object", value)
    return value


def _as_text(value: object) -> str:
    return value if isinstance(value, str) else codec.encode(value).decode()


def _text(fields: Mapping[str, Any], name: str, *, is_required: bool = False) -> str:
    value = fields.get(name)
    if isinstance(value, int | float):
        value = _as_text(value)
    text = codec.text(name, value or "")
    if is_required and not text.strip():
        codec.reject(name, "is required")
    if PREFIX + name in _PINNED and len(text) > limits.META_VALUE_CHARS_MAX:
        codec.reject(name, f"must be at most {limits.META_VALUE_CHARS_MAX} characters", text)
    return text


def _pairs(metadata: Mapping[str, object]) -> dict[str, str]:
    return {key: _as_text(value) for key, value in metadata.items() if key != "@class" and value is not None}


def _user_meta(metadata: Mapping[str, object]) -> dict[str, str]:
    return {_ESCAPED + key if _is_reserved(key) else key: value for key, value in _pairs(metadata).items()}


def _port(fields: Mapping[str, Any], field: str) -> tuple[int | None, bool]:
    """Return the number of a port if it has one, and whether it is enabled."""
    value = fields.get(field)
    port = value if isinstance(value, dict) else {"$": value}
    enabled = port.get("@enabled", field == "port")  # by default, only the plain port is enabled
    return _integer(port.get("$")), str(enabled).lower() == "true"


def _status(fields: Mapping[str, Any]) -> str:
    name = _text(fields, "status").upper() or "UP"
    return name if name in STATUSES else "UNKNOWN"


def _stated(fields: Mapping[str, Any], forwarded_for: str) -> usable.Stated:
    ports = {}
    for field, name, _ in _PORTS:
        port, is_enabled = _port(fields, field)
        if port is not None and is_enabled:
            ports[name] = port
    lease = _object(fields, "leaseInfo")
    return usable.Stated(
        host_name=_text(fields, "hostName", is_required=True),
        ip_addr=_text(fields, "ipAddr", is_required=True),
        ports=ports,
        duration_s=_positive(lease.get("durationInSecs"), usable.DURATION_S),
        renewal_s=_positive(lease.get("renewalIntervalInSecs"), 0),
        is_copy=timestamp_ms(lease.get("registrationTimestamp")) > 0,  # a server sets it
        forwarded_for=forwarded_for,
    )


def _instance(document: object) -> dict[str, Any]:
    fields = _object(document, "instance") if isinstance(document, dict) else {}
    if not fields:
        codec.reject("instance", "is required")
    return fields


def _aws(fields: Mapping[str, Any]) -> dict[str, str]:
    return _pairs(_object(_object(fields, "dataCenterInfo"), "metadata"))


def _id(fields: Mapping[str, Any]) -> str:
    stated = _text(fields, "instanceId").strip()
    return stated or _aws(fields).get("instance-id") or _text(fields, "hostName", is_required=True)


def stored_id(document: object) -> str:
    """Return the native ID in a registration, whose other fields may be invalid. Raises InvalidInput."""
    return catalog_names.plain_id(_id(_instance(document)))


def field_of(key: str) -> str:
    """Return the field of a registration that a key of the stored metadata comes from."""
    if key == catalog_names.SPELLING_META:
        return "app"
    if key.startswith(_AWS):
        return f"dataCenterInfo.metadata.{key.removeprefix(_AWS)}"
    return key.removeprefix(PREFIX) if key.startswith(PREFIX) else f"metadata.{key}"


def registration(app: str, document: object, caller: Callable[[], Caller], forwarded_for: str) -> Registration:
    """Convert the body of a registration. The last two arguments are for :mod:`.usable`. Raises InvalidInput."""
    fields = _instance(document)
    stated = _stated(fields, forwarded_for)
    if _text(fields, "app", is_required=True).upper() != app.upper():
        codec.reject("app", "must be the application in the path", fields["app"])
    if not _object(fields, "dataCenterInfo"):
        codec.reject("dataCenterInfo", "is required")
    aws = _aws(fields)
    id = _id(fields)
    is_drained = "OUT_OF_SERVICE" in (fields.get("overriddenStatus"), fields.get("overriddenstatus"))
    status = "UP" if is_drained else _status(fields)
    derived = usable.derive(stated, caller)

    originals: list[tuple[str, object, object]] = [  # field, value, default
        ("instanceId", id, catalog_names.plain_id(id)),
        ("ipAddr", stated.ip_addr, derived.address),
        ("hostName", stated.host_name, derived.address),
        ("status", status, "UP"),
        ("countryId", _positive(fields.get("countryId"), 1), 1),
        ("durationInSecs", stated.duration_s, derived.ttl_s),
        ("renewalIntervalInSecs", stated.renewal_s or None, usable.RENEWAL_S),
        *((field, _text(fields, field), app.lower()) for field in _VIPS),
        *((field, _text(fields, field), "") for field in _OPTIONAL),
    ]
    for field, name, default_port in _PORTS:
        if name not in derived.ports:
            number, _ = _port(fields, field)
            originals.append((field, number, default_port))
            originals.append((f"{field}.enabled", name in stated.ports, False))
    meta = _user_meta(_object(fields, "metadata"))
    meta |= {PREFIX + field: _as_text(value) for field, value, default in originals if value not in (None, "", default)}
    meta |= {_AWS + key: value for key, value in aws.items()}
    meta[DIRTY] = str(timestamp_ms(fields.get("lastDirtyTimestamp")))
    if service_of(app) != app.lower():
        meta[catalog_names.SPELLING_META] = app.lower()

    packed = overflow.pack(meta, _PINNED, field_of)
    body = {"ports": derived.ports, "ttl": derived.ttl_s, "status": STATUSES[status], "meta": packed}
    if derived.address:
        body["address"] = derived.address
    return Registration(catalog_names.plain_id(id), body, is_drained, stated.is_relayed)


def updated_meta(spec: Instance, metadata: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    """Return the metadata of an instance with a client's further pairs. Raises InvalidInput."""
    meta = overflow.unpack(spec.meta, _PINNED) | _user_meta(metadata)
    return tuple(sorted(overflow.pack(meta, _PINNED, field_of).items()))


# To Eureka


def dirty_ms(meta: Mapping[str, str]) -> int:
    """Return the client's timestamp of the stored registration, or 0."""
    return timestamp_ms(meta.get(DIRTY))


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
    app = meta.get(catalog_names.SPELLING_META) or (spec.mirror and spec.mirror.name) or consul_name
    id = meta.get("eureka.instanceId")
    return (
        (app if app and catalog_names.label(app) == spec.service else spec.service).upper(),
        id if id and catalog_names.plain_id(id) == spec.id else spec.id,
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
    shown: dict[str, object] = {}
    for field, name, default in _PORTS:
        number = enabled.get(name) or _integer(meta.get(PREFIX + field))
        if number is None:
            number = default
        is_enabled = name in enabled or meta.get(f"{PREFIX}{field}.enabled") == "true"
        shown[field] = {"$": number, "@enabled": "true" if is_enabled else "false"}
    return shown


def _below(prefix: str, meta: Mapping[str, str]) -> dict[str, str]:
    return {key.removeprefix(prefix): value for key, value in meta.items() if key.startswith(prefix)}


def document(
    record: InstanceRecord, app: str, id: str, ttl_ms: int, action: str, xml_name: Callable[[str], str] | None
) -> dict[str, object]:
    """Return an instance as Eureka shows it. ``xml_name`` escapes the keys of metadata, and is ``None`` for JSON."""
    spec = record.spec
    meta = overflow.unpack(spec.meta, _PINNED)
    address = _address(spec)
    escape = xml_name or str
    changed_ms = dirty_ms(meta)
    is_overridden = health.hold_of(spec.status) and reported_status(meta) != "OUT_OF_SERVICE"
    center: dict[str, object] = {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"}
    aws = {escape(key): value for key, value in _below(_AWS, meta).items() if key}
    if aws:
        center = {"@class": "com.netflix.appinfo.AmazonInfo", "name": "Amazon", "metadata": aws}
    own = {key: value for key, value in meta.items() if not _is_reserved(key)} | _below(_ESCAPED, meta)
    metadata = {escape(key): value for key, value in own.items() if key not in ("", "@class")}
    return {
        "instanceId": id,
        "hostName": meta.get("eureka.hostName") or (f"[{address}]" if ":" in address else address),
        "app": app,
        "ipAddr": meta.get("eureka.ipAddr") or address,
        "status": shown_status(spec, meta),
        "overriddenstatus" if xml_name else "overriddenStatus": "OUT_OF_SERVICE" if is_overridden else "UNKNOWN",
        **_ports(spec, meta),
        "countryId": _positive(meta.get("eureka.countryId"), 1),
        "dataCenterInfo": center,
        "leaseInfo": {
            "renewalIntervalInSecs": _positive(meta.get("eureka.renewalIntervalInSecs"), usable.RENEWAL_S),
            "durationInSecs": _positive(meta.get("eureka.durationInSecs"), ttl_ms // 1000 or usable.DURATION_S),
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
