"""One watch: sends the initial state or the missed changes at the client's pace, then every new change.

Nothing is queued for a slow client. It is skipped while its send buffer is full. It then resumes from the backlog that
it shares with other watchers of the topic (:mod:`.fanout`), or from the change log, which the node keeps anyway. A
client that does not read for too long, or whose changes were compacted, is terminated. The last line gives the reason
and the revision to resume after.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from typing import Final

from discovery.api.http import read_budget
from discovery.api.http.server import Connection
from discovery.api.watch.encoding import CHUNK_BYTES, Chunk
from discovery.api.watch.fanout import Fanout
from discovery.base.model import Change, ChangeSet
from discovery.cluster.registry.topics import index_of
from discovery.cluster.store import Store
from discovery.host.agent.view import HostView
lazy from discovery.api.watch.manager import WatchManager

logger: Final = logging.getLogger(__name__)

CATCH_UP_REVISIONS: Final = 1_024  # revisions sent from the change log before it is read again
SLOW: Final = "slow_reader"


class Watcher:
    """The state of one watch connection.

    Args:
        since: the revision that the client has, or ``None`` to start with the initial state.
        history: the ID of the sequence of revisions when the watch started. A restore changes it.

    Attributes:
        revision: all changes up to this one have been written.
        position: the number of the fanout's next chunk to write.
        own_store: returns the source of the initial state, if that is the host's view.
        view: the view of the host, if a resumed watch gets it as changes.
        end_reason: why the watch ended, or an empty string.
    """

    __slots__ = (
        "_connection",
        "_history",
        "_joined_at",
        "_manager",
        "_mid_revision",
        "_since",
        "_slow",
        "_wakeup",
        "blocked_since",
        "end_reason",
        "fanout",
        "own_store",
        "position",
        "revision",
        "view",
    )

    def __init__(
        self, manager: WatchManager, fanout: Fanout, connection: Connection, since: int | None, history: str
    ) -> None:
        self._manager: Final = manager
        self._connection: Final = connection
        self._history: Final = history
        self._since = since
        self._wakeup: asyncio.Future[None] | None = None
        self._mid_revision = False
        self._joined_at = 0
        self._slow = False
        self.fanout: Final = fanout
        self.own_store: Callable[[], Store] | None = None
        self.view: HostView | None = None
        self.position = 0
        self.revision = 0 if since is None else since
        self.end_reason = ""
        self.blocked_since: float | None = None

    async def run(self) -> None:
        """Write changes until the client disconnects or the watch is terminated."""
        if self._since is None:
            await self._send_state()
        elif self.view is not None:
            # This comes first, because a client that resumes after a later revision would not get it again.
            await self._send_corrections(self.view.reverted_since(self._since))
            await self._catch_up()
            await self._send_corrections(self.view.changes())
        await self._catch_up()
        self._send_synced()
        while not self.end_reason:
            self._join()
            await self.sleep()
            await self._catch_up()
            if self.fanout.format.feed:  # an edge may also have missed status and token updates
                self._send_synced()

    def _send_synced(self) -> None:
        if not self.end_reason:
            self._write(self._manager.synced(self.revision, self.fanout.format))

    # Waiting

    async def sleep(self) -> None:
        """Wait for :meth:`wake`."""
        if not self.end_reason:
            self._wakeup = asyncio.get_running_loop().create_future()
            await self._wakeup
            self._wakeup = None

    def wake(self) -> None:
        """End :meth:`sleep`."""
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    async def _wait_writable(self) -> None:
        """Wait until the send buffer has drained or the watch has ended."""
        while self.blocked and not self.end_reason:
            await self.sleep()

    @property
    def blocked(self) -> bool:
        """Whether the send buffer is full."""
        return self._connection.writing_paused

    @property
    def transport(self) -> asyncio.Transport | None:
        """The connection to the client, unless it was lost."""
        return self._connection.transport

    def on_paused(self) -> None:
        """Record that the send buffer is full."""
        self.blocked_since = self._manager.now()
        self._manager.blocked[self] = None

    def on_resumed(self) -> None:
        """Continue writing after the send buffer has drained."""
        self._manager.blocked.pop(self, None)
        self.blocked_since = None
        if self in self.fanout.watchers:
            self.push()
        else:
            self.wake()

    # Ending

    def close(self) -> None:
        """End the watch because the client has disconnected."""
        self._finish("gone" if self.blocked_since is None else SLOW)

    def terminate(self, reason: str, detail: str) -> None:
        """Send the reason as the last message and end the watch."""
        if self.end_reason:
            return
        logger.info("terminating a watch (topic: %s, reason: %s): %s", " ".join(self.fanout.topic), reason, detail)
        transport = self._connection.transport
        if transport is not None and not transport.is_closing():
            transport.write(self._manager.end_message(self.revision, reason, detail, self.fanout.format))
        self._finish(reason)

    def end_history(self) -> None:
        """End the watch because its revisions belong to an earlier history."""
        self.terminate("history", "a new history has started; read the state again")

    def _finish(self, reason: str) -> None:
        if not self.end_reason:
            self.end_reason = reason
            self._manager.ended[reason] += 1
        self.fanout.leave(self)
        self._manager.blocked.pop(self, None)
        self.wake()

    # Writing

    def _write(self, *chunks: Chunk) -> None:
        transport = self._connection.transport
        if transport is None or transport.is_closing():
            self.close()
            return
        transport.write(b"".join([chunk.data for chunk in chunks]))  # with TLS, each write is a record
        for chunk in chunks:
            self.revision = chunk.complete_revision or self.revision
            self._mid_revision = chunk.complete_revision != chunk.last_revision

    async def _send_state(self) -> None:
        """Send the initial state in revision order."""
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

    async def _write_all(self, chunks: Iterator[Chunk | None]) -> None:
        """Write chunks at the client's pace and within the read budget, which has a lane for each topic."""
        read_budget.take_ticket(" ".join(self.fanout.topic))
        unsent: list[Chunk] = []
        size = 0
        for chunk in chunks:
            if chunk is not None:
                unsent.append(chunk)
                size += len(chunk.data)
            if size >= CHUNK_BYTES:  # small chunks share a system call
                self._write(*unsent)
                unsent, size = [], 0
                await self._wait_writable()
            await read_budget.checkpoint()
            if self.end_reason:
                return
        if unsent:
            self._write(*unsent)

    async def _catch_up(self) -> None:
        """Send changes from the change log until the watcher has caught up."""
        while not self.end_reason:
            await self._wait_writable()
            store = self._manager.store
            if store.history != self._history:
                self.end_history()
            elif self.revision < store.floor:
                self._compacted()
            elif self._mid_revision:
                self.terminate(
                    "interrupted", "the client fell behind within a revision; resume after the last complete one"
                )
            elif index_of(store, self.fanout.topic) <= self.revision:
                self.revision = store.revision
                return
            else:
                await self._send_missed(store.changes_since(self.revision)[:CATCH_UP_REVISIONS])

    async def _send_missed(self, change_sets: list[ChangeSet]) -> None:
        fanout = self.fanout
        await read_budget.checkpoint()
        if not self.end_reason:
            await self._write_all(self._manager.encode(fanout.topic, change_sets, fanout.format))
        if not self.end_reason:
            self.revision = change_sets[-1].revision

    async def _send_corrections(self, changes: list[Change]) -> None:
        """Send changes of the host's view under the revision that the client has."""
        if not self.end_reason:
            corrections = ChangeSet(revision=self.revision, serial=0, time_ms=0, changes=tuple(changes))
            await self._write_all(self._manager.encode(self.fanout.topic, [corrections], self.fanout.format))

    def _compacted(self) -> None:
        detail = f"changes after revision {self.revision} were compacted; read the state again"
        self.terminate(SLOW if self._slow else "compacted", detail)

    def _join(self) -> None:
        self._joined_at = self.revision
        self._slow = False
        self.fanout.join(self)

    def push(self) -> None:
        """Write the fanout's pending chunks until the send buffer is full."""
        fanout = self.fanout
        while self.position < fanout.next_position:
            if self.blocked:
                fanout.behind[self] = None
                return
            chunks = fanout.chunks_from(self.position)
            if not chunks:
                self._slow = True
                self.fall_behind()
                return
            self.position += len(chunks)
            if new := [chunk for chunk in chunks if chunk.always or chunk.last_revision > self._joined_at]:
                self._write(*new)
        fanout.behind.pop(self, None)

    def fall_behind(self) -> None:
        """Leave the fanout and resume from the change log."""
        self.fanout.leave(self)
        self.wake()
