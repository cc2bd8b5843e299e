"""Derive services from Registrator's ``SERVICE_*`` variables and labels. No I/O.

The rules are those of "Service Object" in the manual of https://github.com/gliderlabs/registrator: each port is one
service, ``SERVICE_<port>_X`` overrides ``SERVICE_X``, and a label overrides the variable of the same name. Messages
name a variable but never quote its value.
"""

import dataclasses
import re
import string
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import quote

from discovery.base import limits
from discovery.base.errors import FieldError
from discovery.base.model import Check, CheckType, Port, is_name
from discovery.base.reserved_keys import catalog_names
from discovery.base.syntax import inputs
from discovery.base.validation import address_rules, instance_rules
from discovery.containers.model import compose
from discovery.containers.model.container import Container
from discovery.containers.model.environment import CHECK_PREFIX, CHECK_TYPES, FIELDS, VARIABLE
from discovery.containers.model.labels import (
    PREFIX,
    PUBLISHED,
    RESERVED_META_PREFIX,
    SERVICE,
    InvalidLabels,
    ServiceSpec,
)
from discovery.containers.model.services import Declared, parse_services

_UNESCAPED_COMMA: Final = re.compile(r"(?<!\\),")
_IMAGE_ID: Final = re.compile(r"(sha256:)?[0-9a-f]{12,64}|")
_CHECK_DEFAULT_MS: Final = 10_000  # Registrator's interval, and Consul's timeout
_META_PAIRS_MAX: Final = limits.META_PAIRS_MAX - 4  # the tracker adds four keys
_UNSUPPORTED_CHECKS: Final = ("check_cmd", "check_script", "check_ttl")  # Registrator prefers them to TCP and gRPC
_CHECK_KEYS: Final = (*_UNSUPPORTED_CHECKS, *(CHECK_PREFIX + kind for kind in CHECK_TYPES))
_SUPPORTED: Final = "only HTTP, HTTPS, TCP and gRPC checks are supported"


class _Setting(NamedTuple):
    """A variable or label. ``value`` is ``None`` if it was discarded; ``port`` is 0 if it applies to all ports."""

    variable: str
    port: int
    key: str
    value: str | None


def declared_services(
    container: Container, labels: Mapping[str, str], namespace: str, *, internal: bool, strict: bool
) -> Declared:
    """Return one service for each published port or, if ``internal`` is set, for each exposed port.

    Args:
        labels: the container's ``discovery.`` labels, which override the derived settings.
        namespace: the default for containers without a namespace label.
        strict: whether every service needs its check. Otherwise some are served without it.
    """
    settings = _settings(container)
    own_ports = internal or container.network_mode == "host"
    ports = [port for port in container.exposed if own_ports or container.bindings(port)]
    if not ports:
        return Declared(skipped=f"it has no {'exposed' if own_ports else 'published'} ports")
    by_port = {port: _settings_for_port(settings, port) for port in ports}
    wanted = {port: own for port, own in by_port.items() if "ignore" not in own}
    if not wanted:
        return Declared(skipped=f"{by_port[ports[0]]['ignore'].variable} is set")
    if len(wanted) > limits.PORTS_PER_INSTANCE_MAX:
        rule = f"or discovery.service is required: the container has more than {limits.PORTS_PER_INSTANCE_MAX} ports"
        return Declared(errors=(FieldError("SERVICE_IGNORE", rule),))
    common = {**({} if own_ports else {f"{PREFIX}address": PUBLISHED}), **labels}
    specs: list[ServiceSpec] = []
    errors: list[FieldError] = []
    warnings: set[str] = set()
    for port, own in wanted.items():
        notes = {setting.variable: _warning(setting) for setting in own.values()}
        try:
            spec = _spec(container, port, own, common, namespace, several=len(ports) > 1)
            spec, check_notes = _with_check(container, spec, port, own, strict=strict)
            warnings.update(_host_port_warnings(container, spec, port, settings, strict=strict))
            specs.append(spec)
            warnings.update((notes | check_notes).values(), [] if own_ports else [_port_warning(container, spec, port)])
        except InvalidLabels as invalid:
            errors += [error for error in invalid.errors if error not in errors]
    return Declared(tuple(specs), tuple(errors), tuple(sorted(warnings - {""})))


def _settings(container: Container) -> list[_Setting]:
    """Return all settings, with those of one port after the general ones."""
    settings = [
        _Setting(name, int(match[1] or 0), match[2].lower(), value)
        for name, value in {**container.variables, **container.labels}.items()
        if (match := VARIABLE.fullmatch(name))
    ]
    return sorted(settings, key=lambda setting: (setting.port, setting.variable))


def _settings_for_port(settings: list[_Setting], port: Port) -> dict[str, _Setting]:
    """Return the settings of one port by key. An empty value unsets a setting."""
    applicable = {setting.key: setting for setting in settings if setting.port in (0, port.port)}
    return {key: setting for key, setting in applicable.items() if setting.value != ""}


def _usable_values(settings: Mapping[str, _Setting]) -> dict[str, str]:
    return {key: setting.value for key, setting in settings.items() if setting.value and not _warning(setting)}


def _spec(
    container: Container,
    port: Port,
    settings: Mapping[str, _Setting],
    labels: Mapping[str, str],
    namespace: str,
    *,
    several: bool,
) -> ServiceSpec:
    """Return the service of one port, without the check of its variables. Raises :class:`InvalidLabels`."""
    values = _usable_values(settings)
    name = values.get("name") or _default_name(container)
    if several and not ("name" in values and settings["name"].port):
        name = f"{name}-{port.port}"
    if len(name) > limits.INSTANCE_NODE_CHARS_MAX:
        rule = f"must be at most {limits.INSTANCE_NODE_CHARS_MAX} characters"
        raise InvalidLabels((FieldError(settings["name"].variable, rule),))
    protocol = () if port.protocol == "tcp" else (port.protocol,)
    id = catalog_names.plain_id(values.get("id") or ":".join((container.short_id, str(port.port), *protocol)))
    tags = (*(tag.replace("\\,", ",") for tag in _UNESCAPED_COMMA.split(values.get("tags", "")) if tag), *protocol)
    if errors := instance_rules.stored_tags(tags):
        raise InvalidLabels((FieldError(settings["tags"].variable, errors[0].rule),))
    service = name.lower() if is_name(name.lower()) else catalog_names.label(name)
    derived = {SERVICE: service, f"{PREFIX}id": id}
    [spec] = parse_services({**derived, **labels}, namespace)
    meta = {key: value for key, value in values.items() if key not in FIELDS} | dict(spec.meta)
    meta |= {} if service == name.lower() else {catalog_names.SPELLING_META: name}
    if len(meta) > _META_PAIRS_MAX:
        raise InvalidLabels((FieldError("SERVICE_*", f"must be at most {_META_PAIRS_MAX} metadata entries"),))
    ports = tuple(
        named for named in spec.ports if named.name and (named.port, named.protocol) == (port.port, port.protocol)
    )
    return dataclasses.replace(
        spec,
        ports=ports or (port,),
        has_labeled_ports=bool(ports) or port in spec.ports,
        tags=spec.tags or tags,
        meta=tuple(sorted(meta.items())),
    )


def _default_name(container: Container) -> str:
    """Return the base name of the image. If the image has no name, return the Compose service or the container's."""
    if not _IMAGE_ID.fullmatch(container.image):
        return compose.dns_name(re.split("[:@]", container.image.rpartition("/")[2])[0])
    member = compose.service_of(container.labels)
    return member[1] if member else compose.dns_name(container.name or container.short_id)


def _with_check(
    container: Container, spec: ServiceSpec, port: Port, settings: Mapping[str, _Setting], *, strict: bool
) -> tuple[ServiceSpec, dict[str, str]]:
    """Return the service with the check of its port, and warnings by variable. Raises :class:`InvalidLabels`."""
    if spec.checks:
        replaced = [setting.variable for key, setting in settings.items() if key.startswith(CHECK_PREFIX)]
        notes = {name: f"ignoring {name}: the {PREFIX}check.* labels replace it" for name in replaced}
        return spec.with_check_ports(), notes
    values = _usable_values(settings)
    kind = next((kind for kind in CHECK_TYPES if CHECK_PREFIX + kind in values), None)
    warnings = {}
    if variable := _unsupported_check(settings, kind):
        if container.has_health_check and spec.require_healthy:
            warnings[variable] = f"ignoring {variable}: the container's HEALTHCHECK replaces it"
        elif strict:
            rule = (
                f"cannot be run: {_SUPPORTED}; replace it by one of them, add a HEALTHCHECK without "
                f"{PREFIX}health=ignore, or set the empty label {variable}= to do without it"
            )
            raise InvalidLabels((FieldError(variable, rule),))
        else:
            remedy = "use one of them, or a HEALTHCHECK; --registrator-strict refuses such a service"
            warnings[variable] = f"ignoring {variable}: {_SUPPORTED}; {remedy}"
    if kind is None:
        return spec, warnings
    return dataclasses.replace(spec, checks=((port, _check(kind, values, settings)),)), warnings


def _unsupported_check(settings: Mapping[str, _Setting], kind: CheckType | None) -> str:
    """Return the variable of a check that is wanted instead of ``kind`` and cannot be run, or an empty string."""
    if kind in ("http", "https"):
        return ""
    keys = [key for key in _UNSUPPORTED_CHECKS if key in settings]
    if kind is None:  # any other unusable setting is probably a misspelled check
        keys += [key for key, setting in settings.items() if key.startswith(CHECK_PREFIX) and _warning(setting)]
    return settings[keys[0]].variable if keys else ""


def _host_port_warnings(
    container: Container, spec: ServiceSpec, port: Port, settings: list[_Setting], *, strict: bool
) -> list[str]:
    """Return a warning for each setting that names the published port instead of the container's.

    Raises :class:`InvalidLabels` if ``strict`` is set and the service would lose its only check that way.
    """
    mistaken = {binding.host_port for binding in container.bindings(port)} - {other.port for other in container.exposed}
    is_checked = spec.checks or (container.has_health_check and spec.require_healthy)
    warnings = []
    for setting in settings:
        if setting.port in mistaken and setting.value != "":
            name = f"SERVICE_{port.port}_{setting.key.upper()}"
            rule = f"names a port of the host instead of the container's: rename it to {name}"
            if strict and not is_checked and setting.key in _CHECK_KEYS:
                raise InvalidLabels((FieldError(setting.variable, rule),))
            warnings.append(f"ignoring {setting.variable}: it {rule}")
    return warnings


def _port_warning(container: Container, spec: ServiceSpec, port: Port) -> str:
    """Return a message if an address label makes the service use a port that does not lead to the container."""
    published = [binding.host_port for binding in container.bindings(port)]
    own = {address_rules.canonical_address(ip) for network in container.networks for ip in (network.ipv4, network.ipv6)}
    if not spec.overrides_address or port.port in published or own.intersection(spec.addresses):
        return ""
    return (
        f"{PREFIX}address makes {spec.service} use the container's port {port.port} instead of the published port "
        f"{published[0]}; unless a proxy listens there, remove the label or publish the port as {port.port}"
    )


def _check(kind: CheckType, values: Mapping[str, str], settings: Mapping[str, _Setting]) -> Check:
    """Return the check of one port, with Consul's defaults and bounds. Raises :class:`InvalidLabels`."""
    own = {key.removeprefix(CHECK_PREFIX): value for key, value in values.items() if key.startswith(CHECK_PREFIX)}

    def invalid(key: str, rule: str) -> InvalidLabels:
        return InvalidLabels((FieldError(settings[CHECK_PREFIX + key].variable, rule),))

    def milliseconds(key: str, low: int, high: int) -> int:
        try:
            return min(max(inputs.duration_ms(own.get(key, 0)) or _CHECK_DEFAULT_MS, low), high)
        except inputs.InvalidValue:
            raise invalid(key, "must be a duration, such as 15s") from None

    is_http, method = kind in ("http", "https"), own.get(f"{kind}_method", "")
    if not re.fullmatch("[A-Za-z-]*", method):
        raise invalid(f"{kind}_method", "must be an HTTP method, such as HEAD")
    path = quote(own[kind].partition("#")[0].removeprefix("/"), string.punctuation, errors="replace")
    return Check(
        kind,
        0,
        path=f"/{path}" if is_http else "",
        interval_ms=milliseconds("interval", limits.CHECK_INTERVAL_MS_MIN, limits.CHECK_INTERVAL_MS_MAX),
        timeout_ms=milliseconds("timeout", limits.CHECK_TIMEOUT_MS_MIN, limits.CHECK_TIMEOUT_MS_MAX),
        failures=1,
        method=method.upper(),
        tls=kind == "grpc" and _is_on(own.get("grpc_use_tls")),
        tls_skip_verify=_is_on(own.get("tls_skip_verify")),
        warning_statuses=(429,) if is_http else (),
    )


def _is_on(value: str | None) -> bool:
    return value is not None and value.lower() not in ("false", "0", "no", "off")


def _warning(setting: _Setting) -> str:
    """Return a message if the setting cannot be used, or an empty string."""
    if setting.key.startswith(CHECK_PREFIX) and setting.key not in FIELDS:
        reason = f"{_SUPPORTED}; use one of them, or a HEALTHCHECK"
    elif setting.key.startswith(RESERVED_META_PREFIX):
        reason = f"the metadata prefix {RESERVED_META_PREFIX!r} is reserved"
    elif setting.value is None:
        reason = "it may hold a secret, or is too long; use a label to publish it"
    elif setting.key not in FIELDS and len(setting.value) > limits.META_VALUE_CHARS_MAX:
        reason = f"metadata must be at most {limits.META_VALUE_CHARS_MAX} characters"
    else:
        return ""
    return f"ignoring {setting.variable}: {reason}"
