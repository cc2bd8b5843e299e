"""Derive services from Registrator's ``SERVICE_*`` variables and labels. No I/O.

The rules are those of "Service Object" in the manual of https://github.com/gliderlabs/registrator: each port is one
service, ``SERVICE_<port>_X`` overrides ``SERVICE_X``, and a label overrides the variable of the same name. Messages
name a variable but never quote its value.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from discovery import limits
from discovery.containers.model import compose
from discovery.containers.model.container import Container
from discovery.containers.model.environment import CHECK_PREFIX, VARIABLE
from discovery.containers.model.labels import (
    PREFIX,
    PUBLISHED,
    RESERVED_META_PREFIX,
    SERVICE,
    InvalidLabels,
    ServiceSpec,
)
from discovery.containers.model.services import Declared, parse_services
from discovery.core import validation
from discovery.errors import FieldError
from discovery.model import Port

_UNESCAPED_COMMA: Final = re.compile(r"(?<!\\),")
_FIELDS: Final = ("name", "id", "tags", "ignore")
_META_PAIRS_MAX: Final = limits.META_PAIRS_MAX - 4  # the agent adds four keys


class _Setting(NamedTuple):
    """A variable or label. ``value`` is ``None`` if it was discarded; ``port`` is 0 if it applies to all ports."""

    variable: str
    port: int
    key: str
    value: str | None


def declared_services(container: Container, labels: Mapping[str, str], namespace: str, *, internal: bool) -> Declared:
    """Return one service for each published port or, if ``internal`` is set, for each exposed port.

    Args:
        labels: the container's ``discovery.`` labels, which override the derived settings.
        namespace: the default for containers without a namespace label.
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
    for port, own in wanted.items():
        try:
            specs.append(_spec(container, port, own, common, namespace, several=len(ports) > 1))
        except InvalidLabels as invalid:
            errors += [error for error in invalid.errors if error not in errors]
    warnings = {_warning(setting) for own in wanted.values() for setting in own.values()} - {""}
    return Declared(tuple(specs), tuple(errors), tuple(sorted(warnings)))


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


def _spec(
    container: Container,
    port: Port,
    settings: Mapping[str, _Setting],
    labels: Mapping[str, str],
    namespace: str,
    *,
    several: bool,
) -> ServiceSpec:
    """Return the service of one port. Raises :class:`InvalidLabels`."""
    values = {key: setting.value for key, setting in settings.items() if setting.value and not _warning(setting)}
    name = values.get("name") or compose.dns_name(re.split("[:@]", container.image.rpartition("/")[2])[0])
    if several and not ("name" in values and settings["name"].port):
        name = f"{name}-{port.port}"
    protocol = () if port.protocol == "tcp" else (port.protocol,)
    id = values.get("id") or ":".join((container.short_id, str(port.port), *protocol))
    tags = (*(tag.replace("\\,", ",") for tag in _UNESCAPED_COMMA.split(values.get("tags", "")) if tag), *protocol)
    errors = validation.names("default", name.lower(), id) + validation.tags(tags)
    if errors:
        raise InvalidLabels(tuple(_under_variable_name(error, settings) for error in errors))
    derived = {SERVICE: name, f"{PREFIX}id": id, f"{PREFIX}port": f"{port.port}/{port.protocol}"}
    [spec] = parse_services({**derived, **labels}, namespace)
    meta = {key: value for key, value in values.items() if key not in _FIELDS} | dict(spec.meta)
    if len(meta) > _META_PAIRS_MAX:
        raise InvalidLabels((FieldError("SERVICE_*", f"must be at most {_META_PAIRS_MAX} metadata entries"),))
    ports = tuple(
        named for named in spec.ports if named.name and (named.port, named.protocol) == (port.port, port.protocol)
    )
    return dataclasses.replace(spec, ports=ports or (port,), tags=spec.tags or tags, meta=tuple(sorted(meta.items())))


def _under_variable_name(error: FieldError, settings: Mapping[str, _Setting]) -> FieldError:
    key = {"service": "name"}.get(error.field, error.field.partition("[")[0])
    return FieldError(settings[key].variable if key in settings else f"SERVICE_{key.upper()}", error.rule)


def _warning(setting: _Setting) -> str:
    """Return a message if the setting cannot be used, or an empty string."""
    if setting.key.startswith(CHECK_PREFIX):
        reason = "Registrator's checks are not supported; give the container a HEALTHCHECK"
    elif setting.key.startswith(RESERVED_META_PREFIX):
        reason = f"the metadata prefix {RESERVED_META_PREFIX!r} is reserved"
    elif setting.value is None:
        reason = "it may hold a secret, or is too long; use a label to publish it"
    elif setting.key not in _FIELDS and len(setting.value) > limits.META_VALUE_CHARS_MAX:
        reason = f"metadata must be at most {limits.META_VALUE_CHARS_MAX} characters"
    else:
        return ""
    return f"ignoring {setting.variable}: {reason}"
