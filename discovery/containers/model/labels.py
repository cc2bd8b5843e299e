"""The one grammar of what a container says about itself: engine labels, OCI annotations, the keys of a CNI network.

    discovery.service=web            which service it is an instance of; without this one the container is none of ours
    discovery.namespace=shop         [default]
    discovery.id=web-0               [what the caller gives: the container's name or id]
    discovery.port.http=8080         a port with a name; 53/udp for another protocol
    discovery.port=8080,9000/udp     ports without names
    discovery.ttl=10s                lease: seconds, 10s, 1500ms, 2m  [the service's, else the registry's default]
    discovery.hostname=web-0         its own name below the service's
    discovery.weight=10  discovery.priority=0  discovery.dns_ttl=5
    discovery.tags=v2,canary
    discovery.meta.version=2.1
    discovery.network=front          which of its networks it is reached on
    discovery.address=10.0.0.7       addresses to register instead of those found, by comma; or where it is reached:
                                     host (its host's address), published (the same, under its published ports)
    discovery.health=ignore          its health check does not decide when it is ready  [require]

A container of several services is read by :mod:`discovery.containers.model.services`, service by service.

Pure. Every value is judged by :mod:`discovery.core.validation`, so that what passes here passes the registry; a label that
begins with ``discovery.`` and is none of these is a mistake and named, like an unknown field of the API.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from discovery.core import validation
from discovery.errors import FieldError
from discovery.model import PROTOCOLS, Instance, Port

PREFIX: Final = "discovery."
SERVICE: Final = f"{PREFIX}service"
DEFAULT_NAMESPACE: Final = "default"
RESERVED_META_PREFIX: Final = "container."
"""How names in ``meta`` begin that the agent writes, and nobody else."""
HOST, PUBLISHED = "host", "published"
_PLACEHOLDER_ADDRESSES: Final = (
    "192.0.2.1",
)  # RFC 5737: stands for addresses that are not known yet while the rest is judged
_UNITS_MS: Final = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, None: 1000}
_DURATION: Final = re.compile(r"(\d{1,9}(?:\.\d{1,6})?)(ms|s|m|h)?")
_PORT: Final = re.compile(rf"(\d{{1,5}})(?:/({'|'.join(PROTOCOLS)}))?")
_DURATION_RULE: Final = "must be a duration: seconds, 10s, 1500ms or 2m"
_PORT_RULE: Final = f"must be PORT or PORT/PROTOCOL, one of {', '.join(PROTOCOLS)}"
_UNKNOWN_RULE: Final = "is no label of ours"


class InvalidLabels(ValueError):
    """The labels make no sense; ``faults`` name each label with the rule that it breaks."""

    def __init__(self, errors: tuple[FieldError, ...]) -> None:
        super().__init__(validation.summary(errors))
        self.errors = errors


@dataclass(frozen=True)
class ServiceSpec:
    """What a container wants to be registered as.

    Args:
        id: of the instance, or ``None``: the caller chooses one.
        ttl_ms: of its lease, or ``None`` for the default.
        network: the name of the network whose addresses are meant, or ``None``.
        addresses: to be registered instead of those found, or empty.
        place: ``host``, ``published``, or ``None``: where its addresses are looked for.
        health: whether its health check decides when it is ready.
    """

    service: str
    namespace: str = DEFAULT_NAMESPACE
    id: str | None = None
    ports: tuple[Port, ...] = ()
    ttl_ms: int | None = None
    hostname: str | None = None
    weight: int | None = None
    priority: int | None = None
    dns_ttl: int | None = None
    tags: tuple[str, ...] = ()
    meta: tuple[tuple[str, str], ...] = ()
    network: str | None = None
    addresses: tuple[str, ...] = ()
    address_mode: str | None = None
    require_healthy: bool = True

    def body(self, addresses: tuple[str, ...] = ()) -> dict[str, Any]:
        """The body of its registration (CONTRACT section 2) under its own addresses, else under ``addresses``."""
        found: dict[str, Any] = {"addresses": list(self.addresses or addresses)}
        found["ports"] = [
            {"port": port.port, "protocol": port.protocol, **({"name": port.name} if port.name else {})}
            for port in self.ports
        ]
        found |= {"tags": list(self.tags)} if self.tags else {}
        found |= {"meta": dict(self.meta)} if self.meta else {}
        found |= {} if self.ttl_ms is None else {"ttl": self.ttl_ms / 1000}
        names = ("hostname", "weight", "priority", "dns_ttl")
        return found | {name: getattr(self, name) for name in names if getattr(self, name) is not None}

    def instance(self, id: str, addresses: tuple[str, ...]) -> Instance:
        """The specification that the registry would hold."""
        return Instance(
            namespace=self.namespace,
            service=self.service,
            id=self.id or id,
            addresses=self.addresses or addresses,
            ports=self.ports,
            hostname=self.hostname,
            weight=1 if self.weight is None else self.weight,
            priority=self.priority or 0,
            dns_ttl=self.dns_ttl,
            tags=self.tags,
            meta=self.meta,
        )


@dataclass
class _ParseState:
    """What was read so far, and which label each part came from."""

    fields: dict[str, Any] = field(default_factory=dict)
    ports: list[Port] = field(default_factory=list)
    port_labels: list[str] = field(default_factory=list)
    meta: dict[str, str] = field(default_factory=dict)
    errors: list[FieldError] = field(default_factory=list)

    def add_port(self, label: str, text: str, name: str | None) -> None:
        match = _PORT.fullmatch(text.strip())
        if match is None:
            self.errors.append(FieldError(label, _PORT_RULE, text[:128]))
            return
        protocol: Any = match[2] or "tcp"
        self.ports.append(Port(name, int(match[1]), protocol))
        self.port_labels.append(label)


class _InvalidValue(ValueError):
    """The rule that a value breaks."""


def _number(text: str) -> int:
    if re.fullmatch(r"\d{1,9}", text) is None:
        raise _InvalidValue("must be a whole number")
    return int(text)


def _duration_ms(text: str) -> int:
    match = _DURATION.fullmatch(text)
    if match is None:
        raise _InvalidValue(_DURATION_RULE)
    milliseconds = round(float(match[1]) * _UNITS_MS[match[2]])
    if faults := validation.ttl(milliseconds):
        raise _InvalidValue(faults[0].rule)
    return milliseconds


def _list(text: str) -> tuple[str, ...]:
    return tuple(part.strip() for part in text.split(",") if part.strip())


def _addresses(text: str) -> tuple[str, ...]:
    found = tuple(map(validation.canonical_address, _list(text)))
    if faults := validation.addresses(found):
        raise _InvalidValue(faults[0].rule)
    return found


def _health(text: str) -> bool:
    if text not in ("require", "ignore"):
        raise _InvalidValue("must be require or ignore")
    return text == "require"


_PARSERS: Final[Mapping[str, tuple[str, Callable[[str], Any]]]] = {  # label → field of Wanted, and how it is read
    "service": ("service", str.lower),
    "namespace": ("namespace", str.lower),
    "id": ("id", str),
    "ttl": ("ttl_ms", _duration_ms),
    "hostname": ("hostname", str.lower),
    "weight": ("weight", _number),
    "priority": ("priority", _number),
    "dns_ttl": ("dns_ttl", _number),
    "tags": ("tags", _list),
    "network": ("network", str),
    "address": ("addresses", _addresses),
    "health": ("health", _health),
}


def parse_service(labels: Mapping[str, str]) -> ServiceSpec | None:
    """What a container with these labels wants, or ``None`` when it is none of ours.

    Raises:
        BadLabels: naming every label at fault.
    """
    if SERVICE not in labels:
        return None
    reading = _ParseState()
    for label in sorted(label for label in labels if label.startswith(PREFIX)):
        _parse_label(reading, label, labels[label])
    if not reading.errors:
        made = ServiceSpec(**reading.fields, ports=tuple(reading.ports), meta=tuple(sorted(reading.meta.items())))
        reading.errors += _validate(made, reading.port_labels)
        if not reading.errors:
            return made
    raise InvalidLabels(tuple(reading.errors))


def _parse_label(reading: _ParseState, label: str, text: str) -> None:
    kind, _, rest = label.removeprefix(PREFIX).partition(".")
    if kind == "port" and rest:
        reading.add_port(label, text, rest.lower())
    elif kind == "port":
        for part in _list(text) or (text,):
            reading.add_port(label, part, None)
    elif kind == "meta" and rest.startswith(RESERVED_META_PREFIX):
        reading.errors.append(
            FieldError(label, f"must not begin with {RESERVED_META_PREFIX}, which is the agent's", text[:128])
        )
    elif kind == "meta" and rest:
        reading.meta[rest] = text
    elif kind == "address" and not rest and text in (HOST, PUBLISHED):
        reading.fields["place"] = text
    elif rest or kind not in _PARSERS:
        reading.errors.append(FieldError(label, _UNKNOWN_RULE, text[:128]))
    else:
        name, read = _PARSERS[kind]
        try:
            reading.fields[name] = read(text)
        except _InvalidValue as problem:
            reading.errors.append(FieldError(label, str(problem), text[:128]))


def _validate(made: ServiceSpec, port_labels: list[str]) -> list[FieldError]:
    """The registry's own rules, each under the label that breaks it."""
    faults = validation.instance(made.instance("any", _PLACEHOLDER_ADDRESSES))
    return [FieldError(_label_for_field(one.field, port_labels), one.rule, one.value) for one in faults]


def _label_for_field(name: str, port_labels: list[str]) -> str:
    match = re.match(r"ports\[(\d+)\]", name)
    if match:
        return port_labels[int(match[1])]
    return PREFIX + {"ports": "port"}.get(name, name)
