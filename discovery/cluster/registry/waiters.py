"""Waiters that block until a topic's index exceeds the one that the client already knows.

A *topic* is a part of the state, such as one service, and its *index* is the revision of its last change. A change
wakes only the waiters of the topics that it affects. Thousands of waiters on one topic are woken in batches across
event loop iterations, so that they do not delay other requests.
"""

import asyncio
import contextlib
import heapq
import itertools
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

from discovery.base import limits
from discovery.base.model import ChangeSet, KeyRecord
from discovery.cluster.registry.topics import Topic, TopicIndex, index_of
from discovery.cluster.store import Store
from discovery.cluster.store.tables.keyspace import key_scope
from discovery.cluster.store.tables.ledger import KEYS


class ChangeListener(Protocol):
    """A component that is notified of every revision."""

    def applied(self, change_set: ChangeSet) -> None:
        """Handle a newly applied revision. ``change_set`` holds all its changes."""

    def replaced(self) -> None:
        """Handle a replacement of the state by a snapshot, a bootstrap or a restore."""


class DerivedTopics(Protocol):
    """A source of topics whose indexes the store does not keep. It calls :meth:`ChangeNotifier.wake` on a change."""

    def index(self, topic: Topic) -> int:
        """Return the revision of the topic's last change."""


class Waiter:
    """One pending wait on a topic. Call :meth:`close` to cancel it."""

    __slots__ = ("_notifier", "future", "index", "topic")

    def __init__(
        self, notifier: ChangeNotifier, topic: Topic, index: int, future: asyncio.Future[bool] | None = None
    ) -> None:
        """Create a waiter. Pass another waiter's ``future`` when one client waits on several topics."""
        self._notifier = notifier
        self.topic = topic
        self.index = index
        self.future = future or asyncio.get_running_loop().create_future()

    def close(self) -> None:
        """Stop waiting. The future resolves to False if it is still pending."""
        self._notifier.discard(self)
        if not self.future.done():
            self.future.set_result(False)


class WaiterSet:
    """The waiters of one client that waits on several topics."""

    def __init__(self, waiters: Sequence[Waiter]) -> None:
        self._waiters = waiters

    def close(self) -> None:
        """Close all waiters."""
        for waiter in self._waiters:
            waiter.close()


def affects_catalog(change_set: ChangeSet) -> bool:
    """Return false if a revision only changes clients' keys that have no lease."""
    for change in change_set.changes:
        if change.resource != "key" or key_scope(change.name) is not KEYS:
            return True
        if isinstance(change.record, KeyRecord) and change.record.lease:  # it may share that with an instance
            return True
    return False


class ChangeNotifier:
    """All waiters and change listeners on this node.

    Args:
        store: returns the current state.

    Attributes:
        listeners: notified synchronously of every revision.
        catalog_listeners: the same, but only of revisions for which :func:`affects_catalog` is true.
        on_replaced: called after the listeners have heard that the state was replaced.
        on_close: called by :meth:`close`.
        on_snapshot: called when a node takes a snapshot. After a restart, no listener hears of the revisions in it.
        derived: the sources of further kinds of topic, by kind.
        has_state: set once the store has a history.
        closed: set at shutdown and after a removal. Nothing waits then.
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
        self.catalog_listeners: list[ChangeListener] = []
        self.on_replaced: list[Callable[[], None]] = []
        self.on_close: list[Callable[[], None]] = []
        self.on_snapshot: list[Callable[[], None]] = []
        self.derived: dict[str, DerivedTopics] = {}
        self.has_state = asyncio.Event()
        self.closed = False

    def index(self, topic: Topic) -> int:
        """Return the index of a topic of the store, or of a derived one."""
        source = self.derived.get(topic[0])
        return index_of(self._store(), topic) if source is None else source.index(topic)

    # Waiting

    def add_waiter(self, topic: Topic, index: int, future: asyncio.Future[bool] | None = None) -> Waiter | None:
        """Start waiting until the topic's index exceeds ``index``. Return ``None`` if it already does, or at shutdown.

        The waiter's future resolves to True on a change. A caller that gives up earlier must call :meth:`Waiter.close`.
        """
        if self.closed or self.index(topic) > index:
            return None
        waiter = Waiter(self, topic, index, future)
        self._topics.add(topic, waiter)
        return waiter

    def discard(self, waiter: Waiter) -> None:
        """Remove a waiter."""
        self._topics.discard(waiter.topic, waiter)

    async def reached(self, revision: int) -> None:
        """Return once this node has applied ``revision``."""
        if self._store().revision >= revision:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._revision_waiters, (revision, next(self._sequence), future))
        await future

    def close(self) -> None:
        """Release all waiters at shutdown or after a removal. Later callers do not wait."""
        self.closed = True
        for topic in list(self._topics.members):
            self._due.extend(self._topics.pop(topic))
        self._wake_soon()
        for callback in self.on_close:
            callback()

    def reopen(self) -> None:
        """Let callers wait again, after a removed node or edge has returned."""
        self.closed = False

    # Notifications

    def applied(self, change_set: ChangeSet) -> None:
        """Wake the waiters that a newly applied revision affects, and notify the listeners."""
        if self._topics.members:
            for topic in self._topics.touched(change_set.changes):
                self._collect_due(topic, change_set.revision)
        if self._floor != (floor := self._store().floor):
            self._floor = floor
            self.recheck()
        if self._due:
            self._wake_soon()
        if self._revision_waiters:
            self._wake_revision_waiters()
        if affects_catalog(change_set):
            for listener in self.catalog_listeners:
                listener.applied(change_set)
        for listener in self.listeners:
            listener.applied(change_set)

    def replaced(self) -> None:
        """Recheck every waiter and notify the listeners after the state was replaced."""
        if self._store().history:
            self.has_state.set()
        self.recheck()
        self._wake_revision_waiters()
        for listener in (*self.catalog_listeners, *self.listeners):
            listener.replaced()
        for callback in self.on_replaced:
            callback()

    def recheck(self) -> None:
        """Wake waiters whose index advanced because the state was replaced or the compaction floor moved."""
        for topic in list(self._topics.members):
            self.wake(topic, self.index(topic))

    def wake(self, topic: Topic, index: int) -> None:
        """Wake the waiters of a topic that know an index below ``index``."""
        if topic in self._topics.members:
            self._collect_due(topic, index)
            if self._due:
                self._wake_soon()

    def _collect_due(self, topic: Topic, index: int) -> None:
        """Queue the topic's waiters that know an older index. Those with an index from the future keep waiting."""
        for waiter in self._topics.pop(topic):
            if waiter.index < index:
                self._due.append(waiter)
            else:
                self._topics.add(topic, waiter)

    def _wake_revision_waiters(self) -> None:
        waiters, revision = self._revision_waiters, self._store().revision
        while waiters and (waiters[0][0] <= revision or waiters[0][2].done()):
            _, _, future = heapq.heappop(waiters)
            if not future.done():
                future.set_result(None)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Defer wake-ups until the end of the block, which must be short. Use it to publish a shared response first."""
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
        for _ in range(min(limits.WOKEN_ANSWERS_MAX, len(due))):
            waiter = due.popleft()
            if not waiter.future.done():
                waiter.future.set_result(not self.closed)
        if due:
            self._wake_soon()
