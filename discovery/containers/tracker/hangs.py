"""Find the containers that seem to hang, and report them to the daemon, which makes their instances suspect.

The evidence is a failed probe, or a port that has stopped accepting (:mod:`discovery.checks.accept_queues`). Each call
to a stalled port leaves a socket behind. The queues of a container are therefore read only if its sockets have
multiplied, or if connections waited in the previous round.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final

from discovery.checks.accept_queues import AcceptQueues
from discovery.conditions import Condition
from discovery.containers.model.desired import Claim, Key
from discovery.containers.model.messages import DOUBTS_MAX, Doubts
from discovery.model import Doubt
from discovery.system import proc_sockets

POLL_S: Final = 1.0
SEARCH_SHARE_MAX: Final = 0.05
"""The share of a core for the containers that only got new sockets. With many of them, some rounds skip that search."""
SEARCH_INTERVAL_S_MAX: Final = 3.0

_Port = tuple[int, int]
"""The pid of a container's main process, and one of its ports."""


class HangWatch:
    """The containers of all engines.

    Args:
        visible: returns the pid and the claims of each container whose process this tracker can see.
        failing: returns the instances whose last probe has failed.
    """

    def __init__(
        self, visible: Callable[[], Iterable[tuple[int, Sequence[Claim]]]], failing: Callable[[], Iterable[Key]]
    ) -> None:
        self._visible: Final = visible
        self._failing: Final = failing
        self._queues: Final = AcceptQueues[_Port]()
        self._counts: dict[int, int] = {}  # of each container's sockets
        self._backed_up: set[int] = set()
        self._search_s = -math.inf  # the time of the next search
        self._error = ""

    def conditions(self) -> Iterator[Condition]:
        """Yield a condition if the kernel withholds the containers' sockets."""
        if self._error:
            what = f"cannot read the sockets of its containers ({self._error}), so one that hangs keeps getting calls"
            yield Condition("ports", what, "let its tracker read /proc/PID/net of other users' processes", "advice")

    async def run(self, report: Callable[[Doubts], None]) -> None:
        """Report the doubts in each round in which there are any, and once when they have ended."""
        had_doubts = False
        while True:
            doubts = await self.find(time.monotonic())
            if doubts or had_doubts:
                report(Doubts(tuple(itertools.islice(doubts.items(), DOUBTS_MAX))))
            had_doubts = bool(doubts)
            await asyncio.sleep(POLL_S)

    async def find(self, now: float) -> dict[Key, Doubt]:
        """Do one round, and return the doubted instances."""
        containers = dict(self._visible())
        active = {pid: claims for pid, claims in containers.items() if pid in self._backed_up}
        if now >= self._search_s:
            self._error = ""
            active |= self._with_new_sockets(containers)
        if active:
            stalled = await asyncio.to_thread(self._stalled, active, now)
        else:
            stalled = self._stalled(active, now)  # this reads nothing

        doubts: dict[Key, Doubt] = dict.fromkeys(self._failing(), "probe")
        for key in stalled:
            doubts.setdefault(key, "queue")
        return doubts

    def _with_new_sockets(self, containers: dict[int, Sequence[Claim]]) -> dict[int, Sequence[Claim]]:
        """Return the containers that have more sockets than at the previous call."""
        previous, self._counts = self._counts, {}
        grown = {}
        for pid, claims in containers.items():
            with self._reading():
                self._counts[pid] = proc_sockets.count(pid)
                if self._counts[pid] > previous.get(pid, 0):
                    grown[pid] = claims
        return grown

    def _stalled(self, containers: dict[int, Sequence[Claim]], now: float) -> list[Key]:
        """Read the queues of some containers, and return the instances with a stalled port."""
        lengths: Counter[_Port] = Counter()
        served: dict[_Port, list[Key]] = {}
        searched_s = 0.0
        for pid, claims in containers.items():
            started_s = time.thread_time()
            with self._reading():
                for listener in proc_sockets.listeners(f"/proc/{pid}"):
                    keys = [claim.key for claim in claims if _serves(claim.tcp_ports, listener)]
                    if keys and listener.queued:
                        lengths[pid, listener.port] += listener.queued
                        served[pid, listener.port] = keys
            if pid not in self._backed_up:
                searched_s += time.thread_time() - started_s
        self._search_s = max(self._search_s, now + min(searched_s / SEARCH_SHARE_MAX, SEARCH_INTERVAL_S_MAX))
        self._backed_up = {pid for pid, _ in lengths}
        return [key for port in self._queues.observe(lengths, self._waiting, now) for key in served[port]]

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


def _serves(ports: Collection[int] | None, listener: proc_sockets.Listener) -> bool:
    """Return whether a socket gets the calls to an instance with these ports."""
    if ports is None:
        return not listener.is_loopback
    return listener.port in ports
