"""Parse registrations and service settings into the data model. No I/O.

:mod:`discovery.core.validation` has the rules for the values.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Annotated, Any, Final, TypedDict, cast

import msgspec

from discovery import limits
from discovery.api.schema import codec, views
from discovery.api.schema.checks import CHECK, parse_checks
from discovery.api.schema.codec import reject, reject_all, text
from discovery.api.schema.types import (
    DURATION,
    DURATION_SCHEMA,
    FLAG,
    LABEL_SCHEMA,
    LEASE_ID,
    LEASE_TTL,
    TEXT,
    Body,
    Field,
    Kind,
    choice,
    described,
    integer_range,
    list_of,
    map_of,
    nullable,
    object_or,
)
from discovery.core import validation
from discovery.core.agents import Caller
from discovery.errors import FieldError
from discovery.model import PROTOCOLS, STATUSES, Instance, Port, Service, ServiceType, Status


def _lower(field: str, value: object) -> str:
    return codec.ascii_lower(text(field, value))


def _dns_ttl(field: str, value: object) -> int:
    """Parse a record TTL in whole seconds (RFC 2181 section 8)."""
    seconds, rest = divmod(codec.duration_ms(field, value), 1000)
    if rest or not 0 <= seconds <= limits.DNS_TTL_S_MAX:
        reject(field, f"must be whole seconds 0..{limits.DNS_TTL_S_MAX}", value)
    return seconds


def _fraction(field: str, value: object) -> int:
    """Parse a fraction to parts per million, so that all nodes compute with the same integer."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 1:
        reject(field, "must be a fraction 0..1", value)
    return round(value * views.PPM)


def _canonical(field: str, value: object) -> str:
    return validation.canonical_address(text(field, value))


def _canonical_host(field: str, value: object) -> str:
    return validation.canonical_host(text(field, value))


def _label(field: str, value: object) -> str:
    return label(field, text(field, value))


LABEL: Final = described(Kind(_label, LABEL_SCHEMA), "An RFC 1123 label, converted to lower case")
HOST_LABEL: Final = described(Kind(_lower, LABEL_SCHEMA), "An RFC 1123 label, converted to lower case")
_SERVICE_NAME: Final = "^([0-9]-?)*[A-Za-z](-?[A-Za-z0-9])*$"  # digits, the first letter, the rest
PORT_NAME: Final = described(
    Kind(_lower, {"type": "string", "maxLength": limits.PORT_NAME_CHARS_MAX, "pattern": _SERVICE_NAME}),
    "An RFC 6335 service name of at most 15 characters, converted to lower case",
)
HOST_NAME: Final = described(Kind(_lower, TEXT.schema), "A host name, converted to lower case")
_LITERAL: Final = {"type": "string", "anyOf": [{"format": "ipv4"}, {"format": "ipv6"}]}
ADDRESS: Final = described(Kind(_canonical, _LITERAL), "An IPv4 or IPv6 address")
HOST: Final = described(Kind(_canonical_host, TEXT.schema), "An IPv4 address, an IPv6 address or a host name")
DNS_TTL: Final = Kind(_dns_ttl, {**DURATION_SCHEMA, "description": "DNS record TTL in whole seconds"})
FRACTION: Final = Kind(_fraction, {"type": "number", "minimum": 0, "maximum": 1})
PORT: Final = Body(
    {
        "port": Field(integer_range(1, validation.PORT_MAX), required=True),
        "name": Field(nullable(PORT_NAME), "An RFC 6335 service name; an unnamed port has no SRV record"),
        "protocol": Field(choice(*PROTOCOLS)),
    }
)
PORTS: Final = object_or(
    described(map_of(integer_range(1, validation.PORT_MAX), limits.PORTS_PER_INSTANCE_MAX), "TCP ports by name"),
    list_of(PORT.kind, limits.PORTS_PER_INSTANCE_MAX),
)
NETWORK_ADDRESS: Final = Body({"address": Field(HOST, required=True), "network": Field(nullable(LABEL))})
STATUS: Final = choice(*STATUSES)
INSTANCE: Final = Body(
    {
        "address": Field(HOST, "An IP address or host name (default: the address of the client's host)"),
        "addresses": Field(list_of(object_or(NETWORK_ADDRESS.kind, HOST), limits.ADDRESSES_PER_INSTANCE_MAX)),
        "ports": Field(PORTS),
        "ttl": Field(nullable(LEASE_TTL), "Lease TTL; null means no expiry (default 15 s, or null with checks)"),
        "lease": Field(nullable(LEASE_ID), "Attach to this existing lease instead of setting ttl"),
        "hostname": Field(nullable(HOST_LABEL), "The instance's DNS label under the service name"),
        "weight": Field(integer_range(0, validation.UINT16_MAX), "SRV weight (default 1)"),
        "priority": Field(integer_range(0, validation.UINT16_MAX), "SRV priority (default 0)"),
        "dns_ttl": Field(nullable(DNS_TTL)),
        "tags": Field(list_of(TEXT, limits.TAGS_PER_INSTANCE_MAX)),
        "meta": Field(map_of(TEXT, limits.META_PAIRS_MAX)),
        "status": Field(STATUS, "If omitted: ready for a new instance, unchanged for an existing one"),
        "checks": Field(
            list_of(CHECK.kind, limits.CHECKS_PER_INSTANCE_MAX),
            "Health checks run by the agent. While all pass, they renew the instance's own lease",
        ),
    },
    extra_schema={"not": {"required": ["address", "addresses"]}},
)
SET_STATUS: Final = Body({"status": Field(STATUS, required=True)})
SERVICE: Final = Body(
    {
        "type": Field(choice("headless", "virtual", "external")),
        "virtual_ips": Field(list_of(ADDRESS, limits.VIRTUAL_IPS_MAX), "Returned by DNS even without instances"),
        "ports": Field(PORTS, "The ports of a virtual service"),
        "external_name": Field(nullable(HOST_NAME), "The CNAME target of an external service"),
        "dns_ttl": Field(nullable(DNS_TTL)),
        "default_ttl": Field(nullable(LEASE_TTL), "Lease TTL for registrations without one"),
        "publish_not_ready": Field(FLAG),
        "min_healthy": Field(nullable(FRACTION), "Eviction brake: the fraction of ready instances to keep"),
        "brake_timeout": Field(nullable(DURATION), "How long min_healthy delays evictions, 1 s to 1 h (default 5 min)"),
    }
)


class Registration(msgspec.Struct, frozen=True):
    """A parsed registration: the instance and its requested lease (see :class:`discovery.command.Register`).

    Args:
        status_given: the request has a status, which replaces that of an existing instance.
        ttl_given: ``ttl_ms`` applies even if it is ``None``; otherwise the default TTL does.
        join: the ID of an existing lease to attach to, or 0.
    """

    instance: Instance
    status_given: bool
    ttl_ms: int | None
    ttl_given: bool
    join: int


_Small = Annotated[int, msgspec.Meta(ge=0, le=limits.LEASE_TTL_MS_MAX // 1000)]
"""Bounded by the largest TTL in seconds, which is above every valid port and weight."""


class _FastFields(TypedDict, total=False):
    """The fields of a registration that need only the checks in :mod:`discovery.core.validation`."""

    address: str
    ports: dict[str, _Small]
    ttl: _Small
    tags: tuple[str, ...]
    weight: _Small


_fast_decoder: Final = msgspec.json.Decoder(_FastFields)


def names(namespace: str, service: str, instance_id: str | None = None) -> tuple[str, str, str]:
    """Validate the names in a path, and return them with namespace and service in lower case."""
    namespace, service = codec.ascii_lower(namespace), codec.ascii_lower(service)
    reject_all(validation.names(namespace, service, instance_id))
    return namespace, service, instance_id or ""


def label(field: str, raw: str) -> str:
    """Validate a DNS label and return it in lower case."""
    name = codec.ascii_lower(raw)
    reject_all(validation.label(name, field))
    return name


def registration(
    namespace: str, service: str, instance_id: str, body: bytes, caller: Callable[[], Caller]
) -> Registration:
    """Parse the path and body of ``PUT …/instances/{id}``.

    Args:
        caller: identifies the client. It is called only if the body has checks or lacks an address.

    Raises:
        InvalidInput: names every invalid field.
    """
    return _parse_fast(namespace, service, instance_id, body) or _parse_strict(
        namespace, service, instance_id, body, caller
    )


def _parse_fast(namespace: str, service: str, instance_id: str, body: bytes) -> Registration | None:
    """Parse a short, valid registration with an IPv4 address on the fast path, which takes a fifth of the time.

    Return ``None`` for anything else; the strict parser then handles it and reports errors. Every field name is
    followed by a colon, so as many colons as names means that no name is duplicated.
    """
    if len(body) > limits.USUAL_BODY_BYTES_MAX or b"\\" in body:
        return None
    try:
        fields = _fast_decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None
    port_numbers, address = fields.get("ports"), fields.get("address")
    if address is None or body.count(b":") != len(fields) + len(port_numbers or ()):
        return None
    ttl_ms = fields["ttl"] * 1000 if "ttl" in fields else None
    ports = _cached_ports(tuple(port_numbers.items())) if port_numbers else ()
    if ports is None or (ttl_ms is not None and validation.ttl(ttl_ms)):
        return None
    tags, weight = fields.get("tags", ()), fields.get("weight", 1)
    spec = Instance(
        codec.ascii_lower(namespace),
        codec.ascii_lower(service),
        instance_id,
        (address,),
        ports,
        None,
        weight,
        tags=tags,
    )
    if validation.identity(spec) or validation.address_rule(address) or validation.tags(tags):
        return None
    return Registration(spec, False, ttl_ms, ttl_ms is not None, 0)


@lru_cache(limits.USUAL_PORTS_MAX)
def _cached_ports(pairs: tuple[tuple[str, int], ...]) -> tuple[Port, ...] | None:
    """Return the ports for (name, number) pairs, or ``None`` if invalid. Instances of a service repeat them."""
    ports = _ports(dict(pairs))
    return None if validation.ports(ports) else ports


def _parse_strict(
    namespace: str, service: str, instance_id: str, body: bytes, caller: Callable[[], Caller]
) -> Registration:
    fields = INSTANCE.read(body)
    ttl_ms, ttl_given, join = _lease(fields)
    addresses, networks = _addresses(fields, caller)
    ports = _ports(fields.get("ports", ()))
    spec = Instance(
        namespace=codec.ascii_lower(namespace),
        service=codec.ascii_lower(service),
        id=instance_id,
        addresses=addresses,
        ports=ports,
        hostname=fields.get("hostname"),
        weight=fields.get("weight", 1),
        priority=fields.get("priority", 0),
        dns_ttl=fields.get("dns_ttl"),
        tags=fields.get("tags", ()),
        meta=tuple(sorted(fields.get("meta", {}).items())),
        status=fields.get("status", "ready"),
        networks=networks,
        checks=parse_checks(fields["checks"], addresses, ports, caller().agent) if fields.get("checks") else None,
    )
    reject_all(_rename_address_errors(validation.instance(spec), "address" in fields))
    return Registration(spec, "status" in fields, ttl_ms, ttl_given, join)


def _lease(fields: dict[str, Any]) -> tuple[int | None, bool, int]:
    """Return (``ttl_ms``, ``ttl_given``, ``join``). At most one of ``ttl`` and ``lease`` may be given."""
    ttl_given = "ttl" in fields
    join = fields.get("lease")
    if join is None:
        # Checks without a TTL mean no lease: there is no client to register the instance again after an outage.
        return fields.get("ttl"), ttl_given or bool(fields.get("checks")), 0
    if ttl_given:
        reject("lease", "cannot be combined with ttl: an instance either joins a lease or has its own", f"{join:016x}")
    return None, True, join


def _addresses(fields: dict[str, Any], caller: Callable[[], Caller]) -> tuple[tuple[str, ...], tuple[str | None, ...]]:
    """Return the addresses and their networks. The networks are empty if no address has one."""
    if "address" in fields:
        if "addresses" in fields:
            reject("addresses", "cannot be combined with address; use one of them")
        return (fields["address"],), ()
    if "addresses" not in fields:
        return (_default_address(caller()),), ()
    pairs = [_address_and_network(item) for item in fields["addresses"]]
    networks = tuple([network for _, network in pairs])
    return tuple([address for address, _ in pairs]), networks if any(networks) else ()


def _default_address(caller: Caller) -> str:
    """Return the agent's address for a local client, and its own for a remote one."""
    address = validation.canonical_host(caller.origin)
    if validation.host_rule(address):
        reject("address", "is required, because the address of the client's host is unknown")
    return address


def _address_and_network(item: str | dict[str, Any]) -> tuple[str, str | None]:
    """Parse ``"10.0.0.7"`` or ``{"address": "10.1.0.7", "network": "blue"}``."""
    return (item, None) if isinstance(item, str) else (item["address"], item.get("network"))


def _ports(value: Any) -> tuple[Port, ...]:
    """Parse ``[{"name", "port", "protocol"}]`` or ``{"http": 8080}``."""
    if isinstance(value, dict):
        return tuple([Port(codec.ascii_lower(name), number) for name, number in value.items()])
    return tuple([Port(item.get("name"), item["port"], item.get("protocol", "tcp")) for item in value])


def _rename_address_errors(errors: list[FieldError], single: bool) -> list[FieldError]:
    """Report errors under the field name that the client used: ``address`` instead of ``addresses[0]``."""
    if not single:
        return errors
    return [
        msgspec.structs.replace(error, field="address") if error.field == "addresses[0]" else error for error in errors
    ]


def status(value: object) -> Status:
    """Parse an instance status."""
    return cast(Status, STATUS.read("status", value))


def status_body(body: bytes) -> Status:
    """Parse the body of ``PUT …/status``."""
    return cast(Status, SET_STATUS.read(body)["status"])


def service(namespace: str, name: str, body: bytes) -> Service:
    """Parse the body of ``PUT …/services/{svc}``.

    Raises:
        InvalidInput: names every invalid field.
    """
    fields = SERVICE.read(body)
    external = fields.get("external_name")
    spec = Service(
        namespace=namespace,
        name=name,
        type=cast(ServiceType, fields.get("type", "headless")),
        virtual_ips=fields.get("virtual_ips", ()),
        ports=_ports(fields.get("ports", ())),
        external_name=None if external is None else external.removesuffix("."),
        dns_ttl=fields.get("dns_ttl"),
        default_ttl_ms=fields.get("default_ttl"),
        publish_not_ready=fields.get("publish_not_ready", False),
        min_healthy_ppm=fields.get("min_healthy"),
        brake_timeout_ms=fields.get("brake_timeout"),
    )
    reject_all(validation.service(spec))
    return spec
