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
from discovery.api.consul.protocol.request import duration_ms, fold, folded, refuse, text_of
from discovery.core import validation

TTL_MS_MIN: Final = limits.LEASE_TTL_MS_MIN
_RUN: Final = ("http", "tcp", "udp", "grpc", "h2ping", "aliasnode", "aliasservice", "dockercontainerid", "osservice")
_SCRIPT: Final = ("args", "script", "scriptargs")
_WEIGHT_MAX: Final = 65_535


class Service(msgspec.Struct, frozen=True):
    """A service that is to be registered."""

    record: ServiceRecord
    address: str
    port: int
    checks: tuple[CheckRecord, ...]


def service(node: str, fields: Mapping[str, Any], requester: str, *, catalog: bool = False) -> Service:
    """The service of a folded body: of ``agent/service/register``, or ``Service`` of ``catalog/register``.

    Args:
        requester: the address that counts when the body names none.
        catalog: the service's name stands in ``Service`` instead of ``Name``.

    Raises:
        Refusal: a field that cannot be.
    """
    _only_ours(fields)
    name = text_of(fields, "Service" if catalog else "Name")
    if not name:
        refuse("Missing service name")
    for kind in ("kind", "connect", "proxy"):
        if fields.get(kind) not in (None, "", {}, "typical") and not says_nothing(fields[kind]):
            refuse(f"{kind} is not supported: there is no service mesh here")
    id = text_of(fields, "ID") or name
    tags = texts(fields, "Tags")
    weights = folded(fields_within(fields, "Weights"))
    record = ServiceRecord(
        node=node,
        id=_bounded("ID", id),
        label=names.label(_bounded("Name", name)),
        name=name,
        meta=text_map(fields, "Meta"),
        tags=tuple(tags),
        passing=_whole("Weights.Passing", weights.get("passing", 1), _WEIGHT_MAX),
        warning=_whole("Weights.Warning", weights.get("warning", 1), _WEIGHT_MAX),
        enable_tag_override=flag(fields, "EnableTagOverride"),
        tagged_addresses=_tagged(fields),
    )
    given = [check for check in (fields.get("check"), *items(fields, "Checks")) if check]
    checks = [
        _check(node, one, f"service:{id}" if len(given) == 1 else f"service:{id}:{number}", record)
        for number, one in enumerate(given, 1)
    ]
    _distinct(checks)
    port = _whole("Port", _or_zero(fields.get("port")), validation.PORT_MAX)
    return Service(record, _address(text_of(fields, "Address") or requester), port, tuple(checks))


def node(fields: Mapping[str, Any]) -> NodeRecord:
    """The node of a folded ``catalog/register``. Raises :class:`Refusal`."""
    _only_ours(fields)
    name, address = text_of(fields, "Node"), text_of(fields, "Address")
    if not name or not address:
        refuse("Must provide node and address")
    return NodeRecord(
        _bounded("Node", name), address, text_of(fields, "ID"),
        {kind: str(one) for kind, one in fields_within(fields, "TaggedAddresses").items()},
        text_map(fields, "NodeMeta"),
    )  # fmt: skip


def check(node: str, fields: Mapping[str, Any], service: ServiceRecord | None) -> CheckRecord:
    """A check that is registered by itself, of a service or (``None``) of a node. Raises :class:`Refusal`."""
    _only_ours(fields)
    id = text_of(fields, "ID") or text_of(fields, "CheckID") or text_of(fields, "Name")
    if not id:
        refuse("Missing check name")
    return _check(node, fields, id, service)


def _check(node: str, given: object, id: str, service: ServiceRecord | None) -> CheckRecord:
    if not isinstance(given, Mapping):
        refuse("Request decode failed: a check must be an object")
    fields: Mapping[str, Any] = given
    kind = _kind(fields)
    ttl_ms = max(TTL_MS_MIN, duration_ms("TTL", fields["ttl"])) if kind == "ttl" else 0
    if ttl_ms > limits.LEASE_TTL_MS_MAX:
        refuse(f"Invalid TTL: must be at most {limits.LEASE_TTL_MS_MAX // 3_600_000}h")
    after = fields.get("deregistercriticalserviceafter")
    id = _bounded("CheckID", text_of(fields, "CheckID") or text_of(fields, "ID") or id)
    return CheckRecord(
        node=node,
        id=id,
        label=service.label if service else "",
        instance=names.instance_id(node, service.id) if service else node,
        name=text_of(fields, "Name") or (f"Service '{service.name}' check" if service else id),
        status=status(text_of(fields, "Status") or "critical"),
        notes=text_of(fields, "Notes"),
        output=text_of(fields, "Output"),
        service_id=service.id if service else "",
        service_name=service.name if service else "",
        kind=kind,
        ttl_ms=ttl_ms,
        deregister_after_ms=0 if after in (None, "") else duration_ms("DeregisterCriticalServiceAfter", after),
        definition={**{name: fields[name] for name in ("ttl", *_SCRIPT) if name in fields}, **_times(fields)},
    )


def _times(fields: Mapping[str, Any]) -> dict[str, str]:
    """As Go's clients can read them back: for one that they cannot they refuse the whole list that it is in."""
    given = {name: fields[name] for name in ("interval", "timeout") if fields.get(name) is not None}
    return {name: f"{duration_ms(name.capitalize(), value)}ms" for name, value in given.items()}


def _kind(fields: Mapping[str, Any]) -> str:
    """``ttl``; ``script``, which is listed and never run; empty for one that its client reports by ``catalog``."""
    run = next((name for name in _RUN if fields.get(name)), None)
    if run is not None:
        refuse(f"A check of kind {run} is not run here: register a TTL check, and pass it from where the service runs")
    if fields.get("ttl") not in (None, "", 0):
        return "ttl"
    return "script" if any(fields.get(name) for name in _SCRIPT) else ""


def status(text: str) -> Status:
    """A check's status. Raises :class:`Refusal`."""
    for one in STATUSES:
        if text == one:
            return one
    refuse(f"Invalid check status: {text[:40]!r}, must be one of {', '.join(STATUSES)}")


def _only_ours(fields: Mapping[str, Any]) -> None:
    """There is one namespace, partition and datacenter, and no peer."""
    for name in ("namespace", "partition"):
        if fields.get(name) not in (None, "", "default"):
            refuse(f"{name} must be default: there are no others")
    if fields.get("datacenter") not in (None, "", "dc1"):
        refuse("No path to datacenter", 500)
    if fields.get("peername"):
        refuse("PeerName is not supported: there is no peering")


def says_nothing(value: object) -> bool:
    """Whether a value says nothing, or an object nothing in any field: Go's clients send all fields of a struct."""
    if isinstance(value, Mapping):
        return all(map(says_nothing, value.values()))
    return value in (None, "", False, 0, [])


def _address(text: str) -> str:
    address = validation.canonical_address(text)
    try:
        ipaddress.ip_address(address)
    except ValueError:
        refuse(f"Invalid service address: {text[:60]!r} is no IP address; names are not resolved here")
    if rule := validation.address_rule(address):
        refuse(f"Invalid service address: {text[:60]!r} {rule}")
    return address


def _bounded(name: str, text: str) -> str:
    if len(text) > limits.CONSUL_NAME_CHARS_MAX or not text.isprintable():
        refuse(f"Invalid {name}: must be 1..{limits.CONSUL_NAME_CHARS_MAX} printable characters")
    return text


def items(fields: Mapping[str, Any], name: str) -> list[Any]:
    """A list of a folded body, empty when absent. Raises :class:`Refusal`."""
    found = fields.get(fold(name))
    found = [] if found is None else found
    if not isinstance(found, list):
        refuse(f"Request decode failed: {name} must be a list")
    if len(found) > limits.CONSUL_LIST_MAX:
        refuse(f"Invalid {name}: must be at most {limits.CONSUL_LIST_MAX} items")
    return found


def texts(fields: Mapping[str, Any], name: str) -> list[str]:
    """A list of strings, each as long as a tag may be. Raises :class:`Refusal`."""
    found = items(fields, name)
    if not all(isinstance(one, str) and len(one) <= limits.TAG_CHARS_MAX for one in found):
        refuse(f"Invalid {name}: must hold strings of at most {limits.TAG_CHARS_MAX} characters")
    return found


def fields_within(fields: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """An object within a body, empty when it is not there. Raises :class:`Refusal`."""
    found = fields.get(fold(name))
    found = {} if found is None else found
    if not isinstance(found, Mapping):
        refuse(f"Request decode failed: {name} must be an object")
    return found


def text_map(fields: Mapping[str, Any], name: str) -> dict[str, str]:
    """An object of strings, as metadata are. Raises :class:`Refusal`."""
    found = fields_within(fields, name)
    if not all(isinstance(one, str) for one in found.values()):
        refuse(f"Request decode failed: {name} must hold strings")
    if faults := validation.meta(tuple(sorted(found.items()))):
        refuse(f"Invalid {name}: {faults[0].rule}")
    return dict(found)


def _tagged(fields: Mapping[str, Any]) -> dict[str, Any]:
    """``{"lan": {"Address", "Port"}}``, the inner names as Consul writes them."""
    found: dict[str, Any] = {}
    for name, given in fields_within(fields, "TaggedAddresses").items():
        one = folded(given)
        if not isinstance(one, Mapping):
            refuse("Request decode failed: TaggedAddresses must hold objects")
        port = _whole(f"TaggedAddresses.{name}.Port", _or_zero(one.get("port")), validation.PORT_MAX)
        found[name] = {"Address": text_of(one, "Address"), "Port": port}
    return found


def _whole(name: str, value: object, most: int) -> int:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= most:
        refuse(f"Invalid {name}: must be a whole number 0..{most}")
    return value


def _or_zero(value: object) -> object:
    return 0 if value is None else value


def flag(fields: Mapping[str, Any], name: str) -> bool:
    """A boolean, false when it is not there. Raises :class:`Refusal`."""
    value = fields.get(fold(name), False)
    if not isinstance(value, bool | None):
        refuse(f"Request decode failed: {name} must be true or false")
    return bool(value)


def _distinct(checks: Iterable[CheckRecord]) -> None:
    found = [one.id for one in checks]
    if len(set(found)) != len(found):
        refuse("Invalid checks: a check id stands twice")
