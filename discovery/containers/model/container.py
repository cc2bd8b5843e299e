"""What an engine says of a container: the answer of ``GET /containers/{id}/json`` as far as we look at it. Pure.

Docker and Podman speak the same API with different gaps (Podman has no ``Health`` where Docker has one and so on), and
whoever owns the socket decides what comes: every field may be absent or of another type, and then counts as empty.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

import msgspec

SHORT_ID_CHARS: Final = 12
SIGNAL_DIGITS_MAX: Final = 3  # a label may have the same name among the attributes of an event, and be of any length
INFRA_SUFFIX: Final = "-infra"
_RUNNING_STATES: Final = frozenset({"running", "paused", "stopping"})
_ZERO_TIME: Final = "0001-01-01T00:00:00Z"
_HEALTHY_STATES: Final = ("", "none", "healthy")


class MalformedInspection(ValueError):
    """The engine's answer is no container."""


class Network(msgspec.Struct, frozen=True):
    """A network that a container is attached to, with its addresses there (``""``: none)."""

    name: str
    ipv4: str = ""
    ipv6: str = ""


class Binding(msgspec.Struct, frozen=True):
    """Where a port of a container is published on its host."""

    host_ip: str
    host_port: int


class Container(msgspec.Struct, frozen=True):
    """One container as it was when it was inspected.

    Args:
        engine: the socket it was read from.
        status: ``running``, ``paused``, ``exited``, … as the engine says it.
        pid: of its first process, in the engine's PID namespace; 0 when it does not run.
        started_at: the engine's time stamp of the start; with the id it names one life of a container.
        health: of its health check: ``starting``, ``healthy``, ``unhealthy``; ``""`` without one.
        checked_at: when the last health check with a result ended, seconds of the wall clock; 0: none yet.
        hostname: as the container sees it.
        network_mode: ``bridge``, ``host``, ``none``, ``container:ID``, or the name of a network.
        published: port and protocol (``80/tcp``) to where it is published.
        stop_signal: what the engine sends to stop it.
        stop_timeout_s: how long the engine waits then before it kills.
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
    stop_signal: int = signal.SIGTERM
    stop_timeout_s: float = 10.0
    infra: bool = False

    @property
    def short_id(self) -> str:
        """The id as people write it, and as it stands in registrations."""
        return self.id[:SHORT_ID_CHARS]

    @property
    def alive(self) -> bool:
        """Whether the engine believes that it runs."""
        return self.pid > 0 and self.status in _RUNNING_STATES

    @property
    def incarnation(self) -> tuple[str, int]:
        """What no other life of the same container has."""
        return self.started_at, self.pid

    @property
    def network_owner(self) -> str:
        """Id or name of the container whose network it shares, ``""`` for none."""
        mode, _, other = self.network_mode.partition(":")
        return other if mode == "container" else ""

    @property
    def healthy(self) -> bool:
        """Whether its health check, if it has one, is passed."""
        return self.health in _HEALTHY_STATES

    def describe_exit(self, exit_code: int | None, *, oom: bool = False) -> str:
        """How it ended, for the event: ``exit 137, OOM killed``."""
        return f"{format_exit(exit_code, oom=oom)}; container {self.name or self.short_id}"


def format_exit(exit_code: int | None, *, oom: bool = False) -> str:
    """``exit 137, OOM killed``, ``exit 143, SIGTERM``, ``exit 1``; ``None``: nobody knows the code."""
    if exit_code is None:
        return "exit code unknown" + (", OOM killed" if oom else "")
    if oom:
        return f"exit {exit_code}, OOM killed"
    try:
        return f"exit {exit_code}, {signal.Signals(exit_code - 128).name}"
    except ValueError:
        return f"exit {exit_code}"


def parse_inspection(engine: str, answer: Any) -> Container:
    """The container in an answer of the engine.

    Raises:
        Malformed: it has no id.
    """
    tree = _as_dict(answer)
    id = _as_str(tree.get("Id"))
    if not id:
        raise MalformedInspection("an inspection without an Id")
    state, config, host = _as_dict(tree.get("State")), _as_dict(tree.get("Config")), _as_dict(tree.get("HostConfig"))
    name = _as_str(tree.get("Name")).removeprefix("/")
    running = _as_int(state.get("Pid")) > 0
    health = _as_dict(state.get("Health") or state.get("Healthcheck"))
    return Container(
        engine=engine,
        id=id,
        name=name,
        labels=parse_labels(config.get("Labels")),
        status="paused" if state.get("Paused") is True and running else _as_str(state.get("Status")).lower(),
        pid=_as_int(state.get("Pid")),
        started_at=_as_str(state.get("StartedAt")) or _ZERO_TIME,
        exit_code=_as_int(state.get("ExitCode")),
        oom_killed=state.get("OOMKilled") is True,
        health=_as_str(health.get("Status")).lower(),
        checked_at=_checked_at(health.get("Log")),
        hostname=_as_str(config.get("Hostname")),
        network_mode=_as_str(host.get("NetworkMode")),
        networks=_networks(_as_dict(tree.get("NetworkSettings"))),
        published=_published(_as_dict(tree.get("NetworkSettings")).get("Ports")),
        stop_signal=signal_number(_as_str(config.get("StopSignal")) or config.get("StopSignal")) or signal.SIGTERM,
        stop_timeout_s=float(_as_int(config.get("StopTimeout")) or 10),
        infra=tree.get("IsInfra") is True or name.endswith(INFRA_SUFFIX),
    )


def parse_labels(value: Any) -> dict[str, str]:
    """The labels in an answer or event: text to text."""
    return {key: text for key, text in _as_dict(value).items() if isinstance(text, str)}


def signal_number(value: Any) -> int:
    """The number of a signal as engines write it (``SIGTERM``, ``TERM``, ``"15"``, 15); 0 when it is none."""
    text = str(value).strip().upper()
    if text.isdecimal():
        return int(text) if len(text) <= SIGNAL_DIGITS_MAX else 0
    return next((int(one) for one in signal.Signals if one.name in (text, f"SIG{text}")), 0)


def _as_dict(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _as_str(value: Any) -> str:
    return value if isinstance(value, str) else ""


def _as_int(value: Any) -> int:
    """A number that the kernel takes too: pids, codes and seconds have 31 bits."""
    return value if isinstance(value, int) and not isinstance(value, bool) and abs(value) < 2**31 else 0


def _checked_at(log: Any) -> float:
    ends = [_as_str(_as_dict(one).get("End")) for one in log] if isinstance(log, list) else []
    try:
        return datetime.fromisoformat(ends[-1]).timestamp() if ends else 0.0
    except (ValueError, OverflowError):
        return 0.0


def _networks(settings: dict[str, Any]) -> tuple[Network, ...]:
    """Networks by name. The addresses on top, of the default bridge alone, serve where no network is listed."""
    found = [
        Network(name, _as_str(one.get("IPAddress")), _as_str(one.get("GlobalIPv6Address")))
        for name, one in sorted((name, _as_dict(one)) for name, one in _as_dict(settings.get("Networks")).items())
    ]
    top = Network("bridge", _as_str(settings.get("IPAddress")), _as_str(settings.get("GlobalIPv6Address")))
    return tuple(found) if found or not (top.ipv4 or top.ipv6) else (top,)


def _published(value: Any) -> dict[str, tuple[Binding, ...]]:
    found = {}
    for port, bindings in _as_dict(value).items():
        places = [_binding(_as_dict(one)) for one in bindings or ()] if isinstance(bindings, list) else []
        found[port] = tuple(place for place in places if place.host_port)
    return found


def _binding(one: dict[str, Any]) -> Binding:
    port = _as_str(one.get("HostPort")) or str(_as_int(one.get("HostPort")))
    return Binding(_as_str(one.get("HostIp")), int(port) if port.isdecimal() and len(port) < 6 else 0)
