"""What integrations add to a node or an edge.

The ``tasks.py`` of an integration defines ``load(role, *, has_xds)``, which returns its :class:`Tasks`. That call
imports what they need and nothing else, so an edge does not load the code of a node's tasks.
"""

from collections.abc import Awaitable, Callable, Coroutine, Iterable
from socket import socket
from ssl import SSLContext
from typing import Any, Literal, NamedTuple, Protocol

from discovery import mounts
from discovery.base.conditions import Condition
from discovery.base.config.schema import Config
from discovery.base.model import Token
from discovery.base.traffic.selection import Position
from discovery.cluster.feed import frames
from discovery.cluster.feed.connection import WorkerConnection
from discovery.cluster.registry.metrics import XdsStats
from discovery.dns.zone.settings import DnsSettings
lazy from discovery.cluster.registry.service import Registry


class Loop(Protocol):
    """A background task of a node."""

    def run(self) -> Coroutine[Any, Any, None]:
        """Run until canceled."""


class Monitor(Protocol):
    """A source of conditions for ``discovery status``."""

    def conditions(self) -> Iterable[Condition]:
        """Return the current conditions."""


class UpdateHandler(Protocol):
    """Applies the dynamic updates that the DNS workers have verified."""

    def submit(self, connection: WorkerConnection, frame: frames.Update) -> None:
        """Start applying an update, and send the result to the worker."""


class XdsServer(XdsStats, Protocol):
    """Serves the sockets of ``xds.listen``."""

    def start(self, sockets: Iterable[socket], tls: SSLContext | None = None) -> Awaitable[None]:
        """Serve on bound sockets."""

    def watch(self) -> Coroutine[Any, Any, None]:
        """Send changes to the clients until canceled."""

    def stop(self) -> Awaitable[None]:
        """Stop serving."""


type Role = Literal["node", "edge"]
# A NamedTuple evaluates its fields' annotations, but not these aliases. An edge must not import Registry.
type FromRegistry[T] = Callable[[Registry], T]
type CreateUpdateHandler = Callable[[Registry, str, DnsSettings], UpdateHandler]
type CreateXdsServer = Callable[[Any, Config, Token | None, Position], XdsServer]


class Tasks(NamedTuple):
    """The constructors of the parts that integrations add. An edge uses only ``xds``.

    Args:
        loops: each with the name of its task. They start after the API, and are canceled when the node drains.
        monitors: their conditions follow the node's own.
        updates: takes the registry, the name of the zone and the DNS settings.
        xds: takes the node's registry or the edge's replica, the configuration, the local token and the position.
    """

    loops: tuple[tuple[str, FromRegistry[Loop]], ...] = ()
    monitors: tuple[FromRegistry[Monitor], ...] = ()
    updates: CreateUpdateHandler | None = None
    xds: CreateXdsServer | None = None


def load(role: Role, *, has_xds: bool) -> Tasks:
    """Import and return the tasks of all integrations. Raises ConfigError if one lacks a package."""
    tasks = Tasks()
    for module in mounts.load("tasks"):
        added: Tasks = module.load(role, has_xds=has_xds)
        tasks = Tasks(
            loops=tasks.loops + added.loops,
            monitors=tasks.monitors + added.monitors,
            updates=tasks.updates or added.updates,
            xds=tasks.xds or added.xds,
        )
    return tasks
