"""The fault injector for the cluster of ``discovery dev``. It finds the nodes in ``/proc`` and signals them.

It signals only processes that it has verified. A node's supervisor must listen on the node's HTTP address, belong to
the current user, have the command line ``discovery serve --id NODE``, and be a child of ``discovery dev`` (the runner).
The node consists of the supervisor and its children. Signals are sent through pidfds (pidfd_open(2)), and the process's
identity is checked again after the pidfd is opened, so a reused pid is never signaled. SIGUSR1 makes the runner restart
exited nodes. It is sent only to a runner that handles it, because it would kill any other program.
"""

import asyncio
import contextlib
import ipaddress
import os
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from discovery.base.system import proc_sockets, syscalls
from discovery.cli.drill.faults import InjectionError

ACTIONS: Final = frozenset({"kill", "start", "stop", "pause", "resume"})
KILL_TIMEOUT_S: Final = 5.0
STOP_TIMEOUT_S: Final = 30.0  # a node drains for up to 20 s
START_TIMEOUT_S: Final = 15.0
START_RETRY_S: Final = 1.0
POLL_S: Final = 0.01
SCAN_INTERVAL_S: Final = 0.05  # between scans of all processes


@dataclass(frozen=True)
class Process:
    """A process of the current user. ``start`` is in clock ticks since boot (proc(5)) and detects pid reuse."""

    pid: int
    parent: int
    start: int
    arguments: tuple[str, ...]


class ProcessTable:
    """A reader for ``/proc``. Tests pass another directory as ``root``."""

    def __init__(self, root: Path = Path("/proc")) -> None:
        self._root = root

    def find(self, pid: int) -> Process | None:
        """Return a process if it is running and belongs to the current user."""
        directory = self._root / str(pid)
        try:
            if directory.stat().st_uid != os.getuid():
                return None
            fields = (directory / "stat").read_text().rpartition(")")[2].split()
            arguments = (directory / "cmdline").read_bytes().decode(errors="replace").rstrip("\0").split("\0")
        except OSError:
            return None
        return None if fields[0] in "ZX" else Process(pid, int(fields[1]), int(fields[19]), tuple(arguments))

    def all(self) -> Iterator[Process]:
        """Yield every running process of the current user."""
        for entry in self._root.iterdir():
            if entry.name.isdecimal() and (process := self.find(int(entry.name))):
                yield process

    def with_children(self, parent: Process) -> list[Process]:
        """Return a process followed by its children."""
        return [parent, *(process for process in self.all() if process.parent == parent.pid)]

    def listens(self, process: Process, address: str, port: int) -> bool:
        """Return whether a process holds the listening TCP socket for an address."""
        endpoint = ipaddress.ip_address(address), port
        listeners = proc_sockets.listeners(str(self._root))
        sockets = {f"socket:[{each.inode}]" for each in listeners if (each.address, each.port) == endpoint}
        with contextlib.suppress(OSError):
            for entry in (self._root / str(process.pid) / "fd").iterdir():
                with contextlib.suppress(OSError):
                    if str(entry.readlink()) in sockets:
                        return True
        return False

    def catches(self, process: Process, number: signal.Signals) -> bool:
        """Return whether a process has a handler for a signal."""
        with contextlib.suppress(OSError):
            for line in (self._root / str(process.pid) / "status").read_text().splitlines():
                if line.startswith("SigCgt:"):
                    return bool(int(line.split()[1], 16) >> (number - 1) & 1)
        return False

    def supervisor(self, node: str, url: str) -> Process:
        """Return the verified supervisor of a node.

        Raises:
            InjectionError: no process passes the checks. The message names the check that failed.
        """
        parts = urlsplit(url)
        try:
            address, port = str(parts.hostname), int(parts.port or 80)
            if not ipaddress.ip_address(address).is_loopback:
                raise ValueError
        except ValueError:
            raise InjectionError(f"{node} is at {url}, which is not a loopback address") from None
        for process in self.all():
            if is_node(process.arguments, node) and self.listens(process, address, port):
                self.runner(process)
                return process
        raise InjectionError(f"no `discovery serve --id {node}` process of this user is listening at {url}")

    def runner(self, supervisor: Process) -> Process:
        """Return the verified runner that is a supervisor's parent. Raises :class:`InjectionError`."""
        parent = self.find(supervisor.parent)
        if parent is None or not is_runner(parent.arguments):
            raise InjectionError(f"process {supervisor.pid} was not started by `discovery dev`")
        if not self.catches(parent, signal.SIGUSR1):
            raise InjectionError(
                f"`discovery dev` (process {parent.pid}) cannot restart nodes: it does not handle SIGUSR1"
            )
        return parent


def is_node(arguments: Sequence[str], node: str) -> bool:
    """Return whether a command line is ``discovery serve --id NODE``, run directly or by an interpreter."""
    before = [Path(word).name for word in arguments[: arguments.index("serve")]] if "serve" in arguments else []
    has_id = any(pair == ("--id", node) for pair in pairwise(arguments))
    return before[-1:] == ["discovery"] and has_id


def is_runner(arguments: Sequence[str]) -> bool:
    """Return whether a command line is ``discovery dev``, run directly or by an interpreter."""
    return any((Path(program).name, command) == ("discovery", "dev") for program, command in pairwise(arguments))


class LocalInjector:
    """A fault injector that signals the nodes of the Procfile runner.

    Args:
        urls: the HTTP URL of each node.

    Raises:
        InjectionError: a node's processes cannot be verified.
    """

    description = "signals to the local `discovery dev` processes"

    def __init__(self, urls: Mapping[str, str], processes: ProcessTable | None = None) -> None:
        self._urls = urls
        self._processes = processes or ProcessTable()
        runners = {node: self._processes.runner(self._processes.supervisor(node, url)) for node, url in urls.items()}
        if len(set(runners.values())) != 1:
            raise InjectionError("the nodes were not all started by the same `discovery dev`")
        self._runner = next(iter(runners.values()))

    def actions(self, node: str) -> frozenset[str]:
        """Return every action except ``partition`` and ``heal``."""
        return ACTIONS if node in self._urls else frozenset()

    async def perform(self, action: str, node: str) -> None:
        """Perform an action and wait for it to complete. Raises :class:`InjectionError`."""
        match action:
            case "kill":
                await self._terminate(node, signal.SIGKILL, KILL_TIMEOUT_S, include_children=True)
            case "stop":
                await self._terminate(node, signal.SIGTERM, STOP_TIMEOUT_S, include_children=False)
            case "start":
                await self._start(node)
            case "pause" | "resume":
                number = signal.SIGSTOP if action == "pause" else signal.SIGCONT
                for process in await self._node_processes(node):
                    self._signal(process, number)
            case _:
                raise InjectionError(f"cannot {action} {node} on this host")

    async def _terminate(self, node: str, number: signal.Signals, timeout_s: float, *, include_children: bool) -> None:
        """Signal a node and wait for it to exit. The supervisor goes first, so that it cannot restart its children."""
        processes = await self._node_processes(node)
        for process in processes if include_children else processes[:1]:
            self._signal(process, number)
        deadline = time.monotonic() + timeout_s
        while any(map(self._is_alive, processes)):
            if time.monotonic() > deadline:
                raise InjectionError(f"{node} did not exit within {timeout_s:g} s")
            await asyncio.sleep(POLL_S)

    async def _start(self, node: str) -> None:
        """Signal the runner until the node runs. The runner may not have noticed the exit at the first signal."""
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            self._signal(self._runner, signal.SIGUSR1)
            for _ in range(round(START_RETRY_S / SCAN_INTERVAL_S)):
                if await asyncio.to_thread(self._is_running, node):
                    return
                await asyncio.sleep(SCAN_INTERVAL_S)
        raise InjectionError(f"`discovery dev` (process {self._runner.pid}) did not restart {node}")

    async def _node_processes(self, node: str) -> list[Process]:
        """Return the verified supervisor and its children. Scans in a thread, so that the workload does not stall."""

        def find() -> list[Process]:
            return self._processes.with_children(self._processes.supervisor(node, self._urls[node]))

        return await asyncio.to_thread(find)

    def _is_running(self, node: str) -> bool:
        processes = (process for process in self._processes.all() if process.parent == self._runner.pid)
        return any(is_node(process.arguments, node) for process in processes)

    def _is_alive(self, process: Process) -> bool:
        current = self._processes.find(process.pid)
        return current is not None and current.start == process.start

    def _signal(self, process: Process, number: signal.Signals) -> None:
        """Signal a process, unless it has exited or its pid has been reused."""
        try:
            pidfd = syscalls.pidfd_open(process.pid)
        except ProcessLookupError:
            return
        try:
            if self._is_alive(process):
                syscalls.pidfd_send_signal(pidfd, number)
        except ProcessLookupError:
            return
        except PermissionError as error:
            raise InjectionError(f"cannot send {number.name} to process {process.pid}: {error.strerror}") from error
        finally:
            os.close(pidfd)
