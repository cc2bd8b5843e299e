"""Parse registrations and service settings into the data model. No I/O.

:mod:`discovery.base.validation` has the rules for the values.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Annotated, Any, Final, TypedDict, cast

import msgspec

from discovery.api.schema import codec, views
from discovery.api.schema.checks import CHECK, parse_checks
from discovery.api.schema.codec import reject, reject_all, text
from discovery.api.schema.types import (
    ANYTHING,
    DURATION,
    DURATION_SCHEMA,
    FLAG,
    LABEL_SCHEMA,
    LEASE_ID,
    LEASE_TTL,
    NAME_SCHEMA,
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
from discovery.base import limits, service_settings
from discovery.base.access import mesh
from discovery.base.command import SetService
from discovery.base.errors import FieldError
from discovery.base.model import PROTOCOLS, STATUSES, Instance, Mirror, MirroredCheck, Port, Service, Status
from discovery.base.reserved_keys.agents import Caller
from discovery.base.syntax import inputs
from discovery.base.traffic.selection import TIERS
from discovery.base.validation import address_rules, instance_rules, name_rules, number_rules, service_rules
from discovery.cluster.catalog.checks.redaction import HIDDEN, has_hidden_values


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


def _share(field: str, value: object) -> int:
    """Parse a percentage to a share of ``limits.SPLIT_TOTAL``."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 100:
        reject(field, "must be a number 0..100 (percent)", value)
    share = round(value * views.SHARES_PER_PERCENT)
    if share / views.SHARES_PER_PERCENT != value:
        reject(field, "must have at most two decimals", value)
    return share


def _dns_name(field: str, value: object) -> str:
    return _lower(field, value).removesuffix(".")


def _canonical(field: str, value: object) -> str:
    return address_rules.canonical_address(text(field, value))


def _canonical_host(field: str, value: object) -> str:
    return address_rules.canonical_host(text(field, value))


def _label(field: str, value: object) -> str:
    return label(field, text(field, value))


def _port_text(field: str, value: object) -> dict[str, Any]:
    """Parse ``8080``, ``"53/udp"`` or ``"http=8080"`` into the fields of a port."""
    if not isinstance(value, str):
        return {"port": codec.integer(field, value, 1, number_rules.PORT_MAX)}
    name, number, protocol = codec.parse(field, inputs.port_spec, value)
    return {"name": name, "port": number, "protocol": protocol}


def _named_port(field: str, value: object) -> dict[str, Any]:
    port = _port_text(field, value)
    if port.get("name"):
        reject(field, "is ambiguous: the key and the value both name the port", value)
    return port


def _read_only(*names: str) -> dict[str, Field]:
    """Return fields that a response has and a request may repeat."""
    return dict.fromkeys(names, Field(ANYTHING, "Ignored, so that a response can be sent back"))


LABEL: Final = described(Kind(_label, LABEL_SCHEMA), "An RFC 1123 label, converted to lower case")
HOST_LABEL: Final = described(Kind(_lower, NAME_SCHEMA), "A DNS label, converted to lower case")
PORT_NAME: Final = described(
    Kind(_lower, {**NAME_SCHEMA, "maxLength": limits.PORT_LABEL_CHARS_MAX, "not": {"pattern": "^[0-9]+$"}}),
    "A DNS label that is not a number, converted to lower case",
)
HOST_NAME: Final = described(Kind(_lower, TEXT.schema), "A host name, converted to lower case")
_LITERAL: Final = {"type": "string", "anyOf": [{"format": "ipv4"}, {"format": "ipv6"}]}
ADDRESS: Final = described(Kind(_canonical, _LITERAL), "An IPv4 or IPv6 address")
HOST: Final = described(Kind(_canonical_host, TEXT.schema), "An IPv4 address, an IPv6 address or a host name")
DNS_TTL: Final = Kind(_dns_ttl, {**DURATION_SCHEMA, "description": "DNS record TTL in whole seconds"})
FRACTION: Final = Kind(_fraction, {"type": "number", "minimum": 0, "maximum": 1})
PERCENT: Final = Kind(_share, {"type": "number", "minimum": 0, "maximum": 100})
ALIAS: Final = described(Kind(_dns_name, TEXT.schema), "A DNS name, converted to lower case. Its first label may be *")
PORT: Final = Body(
    {
        "port": Field(integer_range(1, number_rules.PORT_MAX), required=True),
        "name": Field(nullable(PORT_NAME), "If no port has a name, the SRV record is at the service name"),
        "protocol": Field(choice(*PROTOCOLS)),
    }
)
_PORT_SCHEMA: Final = {
    "anyOf": [
        integer_range(1, number_rules.PORT_MAX).schema,
        {"type": "string", "pattern": "^[0-9]{1,5}(/(tcp|udp|sctp))?$"},
    ]
}
_ONE_PORT: Final = object_or(PORT.kind, Kind(_port_text, _PORT_SCHEMA))
PORTS: Final = object_or(
    described(map_of(Kind(_named_port, _PORT_SCHEMA), limits.PORTS_PER_INSTANCE_MAX), "Ports by name"),
    list_of(_ONE_PORT, limits.PORTS_PER_INSTANCE_MAX),
)
_LEASE_VIEW: Final = Body(
    {"id": Field(LEASE_ID, required=True), "ttl": Field(nullable(LEASE_TTL)), **_read_only("remaining")}
)
_IN_PATH: Final = Field(TEXT, "Must be the same as in the path")
NETWORK_ADDRESS: Final = Body({"address": Field(HOST, required=True), "network": Field(nullable(LABEL))})
_MIRRORED_CHECK: Final = Body(
    {
        "id": Field(TEXT, required=True),
        "name": Field(TEXT),
        "status": Field(choice("passing", "warning", "critical"), required=True),
        "of_node": Field(FLAG, "The check belongs to the node"),
    }
)
_MIRROR: Final = Body(
    {
        "sync": Field(Kind(_lower, TEXT.schema), "The sync that owns the instance, as KIND/NAME", required=True),
        "node": Field(TEXT, "Its Consul node in the source"),
        "node_address": Field(TEXT),
        "node_meta": Field(map_of(TEXT, limits.META_PAIRS_MAX)),
        "id": Field(TEXT, "Its Consul service ID in the source"),
        "name": Field(TEXT, "The name of its service as the source spells it"),
        "checks": Field(list_of(_MIRRORED_CHECK.kind, limits.MIRROR_CHECKS_MAX), "The results of the source's checks"),
    }
)
STATUS: Final = choice(*STATUSES)
INSTANCE: Final = Body(
    {
        "address": Field(HOST, "An IP address or host name (default: the address of the client's host)"),
        "addresses": Field(list_of(object_or(NETWORK_ADDRESS.kind, HOST), limits.ADDRESSES_PER_INSTANCE_MAX)),
        "networks": Field(
            list_of(nullable(LABEL), limits.ADDRESSES_PER_INSTANCE_MAX), "The network of each address, as in a response"
        ),
        "port": Field(_ONE_PORT, "A single port, instead of ports"),
        "ports": Field(PORTS),
        "ttl": Field(nullable(LEASE_TTL), "Lease TTL; null means no expiry (default 15 s, or null with checks)"),
        "lease": Field(
            nullable(object_or(_LEASE_VIEW.kind, LEASE_ID)),
            "Attach to this existing lease instead of setting ttl. The object from a response keeps the lease",
        ),
        "hostname": Field(nullable(HOST_LABEL), "The instance's DNS label under the service name"),
        "weight": Field(integer_range(0, number_rules.UINT16_MAX), "SRV weight (default 1)"),
        "priority": Field(integer_range(0, number_rules.UINT16_MAX), "SRV priority (default 0)"),
        "dns_ttl": Field(nullable(DNS_TTL)),
        "tags": Field(list_of(TEXT, limits.CONSUL_TAGS_MAX)),
        "meta": Field(map_of(TEXT, limits.META_PAIRS_MAX)),
        "status": Field(STATUS, "If omitted: ready once any checks pass, or unchanged for an existing instance"),
        "checks": Field(
            list_of(CHECK.kind, limits.CHECKS_PER_INSTANCE_MAX),
            "Health checks run by the agent. While all pass, they renew the instance's own lease",
        ),
        "host": Field(HOST_NAME, "The agent on the instance's host; empty for none (default: that of a local client)"),
        "locality": Field(Kind(_lower, TEXT.schema), "REGION or REGION/ZONE (default: the locality of its agent)"),
        "mirror": Field(_MIRROR.kind, "The origin of an instance that a sync copies from another system"),
        **dict.fromkeys(("namespace", "service", "id"), _IN_PATH),
        "node": Field(TEXT, "Must be the Consul node that the instance is on"),
        **_read_only("created_revision", "revision", "dns", "notes", "consul", "local"),
        **_read_only("holds", "own_status", "status_reported", "suspect", "service_address", "inactive"),
        "warning": Field(ANYTHING, "With mirror: true if a check warns in the source. Otherwise it is ignored"),
    },
    extra_schema={
        "not": {
            "required": ["address", "addresses"],
            "properties": {name: {"not": {"type": "null"}} for name in ("address", "addresses")},
        }
    },
)
SET_STATUS: Final = Body({"status": Field(STATUS, required=True)})
SET_WEIGHT: Final = Body({"weight": Field(integer_range(0, number_rules.UINT16_MAX), required=True)})
_SETTING_KINDS: Final = {
    "type": choice("headless", "virtual", "external"),
    "virtual_ips": list_of(ADDRESS, limits.VIRTUAL_IPS_MAX),
    "ports": PORTS,
    "external_name": described(Kind(_dns_name, TEXT.schema), HOST_NAME.schema["description"]),
    "dns_ttl": DNS_TTL,
    "default_ttl": LEASE_TTL,
    "min_healthy": FRACTION,
    "brake_timeout": DURATION,
    "prefer": list_of(choice(*TIERS), len(TIERS)),
    "split": map_of(PERCENT, limits.SPLIT_TAGS_MAX),
    "failover": list_of(Kind(_lower, TEXT.schema), limits.FAILOVER_SITES_MAX),
    "aliases": list_of(ALIAS, limits.ALIASES_PER_SERVICE_MAX),
    "allow_from": list_of(TEXT, limits.CALLERS_MAX),
    "active_host": Kind(_lower, TEXT.schema),
}
"""The parsers of the service settings that are neither integers nor flags."""


def _setting_fields() -> Iterator[tuple[str, Field]]:
    for setting in service_settings.SETTINGS:
        if setting.name == "ports":
            yield "port", Field(_ONE_PORT, "A single port, instead of ports")
        if setting.kind == "integer" and setting.bounds:
            kind = integer_range(*setting.bounds)
        elif setting.kind == "flag":
            kind = FLAG
        else:
            kind = _SETTING_KINDS[setting.name]
        if setting.default is None:
            kind = nullable(kind)
        yield setting.name, Field(kind, setting.help if setting.api_help is None else setting.api_help)


SERVICE: Final = Body(
    {
        **dict(_setting_fields()),
        **dict.fromkeys(("namespace", "name"), _IN_PATH),
        **_read_only("instances", "ready", "braked", "created_revision", "revision", "dns", "notes"),
        **_read_only("address", "address_obstacle"),
    }
)


class Resubmission(msgspec.Struct, frozen=True):
    """The ID of the lease (or 0) and the Consul node in a registration that repeats a response."""

    lease: int
    node: str


class Registration(msgspec.Struct, frozen=True):
    """A parsed registration: the instance and its requested lease (see :class:`discovery.base.command.Register`).

    Args:
        status_given: the request has a status, which replaces that of an existing instance.
        ttl_given: ``ttl_ms`` applies even if it is ``None``; otherwise the default TTL does.
        join: the ID of an existing lease to attach to, or 0.
        resubmission: set if :mod:`discovery.api.schema.resubmission` must complete the registration.
        holder: the instance's current lease, which is kept with the new TTL, or 0.
        host_given: the request names the instance's host, or states with an empty one that it has none.
        address_given: false if the instance has the address of its client's host by default.
        is_relayed: the client only passes the registration on, so the instance does not inherit its host.
    """

    instance: Instance
    status_given: bool
    ttl_ms: int | None
    ttl_given: bool
    join: int
    resubmission: Resubmission | None = None
    holder: int = 0
    host_given: bool = False
    address_given: bool = True
    is_relayed: bool = False


_Small = Annotated[int, msgspec.Meta(ge=0, le=limits.LEASE_TTL_MS_MAX // 1000)]
"""Bounded by the largest TTL in seconds, which is above every valid port and weight."""


class _FastFields(TypedDict, total=False):
    """The fields of a registration that need only the checks in :mod:`discovery.base.validation`."""

    address: str
    ports: dict[str, _Small]
    ttl: _Small
    tags: tuple[str, ...]
    weight: _Small


_fast_decoder: Final = msgspec.json.Decoder(_FastFields)


def names(namespace: str, service: str, instance_id: str | None = None) -> tuple[str, str, str]:
    """Validate the names in a path, and return them with namespace and service in lower case."""
    namespace, service = codec.ascii_lower(namespace), codec.ascii_lower(service)
    reject_all(name_rules.names(namespace, service, instance_id))
    return namespace, service, instance_id or ""


def label(field: str, raw: str) -> str:
    """Validate a DNS label and return it in lower case."""
    name = codec.ascii_lower(raw)
    reject_all(name_rules.label(name, field))
    return name


def name(field: str, raw: str) -> str:
    """Validate a ``namespace``, which may be a mirror namespace, or another name, and return it in lower case."""
    lower = codec.ascii_lower(raw)
    reject_all(name_rules.namespace_name(lower) if field == "namespace" else name_rules.name(lower, field))
    return lower


def registration(
    namespace: str,
    service: str,
    instance_id: str,
    body: bytes,
    caller: Callable[[], Caller],
    can_complete: bool = False,
) -> Registration:
    """Parse the path and body of ``PUT …/instances/{id}``.

    Args:
        caller: identifies the client. It is called only if the body has checks or lacks an address.
        can_complete: the result may be a resubmission. Otherwise hidden check secrets are rejected.

    Raises:
        InvalidInput: names every invalid field.
    """
    if parsed := _parse_fast(namespace, service, instance_id, body):
        return parsed
    return decoded_registration(namespace, service, instance_id, codec.decode_json(body), caller, can_complete)


def _parse_fast(namespace: str, service: str, instance_id: str, body: bytes) -> Registration | None:
    """Parse a short, valid registration with an IPv4 address on the fast path, which takes a fifth of the time.

    Return ``None`` for anything else; ``decoded_registration`` handles it and reports errors. Every field name is
    followed by a colon, so as many colons as names means that no name is duplicated.
    """
    if len(body) > limits.USUAL_BODY_BYTES_MAX or b"\\" in body:
        return None
    try:
        fields = _fast_decoder.decode(body)
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None
    port_numbers, address = fields.get("ports"), fields.get("address")
    if address is None or body.count(b":") != len(fields) + len(port_numbers or ()):
        return None
    ttl_ms = fields["ttl"] * 1000 if "ttl" in fields else None
    ports = _cached_ports(tuple(port_numbers.items())) if port_numbers else ()
    if ports is None or (ttl_ms is not None and number_rules.ttl(ttl_ms)):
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
    if instance_rules.identity(spec) or address_rules.address_rule(address) or instance_rules.tags(tags):
        return None
    return Registration(spec, False, ttl_ms, ttl_ms is not None, 0)


@lru_cache(limits.USUAL_PORTS_MAX)
def _cached_ports(pairs: tuple[tuple[str, int], ...]) -> tuple[Port, ...] | None:
    """Return the ports for (name, number) pairs, or ``None`` if invalid. Instances of a service repeat them."""
    ports = tuple([Port(codec.ascii_lower(name), number) for name, number in pairs])
    return None if name_rules.ports(ports) else ports


def decoded_registration(
    namespace: str,
    service: str,
    instance_id: str,
    value: object,
    caller: Callable[[], Caller],
    can_complete: bool = False,
) -> Registration:
    """Parse like :func:`registration` a body that :func:`.codec.decode_json` has returned."""
    fields = INSTANCE.read_value("", value)
    if "id" in fields or "service" in fields or "namespace" in fields:
        _check_path(fields, namespace=namespace, service=service, id=instance_id)
    ttl_ms, ttl_given, join = _lease(fields)
    addresses, networks = _addresses(fields, caller)
    ports = _ports_of(fields)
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
        host=_host(fields),
        locality=fields.get("locality", ""),
        warning="mirror" in fields and codec.flag("warning", fields.get("warning") or False),
        mirror=_mirror(fields["mirror"]) if "mirror" in fields else None,
    )
    reject_all(_rename_address_errors(instance_rules.instance(spec), "address" in fields))
    resubmission = _resubmission(fields, spec, can_complete)
    return Registration(
        spec,
        "status" in fields,
        ttl_ms,
        ttl_given,
        join,
        resubmission,
        host_given="host" in fields,
        address_given="address" in fields or "addresses" in fields,
    )


def _mirror(fields: dict[str, Any]) -> Mirror:
    checks = tuple([MirroredCheck(**{"name": "", **check}) for check in fields.get("checks", ())])
    return Mirror(**{**fields, "node_meta": tuple(sorted(fields.get("node_meta", {}).items())), "checks": checks})


def _host(fields: dict[str, Any]) -> str:
    """Return the host, unless it only repeats the Consul node, as in a response."""
    host: str = fields.get("host", "")
    return "" if host == codec.ascii_lower(fields.get("node", "")) else host


def _check_path(fields: dict[str, Any], **path: str) -> None:
    """Reject a body that names something other than its path does."""
    for field, expected in path.items():
        value = fields.get(field, expected)
        if value != expected and (field == "id" or codec.ascii_lower(value) != codec.ascii_lower(expected)):
            reject(field, "is ambiguous: it differs from the path; correct it or omit it", value)


def _resubmission(fields: dict[str, Any], spec: Instance, can_complete: bool) -> Resubmission | None:
    """Return what the body repeats from a response, or ``None`` if it does not depend on the stored instance."""
    hidden = [place for place, check in enumerate(spec.checks.items) if has_hidden_values(check)] if spec.checks else ()
    if hidden and not can_complete:
        reject(f"checks[{hidden[0]}]", f"must have the real query, header values and body: responses show {HIDDEN}")
    lease = fields.get("lease")
    lease_id = lease["id"] if isinstance(lease, dict) else 0
    if can_complete and (hidden or lease_id or "revision" in fields or "node" in fields):
        return Resubmission(lease_id, fields.get("node", ""))
    return None


def _lease(fields: dict[str, Any]) -> tuple[int | None, bool, int]:
    """Return (``ttl_ms``, ``ttl_given``, ``join``). At most one of ``ttl`` and ``lease`` may be given."""
    ttl_given = "ttl" in fields
    join = fields.get("lease")
    if isinstance(join, dict):
        ttl_ms = fields["ttl"] if ttl_given else join.get("ttl")
        return ttl_ms, ttl_given or ttl_ms is not None, 0
    if join is None and "lease" in fields and "revision" in fields:  # the response for an instance without a lease
        return fields.get("ttl"), True, 0
    if join is None:
        # Checks without a TTL mean no lease: there is no client to register the instance again after an outage.
        return fields.get("ttl"), ttl_given or bool(fields.get("checks")), 0
    if ttl_given:
        reject("lease", "cannot be combined with ttl: an instance either joins a lease or has its own", f"{join:016x}")
    return None, True, join


def _addresses(fields: dict[str, Any], caller: Callable[[], Caller]) -> tuple[tuple[str, ...], tuple[str | None, ...]]:
    """Return the addresses and their networks. The networks are empty if no address has one."""
    if "networks" in fields:
        items, names = fields.get("addresses", ()), fields["networks"]
        if "address" in fields or len(items) != len(names) or not all(isinstance(item, str) for item in items):
            reject("networks", "must have one item for each plain address in addresses")
        return items, names if any(names) else ()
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
    if caller.is_hidden:
        reject("address", caller.address_rule)
    address = address_rules.canonical_host(caller.origin)
    if address_rules.host_rule(address):
        reject("address", "is required, because the address of the client's host is unknown")
    return address


def _address_and_network(item: str | dict[str, Any]) -> tuple[str, str | None]:
    """Parse ``"10.0.0.7"`` or ``{"address": "10.1.0.7", "network": "blue"}``."""
    return (item, None) if isinstance(item, str) else (item["address"], item.get("network"))


def _ports_of(fields: dict[str, Any]) -> tuple[Port, ...]:
    """Return the ports in ``port`` or ``ports``, which is a list or an object such as ``{"http": 8080}``."""
    value = fields.get("ports", ())
    if "port" in fields:
        if value:
            reject("ports", "cannot be combined with port; use one of them")
        value = [fields["port"]]
    if isinstance(value, dict):
        return tuple(
            [Port(codec.ascii_lower(name), item["port"], item.get("protocol", "tcp")) for name, item in value.items()]
        )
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


def service(namespace: str, name: str, body: bytes) -> SetService:
    """Parse the body of ``PUT …/services/{svc}``.

    Raises:
        InvalidInput: names every invalid field.
    """
    fields = SERVICE.read(body)
    _check_path(fields, namespace=namespace, name=name)
    given = {name: value for name, value in fields.items() if name in service_settings.BY_NAME}
    clearing_flags = {
        setting.cleared_by: setting.name in given and given[setting.name] == setting.default
        for setting in service_settings.KEPT_IF_OMITTED
    }
    given["ports"] = _ports_of(fields)
    given["split"] = tuple(sorted(fields.get("split", {}).items()))
    given["allow_from"] = _callers(fields.get("allow_from", ()), namespace)
    spec = service_settings.changed(Service(namespace, name), **given)
    reject_all(service_rules.service(spec))
    return msgspec.structs.replace(SetService(spec), **clearing_flags)


def _callers(given: tuple[str, ...], namespace: str) -> tuple[str, ...]:
    """Return the entries of ``allow_from`` in their stored form, each once."""
    entries = [mesh.qualify(item, namespace) for item in given]
    for position, entry in enumerate(entries):
        if rule := mesh.caller_rule(entry):
            reject(f"allow_from[{position}]", rule, given[position])
    return tuple(dict.fromkeys(entries))
