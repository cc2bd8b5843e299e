"""Queue the writes through one node that would conflict with each other, or that share a limited number of permits.

The locks only save work. Correctness rests on the guards of each command, which also cover other nodes.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Final, Self

from discovery.base import limits
from discovery.base.errors import Unavailable

Name = tuple[str, ...]
_Lock = tuple[object, Name]
_WAITERS: Final[dict[_Lock, deque[asyncio.Future[None]] | None]] = {}  # has an entry for each lock that is held


class WriteLocks:
    """The locks of one write, as a context manager. Each lock is granted in the order of arrival.

    Args:
        owner: an object of this node. Locks of different owners are independent.
        subject: the kind of thing that the names refer to, such as ``key``.

    Attributes:
        waited: whether another write held one of the locks.
        release_delay_s: how long after the block a waiting write gets its lock.
    """

    __slots__ = ("_held", "_locks", "_subject", "release_delay_s", "waited")

    def __init__(self, owner: object, subject: str, names: Iterable[Name]) -> None:
        self.waited = False
        self.release_delay_s = 0.0
        self._subject = subject
        self._locks = [(owner, (subject, *name)) for name in sorted(set(names))]  # one order prevents deadlocks
        self._held: list[_Lock] = []

    @property
    def are_free(self) -> bool:
        """Whether the block would be entered without waiting."""
        return _WAITERS.keys().isdisjoint(self._locks)

    async def __aenter__(self) -> Self:
        """Acquire all locks. Raises Unavailable after ``limits.WRITE_TIMEOUT_S``."""
        if self.are_free:
            _WAITERS.update(dict.fromkeys(self._locks))
            self._held += self._locks
            return self
        self.waited = True
        try:
            async with asyncio.timeout(limits.WRITE_TIMEOUT_S):
                for lock in self._locks:
                    await self._acquire(lock)
        except TimeoutError:
            self._release()
            raise Unavailable(f"timed out waiting for concurrent writes to the same {self._subject}") from None
        except BaseException:
            self._release()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        """Release all locks."""
        self._release()

    async def _acquire(self, lock: _Lock) -> None:
        if lock not in _WAITERS:
            _WAITERS[lock] = None
            self._held.append(lock)
            return
        turn = asyncio.get_running_loop().create_future()
        waiters = _WAITERS[lock] = _WAITERS[lock] or deque()
        waiters.append(turn)
        try:
            await turn
        finally:
            if turn.done() and not turn.cancelled():  # the task may be cancelled after it was granted the lock
                self._held.append(lock)

    def _release(self) -> None:
        while self._held:
            lock = self._held.pop()
            if self.release_delay_s and _WAITERS[lock]:
                asyncio.get_running_loop().call_later(self.release_delay_s, _pass_on, lock)
            else:
                _pass_on(lock)


def least_contended(owner: object, subject: str, names: Iterable[Name], count: int) -> list[Name]:
    """Return the ``count`` names with the shortest queues, for locks that stand for interchangeable permits."""

    def writes(name: Name) -> int:
        lock = (owner, (subject, *name))
        return 1 + len(_WAITERS[lock] or ()) if lock in _WAITERS else 0

    return sorted(names, key=writes)[:count]


def _pass_on(lock: _Lock) -> None:
    """Grant a lock to the first write that still waits for it, or free it."""
    waiters = _WAITERS[lock]
    while waiters:
        if not (turn := waiters.popleft()).done():
            turn.set_result(None)
            return
    del _WAITERS[lock]
