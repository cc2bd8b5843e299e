"""The rules for IP addresses and host names, and their canonical forms."""

import re
from ipaddress import AddressValueError, IPv6Address
from typing import Final

from discovery.base import limits
from discovery.base.errors import FieldError
from discovery.base.model import is_host_name
from discovery.base.syntax.inputs import IPV4
from discovery.base.validation.field_errors import check_count, field_error

HOST_NAME_CHARS_MAX: Final = 253  # RFC 1035 section 2.3.4: 255 octets on the wire
ADDRESS_RULE: Final = "must be an IPv4 or IPv6 address"
HOST_RULE: Final = "must be an IPv4 address, an IPv6 address or a host name"

_IPV4_MULTICAST = re.compile(r"2(?:2[4-9]|3[0-9])\.")
_HOST_LABEL = "[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?"  # container runtimes put underscores in host names
_HOST_NAME = re.compile(rf"{_HOST_LABEL}(?:\.{_HOST_LABEL})*")
_MISTYPED_IPV4 = re.compile(r"(?:[0-9]+\.){3}[^.]*")
_IPV6_CHARS_MAX = 45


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
        return [field_error("addresses[0]", rule, hosts[0])] if rule else []
    return [
        field_error(error.field, f"{ADDRESS_RULE}: a host name must be the only address", error.value)
        if error.rule == ADDRESS_RULE and _is_valid_host_name(error.value)
        else error
        for error in addresses(hosts)
    ]


def addresses(addresses: tuple[str, ...]) -> list[FieldError]:
    """Validate an instance's addresses: at least one, all canonical IP literals, no duplicates."""
    if not addresses:
        return [field_error("addresses", "must name at least one address")]
    return address_list("addresses", addresses, limits.ADDRESSES_PER_INSTANCE_MAX)


def address_list(field: str, addresses: tuple[str, ...], limit: int) -> list[FieldError]:
    errors = check_count(field, addresses, limit)
    if errors:
        return errors
    for position, text in enumerate(addresses):
        if rule := address_rule(text):
            errors.append(field_error(f"{field}[{position}]", rule, text))
    if len(addresses) > 1 and len(set(addresses)) < len(addresses):
        errors.append(field_error(field, "must not name an address twice"))
    return errors


def host(name: str, field: str = "host") -> list[FieldError]:
    """Validate the name of the host that an instance runs on."""
    if len(name) <= HOST_NAME_CHARS_MAX and _HOST_NAME.fullmatch(name):
        return []
    return [field_error(field, "must be the name of an agent or a host name, in lower case", name)]
