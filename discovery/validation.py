"""Validation rules shared by the API, the store and the command line. No I/O.

Each validator returns a list of errors, which is empty for a valid value. The API calls them to report invalid fields.
``apply`` calls them again, because log entries are not trusted. The result must depend only on the value and never on
the Python version, or two nodes could disagree. The rule texts are part of ``apply``'s results and must not change (see
:mod:`discovery.store.failure_text`).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from ipaddress import AddressValueError, IPv6Address
from typing import Any, Final

from discovery import limits, service_settings
from discovery.access import acl, mesh
from discovery.errors import FieldError
from discovery.feature_levels import AGENTS, BASE, CONTAINERS, LEVEL, NAMES, POLICIES, SITES
from discovery.model import (
    INSTANCE_ID,
    LABEL,
    Check,
    Checks,
    Instance,
    Mirror,
    Policy,
    Port,
    Service,
    Token,
    is_host_name,
    is_instance_id,
    is_label,
    is_name,
    is_port_label,
    is_port_name,
)
from discovery.naming import sites
from discovery.reserved_keys import core_keys
from discovery.syntax.inputs import IPV4
from discovery.traffic.selection import TIERS

LEASE_ID_MAX: Final = 2**63 - 1
PORT_MAX: Final = 65_535
UINT16_MAX: Final = 65_535
HOST_NAME_CHARS_MAX: Final = 253  # RFC 1035 section 2.3.4: 255 octets on the wire

LABEL_RULE: Final = "must be a lower-case RFC 1123 label: 1..63 letters, digits and hyphens, no hyphen at either end"
NAME_RULE: Final = (
    "must be a lower-case DNS label: 1..63 letters, digits, hyphens and underscores, no hyphen at either end"
)
UNDERSCORE_RULE: Final = "must not start with an underscore, which marks the labels of SRV and DNS-SD names"
PORT_LABEL_RULE: Final = (
    f"must be 1..{limits.PORT_LABEL_CHARS_MAX} lower-case letters, digits, hyphens and underscores, "
    "no hyphen at either end"
)
INSTANCE_ID_RULE: Final = f"must be 1..{limits.INSTANCE_ID_CHARS_MAX} characters of A-Z a-z 0-9 . _ : -"
PORT_NAME_RULE: Final = (
    f"must be an RFC 6335 service name: 1..{limits.PORT_NAME_CHARS_MAX} lower-case letters, digits and single "
    "hyphens, at least one letter"
)
TTL_RULE: Final = f"must be {limits.LEASE_TTL_MS_MIN // 1000} s to {limits.LEASE_TTL_MS_MAX // 3_600_000} h"
BRAKE_TIMEOUT_RULE: Final = (
    f"must be {limits.BRAKE_TIMEOUT_MS_MIN // 1000} s to {limits.BRAKE_TIMEOUT_MS_MAX // 3_600_000} h"
)
KEY_RULE: Final = f"must be 1..{limits.KEY_BYTES_MAX} bytes of UTF-8"
ADDRESS_RULE: Final = "must be an IPv4 or IPv6 address"
HOST_RULE: Final = "must be an IPv4 address, an IPv6 address or a host name"
LOCALITY_RULE: Final = "must be REGION or REGION/ZONE, each 1..63 lower-case letters, digits and inner hyphens"
ALIAS_RULE: Final = (
    f"must be a DNS name of at most {HOST_NAME_CHARS_MAX} characters, with labels of 1..63 letters, digits, hyphens "
    "and underscores that start with a letter or digit"
)
SITE_RULE: Final = "must be the name of a site: 1..63 lower-case letters, digits, hyphens and underscores"
MIRROR_NAMESPACE_RULE: Final = (
    "must be NAMESPACE or NAMESPACE@SITE, each 1..63 lower-case letters, digits, hyphens and underscores"
)
SYNC_RULE: Final = "must be KIND/NAME, each 1..63 lower-case letters, digits, hyphens and underscores"
_FROZEN_RULE_SYNTAX: Final = (  # the frozen wording of acl.RULE_SYNTAX
    "must be read, register or operate, alone or with where it holds: read:NAMESPACE, register:NAMESPACE/SERVICE, "
    "read:key:KEY; a name may end in *"
)

PATH_RULE: Final = (
    f"must begin with / and be 1..{limits.CHECK_PATH_CHARS_MAX} visible ASCII characters without #, others as %XX"
)
GRPC_SERVICE_RULE: Final = f"must be at most {limits.CHECK_SERVICE_CHARS_MAX} characters of A-Z a-z 0-9 . _ / -"

_PATH = re.compile(rf"/[!\"$-~]{{0,{limits.CHECK_PATH_CHARS_MAX - 1}}}")
_GRPC_SERVICE = re.compile(rf"[A-Za-z0-9._/-]{{0,{limits.CHECK_SERVICE_CHARS_MAX}}}")
_IPV4_MULTICAST = re.compile(r"2(?:2[4-9]|3[0-9])\.")
_HOST_LABEL = "[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?"  # container runtimes put underscores in host names
_HOST_NAME = re.compile(rf"{_HOST_LABEL}(?:\.{_HOST_LABEL})*")
_USUAL_NAMES: Final = re.compile(f"{LABEL.pattern}/{LABEL.pattern}/{INSTANCE_ID.pattern}")  # cheaper than three matches
_USUAL_MIRROR_NAMESPACE = re.compile(rf"[a-z0-9](?:[a-z0-9-]{{0,61}}[a-z0-9])?{sites.SEPARATOR}{sites.NAME.pattern}")
_SYNC = re.compile(f"{sites.NAME.pattern}/{sites.NAME.pattern}")
_MISTYPED_IPV4 = re.compile(r"(?:[0-9]+\.){3}[^.]*")
_HTTP_TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,255}")  # RFC 9110 section 5.6.2
_HEADER_VALUE = re.compile(r"[\t -~]*")
_FRAMING_HEADERS = frozenset({"connection", "content-length", "transfer-encoding"})
_IPV6_CHARS_MAX = 45
_ERROR_VALUE_CHARS_MAX = 128


def _error(field: str, rule: str, value: Any = None) -> FieldError:
    if isinstance(value, str) and len(value) > _ERROR_VALUE_CHARS_MAX:
        value = value[:_ERROR_VALUE_CHARS_MAX] + "…"
    return FieldError(field, rule, value)


def _check_range(field: str, value: int | None, low: int, high: int) -> list[FieldError]:
    if value is None or low <= value <= high:
        return []
    return [_error(field, f"must be {low}..{high}", value)]


def _check_count(field: str, items: tuple[Any, ...], limit: int) -> list[FieldError]:
    return [_error(field, f"must be at most {limit} entries", len(items))] if len(items) > limit else []


def _check_distinct(
    field: str, items: tuple[str, ...], limit: int, rule_of: Callable[[str], str | None], noun: str
) -> list[FieldError]:
    """Validate the length of a list, and that each entry is unique. ``rule_of`` returns the rule that one violates."""
    errors = _check_count(field, items, limit)
    if errors:
        return errors
    for position, text in enumerate(items):
        if rule := rule_of(text):
            errors.append(_error(f"{field}[{position}]", rule, text))
        elif text in items[:position]:
            errors.append(_error(f"{field}[{position}]", f"must not repeat {noun}", text))
    return errors


def _parse_ipv6(text: str) -> IPv6Address | None:
    if len(text) > _IPV6_CHARS_MAX or "%" in text:
        return None
    try:
        return IPv6Address(text)
    except AddressValueError:
        return None


def canonical_address(text: str) -> str:
    """Return the canonical form of an address (RFC 5952 for IPv6), or ``text`` unchanged if it is not an address.

    A client may send ``2001:DB8:0::1``, but only ``2001:db8::1`` is stored. :func:`address_rule` validates the result.
    """
    ip = None if IPV4.fullmatch(text) else _parse_ipv6(text)
    return text if ip is None or ip.ipv4_mapped else ip.compressed


def address_rule(text: str) -> str | None:
    """Return the rule that an address violates, if any.

    It must be canonical, unicast, specified, unmapped and unzoned.
    """
    if IPV4.fullmatch(text):
        if text == "0.0.0.0":  # noqa: S104 - compared, never bound
            return "must not be the unspecified address"
        return "must not be a multicast address" if _IPV4_MULTICAST.match(text) else None
    return _ipv6_rule(text)


def _ipv6_rule(text: str) -> str | None:
    if "%" in text:
        return "must not carry a zone id"
    ip = _parse_ipv6(text)
    if ip is None:
        return ADDRESS_RULE
    if ip.ipv4_mapped:
        return f"must be written as the IPv4 address {ip.ipv4_mapped}"
    if not int(ip):
        return "must not be the unspecified address"
    if int(ip) >> 120 == 0xFF:
        return "must not be a multicast address"
    return None if ip.compressed == text else f"must be in canonical form: {ip.compressed}"


def canonical_host(text: str) -> str:
    """Return the canonical form of an IP address or host name. A host name is lower case and has no trailing dot."""
    name = text.lower().removesuffix(".")
    return name if text.isascii() and _is_valid_host_name(name) else canonical_address(text)


def _is_valid_host_name(text: str) -> bool:
    if len(text) > HOST_NAME_CHARS_MAX or not is_host_name(text):
        return False
    return _HOST_NAME.fullmatch(text) is not None and _MISTYPED_IPV4.fullmatch(text) is None


def host_rule(text: str) -> str | None:
    """Return the rule that a canonical IP address or host name violates, if any."""
    if _is_valid_host_name(text):
        return None
    rule = address_rule(text)
    return HOST_RULE if rule == ADDRESS_RULE else rule


def hosts(hosts: tuple[str, ...]) -> list[FieldError]:
    """Validate an instance's addresses from feature level 8: those that :func:`addresses` allows, or one host name."""
    if len(hosts) == 1:
        rule = host_rule(hosts[0])
        return [_error("addresses[0]", rule, hosts[0])] if rule else []
    return [
        _error(error.field, f"{ADDRESS_RULE}: a host name must be the only address", error.value)
        if error.rule == ADDRESS_RULE and _is_valid_host_name(error.value)
        else error
        for error in addresses(hosts)
    ]


def addresses(addresses: tuple[str, ...]) -> list[FieldError]:
    """Validate an instance's addresses: at least one, all canonical IP literals, no duplicates."""
    if not addresses:
        return [_error("addresses", "must name at least one address")]
    return _addresses("addresses", addresses, limits.ADDRESSES_PER_INSTANCE_MAX)


def networks(networks: tuple[str | None, ...]) -> list[FieldError]:
    """Validate the networks of an instance's addresses. The list must be empty or contain at least one label."""
    errors = _check_count("addresses", networks, limits.ADDRESSES_PER_INSTANCE_MAX)
    if networks and not any(networks):
        errors.append(_error("addresses", "must name a network, or have no list of them"))
    for position, network in enumerate(networks):
        if network is not None:
            errors += label(network, f"addresses[{position}].network")
    return errors


def _addresses(field: str, addresses: tuple[str, ...], limit: int) -> list[FieldError]:
    errors = _check_count(field, addresses, limit)
    if errors:
        return errors
    for position, text in enumerate(addresses):
        if rule := address_rule(text):
            errors.append(_error(f"{field}[{position}]", rule, text))
    if len(addresses) > 1 and len(set(addresses)) < len(addresses):
        errors.append(_error(field, "must not name an address twice"))
    return errors


def ports(ports: tuple[Port, ...], field: str = "ports", level: int = LEVEL) -> list[FieldError]:
    """Validate a list of ports: range, names, and unique names per protocol."""
    errors = _check_count(field, ports, limits.PORTS_PER_INSTANCE_MAX)
    if errors:
        return errors
    seen = set()
    for position, port in enumerate(ports):
        if not 1 <= port.port <= PORT_MAX:
            errors.append(_error(f"{field}[{position}].port", f"must be 1..{PORT_MAX}", port.port))
        if port.name is None:
            continue
        if rule := port_name_rule(port.name, level):
            errors.append(_error(f"{field}[{position}].name", rule, port.name))
        if (port.name, port.protocol) in seen:
            errors.append(_error(f"{field}[{position}].name", f"must be unique for {port.protocol}", port.name))
        seen.add((port.name, port.protocol))
    return errors


def port_name_rule(text: str, level: int = LEVEL) -> str | None:
    """Return the rule that a port name violates, if any."""
    if level < NAMES:
        return None if is_port_name(text) else PORT_NAME_RULE
    if is_port_label(text):
        return None
    if text.startswith("_"):
        return "must not start with an underscore: the SRV name adds it"
    is_number = text.isascii() and text.isdigit()
    return "must not be a number, which would be read as a port number" if is_number else PORT_LABEL_RULE


def _check_srv_names(namespace: str, service: str, ports: tuple[Port, ...], level: int) -> list[FieldError]:
    """Validate that each port's DNS names fit in 255 octets, in every zone that a server can have."""
    if level >= SITES and sites.SEPARATOR in namespace:  # the site is not part of those names
        namespace = sites.split(namespace)[0]
    chars_max = limits.SRV_NAMES_CHARS_MAX - len(namespace) - len(service)
    if not 0 < chars_max < limits.PORT_LABEL_CHARS_MAX:
        return []
    rule = f"must be at most {chars_max} characters with this service and namespace, or its DNS names are too long"
    return [
        _error(f"ports[{position}].name", rule, port.name)
        for position, port in enumerate(ports[: limits.PORTS_PER_INSTANCE_MAX])
        if port.name and len(port.name) > chars_max
    ]


def checks(checks: Checks, level: int = LEVEL) -> list[FieldError]:
    """Validate an instance's checks, except for their address indexes."""
    errors = label(checks.node, "checks.node") + _check_count("checks", checks.items, limits.CHECKS_PER_INSTANCE_MAX)
    if not checks.items:
        errors.append(_error("checks", "must name at least one check, or not be there"))
    if not errors:
        errors.extend(
            error for position, item in enumerate(checks.items) for error in check(f"checks[{position}]", item, level)
        )
    return errors


def check(field: str, check: Check, level: int = LEVEL) -> list[FieldError]:
    """Validate one check, except for its address index. ``field`` is its name in errors."""
    errors = [] if check.type == "alias" else _check_range(f"{field}.port", check.port, 1, PORT_MAX)
    protocol = "http" if check.type == "https" else check.type
    for name, kind, value in (("path", "http", check.path), ("service", "grpc", check.service)):
        if value and protocol != kind:
            errors.append(_error(f"{field}.{name}", f"is only for type {kind}"))
    if check.is_extended:
        errors += _check_options(field, check, level) + _check_request(field, check)
    if protocol == "http" and not _PATH.fullmatch(check.path):
        shown = None if "?" in check.path else check.path  # a query string may be secret
        errors.append(_error(f"{field}.path", PATH_RULE, shown))
    if not _GRPC_SERVICE.fullmatch(check.service):
        errors.append(_error(f"{field}.service", GRPC_SERVICE_RULE, check.service))
    for name, milliseconds, minimum, maximum in (
        ("interval", check.interval_ms, limits.CHECK_INTERVAL_MS_MIN, limits.CHECK_INTERVAL_MS_MAX),
        ("timeout", check.timeout_ms, limits.CHECK_TIMEOUT_MS_MIN, min(check.interval_ms, limits.CHECK_TIMEOUT_MS_MAX)),
    ):
        if not minimum <= milliseconds <= maximum:
            rule = f"must be {minimum / 1000:g} s to {maximum / 1000:g} s"
            errors.append(_error(f"{field}.{name}", rule, milliseconds / 1000))
    errors += _check_range(f"{field}.success_threshold", check.successes, 1, limits.CHECK_THRESHOLD_MAX)
    return errors + _check_range(f"{field}.failure_threshold", check.failures, 1, limits.CHECK_THRESHOLD_MAX)


def _check_options(field: str, check: Check, level: int) -> list[FieldError]:
    """Validate the fields of feature level 8, except for the content of an HTTP request."""
    is_alias, is_http = check.type == "alias", check.type in ("http", "https")
    uses_tls = check.type == "https" or check.tls
    errors = [
        _error(f"{field}.{name}", rule)
        for names, allowed, rule in (
            (("method", "headers", "body", "warning_statuses"), is_http, "is only for types http and https"),
            (("tls",), check.type == "grpc", "is only for type grpc"),
            (("tls_server_name", "tls_skip_verify"), uses_tls, "is only for type https, and for type grpc with tls"),
            (("port", "target"), not is_alias, "is not for type alias"),
            (("alias",), is_alias, "is only for type alias"),
        )
        for name in names
        if not allowed and getattr(check, name)
    ]
    for name, text in (("target", check.target), ("tls_server_name", check.tls_server_name)):
        if text and (rule := host_rule(text)):
            errors.append(_error(f"{field}.{name}", rule, text))
    if check.alias is not None:
        namespace, service, instance_id = check.alias
        alias_errors = names(namespace, service, instance_id or None, min(level, POLICIES))  # not a mirror namespace
        errors += [_error(f"{field}.alias.{error.field}", error.rule, error.value) for error in alias_errors]
    elif is_alias:
        errors.append(_error(f"{field}.alias", "must be given for type alias"))
    return errors


def _check_request(field: str, check: Check) -> list[FieldError]:
    """Validate the request of an HTTP check. Header values and the body may be secret, so errors omit them."""
    statuses = check.warning_statuses
    errors = _check_count(f"{field}.warning_statuses", statuses, limits.CHECK_WARNING_STATUSES_MAX)
    if not all(100 <= status <= 599 for status in statuses):
        errors.append(_error(f"{field}.warning_statuses", "must be HTTP statuses 100..599"))
    if check.method and not _HTTP_TOKEN.fullmatch(check.method):
        errors.append(_error(f"{field}.method", "must be an HTTP method such as GET or POST", check.method))
    if len(check.body.encode("utf-8", "surrogatepass")) > limits.CHECK_BODY_BYTES_MAX:
        errors.append(_error(f"{field}.body", f"must be at most {limits.CHECK_BODY_BYTES_MAX} bytes"))
    field += ".headers"
    if too_many := _check_count(field, check.headers, limits.CHECK_HEADERS_MAX):
        return errors + too_many
    if sum(len(name) + len(value) for name, value in check.headers) > limits.CHECK_HEADERS_CHARS_MAX:
        errors.append(_error(field, f"must be at most {limits.CHECK_HEADERS_CHARS_MAX} characters in total"))
    for name, value in check.headers:
        if not _HTTP_TOKEN.fullmatch(name):
            errors.append(_error(field, "must have names without spaces, colons or control characters"))
        elif name.lower() in _FRAMING_HEADERS:
            errors.append(_error(field, "must not include Connection, Content-Length or Transfer-Encoding", name))
        elif not _HEADER_VALUE.fullmatch(value):
            errors.append(_error(field, "must have values of printable ASCII characters", name))
    return errors


def node(name: str) -> list[FieldError]:
    """Validate the name of the Consul node that an instance is on."""
    limit = limits.INSTANCE_NODE_CHARS_MAX
    return [_error("node", f"must be at most {limit} characters", name)] if len(name) > limit else []


def host(name: str, field: str = "host") -> list[FieldError]:
    """Validate the name of the host that an instance runs on."""
    if len(name) <= HOST_NAME_CHARS_MAX and _HOST_NAME.fullmatch(name):
        return []
    return [_error(field, "must be the name of an agent or a host name, in lower case", name)]


def locality(text: str, field: str = "locality") -> list[FieldError]:
    """Validate a locality: ``REGION`` or ``REGION/ZONE``."""
    return [] if all(map(is_label, text.split("/", 1))) else [_error(field, LOCALITY_RULE, text)]


def tags(
    tags: tuple[str, ...], count_max: int = limits.TAGS_PER_INSTANCE_MAX, chars_max: int = limits.TAG_CHARS_MAX
) -> list[FieldError]:
    """Validate the number and length of an instance's tags. The default limits are those below feature level 8."""
    if not tags:
        return []
    errors = _check_count("tags", tags, count_max)
    rule = f"must be 1..{chars_max} characters"
    if not errors:
        errors.extend(
            _error(f"tags[{position}]", rule, tag)
            for position, tag in enumerate(tags)
            if not 1 <= len(tag) <= chars_max
        )
    return errors


def stored_tags(tags: tuple[str, ...]) -> list[FieldError]:
    """Validate tags like :func:`tags`, but allow those of a Consul service (from feature level 8)."""
    errors = _check_count("tags", tags, limits.CONSUL_TAGS_MAX)
    limit = limits.CONSUL_TAG_CHARS_MAX
    return errors or [
        _error(f"tags[{position}]", f"must be at most {limit} characters", tag)
        for position, tag in enumerate(tags)
        if len(tag) > limit
    ]


def meta(meta: tuple[tuple[str, str], ...]) -> list[FieldError]:
    """Validate an instance's metadata: number and length of pairs, sorted by key, unique keys."""
    errors = _check_count("meta", meta, limits.META_PAIRS_MAX)
    if errors:
        return errors
    last = ""
    for key, value in meta:
        if not 1 <= len(key) <= limits.META_KEY_CHARS_MAX:
            errors.append(_error("meta", f"keys must be 1..{limits.META_KEY_CHARS_MAX} characters", key))
        elif key <= last:
            errors.append(_error("meta", "must be sorted by key, each key once", key))
        if len(value) > limits.META_VALUE_CHARS_MAX:
            errors.append(
                _error(
                    f"meta.{key[:_ERROR_VALUE_CHARS_MAX]}",
                    f"must be at most {limits.META_VALUE_CHARS_MAX} characters",
                    value,
                )
            )
        last = key
    return errors


def mirror(origin: Mirror) -> list[FieldError]:
    """Validate the origin of a mirrored instance. Apart from ``sync``, it holds any text that the source reported."""
    is_named = _SYNC.fullmatch(origin.sync)
    if is_named and origin == Mirror(origin.sync):
        return []
    errors = [] if is_named else [_error("sync", SYNC_RULE, origin.sync)]
    errors += node(origin.node)
    errors += [_error(f"node_{error.field}", error.rule, error.value) for error in meta(origin.node_meta)]
    errors += _check_count("checks", origin.checks, limits.MIRROR_CHECKS_MAX)
    texts = {"node_address": origin.node_address, "id": origin.id, "name": origin.name}
    for position, result in enumerate(origin.checks[: limits.MIRROR_CHECKS_MAX]):
        texts |= {f"checks[{position}].id": result.id, f"checks[{position}].name": result.name}
    limit = limits.INSTANCE_NODE_CHARS_MAX
    errors += [
        _error(field, f"must be at most {limit} characters", text) for field, text in texts.items() if len(text) > limit
    ]
    return [_error(f"mirror.{error.field}", error.rule, error.value) for error in errors]


def names(namespace: str, service: str, instance_id: str | None = None, level: int = LEVEL) -> list[FieldError]:
    """Validate a namespace, a service name and optionally an instance ID."""
    if instance_id is not None and _USUAL_NAMES.fullmatch(f"{namespace}/{service}/{instance_id}"):
        return []
    is_usual = is_label(namespace) or (level >= SITES and _USUAL_MIRROR_NAMESPACE.fullmatch(namespace))
    if is_usual and is_label(service) and (instance_id is None or is_instance_id(instance_id)):
        return []
    errors = namespace_name(namespace, level) + name(service, "service", level)
    if instance_id is not None and not is_instance_id(instance_id):
        errors.append(_error("id", INSTANCE_ID_RULE, instance_id))
    return errors


def namespace_name(text: str, level: int = LEVEL) -> list[FieldError]:
    """Validate a namespace. From feature level 11 it can be a mirror namespace."""
    if level < SITES or not sites.is_mirror(text):
        return name(text, "namespace", level)
    local_name, site_name = sites.split(text)
    is_valid = is_name(local_name) and sites.NAME.fullmatch(site_name)
    return [] if is_valid else [_error("namespace", MIRROR_NAMESPACE_RULE, text)]


def site(text: str, field: str = "site") -> list[FieldError]:
    """Validate the name of a site."""
    return [] if sites.NAME.fullmatch(text) else [_error(field, SITE_RULE, text)]


def name(text: str, field: str, level: int = LEVEL) -> list[FieldError]:
    """Validate a namespace, a service name or an instance's hostname. Below feature level 9 it must be a label."""
    if level < NAMES:
        return label(text, field)
    return [] if is_name(text) else [_error(field, UNDERSCORE_RULE if text.startswith("_") else NAME_RULE, text)]


def label(text: str, field: str) -> list[FieldError]:
    """Validate an RFC 1123 label, such as the name of a node, network or token."""
    return [] if is_label(text) else [_error(field, LABEL_RULE, text)]


def instance(spec: Instance) -> list[FieldError]:
    """Validate a complete instance. Errors use the field names of the API."""
    lists = hosts(spec.addresses) + ports(spec.ports)
    lists += (
        stored_tags(spec.tags) if spec.mirror else tags(spec.tags, limits.CONSUL_TAGS_MAX, limits.CONSUL_TAG_CHARS_MAX)
    )
    lists += meta(spec.meta) + node(spec.node)
    lists += (host(spec.host) if spec.host else []) + (locality(spec.locality) if spec.locality else [])
    lists += mirror(spec.mirror) if spec.mirror else []
    return identity(spec) + lists + networks(spec.networks) + (checks(spec.checks) if spec.checks else [])


def identity(spec: Instance, level: int = LEVEL) -> list[FieldError]:
    """Validate an instance's names and scalar fields. :func:`instance` also validates its lists."""
    errors = names(spec.namespace, spec.service, spec.id, level)
    if spec.hostname is not None:
        errors += name(spec.hostname, "hostname", level)
    if spec.ports and level >= NAMES:
        errors += _check_srv_names(spec.namespace, spec.service, spec.ports, level)
    if level >= SITES and spec.is_mirrored:
        errors += _check_mirrored(spec)
    if spec.networks and len(spec.networks) != len(spec.addresses):
        errors.append(_error("addresses", f"must be as many as their networks, {len(spec.networks)}"))
    if spec.checks and any(not 0 <= check.place < len(spec.addresses) for check in spec.checks.items):
        errors.append(_error("checks", "must be of addresses that the instance has"))
    if spec.local and not spec.node:
        errors.append(_error("node", "must name the agent of a local instance"))
    if not 0 <= spec.weight <= UINT16_MAX:
        errors += _check_range("weight", spec.weight, 0, UINT16_MAX)
    if not 0 <= spec.priority <= UINT16_MAX:
        errors += _check_range("priority", spec.priority, 0, UINT16_MAX)
    if spec.dns_ttl is not None:
        errors += _check_range("dns_ttl", spec.dns_ttl, 0, limits.DNS_TTL_S_MAX)
    return errors


def _check_mirrored(spec: Instance) -> list[FieldError]:
    """Validate that nothing in this cluster decides the health of a mirrored instance."""
    errors = []
    if spec.checks is not None:
        errors.append(_error("checks", "are not for a mirrored instance, whose status comes from its source"))
    if spec.node:
        errors.append(_error("node", "is not for a mirrored instance; its node in the source is mirror.node"))
    return errors


_IPV4_LIKE = re.compile(r"[0-9.]+")


def host_name(text: str, field: str, level: int = LEVEL) -> list[FieldError]:
    """Validate an external host name: lower-case labels, at most 253 characters, not an IP address.

    Below feature level 9, an underscore is allowed only at the start of a label.
    """
    is_valid = is_name if level >= NAMES else is_label
    if len(text) > HOST_NAME_CHARS_MAX or not all(is_valid(part.removeprefix("_")) for part in text.split(".")):
        return [_error(field, f"must be a host name of lower-case labels, at most {HOST_NAME_CHARS_MAX} long", text)]
    if _IPV4_LIKE.fullmatch(text):
        return [_error(field, "must be a host name, not an address", text)]
    return []


def service(spec: Service, level: int = LEVEL) -> list[FieldError]:
    """Validate service settings. CNAME loops between external names are handled by DNS, not here."""
    errors = names(spec.namespace, spec.name, level=level)
    if not errors and sites.is_mirror(spec.namespace):
        local_name = sites.split(spec.namespace)[0]
        rule = f"must not be a mirror namespace, which holds only instances: change the service in {local_name}"
        errors.append(_error("namespace", rule, spec.namespace))
    for field, kind in (("virtual_ips", "virtual"), ("ports", "virtual"), ("external_name", "external")):
        if getattr(spec, field) and spec.type != kind:
            errors.append(_error(field, f"is only for type {kind}"))
    if spec.type == "virtual" and not spec.virtual_ips:
        errors.append(_error("virtual_ips", "must name at least one address for type virtual"))
    if spec.type == "external" and not spec.external_name:
        errors.append(_error("external_name", "must be given for type external"))
    if spec.external_name is not None:
        errors += host_name(spec.external_name, "external_name", level)
    errors += _addresses("virtual_ips", spec.virtual_ips, limits.VIRTUAL_IPS_MAX)
    errors += ports(spec.ports, level=level)
    if level >= NAMES:
        errors += _check_srv_names(spec.namespace, spec.name, spec.ports, level)
    errors += _check_bounds(spec, [setting for setting in service_settings.SETTINGS if not setting.is_rule])
    if spec.brake_timeout_ms is not None:
        errors += brake_timeout(spec.brake_timeout_ms)
    if spec.default_ttl_ms is not None:
        errors += ttl(spec.default_ttl_ms, "default_ttl")
    if spec.policy is not None:
        errors += _check_no_policy(spec.policy) if spec.type == "external" else policy(spec.policy)
    return errors + aliases(spec.aliases) + _check_callers(spec) + _check_service_address(spec)


def _check_bounds(stored: Service | Policy, settings: Iterable[service_settings.Setting]) -> list[FieldError]:
    errors = []
    for setting in settings:
        if setting.bounds is not None:
            errors += _check_range(setting.name, getattr(stored, setting.field), *setting.bounds)
    return errors


def _check_service_address(spec: Service) -> list[FieldError]:
    if spec.service_address and spec.namespace == "system":
        return [_error("service_address", "must not be true in the namespace system, which gets no service addresses")]
    if spec.service_address and spec.type != "headless":
        rule = f"must not be true for type {spec.type}, which has its own DNS answer: unset it, or use type headless"
        return [_error("service_address", rule)]
    return []


def _check_callers(spec: Service) -> list[FieldError]:
    if spec.allow_from and spec.namespace == "system":
        return [_error("allow_from", mesh.SYSTEM_RULE)]
    return _check_distinct("allow_from", spec.allow_from, limits.CALLERS_MAX, mesh.caller_rule, "a caller")


def _check_no_policy(rules: Policy) -> list[FieldError]:
    fields = [field for field in Policy.__struct_fields__ if getattr(rules, field) != getattr(Policy(), field)]
    return [_error(field, "is not for type external, which has no instances") for field in fields] or policy(rules)


def policy(rules: Policy) -> list[FieldError]:
    """Validate a selection policy."""
    if rules == Policy():
        return [_error("policy", "must have a rule, or be absent")]
    prefer_min = service_settings.BY_NAME["prefer_min"]  # checked first, because the order of errors is replicated
    errors = _check_tiers(rules.prefer) + _check_bounds(rules, [prefer_min])
    if rules.prefer_min > 1 and not rules.prefer:
        errors.append(_error("prefer_min", "has no effect without prefer; set prefer or omit it", rules.prefer_min))
    errors += _check_split(rules.split)
    errors += _check_bounds(rules, [rule for rule in service_settings.RULES if rule is not prefer_min])
    return errors + _check_distinct("failover", rules.failover, limits.FAILOVER_SITES_MAX, _failover_rule, "a site")


def _failover_rule(text: str) -> str | None:
    return None if text == sites.ANY or sites.NAME.fullmatch(text) else f"{SITE_RULE}; or * for all other sites"


def _check_tiers(tiers: tuple[str, ...]) -> list[FieldError]:
    for position, tier in enumerate(tiers):
        field = f"prefer[{position}]"
        if tier not in TIERS:
            return [_error(field, "must be host, zone or region", tier)]
        if tier in tiers[:position]:
            return [_error(field, "must not repeat a tier", tier)]
        if position and TIERS.index(tier) < TIERS.index(tiers[position - 1]):
            return [_error(field, f"must come before {tiers[position - 1]}: the order is host, zone, region", tier)]
    return []


def _check_split(split: tuple[tuple[str, int], ...]) -> list[FieldError]:
    """Validate a traffic split. Errors report shares in percent, the unit of the API."""
    errors = _check_count("split", split, limits.SPLIT_TAGS_MAX)
    if errors or not split:
        return errors
    for position, (tag, share) in enumerate(split):
        if not 1 <= len(tag) <= limits.TAG_CHARS_MAX:
            errors.append(_error("split", f"must have tags of 1..{limits.TAG_CHARS_MAX} characters", tag))
        elif position and tag <= split[position - 1][0]:
            errors.append(_error("split", "must be sorted by tag, each tag once", tag))
        elif not 0 <= share <= limits.SPLIT_TOTAL:
            errors.append(_error(f"split.{tag}", "must be 0..100 percent", share / 100))
    total = sum(share for _, share in split)
    if not errors and total != limits.SPLIT_TOTAL:
        errors.append(_error("split", f"must add up to 100 percent, not {total / 100:g}", total / 100))
    return errors


def aliases(names: tuple[str, ...]) -> list[FieldError]:
    """Validate the syntax of a service's aliases. :mod:`discovery.naming.zones` decides where they may lie."""
    return _check_distinct("aliases", names, limits.ALIASES_PER_SERVICE_MAX, alias_rule, "an alias")


def alias_rule(text: str) -> str | None:
    """Return the rule that an alias violates, if any. It is in lower case and has no final dot."""
    name = text.removeprefix("*.")
    if "*" in name:
        return "may have * only as its whole first label, as in *.example.internal"
    if len(text) > HOST_NAME_CHARS_MAX or not all(map(is_name, name.split("."))):
        return ALIAS_RULE
    if text.count(".") >= limits.ALIAS_LABELS_MAX:
        return f"must have at most {limits.ALIAS_LABELS_MAX} labels"
    return "must be a DNS name, not an address" if _IPV4_LIKE.fullmatch(name) else None


def ttl(ttl_ms: int, field: str = "ttl") -> list[FieldError]:
    """Validate a lease TTL in milliseconds. The error reports the value in seconds, the unit of the API."""
    if limits.LEASE_TTL_MS_MIN <= ttl_ms <= limits.LEASE_TTL_MS_MAX:
        return []
    return [_error(field, TTL_RULE, ttl_ms / 1000)]


def stored_ttl(ttl_ms: int, level: int = LEVEL) -> list[FieldError]:
    """Validate a TTL like :func:`ttl`, but allow the lease of a Consul session (feature level 7) or check (level 8)."""
    maximum = limits.CONSUL_CHECK_TTL_MS_MAX if level >= AGENTS else limits.SESSION_LEASE_MS_MAX
    return [] if limits.LEASE_TTL_MS_MAX < ttl_ms <= maximum else ttl(ttl_ms)


def has_extended_value(spec: Instance) -> bool:
    """Return whether an instance has an address or tags that are valid only from feature level 8."""
    for tag in spec.tags:  # every registration passes here, so avoid the cost of `tags`
        if not 1 <= len(tag) <= limits.TAG_CHARS_MAX:
            return True
    if len(spec.tags) > limits.TAGS_PER_INSTANCE_MAX:
        return True
    return len(spec.addresses) == 1 and _is_valid_host_name(spec.addresses[0])


def has_relaxed_name(subject: Instance | Service) -> bool:
    """Return whether an instance or a service has a name that is valid only from feature level 9."""
    if any(port.name and not is_port_name(port.name) and is_port_label(port.name) for port in subject.ports):
        return True
    if isinstance(subject, Service):
        parts = (subject.external_name or "").split(".")
        return is_relaxed(subject.namespace, subject.name, *(part.removeprefix("_") for part in parts))
    if subject.checks and any(check.alias and is_relaxed(*check.alias[:2]) for check in subject.checks.items):
        return True
    return is_relaxed(subject.namespace, subject.service, subject.hostname or "")


def is_relaxed(*names: str) -> bool:
    """Return whether any of these namespaces, service names or hostnames is valid only from feature level 9."""
    return "_" in "".join(names) and any("_" in text and is_name(text) for text in names)


def instance_level(spec: Instance) -> int:
    """Return the feature level from which the names, addresses and tags of an instance are valid."""
    if sites.is_mirror(spec.namespace):
        return SITES
    if has_relaxed_name(spec):
        return NAMES
    return AGENTS if has_extended_value(spec) else BASE


def token_level(spec: Token) -> int:
    """Return the feature level from which all rules of a token are valid. Rules that never are do not count."""
    return max(filter(None, map(_rule_level, spec.rules)), default=BASE)


def _rule_level(text: str) -> int | None:
    """Return the feature level from which a token's rule is valid, or ``None`` if it cannot be parsed."""
    rule = acl.parse_rule(text)
    if rule is None:
        return None
    if rule.containers:
        return CONTAINERS
    if rule.site:
        return SITES
    if rule.alias is not None:
        return POLICIES
    return NAMES if "_" in text and rule.namespace is not None else BASE


def has_container_rule(spec: Token) -> bool:
    """Return whether a token has a rule for containers, which is valid only from feature level 13."""
    return any(rule is not None and rule.containers for rule in map(acl.parse_rule, spec.rules))


def is_extended_key(key: str, value: bytes = b"") -> bool:
    """Return whether a key or its value has a size that is valid only from feature level 8."""
    return key.startswith(core_keys.ALL) and (
        len(value) > limits.VALUE_BYTES_MAX or len(key.encode("utf-8", "surrogatepass")) > limits.KEY_BYTES_MAX
    )


def brake_timeout(timeout_ms: int) -> list[FieldError]:
    """Validate, in milliseconds, how long the eviction brake (``min_healthy``) may delay expiry."""
    if limits.BRAKE_TIMEOUT_MS_MIN <= timeout_ms <= limits.BRAKE_TIMEOUT_MS_MAX:
        return []
    return [_error("brake_timeout", BRAKE_TIMEOUT_RULE, timeout_ms / 1000)]


def lease_id(number: int, field: str = "lease") -> list[FieldError]:
    """Validate a lease ID: a positive 63-bit number."""
    return (
        []
        if 0 < number <= LEASE_ID_MAX
        else [_error(field, "must be a lease id: 16 hex digits, 1 to 7fffffffffffffff", number)]
    )


def key(text: str, *, prefix: bool = False, level: int = LEVEL) -> list[FieldError]:
    """Validate a key: 1..512 bytes of UTF-8, no NUL, no ``.`` or ``..`` segment. A prefix may be empty.

    From feature level 8, keys under ``consul/`` may be longer.
    """
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        return [_error("key", KEY_RULE)]
    if not (size or prefix):
        return [_error("key", KEY_RULE, text)]
    if size > limits.KEY_BYTES_MAX:
        if not _has_consul_limits(text, level):
            return [_error("key", KEY_RULE, text)]
        if size > limits.CONSUL_STORED_KEY_BYTES_MAX:
            return [_error("key", f"must be 1..{limits.CONSUL_STORED_KEY_BYTES_MAX} bytes of UTF-8", text)]
    if "\0" in text:
        return [_error("key", "must not contain NUL", text)]
    if "." in text and not {".", ".."}.isdisjoint(text.split("/")):
        return [_error("key", "must not contain a . or .. segment", text)]
    return []


def _has_consul_limits(key: str, level: int) -> bool:
    return level >= AGENTS and key.startswith(core_keys.ALL)


def value_limit(key: str, level: int = LEVEL) -> int:
    """Return the size in bytes of the largest value that a key can have."""
    return limits.CONSUL_STORED_VALUE_BYTES_MAX if _has_consul_limits(key, level) else limits.VALUE_BYTES_MAX


def value(data: bytes, key: str = "", level: int = LEVEL) -> list[FieldError]:
    """Validate the size of a key's value."""
    limit = value_limit(key, level)
    return [_error("value", f"must be at most {limit} bytes", len(data))] if len(data) > limit else []


def token(spec: Token, level: int = LEVEL) -> list[FieldError]:
    """Validate a token. Older versions apply the same rules, so new rule syntax requires a feature level."""
    errors = label(spec.name, "name") + _check_count("allow", spec.rules, limits.TOKEN_RULES_MAX)
    if not spec.rules:
        errors.append(_error("allow", "must hold at least one rule"))
    if not errors:
        errors += [_error("allow", _FROZEN_RULE_SYNTAX, rule) for rule in spec.rules if not _is_rule(rule, level)]
    if len(spec.digest) != 32:
        errors.append(_error("digest", "must be a SHA-256"))
    return errors + _check_range("ttl", spec.expires_ms, 0, 2**53)


def _is_rule(text: str, level: int) -> bool:
    needed = _rule_level(text) if len(text) <= limits.TOKEN_RULE_CHARS_MAX else None
    return needed is not None and needed <= level


def revision(number: int | None, field: str = "if_revision") -> list[FieldError]:
    """Validate a revision precondition. ``None`` means no precondition."""
    return [] if number is None or number >= 0 else [_error(field, "must be 0 or more", number)]


def summary(errors: Iterable[FieldError]) -> str:
    """Join errors into one message: ``ports[0].port must be 1..65535; id must be …``."""
    return "; ".join(f"{error.field} {error.rule}" for error in errors)
