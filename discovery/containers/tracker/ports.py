"""Find out at which ports the containers accept connections, and which containers seem dead or hung.

The daemon makes the instances of such containers suspect. The evidence is that of a process: ports that have closed
(:mod:`discovery.host.agent.closed_ports`) or stopped accepting (:mod:`discovery.host.checks.accept_queues`), or a
failed probe.

Listing a container's listeners takes milliseconds. That is done only if its number of sockets or connections has
changed, as it does with each call to a stalled port, or if connections waited in the previous round.
"""

import asyncio
import contextlib
import itertools
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from discovery.base.conditions import Condition
from discovery.base.model import PortFinding
from discovery.base.system import proc_sockets
from discovery.containers.model.desired import Claim, Key
from discovery.containers.model.messages import DOUBTS_MAX, Doubts
from discovery.host.checks.accept_queues import AcceptQueues

POLL_S: Final = 0.5
SEARCH_SHARE_MAX: Final = 0.05
"""The share of a core for the containers whose sockets have changed. With many, some rounds skip that search."""
SEARCH_INTERVAL_S_MAX: Final = 3.0

_Port = tuple[int, int]
"""The pid of a container's main process, and one of its ports."""


class Ports(msgspec.Struct, frozen=True):
    """The TCP ports of one run of a container.

    Args:
        listening: those that do not listen only on loopback.
        ever_listening: those that have been among them.
        stalled: those that leave connections waiting.
    """

    listening: frozenset[int] = frozenset()
    ever_listening: frozenset[int] = frozenset()
    stalled: frozenset[int] = frozenset()

    @property
    def accepting(self) -> frozenset[int]:
        """The ports that serve other containers."""
        return self.listening - self.stalled

    def finding(self, claim: Claim) -> PortFinding | None:
        """Return the evidence against an instance."""
        registered = claim.tcp_ports
        if claim.serves_any_port and self.listening:  # even a registered port may be a debugger's
            return None if self.accepting else "queue"
        if self.listening.isdisjoint(registered) and not self.ever_listening.isdisjoint(registered):
            return "port"
        return None if self.stalled.isdisjoint(registered) else "queue"


class ContainerPorts:
    """The containers of all engines.

    Args:
        visible: returns the pid and the claims of each container whose process this tracker can see.
        failing: returns the instances whose last probe has failed.
        on_change: called with the ID of a container whose :meth:`accepting` ports have changed.
    """

    def __init__(
        self,
        visible: Callable[[], Iterable[tuple[int, Sequence[Claim]]]],
        failing: Callable[[], Iterable[Key]],
        on_change: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._visible: Final = visible
        self._failing: Final = failing
        self._on_change: Final = on_change
        self._queues: Final = AcceptQueues[_Port]()
        self._ports: dict[int, Ports] = {}  # by pid, like the following
        self._counts: dict[int, tuple[int, int]] = {}
        self._backed_up: set[int] = set()
        self._search_s = -math.inf  # the time of the next search
        self._error = ""

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the kernel withholds the containers' sockets."""
        if self._error:
            what = f"cannot read the sockets of its containers ({self._error}), so a dead server keeps getting calls"
            yield Condition("ports", what, "let its tracker read /proc/PID/net of other users' processes", "advice")

    def accepting(self, pid: int) -> frozenset[int] | None:
        """Return the ports at which a visible container accepts connections, or ``None`` if they cannot be read."""
        if pid not in self._ports:  # a new container or a new tracker must not register a guess
            with self._reading():
                self._ports[pid] = _updated(Ports(), proc_sockets.listeners(f"/proc/{pid}"), frozenset())
        return self._ports[pid].accepting if pid in self._ports else None

    async def run(self, report: Callable[[Doubts], None]) -> None:
        """Report the doubts in each round in which there are any, and once when they have ended."""
        had_doubts = False
        while True:
            doubts = await self.find(time.monotonic())
            if doubts or had_doubts:
                report(Doubts(tuple(itertools.islice(doubts.items(), DOUBTS_MAX))))
            had_doubts = bool(doubts)
            await asyncio.sleep(POLL_S)

    async def find(self, now: float) -> dict[Key, PortFinding]:
        """Do one round, and return the doubted instances."""
        containers = dict(self._visible())
        self._ports = {pid: ports for pid, ports in self._ports.items() if pid in containers}
        active = self._backed_up & containers.keys()
        if now >= self._search_s:
            self._error = ""
            active |= self._with_other_sockets(containers)
        read = {pid: containers[pid] for pid in active}
        if read:
            listeners, stalled = await asyncio.to_thread(self._read, read, now)
        else:
            listeners, stalled = self._read(read, now)  # this reads nothing

        for pid, found in listeners.items():
            before = self._ports.get(pid, Ports())
            own_stalled = frozenset(port for owner, port in stalled if owner == pid)
            self._ports[pid] = _updated(before, found, own_stalled)
            if self._ports[pid].accepting != before.accepting:
                self._on_change(containers[pid][0].container)

        doubts: dict[Key, PortFinding] = dict.fromkeys(self._failing(), "probe")
        for pid, ports in self._ports.items():
            for claim in containers.get(pid, ()):
                finding = ports.finding(claim)
                if finding == "port" or (finding and claim.key not in doubts):  # the strongest evidence counts
                    doubts[claim.key] = finding
        return doubts

    def _with_other_sockets(self, pids: Iterable[int]) -> set[int]:
        """Return the containers whose sockets have changed since the previous call."""
        previous, self._counts = self._counts, {}
        for pid in pids:
            with self._reading():
                # One number would miss a server that ends a connection as it begins to listen.
                self._counts[pid] = proc_sockets.count(pid), proc_sockets.established(pid)
        return {pid for pid, counts in self._counts.items() if counts != previous.get(pid)}

    def _read(
        self, containers: dict[int, Sequence[Claim]], now: float
    ) -> tuple[dict[int, list[proc_sockets.Listener]], set[_Port]]:
        """Return the listeners of some containers, and the stalled ports."""
        listeners = {}
        lengths: Counter[_Port] = Counter()
        searched_s = 0.0
        for pid, claims in containers.items():
            started_s = time.thread_time()
            with self._reading():
                listeners[pid] = list(proc_sockets.listeners(f"/proc/{pid}"))
            for listener in listeners.get(pid, ()):
                if listener.queued and any(_may_get_calls(claim, listener) for claim in claims):
                    lengths[pid, listener.port] += listener.queued
            if pid not in self._backed_up:
                searched_s += time.thread_time() - started_s
        self._search_s = max(self._search_s, now + min(searched_s / SEARCH_SHARE_MAX, SEARCH_INTERVAL_S_MAX))
        self._backed_up = {pid for pid, _ in lengths}
        return listeners, self._queues.observe(lengths, self._waiting, now)

    def _waiting(self, port: _Port) -> set[bytes]:
        with self._reading():
            return proc_sockets.waiting(*port)
        return set()

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError, ProcessLookupError:  # the container has just exited
            pass
        except OSError as error:
            self._error = error.strerror or str(error)


def _updated(before: Ports, listeners: Iterable[proc_sockets.Listener], stalled: frozenset[int]) -> Ports:
    listening = frozenset(each.port for each in listeners if not each.is_loopback)
    return Ports(listening, before.ever_listening | listening, stalled)


def _may_get_calls(claim: Claim, listener: proc_sockets.Listener) -> bool:
    return listener.port in claim.tcp_ports or not listener.is_loopback
