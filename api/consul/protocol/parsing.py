"""Bodies of registrations as Consul's clients send them, judged: folded JSON to records. Pure.

What cannot be honoured is refused by name, never passed over: a client that was told 200 relies on it.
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
    "http",
    "tcp",
    "udp",
    "grpc",
    "h2ping",
    "aliasnode",
    "aliasservice",
    "dockercontainerid",
    "osservice",
)
_SCRIPT_FIELDS: Final = ("args", "script", "scriptargs")
_WEIGHT_MAX: Final = 65_535


class ServiceRegistration(msgspec.Struct, frozen=True):
    """A service that is to be registered."""

    record: ServiceRecord
    address: str
    port: int
    checks: tuple[CheckRecord, ...]


def service(node: str, fields: Mapping[str, Any], requester: str, *, catalog: bool = False) -> ServiceRegistration:
    """The service of a folded body: of ``agent/service/register``, or ``Service`` of ``catalog/register``.

    Args:
        requester: the address that counts when the body names none.
        catalog: the service's name stands in ``Service`` instead of ``Name``.

    Raises:
        Refusal: a field that cannot be.
    """
    _check_scope(fields)
    name = string_field(fields, "Service" if catalog else "Name")
    if not name:
        reject("Missing service name")
    for kind in ("kind", "connect", "proxy"):
        if fields.get(kind) not in (None, "", {}, "typical") and not is_empty(fields[kind]):
            reject(f"{kind} is not supported: there is no service mesh here")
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
    given = [check for check in (fields.get("check"), *list_field(fields, "Checks")) if check]
    checks = [
        _check(node, one, f"service:{id}" if len(given) == 1 else f"service:{id}:{number}", record)
        for number, one in enumerate(given, 1)
    ]
    _check_unique_ids(checks)
    port = _integer("Port", _or_zero(fields.get("port")), validation.PORT_MAX)
    return ServiceRegistration(record, _address(string_field(fields, "Address") or requester), port, tuple(checks))


def node(fields: Mapping[str, Any]) -> NodeRecord:
    """The node of a folded ``catalog/register``. Raises :class:`Refusal`."""
    _check_scope(fields)
    name, address = string_field(fields, "Node"), string_field(fields, "Address")
    if not name or not address:
        reject("Must provide node and address")
    return NodeRecord(
        _check_name("Node", name), address, string_field(fields, "ID"),
        {kind: str(one) for kind, one in object_field(fields, "TaggedAddresses").items()},
        string_map(fields, "NodeMeta"),
    )  # fmt: skip


def check(node: str, fields: Mapping[str, Any], service: ServiceRecord | None) -> CheckRecord:
    """A check that is registered by itself, of a service or (``None``) of a node. Raises :class:`Refusal`."""
    _check_scope(fields)
    id = string_field(fields, "ID") or string_field(fields, "CheckID") or string_field(fields, "Name")
    if not id:
        reject("Missing check name")
    return _check(node, fields, id, service)


def _check(node: str, given: object, id: str, service: ServiceRecord | None) -> CheckRecord:
    if not isinstance(given, Mapping):
        reject("Request decode failed: a check must be an object")
    fields: Mapping[str, Any] = given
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
    """As Go's clients can read them back: for one that they cannot they refuse the whole list that it is in."""
    given = {name: fields[name] for name in ("interval", "timeout") if fields.get(name) is not None}
    return {name: f"{duration_ms(name.capitalize(), value)}ms" for name, value in given.items()}


def _kind(fields: Mapping[str, Any]) -> str:
    """``ttl``; ``script``, which is listed and never run; empty for one that its client reports by ``catalog``."""
    run = next((name for name in _ACTIVE_CHECK_FIELDS if fields.get(name)), None)
    if run is not None:
        reject(f"A check of kind {run} is not run here: register a TTL check, and pass it from where the service runs")
    if fields.get("ttl") not in (None, "", 0):
        return "ttl"
    return "script" if any(fields.get(name) for name in _SCRIPT_FIELDS) else ""


def status(text: str) -> Status:
    """A check's status. Raises :class:`Refusal`."""
    for one in STATUSES:
        if text == one:
            return one
    reject(f"Invalid check status: {text[:40]!r}, must be one of {', '.join(STATUSES)}")


def _check_scope(fields: Mapping[str, Any]) -> None:
    """There is one namespace, partition and datacenter, and no peer."""
    for name in ("namespace", "partition"):
        if fields.get(name) not in (None, "", "default"):
            reject(f"{name} must be default: there are no others")
    if fields.get("datacenter") not in (None, "", "dc1"):
        reject("No path to datacenter", 500)
    if fields.get("peername"):
        reject("PeerName is not supported: there is no peering")


def is_empty(value: object) -> bool:
    """Whether a value says nothing, or an object nothing in any field: Go's clients send all fields of a struct."""
    if isinstance(value, Mapping):
        return all(map(is_empty, value.values()))
    return value in (None, "", False, 0, [])


def _address(text: str) -> str:
    address = validation.canonical_address(text)
    try:
        ipaddress.ip_address(address)
    except ValueError:
        reject(f"Invalid service address: {text[:60]!r} is no IP address; names are not resolved here")
    if rule := validation.address_rule(address):
        reject(f"Invalid service address: {text[:60]!r} {rule}")
    return address


def _check_name(name: str, text: str) -> str:
    if len(text) > limits.CONSUL_NAME_CHARS_MAX or not text.isprintable():
        reject(f"Invalid {name}: must be 1..{limits.CONSUL_NAME_CHARS_MAX} printable characters")
    return text


def list_field(fields: Mapping[str, Any], name: str) -> list[Any]:
    """A list of a folded body, empty when absent. Raises :class:`Refusal`."""
    found = fields.get(fold(name))
    found = [] if found is None else found
    if not isinstance(found, list):
        reject(f"Request decode failed: {name} must be a list")
    if len(found) > limits.CONSUL_LIST_MAX:
        reject(f"Invalid {name}: must be at most {limits.CONSUL_LIST_MAX} items")
    return found


def string_list(fields: Mapping[str, Any], name: str) -> list[str]:
    """A list of strings, each as long as a tag may be. Raises :class:`Refusal`."""
    found = list_field(fields, name)
    if not all(isinstance(one, str) and len(one) <= limits.TAG_CHARS_MAX for one in found):
        reject(f"Invalid {name}: must hold strings of at most {limits.TAG_CHARS_MAX} characters")
    return found


def object_field(fields: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """An object within a body, empty when it is not there. Raises :class:`Refusal`."""
    found = fields.get(fold(name))
    found = {} if found is None else found
    if not isinstance(found, Mapping):
        reject(f"Request decode failed: {name} must be an object")
    return found


def string_map(fields: Mapping[str, Any], name: str) -> dict[str, str]:
    """An object of strings, as metadata are. Raises :class:`Refusal`."""
    found = object_field(fields, name)
    if not all(isinstance(one, str) for one in found.values()):
        reject(f"Request decode failed: {name} must hold strings")
    if faults := validation.meta(tuple(sorted(found.items()))):
        reject(f"Invalid {name}: {faults[0].rule}")
    return dict(found)


def _tagged_addresses(fields: Mapping[str, Any]) -> dict[str, Any]:
    """``{"lan": {"Address", "Port"}}``, the inner names as Consul writes them."""
    found: dict[str, Any] = {}
    for name, given in object_field(fields, "TaggedAddresses").items():
        one = fold_keys(given)
        if not isinstance(one, Mapping):
            reject("Request decode failed: TaggedAddresses must hold objects")
        port = _integer(f"TaggedAddresses.{name}.Port", _or_zero(one.get("port")), validation.PORT_MAX)
        found[name] = {"Address": string_field(one, "Address"), "Port": port}
    return found


def _integer(name: str, value: object, most: int) -> int:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= most:
        reject(f"Invalid {name}: must be a whole number 0..{most}")
    return value


def _or_zero(value: object) -> object:
    return 0 if value is None else value


def bool_field(fields: Mapping[str, Any], name: str) -> bool:
    """A boolean, false when it is not there. Raises :class:`Refusal`."""
    value = fields.get(fold(name), False)
    if not isinstance(value, bool | None):
        reject(f"Request decode failed: {name} must be true or false")
    return bool(value)


def _check_unique_ids(checks: Iterable[CheckRecord]) -> None:
    found = [one.id for one in checks]
    if len(set(found)) != len(found):
        reject("Invalid checks: a check id stands twice")
