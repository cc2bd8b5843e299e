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
from discovery.api.watch.encoding import Chunk, Format
from discovery.errors import Overloaded
from discovery.feed import edge_frames, frames
from discovery.model import Group, Token
from discovery.raft.protocol.types import RaftStatus
from discovery.store import Store

STEP: Final = 100  # changes made into bytes before the loop may turn: about a millisecond
REUSE_S: Final = 5.0  # for which a state is given to others who come


class ClusterView(Protocol):
    """Who knows about the cluster: the registry."""

    def staleness_ms(self) -> int:
        """Milliseconds since this node last heard from a leader."""

    def status(self) -> RaftStatus:
        """The cluster as this node sees it."""


def encode_groups(store: Store, groups: Sequence[Group], style: Format) -> Iterator[Chunk]:
    """The groups as frames, each whole in one."""
    part: list[Group] = []
    size = 0
    for group in groups:
        part.append(group)
        size += len(group.changes)
        if size >= STEP or group is groups[-1]:
            yield Chunk(
                encoding.transfer_encode(edge_frames.groups_frame(store, part), style), group.revision, group.revision
            )
            part, size = [], 0


def state_chunk(node: ClusterView, tokens: Mapping[str, Token] | None, style: Format) -> Chunk:
    """How the node stands; it says nothing of revisions, and may come between any two frames."""
    status = node.status()
    told = None if tokens is None else tuple(tokens.values())
    frame = edge_frames.State(
        status.leader, status.term, node.staleness_ms(), status.level, tuple(status.members), told
    )
    return Chunk(encoding.transfer_encode(frames.encode(frame), style), 0, 0, True)


def end_chunk(reason: str, detail: str, style: Format) -> bytes:
    """The last frame."""
    return encoding.transfer_encode(frames.encode(edge_frames.End(reason, detail)), style)


class StateFile:
    """A whole state as a file, made once, while the first who reads it does.

    Attributes:
        history, revision: of the state.
        made_at: monotonic seconds.
        readers: how many read it.
    """

    def __init__(self, store: Store, now: float) -> None:
        self.history: Final = store.history
        self.revision: Final = store.revision
        self.created_at: Final = now
        self.readers = 0
        self._source: Iterator[bytes] | None = edge_frames.pack(store.snapshot())
        self._chunks: Final[list[bytes]] = []
        self._lock: Final = asyncio.Lock()

    async def chunks(self) -> AsyncIterator[bytes]:
        """All of it."""
        position = 0
        while position < len(self._chunks) or await self._produce(position):
            yield self._chunks[position]
            position += 1

    async def _produce(self, position: int) -> bool:
        """Have the piece of that number made, in a thread; whether there is one."""
        async with self._lock:
            if position == len(self._chunks) and self._source is not None:
                piece = await asyncio.to_thread(next, self._source, b"")
                if piece:
                    self._chunks.append(piece)
                else:
                    self._source = None  # and with it the copy of the state
        return position < len(self._chunks)


class StateFiles:
    """States that edges read now. Many that come at once, after an outage, share one."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now: Final = now
        self._files: list[StateFile] = []

    def open(self, store: Store) -> StateFile:
        """A file that is young enough; :meth:`close` must follow. Raises Overloaded."""
        self._prune()
        newest = self._files[-1] if self._files else None
        known = newest is not None and newest.history == store.history and newest.revision >= store.floor
        if newest is None or not known or not self._is_recent(newest):
            if len(self._files) >= limits.FEED_STATES_MAX:
                raise Overloaded(f"{len(self._files)} edges or more read the state already: ask again later")
            newest = StateFile(store, self._now())
            self._files.append(newest)
        newest.readers += 1
        return newest

    def close(self, file: StateFile) -> None:
        """One has read it, or gave up. It is kept for others while it is young, and no longer."""
        file.readers -= 1
        self._prune()
        if file in self._files and not file.readers:
            asyncio.get_running_loop().call_later(REUSE_S, self._prune)

    def _prune(self) -> None:
        self._files = [file for file in self._files if file.readers or self._is_recent(file)]

    def _is_recent(self, file: StateFile) -> bool:
        return self._now() - file.created_at < REUSE_S
