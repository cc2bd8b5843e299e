"""All watches of a node: routes each revision to the affected watch groups and runs them in short time slices.

A watch group holds the watchers of one topic in one format. A ``Group`` holds the changes of one revision.

However many clients watch, a slice blocks the event loop for at most ``SLICE_S``. Registrations, heartbeats and Raft
messages run between slices.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from msgspec import structs

from discovery import limits
from discovery.api.http.server import Connection
from discovery.api.watch import edge_feed, encoding
from discovery.api.watch.encoding import ChangeEncoder, Chunk, ConsulNames, Format
from discovery.api.watch.group import WatchGroup
from discovery.api.watch.initial_state import InitialState
from discovery.api.watch.watcher import SLOW, Watcher
from discovery.model import Group
from discovery.registry.metrics import NodeStats
from discovery.registry.topics import Topic, TopicIndex, index_of
from discovery.registry.waiters import ChangeNotifier
from discovery.store import Store

logger: Final = logging.getLogger(__name__)

SLICE_S: Final = 0.003
STEPS_PER_SLICE: Final = 200  # writes reach the kernel after the slice, at about 0.01 ms each
TICK_S: Final = 1.0  # discovery.liveness.kernel expects a write to each feed this often
TIMER_S_MIN: Final = 0.001  # uvloop runs a shorter timer at once
HURRIED_MAX: Final = 4  # more feeds from one address belong to a proxy, and most of them wait for nothing


class Node(NodeStats, Protocol):
    """The part of the registry that watches need."""

    @property
    def waiting(self) -> ChangeNotifier:
        """The source of change notifications."""


class WatchManager:
    """All watchers of a node.

    Attributes:
        blocked: watchers whose send buffer is full, oldest first.
        count: the number of watchers.
        ended: the number of ended watches, by reason.
        files: complete states for edges.
    """

    def __init__(
        self, node: Node, zone: str, now: Callable[[], float] = time.monotonic, consul: ConsulNames = lambda _: None
    ) -> None:
        self.now: Final = now
        self.encoder: Final = ChangeEncoder(zone, lambda id: self.store.brief_lease(id), consul)
        self.blocked: Final[dict[Watcher, None]] = {}
        self.ended: Final[Counter[str]] = Counter()
        self.files: Final = edge_feed.StateFiles(now)
        self.feed_encoder: Final = edge_feed.GroupEncoder()
        self.count = 0
        self._backlog_bytes = 0
        self._node: Final = node
        self._topics: TopicIndex[WatchGroup] = TopicIndex()
        self._groups: Final[dict[tuple[Topic, Format], WatchGroup]] = {}
        self._busy: Final[dict[WatchGroup, None]] = {}
        self._paused: Final[dict[WatchGroup, asyncio.TimerHandle]] = {}
        self._feeds: Final[dict[str, dict[Watcher, None]]] = {}  # by the IP address of the edge
        self._feed_addresses: frozenset[str] | None = None
        self._large_states = 0
        self._large_readers: Final[dict[Watcher, None]] = {}
        self._state_queue: Final[dict[Watcher, None]] = {}
        self._work_scheduled = False
        self._ticker: asyncio.TimerHandle | None = None
        node.waiting.listeners.append(self)
        node.waiting.on_close.append(self.closed)

    @classmethod
    def of(cls, node: Node) -> WatchManager:
        """Return the manager of a node whose API has started."""
        return next(listener for listener in node.waiting.listeners if isinstance(listener, cls))

    @property
    def store(self) -> Store:
        """The current state."""
        return self._node.store

    # Watchers

    @contextlib.contextmanager
    def watcher(
        self, topic: Topic, format: Format, connection: Connection, since: int | None, history: str, address: str = ""
    ) -> Iterator[Watcher]:
        """Register a watcher for the duration of the block. ``address`` is the client's, for :meth:`hurry`."""
        group = self._group_for(topic, format)
        watcher = Watcher(self, group, connection, since, history)
        group.users[watcher] = None
        connection.long_poll = connection.stream = watcher
        self.count += 1
        if format.feed:
            self._feeds.setdefault(address, {})[watcher] = None
            self._feed_addresses = None
        self._schedule_tick()
        try:
            yield watcher
        finally:
            connection.long_poll = connection.stream = None
            watcher.close()
            self.count -= 1
            del group.users[watcher]
            if not group.users:
                self._remove_group(group)
            if format.feed:
                del self._feeds[address][watcher]
                if not self._feeds[address]:
                    del self._feeds[address]
                    self._feed_addresses = None

    def hurry(self, address: str | None) -> None:
        """Send the changes so far to the edge at an IP address at once, because one of its clients waits for them."""
        feeds = self._feeds.get(address or "", ())
        if len(feeds) <= HURRIED_MAX:
            for watcher in feeds:
                if not watcher.group.idle:
                    watcher.group.hurry(watcher)
                    self._schedule_work(watcher.group)

    def feed_addresses(self) -> frozenset[str]:
        """Return the IP addresses of the edges that follow this node, as the same object until they change."""
        if self._feed_addresses is None:
            self._feed_addresses = frozenset(self._feeds)
        return self._feed_addresses

    def feed_transports(self, address: str) -> list[asyncio.Transport]:
        """Return the connections of the feeds to an IP address."""
        transports = [watcher.transport for watcher in self._feeds.get(address, ())]
        return [transport for transport in transports if transport is not None]

    def _group_for(self, topic: Topic, format: Format) -> WatchGroup:
        group = self._groups.get((topic, format))
        if group is None:
            group = self._groups[topic, format] = WatchGroup(topic, format, self.encode, self.now)
            self._topics.add(topic, group)
        return group

    def _remove_group(self, group: WatchGroup) -> None:
        del self._groups[group.topic, group.format]
        self._topics.discard(group.topic, group)
        self._busy.pop(group, None)
        self._cancel_pause(group)
        self._backlog_bytes -= group.bytes

    async def acquire_state(self, watcher: Watcher) -> InitialState | None:
        """Return the current state of the watcher's topic, or ``None`` if the watcher ended while it was queued.

        The caller must call :meth:`release_state`. Only a limited number of large states are sent at once.
        """
        group = watcher.group
        while not watcher.end_reason:
            state = self._state_for(watcher)
            has_slot = self._large_states < limits.WATCH_STATES_MAX
            if state.readers or not state.large or has_slot:
                if state.large and not state.readers:
                    self._large_states += 1
                state.readers += 1
                if state.shared and watcher.own_store is None:
                    group.state = state
                if state.large:
                    self._large_readers[watcher] = None
                return state
            self._state_queue[watcher] = None
            await watcher.sleep()
            del self._state_queue[watcher]
            self._wake_queued()
        return None

    def _state_for(self, watcher: Watcher) -> InitialState:
        group = watcher.group
        if watcher.own_store is not None:
            return InitialState(watcher.own_store(), group.topic, group.format, self.encoder)
        return self._shared_state(group) or InitialState(self.store, group.topic, group.format, self.encoder)

    def release_state(self, watcher: Watcher, state: InitialState) -> None:
        """Release a state after the watcher has read it or ended."""
        self._large_readers.pop(watcher, None)
        group = watcher.group
        state.readers -= 1
        if state.readers:
            return
        if group.state is state:
            group.state = None
        self._large_states -= state.large
        self._wake_queued()

    def _wake_queued(self) -> None:
        """Wake the first queued watcher if a slot for a large state is free. That watcher then wakes the next."""
        if self._state_queue and self._large_states < limits.WATCH_STATES_MAX:
            next(iter(self._state_queue)).wake()

    def _shared_state(self, group: WatchGroup) -> InitialState | None:
        """Return the state that other watchers are reading, if it is still current."""
        state = group.state
        if state is None or state.history != self.store.history:
            return None
        return state if index_of(self.store, group.topic) <= state.revision else None

    # Notifications from the registry

    def applied(self, group: Group) -> None:
        """Queue an applied revision in the watch groups that it affects."""
        for topic, changes in self._topics.touched(group.changes).items():
            subset = group if len(changes) == len(group.changes) else structs.replace(group, changes=tuple(changes))
            for watch_group in self._topics.members[topic]:
                watch_group.add(subset)
                self._schedule_work(watch_group)

    def replaced(self) -> None:
        """Make all watchers resume from the change log of a new store, if they can."""
        for group in self._groups.values():
            self._backlog_bytes -= group.bytes
            group.reset()

    def closed(self) -> None:
        """End all watches because the node is shutting down."""
        for group in list(self._groups.values()):
            for watcher in list(group.users):
                watcher.terminate("shutdown", "this node is shutting down; resume on another node")

    # Encoding

    def encode(self, topic: Topic, groups: list[Group], format: Format) -> Iterator[Chunk | None]:
        """Encode the changes of the topic. ``None`` stands for a step without output."""
        if format.feed:
            return self.feed_encoder.encode(self.store, groups, format)
        return encoding.encode_chunks(encoding.changes_of_groups(topic, groups), format, self.encoder)

    def synced(self, revision: int, format: Format) -> Chunk:
        """Encode the message that all changes up to ``revision`` have been sent."""
        if format.feed:
            return edge_feed.state_chunk(self._node, self.store.token_table, format, self.now())
        return encoding.marker("synced", revision, format)

    def end_message(self, revision: int, reason: str, detail: str, format: Format) -> bytes:
        """Encode the last message of a watch."""
        return (
            edge_feed.end_chunk(reason, detail, format)
            if format.feed
            else encoding.end_line(revision, reason, detail, format)
        )

    def _progress(self, group: WatchGroup, now: float) -> Chunk | None:
        """Return the periodic message, if one is due: the node's status for edges, the revision for quiet watches."""
        if group.format.feed:
            last_tokens, group.tokens = group.tokens, self.store.token_table
            return edge_feed.state_chunk(
                self._node, None if last_tokens is group.tokens else self.store.token_table, group.format, now
            )
        if group.idle and now - group.quiet_since >= limits.WATCH_PROGRESS_S:
            return encoding.marker("progress", self.store.revision, group.format)
        return None

    # Work

    def _schedule_work(self, group: WatchGroup) -> None:
        self._busy[group] = None
        if not self._work_scheduled:
            self._work_scheduled = True
            asyncio.get_running_loop().call_soon(self._work_slice)

    def _work_slice(self) -> None:
        """Step through the busy groups round-robin for one time slice."""
        self._work_scheduled = False
        deadline = self.now() + SLICE_S
        for _ in range(STEPS_PER_SLICE):
            if not self._busy or self.now() >= deadline:
                break
            group = next(iter(self._busy))
            del self._busy[group]
            self._backlog_bytes -= group.bytes
            if self._step(group):
                self._busy[group] = None
            elif not group.idle:
                self._pause(group)
            self._backlog_bytes += group.bytes
            if self._backlog_bytes > limits.WATCH_BACKLOGS_BYTES_MAX:
                self._drop_largest_backlog()
        if self._busy:
            self._work_scheduled = True
            asyncio.get_running_loop().call_soon(self._work_slice)

    def _pause(self, group: WatchGroup) -> None:
        """Continue with a group when its next round may start."""
        self._cancel_pause(group)
        delay_s = max(group.wait_s(), TIMER_S_MIN)
        self._paused[group] = asyncio.get_running_loop().call_later(delay_s, self._schedule_work, group)

    def _cancel_pause(self, group: WatchGroup) -> None:
        if (timer := self._paused.pop(group, None)) is not None:
            timer.cancel()

    def _step(self, group: WatchGroup) -> bool:
        try:
            return group.step()
        except Exception:
            logger.exception(
                "internal error while sending changes, watchers resume from the change log; please report it"
            )
            group.reset()
            return False

    def _drop_largest_backlog(self) -> None:
        """Free memory when all backlogs together exceed their limit."""
        group = max(self._groups.values(), key=lambda candidate: candidate.bytes)
        self._backlog_bytes -= group.bytes
        group.drop_backlog()

    # Timer

    def _schedule_tick(self) -> None:
        if self._ticker is None:
            self._ticker = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        """Send progress messages and terminate watchers that do not read. Runs as long as there are watchers."""
        self._ticker = None
        now = self.now()
        for group in list(self._groups.values()):
            if group.watchers and (chunk := self._progress(group, now)) is not None:
                self._backlog_bytes -= group.bytes
                group.broadcast(chunk)
                self._backlog_bytes += group.bytes
                self._schedule_work(group)
        for watcher in list(self.blocked):
            others_wait = self._state_queue and watcher in self._large_readers
            limit_s = limits.WATCH_STATE_STALL_S_MAX if others_wait else limits.WATCH_STALL_S_MAX
            if watcher.blocked_since is not None and now - watcher.blocked_since >= limit_s:
                watcher.terminate(SLOW, f"the client has not read for {limit_s:.0f} s")
        if self._groups:
            self._schedule_tick()
