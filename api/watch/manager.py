"""All who watch on this node: hands each group of changes to the channels that it touches, and works in small turns.

However many watch, the loop is never held for longer than ``TURN_S``; a registration, a heartbeat and a message of Raft
get their turn in between.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from msgspec import structs

from discovery import limits
from discovery.api.http.server import Connection
from discovery.api.watch import edge_feed, encoding
from discovery.api.watch.encoding import ChangeEncoder, Chunk, Format
from discovery.api.watch.group import WatchGroup
from discovery.api.watch.initial_state import InitialState
from discovery.api.watch.watcher import SLOW, Watcher
from discovery.model import Group
from discovery.registry.topics import Topic, TopicIndex, index_of
from discovery.registry.waiters import ChangeNotifier
from discovery.store import Store

log: Final = logging.getLogger(__name__)

SLICE_S: Final = 0.003
STEPS_PER_SLICE: Final = 200  # in a turn: writes reach the kernel after it, each in some 0.01 ms
TICK_S: Final = 1.0


class Node(edge_feed.ClusterView, Protocol):
    """Whose state is watched: the registry."""

    @property
    def store(self) -> Store:
        """The state as it is now."""

    @property
    def waiting(self) -> ChangeNotifier:
        """Who tells of revisions."""


class WatchManager:
    """All watchers of a node.

    Attributes:
        full: those whose connection takes no more, longest first.
        count: how many there are.
        cuts: how many watches ended, by reason.
        files: whole states for edges.
    """

    def __init__(self, node: Node, zone: str, now: Callable[[], float] = time.monotonic) -> None:
        self.now: Final = now
        self.encoder: Final = ChangeEncoder(zone, lambda id: self.store.brief_lease(id))
        self.blocked: Final[dict[Watcher, None]] = {}
        self.ended: Final[dict[str, int]] = {}
        self.files: Final = edge_feed.StateFiles(now)
        self.count = 0
        self._backlog_bytes = 0
        self._node: Final = node
        self._topics: TopicIndex[WatchGroup] = TopicIndex()
        self._groups: Final[dict[tuple[Topic, Format], WatchGroup]] = {}
        self._busy: Final[dict[WatchGroup, None]] = {}
        self._large_states = 0
        self._large_readers: Final[dict[Watcher, None]] = {}
        self._state_queue: Final[dict[Watcher, None]] = {}
        self._work_scheduled = False
        self._ticker: asyncio.TimerHandle | None = None
        node.waiting.listeners.append(self)

    @property
    def store(self) -> Store:
        """The state as it is now."""
        return self._node.store

    def count_end(self, reason: str) -> None:
        """A watch ended."""
        self.ended[reason] = self.ended.get(reason, 0) + 1

    # Who watches

    @contextlib.contextmanager
    def watcher(
        self, topic: Topic, style: Format, connection: Connection, since: int | None, history: str
    ) -> Iterator[Watcher]:
        """A watcher for the time of the block."""
        channel = self._group_for(topic, style)
        watcher = Watcher(self, channel, connection, since, history)
        channel.users[watcher] = None
        connection.long_poll = connection.stream = watcher
        self.count += 1
        self._schedule_tick()
        try:
            yield watcher
        finally:
            connection.long_poll = connection.stream = None
            watcher.close()
            self.count -= 1
            del channel.users[watcher]
            if not channel.users:
                self._remove_group(channel)

    def _group_for(self, topic: Topic, style: Format) -> WatchGroup:
        channel = self._groups.get((topic, style))
        if channel is None:
            channel = self._groups[topic, style] = WatchGroup(topic, style, self.encode, self.now)
            self._topics.add(topic, channel)
        return channel

    def _remove_group(self, channel: WatchGroup) -> None:
        del self._groups[channel.topic, channel.format]
        self._topics.discard(channel.topic, channel)
        self._busy.pop(channel, None)
        self._backlog_bytes -= channel.bytes

    async def acquire_state(self, watcher: Watcher) -> InitialState | None:
        """The present state of its topic, for :meth:`release_state` in the end; ``None`` when the watcher ended meanwhile.

        Of large ones only so many are under way at once; the others stand in line.
        """
        channel = watcher.group
        while not watcher.end_reason:
            state = self._shared_state(channel) or self._capture_state(channel)
            free = self._large_states < limits.WATCH_STATES_MAX
            if state.readers or not state.large or free:
                self._large_states += state.large and not state.readers
                state.readers += 1
                if state.shared:
                    channel.state = state
                if state.large:
                    self._large_readers[watcher] = None
                return state
            self._state_queue[watcher] = None
            await watcher.sleep()
            del self._state_queue[watcher]
            self._wake_queued()
        return None

    def release_state(self, watcher: Watcher, state: InitialState) -> None:
        """It has read the state, or ended."""
        self._large_readers.pop(watcher, None)
        channel = watcher.group
        state.readers -= 1
        if state.readers:
            return
        if channel.state is state:
            channel.state = None
        self._large_states -= state.large
        self._wake_queued()

    def _wake_queued(self) -> None:
        """When there is room for a large state, the first in line looks for itself, and then for the next."""
        if self._state_queue and self._large_states < limits.WATCH_STATES_MAX:
            next(iter(self._state_queue)).wake()

    def _capture_state(self, channel: WatchGroup) -> InitialState:
        return InitialState(self.store, channel.topic, channel.format, self.encoder)

    def _shared_state(self, channel: WatchGroup) -> InitialState | None:
        """The state that is being sent to others, if it still is."""
        state = channel.state
        return state if state is not None and self._is_current(state, channel) else None

    def _is_current(self, state: InitialState, channel: WatchGroup) -> bool:
        return state.history == self.store.history and index_of(self.store, channel.topic) <= state.revision

    # What happens

    def applied(self, group: Group) -> None:
        """A revision was applied."""
        for topic, changes in self._topics.touched(group.changes).items():
            own = group if len(changes) == len(group.changes) else structs.replace(group, changes=tuple(changes))
            for channel in self._topics.members[topic]:
                channel.add(own)
                self._schedule_work(channel)

    def replaced(self) -> None:
        """The state is another: everybody goes on from its change log, if he can."""
        for channel in self._groups.values():
            self._backlog_bytes -= channel.bytes
            channel.reset()

    def closed(self) -> None:
        """The node ends: all are sent to another one."""
        for channel in list(self._groups.values()):
            for watcher in list(channel.users):
                watcher.terminate("shutdown", "this node is ending: go on at another")

    # What is sent

    def encode(self, topic: Topic, groups: list[Group], style: Format) -> Iterator[Chunk | None]:
        """The changes of the topic as bytes; ``None`` stands for work without a result."""
        if style.feed:
            return edge_feed.encode_groups(self.store, groups, style)
        return encoding.encode_chunks(encoding.changes_of_groups(topic, groups), style, self.encoder)

    def synced(self, revision: int, style: Format) -> Chunk:
        """All changes up to the revision were sent."""
        if style.feed:
            return edge_feed.state_chunk(self._node, self.store.token_table, style)
        return encoding.marker("synced", revision, style)

    def end_message(self, revision: int, reason: str, detail: str, style: Format) -> bytes:
        """Why there is no more."""
        return (
            edge_feed.end_chunk(reason, detail, style)
            if style.feed
            else encoding.end_line(revision, reason, detail, style)
        )

    def _progress(self, channel: WatchGroup, now: float) -> Chunk | None:
        """What is told by the clock: edges how the node stands, others, when it was quiet for long, where it stands."""
        if channel.format.feed:
            known, channel.tokens = channel.tokens, self.store.token_table
            return edge_feed.state_chunk(
                self._node, None if known is channel.tokens else self.store.token_table, channel.format
            )
        if channel.idle and now - channel.quiet_since >= limits.WATCH_PROGRESS_S:
            return encoding.marker("progress", self.store.revision, channel.format)
        return None

    # Work

    def _schedule_work(self, channel: WatchGroup) -> None:
        self._busy[channel] = None
        if not self._work_scheduled:
            self._work_scheduled = True
            asyncio.get_running_loop().call_soon(self._work_slice)

    def _work_slice(self) -> None:
        """Work for a while: of each channel a bit, in turn."""
        self._work_scheduled = False
        until = self.now() + SLICE_S
        for _ in range(STEPS_PER_SLICE):
            if not self._busy or self.now() >= until:
                break
            channel = next(iter(self._busy))
            del self._busy[channel]
            self._backlog_bytes -= channel.bytes
            if self._step(channel):
                self._busy[channel] = None
            self._backlog_bytes += channel.bytes
            if self._backlog_bytes > limits.WATCH_BACKLOGS_BYTES_MAX:
                self._drop_largest_backlog()
        if self._busy:
            self._work_scheduled = True
            asyncio.get_running_loop().call_soon(self._work_slice)

    def _step(self, channel: WatchGroup) -> bool:
        try:
            return channel.step()
        except Exception:
            log.exception("defect while changes were sent, all who watch this go on from the change log: report it")
            channel.reset()
            return False

    def _drop_largest_backlog(self) -> None:
        """All channels together keep too much: the one that keeps most forgets it."""
        channel = max(self._groups.values(), key=lambda one: one.bytes)
        self._backlog_bytes -= channel.bytes
        channel.drop_backlog()

    # Time

    def _schedule_tick(self) -> None:
        if self._ticker is None:
            self._ticker = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        """Tell those who hear nothing that nothing happens; cut off those who do not read. Runs while there are any."""
        self._ticker = None
        now = self.now()
        for channel in list(self._groups.values()):
            if channel.watchers and (piece := self._progress(channel, now)) is not None:
                self._backlog_bytes -= channel.bytes
                channel.broadcast(piece)
                self._backlog_bytes += channel.bytes
                self._schedule_work(channel)
        for watcher in list(self.blocked):
            others_wait = self._state_queue and watcher in self._large_readers
            most_s = limits.WATCH_STATE_STALL_S_MAX if others_wait else limits.WATCH_STALL_S_MAX
            if watcher.blocked_since is not None and now - watcher.blocked_since >= most_s:
                watcher.terminate(SLOW, f"what was sent was not read for {most_s:.0f} s")
        if self._groups:
            self._schedule_tick()
