"""Whose tries begin, and who must wait: too many of a kind hold up each other before they hold up others. Pure.

A try may take a minute, and whoever may register chooses what hangs, and how many there are. So a service may have as
many open as are free, a namespace :data:`_SHARES` times as many: one alone takes half of the room, several share it,
and some is always left (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches",
1998). The same holds for those that begin at one look. Who waits has half of each, one of each service in turn.
"""

from __future__ import annotations

import heapq
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

from discovery import limits

Owner = tuple[str, ...]
"""A namespace, or one with a service."""
_SHARES: Final = ((2, 1), (1, 15))  # length of an owner's name, and how many times what is free may be taken by it
_SERVICES_PER_ROUND_MAX: Final = 64  # services in one look

Item = TypeVar("Item", bound=tuple[object, ...])


class ProbeLimiter(Generic[Item]):
    """Of one node. What waits is sorted as tuples are: what is due first goes on first.

    Args:
        counts: whether what has waited still is to be done.

    Attributes:
        left: how many may begin at this look.
        waiting: how many wait.
    """

    def __init__(self, counts: Callable[[Item], bool]) -> None:
        self._is_current: Final = counts
        self._open: Final[Counter[Owner]] = Counter()
        self._started: Final[Counter[Owner]] = Counter()
        self._waiting: Final[OrderedDict[Owner, list[Item]]] = OrderedDict()
        self._free = limits.CHECKS_OPEN_MAX
        self.left = 0
        self.waiting = 0

    def start_round(self, most: int) -> None:
        """At most so many may begin now."""
        self.left = min(most, self._free)
        self._started.clear()

    def acquire(self, namespace: str, service: str, one: Item) -> bool:
        """Whether a try may begin; else it waits, behind others of its service."""
        name = namespace, service
        if name not in self._waiting and _fits(name, self._started, self.left) and _fits(name, self._open, self._free):
            self._start(name)
            return True
        heapq.heappush(self._waiting.setdefault(name, []), one)
        self.waiting += 1
        return False

    def resume_waiting(self, most: int) -> Iterator[Item]:
        """At most so many that have waited and begin now: of each service one in turn, who waits longest first."""
        for _ in range(_SERVICES_PER_ROUND_MAX):
            if not (most > 0 and self.left and self._waiting):
                return
            name = next(iter(self._waiting))
            self._waiting.move_to_end(name)
            if _fits(name, self._open, self._free) and (one := self._pop_waiting(name)) is not None:
                self._start(name)
                most -= 1
                yield one

    def _pop_waiting(self, name: Owner) -> Item | None:
        """Of a service that waits; ``None``: nobody does any more."""
        waiting = self._waiting[name]
        found = None
        while waiting and found is None:
            one = heapq.heappop(waiting)
            self.waiting -= 1
            found = one if self._is_current(one) else None
        if not waiting:
            del self._waiting[name]
        return found

    def _start(self, name: Owner) -> None:
        self._free -= 1
        self.left -= 1
        for length, _ in _SHARES:
            self._open[name[:length]] += 1
            self._started[name[:length]] += 1

    def release(self, namespace: str, service: str) -> None:
        """A try has ended."""
        name = namespace, service
        self._free += 1
        for length, _ in _SHARES:
            self._open[name[:length]] -= 1
            if not self._open[name[:length]]:
                del self._open[name[:length]]

    def oldest_waiting(self) -> Iterator[Item]:
        """Who waits longest, of each service."""
        return (waiting[0] for waiting in self._waiting.values())

    def prune(self) -> None:
        """Let go of who waits in vain."""
        for name, waiting in list(self._waiting.items()):
            waiting[:] = filter(self._is_current, waiting)
            heapq.heapify(waiting)
            if not waiting:
                del self._waiting[name]
        self.waiting = sum(map(len, self._waiting.values()))


def _fits(name: Owner, taken: Counter[Owner], free: int) -> bool:
    """Whether another one of the service leaves enough to others."""
    return all(taken[name[:length]] < share * free for length, share in _SHARES)
