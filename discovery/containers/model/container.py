"""Parse the engine's response to ``GET /containers/{id}/json``. No I/O.

Docker and Podman implement the same API but omit different fields (``Health``, for example), and the socket's owner
controls the response. A field that is missing or has the wrong type is therefore treated as empty.
"""

import contextlib
import ipaddress
import re
import signal
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Final, cast

import msgspec

from discovery.base.model import Port, Protocol
from discovery.base.syntax import inputs
from discovery.containers.model import compose, environment

SHORT_ID_CHARS: Final = 12
SIGNAL_DIGITS_MAX: Final = 3  # a label named "signal" also appears in event attributes and can have any length
INGRESS: Final = "ingress"  # the default name of the network of Swarm's routing mesh
_EXPOSED_PORTS_MAX: Final = 1024
_GENERATED_INFRA_NAME: Final = re.compile(r"[0-9a-f]{12}-infra")
_INFRA_PROGRAMS: Final = ("catatonit", "pause")
_DISCOVERY_COMMAND: Final = re.compile(r"(?:^|[\s/])discovery\s+(?:serve|edge|track|agent|sync)(?:\s|$)")
_RUNNING_STATES: Final = frozenset({"running", "paused", "stopping"})
_ZERO_TIME: Final = "0001-01-01T00:00:00Z"
_HEALTHY_STATES: Final = ("", "none", "healthy")


class MalformedInspection(ValueError):
    """The engine's response does not describe a container."""


class Network(msgspec.Struct, frozen=True):
    """A network that a container is attached to, and its addresses on it (empty if it has none).

    Args:
        ingress: whether it is the network of Swarm's routing mesh, which carries only traffic for published ports.
        prefix_length: that of its IPv4 subnet, or of its IPv6 subnet if the container has no IPv4 address on it.
        aliases: the further names of the container on it.
        mac: its hardware address on it.
    """

    name: str
    ipv4: str = ""
    ipv6: str = ""
    ingress: bool = False
    prefix_length: int = 0
    aliases: tuple[str, ...] = ()
    mac: str = ""

    @property
    def subnet(self) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
        """The subnet of the container's address, if the engine reports a valid one. A stopped container has none."""
        try:
            subnet = ipaddress.ip_network((self.ipv4 or self.ipv6, self.prefix_length), strict=False)
        except ValueError:
            return None
        return subnet if subnet.prefixlen else None


class EngineNetwork(msgspec.Struct, frozen=True):
    """A network as the engine lists it. ``has_icc`` is whether its containers may call each other."""

    driver: str
    is_internal: bool = False
    has_icc: bool = True
    subnets: tuple[str, ...] = ()


class Binding(msgspec.Struct, frozen=True):
    """The host address and port at which a container port is published."""

    host_ip: str
    host_port: int


class Container(msgspec.Struct, frozen=True):
    """The state of a container at the time of an inspection.

    Args:
        engine: the path of the engine's socket.
        status: the engine's status, such as ``running``, ``paused`` or ``exited``.
        pid: the pid of the main process in the engine's PID namespace; 0 if it is not running.
        started_at: the engine's start timestamp. It changes on every restart.
        health: ``starting``, ``healthy`` or ``unhealthy``; empty without a health check.
        checked_at: the Unix timestamp of the last health check result; 0 if there is none yet.
        hostname: the host name inside the container.
        network_mode: ``bridge``, ``host``, ``none``, ``container:ID``, or a network name.
        published: the host bindings by port and protocol (``80/tcp``).
        requested: the bindings that it gets when it starts.
        stop_signal: the signal that the engine sends to stop the container.
        stop_timeout_s: how long the engine waits after that signal before it sends SIGKILL.
        infra: whether it only holds the namespaces of a pod.
        exposed: the ports that the image or the container exposes or publishes.
        runs_discovery: whether its command is a discovery daemon.
        variables: its ``SERVICE_*`` variables, if requested; see :mod:`discovery.containers.model.environment`.
        network_owners: the ids of the containers through which it shares a network.
        published_by_owner: the bindings of the last of those, which publishes the ports of all.
        name_servers: its ``--dns`` options, without those of the engine's setting.
        search_domains: its ``--dns-search`` options, likewise.
        resolv_conf_path: where its ``resolv.conf`` is on the engine's host.
        gateways: those of its networks.
        is_internal: whether it is known to be only on internal networks.
    """

    engine: str
    id: str
    name: str
    labels: Mapping[str, str]
    status: str
    pid: int
    started_at: str
    exit_code: int = 0
    oom_killed: bool = False
    health: str = ""
    checked_at: float = 0.0
    hostname: str = ""
    network_mode: str = ""
    networks: tuple[Network, ...] = ()
    published: Mapping[str, tuple[Binding, ...]] = {}
    requested: Mapping[str, tuple[Binding, ...]] = {}
    stop_signal: int = signal.SIGTERM
    stop_timeout_s: float = 10.0
    infra: bool = False
    image: str = ""
    exposed: tuple[Port, ...] = ()
    runs_discovery: bool = False
    variables: Mapping[str, str | None] = {}
    network_owners: tuple[str, ...] = ()
    published_by_owner: Mapping[str, tuple[Binding, ...]] = {}
    name_servers: tuple[str, ...] = ()
    search_domains: tuple[str, ...] = ()
    resolv_conf_path: str = ""
    gateways: tuple[str, ...] = ()
    is_internal: bool = False

    @property
    def short_id(self) -> str:
        """The abbreviated id that engines display and registrations use."""
        return self.id[:SHORT_ID_CHARS]

    @property
    def alive(self) -> bool:
        """Whether the engine reports the container as running."""
        return self.pid > 0 and self.status in _RUNNING_STATES

    @property
    def incarnation(self) -> tuple[str, int]:
        """A value that identifies this run of the container. It changes on every restart."""
        return self.started_at, self.pid

    @property
    def network_owner(self) -> str:
        """The id or name of the container whose network this one shares, or an empty string."""
        mode, _, other = self.network_mode.partition(":")
        return other if mode == "container" else ""

    @property
    def healthy(self) -> bool:
        """Whether the container passes its health check or has none."""
        return self.health in _HEALTHY_STATES

    @property
    def has_health_check(self) -> bool:
        """Whether the engine runs a ``HEALTHCHECK`` for the container."""
        return self.health not in ("", "none")

    def has_started_before(self, at: float) -> bool:
        """Return whether this run began before a Unix timestamp on the engine's clock."""
        return 0 < _timestamp(self.started_at) < at

    def bindings(self, port: Port) -> tuple[Binding, ...]:
        """Return the host addresses and ports at which a container port is published."""
        return self.published.get(f"{port.port}/{port.protocol}", ())

    def describe_exit(self, exit_code: int | None, *, oom: bool = False) -> str:
        """Return the event detail for an exit: ``exit 137, OOM killed; container web-1``."""
        return f"{format_exit(exit_code, oom=oom)}; container {self.name or self.short_id}"


class Inspected(msgspec.Struct, frozen=True):
    """A running container, with the networks of its engine by name.

    Args:
        default_gateway: that of its default route, if it has several networks and that matters.
    """

    container: Container
    networks: Mapping[str, EngineNetwork]
    is_podman: bool = False
    default_gateway: str = ""

    def network(self, name: str) -> EngineNetwork | None:
        """Return one of the container's networks. Podman lists its default network under Docker's name for that."""
        if self.is_podman and name == "podman" and name not in self.networks:
            name = "bridge"
        return self.networks.get(name)


def with_shared_network(chain: Sequence[Container]) -> Container:
    """Return the first container with the network of the last. Each shares the network of the next.

    A container stays in the network namespace that it joined at its start. That namespace loses its addresses when its
    owner stops, and a restarted owner gets a new one. Podman nevertheless reports the owner's new addresses for both.
    """
    guest, owner = chain[0], chain[-1]
    if guest is owner:
        return guest
    if owner.network_mode == "host":
        return msgspec.structs.replace(guest, networks=owner.networks, network_mode="host")
    is_current = owner.alive and _timestamp(owner.started_at) <= _timestamp(guest.started_at)
    networks = (guest.networks or owner.networks) if is_current else ()
    owners = tuple(other.id for other in chain[1:])
    return msgspec.structs.replace(guest, networks=networks, network_owners=owners, published_by_owner=owner.published)


def format_exit(exit_code: int | None, *, oom: bool = False) -> str:
    """Format an exit: ``exit 137, OOM killed``, ``exit 143, SIGTERM``, ``exit 1``. ``None`` is an unknown code."""
    if exit_code is None:
        return "exit code unknown" + (", OOM killed" if oom else "")
    if oom:
        return f"exit {exit_code}, OOM killed"
    try:
        return f"exit {exit_code}, {signal.Signals(exit_code - 128).name}"
    except ValueError:
        return f"exit {exit_code}"


def parse_inspection(engine: str, response: Any, *, variables: bool = False) -> Container:
    """Parse an inspection response. The command and the environment may hold secrets and are not kept.

    Args:
        variables: whether to keep Registrator's variables.

    Raises:
        MalformedInspection: the response has no container id.
    """
    payload = _as_dict(response)
    id = _as_str(payload.get("Id"))
    if not id:
        raise MalformedInspection("inspection response has no Id")
    state, config, host = (
        _as_dict(payload.get("State")),
        _as_dict(payload.get("Config")),
        _as_dict(payload.get("HostConfig")),
    )
    name = _as_str(payload.get("Name")).removeprefix("/")
    running = _as_int(state.get("Pid")) > 0
    health = _as_dict(state.get("Health") or state.get("Healthcheck"))
    labels, network = parse_labels(config.get("Labels")), _as_dict(payload.get("NetworkSettings"))
    command = _words(config.get("Entrypoint")) + _words(config.get("Cmd"))
    networks = _networks(network, swarm=compose.SWARM_SERVICE in labels)
    # With Registrator's rules, a container that is started by hand can be a service without any label.
    telling_networks = [] if variables else [each.name for each in networks]
    return Container(
        engine=engine,
        id=id,
        name=name,
        labels=compose.with_one_off_label(labels, name, telling_networks),
        status="paused" if state.get("Paused") is True and running else _as_str(state.get("Status")).lower(),
        pid=_as_int(state.get("Pid")),
        started_at=_as_str(state.get("StartedAt")) or _ZERO_TIME,
        exit_code=_as_int(state.get("ExitCode")),
        oom_killed=state.get("OOMKilled") is True,
        health=_as_str(health.get("Status")).lower(),
        checked_at=_checked_at(health.get("Log")),
        hostname=_as_str(config.get("Hostname")),
        network_mode=_as_str(host.get("NetworkMode")),
        networks=networks,
        published=_published(network.get("Ports")),
        requested=_published(host.get("PortBindings")),
        stop_signal=signal_number(_as_str(config.get("StopSignal")) or config.get("StopSignal")) or signal.SIGTERM,
        stop_timeout_s=float(_as_int(config.get("StopTimeout")) or 10),
        infra=payload.get("IsInfra") is True or _is_infra(name, command),
        image=_as_str(config.get("Image")),
        exposed=_exposed([*_as_dict(config.get("ExposedPorts")), *_as_dict(network.get("Ports"))]),
        runs_discovery=_DISCOVERY_COMMAND.search(" ".join(command)) is not None,
        variables=environment.service_variables(config.get("Env")) if variables else {},
        name_servers=tuple(_words(host.get("Dns"))),
        search_domains=tuple(_words(host.get("DnsSearch"))),
        resolv_conf_path=_as_str(payload.get("ResolvConfPath")),
        gateways=_gateways(network),
    )


def parse_network(response: Any) -> EngineNetwork:
    """Parse an entry of the response to ``GET /networks``."""
    entry = _as_dict(response)
    icc = _as_str(_as_dict(entry.get("Options")).get("com.docker.network.bridge.enable_icc"))
    pools = _as_dict(entry.get("IPAM")).get("Config")
    if not isinstance(pools, list):
        pools = []
    return EngineNetwork(
        driver=_as_str(entry.get("Driver")),
        is_internal=entry.get("Internal") is True,
        has_icc=icc.lower() not in ("0", "f", "false"),
        subnets=tuple(_as_str(_as_dict(pool).get("Subnet")) for pool in pools),
    )


def parse_labels(value: Any) -> dict[str, str]:
    """Return the string-valued labels of a response or event."""
    return {key: text for key, text in _as_dict(value).items() if isinstance(text, str)}


def signal_number(value: Any) -> int:
    """Parse a signal as engines write it (``SIGTERM``, ``TERM``, ``"15"``, 15). Return 0 if it is invalid."""
    text = str(value).strip().upper()
    if text.isdecimal():
        return int(text) if len(text) <= SIGNAL_DIGITS_MAX else 0
    return next((int(candidate) for candidate in signal.Signals if candidate.name in (text, f"SIG{text}")), 0)


def _as_dict(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _as_str(value: Any) -> str:
    return value if isinstance(value, str) else ""


def _as_int(value: Any) -> int:
    """Return an integer that fits in 31 bits, as pids and exit codes must, or 0 for any other value."""
    return value if isinstance(value, int) and not isinstance(value, bool) and abs(value) < 2**31 else 0


def _words(value: Any) -> list[str]:
    return [_as_str(word) for word in value] if isinstance(value, list) else _as_str(value).split()


def _is_infra(name: str, command: list[str]) -> bool:
    """Recognize the infra container of a Podman pod, which the Docker-compatible API does not mark."""
    pauses = bool(command) and command[0].rpartition("/")[2] in _INFRA_PROGRAMS and command[1:] in ([], ["-P"])
    return _GENERATED_INFRA_NAME.fullmatch(name) is not None or (name.endswith("-infra") and pauses)


def _exposed(keys: list[str]) -> tuple[Port, ...]:
    """Parse keys such as ``80/tcp``, ``80`` and ``8000-8010/udp``, and return the ports in order."""
    ports: set[tuple[int, str]] = set()
    for key in keys:
        numbers, _, protocol = key.partition("/")
        first, _, last = numbers.partition("-")
        with contextlib.suppress(inputs.InvalidValue):
            protocol = inputs.choice(protocol or "tcp", inputs.PROTOCOLS)
            span = range(inputs.port(first), inputs.port(last or first) + 1)
            ports.update((number, protocol) for number in span[: _EXPOSED_PORTS_MAX - len(ports)])
    return tuple(Port(None, number, cast(Protocol, protocol)) for number, protocol in sorted(ports))


def _checked_at(log: Any) -> float:
    end_times = [_as_str(_as_dict(entry).get("End")) for entry in log] if isinstance(log, list) else []
    return _timestamp(end_times[-1]) if end_times else 0.0


def _timestamp(text: str) -> float:
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError, OverflowError:
        return 0.0


def _networks(settings: dict[str, Any], *, swarm: bool) -> tuple[Network, ...]:
    """Return the networks sorted by name. If none is listed, fall back to the top-level default bridge addresses."""
    networks = [
        Network(
            name,
            _as_str(entry.get("IPAddress")),
            _as_str(entry.get("GlobalIPv6Address")),
            swarm and name == INGRESS,
            _as_int(entry.get("IPPrefixLen")) or _as_int(entry.get("GlobalIPv6PrefixLen")),
            (*_words(entry.get("Aliases")), *_words(entry.get("DNSNames"))),
            _as_str(entry.get("MacAddress")),
        )
        for name, entry in sorted((name, _as_dict(entry)) for name, entry in _as_dict(settings.get("Networks")).items())
    ]
    fallback = Network("bridge", _as_str(settings.get("IPAddress")), _as_str(settings.get("GlobalIPv6Address")))
    return tuple(networks) if networks or not (fallback.ipv4 or fallback.ipv6) else (fallback,)


def _gateways(settings: dict[str, Any]) -> tuple[str, ...]:
    gateways = []
    for entry in _as_dict(settings.get("Networks")).values():
        for key in ("Gateway", "IPv6Gateway"):
            if gateway := _as_str(_as_dict(entry).get(key)):
                gateways.append(gateway)
    return tuple(gateways)


def _published(value: Any) -> dict[str, tuple[Binding, ...]]:
    published = {}
    for port, bindings in _as_dict(value).items():
        parsed = [_binding(_as_dict(entry)) for entry in bindings or ()] if isinstance(bindings, list) else []
        published[port] = tuple(binding for binding in parsed if binding.host_port)
    return published


def _binding(entry: dict[str, Any]) -> Binding:
    port = _as_str(entry.get("HostPort")) or str(_as_int(entry.get("HostPort")))
    return Binding(_as_str(entry.get("HostIp")), int(port) if port.isdecimal() and len(port) < 6 else 0)
