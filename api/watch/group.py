"""All who watch one topic in one style: each group of changes is made into bytes once, and written to all of them.

Work comes in small steps, see :meth:`Channel.step`: making the next piece, or writing what there is to the next
watcher. A watcher whose connection is full is passed over and gets the rest when it has room; what is kept for such
is bounded, and who falls behind that goes on from the change log, or is cut off.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from discovery import limits
from discovery.api.watch.encoding import Piece, Style
from discovery.model import Group
from discovery.registry.topics import Topic

Pieces = Callable[[Topic, list[Group], Style], Iterator[Piece | None]]

if TYPE_CHECKING:
    from discovery.api.watch.initial_state import State
    from discovery.api.watch.watcher import Watcher


class Channel:
    """One topic in one style; ``pieces`` makes the bytes.

    Attributes:
        end: number of the next piece; pieces are numbered through from 0.
        users: all who watch it, also those who are not in step yet.
        watchers: those who are; ``behind`` are those of them whose connection is full.
        state: the initial state that is being sent to some of them.
        quiet_since: when the last piece was made.
        tokens: those that edges were told last.
    """

    def __init__(self, topic: Topic, style: Style, pieces: Pieces, now: Callable[[], float]) -> None:
        self.topic: Final = topic
        self.style: Final = style
        self.users: Final[dict[Watcher, None]] = {}
        self.watchers: Final[dict[Watcher, None]] = {}
        self.behind: Final[dict[Watcher, None]] = {}
        self.end = 0
        self.bytes = 0
        self.state: State | None = None
        self.quiet_since = now()
        self.tokens: object = None
        self._now: Final = now
        self._make_pieces: Final = pieces
        self._groups: list[Group] = []
        self._batches: deque[list[Group]] = deque()
        self._making: Iterator[Piece | None] | None = None
        self._pieces: deque[Piece] = deque()
        self._round: deque[Watcher] = deque()
        self._again = False

    # What comes in

    def add(self, group: Group) -> None:
        """A group that touches the topic was applied."""
        self._groups.append(group)

    def tell(self, piece: Piece) -> None:
        """Send something to all."""
        self._keep(piece)

    def join(self, watcher: Watcher) -> None:
        """A watcher that has everything up to now follows from here on.

        Groups that were applied and not made into bytes yet are not for it: they go in pieces of their own.
        """
        if self._groups:
            self._batches.append(self._groups)
            self._groups = []
        watcher.position = self.end
        self.watchers[watcher] = None

    def leave(self, watcher: Watcher) -> None:
        """A watcher follows no longer."""
        self.watchers.pop(watcher, None)
        self.behind.pop(watcher, None)

    @property
    def idle(self) -> bool:
        """Whether all that was applied has been written to everybody who has room."""
        return not (self._groups or self._batches or self._making or self._round or self._again)

    # Work

    def step(self) -> bool:
        """Do the next bit of work, a millisecond at most; whether there is more. Writing goes before making."""
        if self._round:
            watcher = self._round.popleft()
            if watcher in self.watchers:
                watcher.push()
        elif self._again:
            self._again = False
            self._round.extend(self.watchers)
        elif self._making is not None:
            self._make()
        elif self._batches or self._groups:
            self._begin()
        if not self._round and not self._again:
            self._trim()
        return not self.idle

    def _begin(self) -> None:
        if not self._batches:
            self._batches.append(self._groups)
            self._groups = []
        self._making = self._make_pieces(self.topic, self._batches.popleft(), self.style)

    def _make(self) -> None:
        assert self._making is not None
        try:
            piece = next(self._making)
        except StopIteration:
            self._making = None
            return
        if piece is not None:
            self._keep(piece)

    def _keep(self, piece: Piece) -> None:
        self._pieces.append(piece)
        self.end += 1
        self.bytes += len(piece.data)
        self._again = True
        self.quiet_since = self._now()

    def after(self, position: int) -> Piece | None:
        """The piece of that number; ``None`` when it was not kept."""
        place = position - (self.end - len(self._pieces))
        return self._pieces[place] if place >= 0 else None

    def _trim(self) -> None:
        """Keep what those that are behind still need, up to the limit."""
        if not self._pieces:
            return
        needed = min((watcher.position for watcher in self.behind), default=self.end)
        while self._pieces and (self.end - len(self._pieces) < needed or self.bytes > limits.WATCH_BACKLOG_BYTES_MAX):
            self.bytes -= len(self._pieces.popleft().data)

    def drop(self) -> None:
        """Keep nothing: all channels together keep too much. Who is behind goes on from the change log."""
        self._pieces.clear()
        self.bytes = 0

    def forget(self) -> None:
        """The state is another: nothing that was to be sent is sent, and everybody looks what he lacks."""
        self.drop()
        self._groups.clear()
        self._batches.clear()
        self._making = None
        for watcher in list(self.watchers):
            watcher.lag()
