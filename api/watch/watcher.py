"""One who watches: first the present state or what he missed, at the pace at which he reads, then all that happens.

Nothing is queued for a slow one: while his connection is full he is left alone, and goes on from what his channel kept
or else from the change log, which the node keeps anyway. Who has not read for long, or falls behind the compaction
floor, is cut off: the last line says why and after which revision to resume.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from discovery.api.http import read_budget
from discovery.api.http.server import Connection
from discovery.api.watch.encoding import Piece
from discovery.api.watch.group import Channel
from discovery.model import Group
from discovery.registry.topics import index_of

if TYPE_CHECKING:
    from discovery.api.watch.manager import Watching

log: Final = logging.getLogger(__name__)

GROUPS: Final = 1_024  # of the change log that are looked at before the log is asked again
SLOW: Final = "slow_reader"


class Watcher:
    """A connection that watches a channel.

    Args:
        since: the revision that it has; ``None``: it begins with the state.
        history: of the state when the request was answered.

    Attributes:
        revision: everything up to here was written.
        position: number of the channel's piece that comes next.
        ended: why no more is written, or "".
    """

    __slots__ = (
        "_connection",
        "_history",
        "_hub",
        "_joined_at",
        "_mid_group",
        "_since",
        "_slow",
        "_woken",
        "channel",
        "ended",
        "full_since",
        "position",
        "revision",
    )

    def __init__(
        self, hub: Watching, channel: Channel, connection: Connection, since: int | None, history: str
    ) -> None:
        self._hub: Final = hub
        self._connection: Final = connection
        self._history: Final = history
        self._since = since
        self._woken: asyncio.Future[None] | None = None
        self._mid_group = False
        self._joined_at = 0
        self._slow = False
        self.channel: Final = channel
        self.position = 0
        self.revision = 0 if since is None else since
        self.ended = ""
        self.full_since: float | None = None

    async def run(self) -> None:
        """Write until the client goes or is cut off."""
        if self._since is None:
            await self._state()
        await self._catch_up()
        self._greet()
        while not self.ended:
            self._join()
            await self.sleep()
            await self._catch_up()
            if self.channel.style.feed:  # it may have missed more than changes
                self._greet()

    def _greet(self) -> None:
        if not self.ended:
            self._write(self._hub.synced(self.revision, self.channel.style))

    # How it is woken

    async def sleep(self) -> None:
        """Until somebody wakes it."""
        if not self.ended:
            self._woken = asyncio.get_running_loop().create_future()
            await self._woken
            self._woken = None

    def wake(self) -> None:
        """Let it look again."""
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)

    async def _room(self) -> None:
        """Return when the connection takes more, or it ended."""
        while self.full and not self.ended:
            await self.sleep()

    @property
    def full(self) -> bool:
        """Whether the client has not taken what was written."""
        return self._connection.writing_paused

    def filled(self) -> None:
        """The connection takes no more."""
        self.full_since = self._hub.now()
        self._hub.full[self] = None

    def drained(self) -> None:
        """The connection takes more."""
        self._hub.full.pop(self, None)
        self.full_since = None
        if self in self.channel.watchers:
            self.push()
        else:
            self.wake()

    # The end

    def end(self) -> None:
        """The client has gone."""
        self._finish("gone" if self.full_since is None else SLOW)

    def cut(self, reason: str, detail: str) -> None:
        """Say why there is no more, and write no more."""
        if self.ended:
            return
        log.info("a watch of %s is cut off: %s (%s)", " ".join(self.channel.topic), reason, detail)
        transport = self._connection.transport
        if transport is not None and not transport.is_closing():
            transport.write(self._hub.last(self.revision, reason, detail, self.channel.style))
        self._finish(reason)

    def _finish(self, reason: str) -> None:
        if not self.ended:
            self.ended = reason
            self._hub.finished(reason)
        self.channel.leave(self)
        self._hub.full.pop(self, None)
        self.wake()

    # What is written

    def _write(self, piece: Piece) -> None:
        transport = self._connection.transport
        if transport is None or transport.is_closing():
            self.end()
            return
        transport.write(piece.data)
        if piece.revision:
            self.revision = piece.revision
        self._mid_group = piece.revision != piece.top

    async def _state(self) -> None:
        """The present state, in the order of revisions."""
        state = await self._hub.begin(self)
        if state is None:
            return
        revision = self._hub.store.revision
        try:
            await self._all(state.pieces())
        finally:
            self._hub.done(self, state)
        if not self.ended:
            self.revision = revision

    async def _all(self, pieces: Iterator[Piece | None]) -> None:
        """Write pieces as they are taken, within the read budget, which has a lane for each topic."""
        read_budget.take_ticket(" ".join(self.channel.topic))
        for piece in pieces:
            if piece is not None:
                self._write(piece)
                if self.full:
                    await self._room()
            if self.ended:
                return
            await read_budget.checkpoint()

    async def _catch_up(self) -> None:
        """Write what the change log has after the revision reached, until nothing is missing any more."""
        while not self.ended:
            await self._room()
            store = self._hub.store
            if store.history != self._history:
                self.cut("history", "another history began: read the state anew")
            elif self.revision < store.floor:
                self._compacted()
            elif self._mid_group:
                self.cut("interrupted", "it fell behind in the middle of a revision: resume after the last whole one")
            elif index_of(store, self.channel.topic) <= self.revision:
                self.revision = store.revision
                return
            else:
                await self._missed(store.changes_since(self.revision)[:GROUPS])

    async def _missed(self, groups: list[Group]) -> None:
        channel = self.channel
        await read_budget.checkpoint()
        if not self.ended:
            await self._all(self._hub.pieces(channel.topic, groups, channel.style))
        if not self.ended:
            self.revision = groups[-1].revision

    def _compacted(self) -> None:
        detail = f"changes after revision {self.revision} were compacted: read the state anew"
        self.cut(SLOW if self._slow else "compacted", detail)

    def _join(self) -> None:
        self._joined_at = self.revision
        self._slow = False
        self.channel.join(self)

    def push(self) -> None:
        """Write all that the channel has and the connection takes."""
        channel = self.channel
        while self.position < channel.end:
            if self.full:
                channel.behind[self] = None
                return
            piece = channel.after(self.position)
            if piece is None:
                self._slow = True
                self.lag()
                return
            self.position += 1
            if piece.always or piece.top > self._joined_at:
                self._write(piece)
        channel.behind.pop(self, None)

    def lag(self) -> None:
        """What comes next is not kept: go on from the change log."""
        self.channel.leave(self)
        self.wake()
