"""The event loop callbacks that perform the I/O for the Raft engine, like the Ready loop of etcd's raft library.

Each event or deadline leads to a *pass*:

1. Step the engine. Send the messages that need no sync (``Output.early``), such as appends, and resolve the futures of
   leadership confirmations and reads.
2. Write and sync the log. Events that arrive meanwhile only advance confirmation rounds. If a file was lost,
   this step writes the whole state again.
3. Send the messages that had to wait for the sync (``Output.late``): votes and acknowledgments.
4. Resolve the futures of finished writes. If the pass applied a configuration, its reads are resolved only now.

Durability depends on this order, which :mod:`.protocol.types` specifies. Blocking work runs in threads: one writes the
log, and others write and load snapshots. An exception in a pass or a failed sync ends the process at once with
``os._exit``, because memory and disk may no longer agree.
"""

import asyncio
import concurrent.futures
import logging
import sys
import threading
import time
from collections.abc import Callable, Hashable, Iterable
from typing import Final, Protocol

from discovery.base.errors import CorruptData, DiskFull, InvalidInput
from discovery.base.system.abort import abort_process
from discovery.cluster.raft.core.engine import Engine
from discovery.cluster.raft.log_writer import LogWriter, Storage
from discovery.cluster.raft.protocol import messages
from discovery.cluster.raft.protocol.types import Job, Machine, Output, SaveSnapshot, SnapshotStore, run_job

logger: Final = logging.getLogger(__name__)
_CLOSE_TIMEOUT_S: Final = 5.0
_GATHER_FROM: Final = 3  # with this many new commands and reads, a pass waits for more, so that they share its sync
_GATHER_ITERATIONS: Final = 3  # loop iterations that an HTTP request needs from its socket to the engine
_GATHER_S_MAX: Final = 0.005
_SWITCH_INTERVAL_S: Final = 0.001
_TIMER_RESOLUTION_S: Final = 0.001
"""uvloop rounds delays to whole milliseconds, so a shorter timer would fire at once."""


class PeerTransport(Protocol):
    """The part of the transport that the driver uses."""

    def send(self, peer: str, frames: list[bytes]) -> bool:
        """Send frames on the connection to ``peer``."""

    def mark_processed(self) -> None:
        """Report that all received messages are processed, so that paused connections resume reading."""


class Driver:
    """The event loop side of an engine: it runs passes and performs their I/O.

    Args:
        transport: sends frames to peers.
        fatal: ends the process; tests replace it.
    """

    def __init__(
        self,
        engine: Engine,
        storage: Storage,
        snapshots: SnapshotStore,
        machine: Machine,
        transport: PeerTransport,
        *,
        clock: Callable[[], float] = time.monotonic,
        fatal: Callable[[str, BaseException], object] = abort_process,
    ) -> None:
        self._engine = engine
        self._storage = storage
        self._snapshots = snapshots
        self._machine = machine
        self._transport = transport
        self._clock = clock
        self._fatal = fatal
        engine.send_now = self._send
        self._loop = asyncio.get_running_loop()
        # By default a thread that builds a snapshot would hold the GIL, and block the event loop, for 5 ms at a time.
        sys.setswitchinterval(min(sys.getswitchinterval(), _SWITCH_INTERVAL_S))
        self._writer = LogWriter(storage, self._on_written, self._on_damaged, fatal)
        self._rewritten: SaveSnapshot | None = None  # the state that is being written again
        self._jobs: set[asyncio.Future[object]] = set()

        self._running = False
        self._scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = float("inf")
        self._syncing: Output | None = None  # the output whose batch is being written
        self._woken_during_sync = False
        self._requests = 0  # commands and reads since the last pass started
        self._changed_peers: set[str] = set()  # connected or disconnected since the last pass started
        _, applied = engine.members()
        self._published_configuration = applied  # as of the last ``after_pass``
        self._waiting_reads: list[tuple[Hashable, int | Exception]] = []
        self._pass_waiters: list[asyncio.Future[None]] = []
        self.after_pass: Callable[[], None] = _noop
        """Called after each pass and its sync."""

        self._disk_full = False
        self.disk_full_count = 0
        self.syncs = 0
        self.sync_s = 0.0
        self.pass_s_max = 0.0
        self._sync_started_at = 0.0

    def start(self) -> None:
        """Run the first pass soon."""
        self._running = True
        self.wake()

    async def stop(self) -> None:
        """Stop after a last pass, which writes the commit index and may start a snapshot.

        Jobs that still run after :data:`_CLOSE_TIMEOUT_S` are abandoned. The log has everything that they would store.
        """
        if self._running:
            await self._run_last_pass()
        await self._loop.run_in_executor(None, self._writer.close, _CLOSE_TIMEOUT_S)
        if self._jobs:  # the next process to use the directory would delete their unfinished files
            _, unfinished = await asyncio.wait(self._jobs, timeout=_CLOSE_TIMEOUT_S)
            for work in unfinished:
                work.cancel()

    async def _run_last_pass(self) -> None:
        self._running = False
        await self._wait_for_sync()
        await self._writer.check(_CLOSE_TIMEOUT_S)  # the last chance to replace a lost file
        self._engine.prepare_stop()
        self._guarded(self._begin_pass)
        await self._wait_for_sync()

    async def _wait_for_sync(self) -> None:
        if self._syncing is not None:
            await self.next_pass()

    async def next_pass(self) -> None:
        """Wait until the current or next pass ends."""
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._pass_waiters.append(waiter)
        await waiter

    @property
    def pending_sync_s(self) -> float:
        """Seconds that the current log write has been in progress; 0 if there is none."""
        return 0.0 if self._syncing is None else self._clock() - self._sync_started_at

    # -- events ---------------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Run a pass soon, because the engine has a new event. Events of one loop iteration share the pass."""
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._on_wake)

    def requested(self) -> None:
        """Like :meth:`wake`, for a command or a strong read from this node."""
        self._requests += 1
        self.wake()

    def receive(self, peer: str, message: messages.RaftMessage) -> None:
        """Pass a Raft message to the engine."""
        if self._engine.receive(peer, message):
            self.wake()

    def connected(self, peer: str, incarnation: str = "") -> None:
        """Report a new connection to a node of this cluster. ``incarnation`` is the id of its data directory."""
        self._changed_peers.add(peer)
        self._engine.connected(peer, incarnation)
        self.wake()

    def disconnected(self, peer: str, closed_by_peer: bool) -> None:
        """Report a lost connection. If the peer closed it, its process may be dead."""
        self._changed_peers.add(peer)
        self._engine.disconnected(peer, closed_by_peer)
        self.wake()

    def _on_wake(self, delays: int = 0, since: float = 0.0) -> None:
        """Run a pass. With many clients, first let the requests that were already read reach the engine too.

        Args:
            delays: the loop iterations for which the pass has been put off.
            since: when it was first put off.
        """
        should_gather = self._requests >= _GATHER_FROM and self._syncing is None
        if should_gather and delays < _GATHER_ITERATIONS:
            if delays == 0:
                since = self._clock()
            if self._clock() - since < _GATHER_S_MAX:
                self._loop.call_soon(self._on_wake, delays + 1, since)
                return

        self._scheduled = False
        if not self._running:
            return
        if self._syncing is None:
            self._guarded(self._begin_pass)
        else:
            self._guarded(self._step_rounds)

    def _on_written(self, disk_full: DiskFull | None) -> None:
        if disk_full is None and self._storage.is_damaged:
            self._guarded(self._rewrite)
        else:
            self._guarded(self._end_sync, disk_full)

    def _on_damaged(self) -> None:
        self._engine.request_batch()
        self.wake()

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = float("inf")
        if self._running and self._syncing is None:
            self._schedule_pass()

    def _guarded(self, action: Callable[..., None], *arguments: object) -> None:
        """Run part of a pass, and end the process if it fails."""
        try:
            action(*arguments)
        except Exception as error:
            self._running = False
            self._fatal("the Raft driver failed", error)

    # -- the pass -----------------------------------------------------------------------------------------------------

    def _begin_pass(self) -> None:
        """Step the engine and start the write. Without a batch to write, the pass ends at once."""
        self._transport.mark_processed()
        self._changed_peers.clear()
        self._requests = 0
        self._woken_during_sync = False

        started_at = self._clock()
        output = self._engine.step()
        self._deliver_early(output)
        for job in output.jobs:
            self._start_job(job)
        now = self._clock()
        self.pass_s_max = max(self.pass_s_max, now - started_at)

        if output.batch is None:
            self._engine.synced()
            self._end_pass(output, output.late)
        else:
            self._syncing = output
            self._sync_started_at = now
            self._writer.write(output.batch)

    def _step_rounds(self) -> None:
        """Advance confirmation rounds during a sync. Everything else waits for the next pass."""
        self._woken_during_sync = True
        output = self._engine.step_rounds()
        if output is not None:
            self._deliver_early(output)

    def _deliver_early(self, output: Output) -> None:
        if output.early:
            self._send(output.early)
        if output.confirmed:
            _resolve_futures(output.confirmed)
        if output.readable:
            _, applied = self._engine.members()
            if applied is self._published_configuration:
                _resolve_futures(output.readable)
            else:  # the reader must see the new members and feature level, which ``after_pass`` publishes
                self._waiting_reads += output.readable

    def _rewrite(self) -> None:
        """Write the whole state as part of the current sync. Until then no pass runs, and nothing is acknowledged."""
        if self._jobs:  # two threads must not write snapshots at the same time
            next(iter(self._jobs)).add_done_callback(lambda _: self._guarded(self._rewrite))
            return
        self._rewritten = self._engine.applied_state()
        self._writer.rewrite(self._rewritten if self._rewritten.index > 1 else None)

    def _end_sync(self, disk_full: DiskFull | None) -> None:
        """Report the outcome of the write to the engine. If the disk is full, drop the late messages."""
        output = self._syncing
        self._syncing = None
        assert output is not None
        if self._rewritten is not None and disk_full is None:
            self._engine.job_done(self._rewritten, None)
        self._rewritten = None
        was_full = self._disk_full
        self._disk_full = disk_full is not None
        if disk_full is not None:
            self.disk_full_count += 1
            if not was_full:
                logger.error(
                    "cannot write the Raft log; this node will not vote, lead or accept writes: %s", disk_full.detail
                )
            self._engine.sync_failed(disk_full.detail)
            self._end_pass(output, late=[])
            return

        if was_full:
            logger.warning("disk space is available again; resuming normal operation")
        self.syncs += 1
        self.sync_s += self._clock() - self._sync_started_at
        self._engine.synced()
        self._end_pass(output, output.late)

    def _end_pass(self, output: Output, late: list[tuple[str, messages.RaftMessage]]) -> None:
        if late:
            self._send(late)
        if output.resolved:
            _resolve_futures(output.resolved)

        self.after_pass()
        _, applied = self._engine.members()
        self._published_configuration = applied
        if self._waiting_reads:
            _resolve_futures(self._waiting_reads)
            self._waiting_reads = []
        while self._pass_waiters:
            _resolve(self._pass_waiters.pop(0))

        # The next pass comes after the callers that just got a result, so that their next writes share its batch.
        if self._woken_during_sync:
            self.wake()
        elif not self._scheduled:
            self._schedule_pass()

    def _schedule_pass(self) -> None:
        """Arrange a pass at the engine's deadline. A timer that is set for an earlier time stays and checks again."""
        deadline = self._engine.next_deadline()
        delay = deadline - self._clock()
        if delay <= 0:
            self.wake()
        elif deadline < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(max(delay, _TIMER_RESOLUTION_S), self._on_timer)
            self._timer_at = deadline

    def _send(self, outgoing: Iterable[tuple[str, messages.RaftMessage]]) -> None:
        """Send messages with one write per peer. Drop those whose connection ended after the pass started."""
        encoded: dict[int, bytes] = {}  # a message for several peers is encoded once
        frames: dict[str, list[bytes]] = {}
        for peer, message in outgoing:
            if peer in self._changed_peers:
                continue
            frame = encoded.get(id(message))
            if frame is None:
                frame = messages.frame(messages.encode(message))
                encoded[id(message)] = frame
            frames.setdefault(peer, []).append(frame)
        for peer, group in frames.items():
            self._transport.send(peer, group)

    # -- jobs -------------------------------------------------------------------------------------------------------

    def _start_job(self, job: Job) -> None:
        work = _run_in_daemon_thread(lambda: run_job(job, self._snapshots, self._machine))
        self._jobs.add(work)
        work.add_done_callback(lambda done: self._on_job_done(job, done))

    def _on_job_done(self, job: Job, future: asyncio.Future[object]) -> None:
        self._jobs.discard(future)
        if future.cancelled():
            return
        error = future.exception()
        if isinstance(error, FileNotFoundError):  # deleted meanwhile; to exit could lose the only good copy
            error = DiskFull(f"{error.filename} was deleted")
        if isinstance(error, DiskFull):
            logger.error("cannot store a snapshot, will retry: %s", error.detail)
        elif error is not None and not isinstance(error, CorruptData):
            self._fatal("cannot write or load a snapshot", error)
            return
        self._engine.job_done(job, error if error is not None else future.result())
        self.wake()


def _run_in_daemon_thread(function: Callable[[], object]) -> asyncio.Future[object]:
    """Run a blocking function. Unlike an executor's thread, this one cannot delay the exit if the disk hangs."""
    result: concurrent.futures.Future[object] = concurrent.futures.Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(function())
        except BaseException as error:
            result.set_exception(error)

    threading.Thread(target=run, name="snapshot", daemon=True).start()
    return asyncio.wrap_future(result)


def _noop() -> None:
    """Do nothing; the default for ``after_pass``."""


def _resolve_futures(results: Iterable[tuple[Hashable, object]]) -> None:
    for token, result in results:
        if not isinstance(token, asyncio.Future):
            raise InvalidInput(f"the engine returned a token that is not a future: {token!r}")
        _resolve(token, result)


def _resolve(future: asyncio.Future[object] | asyncio.Future[None], result: object = None) -> None:
    """Set the result or exception, unless the future is already done."""
    if future.done():
        return
    if isinstance(result, Exception):
        future.set_exception(result)
    else:
        future.set_result(result)  # type: ignore[arg-type]
