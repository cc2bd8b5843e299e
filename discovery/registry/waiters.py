"""Waiting for a change: who asked to be answered once the index of a topic exceeds what he knows.

A group of changes wakes those that wait for what it touches, found by topic, never by a walk over all. Thousands that
wait for one thing are woken in portions with turns of the loop between them: nobody else has to wait for them.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import itertools
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol

from discovery.model import Group
from discovery.registry.topics import Topic, TopicIndex, index_of
from discovery.store import Store

WAKES_PER_ITERATION: Final = 32  # woken in one turn of the loop: each then makes an answer, in some 0.1 ms


class ChangeListener(Protocol):
    """Somebody who is told of every revision."""

    def applied(self, group: Group) -> None:
        """A revision was applied."""

    def replaced(self) -> None:
        """The state is another: a snapshot was installed, or a history began."""

    def closed(self) -> None:
        """The node ends."""


class Waiter:
    """One who waits for a topic; :meth:`close` when it comes to nothing."""

    __slots__ = ("_notifier", "future", "index", "topic")

    def __init__(
        self, waiting: ChangeNotifier, topic: Topic, index: int, future: asyncio.Future[bool] | None = None
    ) -> None:
        """``future``: of another one, when one client waits for several topics."""
        self._notifier = waiting
        self.topic = topic
        self.index = index
        self.future = future or asyncio.get_running_loop().create_future()

    def close(self) -> None:
        """Wait no longer; the future says False if nothing else came before."""
        self._notifier.discard(self)
        if not self.future.done():
            self.future.set_result(False)


class WaiterGroup:
    """Several of one client."""

    def __init__(self, waiters: Sequence[Waiter]) -> None:
        self._waiters = waiters

    def close(self) -> None:
        """He waits no longer."""
        for one in self._waiters:
            one.close()


class ChangeNotifier:
    """All who wait on this node.

    Args:
        store: the state as it is now.

    Attributes:
        followers: are told of every revision, at once.
        closed: set for good when the node ends: nobody waits any more.
    """

    def __init__(self, store: Callable[[], Store]) -> None:
        self._store = store
        self._topics: TopicIndex[Waiter] = TopicIndex()
        self._due: deque[Waiter] = deque()
        self._revision_waiters: list[tuple[int, int, asyncio.Future[None]]] = []
        self._sequence = itertools.count()
        self._waking = False
        self._pauses = 0
        self._floor = 0
        self.listeners: list[ChangeListener] = []
        self.closed = False

    # Who waits

    def add_waiter(self, topic: Topic, index: int, future: asyncio.Future[bool] | None = None) -> Waiter | None:
        """Begin to wait until the topic's index exceeds ``index``; ``None`` when it does already.

        The waiter's future, or the one given, comes to True then; who gives up before must call :meth:`Waiter.close`.
        """
        if self.closed or index_of(self._store(), topic) > index:
            return None
        waiter = Waiter(self, topic, index, future)
        self._topics.add(topic, waiter)
        return waiter

    async def exceeds(self, topic: Topic, index: int, timeout_s: float) -> bool:
        """Whether the topic's index exceeded ``index`` within the time."""
        waiter = self.add_waiter(topic, index)
        if waiter is None:
            return not self.closed
        try:
            async with asyncio.timeout(timeout_s):
                return await waiter.future
        except TimeoutError:
            return False
        finally:
            waiter.close()

    def discard(self, waiter: Waiter) -> None:
        """Forget a waiter."""
        self._topics.discard(waiter.topic, waiter)

    async def reached(self, revision: int) -> None:
        """Return once this node has applied ``revision``."""
        if self._store().revision >= revision:
            return
        arrival: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._revision_waiters, (revision, next(self._sequence), arrival))
        await arrival

    def close(self) -> None:
        """The node ends: whoever waits is let go, who comes later does not wait."""
        self.closed = True
        for topic in list(self._topics.members):
            self._due.extend(self._topics.pop(topic))
        self._wake_soon()
        for follower in self.listeners:
            follower.closed()

    # What happens

    def applied(self, group: Group) -> None:
        """A revision was applied."""
        for topic in self._topics.touched(group.changes):
            self._collect_due(topic, group.revision)
        if self._floor != (floor := self._store().floor):
            self._floor = floor
            self.recheck()
        elif self._due:
            self._wake_soon()
        if self._revision_waiters:
            self._wake_revision_waiters()
        for follower in self.listeners:
            follower.applied(group)

    def replaced(self) -> None:
        """The state is another: everybody's index is looked at anew."""
        self.recheck()
        self._wake_revision_waiters()
        for follower in self.listeners:
            follower.replaced()

    def recheck(self) -> None:
        """Wake those whose topic moved without a change of its own: its state, or the compaction floor, is another."""
        store = self._store()
        for topic in list(self._topics.members):
            self._collect_due(topic, index_of(store, topic))
        if self._due:
            self._wake_soon()

    def _collect_due(self, topic: Topic, index: int) -> None:
        """Those that wait for less than ``index`` are due; all, but for who knows of a future that is not ours."""
        for waiter in self._topics.pop(topic):
            if waiter.index < index:
                self._due.append(waiter)
            else:
                self._topics.add(topic, waiter)

    def _wake_revision_waiters(self) -> None:
        arrivals, revision = self._revision_waiters, self._store().revision
        while arrivals and (arrivals[0][0] <= revision or arrivals[0][2].done()):
            _, _, arrival = heapq.heappop(arrivals)
            if not arrival.done():
                arrival.set_result(None)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Nobody is woken within the block, which must be short: those who are due are told what happened first."""
        self._pauses += 1
        try:
            yield
        finally:
            self._pauses -= 1
            if self._due:
                self._wake_soon()

    def _wake_soon(self) -> None:
        if not self._waking and not self._pauses:
            self._waking = True
            asyncio.get_running_loop().call_soon(self._wake)

    def _wake(self) -> None:
        self._waking = False
        if self._pauses:
            return
        due = self._due
        for _ in range(min(WAKES_PER_ITERATION, len(due))):
            waiter = due.popleft()
            if not waiter.future.done():
                waiter.future.set_result(not self.closed)
        if due:
            self._wake_soon()
