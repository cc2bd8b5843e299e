"""What edges are sent: the frames of the feed, in the pieces in which watches are written, and whole states.

Edges are watchers of everything (:mod:`discovery.api.watch.manager`): a group of changes is made into bytes once for all of
them, who does not read is passed over, and who was away goes on from the change log.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from typing import Final, Protocol

from discovery import limits
from discovery.api.watch import encoding
from discovery.api.watch.encoding import Piece, Style
from discovery.errors import Overloaded
from discovery.feed import edge_frames, frames
from discovery.model import Group, Token
from discovery.raft.protocol.types import RaftStatus
from discovery.store import Store

STEP: Final = 100  # changes made into bytes before the loop may turn: about a millisecond
YOUNG_S: Final = 5.0  # for which a state is given to others who come


class Told(Protocol):
    """Who knows about the cluster: the registry."""

    def staleness_ms(self) -> int:
        """Milliseconds since this node last heard from a leader."""

    def status(self) -> RaftStatus:
        """The cluster as this node sees it."""


def pieces(store: Store, groups: Sequence[Group], style: Style) -> Iterator[Piece]:
    """The groups as frames, each whole in one."""
    part: list[Group] = []
    size = 0
    for group in groups:
        part.append(group)
        size += len(group.changes)
        if size >= STEP or group is groups[-1]:
            yield Piece(encoding.chunk(edge_frames.groups_frame(store, part), style), group.revision, group.revision)
            part, size = [], 0


def state(node: Told, tokens: Mapping[str, Token] | None, style: Style) -> Piece:
    """How the node stands; it says nothing of revisions, and may come between any two frames."""
    status = node.status()
    told = None if tokens is None else tuple(tokens.values())
    frame = edge_frames.State(
        status.leader, status.term, node.staleness_ms(), status.level, tuple(status.members), told
    )
    return Piece(encoding.chunk(frames.encode(frame), style), 0, 0, True)


def end(reason: str, detail: str, style: Style) -> bytes:
    """The last frame."""
    return encoding.chunk(frames.encode(edge_frames.End(reason, detail)), style)


class File:
    """A whole state as a file, made once, while the first who reads it does.

    Attributes:
        history, revision: of the state.
        made_at: monotonic seconds.
        readers: how many read it.
    """

    def __init__(self, store: Store, now: float) -> None:
        self.history: Final = store.history
        self.revision: Final = store.revision
        self.made_at: Final = now
        self.readers = 0
        self._making: Iterator[bytes] | None = edge_frames.pack(store.snapshot())
        self._made: Final[list[bytes]] = []
        self._turn: Final = asyncio.Lock()

    async def pieces(self) -> AsyncIterator[bytes]:
        """All of it."""
        position = 0
        while position < len(self._made) or await self._more(position):
            yield self._made[position]
            position += 1

    async def _more(self, position: int) -> bool:
        """Have the piece of that number made, in a thread; whether there is one."""
        async with self._turn:
            if position == len(self._made) and self._making is not None:
                piece = await asyncio.to_thread(next, self._making, b"")
                if piece:
                    self._made.append(piece)
                else:
                    self._making = None  # and with it the copy of the state
        return position < len(self._made)


class Files:
    """States that edges read now. Many that come at once, after an outage, share one."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now: Final = now
        self._files: list[File] = []

    def open(self, store: Store) -> File:
        """A file that is young enough; :meth:`close` must follow. Raises Overloaded."""
        self._drop()
        newest = self._files[-1] if self._files else None
        known = newest is not None and newest.history == store.history and newest.revision >= store.floor
        if newest is None or not known or not self._young(newest):
            if len(self._files) >= limits.FEED_STATES_MAX:
                raise Overloaded(f"{len(self._files)} edges or more read the state already: ask again later")
            newest = File(store, self._now())
            self._files.append(newest)
        newest.readers += 1
        return newest

    def close(self, file: File) -> None:
        """One has read it, or gave up. It is kept for others while it is young, and no longer."""
        file.readers -= 1
        self._drop()
        if file in self._files and not file.readers:
            asyncio.get_running_loop().call_later(YOUNG_S, self._drop)

    def _drop(self) -> None:
        self._files = [file for file in self._files if file.readers or self._young(file)]

    def _young(self, file: File) -> bool:
        return self._now() - file.made_at < YOUNG_S
