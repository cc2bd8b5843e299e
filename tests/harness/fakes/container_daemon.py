"""A stand-in for the daemon of a container process: its two sockets, with the real link and the real API."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

from discovery.api.app import ApiSettings, serve
from discovery.base.traffic.calls import HostCalls
from discovery.containers.link import API_SOCKET, LINK_SOCKET, Link, short_path
from discovery.containers.model.host_names import HostNames
from discovery.containers.model.messages import Greeting, Status
from discovery.containers.model.overlay_files import InstalledNetwork
from discovery.containers.model.settings import TrackerSettings
from harness.api.registry import MemoryRegistry
from harness.api.server import make_server


class FakeDaemon:
    """The daemon whose sockets are in ``directory``.

    Attributes:
        received: the last record of each kind that the process has sent.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.registry = MemoryRegistry()
        self.link = Link()
        self.received: dict[type, Any] = {}
        for kind in (HostCalls, HostNames, InstalledNetwork, Status):
            self.link.on(kind, partial(self.received.__setitem__, kind))

    def greet(self, settings: TrackerSettings, **fields: Any) -> None:
        """Let a process start. The fields are those of :class:`Greeting`."""
        self.link.send(Greeting(settings, **fields))

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncIterator[FakeDaemon]:
        """Accept connections. Leaving the block ends them, as the exit of a daemon does."""
        connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            connections[asyncio.create_task(self.link.serve(reader, writer))] = writer

        with short_path(self.directory) as path:
            server = make_server(self.registry, ApiSettings())
            runner = await serve(server, [_bound(path / API_SOCKET)], shutdown_timeout_s=0.2)
            listener = await asyncio.start_unix_server(accept, sock=_bound(path / LINK_SOCKET))
            try:
                yield self
            finally:
                listener.close()
                for writer in connections.values():
                    writer.transport.abort()
                await asyncio.gather(*connections)
                await runner.cleanup()


def _bound(path: Path) -> socket.socket:
    path.unlink(missing_ok=True)
    sock = socket.socket(socket.AF_UNIX)
    sock.bind(str(path))
    sock.listen()
    sock.setblocking(False)
    return sock
