"""The watchers of one topic in one format. Each change is encoded once and written to all of them.

:meth:`WatchGroup.step` does the work in small steps: it encodes the next chunk or writes to the next watcher. A watcher
with a full send buffer is skipped and catches up from the group's backlog later. The backlog is bounded. A watcher that
falls behind it resumes from the change log, or is terminated.

A watch group is not a :class:`discovery.model.Group`, which holds the changes of one revision.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from discovery import limits
from discovery.api.watch.encoding import Chunk, Format
from discovery.model import Group
from discovery.registry.topics import Topic

Encoder = Callable[[Topic, list[Group], Format], Iterator[Chunk | None]]

if TYPE_CHECKING:
    from discovery.api.watch.initial_state import InitialState
    from discovery.api.watch.watcher import Watcher


class WatchGroup:
    """The watchers of one topic in one format, and their backlog of encoded chunks.

    Attributes:
        next_position: the number of the next chunk, counting from 0.
        users: all watchers, including those that have not caught up yet.
        watchers: those that have caught up.
        behind: those of ``watchers`` whose send buffer is full.
        state: the initial state that some watchers are reading.
        quiet_since: when the last chunk was added.
        tokens: the token table that was last sent to edges (read-only replicas).
    """

    def __init__(self, topic: Topic, format: Format, encode: Encoder, now: Callable[[], float]) -> None:
        self.topic: Final = topic
        self.format: Final = format
        self.users: Final[dict[Watcher, None]] = {}
        self.watchers: Final[dict[Watcher, None]] = {}
        self.behind: Final[dict[Watcher, None]] = {}
        self.next_position = 0
        self.bytes = 0
        self.state: InitialState | None = None
        self.quiet_since = now()
        self.tokens: object = None
        self._now: Final = now
        self._encode: Final = encode
        self._groups: list[Group] = []
        self._batches: deque[list[Group]] = deque()
        self._encoding: Iterator[Chunk | None] | None = None
        self._chunks: deque[Chunk] = deque()
        self._round: deque[Watcher] = deque()
        self._needs_round = False

    # Input

    def add(self, group: Group) -> None:
        """Queue an applied revision that affects the topic."""
        self._groups.append(group)

    def broadcast(self, chunk: Chunk) -> None:
        """Send a chunk to all watchers."""
        self._append(chunk)

    def join(self, watcher: Watcher) -> None:
        """Add a watcher that has caught up.

        It already has the revisions that are queued but not encoded, so those are batched separately from later ones.
        """
        if self._groups:
            self._batches.append(self._groups)
            self._groups = []
        watcher.position = self.next_position
        self.watchers[watcher] = None

    def leave(self, watcher: Watcher) -> None:
        """Remove a watcher."""
        self.watchers.pop(watcher, None)
        self.behind.pop(watcher, None)

    @property
    def idle(self) -> bool:
        """Whether every applied change has been written to all watchers that can take it."""
        return not (self._groups or self._batches or self._encoding or self._round or self._needs_round)

    # Work

    def step(self) -> bool:
        """Do at most a millisecond of work and return whether more is left. Writing comes before encoding."""
        if self._round:
            watcher = self._round.popleft()
            if watcher in self.watchers:
                watcher.push()
        elif self._needs_round:
            self._needs_round = False
            self._round.extend(self.watchers)
        elif self._encoding is not None:
            self._encode_next()
        elif self._batches or self._groups:
            self._start_batch()
        if not self._round and not self._needs_round:
            self._trim()
        return not self.idle

    def _start_batch(self) -> None:
        if not self._batches:
            self._batches.append(self._groups)
            self._groups = []
        self._encoding = self._encode(self.topic, self._batches.popleft(), self.format)

    def _encode_next(self) -> None:
        assert self._encoding is not None
        try:
            chunk = next(self._encoding)
        except StopIteration:
            self._encoding = None
            return
        if chunk is not None:
            self._append(chunk)

    def _append(self, chunk: Chunk) -> None:
        self._chunks.append(chunk)
        self.next_position += 1
        self.bytes += len(chunk.data)
        self._needs_round = True
        self.quiet_since = self._now()

    def chunk_at(self, position: int) -> Chunk | None:
        """Return the chunk at ``position``, or ``None`` if it is no longer in the backlog."""
        offset = position - (self.next_position - len(self._chunks))
        return self._chunks[offset] if offset >= 0 else None

    def _trim(self) -> None:
        """Keep only the chunks that blocked watchers still need, up to the limit."""
        if not self._chunks:
            return
        needed = min((watcher.position for watcher in self.behind), default=self.next_position)
        while self._chunks and (
            self.next_position - len(self._chunks) < needed or self.bytes > limits.WATCH_BACKLOG_BYTES_MAX
        ):
            self.bytes -= len(self._chunks.popleft().data)

    def drop_backlog(self) -> None:
        """Discard the backlog. Blocked watchers will resume from the change log."""
        self._chunks.clear()
        self.bytes = 0

    def reset(self) -> None:
        """Discard all pending work, as after the store was replaced. Every watcher resumes from the change log."""
        self.drop_backlog()
        self._groups.clear()
        self._batches.clear()
        self._encoding = None
        for watcher in list(self.watchers):
            watcher.fall_behind()
