"""Upgrade a running daemon to the installed version without losing a DNS query (guarantee 6 in docs/guarantees.md).

1. On SIGUSR2, the supervisor runs its own command line again as a :class:`Preflight` check. That process imports the
new modules and validates the configuration and the data directory, but opens no socket.
2. If the check passes, the supervisor re-executes itself. It keeps its process id, listening sockets and children, and
passes their description in an environment variable (:class:`Handover`).
3. The new supervisor loads a new node process and new helpers while the old ones serve, and then switches to them
(:class:`Switch`). If one fails to load, all old processes stay.
4. It replaces the DNS workers one at a time (:class:`Rollout`). Each new worker binds the port before its predecessor
releases it.

The names of the variables and the fields of :class:`Handover` must stay compatible across versions.
"""

import importlib
import json
import logging
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from discovery.base.system import standby
from discovery.supervisor.child import Child
from discovery.supervisor.successor import Successor, read_message
lazy from discovery import mounts

logger: Final = logging.getLogger("discovery.supervisor")

HANDOVER_VARIABLE: Final = "DISCOVERY_HANDOVER"
PREFLIGHT_VARIABLE: Final = "DISCOVERY_UPGRADE_CHECK"
ADDRESSES_VARIABLE: Final = "DISCOVERY_UPGRADE_ADDRESSES"
PREFLIGHT_TIMEOUT_S: Final = 30.0
LOAD_TIMEOUT_S: Final = 60.0
NODE_STOP_TIMEOUT_S: Final = 25.0  # for the node process to transfer leadership and exit
WORKER_STOP_TIMEOUT_S: Final = 5.0
STOP_SIGNAL: Final = signal.SIGTERM
MODULES: Final = (  # the children, and what they import only if they need it
    "discovery.daemon.node.main", "discovery.daemon.edge.main", "discovery.dns.worker", "discovery.dns.forward.handler",
    "h2.connection",
)  # fmt: skip


class Handover(msgspec.Struct, frozen=True):
    """The state that a supervisor passes to its successor across ``execve``.

    Args:
        http, dns, raft, xds, dns_tls, dns_https: descriptors of the listening sockets, in configuration order.
        directory: the descriptor and path of the private directory that contains the feed socket.
        control: the descriptor of the control channel, and any incomplete line read from it.
        node: the pid of the node process, or 0 if it is restarting.
        workers: the pids of the workers by index, likewise.
        counts: the numbers of upgrades started (including this one), rejected and failed.
        helpers: the pids of the helpers by name.
    """

    http: tuple[int, ...]
    dns: tuple[int, ...]
    raft: tuple[int, ...]
    directory: tuple[int, str]
    control: tuple[int, bytes]
    node: int
    workers: tuple[int, ...]
    counts: tuple[int, int, int] = (1, 0, 0)
    helpers: dict[str, int] = {}
    xds: tuple[int, ...] = ()
    dns_tls: tuple[int, ...] = ()
    dns_https: tuple[int, ...] = ()

    def listeners(self) -> dict[str, tuple[int, ...]]:
        """Return the descriptors of the listening sockets by group."""
        return {name: getattr(self, name) for name in ("http", "dns", "raft", "xds", "dns_tls", "dns_https")}

    def descriptors(self) -> tuple[int, ...]:
        """Return all descriptors that must stay open."""
        return (*(fd for group in self.listeners().values() for fd in group), self.directory[0], self.control[0])


def take_handover(env: dict[str, str] | os._Environ[str] = os.environ) -> Handover | None:
    """Return the handover if this process was re-executed.

    Remove it from the environment, so that no child inherits it.
    """
    text = env.pop(HANDOVER_VARIABLE, "")
    return msgspec.json.decode(text, type=Handover) if text else None


def reexec(handover: Handover) -> None:
    """Replace this process with the installed version. Never returns, but may raise OSError.

    The caller must block the supervisor's signals: one that arrived before the new handlers are installed would kill
    it.
    """
    for fd in handover.descriptors():
        os.set_inheritable(fd, True)
    environment = os.environ | {HANDOVER_VARIABLE: msgspec.json.encode(handover).decode()}
    try:
        os.execve(sys.executable, command(), environment)  # noqa: S606 -- this process's own command line
    finally:
        for fd in handover.descriptors():
            os.set_inheritable(fd, False)


def command() -> list[str]:
    """Return the command line that started this process, with the same interpreter."""
    return [sys.executable, *sys.orig_argv[1:]]


def spawn_preflight(addresses: Mapping[str, Sequence[str]], report_fd: int) -> subprocess.Popen[bytes]:
    """Start the preflight check of the installed version. Exit code 0 means that the upgrade can proceed.

    ``addresses`` are the bound addresses, which the new version inherits regardless of its configuration. The check
    writes the reason for a failure to ``report_fd``.
    """
    environment = os.environ | {PREFLIGHT_VARIABLE: "1", ADDRESSES_VARIABLE: json.dumps(addresses)}
    environment[standby.VARIABLE] = str(report_fd)
    return subprocess.Popen(  # noqa: S603 -- this process's own command line
        command(), stdin=subprocess.DEVNULL, stdout=2, env=environment, pass_fds=[report_fd], start_new_session=True
    )


def inherited_addresses(env: Mapping[str, str] = os.environ) -> dict[str, list[str]]:
    """Return the inherited addresses by group, during a preflight check."""
    return msgspec.json.decode(env.get(ADDRESSES_VARIABLE, "{}"), type=dict[str, list[str]])


def is_under_way(env: Mapping[str, str] = os.environ) -> bool:
    """Return whether a running daemon has started this command line again, for its check or to replace itself."""
    return PREFLIGHT_VARIABLE in env or HANDOVER_VARIABLE in env


def is_preflight(env: Mapping[str, str] = os.environ) -> bool:
    """Return whether this process is a preflight check.

    If so, import the children's modules, which raises if they are broken.
    """
    if env.get(PREFLIGHT_VARIABLE) != "1":
        return False
    with standby.reporting_failure():
        for module in MODULES:
            importlib.import_module(module)
        for names in mounts.load("names"):
            for module in getattr(names, "MODULES", ()):
                importlib.import_module(module)
        load_tasks("node", has_xds=False)  # xDS follows once the configuration is known
    return True


def load_tasks(role: str, *, has_xds: bool) -> None:
    """Import the integrations' tasks, as the node or edge process will. Raises ConfigError if one lacks a package."""
    # By name, because only the preflight process may import the daemon.
    importlib.import_module("discovery.daemon.frontend.mounted").load(role, has_xds=has_xds)


class Preflight(Child):
    """The preflight process and its descendants. They are killed after a timeout."""

    def __init__(self, addresses: Mapping[str, Sequence[str]]) -> None:
        super().__init__("preflight check", lambda child: self._connect(addresses))
        self._overdue = False

    def _connect(self, addresses: Mapping[str, Sequence[str]]) -> subprocess.Popen[bytes]:
        self._sock, child_end = socket.socketpair()
        with child_end:
            try:
                return spawn_preflight(addresses, child_end.fileno())
            except OSError:
                self._sock.close()
                raise

    def finish(self) -> str:
        """Close the socket of the exited process. Return the reason for a failure, if that is known."""
        with self._sock:
            if self._overdue:
                return f"timed out after {PREFLIGHT_TIMEOUT_S:g} s"
            return (read_message(self._sock) or b"").decode(errors="replace")

    def start(self, now: float) -> None:
        """Start the process, without retries. Raises OSError."""
        self.started = now
        self.due = None
        self.popen = self._start(self)

    def deadline(self) -> float | None:
        """Return the monotonic time at which it is killed, or ``None`` if it is not running or was already killed."""
        return None if self.popen is None or self._overdue else self.started + PREFLIGHT_TIMEOUT_S

    def enforce_deadline(self) -> None:
        """Kill the process if its deadline has passed."""
        deadline = self.deadline()
        if deadline is not None and time.monotonic() >= deadline:
            self._overdue = True
            logger.error("the preflight check timed out after %g s, killing it", PREFLIGHT_TIMEOUT_S)
            self.signal(signal.SIGKILL)

    def signal(self, number: signal.Signals) -> None:
        """Signal the entire process group. Only the supervisor reaps its leader, so the id cannot have been reused."""
        if self.popen is not None:
            os.killpg(self.popen.pid, number)


class LoadError(Exception):
    """A successor has failed to load, and the old node process still serves."""


class _Stop:
    """Stops one child at a time, and kills it if it takes too long.

    Attributes:
        kill_at: the monotonic time at which the child is killed.
    """

    def __init__(self) -> None:
        self.child: Child | None = None
        self.kill_at: float | None = None

    def advance(self, child: Child, timeout_s: float) -> None:
        """Signal the child if that is due. Call this until it has exited, and then call :meth:`finish`."""
        if child is not self.child:
            self.child = child
            self.kill_at = time.monotonic() + timeout_s
            child.signal(STOP_SIGNAL)
        elif self.kill_at is not None and time.monotonic() >= self.kill_at:
            self.kill_at = None
            child.signal(signal.SIGKILL)

    def finish(self) -> None:
        """Forget the child and its deadline."""
        self.child = self.kill_at = None


class Switch:
    """Stops the helpers and then the node process, once the successors of all have loaded.

    The helpers stop first, because the container tracker renews its leases as it exits. They then have their whole TTL
    for the time without a node process. The supervisor restarts each child as usual, which lets its successor continue.

    Args:
        successors: by the child that each replaces.
        obsolete: the helpers that get no successor.
    """

    def __init__(self, node: Child, successors: Mapping[Child, Successor], obsolete: Sequence[Child]) -> None:
        self._node = node
        self._obsolete = obsolete
        self._helpers = [child for child in successors if child is not node]
        self._successors = list(successors.values())
        self._old_pids = {child.pid for child in (*successors, *obsolete)}
        self._load_by: float | None = time.monotonic() + LOAD_TIMEOUT_S
        self._stop = _Stop()

    def deadline(self) -> float | None:
        """Return the monotonic time at which the current step has taken too long."""
        return self._load_by or self._stop.kill_at

    def step(self) -> bool:
        """Advance as far as possible, and return whether all old processes have exited. Raises LoadError."""
        old_node_serves = self._node.pid in self._old_pids and self._stop.child is not self._node
        if old_node_serves:  # only then can the upgrade wait or be given up
            if failure := self._failure():
                self._schedule_helpers(time.monotonic())
                raise LoadError(failure)
            if self._load_by is not None and self._loading():
                return False

        self._load_by = None
        for child in (*self._obsolete, *self._helpers, self._node):
            if child.pid in self._old_pids:
                self._schedule_helpers(None)  # an old node process may reject the requests of a new helper
                self._stop.advance(child, NODE_STOP_TIMEOUT_S if child is self._node else WORKER_STOP_TIMEOUT_S)
                return False
        self._schedule_helpers(time.monotonic())
        return True

    def _loading(self) -> list[Successor]:
        return [successor for successor in self._successors if not successor.is_loaded]

    def _failure(self) -> str:
        for successor in self._successors:
            if successor.failure:
                return successor.failure
        is_overdue = self._load_by is not None and time.monotonic() >= self._load_by
        loading = self._loading()
        if is_overdue and loading:
            return f"{loading[0].name} did not load within {LOAD_TIMEOUT_S:g} s"
        return ""

    def _schedule_helpers(self, due: float | None) -> None:
        """Set when the helpers that have exited start again. ``None`` keeps them stopped."""
        for helper in self._helpers:
            if helper.popen is None:
                helper.due = due


class Rollout:
    """Replaces the workers one at a time. A worker is stopped only once its successor is serving.

    Args:
        switch: replaces the node process and the helpers first. It is ``None`` for a reload.
        workers: the old workers to replace, each with its index.
        successor: schedules the new worker for an index and returns it.

    Attributes:
        done: whether all children have been replaced.
    """

    def __init__(
        self, switch: Switch | None, workers: Iterable[tuple[int, Child]], successor: Callable[[int], Child]
    ) -> None:
        self.is_upgrade: Final = switch is not None
        self.done = False
        self._switch = switch
        self._queue = list(workers)
        self._successor = successor
        self._pair: tuple[Child, Child] | None = None  # the old worker being replaced, and its successor
        self._stop = _Stop()

    def deadline(self) -> float | None:
        """Return the monotonic time at which :meth:`step` must be called again."""
        return self._stop.kill_at if self._switch is None else self._switch.deadline()

    def step(self, ready: bool, serving: Sequence[int]) -> None:
        """Advance as far as possible. Raises LoadError.

        Args:
            ready: whether the current node process is serving.
            serving: the pids of the workers that are serving on the DNS port.
        """
        self._replace_exited_workers()
        if self._switch is not None and not self._switch.step():
            return
        self._switch = None

        if self._pair is not None:
            old, new = self._pair
            if old.popen is None:
                self._pair = None
                self._stop.finish()
            elif self._stop.child is old or (ready and new.pid in serving):
                self._stop.advance(old, WORKER_STOP_TIMEOUT_S)
        if ready and self._pair is None:
            if self._queue:
                index, old = self._queue.pop(0)
                self._pair = (old, self._successor(index))
            else:
                self.done = True

    def _replace_exited_workers(self) -> None:
        """Do not let a worker that has crashed wait for its turn, because loading can take long."""
        for index, old in list(self._queue):
            if old.popen is None:
                self._queue.remove((index, old))
                self._successor(index)
