"""Parse the ``discovery.`` labels. Engine labels, OCI annotations and CNI settings all use this syntax. No I/O.

docs/reference/containers.md lists them. :mod:`.services` splits the labels of a container with several services.

Values are validated with :mod:`discovery.base.validation`, so the registry accepts whatever passes here. An unknown
label with the ``discovery.`` prefix is an error, like an unknown field in the API.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, cast

from discovery.base.errors import FieldError
from discovery.base.model import Check, Instance, Port, Protocol, is_name
from discovery.base.syntax import inputs
from discovery.base.traffic.projects import EVERY
from discovery.base.validation import address_rules, field_errors, instance_rules, number_rules
from discovery.containers.model import check_labels

PREFIX: Final = "discovery."
SERVICE: Final = f"{PREFIX}service"
DEFAULT_NAMESPACE: Final = "default"
RESERVED_META_PREFIX: Final = "container."
"""The prefix of the ``meta`` keys that only the tracker may set."""
HOST, PUBLISHED = "host", "published"
_PLACEHOLDER_ADDRESSES: Final = ("192.0.2.1",)  # RFC 5737; used for validation before the real addresses are known
_UNKNOWN_RULE: Final = "is not a known label"


class InvalidLabels(ValueError):
    """One or more labels are invalid. ``errors`` names each label and the rule that it violates."""

    def __init__(self, errors: tuple[FieldError, ...]) -> None:
        super().__init__(field_errors.summary(errors))
        self.errors = errors


@dataclass(frozen=True)
class ServiceSpec:
    """The registration that a container's labels describe, for one service.

    Args:
        id: the instance id, or ``None`` to let the caller choose.
        ttl_ms: the lease TTL, or ``None`` for the default.
        network: the name of the network whose addresses are registered, or ``None``.
        addresses: explicit addresses that replace the detected ones.
        address_mode: ``host``, ``published``, or ``None`` for the container's own addresses.
        host, locality: where the container runs, or ``None`` to inherit it.
        require_healthy: whether the instance is ready only while the health check passes.
        checks: the container ports that the container tracker probes, each with a check that has no target yet.
        overlay: whether the container may get a cluster address.
        open_to: the other projects that may call the container, if its own is private.
        is_replicated: whether its Compose service is declared to have replicas on several hosts.
        has_labeled_ports: whether ``ports`` comes from port labels, rather than from exposed or published ports.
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
    host: str | None = None
    locality: str | None = None
    checks: tuple[tuple[Port, Check], ...] = ()
    overlay: bool = True
    has_labeled_ports: bool = False
    open_to: tuple[str, ...] = ()
    is_replicated: bool = False

    @property
    def overrides_address(self) -> bool:
        """Whether a label gives an endpoint that need not be the container's."""
        return bool(self.addresses) or self.address_mode == HOST

    def with_check_ports(self, exposed: tuple[Port, ...] = ()) -> ServiceSpec:
        """Give each check without a port the service's only TCP port. Raises :class:`InvalidLabels`.

        Args:
            exposed: the container's ports, which count if the service registers none.
        """
        kind = "registered" if self.ports else "exposed"
        numbers = {port.port for port in self.ports or exposed if port.protocol == "tcp"}
        checks = []
        for port, check in self.checks:
            if port != check_labels.SERVICE_PORT:
                checks.append((port, check))
            elif len(numbers) == 1:
                checks.append((Port(None, min(numbers)), check))
            else:
                rule = f"needs a port before the /, because {self.service} has {len(numbers)} {kind} TCP ports"
                raise InvalidLabels((FieldError(check_labels.PREFIX + check.type, rule),))
        return replace(self, checks=tuple(checks))

    def body(self, addresses: tuple[str, ...] = ()) -> dict[str, Any]:
        """Return the body of the registration request. ``addresses`` is used if the labels specify none."""
        body: dict[str, Any] = {"addresses": list(self.addresses or addresses)}
        body["ports"] = [
            {"port": port.port, "protocol": port.protocol, **({"name": port.name} if port.name else {})}
            for port in self.ports
        ]
        body |= {"tags": list(self.tags)} if self.tags else {}
        body |= {"meta": dict(self.meta)} if self.meta else {}
        body |= {} if self.ttl_ms is None else {"ttl": self.ttl_ms / 1000}
        names = ("hostname", "weight", "priority", "dns_ttl", "host", "locality")
        return body | {name: getattr(self, name) for name in names if getattr(self, name) is not None}

    def instance(self, id: str, addresses: tuple[str, ...]) -> Instance:
        """Return the instance that the registry would store."""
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
            host=self.host or "",
            locality=self.locality or "",
        )


@dataclass
class _ParseState:
    """The values and errors collected so far, and the label that each port came from."""

    fields: dict[str, Any] = field(default_factory=dict)
    ports: list[Port] = field(default_factory=list)
    port_labels: list[str] = field(default_factory=list)
    meta: dict[str, str] = field(default_factory=dict)
    errors: list[FieldError] = field(default_factory=list)

    def add_port(self, label: str, text: str, name: str | None) -> None:
        try:
            own_name, number, protocol = inputs.port_spec(text)
            if name and own_name:
                raise inputs.InvalidValue("is ambiguous: the label and its value both name the port")
        except inputs.InvalidValue as error:
            self.errors.append(FieldError(label, str(error), text[:128]))
            return
        self.ports.append(Port(name or own_name, number, cast(Protocol, protocol)))
        self.port_labels.append(label)


def _duration_ms(text: str) -> int:
    milliseconds = inputs.duration_ms(text)
    if errors := number_rules.ttl(milliseconds):
        raise inputs.InvalidValue(errors[0].rule)
    return milliseconds


def _list(text: str) -> tuple[str, ...]:
    return tuple(inputs.comma_list(text))


def _addresses(text: str) -> tuple[str, ...]:
    addresses = tuple(map(address_rules.canonical_address, _list(text)))
    if errors := address_rules.addresses(addresses):
        remedy = (
            f", {HOST!r} or {PUBLISHED!r}; choose a container network with {PREFIX}network, "
            "and an interface or CIDR of the host with the tracker's --host-address"
        )
        raise inputs.InvalidValue(errors[0].rule + (remedy if errors[0].rule == address_rules.ADDRESS_RULE else ""))
    return addresses


def _optional_name(text: str) -> str | None:
    """Treat an empty value as absent, because that is what an unset variable in a Compose file gives."""
    return text.lower() or None


def _projects(text: str) -> tuple[str, ...]:
    names = tuple(name.lower() for name in _list(text))
    if not all(name == EVERY or is_name(name) for name in names):
        raise inputs.InvalidValue(f"must be the names of Compose projects, separated by commas, or {EVERY} for all")
    return names


def _health(text: str) -> bool:
    return inputs.choice(text, ("require", "ignore")) == "require"


_PARSERS: Final[Mapping[str, tuple[str, Callable[[str], Any]]]] = {  # label suffix -> ServiceSpec field and parser
    "service": ("service", str.lower),
    "namespace": ("namespace", str.lower),
    "id": ("id", str),
    "ttl": ("ttl_ms", _duration_ms),
    "hostname": ("hostname", str.lower),
    "weight": ("weight", inputs.integer),
    "priority": ("priority", inputs.integer),
    "dns_ttl": ("dns_ttl", inputs.whole_seconds),
    "host": ("host", _optional_name),
    "locality": ("locality", _optional_name),
    "tags": ("tags", _list),
    "network": ("network", str),
    "address": ("addresses", _addresses),
    "health": ("require_healthy", _health),
    "overlay": ("overlay", inputs.boolean),
    "open_to": ("open_to", _projects),
    "replicated": ("is_replicated", inputs.boolean),
}


def parse_service(labels: Mapping[str, str]) -> ServiceSpec | None:
    """Parse the labels of one service. Return ``None`` if there is no service label.

    Raises:
        InvalidLabels: a label is invalid. The error lists all of them.
    """
    if SERVICE not in labels:
        return None
    state = _ParseState()
    for label in sorted(label for label in labels if label.startswith(PREFIX)):
        if label not in check_labels.LABELS:
            _parse_label(state, label, labels[label])
    state.fields["checks"] = check_labels.parse_checks(labels, state.ports, state.errors)
    if not state.errors:
        meta = tuple(sorted(state.meta.items()))
        spec = ServiceSpec(**state.fields, ports=tuple(state.ports), has_labeled_ports=bool(state.ports), meta=meta)
        state.errors += _validate(spec, state.port_labels)
        if not state.errors:
            return spec
    raise InvalidLabels(tuple(state.errors))


def _parse_label(state: _ParseState, label: str, text: str) -> None:
    kind, _, rest = label.removeprefix(PREFIX).partition(".")
    if kind == "port" and rest:
        state.add_port(label, text, rest.lower())
    elif kind == "port":
        for part in _list(text) or (text,):
            state.add_port(label, part, None)
    elif kind == "meta" and rest.startswith(RESERVED_META_PREFIX):
        state.errors.append(FieldError(label, f"must not use the reserved prefix {RESERVED_META_PREFIX!r}", text[:128]))
    elif kind == "meta" and rest:
        state.meta[rest] = text
    elif kind == "address" and not rest and inputs.name(text) in (HOST, PUBLISHED):
        state.fields["address_mode"] = inputs.name(text)
    elif kind == "check":
        state.errors.append(FieldError(label, f"{_UNKNOWN_RULE}; checks are {', '.join(check_labels.PROBES)}"))
    elif rest or kind not in _PARSERS:
        state.errors.append(FieldError(label, _UNKNOWN_RULE, text[:128]))
    else:
        name, parse = _PARSERS[kind]
        try:
            state.fields[name] = parse(text.strip())
        except inputs.InvalidValue as error:
            state.errors.append(FieldError(label, str(error), text[:128]))


def _validate(spec: ServiceSpec, port_labels: list[str]) -> list[FieldError]:
    """Apply the registry's validation rules, and attribute each error to a label."""
    errors = instance_rules.instance(spec.instance("any", _PLACEHOLDER_ADDRESSES))
    return [FieldError(_label_for_field(error.field, port_labels), error.rule, error.value) for error in errors]


def _label_for_field(name: str, port_labels: list[str]) -> str:
    match = re.match(r"ports\[(\d+)\]", name)
    if match:
        return port_labels[int(match[1])]
    return PREFIX + {"ports": "port"}.get(name, name)
