"""How a node or an edge runs under its supervisor: its start, and its end of the control channel.

See :mod:`discovery.supervisor.control` for the messages. Sending blocks briefly. Messages are small and rare, and a
``fatal`` message must be sent before the process exits.
"""

import argparse
import asyncio
import contextlib
import json
import math
import os
import signal
import socket
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import uvloop

from discovery.base.conditions import Condition
from discovery.base.errors import ConfigError, OutcomeUnknown
from discovery.base.system import file_changes, log, standby, syscalls
from discovery.base.system.file_changes import ChangeDetector
from discovery.base.system.tasks import allow_more_threads
from discovery.cluster.raft.storage.data_dir import DirectoryInUse
from discovery.daemon.frontend import mounted
from discovery.supervisor import old_daemon
from discovery.supervisor.launch import NodeSettings

SEND_TIMEOUT_S: Final = 1.0
RELOAD_TIMEOUT_S: Final = 10.0
LOCK_TIMEOUT_S: Final = 1.0
LOCK_POLL_S: Final = 0.02

WorkerList = list[tuple[int, int]]
ChildList = list[tuple[str, int, float]]
OnSettings = Callable[[dict[str, Any]], None]


class SupervisorMessage(msgspec.Struct, frozen=True):
    """A control message from the supervisor.

    Args:
        workers: the index and pid of every running DNS worker.
        reload: reload the certificates, and apply these DNS and log settings if there are any.
        read_at: when the supervisor began to read the configuration for this reload, by the monotonic clock.
        children: the name, start count and restart delay in seconds of each child process.
        reload_error: why the configuration could not be reloaded.
        upgrade_error: why an upgrade could not load the new processes.
        records: the DNS settings, after only the static records have changed.
        is_stopping: the whole daemon is stopping.
    """

    workers: WorkerList
    reload: dict[str, Any] | None = None
    read_at: float = math.inf
    children: ChildList = []
    reload_error: str = ""
    upgrade_error: str = ""
    records: dict[str, Any] | None = None
    is_stopping: bool = False


class Control:
    """The control channel. It takes ownership of the connected socket ``sock``.

    Attributes:
        is_upgrade: whether this process has taken over from another one in a live upgrade.
        is_daemon_stopping: whether the whole daemon is stopping, so that no process will take over from this one.
    """

    def __init__(self, sock: socket.socket, *, is_upgrade: bool = False) -> None:
        self.is_upgrade: Final = is_upgrade
        self.is_daemon_stopping = False
        self._sock = sock
        self._received = b""
        self._last_waiting: dict[str, object] = {}
        self._on_workers: Callable[[WorkerList, ChildList], None] = lambda workers, children: None
        self._on_reload: OnSettings = lambda settings: None
        self._on_records: OnSettings = lambda settings: None
        self._supervisor = os.getppid()  # read now: the parent of an orphan is init
        self._reload_requested_at = 0.0
        self._reloaded = asyncio.Event()
        self._reload_error = ""
        self._upgrade_error = ""
        self._reloading = asyncio.Lock()
        self._may_have_files = asyncio.Event()
        sock.settimeout(SEND_TIMEOUT_S)

    def listen(self, on_workers: Callable[[WorkerList, ChildList], None], on_reload: OnSettings | None = None) -> None:
        """Start reading messages in the running event loop.

        ``on_workers`` receives each list of workers and of all children. ``on_reload`` is called on SIGHUP with the new
        settings, which are empty if none changed.
        """
        self._on_workers, self._on_reload = on_workers, on_reload or self._on_reload
        asyncio.get_running_loop().add_reader(self._sock.fileno(), self._read)

    def close(self) -> None:
        """Stop reading messages. Must be called in the event loop."""
        asyncio.get_running_loop().remove_reader(self._sock.fileno())

    async def request_reload(self) -> None:
        """Send SIGHUP to the supervisor, and wait until it has read the configuration.

        Raises:
            ConfigError: the configuration is invalid, and the current one stays in force.
            OutcomeUnknown: the supervisor did not respond in time.
        """
        try:
            async with asyncio.timeout(RELOAD_TIMEOUT_S), self._reloading:
                self._reloaded.clear()
                self._reload_requested_at = time.monotonic()
                os.kill(self._supervisor, signal.SIGHUP)
                await self._reloaded.wait()
        except TimeoutError:
            raise OutcomeUnknown("timed out waiting for the reload, which an upgrade postpones; see the log") from None
        if self._reload_error:
            raise ConfigError(f"reload failed, keeping the current configuration: {self._reload_error}")

    def stop_daemon(self) -> None:
        """Stop the whole daemon gracefully, because its host leaves the cluster."""
        self._send({"left": True})
        if not self.is_daemon_stopping:  # a second signal would end it at once
            self.is_daemon_stopping = True
            os.kill(self._supervisor, signal.SIGTERM)

    async def watch_static_files(self, versions_file: str, on_records: OnSettings) -> None:
        """Ask the supervisor to reread the hosts and zone files whenever they change. Without such files, it sleeps.

        Args:
            versions_file: where the supervisor saves the versions that it has read.
            on_records: receives the DNS settings once the new records are saved.
        """
        self._on_records = on_records
        saved: file_changes.Versions = {}
        changes = ChangeDetector(saved)

        def poll() -> bool:
            nonlocal saved, changes
            if (latest := _read_versions(versions_file)) not in (None, saved):
                saved = latest or {}
                changes = ChangeDetector(saved, may_be_partial=True)
            return changes.poll(file_changes.versions(saved))

        while True:
            self._may_have_files.clear()
            if await asyncio.to_thread(poll):
                self._send({"reread": file_changes.digest(changes.read)})
            await (asyncio.sleep(file_changes.POLL_INTERVAL_S) if saved else self._may_have_files.wait())

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the last upgrade or reload has failed."""
        if self._upgrade_error:
            what = f"could not complete an upgrade, and may be unable to restart its processes: {self._upgrade_error}"
            yield Condition("upgrade", what, "fix the cause, and run `discovery upgrade` on its host", "advice")
        if self._reload_error:
            what = f"could not reload its configuration, and would not start with it: {self._reload_error}"
            yield Condition("reload", what, "correct the configuration, and reload the daemon again")

    def ready(self) -> None:
        """Report that the node is serving."""
        self._send({"ready": True})

    def waiting(self, reason: str, *, serves_dns: bool = False) -> None:
        """Report what the node is waiting for and whether DNS answers meanwhile, unless both are unchanged."""
        message = {"waiting": reason, "dns": serves_dns}
        if message != self._last_waiting:
            self._last_waiting = message
            self._send(message)

    def serving(self, workers: list[int]) -> None:
        """Report the pids of the workers that are serving on the DNS port."""
        self._send({"serving": workers})

    def fatal(self, code: int, text: str) -> None:
        """Report an error that a restart cannot fix. The supervisor then exits with ``code``."""
        self._send({"fatal": {"exit": code, "text": text}})

    def _send(self, message: object) -> None:
        with contextlib.suppress(OSError):  # if the supervisor has died, the kernel kills this process too
            self._sock.sendall(json.dumps(message).encode() + b"\n")

    def _read(self) -> None:
        try:
            data = self._sock.recv(65536)
        except BlockingIOError, TimeoutError:
            return
        except OSError:
            data = b""
        if not data:
            asyncio.get_running_loop().remove_reader(self._sock.fileno())
            return
        *lines, self._received = (self._received + data).split(b"\n")
        for line in lines:
            message = msgspec.json.decode(line, type=SupervisorMessage)
            self._upgrade_error = message.upgrade_error
            self.is_daemon_stopping |= message.is_stopping
            self._on_workers(message.workers, message.children)
            if message.reload is not None or message.reload_error:
                self._reload_error = message.reload_error
            if message.reload is not None:
                self._on_reload(message.reload)
                self._may_have_files.set()
                # A reload that was already under way may have missed the change that the caller wants applied.
                if message.read_at >= self._reload_requested_at:
                    self._reloaded.set()
            if message.records is not None:
                self._on_records(message.records)


def _read_versions(path: str) -> file_changes.Versions | None:
    """Return the versions that the supervisor has saved, or ``None`` if that cannot be read."""
    try:
        return msgspec.msgpack.decode(Path(path).read_bytes(), type=dict[bytes, file_changes.Version | None])
    except OSError, msgspec.DecodeError:
        return None


def when_unlocked[T](lock: Callable[[], T]) -> T:
    """Call a function that locks a data directory, waiting briefly for a killed predecessor to release it. Blocks."""
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    while True:
        try:
            return lock()
        except DirectoryInUse:
            if time.monotonic() >= deadline:
                raise
        time.sleep(LOCK_POLL_S)


def run_supervised(
    name: mounted.Role,
    serve: Callable[[NodeSettings, Control], Coroutine[Any, Any, int]],
    arguments: Sequence[str] | None,
) -> int:
    """Run the ``node`` or ``edge`` process with the supervisor's arguments. Return the exit code from ``serve``.

    A restart cannot fix a ConfigError, so the supervisor is told to exit with 2.
    """
    parser = argparse.ArgumentParser(prog=f"discovery.{name}", description=f"Internal: the {name} process.")
    parser.add_argument("--settings", required=True, help="JSON, see discovery/supervisor/launch.py")
    settings = msgspec.json.decode(parser.parse_args(arguments).settings, type=NodeSettings)
    syscalls.share_one_heap()
    log.setup(settings.config.log.format, settings.config.log.level, process=name)
    mounted.load(name, has_xds=bool(settings.xds_fds))  # import them now, while a predecessor still serves
    is_upgrade = standby.wait_for_predecessor()
    control = Control(socket.socket(fileno=settings.control_fd), is_upgrade=is_upgrade)
    try:
        old_daemon.refuse(Path(settings.feed).parent)
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.get_loop().call_soon(allow_more_threads)
            return runner.run(serve(settings, control))
    except ConfigError as error:
        control.fatal(2, error.detail)
        return 2
