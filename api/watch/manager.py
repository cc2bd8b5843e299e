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
from discovery.api.watch.encoding import Piece, Shown, Style
from discovery.api.watch.group import Channel
from discovery.api.watch.initial_state import State
from discovery.api.watch.watcher import SLOW, Watcher
from discovery.model import Group
from discovery.registry.topics import Topic, Topics, index_of
from discovery.registry.waiters import Waiting
from discovery.store import Store

log: Final = logging.getLogger(__name__)

TURN_S: Final = 0.003
STEPS: Final = 200  # in a turn: writes reach the kernel after it, each in some 0.01 ms
TICK_S: Final = 1.0


class Node(edge_feed.Told, Protocol):
    """Whose state is watched: the registry."""

    @property
    def store(self) -> Store:
        """The state as it is now."""

    @property
    def waiting(self) -> Waiting:
        """Who tells of revisions."""


class Watching:
    """All watchers of a node.

    Attributes:
        full: those whose connection takes no more, longest first.
        count: how many there are.
        cuts: how many watches ended, by reason.
        files: whole states for edges.
    """

    def __init__(self, node: Node, zone: str, now: Callable[[], float] = time.monotonic) -> None:
        self.now: Final = now
        self.shown: Final = Shown(zone, lambda id: self.store.brief_lease(id))
        self.full: Final[dict[Watcher, None]] = {}
        self.cuts: Final[dict[str, int]] = {}
        self.files: Final = edge_feed.Files(now)
        self.count = 0
        self._kept = 0
        self._node: Final = node
        self._topics: Topics[Channel] = Topics()
        self._channels: Final[dict[tuple[Topic, Style], Channel]] = {}
        self._busy: Final[dict[Channel, None]] = {}
        self._large = 0
        self._reading: Final[dict[Watcher, None]] = {}
        self._line: Final[dict[Watcher, None]] = {}
        self._turning = False
        self._ticker: asyncio.TimerHandle | None = None
        node.waiting.followers.append(self)

    @property
    def store(self) -> Store:
        """The state as it is now."""
        return self._node.store

    def finished(self, reason: str) -> None:
        """A watch ended."""
        self.cuts[reason] = self.cuts.get(reason, 0) + 1

    # Who watches

    @contextlib.contextmanager
    def watcher(
        self, topic: Topic, style: Style, connection: Connection, since: int | None, history: str
    ) -> Iterator[Watcher]:
        """A watcher for the time of the block."""
        channel = self._channel(topic, style)
        watcher = Watcher(self, channel, connection, since, history)
        channel.users[watcher] = None
        connection.follower = connection.stream = watcher
        self.count += 1
        self._tick_later()
        try:
            yield watcher
        finally:
            connection.follower = connection.stream = None
            watcher.end()
            self.count -= 1
            del channel.users[watcher]
            if not channel.users:
                self._drop(channel)

    def _channel(self, topic: Topic, style: Style) -> Channel:
        channel = self._channels.get((topic, style))
        if channel is None:
            channel = self._channels[topic, style] = Channel(topic, style, self.pieces, self.now)
            self._topics.add(topic, channel)
        return channel

    def _drop(self, channel: Channel) -> None:
        del self._channels[channel.topic, channel.style]
        self._topics.discard(channel.topic, channel)
        self._busy.pop(channel, None)
        self._kept -= channel.bytes

    async def begin(self, watcher: Watcher) -> State | None:
        """The present state of its topic, for :meth:`done` in the end; ``None`` when the watcher ended meanwhile.

        Of large ones only so many are under way at once; the others stand in line.
        """
        channel = watcher.channel
        while not watcher.ended:
            state = self._known(channel) or self._taken(channel)
            free = self._large < limits.WATCH_STATES_MAX
            if state.readers or not state.large or free:
                self._large += state.large and not state.readers
                state.readers += 1
                if state.shared:
                    channel.state = state
                if state.large:
                    self._reading[watcher] = None
                return state
            self._line[watcher] = None
            await watcher.sleep()
            del self._line[watcher]
            self._next()
        return None

    def done(self, watcher: Watcher, state: State) -> None:
        """It has read the state, or ended."""
        self._reading.pop(watcher, None)
        channel = watcher.channel
        state.readers -= 1
        if state.readers:
            return
        if channel.state is state:
            channel.state = None
        self._large -= state.large
        self._next()

    def _next(self) -> None:
        """When there is room for a large state, the first in line looks for itself, and then for the next."""
        if self._line and self._large < limits.WATCH_STATES_MAX:
            next(iter(self._line)).wake()

    def _taken(self, channel: Channel) -> State:
        return State(self.store, channel.topic, channel.style, self.shown)

    def _known(self, channel: Channel) -> State | None:
        """The state that is being sent to others, if it still is."""
        state = channel.state
        return state if state is not None and self._present(state, channel) else None

    def _present(self, state: State, channel: Channel) -> bool:
        return state.history == self.store.history and index_of(self.store, channel.topic) <= state.revision

    # What happens

    def applied(self, group: Group) -> None:
        """A revision was applied."""
        for topic, changes in self._topics.touched(group.changes).items():
            own = group if len(changes) == len(group.changes) else structs.replace(group, changes=tuple(changes))
            for channel in self._topics.members[topic]:
                channel.add(own)
                self._work(channel)

    def replaced(self) -> None:
        """The state is another: everybody goes on from its change log, if he can."""
        for channel in self._channels.values():
            self._kept -= channel.bytes
            channel.forget()

    def closed(self) -> None:
        """The node ends: all are sent to another one."""
        for channel in list(self._channels.values()):
            for watcher in list(channel.users):
                watcher.cut("shutdown", "this node is ending: go on at another")

    # What is sent

    def pieces(self, topic: Topic, groups: list[Group], style: Style) -> Iterator[Piece | None]:
        """The changes of the topic as bytes; ``None`` stands for work without a result."""
        if style.feed:
            return edge_feed.pieces(self.store, groups, style)
        return encoding.packed(encoding.of_groups(topic, groups), style, self.shown)

    def synced(self, revision: int, style: Style) -> Piece:
        """All changes up to the revision were sent."""
        if style.feed:
            return edge_feed.state(self._node, self.store.token_table, style)
        return encoding.note("synced", revision, style)

    def last(self, revision: int, reason: str, detail: str, style: Style) -> bytes:
        """Why there is no more."""
        return edge_feed.end(reason, detail, style) if style.feed else encoding.end(revision, reason, detail, style)

    def _progress(self, channel: Channel, now: float) -> Piece | None:
        """What is told by the clock: edges how the node stands, others, when it was quiet for long, where it stands."""
        if channel.style.feed:
            known, channel.tokens = channel.tokens, self.store.token_table
            return edge_feed.state(
                self._node, None if known is channel.tokens else self.store.token_table, channel.style
            )
        if channel.idle and now - channel.quiet_since >= limits.WATCH_PROGRESS_S:
            return encoding.note("progress", self.store.revision, channel.style)
        return None

    # Work

    def _work(self, channel: Channel) -> None:
        self._busy[channel] = None
        if not self._turning:
            self._turning = True
            asyncio.get_running_loop().call_soon(self._turn)

    def _turn(self) -> None:
        """Work for a while: of each channel a bit, in turn."""
        self._turning = False
        until = self.now() + TURN_S
        for _ in range(STEPS):
            if not self._busy or self.now() >= until:
                break
            channel = next(iter(self._busy))
            del self._busy[channel]
            self._kept -= channel.bytes
            if self._step(channel):
                self._busy[channel] = None
            self._kept += channel.bytes
            if self._kept > limits.WATCH_BACKLOGS_BYTES_MAX:
                self._relieve()
        if self._busy:
            self._turning = True
            asyncio.get_running_loop().call_soon(self._turn)

    def _step(self, channel: Channel) -> bool:
        try:
            return channel.step()
        except Exception:
            log.exception("defect while changes were sent, all who watch this go on from the change log: report it")
            channel.forget()
            return False

    def _relieve(self) -> None:
        """All channels together keep too much: the one that keeps most forgets it."""
        channel = max(self._channels.values(), key=lambda one: one.bytes)
        self._kept -= channel.bytes
        channel.drop()

    # Time

    def _tick_later(self) -> None:
        if self._ticker is None:
            self._ticker = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        """Tell those who hear nothing that nothing happens; cut off those who do not read. Runs while there are any."""
        self._ticker = None
        now = self.now()
        for channel in list(self._channels.values()):
            if channel.watchers and (piece := self._progress(channel, now)) is not None:
                self._kept -= channel.bytes
                channel.tell(piece)
                self._kept += channel.bytes
                self._work(channel)
        for watcher in list(self.full):
            others_wait = self._line and watcher in self._reading
            most_s = limits.WATCH_STATE_STALL_S_MAX if others_wait else limits.WATCH_STALL_S_MAX
            if watcher.full_since is not None and now - watcher.full_since >= most_s:
                watcher.cut(SLOW, f"what was sent was not read for {most_s:.0f} s")
        if self._channels:
            self._tick_later()
