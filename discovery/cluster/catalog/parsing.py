"""Validate Consul registration bodies and convert them to records. No I/O.

The bodies are *folded*: their field names are in lower case and without underscores. An unsupported feature is rejected
with its name and never ignored, because a client that gets 200 relies on it.
"""

import contextlib
import ipaddress
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from discovery.base.command import Sender
from discovery.base.reserved_keys import catalog_names
from discovery.base.reserved_keys.agents import Caller
from discovery.base.reserved_keys.catalog_records import (
    STATUSES,
    CheckRecord,
    NodeRecord,
    ServiceRecord,
    Status,
    instance_of,
)
from discovery.base.traffic.default_port import PREFERRED_NAME
from discovery.base.validation import address_rules, number_rules
from discovery.cluster.catalog import check_definition
from discovery.cluster.catalog.fields import (
    bool_field,
    check_name,
    fold,
    integer_field,
    is_empty,
    object_field,
    object_list,
    reject,
    string_field,
    string_list,
    string_map,
)

_WEIGHT_MAX: Final = 65_535
_DEFAULT_WEIGHTS: Final = (1, 1)
_MESH_FIELDS: Final = frozenset({"kind", "connect", "proxy", "proxydestination", "ai"})


class ServiceRegistration(msgspec.Struct, frozen=True):
    """A validated service registration.

    Args:
        address: a canonical IP address or host name; empty if the service inherits one.
        caller: the client of an agent registration.
        sender: the same client, as the holder of the instance.
    """

    record: ServiceRecord
    address: str
    port: int
    checks: tuple[CheckRecord, ...]
    caller: Caller | None = None
    sender: Sender | None = None


def service(
    node: str, fields: Mapping[str, Any], *, datacenter: str = catalog_names.DATACENTER, catalog: bool = False
) -> ServiceRegistration:
    """Parse the folded body of ``agent/service/register``, or the ``Service`` object of ``catalog/register``.

    Args:
        catalog: the name is in the field ``Service`` instead of ``Name``, and no agent runs the checks.

    Raises:
        ConsulError: if a field is invalid or unsupported.
    """
    check_scope(fields, datacenter)
    name = string_field(fields, "Service" if catalog else "Name")
    if not name:
        reject("Missing service name")
    if not _MESH_FIELDS.isdisjoint(fields):
        _reject_mesh(fields)
    id = string_field(fields, "ID") or name
    own_address = string_field(fields, "Address")
    passing, warning = _weights(fields, catalog=catalog)
    ports = _named_ports(fields)
    record = ServiceRecord(
        node=node,
        id=check_name("ID", id),
        label=catalog_names.label(check_name("Name", name)),
        name=name,
        meta=string_map(fields, "Meta"),
        tags=tuple(string_list(fields, "Tags")),
        passing=passing,
        warning=warning,
        enable_tag_override=bool_field(fields, "EnableTagOverride"),
        tagged_addresses=_tagged_addresses(fields),
        inherits_address=not own_address,
        extra=_extra_fields(fields, ports),
    )
    default = min(ports, key=lambda item: (not item["Default"], item["Name"].lower() != PREFERRED_NAME), default=None)
    return ServiceRegistration(
        record,
        address(own_address, "service address") if own_address else "",
        integer_field(fields, "Port", number_rules.PORT_MAX) or (default["Port"] if default else 0),
        _service_checks(record, fields, catalog=catalog),
    )


def _reject_mesh(fields: Mapping[str, Any]) -> None:
    """Reject a service mesh registration. Even an empty ``SidecarService`` asks for a proxy."""
    in_use = {
        "Kind": string_field(fields, "Kind") not in ("", "typical"),
        "Connect": object_field(fields, "Connect").get("sidecarservice") is not None,
    }
    for name in ("Connect", "Proxy", "ProxyDestination", "AI"):
        in_use[name] = in_use.get(name, False) or not is_empty(fields.get(fold(name)))
    if field := next(filter(in_use.get, in_use), None):
        reject(f"{field} is not supported: service mesh features are not implemented; register the service without it")


def _weights(fields: Mapping[str, Any], *, catalog: bool) -> tuple[int, int]:
    """Return the passing and the warning weight. The Go client sends zeros when its caller sets none."""
    weights = object_field(fields, "Weights")
    if not weights:
        return _DEFAULT_WEIGHTS
    passing, warning = (integer_field(weights, name, _WEIGHT_MAX, "Weights.") for name in ("Passing", "Warning"))
    if not passing and (catalog or not warning):
        return _DEFAULT_WEIGHTS
    return (1 if weights.get("passing") is None else passing), warning


def _named_ports(fields: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [
        {
            "Name": check_name("Ports.Name", string_field(item, "Name")),
            "Port": integer_field(item, "Port", number_rules.PORT_MAX, "Ports."),
            "Default": bool_field(item, "Default"),
        }
        for item in object_list(fields, "Ports")
    ]


def _extra_fields(fields: Mapping[str, Any], ports: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the fields that are stored as given and shown again, in Consul's JSON form."""
    locality = _locality(fields)
    if not (ports or locality or "socketpath" in fields):
        return {}
    extra = {
        "Ports": ports,
        "SocketPath": check_name("SocketPath", string_field(fields, "SocketPath")),
        "Locality": locality,
    }
    return {name: value for name, value in extra.items() if not is_empty(value)}


def _locality(fields: Mapping[str, Any]) -> dict[str, str]:
    """Return the ``Locality`` of a service or node in Consul's JSON form, which is empty for none."""
    given = object_field(fields, "Locality")
    if not given:
        return {}
    locality = {name: check_name(f"Locality.{name}", string_field(given, name)) for name in ("Region", "Zone")}
    return locality if any(locality.values()) else {}


def _service_checks(record: ServiceRecord, fields: Mapping[str, Any], *, catalog: bool) -> tuple[CheckRecord, ...]:
    if "check" not in fields and "checks" not in fields:
        return ()
    bodies = [object_field(fields, "Check"), *object_list(fields, "Checks")]
    bodies = [body for body in bodies if not check_definition.is_blank(body)]
    suffixes = [""] if len(bodies) == 1 else [f":{number + 1}" for number in range(len(bodies))]
    checks = tuple(
        _check(record.node, body, f"service:{record.id}{suffix}", record, catalog=catalog)
        for body, suffix in zip(bodies, suffixes, strict=True)
    )
    if len({check.id for check in checks}) != len(checks):
        reject("Invalid checks: duplicate check ID")
    return checks


def node(fields: Mapping[str, Any], datacenter: str = catalog_names.DATACENTER) -> NodeRecord:
    """Parse the node in the folded body of ``catalog/register``. Raises :class:`ConsulError`.

    Its address may be empty only with ``SkipNodeUpdate``.
    """
    check_scope(fields, datacenter)
    name, host = string_field(fields, "Node"), string_field(fields, "Address")
    if not name or not (bool_field(fields, "SkipNodeUpdate") or host):
        reject("Must provide node and address")
    tagged = {kind: "" if text is None else str(text) for kind, text in object_field(fields, "TaggedAddresses").items()}
    id, meta = string_field(fields, "ID"), string_map(fields, "NodeMeta")
    return NodeRecord(check_name("Node", name), _bare_ip(host), id, tagged, meta, locality=_locality(fields))


def check(
    node: str,
    fields: Mapping[str, Any],
    service: ServiceRecord | None,
    *,
    datacenter: str = catalog_names.DATACENTER,
    catalog: bool = False,
) -> CheckRecord:
    """Parse a separately registered check of a service, or of the node if ``service`` is ``None``.

    Args:
        catalog: the client reports the status itself, so the check needs no kind.
    """
    check_scope(fields, datacenter)
    id = string_field(fields, "ID") or string_field(fields, "CheckID") or string_field(fields, "Name")
    if not id:
        reject("Missing check name")
    return _check(node, fields, check_name("CheckID", id), service, catalog=catalog)


def _check(
    node: str, fields: Mapping[str, Any], default_id: str, service: ServiceRecord | None, *, catalog: bool
) -> CheckRecord:
    check_tenancy(fields)
    definition = check_definition.parse(fields, catalog=catalog)
    id = check_name("CheckID", string_field(fields, "CheckID") or string_field(fields, "ID")) or default_id
    initial_status = status(string_field(fields, "Status") or "critical")
    return CheckRecord(
        node=node,
        id=id,
        label=service.label if service else "",
        instance=instance_of(service) if service else node,
        name=string_field(fields, "Name") or (f"Service '{service.name}' check" if service else id),
        status=definition.status or initial_status,
        notes=string_field(fields, "Notes"),
        output=definition.output if definition.status else string_field(fields, "Output"),
        service_id=service.id if service else "",
        service_name=service.name if service else "",
        kind=definition.kind,
        ttl_ms=definition.ttl_ms,
        deregister_after_ms=definition.deregister_after_ms,
        definition=definition.stored,
    )


def status(text: str) -> Status:
    """Parse a check status. Raises :class:`ConsulError`."""
    for candidate in STATUSES:
        if text.lower() == candidate:
            return candidate
    reject(f"Invalid check status: {text[:40]!r}, must be one of {', '.join(STATUSES)}")


def check_scope(fields: Mapping[str, Any], datacenter: str) -> None:
    """Reject any other datacenter, and what :func:`check_tenancy` rejects."""
    check_tenancy(fields)
    if fields.get("datacenter") not in (None, "", datacenter):
        reject("No path to datacenter", 500)


def check_tenancy(fields: Mapping[str, Any]) -> None:
    """Reject any namespace or partition other than the default, and any peer."""
    for name in ("namespace", "partition"):
        if fields.get(name) not in (None, "", "default"):
            reject(f"{name} must be default: no other value is supported")
    if fields.get("peername"):
        reject("PeerName is not supported: cluster peering is not implemented")
    if isinstance(nested := fields.get("enterprisemeta"), Mapping):
        check_tenancy({**nested, "enterprisemeta": None})


def address(text: str, field: str = "address") -> str:
    """Return an IP address or host name in canonical form. Raises :class:`ConsulError`."""
    host = address_rules.canonical_host(_bare_ip(text))
    if rule := address_rules.host_rule(host):
        reject(f"Invalid {field}: {text[:60]!r} {rule}")
    return host


def _bare_ip(text: str) -> str:
    """Return an IPv6 address without brackets, or as IPv4 if it is a mapped one. Other text stays as it is."""
    if ":" not in text:
        return text
    with contextlib.suppress(ValueError):
        ip = ipaddress.IPv6Address(text[1:-1] if text.startswith("[") and text.endswith("]") else text)
        return str(ip.ipv4_mapped or ip)
    return text


def _tagged_addresses(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Parse ``TaggedAddresses`` into ``{"lan": {"Address", "Port"}}``, with Consul's spelling of the inner fields."""
    addresses: dict[str, Any] = {}
    for name, value in object_field(fields, "TaggedAddresses").items():
        if not isinstance(value, Mapping | None):
            reject("Request decode failed: TaggedAddresses must contain objects")
        inner = {fold(key): item for key, item in (value or {}).items()}
        port = integer_field(inner, "Port", number_rules.PORT_MAX, f"TaggedAddresses.{name[:60]}.")
        addresses[name] = {"Address": string_field(inner, "Address"), "Port": port}
    return addresses
