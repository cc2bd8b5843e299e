"""Parse the ``discovery.check.`` labels, which follow the ``--check-*`` options of ``discovery register``. No I/O.

docs/reference/containers.md lists them. A label never names the host to probe, because it can come from the image.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from discovery.base.errors import FieldError
from discovery.base.model import Check, CheckType, Port
from discovery.base.syntax import inputs
from discovery.base.validation import health_rules
from discovery.containers.model.environment import CHECK_TYPES

PREFIX: Final = "discovery.check."
PROBES: Final = {PREFIX + kind: kind for kind in CHECK_TYPES}
"""The labels that define a check, with its type."""
SERVICE_PORT: Final = Port(None, 0)
"""The placeholder for the service's only TCP port, which labels alone may not reveal."""
_OFF: Final = "off"
_HTTP: Final = ("http", "https")
_TARGET: Final = re.compile(r":?(?P<port>[\w-]*)(?P<path>/.*)?", re.ASCII)
_FORMS: Final = {"tcp": "PORT", "grpc": "PORT, PORT/SERVICE"}


class _Option(NamedTuple):
    """An option of checks: its field of :class:`Check`, its parser, and the types that it applies to."""

    field: str
    parse: Callable[[str], Any]
    kinds: tuple[str, ...] = CHECK_TYPES


_OPTIONS: Final = {
    f"{PREFIX}interval": _Option("interval_ms", inputs.duration_ms),
    f"{PREFIX}timeout": _Option("timeout_ms", inputs.duration_ms),
    f"{PREFIX}rise": _Option("successes", inputs.integer),
    f"{PREFIX}fall": _Option("failures", inputs.integer),
    f"{PREFIX}method": _Option("method", str.upper, _HTTP),
    f"{PREFIX}grpc_tls": _Option("tls", inputs.boolean, ("grpc",)),
    f"{PREFIX}tls_server_name": _Option("tls_server_name", str.lower, ("https", "grpc")),
    f"{PREFIX}tls_skip_verify": _Option("tls_skip_verify", inputs.boolean, ("https", "grpc")),
}
LABELS: Final = frozenset({*PROBES, *_OPTIONS})


def parse_checks(
    labels: Mapping[str, str], ports: Sequence[Port], errors: list[FieldError]
) -> tuple[tuple[Port, Check], ...]:
    """Return the checks of a service with the labeled ``ports``. Errors are appended to ``errors``."""
    options = _parse_options(labels, errors)
    checks = []
    for label, kind in PROBES.items():
        text = labels.get(label, _OFF).strip()
        if text.lower() == _OFF:
            continue
        try:
            port, check = _parse_probe(kind, text, ports)
        except inputs.InvalidValue as error:
            errors.append(FieldError(label, str(error)))  # without the value: a URL may contain a password
            continue
        fields = {option.field: value for option, value in options.items() if kind in option.kinds}
        check = replace(check, **fields)
        if "timeout_ms" not in fields:
            check = replace(check, timeout_ms=min(check.timeout_ms, check.interval_ms))
        errors += _validate(check)
        checks.append((port, check))
    return tuple(checks)


def unused_options(labels: Iterable[str]) -> list[FieldError]:
    """Return an error for each option that applies to none of the checks among these labels."""
    present = set(labels)
    errors = []
    for label, option in _OPTIONS.items():
        probes = [PREFIX + kind for kind in option.kinds]
        if label in present and present.isdisjoint(probes):
            errors.append(FieldError(label, f"requires the label {' or '.join(probes)}"))
    return errors


def _parse_options(labels: Mapping[str, str], errors: list[FieldError]) -> dict[_Option, Any]:
    values = {}
    for label, option in _OPTIONS.items():
        if label in labels:
            try:
                values[option] = option.parse(labels[label].strip())
            except inputs.InvalidValue as error:
                errors.append(FieldError(label, str(error), labels[label][:128]))
    return values


def _parse_probe(kind: CheckType, text: str, ports: Sequence[Port]) -> tuple[Port, Check]:
    match = _TARGET.fullmatch(text)
    if not text or match is None or (kind == "tcp" and match["path"]):
        forms = _FORMS.get(kind, "/PATH, PORT/PATH")
        raise inputs.InvalidValue(f"must be {forms} or {_OFF}, without a host: the tracker probes the container")
    port = _parse_port(match["port"], ports)
    path = match["path"] or "/"
    if kind in _HTTP:
        return port, Check(kind, port=0, path=path)
    return port, Check(kind, port=0, service=path.removeprefix("/"))


def _parse_port(text: str, ports: Sequence[Port]) -> Port:
    if not text:
        return SERVICE_PORT
    if text.isdecimal():
        return Port(None, inputs.port(text))
    for port in ports:
        if port.name == text.lower() and port.protocol == "tcp":
            return port
    raise inputs.InvalidValue("must give a port number, or the name of a TCP port of the service; a path starts with /")


def _validate(check: Check) -> list[FieldError]:
    """Apply the registry's rules for checks, and attribute each error to a label."""
    suffixes = {"path": check.type, "service": check.type, "success_threshold": "rise", "failure_threshold": "fall"}
    errors = []
    for error in health_rules.check("", replace(check, port=1)):  # the real port is not known yet
        name = error.field.removeprefix(".")
        errors.append(FieldError(PREFIX + suffixes.get(name, name), error.rule, error.value))
    return errors
