"""The node's end of one DNS worker's feed connection. :mod:`discovery.cluster.feed.server` owns these connections.

The feed streams registry changes to the worker, which keeps a *copy* of the DNS data. Revisions are comparable only
within one *history*; a bootstrap, restore or recovery starts a new one.

After the Hello, a connection is in one of three phases:

- *waiting*: the node has no state yet, or an older state than the worker;
- *copying*: a full copy is being sent, and changes are queued behind it;
- *following*: each revision is sent as it is applied.
"""

import asyncio
import logging
import socket
import struct
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, Literal, Protocol, cast

from discovery.base import limits
from discovery.base.errors import Compacted, Unavailable
from discovery.base.mappings import changed_keys
from discovery.base.model import Instance, InstanceRecord, ServiceRecord
from discovery.base.naming import sites
from discovery.cluster.feed import catalog_keys, frames
from discovery.cluster.feed.silence import Silence
from discovery.cluster.store import Store

logger: Final = logging.getLogger(__name__)

Phase = Literal["new", "waiting", "copying", "following"]
_SERVFAIL: Final = 2
_CREDENTIALS: Final = struct.Struct("3i")  # struct ucred: pid, uid, gid


def kernel_pid(sock: socket.socket) -> int:
    """Return the process ID of a Unix socket's peer (SO_PEERCRED)."""
    raw = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid: int = _CREDENTIALS.unpack(raw)[0]
    return pid


def last_dns_revision(store: Store) -> int:
    """Return the last revision that changed the DNS data."""
    for change_set in reversed(store.changes_since(store.floor)):
        if frames.dns_changes(change_set.changes):
            return change_set.revision
    return store.floor


def reject_update(connection: WorkerConnection, update: frames.Update) -> None:
    """Respond to a dynamic update with SERVFAIL. This is the handler of an edge."""
    connection.send(frames.Updated(update.id, _SERVFAIL))


def resolve_waiter(waiter: asyncio.Future[bool], visible: bool) -> None:
    """Complete a visibility waiter, unless it is already done or canceled."""
    if not waiter.done():
        waiter.set_result(visible)


class Hub(Protocol):
    """What a connection needs of the server that owns it."""

    clock: Callable[[], float]
    peer_pid: Callable[[socket.socket], int]
    on_update: Callable[[WorkerConnection, frames.Update], None]
    overrides: Mapping[frames.InstanceKey, Instance | None] | None

    def on_connect(self, connection: WorkerConnection) -> None:
        """A process has connected."""

    def on_hello(self, connection: WorkerConnection) -> None:
        """A worker has described itself and its copy."""

    def on_ack(self, connection: WorkerConnection, first: bool) -> None:
        """A worker has acknowledged a revision."""

    def update_serving(self) -> None:
        """A worker has bound the DNS port."""

    def on_disconnect(self, connection: WorkerConnection) -> None:
        """A connection has closed."""


class WorkerConnection(asyncio.Protocol):
    """The connection of one DNS worker.

    Attributes:
        worker, pid: the worker's index and process ID; -1 and 0 until known.
        revision: the last revision sent to the worker, or the one in its Hello.
        acked: the last revision that the worker has acknowledged, or -1.
        samples: the worker's latest metrics.
        format: the copy format that the worker is sent.
    """

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._splitter = frames.Splitter(limits.FEED_WORKER_FRAME_BYTES_MAX)
        self._writable = asyncio.Event()
        self._writable.set()
        self._transport: asyncio.Transport | None = None
        self._sync_task: asyncio.Task[None] | None = None
        self._backlog: deque[tuple[int, bytes]] = deque()
        self._backlog_bytes = 0
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0
        self._unacked: deque[tuple[int, float, float]] = deque()  # revision, deadline, when it was sent
        self._last_progress_at = hub.clock()
        self.phase: Phase = "new"
        self.worker = -1
        self.pid = 0
        self.history = ""
        self.revision = 0
        # True if everything up to `revision` was sent; False during a full copy, or after one was interrupted.
        self._copy_complete = True
        self.acked = -1
        self.format = frames.FORMAT
        self._copy_format = frames.FORMAT
        self._overrides: dict[frames.InstanceKey, Instance | None] = {}  # those that were put on this connection
        self._may_have_inherited = True  # overrides from an earlier connection
        self.bound = False  # whether the worker has bound the DNS port
        self.samples: tuple[frames.Sample, ...] = ()
        self.connected_at = hub.clock()
        self.silence = Silence()

    # Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Identify the worker process and register the connection."""
        stream = cast(asyncio.Transport, transport)  # uvloop's transports are not subclasses
        self._transport = stream
        stream.set_write_buffer_limits(high=1024 * 1024)
        self.pid = self._hub.peer_pid(stream.get_extra_info("socket"))
        self._hub.on_connect(self)

    def data_received(self, data: bytes) -> None:
        """Handle frames from the worker. A protocol error closes the connection."""
        self.silence.end()
        try:
            for body in self._splitter.push(data):
                self._handle_frame(frames.decode_from_worker(body))
        except frames.FeedError as error:
            logger.warning(
                "feed: protocol error, disconnecting DNS worker %d (pid %d): %s", self.worker, self.pid, error
            )
            self.abort()

    def pause_writing(self) -> None:
        """Pause a full copy while the socket buffer is full."""
        self._writable.clear()

    def resume_writing(self) -> None:
        """Continue a full copy after the socket buffer has drained."""
        self._writable.set()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel any full copy and unregister from the hub."""
        self._cancel_full_sync()
        self._transport = None
        self._hub.on_disconnect(self)

    def abort(self) -> None:
        """Close the connection without flushing it."""
        if self._transport is not None:
            self._transport.abort()

    # From the worker

    def _handle_frame(self, frame: frames.FromWorker) -> None:
        if isinstance(frame, frames.Hello):
            self._handle_hello(frame)
        elif self.phase == "new":
            raise frames.FeedError(
                f"the worker sent {type(frame).__name__} before Hello, which must be the first frame"
            )
        elif isinstance(frame, frames.Ack):
            self._handle_ack(frame.revision)
        elif isinstance(frame, frames.Stats):
            self.samples = frame.samples
        elif isinstance(frame, frames.Update):
            self._hub.on_update(self, frame)
        else:
            self.bound = True
            self._hub.update_serving()

    def _handle_hello(self, hello: frames.Hello) -> None:
        if self.phase != "new":
            raise frames.FeedError("duplicate Hello")
        if hello.protocol != frames.PROTOCOL:
            raise frames.FeedError(
                f"the worker uses feed version {hello.protocol}, but this node uses {frames.PROTOCOL}"
            )
        self.phase = "waiting"
        self.worker, self.pid = hello.worker, self.pid or hello.pid
        self.history, self.revision, self.bound = hello.history, hello.revision, hello.bound
        self._copy_format = hello.view_format
        self._hub.on_hello(self)

    def _handle_ack(self, revision: int) -> None:
        if revision > self.revision:
            raise frames.FeedError(f"the worker acknowledged revision {revision}, but only {self.revision} was sent")
        first = self.acked < 0
        if revision >= self.acked:  # a worker repeats its acknowledgment while it applies a long change
            self.acked, self._last_progress_at = revision, self._hub.clock()
        while self._unacked and self._unacked[0][0] <= revision:
            self._unacked.popleft()
        self._hub.on_ack(self, first)

    # To the worker

    def sync(self, store: Store, min_revision: int, store_format: int) -> None:
        """Synchronize the worker with ``store``, by resuming if possible and with a full copy otherwise.

        Args:
            min_revision: the highest revision of this history that any serving worker is known to have had. No worker
                may serve an older one, or clients would see the state go backward.
            store_format: the copy format that the store provides.
        """
        self._cancel_full_sync()
        if self._may_have_inherited:
            self._put_overrides(self._hub.overrides or ())
        self.format = store_format
        can_resume = self._copy_complete and self.history == store.history
        if not store.history or store.revision < max(min_revision, self.revision if can_resume else 0):
            self.phase = "waiting"
        elif not (can_resume and self._copy_format == self.format and self._resume(store)):
            self._start_full_sync(store)
        self.send_overrides()

    def send_overrides(self, changed: Sequence[frames.InstanceKey] | None = None) -> None:
        """Write the differences between the hub's overrides and the worker's to the socket.

        None ends while a full copy is being sent, because that would uncover the worker's outdated copy.

        Args:
            changed: the only keys that can differ, if the caller knows them.
        """
        overrides = self._hub.overrides
        if overrides is None:
            return
        if changed is None:
            changed = changed_keys(self._overrides, overrides)
        self._put_overrides(key for key in changed if key in overrides)
        ended = tuple([key for key in changed if key not in overrides])
        if self.phase != "copying" and (ended or self._may_have_inherited):
            self.send(frames.Overrides((), ended, self._may_have_inherited))
            self._may_have_inherited = False
            for key in ended:
                self._overrides.pop(key, None)
        self._flush()
        self._limit_backlog()

    def _put_overrides(self, keys: Iterable[frames.InstanceKey]) -> None:
        sent, overrides = self._overrides, self._hub.overrides or {}
        put = [(key, overrides[key]) for key in keys if key not in sent or sent[key] != overrides[key]]
        for frame in frames.override_frames(put):
            self._send(frame)
        sent.update(put)

    def publish(self, revision: int, frame: bytes) -> None:
        """Send the changes of a revision, or queue them behind the full copy that is being sent."""
        if self.phase == "copying":
            self._backlog.append((revision, frame))
            self._backlog_bytes += len(frame)
        elif self.phase == "following":
            self._send(frame)
            self._expect_ack(revision, limits.VISIBLE_TIMEOUT_S)
        self._limit_backlog()

    def _limit_backlog(self) -> None:
        if self._queued_bytes() > limits.FEED_BACKLOG_BYTES_MAX:
            logger.warning("feed: send backlog is full, disconnecting DNS worker %d (pid %d)", self.worker, self.pid)
            self.abort()

    def send_state(
        self, leader: bool, stale_ms: int, revision: int, counted: bool, removed: bool = False, has_age: bool = True
    ) -> None:
        """Send a :class:`frames.State`. ``revision`` and ``counted`` are included only after all earlier changes."""
        if self.phase == "new" or not self._writable.is_set():
            return
        following = self.phase == "following"
        if following:
            self.revision = max(self.revision, revision)
        self.send(frames.State(leader, stale_ms, revision if following else 0, counted and following, removed, has_age))

    def send(self, frame: frames.FromNode) -> None:
        """Send a frame that needs no acknowledgment."""
        self._send(frames.encode(frame))

    def is_overdue(self, now: float) -> bool:
        """Return whether an acknowledgment has missed its deadline and the worker has made no recent progress."""
        deadline = self.next_deadline()
        return deadline is not None and deadline <= now

    def is_late(self, now: float) -> bool:
        """Return whether the worker is not following, or has had a change for longer than the visibility timeout."""
        sent_at = self._unacked[0][2] if self._unacked else 0.0
        return self.phase != "following" or now - sent_at >= limits.VISIBLE_TIMEOUT_S

    def next_deadline(self) -> float | None:
        """Return when the oldest pending acknowledgment becomes overdue. Progress extends the deadline."""
        return max(self._unacked[0][1], self._last_progress_at + limits.VISIBLE_TIMEOUT_S) if self._unacked else None

    def extend_deadlines(self) -> None:
        """Restart the acknowledgment timeouts after the node itself, and perhaps the whole host, was stalled."""
        earliest = self._hub.clock() + limits.VISIBLE_TIMEOUT_S
        self._unacked = deque((revision, max(deadline, earliest), sent) for revision, deadline, sent in self._unacked)

    def _resume(self, store: Store) -> bool:
        try:
            change_sets = store.changes_since(self.revision)
            changes = [(each.revision, frames.changes_frame(each)) for each in change_sets]
        except Compacted, Unavailable, frames.FeedError:  # FeedError: one revision does not fit in a frame
            return False
        self._send(frames.encode(frames.Resume(store.history, self.revision, self.format)))
        self._expect_ack(self.revision, limits.FEED_SYNC_S_MAX)
        for revision, frame in changes:
            if frame is not None:
                self._send(frame)
                self._expect_ack(revision, limits.VISIBLE_TIMEOUT_S)
        self.phase = "following"
        return True

    def _start_full_sync(self, store: Store) -> None:
        begin = frames.Begin(store.history, store.revision, store.serial, self.format)
        instances, services = list(store.all_instances()), list(store.all_services())
        if self.format == frames.PARTIAL_FORMAT:
            instances = [record for record in instances if not _is_placeholder(record.spec)]
        keys = [item for prefix in catalog_keys.DNS_LOCATIONS for item in store.keys(prefix)]
        specs = (catalog_keys.dns_instance(key, record.value) for key, record in keys)
        instances += [frames.key_record(spec) for spec in specs if spec is not None]
        if self.history != store.history:
            self.acked = -1
        self.phase, self.history, self.revision = "copying", store.history, store.revision
        self._copy_complete, self._copy_format = False, self.format
        self._expect_copy_ack()
        self._sync_task = asyncio.get_running_loop().create_task(self._send_full_copy(begin, instances, services))
        self._sync_task.add_done_callback(self._on_full_sync_done)

    async def _send_full_copy(
        self, begin: frames.Begin, instances: Sequence[InstanceRecord], services: Sequence[ServiceRecord]
    ) -> None:
        for frame in frames.full_copy(begin, instances, services):
            self._expect_copy_ack()  # the worker has read the previous frames, so restart its timeout
            self._send(frame)
            await self._writable.wait()
            await asyncio.sleep(0)  # let other work run between the frames of a large copy
        for revision, frame in self._backlog:
            self._send(frame)
            self._expect_ack(revision, limits.VISIBLE_TIMEOUT_S)
        self._clear_backlog()
        self.phase, self._copy_complete = "following", True
        self.send_overrides()

    def _on_full_sync_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error(
                "feed: internal error while sending the full view to DNS worker %d",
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

    def _expect_copy_ack(self) -> None:
        """Replace all pending acknowledgments with that of the full copy being sent."""
        self._unacked.clear()
        self._expect_ack(self.revision, limits.FEED_SYNC_S_MAX)

    def _expect_ack(self, revision: int, seconds: float) -> None:
        """Expect an acknowledgment of ``revision``. Deadlines never decrease, so a long task keeps its time."""
        self.revision = max(self.revision, revision)
        now = self._hub.clock()
        deadline = now + seconds
        if self._unacked:
            deadline = max(deadline, self._unacked[-1][1])
        self._unacked.append((revision, deadline, now))

    def _send(self, frame: bytes) -> None:
        """Buffer a frame until the end of this event loop iteration.

        One Raft pass applies the writes of many clients. A system call and a worker wake-up for each write would cost
        more than the changes themselves.
        """
        if self._transport is None or self._transport.is_closing():
            return
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._flush)
        self._unsent.append(frame)
        self._unsent_bytes += len(frame)

    def _flush(self) -> None:
        buffered, self._unsent, self._unsent_bytes = self._unsent, [], 0
        if buffered and self._transport is not None and not self._transport.is_closing():
            self._transport.writelines(buffered)

    def _queued_bytes(self) -> int:
        buffered = 0 if self._transport is None else self._transport.get_write_buffer_size()
        return buffered + self._unsent_bytes + self._backlog_bytes


def _is_placeholder(spec: Instance) -> bool:
    """Return whether a partial state holds this in place of another site's instance. DNS would take it for local."""
    return sites.is_mirror(spec.namespace) and spec.mirror is None
