"""Limit concurrent probes fairly, so that a service with too many delays its own probes first. No I/O.

A probe can hang for a minute, and any client that can register decides how many do. Each running probe takes a permit.
A service may start another probe only while it uses fewer permits than are free; for a namespace, the bound is 15 times
the free permits. One service alone therefore takes at most half of the permits, and some always stay free (Choudhury
and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998).

The same rule limits the probes started in one scheduling round. The scheduler offers half of each round to waiting
probes, which are served round-robin by service.
"""

import heapq
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from typing import Final

Owner = tuple[str, ...]
"""``(namespace,)`` or ``(namespace, service)``."""
_SHARES: Final = ((2, 1), (1, 15))  # (length of the owner tuple, multiple of the free permits that it may use)
_SERVICES_PER_ROUND_MAX: Final = 64  # waiting services examined per call


class ProbeLimiter[Item: tuple[object, ...]]:
    """The probe permits and waiting queues of one node. Waiting items are ordered as tuples, so the oldest goes first.

    Args:
        is_current: returns whether a waiting item still has to run.
        permits: how many probes may run at once.

    Attributes:
        left: how many more probes may start in this round.
        waiting: the number of waiting items.
    """

    def __init__(self, is_current: Callable[[Item], bool], permits: int) -> None:
        self._is_current: Final = is_current
        self._open: Final[Counter[Owner]] = Counter()
        self._started: Final[Counter[Owner]] = Counter()
        self._waiting: Final[OrderedDict[Owner, list[Item]]] = OrderedDict()
        self._free = permits
        self.left = 0
        self.waiting = 0

    def start_round(self, limit: int) -> None:
        """Start a round in which at most ``limit`` probes may start."""
        self.left = min(limit, self._free)
        self._started.clear()

    def acquire(self, namespace: str, service: str, item: Item) -> bool:
        """Take a permit and return true, or queue the item behind the others of its service and return false."""
        name = namespace, service
        if name not in self._waiting and _fits(name, self._started, self.left) and _fits(name, self._open, self._free):
            self._start(name)
            return True
        heapq.heappush(self._waiting.setdefault(name, []), item)
        self.waiting += 1
        return False

    def resume_waiting(self, limit: int) -> Iterator[Item]:
        """Take permits for up to ``limit`` waiting items and yield them, round-robin by service and oldest first."""
        for _ in range(_SERVICES_PER_ROUND_MAX):
            if not (limit > 0 and self.left and self._waiting):
                return
            name = next(iter(self._waiting))
            self._waiting.move_to_end(name)
            if _fits(name, self._open, self._free) and (item := self._pop_waiting(name)) is not None:
                self._start(name)
                limit -= 1
                yield item

    def _pop_waiting(self, name: Owner) -> Item | None:
        """Remove and return the oldest current item of a service, or ``None`` if it has none left."""
        waiting = self._waiting[name]
        current = None
        while waiting and current is None:
            item = heapq.heappop(waiting)
            self.waiting -= 1
            current = item if self._is_current(item) else None
        if not waiting:
            del self._waiting[name]
        return current

    def _start(self, name: Owner) -> None:
        self._free -= 1
        self.left -= 1
        for length, _ in _SHARES:
            self._open[name[:length]] += 1
            self._started[name[:length]] += 1

    def release(self, namespace: str, service: str) -> None:
        """Release the permit of a finished probe."""
        name = namespace, service
        self._free += 1
        for length, _ in _SHARES:
            self._open[name[:length]] -= 1
            if not self._open[name[:length]]:
                del self._open[name[:length]]

    def oldest_waiting(self) -> Iterator[Item]:
        """Return the oldest waiting item of each service."""
        return (waiting[0] for waiting in self._waiting.values())

    def prune(self) -> None:
        """Drop the waiting items that are no longer current."""
        for name, waiting in list(self._waiting.items()):
            waiting[:] = filter(self._is_current, waiting)
            heapq.heapify(waiting)
            if not waiting:
                del self._waiting[name]
        self.waiting = sum(map(len, self._waiting.values()))


def _fits(name: Owner, taken: Counter[Owner], free: int) -> bool:
    """Return whether one more probe keeps the service and its namespace within their shares."""
    return all(taken[name[:length]] < share * free for length, share in _SHARES)
