"""Bodies of registrations and service settings to specifications. Pure; the rules themselves are ``validate``'s."""

from __future__ import annotations

from functools import lru_cache
from typing import Annotated, Any, Final, TypedDict, cast

import msgspec

from discovery import limits
from discovery.api.schema import codec, views
from discovery.api.schema.checks import parse_checks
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
    number_or_text,
    object_or,
)
from discovery.core import validation
from discovery.errors import FieldError
from discovery.model import CHECK_TYPES, ON_FAILURE, PROTOCOLS, STATUSES, Instance, Port, Service, ServiceType, Status


def _lower(field: str, value: object) -> str:
    return codec.ascii_lower(text(field, value))


def _dns_ttl(field: str, value: object) -> int:
    """Whole seconds of a record TTL (RFC 2181 section 8)."""
    seconds, rest = divmod(codec.duration_ms(field, value), 1000)
    if rest or not 0 <= seconds <= limits.DNS_TTL_S_MAX:
        reject(field, f"must be whole seconds 0..{limits.DNS_TTL_S_MAX}", value)
    return seconds


def _fraction(field: str, value: object) -> int:
    """A fraction as the state keeps it: in millionths, so that every node computes with it alike."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 1:
        reject(field, "must be a fraction 0..1", value)
    return round(value * views.PPM)


def _canonical(field: str, value: object) -> str:
    return validation.canonical_address(text(field, value))


def _label(field: str, value: object) -> str:
    return label(field, text(field, value))


LABEL: Final = described(Kind(_label, LABEL_SCHEMA), "an RFC 1123 label; taken in lower case")
HOST_LABEL: Final = described(Kind(_lower, LABEL_SCHEMA), "an RFC 1123 label; taken in lower case")
_SERVICE_NAME: Final = "^([0-9]-?)*[A-Za-z](-?[A-Za-z0-9])*$"  # what stands before its first letter, that, the rest
PORT_NAME: Final = described(
    Kind(_lower, {"type": "string", "maxLength": limits.PORT_NAME_CHARS_MAX, "pattern": _SERVICE_NAME}),
    "an RFC 6335 service name, at most 15 characters; taken in lower case",
)
HOST_NAME: Final = described(Kind(_lower, TEXT.schema), "a host name; taken in lower case")
_LITERAL: Final = {"type": "string", "anyOf": [{"format": "ipv4"}, {"format": "ipv6"}]}
ADDRESS: Final = described(Kind(_canonical, _LITERAL), "an IPv4 or IPv6 literal")
DNS_TTL: Final = Kind(_dns_ttl, {**DURATION_SCHEMA, "description": "whole seconds"})
FRACTION: Final = Kind(_fraction, {"type": "number", "minimum": 0, "maximum": 1})
PORT: Final = Body(
    {
        "port": Field(integer_range(1, validation.PORT_MAX), required=True),
        "name": Field(nullable(PORT_NAME), "RFC 6335 service name; without one there is no SRV record"),
        "protocol": Field(choice(*PROTOCOLS)),
    }
)
PORTS: Final = object_or(
    described(map_of(integer_range(1, validation.PORT_MAX), limits.PORTS_PER_INSTANCE_MAX), "TCP ports by name"),
    list_of(PORT.kind, limits.PORTS_PER_INSTANCE_MAX),
)
NETWORK_ADDRESS: Final = Body({"address": Field(ADDRESS, required=True), "network": Field(nullable(LABEL))})
_THRESHOLD: Final = integer_range(1, limits.CHECK_THRESHOLD_MAX)
CHECK: Final = Body(
    {
        "type": Field(choice(*CHECK_TYPES), required=True),
        "address": Field(ADDRESS, "one of the instance's, by default its first; names are not resolved"),
        "port": Field(
            number_or_text(integer_range(1, validation.PORT_MAX), PORT_NAME),
            "a number, or the name of one of the instance's ports; by default its first TCP port",
        ),
        "path": Field(TEXT, "of type http: what is asked for, default /; passed by 200 to 299, redirects are none"),
        "service": Field(TEXT, "of type grpc: for grpc.health.v1, by default the server as a whole"),
        "interval": Field(DURATION, "between two tries, 1 s to 1 h, default 10 s"),
        "timeout": Field(DURATION, "of a try, at most the interval and 60 s, default 2 s"),
        "success_threshold": Field(_THRESHOLD, "passes in a row that bring the instance back, default 1"),
        "failure_threshold": Field(_THRESHOLD, "failures in a row that count, default 3"),
        "on_failure": Field(choice(*ON_FAILURE), "default not_ready"),
    }
)
STATUS: Final = choice(*STATUSES)
INSTANCE: Final = Body(
    {
        "address": Field(ADDRESS, "either this or addresses"),
        "addresses": Field(list_of(object_or(NETWORK_ADDRESS.kind, ADDRESS), limits.ADDRESSES_PER_INSTANCE_MAX)),
        "ports": Field(PORTS),
        "ttl": Field(nullable(LEASE_TTL), "of a lease of its own; null: for ever; default 15 s, or null with checks"),
        "lease": Field(nullable(LEASE_ID), "joins this lease, instead of ttl"),
        "hostname": Field(nullable(HOST_LABEL), "its label below the service's name"),
        "weight": Field(integer_range(0, validation.UINT16_MAX), "of its SRV records, default 1"),
        "priority": Field(integer_range(0, validation.UINT16_MAX), "of its SRV records, default 0"),
        "dns_ttl": Field(nullable(DNS_TTL)),
        "tags": Field(list_of(TEXT, limits.TAGS_PER_INSTANCE_MAX)),
        "meta": Field(map_of(TEXT, limits.META_PAIRS_MAX)),
        "status": Field(STATUS, "default ready; left out on a replace, it stays"),
        "checks": Field(
            list_of(CHECK.kind, limits.CHECKS_PER_INSTANCE_MAX),
            "run by the nodes: while all pass, they renew a lease of its own",
        ),
    },
    extra_schema={"oneOf": [{"required": ["address"]}, {"required": ["addresses"]}]},
)
SET_STATUS: Final = Body({"status": Field(STATUS, required=True)})
SERVICE: Final = Body(
    {
        "type": Field(choice("headless", "virtual", "external")),
        "virtual_ips": Field(list_of(ADDRESS, limits.VIRTUAL_IPS_MAX), "answered also without instances"),
        "ports": Field(PORTS, "of a virtual service"),
        "external_name": Field(nullable(HOST_NAME), "a host name, for type external"),
        "dns_ttl": Field(nullable(DNS_TTL)),
        "default_ttl": Field(nullable(LEASE_TTL), "of registrations that name none"),
        "publish_not_ready": Field(FLAG),
        "min_healthy": Field(nullable(FRACTION), "brake on mass expiry: this fraction stays"),
        "brake_timeout": Field(nullable(DURATION), "how long, 1 s to 1 h, default 5 min"),
    }
)


class Registration(msgspec.Struct, frozen=True):
    """A registration's body: the instance, and which lease it wants (see :class:`discovery.command.Register`)."""

    instance: Instance
    status_given: bool
    ttl_ms: int | None
    ttl_given: bool
    join: int


_Small = Annotated[int, msgspec.Meta(ge=0, le=limits.LEASE_TTL_MS_MAX // 1000)]
"""As large as a TTL in seconds may be; so no port or weight that is right is refused by it."""


class _FastFields(TypedDict, total=False):
    """The fields of a registration that need no other judgement than :mod:`discovery.core.validation`'s."""

    address: str
    ports: dict[str, _Small]
    ttl: _Small
    tags: tuple[str, ...]
    weight: _Small


_fast_decoder: Final = msgspec.json.Decoder(_FastFields)


def names(namespace: str, service: str, instance_id: str | None = None) -> tuple[str, str, str]:
    """Names of a path as the state knows them: namespace and service in lower case, all of them valid."""
    namespace, service = codec.ascii_lower(namespace), codec.ascii_lower(service)
    reject_all(validation.names(namespace, service, instance_id))
    return namespace, service, instance_id or ""


def label(field: str, raw: str) -> str:
    """A name that is one label, in lower case."""
    name = codec.ascii_lower(raw)
    reject_all(validation.label(name, field))
    return name


def registration(namespace: str, service: str, instance_id: str, body: bytes, node: str) -> Registration:
    """The names of a path and the body of its ``PUT …/instances/{id}``, taken by ``node``.

    Raises:
        InvalidInput: names every field at fault.
    """
    return _parse_fast(namespace, service, instance_id, body) or _parse_strict(
        namespace, service, instance_id, body, node
    )


def _parse_fast(namespace: str, service: str, instance_id: str, body: bytes) -> Registration | None:
    """A short, well-formed registration at an IPv4 address, decoded by its type in a fifth of the time.

    Whatever is unusual or wrong is ``None``, and left to the strict way, which names the fault. Every name in an object
    is followed by a colon: as many colons as names means that none of them stands twice.
    """
    if len(body) > limits.USUAL_BODY_BYTES_MAX or b"\\" in body:
        return None
    try:
        given = _fast_decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None
    named, address = given.get("ports"), given.get("address")
    if address is None or body.count(b":") != len(given) + len(named or ()):
        return None
    ttl_ms = given["ttl"] * 1000 if "ttl" in given else None
    ports = _cached_ports(tuple(named.items())) if named else ()
    if ports is None or (ttl_ms is not None and validation.ttl(ttl_ms)):
        return None
    tags, weight = given.get("tags", ()), given.get("weight", 1)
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
def _cached_ports(named: tuple[tuple[str, int], ...]) -> tuple[Port, ...] | None:
    """Ports by name, which all instances of a service have alike; ``None`` when they break a rule."""
    ports = _ports(dict(named))
    return None if validation.ports(ports) else ports


def _parse_strict(namespace: str, service: str, instance_id: str, body: bytes, node: str) -> Registration:
    fields = INSTANCE.read(body)
    ttl_ms, ttl_given, join = _lease(fields)
    addresses, networks = _addresses(fields)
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
        checks=parse_checks(fields.get("checks", ()), addresses, ports, node),
    )
    reject_all(_rename_address_errors(validation.instance(spec), "address" in fields))
    return Registration(spec, "status" in fields, ttl_ms, ttl_given, join)


def _lease(fields: dict[str, Any]) -> tuple[int | None, bool, int]:
    """(``ttl_ms``, ``ttl_given``, ``join``): at most one of ``ttl`` and ``lease`` may be given."""
    ttl_given = "ttl" in fields
    join = fields.get("lease")
    if join is None:
        # Checks without a TTL mean no lease: there is no client to register the instance again after an outage.
        return fields.get("ttl"), ttl_given or bool(fields.get("checks")), 0
    if ttl_given:
        reject("lease", "must not stand beside ttl: an instance joins a lease or has its own", f"{join:016x}")
    return None, True, join


def _addresses(fields: dict[str, Any]) -> tuple[tuple[str, ...], tuple[str | None, ...]]:
    """Addresses, and the networks that they name, if any does."""
    if "address" in fields:
        if "addresses" in fields:
            reject("addresses", "must not stand beside address: give one of them")
        return (fields["address"],), ()
    if "addresses" not in fields:
        reject("address", "is required (or addresses)")
    pairs = [_address_and_network(item) for item in fields["addresses"]]
    networks = tuple([network for _, network in pairs])
    return tuple([address for address, _ in pairs]), networks if any(networks) else ()


def _address_and_network(item: str | dict[str, Any]) -> tuple[str, str | None]:
    """One address and its network: ``"10.0.0.7"`` or ``{"address": "10.1.0.7", "network": "blue"}``."""
    return (item, None) if isinstance(item, str) else (item["address"], item.get("network"))


def _ports(given: Any) -> tuple[Port, ...]:
    """Ports from ``[{"name", "port", "protocol"}]`` or ``{"http": 8080}``."""
    if isinstance(given, dict):
        return tuple([Port(codec.ascii_lower(name), number) for name, number in given.items()])
    return tuple([Port(one.get("name"), one["port"], one.get("protocol", "tcp")) for one in given])


def _rename_address_errors(faults: list[FieldError], single: bool) -> list[FieldError]:
    """Faults under the name that the client used: ``address`` instead of ``addresses[0]``."""
    if not single:
        return faults
    return [msgspec.structs.replace(one, field="address") if one.field == "addresses[0]" else one for one in faults]


def status(value: object) -> Status:
    """An instance's status."""
    return cast(Status, STATUS.read("status", value))


def status_body(body: bytes) -> Status:
    """The body of a ``PUT …/status``."""
    return cast(Status, SET_STATUS.read(body)["status"])


def service(namespace: str, name: str, body: bytes) -> Service:
    """The body of a ``PUT …/services/{svc}``.

    Raises:
        InvalidInput: names every field at fault.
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
