"""The rules for the names of namespaces, services, instances, ports, sites and localities."""

import re
from typing import Final

from discovery.base import limits
from discovery.base.errors import FieldError
from discovery.base.feature_levels import LEVEL, NAMES, SITES
from discovery.base.model import (
    INSTANCE_ID,
    LABEL,
    Port,
    is_instance_id,
    is_label,
    is_name,
    is_port_label,
    is_port_name,
)
from discovery.base.naming import sites
from discovery.base.validation.field_errors import check_count, field_error
from discovery.base.validation.number_rules import PORT_MAX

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
LOCALITY_RULE: Final = "must be REGION or REGION/ZONE, each 1..63 lower-case letters, digits and inner hyphens"
SITE_RULE: Final = "must be the name of a site: 1..63 lower-case letters, digits, hyphens and underscores"
MIRROR_NAMESPACE_RULE: Final = (
    "must be NAMESPACE or NAMESPACE@SITE, each 1..63 lower-case letters, digits, hyphens and underscores"
)

_USUAL_NAMES: Final = re.compile(f"{LABEL.pattern}/{LABEL.pattern}/{INSTANCE_ID.pattern}")  # cheaper than three matches
_USUAL_MIRROR_NAMESPACE = re.compile(rf"[a-z0-9](?:[a-z0-9-]{{0,61}}[a-z0-9])?{sites.SEPARATOR}{sites.NAME.pattern}")


def names(namespace: str, service: str, instance_id: str | None = None, level: int = LEVEL) -> list[FieldError]:
    """Validate a namespace, a service name and optionally an instance ID."""
    if instance_id is not None and _USUAL_NAMES.fullmatch(f"{namespace}/{service}/{instance_id}"):
        return []
    is_usual = is_label(namespace) or (level >= SITES and _USUAL_MIRROR_NAMESPACE.fullmatch(namespace))
    if is_usual and is_label(service) and (instance_id is None or is_instance_id(instance_id)):
        return []
    errors = namespace_name(namespace, level) + name(service, "service", level)
    if instance_id is not None and not is_instance_id(instance_id):
        errors.append(field_error("id", INSTANCE_ID_RULE, instance_id))
    return errors


def namespace_name(text: str, level: int = LEVEL) -> list[FieldError]:
    """Validate a namespace. From feature level 11 it can be a mirror namespace."""
    if level < SITES or not sites.is_mirror(text):
        return name(text, "namespace", level)
    local_name, site_name = sites.split(text)
    is_valid = is_name(local_name) and sites.NAME.fullmatch(site_name)
    return [] if is_valid else [field_error("namespace", MIRROR_NAMESPACE_RULE, text)]


def site(text: str, field: str = "site") -> list[FieldError]:
    """Validate the name of a site."""
    return [] if sites.NAME.fullmatch(text) else [field_error(field, SITE_RULE, text)]


def name(text: str, field: str, level: int = LEVEL) -> list[FieldError]:
    """Validate a namespace, a service name or an instance's hostname. Below feature level 9 it must be a label."""
    if level < NAMES:
        return label(text, field)
    if is_name(text):
        return []
    rule = UNDERSCORE_RULE if text.startswith("_") else NAME_RULE
    return [field_error(field, rule, text)]


def label(text: str, field: str) -> list[FieldError]:
    """Validate an RFC 1123 label, such as the name of a node, network or token."""
    return [] if is_label(text) else [field_error(field, LABEL_RULE, text)]


def locality(text: str, field: str = "locality") -> list[FieldError]:
    """Validate a locality: ``REGION`` or ``REGION/ZONE``."""
    return [] if all(map(is_label, text.split("/", 1))) else [field_error(field, LOCALITY_RULE, text)]


def ports(ports: tuple[Port, ...], field: str = "ports", level: int = LEVEL) -> list[FieldError]:
    """Validate a list of ports: range, names, and unique names per protocol."""
    errors = check_count(field, ports, limits.PORTS_PER_INSTANCE_MAX)
    if errors:
        return errors
    seen = set()
    for position, port in enumerate(ports):
        if not 1 <= port.port <= PORT_MAX:
            errors.append(field_error(f"{field}[{position}].port", f"must be 1..{PORT_MAX}", port.port))
        if port.name is None:
            continue
        if rule := port_name_rule(port.name, level):
            errors.append(field_error(f"{field}[{position}].name", rule, port.name))
        if (port.name, port.protocol) in seen:
            errors.append(field_error(f"{field}[{position}].name", f"must be unique for {port.protocol}", port.name))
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


def srv_names(namespace: str, service: str, ports: tuple[Port, ...], level: int) -> list[FieldError]:
    """Validate that each port's DNS names fit in 255 octets, in every zone that a server can have."""
    if level >= SITES and sites.SEPARATOR in namespace:  # the site is not part of those names
        namespace = sites.split(namespace)[0]
    chars_max = limits.SRV_NAMES_CHARS_MAX - len(namespace) - len(service)
    if not 0 < chars_max < limits.PORT_LABEL_CHARS_MAX:
        return []
    rule = f"must be at most {chars_max} characters with this service and namespace, or its DNS names are too long"
    return [
        field_error(f"ports[{position}].name", rule, port.name)
        for position, port in enumerate(ports[: limits.PORTS_PER_INSTANCE_MAX])
        if port.name and len(port.name) > chars_max
    ]
