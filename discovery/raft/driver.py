"""The asyncio task that performs the I/O for the Raft engine, like the Ready loop of etcd's raft library.

One iteration of its loop is a *pass*:

1. Step the engine, and send the messages that need no sync (``Output.early``), such as appends.
2. Write and sync the log.
3. Send the messages that had to wait for the sync (``Output.late``): votes and acknowledgments.
4. Resolve the futures of finished writes, leadership confirmations and reads, and sleep until the next event.

Durability depends on this order, which :mod:`.protocol.types` specifies. Blocking work runs in threads: one writes the
log, and others write and load snapshots. An exception in a pass or a failed sync ends the process at once with
``os._exit``, because memory and disk may no longer agree.
"""

from __future__ import annotations

import asyncio
import logging
import os
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NoReturn, Protocol

from discovery.errors import CorruptData, DiskFull, InvalidInput
from discovery.raft.protocol import messages
from discovery.raft.protocol.types import EngineAPI, Job, Machine, Output, SnapshotStore, run_job

_log: Final = logging.getLogger(__name__)
_CLOSE_TIMEOUT_S: Final = 5.0
_FATAL_LOG_TIMEOUT_S: Final = 1.0
_SWITCH_INTERVAL_S: Final = 0.001


class WritableLog(Protocol):
    """The part of the log that the writer thread uses."""

    def write(self, batch: bytes) -> None:
        """Append a batch and sync it (blocking)."""


class PeerTransport(Protocol):
    """The part of the transport that the driver uses."""

    def send(self, peer: str, frames: list[bytes]) -> bool:
        """Send frames on the connection to ``peer``."""

    def mark_processed(self) -> None:
        """Report that all received messages are processed, so that paused connections resume reading."""


def abort_process(operation: str, error: BaseException) -> NoReturn:
    """Log the failure and exit with code 1 immediately, without exit handlers that could write inconsistent state."""
    # Blocked logging (a full pipe, or a lock held by another thread) must not keep the process alive.
    exit_timer = threading.Timer(_FATAL_LOG_TIMEOUT_S, os._exit, (1,))
    exit_timer.daemon = True
    exit_timer.start()
    _log.critical("fatal error, stopping the node: %s", operation, exc_info=error)
    for handler in (*logging.getLogger().handlers, *logging.getLogger("discovery").handlers):
        handler.flush()
    os._exit(1)


class LogWriter:
    """A thread that writes batches in order. Writes never overlap, so this is cheaper and steadier than a pool."""

    def __init__(self, wal: WritableLog, fatal: Callable[[str, BaseException], object]) -> None:
        self._wal = wal
        self._fatal = fatal
        self._batches: queue.SimpleQueue[tuple[bytes, asyncio.Future[None]] | None] = queue.SimpleQueue()
        self._loop = asyncio.get_running_loop()
        self._thread = threading.Thread(target=self._run, name="log writer", daemon=True)
        self._thread.start()

    def write(self, batch: bytes) -> asyncio.Future[None]:
        """Queue a batch and return a future that completes when it is durable.

        The future raises DiskFull if the disk is full. Any other failure ends the process.
        """
        future: asyncio.Future[None] = self._loop.create_future()
        self._batches.put((batch, future))
        return future

    def close(self) -> None:
        """Finish the queued writes and stop the thread."""
        self._batches.put(None)
        self._thread.join(_CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        while (work := self._batches.get()) is not None:
            batch, future = work
            disk_full: DiskFull | None = None
            try:
                self._wal.write(batch)
            except DiskFull as error:
                disk_full = error
            except BaseException as error:
                self._fatal("cannot write the Raft log", error)
                return
            self._loop.call_soon_threadsafe(_resolve, future, disk_full)


class Driver:
    """The event loop side of an engine: it runs passes and performs their I/O.

    Args:
        transport: sends frames to peers.
        fatal: ends the process; tests replace it.
    """

    def __init__(
        self,
        engine: EngineAPI,
        wal: WritableLog,
        snapshots: SnapshotStore,
        machine: Machine,
        transport: PeerTransport,
        *,
        clock: Callable[[], float] = time.monotonic,
        fatal: Callable[[str, BaseException], object] = abort_process,
    ) -> None:
        self._engine, self._snapshots, self._machine, self._transport = engine, snapshots, machine, transport
        self._clock, self._fatal = clock, fatal
        self._loop = asyncio.get_running_loop()
        # By default a thread that builds a snapshot would hold the GIL, and block the event loop, for 5 ms at a time.
        sys.setswitchinterval(min(sys.getswitchinterval(), _SWITCH_INTERVAL_S))
        self._writer = LogWriter(wal, fatal)
        self._workers = ThreadPoolExecutor(2, "snapshot")
        self._jobs: set[asyncio.Future[object]] = set()
        self._wakeup = asyncio.Event()
        self._stopping = False
        self._epochs: dict[str, int] = {}  # per peer; incremented at each connect and disconnect
        self._pass_waiters: list[asyncio.Future[None]] = []
        self._task: asyncio.Task[None] | None = None
        self.after_pass: Callable[[], None] = _noop
        """Called after each pass and its sync."""
        self.passes = 0
        self._disk_full = False
        self.disk_full_count = 0
        self.syncs = 0
        self.sync_s = 0.0
        self.pass_s_max = 0.0
        self._sync_started_at: float | None = None

    def start(self) -> None:
        """Start the driver task."""
        self._task = self._loop.create_task(self._run(), name="raft driver")

    async def stop(self) -> None:
        """Stop after a last pass that writes the commit index. Wait up to :data:`_CLOSE_TIMEOUT_S` for running jobs."""
        self._stopping = True
        self.wake()
        if self._task is not None:
            await asyncio.wait([self._task])
        await self._loop.run_in_executor(None, self._writer.close)
        self._workers.shutdown(wait=False, cancel_futures=True)
        if self._jobs:  # the next process to use the directory would delete their unfinished files
            await asyncio.wait(self._jobs, timeout=_CLOSE_TIMEOUT_S)

    async def next_pass(self) -> None:
        """Wait until the current or next pass ends."""
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._pass_waiters.append(waiter)
        await waiter

    @property
    def pending_sync_s(self) -> float:
        """Seconds that the current log write has been in progress; 0 if there is none."""
        return 0.0 if self._sync_started_at is None else self._clock() - self._sync_started_at

    # -- events ---------------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Run a pass soon, because the engine has a new event."""
        self._wakeup.set()

    def receive(self, peer: str, message: messages.RaftMessage) -> None:
        """Pass a Raft message to the engine."""
        self._engine.receive(peer, message)
        self._wakeup.set()

    def connected(self, peer: str, incarnation: str = "") -> None:
        """Report a new connection to a node of this cluster. ``incarnation`` is the id of its data directory."""
        self._epochs[peer] = self._epochs.get(peer, 0) + 1
        self._engine.connected(peer, incarnation)
        self._wakeup.set()

    def disconnected(self, peer: str, closed_by_peer: bool) -> None:
        """Report a lost connection. If the peer closed it, its process may be dead."""
        self._epochs[peer] = self._epochs.get(peer, 0) + 1
        self._engine.disconnected(peer, closed_by_peer)
        self._wakeup.set()

    # -- the loop ---------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        try:
            while not self._stopping:
                # Yield first, so that callers that just got a result can add their next write to this batch.
                await asyncio.sleep(0)
                self._wakeup.clear()
                await self._run_pass()
                await self._wait_for_work()
            self._engine.flush_commit()
            await self._run_pass()
        except Exception as error:
            self._fatal("the Raft driver failed", error)

    async def _run_pass(self) -> None:
        self._transport.mark_processed()
        epochs = dict(self._epochs)
        started_at = self._clock()
        output = self._engine.step()
        self._send(output.early, epochs)
        for job in output.jobs:
            self._start_job(job)
        self.passes += 1
        self.pass_s_max = max(self.pass_s_max, self._clock() - started_at)
        if output.batch is None or await self._sync(output.batch):
            self._engine.synced()
            self._send(output.late, epochs)
        _resolve_futures(output)
        self.after_pass()
        waiters, self._pass_waiters = self._pass_waiters, []
        for waiter in waiters:
            _resolve(waiter)

    async def _sync(self, batch: bytes) -> bool:
        """Write the batch and return whether it is durable. If the disk is full, notify the engine instead."""
        started_at = self._sync_started_at = self._clock()
        try:
            await self._writer.write(batch)
        except DiskFull as error:
            self.disk_full_count += 1
            if not self._disk_full:
                _log.error(
                    "cannot write the Raft log; this node will not vote, lead or accept writes: %s", error.detail
                )
            self._disk_full = True
            self._engine.sync_failed(error.detail)
            return False
        finally:
            self._sync_started_at = None
        if self._disk_full:
            _log.warning("disk space is available again; resuming normal operation")
        self._disk_full = False
        self.syncs += 1
        self.sync_s += self._clock() - started_at
        return True

    async def _wait_for_work(self) -> None:
        if self._wakeup.is_set():
            return
        delay = self._engine.next_deadline() - self._clock()
        if delay <= 0:
            return
        timer = self._loop.call_later(delay, self._wakeup.set) if delay < float("inf") else None
        await self._wakeup.wait()
        if timer is not None:
            timer.cancel()

    def _send(self, outgoing: Iterable[tuple[str, messages.RaftMessage]], epochs: dict[str, int]) -> None:
        """Send messages with one write per peer. Drop those whose connection ended after the pass started."""
        if not outgoing:
            return
        encoded: dict[int, bytes] = {}
        frames: dict[str, list[bytes]] = {}
        for peer, message in outgoing:
            if self._epochs.get(peer) != epochs.get(peer):
                continue
            frame = encoded.get(id(message))
            if frame is None:
                frame = encoded[id(message)] = messages.frame(messages.encode(message))
            frames.setdefault(peer, []).append(frame)
        for peer, group in frames.items():
            self._transport.send(peer, group)

    # -- jobs -------------------------------------------------------------------------------------------------------

    def _start_job(self, job: Job) -> None:
        work = self._loop.run_in_executor(self._workers, run_job, job, self._snapshots, self._machine)
        self._jobs.add(work)
        work.add_done_callback(lambda done: self._on_job_done(job, done))

    def _on_job_done(self, job: Job, future: asyncio.Future[object]) -> None:
        self._jobs.discard(future)
        if future.cancelled():
            return
        error = future.exception()
        if isinstance(error, DiskFull):
            _log.error("cannot store a snapshot, will retry: %s", error.detail)
        elif error is not None and not isinstance(error, CorruptData):
            self._fatal("cannot write or load a snapshot", error)
            return
        self._engine.job_done(job, error if error is not None else future.result())
        self._wakeup.set()


def _noop() -> None:
    """Do nothing; the default for ``after_pass``."""


def _resolve_futures(output: Output) -> None:
    for results in (output.resolved, output.confirmed, output.readable):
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
