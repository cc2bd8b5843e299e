"""All who watch one topic in one style: each group of changes is made into bytes once, and written to all of them.

Work comes in small steps, see :meth:`WatchGroup.step`: making the next piece, or writing what there is to the next
watcher. A watcher whose connection is full is passed over and gets the rest when it has room; what is kept for such
is bounded, and who falls behind that goes on from the change log, or is cut off.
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
    """One topic in one style; ``pieces`` makes the bytes.

    Attributes:
        end: number of the next piece; pieces are numbered through from 0.
        users: all who watch it, also those who are not in step yet.
        watchers: those who are; ``behind`` are those of them whose connection is full.
        state: the initial state that is being sent to some of them.
        quiet_since: when the last piece was made.
        tokens: those that edges were told last.
    """

    def __init__(self, topic: Topic, style: Format, pieces: Encoder, now: Callable[[], float]) -> None:
        self.topic: Final = topic
        self.format: Final = style
        self.users: Final[dict[Watcher, None]] = {}
        self.watchers: Final[dict[Watcher, None]] = {}
        self.behind: Final[dict[Watcher, None]] = {}
        self.next_position = 0
        self.bytes = 0
        self.state: InitialState | None = None
        self.quiet_since = now()
        self.tokens: object = None
        self._now: Final = now
        self._encode: Final = pieces
        self._groups: list[Group] = []
        self._batches: deque[list[Group]] = deque()
        self._encoding: Iterator[Chunk | None] | None = None
        self._chunks: deque[Chunk] = deque()
        self._round: deque[Watcher] = deque()
        self._needs_round = False

    # What comes in

    def add(self, group: Group) -> None:
        """A group that touches the topic was applied."""
        self._groups.append(group)

    def broadcast(self, piece: Chunk) -> None:
        """Send something to all."""
        self._append(piece)

    def join(self, watcher: Watcher) -> None:
        """A watcher that has everything up to now follows from here on.

        Groups that were applied and not made into bytes yet are not for it: they go in pieces of their own.
        """
        if self._groups:
            self._batches.append(self._groups)
            self._groups = []
        watcher.position = self.next_position
        self.watchers[watcher] = None

    def leave(self, watcher: Watcher) -> None:
        """A watcher follows no longer."""
        self.watchers.pop(watcher, None)
        self.behind.pop(watcher, None)

    @property
    def idle(self) -> bool:
        """Whether all that was applied has been written to everybody who has room."""
        return not (self._groups or self._batches or self._encoding or self._round or self._needs_round)

    # Work

    def step(self) -> bool:
        """Do the next bit of work, a millisecond at most; whether there is more. Writing goes before making."""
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
            piece = next(self._encoding)
        except StopIteration:
            self._encoding = None
            return
        if piece is not None:
            self._append(piece)

    def _append(self, piece: Chunk) -> None:
        self._chunks.append(piece)
        self.next_position += 1
        self.bytes += len(piece.data)
        self._needs_round = True
        self.quiet_since = self._now()

    def chunk_at(self, position: int) -> Chunk | None:
        """The piece of that number; ``None`` when it was not kept."""
        place = position - (self.next_position - len(self._chunks))
        return self._chunks[place] if place >= 0 else None

    def _trim(self) -> None:
        """Keep what those that are behind still need, up to the limit."""
        if not self._chunks:
            return
        needed = min((watcher.position for watcher in self.behind), default=self.next_position)
        while self._chunks and (
            self.next_position - len(self._chunks) < needed or self.bytes > limits.WATCH_BACKLOG_BYTES_MAX
        ):
            self.bytes -= len(self._chunks.popleft().data)

    def drop_backlog(self) -> None:
        """Keep nothing: all channels together keep too much. Who is behind goes on from the change log."""
        self._chunks.clear()
        self.bytes = 0

    def reset(self) -> None:
        """The state is another: nothing that was to be sent is sent, and everybody looks what he lacks."""
        self.drop_backlog()
        self._groups.clear()
        self._batches.clear()
        self._encoding = None
        for watcher in list(self.watchers):
            watcher.fall_behind()
