"""The daemon's side of the link to its container process: its names, conditions and doubts, and its silence."""

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from discovery.base import conditions
from discovery.base.conditions import Condition
from discovery.base.credentials import LOCAL_TOKEN_FILE, client_tls
from discovery.base.model import PortFinding
from discovery.base.system.saved_copy import SavedCopy
from discovery.base.system.state_file import StateFile
from discovery.base.system.tasks import wait_for_event
from discovery.base.traffic.calls import HostCalls
from discovery.containers.link import API_SOCKET, LINK_SOCKET, Link, short_path
from discovery.containers.model import host_names, overlay_files
from discovery.containers.model.host_names import HostNames, HostProjects, NamesByEngine
from discovery.containers.model.messages import Answering, Bye, Doubts, Greeting, Status
from discovery.daemon.frontend.container_settings import tracker_settings
from discovery.supervisor.launch import NodeSettings

OnDoubts = Callable[[Mapping[tuple[str, str, str], PortFinding]], None]

SILENT_S_MAX: Final = 20.0
STALLED_S: Final = 5.0  # less than a promotion waits, whose error sends the user to `discovery status`
CALLERS_S_MAX: Final = 5.0  # enough for a restart of the process
BYE_S_MAX: Final = 2.0
CHECK_S: Final = 1.0
REQUEST_TIMEOUT_S: Final = 2.5
SHORT_LIVES_MAX: Final = 4  # in a row; an upgrade of the package restarts the process several times
STARTING: Final = Condition("tracker", "is starting its container tracker", "wait a few seconds", "advice")
ABSENT_OVERLAY: Final = Condition(
    "tracker",
    "has no running container process",
    f"unless it is restarting, see {overlay_files.LOG_HINT} for the cause, and run `discovery overlay add` on it",
    "advice",
)
EXITING: Final = Condition(
    "tracker",
    "has a container process that keeps exiting, so its containers may leave DNS",
    f"see the daemon's log for the cause or, with the container network, {overlay_files.LOG_HINT}",
)
SILENT: Final = Condition(
    "tracker",
    "has a container tracker that does not respond, so its containers leave DNS",
    "see the daemon's log for the cause, and restart the daemon",
)
STALLED_OVERLAY: Final = Condition(
    "tracker",
    "has a container process that does not respond, so changes of its rules and promotions have to wait",
    f"check its load. If this lasts, see {overlay_files.LOG_HINT}, and run `discovery overlay add` on it",
)
SILENT_OVERLAY: Final = Condition(
    "overlay",
    "has a container process that does not respond, so new containers are not on the network, "
    "and replicas that other hosts can replace leave DNS",
    f"see {overlay_files.LOG_HINT} for the cause, and run `discovery overlay add` on it",
)


class ContainerLink:
    """What the daemon knows from its container process.

    Args:
        on_doubts: receives the instances whose containers seem dead or hung.
        on_names: called when :attr:`names` may have changed.
        on_report: called after each status.
    """

    def __init__(
        self, settings: NodeSettings, on_doubts: OnDoubts, on_names: Callable[[], None], on_report: Callable[[], None]
    ) -> None:
        self._settings = settings
        self._on_names_change = on_names
        self._on_report = on_report
        self._data_dir = Path(settings.config.data_dir)
        self._has_overlay = bool(settings.config.containers.overlay)
        projects_file = StateFile(self._data_dir / host_names.PROJECTS_FILE, HostProjects())
        decode_names = msgspec.json.Decoder(NamesByEngine).decode
        names_file = StateFile[NamesByEngine](self._data_dir / host_names.NAMES_FILE, {}, decode_names)
        self._saved_projects = SavedCopy(projects_file, "the names of its projects")
        self._saved_names = SavedCopy(names_file, "the names of its projects")
        self._names = HostNames(projects_file.value.by_engine, names_file.value).without_callers()
        self._socket_errors: list[Condition] = []
        self._reported: tuple[Condition, ...] = (STARTING,)
        self._reported_at = time.monotonic()
        self._connection: asyncio.StreamWriter | None = None
        self._token = ""
        self._short_lives = 0
        self._serving = asyncio.Lock()
        self._may_stop = asyncio.Event()
        self._tracker_settings = tracker_settings(settings)
        self._silence: asyncio.TimerHandle | None = None  # while the callers count
        self._has_own_names = False  # whether the connected process has sent them, and not its predecessor
        self._directory = Path(settings.tracker_socket).parent
        if self._has_overlay:  # its unit sees no other directory of the daemon, and outlives the supervisor's
            self._directory = self._data_dir / overlay_files.DIRECTORY

        self.link: Final = Link()
        self.link.on(HostNames, self._on_names)
        self._calls = HostCalls()
        self.link.on(HostCalls, self._on_calls)
        self.link.on(Status, self._on_status)
        self.link.on(Doubts, lambda message: on_doubts(dict(message.doubts)))
        self.link.on(Bye, lambda _: self._may_stop.set())

    def conditions(self) -> Iterator[Condition]:
        """Yield the conditions of the container process."""
        if not self._settings.tracker_socket:
            return
        yield from self._socket_errors or self._saved_projects.conditions or self._saved_names.conditions
        if self.silent_s >= SILENT_S_MAX:
            yield SILENT_OVERLAY if self._has_overlay else SILENT
        elif self._is_overlay_absent():
            yield ABSENT_OVERLAY
        else:
            yield from self._reported
            if self._has_overlay and self.silent_s >= STALLED_S and self._reported not in ((STARTING,), (EXITING,)):
                yield STALLED_OVERLAY

    @property
    def silent_s(self) -> float:
        """The time since the last status."""
        return time.monotonic() - self._reported_at

    @property
    def has_callers(self) -> bool:
        """Whether :attr:`names` has the callers."""
        return self._silence is not None

    @property
    def names(self) -> HostNames:
        """The last names. While the process is silent they lack the callers, whose addresses may have new owners."""
        return self._names.without_callers() if self._silence is None else self._names

    def _is_overlay_absent(self) -> bool:
        """Return whether to name the unit. Nothing starts a stopped one, so waiting would not help."""
        return self._has_overlay and self._reported == (STARTING,) and not self._serving.locked()

    def calls(self) -> HostCalls:
        """Return the counts of this host's calls. While the process is silent, there are none."""
        return HostCalls() if self._silence is None else self._calls

    def _on_calls(self, calls: HostCalls) -> None:
        self._calls = calls

    def _note_life(self) -> None:
        if self._silence is not None:
            self._silence.cancel()
        self._silence = asyncio.get_running_loop().call_later(CALLERS_S_MAX, self._on_silence)

    def _on_silence(self) -> None:
        self._silence = None
        self._on_names_change()

    def _on_names(self, names: HostNames) -> None:
        self._names = names
        self._has_own_names = True
        self._note_life()
        self._saved_projects.set(HostProjects(names.without_callers().projects))
        self._saved_names.set(names.project_names)
        self._on_names_change()

    def _on_status(self, status: Status) -> None:
        self._reported = status.conditions
        self._reported_at = time.monotonic()
        if self._has_own_names:
            was_silent = self._silence is None
            self._note_life()
            if was_silent:
                self._on_names_change()
        self._on_report()

    async def run(self, serve_api: Callable[[socket.socket], Awaitable[None]]) -> None:
        """Serve the container process until canceled. ``serve_api`` accepts requests on a socket."""
        if not self._settings.tracker_socket:
            return
        self._reported_at = time.monotonic()
        if self._settings.config.http.anonymous != "operate":
            self._token = client_tls.read_token(self._data_dir / LOCAL_TOKEN_FILE, "")
        try:
            await asyncio.gather(self._listen(serve_api), self._saved_projects.run(), self._saved_names.run())
        finally:
            self._disconnect()

    async def _listen(self, serve_api: Callable[[socket.socket], Awaitable[None]]) -> None:
        """Create the directory and the sockets, and again whenever they are deleted. A connection outlasts that."""
        while True:
            with contextlib.ExitStack() as stack:
                try:
                    self._directory.mkdir(0o700, exist_ok=True)
                    directory = stack.enter_context(short_path(self._directory))  # the event loop looks at the paths
                    api, listener = _listening(directory / API_SOCKET), _listening(directory / LINK_SOCKET)
                except OSError as error:
                    self._socket_errors = [conditions.unsaved("the sockets for its container process", error)]
                else:
                    self._socket_errors = []
                    await serve_api(api)
                    server = await asyncio.start_unix_server(self._serve, sock=listener)
                    stack.callback(server.close)
                    while await asyncio.to_thread(_has_sockets, self._directory):  # noqa: ASYNC110 - no event tells
                        await asyncio.sleep(CHECK_S)
            await asyncio.sleep(CHECK_S)

    async def request(self, method: str, path: str, query: Mapping[str, str] | None = None, body: object = None) -> int:
        """Send a request in place of the process, and return its status. Raises OSError, aiohttp.ClientError."""
        headers = {"Authorization": f"Bearer {self._token}"} if self._token else {}
        timeout = aiohttp.ClientTimeout(REQUEST_TIMEOUT_S)
        with short_path(self._directory) as directory:
            connector = aiohttp.UnixConnector(str(directory / API_SOCKET))
            async with (
                aiohttp.ClientSession(connector=connector, headers=headers, timeout=timeout) as session,
                session.request(method, f"http://127.0.0.1/api/v1/{path}", params=query, json=body) as response,
            ):
                return response.status

    async def say_bye(self) -> None:
        """Have the process renew its leases, so that they have their whole TTL for the time without this daemon."""
        if self._serving.locked():
            self._may_stop.clear()
            self.link.withdraw(Answering)
            self.link.send(Bye())
            await wait_for_event(self._may_stop, BYE_S_MAX)

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._disconnect()  # a predecessor that hangs
        self._connection = writer
        async with self._serving:
            self.link.send(Greeting(self._tracker_settings, self._token, self._names.without_callers()))
            connected_at = time.monotonic()
            await self.link.serve(reader, writer)
            was_short = time.monotonic() - connected_at < SILENT_S_MAX
            self._short_lives = self._short_lives + 1 if was_short else 0
            self._reported = (EXITING if self._short_lives > SHORT_LIVES_MAX else STARTING,)
            self._has_own_names = False
            self._may_stop.set()


def _has_sockets(directory: Path) -> bool:
    return all(os.path.lexists(directory / name) for name in (API_SOCKET, LINK_SOCKET))


def _listening(path: Path) -> socket.socket:
    path.unlink(missing_ok=True)  # that of the previous main process
    with contextlib.ExitStack() as stack:
        sock = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
        sock.bind(str(path))
        path.chmod(0o600)
        sock.listen()
        stack.pop_all()
    return sock
