"""The container process's side of the link to its daemon."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from discovery.base.conditions import Condition
from discovery.base.config.schema import Containers
from discovery.client.async_http import AsyncClient
from discovery.client.servers import to_list
from discovery.containers.link import API_SOCKET, LINK_SOCKET, Link
from discovery.containers.model.messages import Answering, Doubts, Greeting, Status
from discovery.containers.model.settings import PRIVILEGED, TrackerSettings

logger: Final = logging.getLogger(__name__)

RECONNECT_S: Final = 0.1
_QUIET_ATTEMPTS: Final = 600  # a minute
ReadOptions = Callable[[], Containers]


class Daemon:
    """The daemon whose sockets are in ``directory``. Create it inside a running event loop.

    Args:
        on_new_settings: called when a later greeting has other settings, so that the process must start again.
        read_options: reads root's configuration file. A process with more privileges than its daemon passes this, so
            that whoever listens on the link cannot change what the process does with them.

    Attributes:
        client: uses its API through a socket, so it needs neither the daemon's certificates nor its files.
        greeting: the first one. The process starts from it.
        settings: those to run with, once there is a greeting.
        on_greeting: called for each one with the same settings, as after a restart of the daemon.
        is_greeted: whether such a daemon is connected now.
        is_answering: what it has last said about its DNS, or ``None`` if it is gone without a word or has yet to say.
            ``on_answering`` is called when that changes.
    """

    def __init__(
        self, directory: Path, on_new_settings: Callable[[], None], read_options: ReadOptions | None = None
    ) -> None:
        self._read_options = read_options
        self._path = directory / LINK_SOCKET
        self.link: Final = Link()
        servers = to_list(["http://127.0.0.1"], learns=False)
        self.client: Final = AsyncClient(servers, socket_path=str(directory / API_SOCKET))
        self.greeting: Final[asyncio.Future[Greeting]] = asyncio.get_running_loop().create_future()
        self.settings = TrackerSettings((), "")
        self._on_new_settings = on_new_settings
        self.on_greeting: Callable[[], None] = lambda: None
        self.is_greeted = False
        self.is_answering: bool | None = None
        self.on_answering: Callable[[], None] = lambda: None
        self.link.on(Greeting, self._greeted)
        self.link.on(Answering, lambda _: self.set_answering(True))

    def set_answering(self, is_answering: bool | None) -> None:
        """Note whether it serves DNS."""
        if is_answering != self.is_answering:
            self.is_answering = is_answering
            self.on_answering()

    def _greeted(self, greeting: Greeting) -> None:
        self.client.token = greeting.token
        settings = self.settings
        if not self.greeting.done():
            settings = self.settings = self._permitted(greeting.settings)  # the file may have changed during the wait
            self.greeting.set_result(greeting)
        elif greeting.settings != self.settings:  # the user may have corrected the file, and not the daemon
            settings = self._permitted(greeting.settings)
        # A status that rests on the old settings would release the daemon's DNS.
        self.is_greeted = greeting.settings == self.greeting.result().settings and settings == self.settings
        if self.is_greeted:
            self.on_greeting()
        else:
            self._on_new_settings()

    def _permitted(self, settings: TrackerSettings) -> TrackerSettings:
        return settings if self._read_options is None else settings.with_options(self._read_options())

    def conditions(self) -> Iterator[Condition]:
        """Yield a problem if the daemon runs with other settings than this process."""
        theirs = self.greeting.result().settings
        keys = [f"containers.{name}" for name in PRIVILEGED if getattr(theirs, name) != getattr(self.settings, name)]
        if keys:
            what = f"has a daemon whose {', '.join(keys)} differs from the file that its container process follows"
            remedy = "set that only in the configuration file, not with a flag or a variable, and restart the daemon"
            yield Condition("tracker", what, remedy)

    async def run(self) -> None:
        """Stay connected until canceled."""
        failures = 0
        while True:
            failures += 1
            with contextlib.suppress(OSError):
                await self.link.serve(*await asyncio.open_unix_connection(self._path))
                failures = 0
            if failures == _QUIET_ATTEMPTS:
                logger.warning(
                    "cannot reach the daemon; start it or, if it is an older release, run: discovery upgrade"
                )
            if self.is_answering:
                self.set_answering(None)
            # These two say how things are now, so a daemon that returns must not get old ones.
            self.is_greeted = False
            self.link.withdraw(Status)
            self.link.withdraw(Doubts)
            await asyncio.sleep(RECONNECT_S)
