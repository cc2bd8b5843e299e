"""Find out at which ports the containers accept connections, and which containers seem dead or hung.

The daemon makes the instances of such containers suspect. The evidence is that of a process: ports that have closed
(:mod:`discovery.host.agent.closed_ports`) or stopped accepting (:mod:`discovery.host.checks.accept_queues`), or a
failed probe.

Listing a container's listeners takes a millisecond, so each container has its turn every few seconds. It is read sooner
if its numbers of sockets have changed, as they do with each call to a stalled port, or if connections waited in the
previous round. Those numbers are only a hint: one socket may close as another opens.
"""

import asyncio
import contextlib
import itertools
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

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
FULL_READ_S: Final = 3.0
FULL_READ_SHARE_MAX: Final = 0.03
"""The share of a core for the other containers. With over about a hundred, their turns come less often."""

_Port = tuple[int, int]
"""The pid of a container's main process, and one of its ports."""


class Ports(msgspec.Struct, frozen=True):
    """The ports of one run of a container. The sets have TCP ports.

    Args:
        listening: those that do not listen only on loopback.
        ever_listening: those that have been among them.
        stalled: those that leave connections waiting.
        has_listened: whether any port has listened beyond loopback, also for UDP.
    """

    listening: frozenset[int] = frozenset()
    ever_listening: frozenset[int] = frozenset()
    stalled: frozenset[int] = frozenset()
    has_listened: bool = False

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


class _Sockets(NamedTuple):
    """The result of reading a container. UDP is read only until the container has listened."""

    listeners: list[proc_sockets.Listener]
    has_udp: bool


class ContainerPorts:
    """The containers of all engines.

    Args:
        visible: returns the pid and the claims of each container whose process this tracker can see.
        failing: returns the instances whose last probe has failed.
        on_change: called with the ID of a container for which :meth:`accepting` or :meth:`has_never_listened` has
            changed.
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
        self._counts: dict[int, tuple[int | None, ...]] = {}
        self._read_s: dict[int, float] = {}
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
            self.read_now(pid)
        return self._ports[pid].accepting if pid in self._ports else None

    def has_never_listened(self, pid: int) -> bool:
        """Return whether a container's sockets have been read, and no read has found a listener."""
        return pid in self._ports and not self._ports[pid].has_listened

    def read_now(self, pid: int) -> None:
        """Read a visible container out of turn. ``on_change`` is not called."""
        before = self._ports.get(pid, Ports())
        with self._reading():
            self._ports[pid] = _updated(before, _read_sockets(pid, before), before.stalled)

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
        self._read_s = {pid: self._read_s.get(pid, -math.inf) for pid in containers}
        active = self._backed_up & containers.keys()
        if now >= self._search_s:
            self._error = ""
            active |= self._with_other_sockets(containers)
        due = [pid for pid, read_s in self._read_s.items() if now - read_s >= FULL_READ_S and pid not in active]
        due.sort(key=self._read_s.__getitem__)

        known = dict(self._ports)
        if active or due:
            found, stalled = await asyncio.to_thread(self._read, containers, known, active, due, now)
        else:
            found, stalled = self._read(containers, known, active, due, now)  # this reads nothing

        for pid, sockets in found.items():
            if self._ports.get(pid) is not known.get(pid):  # `read_now` may have a newer result
                self._counts.pop(pid, None)  # so let the next search decide
                continue
            before = known.get(pid, Ports())
            own_stalled = frozenset(port for owner, port in stalled if owner == pid)
            self._ports[pid] = after = _updated(before, sockets, own_stalled)
            self._read_s[pid] = now
            if after.accepting != before.accepting or after.has_listened != before.has_listened:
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
                self._counts[pid] = _count_sockets(pid)
        return {pid for pid, counts in self._counts.items() if counts != previous.get(pid)}

    def _read(
        self,
        containers: Mapping[int, Sequence[Claim]],
        known: Mapping[int, Ports],
        active: Iterable[int],
        due: Iterable[int],
        now: float,
    ) -> tuple[dict[int, _Sockets], set[_Port]]:
        """Read the active containers, and the due ones for which there is time. Also return the stalled ports."""
        found: dict[int, _Sockets] = {}

        def timed_read(pid: int) -> float:
            started_s = time.thread_time()
            with self._reading():
                found[pid] = _read_sockets(pid, known.get(pid, Ports()))
            return time.thread_time() - started_s

        spent_s = {pid: timed_read(pid) for pid in active}
        searched_s = sum(spent_s[pid] for pid in spent_s.keys() - self._backed_up)
        self._search_s = max(self._search_s, now + min(searched_s / SEARCH_SHARE_MAX, SEARCH_INTERVAL_S_MAX))

        remaining_s = POLL_S * FULL_READ_SHARE_MAX
        for pid in due:
            remaining_s -= timed_read(pid)
            if remaining_s <= 0:
                break

        lengths: Counter[_Port] = Counter()
        for pid, sockets in found.items():
            for listener in sockets.listeners:
                if listener.queued and any(_may_get_calls(claim, listener) for claim in containers[pid]):
                    lengths[pid, listener.port] += listener.queued
        self._backed_up = {pid for pid, _ in lengths}
        return found, self._queues.observe(lengths, self._waiting, now)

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


def _count_sockets(pid: int) -> tuple[int | None, ...]:
    """Return several numbers, because one would miss a server that closes another socket as it begins to listen."""
    by_version = (proc_sockets.count_in_table(f"/proc/{pid}", table) for table in ("tcp", "tcp6"))
    return proc_sockets.count(pid), proc_sockets.established(pid), *by_version


def _read_sockets(pid: int, before: Ports) -> _Sockets:
    listeners = list(proc_sockets.listeners(f"/proc/{pid}"))
    has_udp = not before.has_listened and proc_sockets.has_udp_listener(f"/proc/{pid}")
    return _Sockets(listeners, has_udp)


def _updated(before: Ports, sockets: _Sockets, stalled: frozenset[int]) -> Ports:
    listening = frozenset(each.port for each in sockets.listeners if not each.is_loopback)
    has_listened = before.has_listened or sockets.has_udp or bool(listening)
    return Ports(listening, before.ever_listening | listening, stalled, has_listened)


def _may_get_calls(claim: Claim, listener: proc_sockets.Listener) -> bool:
    return listener.port in claim.tcp_ports or not listener.is_loopback
