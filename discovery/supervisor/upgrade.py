"""Replacing a running daemon by the version that is installed now, without losing an answer (guarantee 6).

On SIGUSR2 the supervisor first has the new version try itself (:func:`spawn_preflight`: the same command line, its modules,
configuration and data directory, no socket touched). If that ends well it re-executes itself: the process id, the
listening sockets and the children stay, what must be known about them travels in one environment variable
(:class:`Handover`). Then the new supervisor replaces the node process and when that serves the helpers, if any, then
the DNS workers, one by one (:class:`Rollout`): the successor of a worker joins the port before its predecessor leaves it.
"""

from __future__ import annotations

import importlib
import json
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from discovery.supervisor.child import Child

logger: Final = logging.getLogger("discovery.supervisor")

HANDOVER_VARIABLE: Final = "DISCOVERY_HANDOVER"
PREFLIGHT_VARIABLE: Final = "DISCOVERY_UPGRADE_CHECK"
ADDRESSES_VARIABLE: Final = "DISCOVERY_UPGRADE_ADDRESSES"
PREFLIGHT_TIMEOUT_S: Final = 30.0  # for the installed version to try itself
NODE_STOP_TIMEOUT_S: Final = 25.0  # for the node process to hand over leadership and end
WORKER_STOP_TIMEOUT_S: Final = 5.0
STOP_SIGNAL: Final = signal.SIGTERM
MODULES: Final = ("discovery.node.main", "discovery.edge.main", "discovery.dns.worker")


class Handover(msgspec.Struct, frozen=True):
    """What a supervisor leaves to itself over ``execve``.

    Args:
        http, dns, raft, xds, dns_tls, dns_https: descriptors of the listening sockets, in the order of the options.
        directory: descriptor and path of the private directory with the feed socket.
        control: descriptor of the channel to the node process, and what was read of an unfinished line.
        node: process id, 0 when it was just being restarted.
        workers: process ids by index, 0 likewise.
        counts: upgrades begun, refused and failed so far, this one included.
        helpers: process ids of what runs beside them, by name.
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
        """Descriptors of the listening sockets, by what they are for."""
        return {name: getattr(self, name) for name in ("http", "dns", "raft", "xds", "dns_tls", "dns_https")}

    def descriptors(self) -> tuple[int, ...]:
        """All that must stay open."""
        return (*(fd for group in self.listeners().values() for fd in group), self.directory[0], self.control[0])


def take_handover(env: dict[str, str] | os._Environ[str] = os.environ) -> Handover | None:
    """What this process left to itself, if it was re-executed; taken once, so that no child inherits it."""
    text = env.pop(HANDOVER_VARIABLE, "")
    return msgspec.json.decode(text, type=Handover) if text else None


def reexec(handover: Handover) -> None:
    """Become the new version; returns only by an OSError.

    The signals of the supervisor are blocked until the new one can take them: one that came in between would kill it.
    """
    for fd in handover.descriptors():
        os.set_inheritable(fd, True)
    environment = os.environ | {HANDOVER_VARIABLE: msgspec.json.encode(handover).decode()}
    try:
        os.execve(sys.executable, command(), environment)  # noqa: S606 -- our own command line
    finally:
        for fd in handover.descriptors():
            os.set_inheritable(fd, False)


def command() -> list[str]:
    """The command line that started this process, with the same interpreter."""
    return [sys.executable, *sys.orig_argv[1:]]


def spawn_preflight(addresses: Mapping[str, Sequence[str]]) -> subprocess.Popen[bytes]:
    """Start the new version's trial of itself; exit code 0: it can be changed to.

    ``addresses``: where this process listens, and the new version will too, whatever its configuration says.
    """
    environment = os.environ | {PREFLIGHT_VARIABLE: "1", ADDRESSES_VARIABLE: json.dumps(addresses)}
    return subprocess.Popen(  # noqa: S603 -- our own command line
        command(), stdin=subprocess.DEVNULL, stdout=2, env=environment, start_new_session=True
    )


def inherited_addresses(env: Mapping[str, str] = os.environ) -> dict[str, list[str]]:
    """In a trial: the addresses that stay, by what they are for; none from a version that does not tell them."""
    return msgspec.json.decode(env.get(ADDRESSES_VARIABLE, "{}"), type=dict[str, list[str]])


def is_preflight(env: Mapping[str, str] = os.environ) -> bool:
    """Whether this process is such a trial. Raises ImportError (and kin) when the version cannot work."""
    if env.get(PREFLIGHT_VARIABLE) != "1":
        return False
    for module in MODULES:
        importlib.import_module(module)
    return True


class Preflight(Child):
    """The installed version trying itself, with whatever it starts; killed when it has not ended in its time."""

    def __init__(self, addresses: Mapping[str, Sequence[str]]) -> None:
        super().__init__("the trial", lambda child: spawn_preflight(addresses))
        self._overdue = False

    def start(self, now: float) -> None:
        """Start it, once. Raises OSError."""
        self.started, self.due = now, None
        self.popen = self._start(self)

    def deadline(self) -> float | None:
        """Monotonic time at which it is killed; ``None`` when it does not run, or is killed already."""
        return None if self.popen is None or self._overdue else self.started + PREFLIGHT_TIMEOUT_S

    def enforce_deadline(self) -> None:
        """Kill it if its time is over."""
        deadline = self.deadline()
        if deadline is not None and time.monotonic() >= deadline:
            self._overdue = True
            logger.error("the installed version did not end its trial within %g s and is killed", PREFLIGHT_TIMEOUT_S)
            self.signal(signal.SIGKILL)

    def signal(self, number: signal.Signals) -> None:
        """To its whole session. It is not reaped elsewhere, so the number is its own."""
        if self.popen is not None:
            os.killpg(self.popen.pid, number)


def adopt_old_workers(
    pids: Sequence[int], start: Callable[[Child], subprocess.Popen[bytes]]
) -> list[tuple[int, Child]]:
    """The workers of the former version, each with its index.

    Args:
        pids: by index; 0: it was just being restarted, so that there is nobody to replace.
        start: as of every child; a former one is never started.
    """
    found = []
    for index, pid in enumerate(pids):
        if pid:
            former = Child(f"dns-{index} (former)", start)
            former.adopt(pid)
            found.append((index, former))
    return found


class Rollout:
    """The order in which children are replaced: the node, then each helper, then each worker, one after the other.

    It decides; the supervisor acts: ``successor`` puts a new worker beside an old one, and whoever of the others ends
    is started again.

    Args:
        places: the node and the helpers, running as processes of the former version or not at all; none: they stay.
        workers: those of the former version that get a successor, each with its index.
        successor: starts a worker of the new version for an index and returns its child.
    """

    def __init__(
        self, places: Sequence[Child], workers: Iterable[tuple[int, Child]], successor: Callable[[int], Child]
    ) -> None:
        self._node = places[0] if places else None
        self._in_place = [(child, child.pid) for child in places if child.pid is not None]
        self._queue = list(workers)
        self._successor = successor
        self._pair: tuple[Child, Child] | None = None
        self._stop_sent = False
        self._kill_at: float | None = None

    @property
    def is_upgrade(self) -> bool:
        """Whether the node process is replaced too, as for another version."""
        return self._node is not None

    @property
    def done(self) -> bool:
        """Whether everything is of the new version."""
        return not self._in_place and not self._queue and self._pair is None

    def deadline(self) -> float | None:
        """Monotonic time at which a child that was told to end is killed."""
        return self._kill_at

    def step(self, ready: bool, serving: Sequence[int]) -> None:
        """Go on as far as possible.

        Args:
            ready: the node process that runs now serves.
            serving: workers that are on the port, by process id.
        """
        if self._in_place and self._in_place[0][0].pid != self._in_place[0][1]:
            self._kill_at = None  # it has ended; the one that follows has all the time that it needs
        if self._kill_at is not None and time.monotonic() >= self._kill_at:
            self._signal_current(signal.SIGKILL, None)
        while self._in_place and self._replace_in_place(ready):
            self._in_place.pop(0)
            self._stop_sent = False
        if not self._in_place and ready:
            self._replace_workers(serving)

    def _replace_in_place(self, ready: bool) -> bool:
        """Whether the first of those that are replaced on the spot is; told to end if it was not yet."""
        child, former = self._in_place[0]
        if child.pid == former:
            if not self._stop_sent:
                self._signal_current(STOP_SIGNAL, NODE_STOP_TIMEOUT_S if child is self._node else WORKER_STOP_TIMEOUT_S)
            return False
        return child is not self._node or ready

    def _replace_workers(self, serving: Sequence[int]) -> None:
        if self._pair is not None:
            old, new = self._pair
            if old.popen is None:
                self._pair, self._kill_at, self._stop_sent = None, None, False
            elif new.pid in serving and not self._stop_sent:
                self._signal_current(STOP_SIGNAL, WORKER_STOP_TIMEOUT_S)
        if self._pair is None and self._queue:
            index, old = self._queue.pop(0)
            self._pair = (old, self._successor(index))

    def _signal_current(self, number: signal.Signals, patience_s: float | None) -> None:
        child = self._in_place[0][0] if self._in_place else self._pair[0] if self._pair else self._node
        if child is not None:
            child.signal(number)
        self._stop_sent = True
        self._kill_at = None if patience_s is None else time.monotonic() + patience_s
