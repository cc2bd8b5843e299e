"""Validate Consul registration bodies and convert them to records. No I/O.

The bodies are *folded*: their field names are in lower case and without underscores. An unsupported feature is rejected
with its name and never ignored, because a client that gets 200 relies on it.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from discovery import limits
from discovery.api.consul.protocol import names
from discovery.api.consul.protocol.records import STATUSES, CheckRecord, NodeRecord, ServiceRecord, Status
from discovery.api.consul.protocol.request import duration_ms, fold, fold_keys, reject, string_field
from discovery.core import validation

TTL_MS_MIN: Final = limits.LEASE_TTL_MS_MIN
_ACTIVE_CHECK_FIELDS: Final = (
    "http", "tcp", "udp", "grpc", "h2ping", "aliasnode", "aliasservice", "dockercontainerid", "osservice",
)  # fmt: skip
_SCRIPT_FIELDS: Final = ("args", "script", "scriptargs")
_WEIGHT_MAX: Final = 65_535


class ServiceRegistration(msgspec.Struct, frozen=True):
    """A validated service registration."""

    record: ServiceRecord
    address: str
    port: int
    checks: tuple[CheckRecord, ...]


def service(
    node: str, fields: Mapping[str, Any], default_address: str, *, catalog: bool = False
) -> ServiceRegistration:
    """Parse the folded body of ``agent/service/register``, or the ``Service`` object of ``catalog/register``.

    Args:
        default_address: the address to use if the body has none.
        catalog: the name is in the field ``Service`` instead of ``Name``.

    Raises:
        ConsulError: if a field is invalid or unsupported.
    """
    _check_scope(fields)
    name = string_field(fields, "Service" if catalog else "Name")
    if not name:
        reject("Missing service name")
    for kind in ("kind", "connect", "proxy"):
        if fields.get(kind) not in (None, "", {}, "typical") and not is_empty(fields[kind]):
            reject(f"{kind} is not supported: service mesh features are not implemented")
    id = string_field(fields, "ID") or name
    tags = string_list(fields, "Tags")
    weights = fold_keys(object_field(fields, "Weights"))
    record = ServiceRecord(
        node=node,
        id=_check_name("ID", id),
        label=names.label(_check_name("Name", name)),
        name=name,
        meta=string_map(fields, "Meta"),
        tags=tuple(tags),
        passing=_integer("Weights.Passing", weights.get("passing", 1), _WEIGHT_MAX),
        warning=_integer("Weights.Warning", weights.get("warning", 1), _WEIGHT_MAX),
        enable_tag_override=bool_field(fields, "EnableTagOverride"),
        tagged_addresses=_tagged_addresses(fields),
    )
    check_bodies = [check for check in (fields.get("check"), *list_field(fields, "Checks")) if check]
    checks = [
        _check(node, body, f"service:{id}" if len(check_bodies) == 1 else f"service:{id}:{number}", record)
        for number, body in enumerate(check_bodies, 1)
    ]
    _check_unique_ids(checks)
    port = _integer("Port", _or_zero(fields.get("port")), validation.PORT_MAX)
    return ServiceRegistration(
        record, _address(string_field(fields, "Address") or default_address), port, tuple(checks)
    )


def node(fields: Mapping[str, Any]) -> NodeRecord:
    """Parse the node in the folded body of ``catalog/register``. Raises :class:`ConsulError`."""
    _check_scope(fields)
    name, address = string_field(fields, "Node"), string_field(fields, "Address")
    if not name or not address:
        reject("Must provide node and address")
    return NodeRecord(
        _check_name("Node", name), address, string_field(fields, "ID"),
        {kind: str(value) for kind, value in object_field(fields, "TaggedAddresses").items()},
        string_map(fields, "NodeMeta"),
    )  # fmt: skip


def check(node: str, fields: Mapping[str, Any], service: ServiceRecord | None) -> CheckRecord:
    """Parse a separately registered check of a service, or of the node if ``service`` is ``None``."""
    _check_scope(fields)
    id = string_field(fields, "ID") or string_field(fields, "CheckID") or string_field(fields, "Name")
    if not id:
        reject("Missing check name")
    return _check(node, fields, id, service)


def _check(node: str, body: object, id: str, service: ServiceRecord | None) -> CheckRecord:
    if not isinstance(body, Mapping):
        reject("Request decode failed: a check must be an object")
    fields: Mapping[str, Any] = body
    kind = _kind(fields)
    ttl_ms = max(TTL_MS_MIN, duration_ms("TTL", fields["ttl"])) if kind == "ttl" else 0
    if ttl_ms > limits.LEASE_TTL_MS_MAX:
        reject(f"Invalid TTL: must be at most {limits.LEASE_TTL_MS_MAX // 3_600_000}h")
    after = fields.get("deregistercriticalserviceafter")
    id = _check_name("CheckID", string_field(fields, "CheckID") or string_field(fields, "ID") or id)
    return CheckRecord(
        node=node,
        id=id,
        label=service.label if service else "",
        instance=names.instance_id(node, service.id) if service else node,
        name=string_field(fields, "Name") or (f"Service '{service.name}' check" if service else id),
        status=status(string_field(fields, "Status") or "critical"),
        notes=string_field(fields, "Notes"),
        output=string_field(fields, "Output"),
        service_id=service.id if service else "",
        service_name=service.name if service else "",
        kind=kind,
        ttl_ms=ttl_ms,
        deregister_after_ms=0 if after in (None, "") else duration_ms("DeregisterCriticalServiceAfter", after),
        definition={
            **{name: fields[name] for name in ("ttl", *_SCRIPT_FIELDS) if name in fields},
            **_durations(fields),
        },
    )


def _durations(fields: Mapping[str, Any]) -> dict[str, str]:
    """Normalize the interval and timeout to Go durations. Go clients reject a whole list if one of them is invalid."""
    values = {name: fields[name] for name in ("interval", "timeout") if fields.get(name) is not None}
    return {name: f"{duration_ms(name.capitalize(), value)}ms" for name, value in values.items()}


def _kind(fields: Mapping[str, Any]) -> str:
    """Return ``ttl``, ``script`` (listed but never run), or an empty string if a catalog client reports the status."""
    active = next((name for name in _ACTIVE_CHECK_FIELDS if fields.get(name)), None)
    if active is not None:
        reject(f"Check type {active} is not supported: register a TTL check, or register the service through /api/v1")
    if fields.get("ttl") not in (None, "", 0):
        return "ttl"
    return "script" if any(fields.get(name) for name in _SCRIPT_FIELDS) else ""


def status(text: str) -> Status:
    """Parse a check status. Raises :class:`ConsulError`."""
    for candidate in STATUSES:
        if text == candidate:
            return candidate
    reject(f"Invalid check status: {text[:40]!r}, must be one of {', '.join(STATUSES)}")


def _check_scope(fields: Mapping[str, Any]) -> None:
    """Reject any namespace, partition or datacenter other than the default, and any peer."""
    for name in ("namespace", "partition"):
        if fields.get(name) not in (None, "", "default"):
            reject(f"{name} must be default: no other value is supported")
    if fields.get("datacenter") not in (None, "", "dc1"):
        reject("No path to datacenter", 500)
    if fields.get("peername"):
        reject("PeerName is not supported: cluster peering is not implemented")


def is_empty(value: object) -> bool:
    """Return whether a value is a zero value, or an object of zero values. Go clients send every field of a struct."""
    if isinstance(value, Mapping):
        return all(map(is_empty, value.values()))
    return value in (None, "", False, 0, [])


def _address(text: str) -> str:
    address = validation.canonical_address(text)
    try:
        ipaddress.ip_address(address)
    except ValueError:
        reject(f"Invalid service address: {text[:60]!r} is not an IP address; host names are not supported")
    if rule := validation.address_rule(address):
        reject(f"Invalid service address: {text[:60]!r} {rule}")
    return address


def _check_name(name: str, text: str) -> str:
    if len(text) > limits.CONSUL_NAME_CHARS_MAX or not text.isprintable():
        reject(f"Invalid {name}: must be 1..{limits.CONSUL_NAME_CHARS_MAX} printable characters")
    return text


def list_field(fields: Mapping[str, Any], name: str) -> list[Any]:
    """Return a list field of a folded body, or an empty list. Raises :class:`ConsulError`."""
    value = fields.get(fold(name))
    value = [] if value is None else value
    if not isinstance(value, list):
        reject(f"Request decode failed: {name} must be a list")
    if len(value) > limits.CONSUL_LIST_MAX:
        reject(f"Invalid {name}: must be at most {limits.CONSUL_LIST_MAX} items")
    return value


def string_list(fields: Mapping[str, Any], name: str) -> list[str]:
    """Return a list of strings, each limited to the length of a tag. Raises :class:`ConsulError`."""
    values = list_field(fields, name)
    if not all(isinstance(value, str) and len(value) <= limits.TAG_CHARS_MAX for value in values):
        reject(f"Invalid {name}: must contain strings of at most {limits.TAG_CHARS_MAX} characters")
    return values


def object_field(fields: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """Return an object field of a folded body, or an empty object. Raises :class:`ConsulError`."""
    value = fields.get(fold(name))
    value = {} if value is None else value
    if not isinstance(value, Mapping):
        reject(f"Request decode failed: {name} must be an object")
    return value


def string_map(fields: Mapping[str, Any], name: str) -> dict[str, str]:
    """Return a metadata field: an object with string values. Raises :class:`ConsulError`."""
    mapping = object_field(fields, name)
    if not all(isinstance(value, str) for value in mapping.values()):
        reject(f"Request decode failed: {name} must contain strings")
    if errors := validation.meta(tuple(sorted(mapping.items()))):
        reject(f"Invalid {name}: {errors[0].rule}")
    return dict(mapping)


def _tagged_addresses(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Parse ``TaggedAddresses`` into ``{"lan": {"Address", "Port"}}``, with Consul's spelling of the inner fields."""
    addresses: dict[str, Any] = {}
    for name, value in object_field(fields, "TaggedAddresses").items():
        inner = fold_keys(value)
        if not isinstance(inner, Mapping):
            reject("Request decode failed: TaggedAddresses must contain objects")
        port = _integer(f"TaggedAddresses.{name}.Port", _or_zero(inner.get("port")), validation.PORT_MAX)
        addresses[name] = {"Address": string_field(inner, "Address"), "Port": port}
    return addresses


def _integer(name: str, value: object, maximum: int) -> int:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= maximum:
        reject(f"Invalid {name}: must be an integer from 0 to {maximum}")
    return value


def _or_zero(value: object) -> object:
    return 0 if value is None else value


def bool_field(fields: Mapping[str, Any], name: str) -> bool:
    """Return a boolean field of a folded body, false by default. Raises :class:`ConsulError`."""
    value = fields.get(fold(name), False)
    if not isinstance(value, bool | None):
        reject(f"Request decode failed: {name} must be true or false")
    return bool(value)


def _check_unique_ids(checks: Iterable[CheckRecord]) -> None:
    ids = [check.id for check in checks]
    if len(set(ids)) != len(ids):
        reject("Invalid checks: duplicate check ID")
