"""The watchers of one topic in one format. Each change is encoded once and written to all of them.

:meth:`Fanout.step` does the work in small steps: it encodes the next chunk or writes to the next watcher. A watcher
with a full send buffer is skipped and catches up from the fanout's backlog later. The backlog is bounded. A watcher
that falls behind it resumes from the change log, or is terminated.

A *round* writes the new chunks to every watcher. The rounds of edges are paced (:mod:`.pacing`).
Changes then wait unencoded, so that they share a frame.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from discovery.api.watch import encoding
from discovery.api.watch.encoding import Chunk, Format
from discovery.api.watch.pacing import Pacer
from discovery.base import limits
from discovery.base.model import ChangeSet
from discovery.cluster.registry.topics import Topic
lazy from discovery.api.watch.initial_state import InitialState
lazy from discovery.api.watch.watcher import Watcher

Encoder = Callable[[Topic, list[ChangeSet], Format], Iterator[Chunk | None]]


class Fanout:
    """The watchers of one topic in one format, and their backlog of encoded chunks.

    Attributes:
        next_position: the number of the next chunk, counting from 0.
        users: all watchers, including those that have not caught up yet.
        watchers: those that have caught up.
        behind: those of ``watchers`` whose send buffer is full.
        state: the initial state that some watchers are reading.
        quiet_since: when the last chunk was added.
        tokens: the token table that was last sent to edges.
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
        self._change_sets: list[ChangeSet] = []
        self._batches: list[list[ChangeSet]] = []
        self._chunks: deque[Chunk] = deque()
        self._delivery: Iterator[bool] | None = None
        self._unsent_bytes = 0  # added since the last round started
        self._pacer: Final = Pacer()
        self._is_due = False  # the next round ignores the pacer
        self._hurried: Final[dict[Watcher, None]] = {}

    # Input

    def add(self, change_set: ChangeSet) -> None:
        """Queue an applied revision that affects the topic."""
        self._change_sets.append(change_set)

    def broadcast(self, chunk: Chunk) -> None:
        """Send a chunk to all watchers at once, and with it all waiting changes."""
        self._append(chunk)
        self._is_due = True

    def hurry(self, watcher: Watcher) -> None:
        """Send the waiting changes to one watcher ahead of the next round."""
        self._hurried[watcher] = None

    def join(self, watcher: Watcher) -> None:
        """Add a watcher that has caught up.

        It already has the revisions that are queued but not encoded, so those are batched separately from later ones.
        """
        if self._change_sets:
            self._batches.append(self._change_sets)
            self._change_sets = []
        watcher.position = self.next_position
        self.watchers[watcher] = None

    def leave(self, watcher: Watcher) -> None:
        """Remove a watcher."""
        self.watchers.pop(watcher, None)
        self.behind.pop(watcher, None)
        self._hurried.pop(watcher, None)

    @property
    def idle(self) -> bool:
        """Whether every applied change has been written to all watchers that can take it."""
        return not (self._change_sets or self._batches or self._delivery or self._unsent_bytes)

    def wait_s(self) -> float:
        """Return how long the next round must wait, or 0."""
        return 0.0 if self._is_due else self._pacer.wait_s(self._now())

    # Work

    def step(self) -> bool:
        """Do at most a millisecond of work and return whether more can be done now. Otherwise see :meth:`wait_s`."""
        if self._delivery is None:
            is_round = not self.wait_s()
            if not (is_round or self._hurried):
                return False
            self._delivery = self._deliver(is_round)
        if not next(self._delivery, False):
            self._delivery = None
        return not self.idle

    def _deliver(self, is_round: bool) -> Iterator[bool]:
        """Encode the waiting changes, and write them to all watchers or to the hurried ones. Yield after each step."""
        batches, hurried = filter(None, [*self._batches, self._change_sets]), list(self._hurried)
        self._batches, self._change_sets, self._is_due = [], [], False
        self._hurried.clear()
        for batch in batches:
            for chunk in self._encode(self.topic, batch, self.format):
                if chunk is not None:
                    self._append(chunk)
                yield True
                if self._unsent_bytes >= encoding.CHUNK_BYTES:  # waiting for more would save little
                    yield from self._round()
        yield from self._round() if is_round else self._push(hurried)

    def _round(self) -> Iterator[bool]:
        if not self._unsent_bytes:
            return
        self._unsent_bytes = 0
        if self.format.feed:
            self._pacer.count_round(len(self.watchers), self._now())
        yield from self._push(list(self.watchers))
        if not self._unsent_bytes:
            self._trim()

    def _push(self, watchers: Iterable[Watcher]) -> Iterator[bool]:
        for watcher in watchers:
            if watcher in self.watchers:
                watcher.push()
                yield True

    def _append(self, chunk: Chunk) -> None:
        self._chunks.append(chunk)
        self.next_position += 1
        self.bytes += len(chunk.data)
        self._unsent_bytes += len(chunk.data)
        self.quiet_since = self._now()

    def chunks_from(self, position: int) -> list[Chunk]:
        """Return the chunks for one write, or none if the one at ``position`` is no longer in the backlog."""
        chunks: list[Chunk] = []
        offset, size = position - (self.next_position - len(self._chunks)), 0
        while 0 <= offset < len(self._chunks) and size < encoding.CHUNK_BYTES:
            chunks.append(self._chunks[offset])
            offset, size = offset + 1, size + len(chunks[-1].data)
        return chunks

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
        self._change_sets.clear()
        self._batches.clear()
        self._delivery, self._unsent_bytes = None, 0
        for watcher in list(self.watchers):
            watcher.fall_behind()
