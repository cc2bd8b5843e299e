"""All watches of a node: routes each revision to the affected fanouts and runs them in short time slices.

A fanout serves the watchers of one topic in one format.

However many clients watch, a slice blocks the event loop for at most ``SLICE_S``. Registrations, heartbeats and Raft
messages run between slices.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

from msgspec import structs

from discovery.api.http.server import Connection
from discovery.api.watch import edge_feed, encoding
from discovery.api.watch.encoding import ChangeEncoder, Chunk, ConsulNames, Format
from discovery.api.watch.fanout import Fanout
from discovery.api.watch.initial_state import InitialState
from discovery.api.watch.watcher import SLOW, Watcher
from discovery.base import limits
from discovery.base.model import ChangeSet
from discovery.cluster.registry.served import ServedRegistry
from discovery.cluster.registry.topics import Topic, TopicIndex, index_of
from discovery.cluster.store import Store

logger: Final = logging.getLogger(__name__)

SLICE_S: Final = 0.003
STEPS_PER_SLICE: Final = 200  # writes reach the kernel after the slice, at about 0.01 ms each
TICK_S: Final = 1.0  # discovery.host.liveness.kernel expects a write to each feed this often
TIMER_S_MIN: Final = 0.001  # uvloop runs a shorter timer at once
HURRIED_MAX: Final = 4  # more feeds from one address belong to a proxy, and most of them wait for nothing


class WatchManager:
    """All watchers of a node.

    Attributes:
        blocked: watchers whose send buffer is full, oldest first.
        count: the number of watchers.
        ended: the number of ended watches, by reason.
        files: complete states for edges.
    """

    def __init__(
        self,
        node: ServedRegistry,
        zone: str,
        now: Callable[[], float] = time.monotonic,
        consul: ConsulNames = lambda _: None,
    ) -> None:
        self.now: Final = now
        self.encoder: Final = ChangeEncoder(zone, lambda id: self.store.brief_lease(id), consul)
        self.blocked: Final[dict[Watcher, None]] = {}
        self.ended: Final[Counter[str]] = Counter()
        self.files: Final = edge_feed.StateFiles(now)
        self.feed_encoder: Final = edge_feed.ChangeSetEncoder()
        self.count = 0
        self._backlog_bytes = 0
        self._node: Final = node
        self._topics: TopicIndex[Fanout] = TopicIndex()
        self._fanouts: Final[dict[tuple[Topic, Format], Fanout]] = {}
        self._busy: Final[dict[Fanout, None]] = {}
        self._paused: Final[dict[Fanout, asyncio.TimerHandle]] = {}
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
    def of(cls, node: ServedRegistry) -> WatchManager:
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
        fanout = self._fanout_for(topic, format)
        watcher = Watcher(self, fanout, connection, since, history)
        fanout.users[watcher] = None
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
            del fanout.users[watcher]
            if not fanout.users:
                self._remove_fanout(fanout)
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
                if not watcher.fanout.idle:
                    watcher.fanout.hurry(watcher)
                    self._schedule_work(watcher.fanout)

    def feed_addresses(self) -> frozenset[str]:
        """Return the IP addresses of the edges that follow this node, as the same object until they change."""
        if self._feed_addresses is None:
            self._feed_addresses = frozenset(self._feeds)
        return self._feed_addresses

    def feed_transports(self, address: str) -> list[asyncio.Transport]:
        """Return the connections of the feeds to an IP address."""
        transports = [watcher.transport for watcher in self._feeds.get(address, ())]
        return [transport for transport in transports if transport is not None]

    def _fanout_for(self, topic: Topic, format: Format) -> Fanout:
        fanout = self._fanouts.get((topic, format))
        if fanout is None:
            fanout = self._fanouts[topic, format] = Fanout(topic, format, self.encode, self.now)
            self._topics.add(topic, fanout)
        return fanout

    def _remove_fanout(self, fanout: Fanout) -> None:
        del self._fanouts[fanout.topic, fanout.format]
        self._topics.discard(fanout.topic, fanout)
        self._busy.pop(fanout, None)
        self._cancel_pause(fanout)
        self._backlog_bytes -= fanout.bytes

    async def acquire_state(self, watcher: Watcher) -> InitialState | None:
        """Return the current state of the watcher's topic, or ``None`` if the watcher ended while it was queued.

        The caller must call :meth:`release_state`. Only a limited number of large states are sent at once.
        """
        fanout = watcher.fanout
        while not watcher.end_reason:
            state = self._state_for(watcher)
            has_room = self._large_states < limits.WATCH_STATES_MAX
            if state.readers or not state.large or has_room:
                if state.large and not state.readers:
                    self._large_states += 1
                state.readers += 1
                if state.shared and watcher.own_store is None:
                    fanout.state = state
                if state.large:
                    self._large_readers[watcher] = None
                return state
            self._state_queue[watcher] = None
            await watcher.sleep()
            del self._state_queue[watcher]
            self._wake_queued()
        return None

    def _state_for(self, watcher: Watcher) -> InitialState:
        fanout = watcher.fanout
        if watcher.own_store is not None:
            return InitialState(watcher.own_store(), fanout.topic, fanout.format, self.encoder)
        store = self.store
        shared = fanout.state  # other watchers are reading it
        if shared is not None and shared.history == store.history and index_of(store, fanout.topic) <= shared.revision:
            return shared
        return InitialState(store, fanout.topic, fanout.format, self.encoder)

    def release_state(self, watcher: Watcher, state: InitialState) -> None:
        """Release a state after the watcher has read it or ended."""
        self._large_readers.pop(watcher, None)
        fanout = watcher.fanout
        state.readers -= 1
        if state.readers:
            return
        if fanout.state is state:
            fanout.state = None
        self._large_states -= state.large
        self._wake_queued()

    def _wake_queued(self) -> None:
        """Wake the first queued watcher if there is room for a large state. That watcher then wakes the next."""
        if self._state_queue and self._large_states < limits.WATCH_STATES_MAX:
            next(iter(self._state_queue)).wake()

    # Notifications from the registry

    def applied(self, change_set: ChangeSet) -> None:
        """Queue an applied revision in the fanouts that it affects."""
        for topic, changes in self._topics.touched(change_set.changes).items():
            is_whole = len(changes) == len(change_set.changes)
            subset = change_set if is_whole else structs.replace(change_set, changes=tuple(changes))
            for fanout in self._topics.members[topic]:
                fanout.add(subset)
                self._schedule_work(fanout)

    def replaced(self) -> None:
        """Make all watchers resume from the change log of a new store, if they can."""
        for fanout in self._fanouts.values():
            self._backlog_bytes -= fanout.bytes
            fanout.reset()

    def closed(self) -> None:
        """End all watches because the node is shutting down."""
        for fanout in list(self._fanouts.values()):
            for watcher in list(fanout.users):
                watcher.terminate("shutdown", "this node is shutting down; resume on another node")

    # Encoding

    def encode(self, topic: Topic, change_sets: list[ChangeSet], format: Format) -> Iterator[Chunk | None]:
        """Encode the changes of the topic. ``None`` stands for a step without output."""
        if format.feed:
            return self.feed_encoder.encode(self.store, change_sets, format)
        return encoding.encode_chunks(encoding.changes_of_topic(topic, change_sets), format, self.encoder)

    def synced(self, revision: int, format: Format) -> Chunk:
        """Encode the message that all changes up to ``revision`` have been sent."""
        if format.feed:
            return edge_feed.state_chunk(self._node, self.store.token_table, format, self.now())
        return encoding.marker("synced", revision, format)

    def end_message(self, revision: int, reason: str, detail: str, format: Format) -> bytes:
        """Encode the last message of a watch."""
        if format.feed:
            return edge_feed.end_chunk(reason, detail, format)
        return encoding.end_line(revision, reason, detail, format)

    def _progress(self, fanout: Fanout, now: float) -> Chunk | None:
        """Return the periodic message, if one is due: the node's status for edges, the revision for quiet watches."""
        if fanout.format.feed:
            last_tokens, fanout.tokens = fanout.tokens, self.store.token_table
            return edge_feed.state_chunk(
                self._node, None if last_tokens is fanout.tokens else self.store.token_table, fanout.format, now
            )
        if fanout.idle and now - fanout.quiet_since >= limits.WATCH_PROGRESS_S:
            return encoding.marker("progress", self.store.revision, fanout.format)
        return None

    # Work

    def _schedule_work(self, fanout: Fanout) -> None:
        self._busy[fanout] = None
        if not self._work_scheduled:
            self._work_scheduled = True
            asyncio.get_running_loop().call_soon(self._work_slice)

    def _work_slice(self) -> None:
        """Step through the busy fanouts round-robin for one time slice."""
        self._work_scheduled = False
        deadline = self.now() + SLICE_S
        for _ in range(STEPS_PER_SLICE):
            if not self._busy or self.now() >= deadline:
                break
            fanout = next(iter(self._busy))
            del self._busy[fanout]
            self._backlog_bytes -= fanout.bytes
            if self._step(fanout):
                self._busy[fanout] = None
            elif not fanout.idle:
                self._pause(fanout)
            self._backlog_bytes += fanout.bytes
            if self._backlog_bytes > limits.WATCH_BACKLOGS_BYTES_MAX:
                self._drop_largest_backlog()
        if self._busy:
            self._work_scheduled = True
            asyncio.get_running_loop().call_soon(self._work_slice)

    def _pause(self, fanout: Fanout) -> None:
        """Continue with a fanout when its next round may start."""
        self._cancel_pause(fanout)
        delay_s = max(fanout.wait_s(), TIMER_S_MIN)
        self._paused[fanout] = asyncio.get_running_loop().call_later(delay_s, self._schedule_work, fanout)

    def _cancel_pause(self, fanout: Fanout) -> None:
        if (timer := self._paused.pop(fanout, None)) is not None:
            timer.cancel()

    def _step(self, fanout: Fanout) -> bool:
        try:
            return fanout.step()
        except Exception:
            logger.exception(
                "internal error while sending changes, watchers resume from the change log; please report it"
            )
            fanout.reset()
            return False

    def _drop_largest_backlog(self) -> None:
        """Free memory when all backlogs together exceed their limit."""
        fanout = max(self._fanouts.values(), key=lambda candidate: candidate.bytes)
        self._backlog_bytes -= fanout.bytes
        fanout.drop_backlog()

    # Timer

    def _schedule_tick(self) -> None:
        if self._ticker is None:
            self._ticker = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        """Send progress messages and terminate watchers that do not read. Runs as long as there are watchers."""
        self._ticker = None
        now = self.now()
        for fanout in list(self._fanouts.values()):
            if fanout.watchers and (chunk := self._progress(fanout, now)) is not None:
                self._backlog_bytes -= fanout.bytes
                fanout.broadcast(chunk)
                self._backlog_bytes += fanout.bytes
                self._schedule_work(fanout)
        for watcher in list(self.blocked):
            others_wait = self._state_queue and watcher in self._large_readers
            limit_s = limits.WATCH_STATE_STALL_S_MAX if others_wait else limits.WATCH_STALL_S_MAX
            if watcher.blocked_since is not None and now - watcher.blocked_since >= limit_s:
                watcher.terminate(SLOW, f"the client has not read for {limit_s:.0f} s")
        if self._fanouts:
            self._schedule_tick()
