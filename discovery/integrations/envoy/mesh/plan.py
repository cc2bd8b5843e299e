"""Turn the options of ``discovery run --mesh`` into the ports of a sidecar. No I/O."""

import re
import zlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from discovery.base import limits, model
from discovery.base.access import mesh
from discovery.base.naming import sites
from discovery.base.traffic import default_port
from discovery.base.validation import name_rules, number_rules
from discovery.client import service_names
from discovery.client.service_names import Service
from discovery.integrations.envoy.documents import VERSION_MIN, Version

AUTOMATIC_PORTS: Final = range(21_000, 22_000)  # below the ports that Linux gives to outgoing connections
_NAME_CHARS_MAX: Final = limits.PORT_LABEL_CHARS_MAX - len(mesh.PORT_PREFIX)
_UPSTREAM: Final = re.compile(r"([^:=]+)(?::([^:=]+))?=([0-9]{1,5})")


class Upstream(NamedTuple):
    """A named port of another service."""

    service: Service
    port: str

    @property
    def resource(self) -> str:
        """The xDS name of its endpoints. They are mesh ports of instances, never a plain port or a virtual IP."""
        return f"_instances._{mesh.PORT_PREFIX}{self.port}._tcp.{self.service.name}.{self.service.namespace}"


@dataclass(frozen=True)
class PortPlan:
    """The ports that a sidecar listens on and connects to.

    A port that the user gave without a name is called ``http``, but it may speak any protocol. Envoy must therefore
    proxy it as TCP, on both sides of a call. ``unnamed`` and ``raw`` record where that applies.

    Attributes:
        plain: the ports of the command that are behind Envoy, by name.
        fixed: the mesh ports whose number the user has chosen, by name without ``mesh-``. If the name is not in
            ``plain``, the command serves the mesh port itself.
        upstreams: the upstreams, by the loopback port on which the command calls them.
        metrics: the port on which Envoy serves its metrics, if any.
        unnamed: the port numbers in ``plain`` and ``upstreams`` that the user gave without a port name.
        envoy: the version of Envoy.
        raw: the upstream services (``NAMESPACE/SERVICE``) whose instances have registered an unnamed port. An
            ``--upstream`` without a port name carries TCP to these, and HTTP to all others.
    """

    service: Service
    plain: Mapping[str, int]
    fixed: Mapping[str, int]
    upstreams: Mapping[int, Upstream]
    metrics: int | None
    unnamed: frozenset[int]
    envoy: Version = VERSION_MIN
    raw: frozenset[str] = frozenset()

    @property
    def needs_envoy(self) -> bool:
        """Whether there is any port for Envoy to serve. If not, the sidecar only provides the certificate."""
        return bool(self.plain or self.upstreams or self.metrics)

    @property
    def numbers(self) -> list[int]:
        """All port numbers that the user has given."""
        return [*self.plain.values(), *self.fixed.values(), *self.upstreams, *filter(None, [self.metrics])]

    def registered(self, inbound: Mapping[str, int]) -> list[dict[str, Any]]:
        """Return the ports to register for the instance. ``inbound`` has the mesh port for each name in ``plain``."""
        ports = {mesh.PORT_PREFIX + name: number for name, number in {**inbound, **self.fixed}.items()}
        ports |= {mesh.METRICS_PORT: self.metrics} if self.metrics else {}
        return [{"name": name, "port": number, "protocol": "tcp"} for name, number in ports.items()]

    def candidates(self, name: str, previous: int | None) -> Iterator[int]:
        """Yield the numbers to try for the mesh port of a plain port, starting with that of the previous run.

        The order is the same at each start, so that an instance tends to keep its port even if its folder is lost.
        """
        first, taken = zlib.crc32(f"{self.service}:{name}:{self.plain[name]}".encode()), self.numbers
        rotated = (AUTOMATIC_PORTS[(first + step) % len(AUTOMATIC_PORTS)] for step in range(len(AUTOMATIC_PORTS)))
        return (number for number in (previous, *rotated) if number and number not in taken)


def parse(service: Service, ports: Sequence[Mapping[str, Any]], upstreams: Sequence[str]) -> PortPlan:
    """Return the plan for the values of ``--port`` and ``--upstream``. Raises ValueError."""
    named = _by_name(ports)
    metrics = named.pop(mesh.METRICS_PORT, None)
    plain = {name: number for name, number in named.items() if not name.startswith(mesh.PORT_PREFIX)}
    fixed = {name.removeprefix(mesh.PORT_PREFIX): number for name, number in named.items() if name not in plain}
    parsed = [_parse_upstream(text, service.namespace) for text in upstreams]
    numbers = Counter([*{*plain.values()}, *fixed.values(), *(local for local, _ in parsed), metrics])
    for number, count in numbers.items():
        if count > 1:
            raise ValueError(f"port {number} is given twice: each --port and --upstream needs its own number")
    for name in plain:
        _require_short(name)
    unnamed = [port["port"] for port in ports if "name" not in port]
    unnamed += [local for text, (local, _) in zip(upstreams, parsed, strict=True) if ":" not in text]
    return PortPlan(service, plain, fixed, dict(parsed), metrics, frozenset(unnamed))


def _by_name(ports: Sequence[Mapping[str, Any]]) -> dict[str, int]:
    named: dict[str, int] = {}
    for port in ports:
        name, number = port.get("name", default_port.PREFERRED_NAME).lower(), port["port"]
        if port["protocol"] != "tcp":
            raise ValueError(
                f"the mesh carries only TCP, so it cannot protect {number}/{port['protocol']}: "
                "remove that --port, or register it as another service with `discovery register`"
            )
        if name in named:
            raise ValueError(f"with --mesh, a port without a name is called {name}: use --port NAME={number}")
        named[name] = number
    return named


def _parse_upstream(text: str, namespace: str) -> tuple[int, Upstream]:
    match = _UPSTREAM.fullmatch(text.strip().lower())
    if match is None or not 0 < int(match[3]) <= number_rules.PORT_MAX:
        raise ValueError(
            f"--upstream {text!r} must be [NAMESPACE/]SERVICE[:PORT]=LOCAL, such as api=9191 or db:pg=5432"
        )
    service, instance_id = service_names.parse(match[1], namespace)
    if instance_id is not None:
        raise ValueError(f"--upstream {text!r} names an instance, but needs a service: use {service}")
    port = (match[2] or default_port.PREFERRED_NAME).removeprefix(mesh.PORT_PREFIX)
    if sites.is_mirror(service.namespace):
        raise ValueError(f"--upstream {text!r}: the mesh does not reach other sites; name a local service")
    if not all(map(model.is_name, service)):
        raise ValueError(f"--upstream {text!r}: each name {name_rules.NAME_RULE}")
    _require_short(port)
    if not model.is_port_label(port):
        raise ValueError(f"--upstream {text!r}: PORT must be the name of a --port of {service}, such as http")
    return int(match[3]), Upstream(service, port)


def _require_short(name: str) -> None:
    if len(name) > _NAME_CHARS_MAX:
        raise ValueError(f"the port name {name} is too long for the mesh: use at most {_NAME_CHARS_MAX} characters")
