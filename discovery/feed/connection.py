"""One DNS worker's connection to the node: what it was sent, what it has acknowledged. Owned by :mod:`discovery.feed.server`.

A link is *waiting* (the node holds less than the worker, or nothing yet), *copying* (a whole view is under way, changes
queue behind it) or *following* (every group goes out as it is applied).
"""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Literal, Protocol, cast

from discovery import limits
from discovery.core import consul_names
from discovery.errors import Compacted, Unavailable
from discovery.feed import frames as feed
from discovery.model import InstanceRecord, ServiceRecord
from discovery.store import Store

logger: Final = logging.getLogger(__name__)

Phase = Literal["new", "waiting", "copying", "following"]
_SERVFAIL: Final = 2
_CREDENTIALS: Final = struct.Struct("3i")  # struct ucred: pid, uid, gid


def kernel_pid(sock: socket.socket) -> int:
    """Process id at the other end of a Unix socket, as the kernel knows it (SO_PEERCRED)."""
    raw = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid: int = _CREDENTIALS.unpack(raw)[0]
    return pid


def last_dns_revision(store: Store, nodes: bool) -> int:
    """The last revision of which workers were, or would have been, sent something; ``nodes``: see :class:`ConnectionOwner`."""
    for group in reversed(store.changes_since(store.floor)):
        if feed.view_changes(group.changes, nodes):
            return group.revision
    return store.floor


def reject_update(link: WorkerConnection, update: feed.Update) -> None:
    """Answer a dynamic update that nobody takes yet: SERVFAIL."""
    link.send(feed.Updated(update.id, _SERVFAIL))


def resolve_waiter(waiter: asyncio.Future[bool], seen: bool) -> None:
    """Tell who waits for a revision whether it is served, unless he knows or has gone."""
    if not waiter.done():
        waiter.set_result(seen)


class ConnectionOwner(Protocol):
    """What a link tells the hub."""

    nodes: bool  # whether workers are told of nodes and queries of Consul's API

    def on_connect(self, link: WorkerConnection) -> None:
        """A connection came; the hub may abort it."""

    def on_hello(self, link: WorkerConnection) -> None:
        """The worker said who it is."""

    def update_serving(self) -> None:
        """A worker said that it is on its port."""

    def on_ack(self, link: WorkerConnection, first: bool) -> None:
        """The worker serves ``link.acked``; ``first``: its first acknowledgement on this connection."""

    @property
    def on_update(self) -> Callable[[WorkerConnection, feed.Update], None]:
        """Takes dynamic updates."""

    def on_disconnect(self, link: WorkerConnection) -> None:
        """The connection ended."""

    def now(self) -> float:
        """Monotonic seconds."""

    def peer_pid(self, sock: socket.socket) -> int:
        """Process id at the other end, 0 when nobody knows."""


class WorkerConnection(asyncio.Protocol):
    """A worker's connection.

    Attributes:
        worker, pid: who it is; -1 and 0 before its Hello.
        revision: the last revision sent to it, or that it came with.
        acked: the last revision that it serves, -1 while unknown.
        samples: the numbers it sent last.
    """

    def __init__(self, owner: ConnectionOwner) -> None:
        self._owner = owner
        self._splitter = feed.Splitter(limits.FEED_WORKER_FRAME_BYTES_MAX)
        self._writable = asyncio.Event()
        self._writable.set()
        self._transport: asyncio.Transport | None = None
        self._sync_task: asyncio.Task[None] | None = None
        self._backlog: deque[tuple[int, bytes]] = deque()
        self._backlog_bytes = 0
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0
        self._unacked: deque[tuple[int, float, float]] = deque()  # revision, deadline, when it was sent
        self._last_progress_at = owner.now()
        self.phase: Phase = "new"
        self.worker = -1
        self.pid = 0
        self.history = ""
        self.revision = 0
        self._view_complete = (
            True  # of what was sent, up to `revision`; false while a view is under way, or was broken off
        )
        self.acked = -1
        self.bound = False
        self.samples: tuple[feed.Sample, ...] = ()
        self.connected_at = owner.now()

    # Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Learn from the kernel who connected."""
        stream = cast(asyncio.Transport, transport)  # uvloop's are no subclass
        self._transport = stream
        stream.set_write_buffer_limits(high=1024 * 1024)
        self.pid = self._owner.peer_pid(stream.get_extra_info("socket"))
        self._owner.on_connect(self)

    def data_received(self, data: bytes) -> None:
        """Take frames of the worker; whatever is no frame ends the connection."""
        try:
            for body in self._splitter.push(data):
                self._handle_frame(feed.decode_from_worker(body))
        except feed.FeedError as error:
            logger.warning("feed: worker %d (pid %d) is cut off: %s", self.worker, self.pid, error)
            self.abort()

    def pause_writing(self) -> None:
        """The socket is full."""
        self._writable.clear()

    def resume_writing(self) -> None:
        """The socket takes more."""
        self._writable.set()

    def connection_lost(self, exc: Exception | None) -> None:
        """The worker closed, died or was cut off."""
        self._cancel_full_sync()
        self._transport = None
        self._owner.on_disconnect(self)

    def abort(self) -> None:
        """Cut the connection."""
        if self._transport is not None:
            self._transport.abort()

    # From the worker

    def _handle_frame(self, frame: feed.FromWorker) -> None:
        if isinstance(frame, feed.Hello):
            self._handle_hello(frame)
        elif self.phase == "new":
            raise feed.FeedError(f"{type(frame).__name__} before Hello")
        elif isinstance(frame, feed.Ack):
            self._handle_ack(frame.revision)
        elif isinstance(frame, feed.Stats):
            self.samples = frame.samples
        elif isinstance(frame, feed.Update):
            self._owner.on_update(self, frame)
        else:
            self.bound = True
            self._owner.update_serving()

    def _handle_hello(self, hello: feed.Hello) -> None:
        if self.phase != "new":
            raise feed.FeedError("a second Hello")
        if hello.protocol != feed.PROTOCOL:
            raise feed.FeedError(f"it speaks version {hello.protocol} of the feed, this node {feed.PROTOCOL}")
        self.phase = "waiting"
        self.worker, self.pid = hello.worker, self.pid or hello.pid
        self.history, self.revision, self.bound = hello.history, hello.revision, hello.bound
        self._owner.on_hello(self)

    def _handle_ack(self, revision: int) -> None:
        if revision > self.revision:
            raise feed.FeedError(f"revision {revision} is acknowledged, only {self.revision} was sent")
        first = self.acked < 0
        if revision > self.acked:
            self.acked, self._last_progress_at = revision, self._owner.now()
        while self._unacked and self._unacked[0][0] <= revision:
            self._unacked.popleft()
        self._owner.on_ack(self, first)

    # To the worker

    def sync(self, store: Store, reached: int) -> None:
        """Bring the worker in step with ``store``, by a resume when it can be.

        Args:
            store: the state that the worker is to follow.
            reached: the highest revision of this history that a worker on the port is known to have had: clients
                must not see another that serves less.
        """
        self._cancel_full_sync()
        same = self._view_complete and self.history == store.history
        if not store.history or store.revision < max(reached, self.revision if same else 0):
            self.phase = "waiting"
            return
        if not (same and self._resume(store)):
            self._start_full_sync(store)

    def publish(self, revision: int, frame: bytes) -> None:
        """Send the changes of a revision, or queue them behind the view that is under way."""
        if self.phase == "copying":
            self._backlog.append((revision, frame))
            self._backlog_bytes += len(frame)
        elif self.phase == "following":
            self._send(frame)
            self._expect_ack(revision, limits.VISIBLE_TIMEOUT_S)
        if self._queued_bytes() > limits.FEED_BACKLOG_BYTES_MAX:
            logger.warning(
                "feed: worker %d (pid %d) does not read, it is cut off and begins anew", self.worker, self.pid
            )
            self.abort()

    def send_state(self, leader: bool, stale_ms: int, revision: int, counted: bool) -> None:
        """Send the node's state; the revision, and that it counts, only when everything up to it was sent."""
        if self.phase == "new" or not self._writable.is_set():
            return
        following = self.phase == "following"
        if following:
            self.revision = max(self.revision, revision)
        self._send(feed.encode(feed.State(leader, stale_ms, revision if following else 0, counted and following)))

    def send(self, frame: feed.FromNode) -> None:
        """Send a frame that stands for itself."""
        self._send(feed.encode(frame))

    def is_overdue(self, now: float) -> bool:
        """Whether an acknowledgement has not come in its time, nor any other for a while."""
        deadline = self.next_deadline()
        return deadline is not None and deadline <= now

    def is_late(self, now: float) -> bool:
        """Whether it has what it does not serve, and had the time for it that clients give a write to be visible."""
        sent = self._unacked[0][2] if self._unacked else 0.0
        return self.phase != "following" or now - sent >= limits.VISIBLE_TIMEOUT_S

    def next_deadline(self) -> float | None:
        """When the oldest acknowledgement that is due will be overdue; who is behind but comes on has more time."""
        return max(self._unacked[0][1], self._last_progress_at + limits.VISIBLE_TIMEOUT_S) if self._unacked else None

    def extend_deadlines(self) -> None:
        """The node itself stood still, and maybe the whole host: acknowledgements get their full time from now on."""
        anew = self._owner.now() + limits.VISIBLE_TIMEOUT_S
        self._unacked = deque((revision, max(deadline, anew), sent) for revision, deadline, sent in self._unacked)

    def _resume(self, store: Store) -> bool:
        try:
            groups = store.changes_since(self.revision)
            frames = [(group.revision, feed.changes_frame(group, self._owner.nodes)) for group in groups]
        except (Compacted, Unavailable, feed.FeedError):  # the last: more in one revision than a frame holds
            return False
        self._send(feed.encode(feed.Resume(store.history, self.revision)))
        self._expect_ack(self.revision, limits.FEED_SYNC_S_MAX)
        for revision, frame in frames:
            if frame is not None:
                self._send(frame)
                self._expect_ack(revision, limits.VISIBLE_TIMEOUT_S)
        self.phase = "following"
        return True

    def _start_full_sync(self, store: Store) -> None:
        begin = feed.Begin(store.history, store.revision, store.serial)
        instances, services = list(store.all_instances()), list(store.all_services())
        if self._owner.nodes:
            keys = [one for prefix in consul_names.DNS_LOCATIONS for one in store.keys(prefix)]
            found = (consul_names.dns_instance(key, record.value) for key, record in keys)
            instances += [feed.key_record(one) for one in found if one is not None]
        if self.history != store.history:
            self.acked = -1
        self.phase, self.history, self.revision = "copying", store.history, store.revision
        self._view_complete = False
        self._expect_view_ack()
        self._sync_task = asyncio.get_running_loop().create_task(self._send_full_view(begin, instances, services))
        self._sync_task.add_done_callback(self._on_full_sync_done)

    async def _send_full_view(
        self, begin: feed.Begin, instances: Sequence[InstanceRecord], services: Sequence[ServiceRecord]
    ) -> None:
        for frame in feed.full_view(begin, instances, services):
            self._expect_view_ack()  # it has read what was before: it has its full time for the rest
            self._send(frame)
            await self._writable.wait()
            await asyncio.sleep(0)  # a large view is encoded between other work, frame by frame
        for revision, frame in self._backlog:
            self._send(frame)
            self._expect_ack(revision, limits.VISIBLE_TIMEOUT_S)
        self._clear_backlog()
        self.phase, self._view_complete = "following", True

    def _on_full_sync_done(self, copy: asyncio.Task[None]) -> None:
        if not copy.cancelled() and (error := copy.exception()) is not None:
            logger.error(
                "feed: the view for worker %d could not be sent: a defect, report it",
                self.worker,
                exc_info=error,
            )
            self.abort()

    def _cancel_full_sync(self) -> None:
        if self._sync_task is not None:
            self._sync_task.cancel()
            self._sync_task = None
        self._clear_backlog()

    def _clear_backlog(self) -> None:
        self._backlog.clear()
        self._backlog_bytes = 0

    def _expect_view_ack(self) -> None:
        """The acknowledgement of the view that is under way is due, and no other."""
        self._unacked.clear()
        self._expect_ack(self.revision, limits.FEED_SYNC_S_MAX)

    def _expect_ack(self, revision: int, seconds: float) -> None:
        """An acknowledgement of ``revision`` is due. Deadlines never fall: who is at a long task has time for it."""
        self.revision = max(self.revision, revision)
        now = self._owner.now()
        deadline = now + seconds
        if self._unacked:
            deadline = max(deadline, self._unacked[-1][1])
        self._unacked.append((revision, deadline, now))

    def _send(self, frame: bytes) -> None:
        """Send at the end of this turn of the loop, with all else that comes in it.

        A pass of Raft applies what many clients asked for: a system call each, and a worker that wakes up for each,
        would cost more than the changes themselves.
        """
        if self._transport is None or self._transport.is_closing():
            return
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._flush)
        self._unsent.append(frame)
        self._unsent_bytes += len(frame)

    def _flush(self) -> None:
        frames, self._unsent, self._unsent_bytes = self._unsent, [], 0
        if self._transport is not None and not self._transport.is_closing():
            self._transport.writelines(frames)

    def _queued_bytes(self) -> int:
        buffered = 0 if self._transport is None else self._transport.get_write_buffer_size()
        return buffered + self._unsent_bytes + self._backlog_bytes
