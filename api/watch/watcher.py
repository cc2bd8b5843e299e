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
from discovery.api.watch.encoding import Chunk
from discovery.api.watch.group import WatchGroup
from discovery.model import Group
from discovery.registry.topics import index_of

if TYPE_CHECKING:
    from discovery.api.watch.manager import WatchManager

log: Final = logging.getLogger(__name__)

CATCH_UP_GROUPS: Final = 1_024  # of the change log that are looked at before the log is asked again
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
        "_joined_at",
        "_manager",
        "_mid_group",
        "_since",
        "_slow",
        "_wakeup",
        "blocked_since",
        "end_reason",
        "group",
        "position",
        "revision",
    )

    def __init__(
        self, hub: WatchManager, channel: WatchGroup, connection: Connection, since: int | None, history: str
    ) -> None:
        self._manager: Final = hub
        self._connection: Final = connection
        self._history: Final = history
        self._since = since
        self._wakeup: asyncio.Future[None] | None = None
        self._mid_group = False
        self._joined_at = 0
        self._slow = False
        self.group: Final = channel
        self.position = 0
        self.revision = 0 if since is None else since
        self.end_reason = ""
        self.blocked_since: float | None = None

    async def run(self) -> None:
        """Write until the client goes or is cut off."""
        if self._since is None:
            await self._send_state()
        await self._catch_up()
        self._send_synced()
        while not self.end_reason:
            self._join()
            await self.sleep()
            await self._catch_up()
            if self.group.format.feed:  # it may have missed more than changes
                self._send_synced()

    def _send_synced(self) -> None:
        if not self.end_reason:
            self._write(self._manager.synced(self.revision, self.group.format))

    # How it is woken

    async def sleep(self) -> None:
        """Until somebody wakes it."""
        if not self.end_reason:
            self._wakeup = asyncio.get_running_loop().create_future()
            await self._wakeup
            self._wakeup = None

    def wake(self) -> None:
        """Let it look again."""
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    async def _wait_writable(self) -> None:
        """Return when the connection takes more, or it ended."""
        while self.blocked and not self.end_reason:
            await self.sleep()

    @property
    def blocked(self) -> bool:
        """Whether the client has not taken what was written."""
        return self._connection.writing_paused

    def on_paused(self) -> None:
        """The connection takes no more."""
        self.blocked_since = self._manager.now()
        self._manager.blocked[self] = None

    def on_resumed(self) -> None:
        """The connection takes more."""
        self._manager.blocked.pop(self, None)
        self.blocked_since = None
        if self in self.group.watchers:
            self.push()
        else:
            self.wake()

    # The end

    def close(self) -> None:
        """The client has gone."""
        self._finish("gone" if self.blocked_since is None else SLOW)

    def terminate(self, reason: str, detail: str) -> None:
        """Say why there is no more, and write no more."""
        if self.end_reason:
            return
        log.info("a watch of %s is cut off: %s (%s)", " ".join(self.group.topic), reason, detail)
        transport = self._connection.transport
        if transport is not None and not transport.is_closing():
            transport.write(self._manager.end_message(self.revision, reason, detail, self.group.format))
        self._finish(reason)

    def _finish(self, reason: str) -> None:
        if not self.end_reason:
            self.end_reason = reason
            self._manager.count_end(reason)
        self.group.leave(self)
        self._manager.blocked.pop(self, None)
        self.wake()

    # What is written

    def _write(self, piece: Chunk) -> None:
        transport = self._connection.transport
        if transport is None or transport.is_closing():
            self.close()
            return
        transport.write(piece.data)
        if piece.complete_revision:
            self.revision = piece.complete_revision
        self._mid_group = piece.complete_revision != piece.last_revision

    async def _send_state(self) -> None:
        """The present state, in the order of revisions."""
        state = await self._manager.acquire_state(self)
        if state is None:
            return
        revision = self._manager.store.revision
        try:
            await self._write_all(state.chunks())
        finally:
            self._manager.release_state(self, state)
        if not self.end_reason:
            self.revision = revision

    async def _write_all(self, pieces: Iterator[Chunk | None]) -> None:
        """Write pieces as they are taken, within the read budget, which has a lane for each topic."""
        read_budget.take_ticket(" ".join(self.group.topic))
        for piece in pieces:
            if piece is not None:
                self._write(piece)
                if self.blocked:
                    await self._wait_writable()
            if self.end_reason:
                return
            await read_budget.checkpoint()

    async def _catch_up(self) -> None:
        """Write what the change log has after the revision reached, until nothing is missing any more."""
        while not self.end_reason:
            await self._wait_writable()
            store = self._manager.store
            if store.history != self._history:
                self.terminate("history", "another history began: read the state anew")
            elif self.revision < store.floor:
                self._compacted()
            elif self._mid_group:
                self.terminate(
                    "interrupted", "it fell behind in the middle of a revision: resume after the last whole one"
                )
            elif index_of(store, self.group.topic) <= self.revision:
                self.revision = store.revision
                return
            else:
                await self._send_missed(store.changes_since(self.revision)[:CATCH_UP_GROUPS])

    async def _send_missed(self, groups: list[Group]) -> None:
        channel = self.group
        await read_budget.checkpoint()
        if not self.end_reason:
            await self._write_all(self._manager.encode(channel.topic, groups, channel.format))
        if not self.end_reason:
            self.revision = groups[-1].revision

    def _compacted(self) -> None:
        detail = f"changes after revision {self.revision} were compacted: read the state anew"
        self.terminate(SLOW if self._slow else "compacted", detail)

    def _join(self) -> None:
        self._joined_at = self.revision
        self._slow = False
        self.group.join(self)

    def push(self) -> None:
        """Write all that the channel has and the connection takes."""
        channel = self.group
        while self.position < channel.next_position:
            if self.blocked:
                channel.behind[self] = None
                return
            piece = channel.chunk_at(self.position)
            if piece is None:
                self._slow = True
                self.fall_behind()
                return
            self.position += 1
            if piece.always or piece.last_revision > self._joined_at:
                self._write(piece)
        channel.behind.pop(self, None)

    def fall_behind(self) -> None:
        """What comes next is not kept: go on from the change log."""
        self.group.leave(self)
        self.wake()
