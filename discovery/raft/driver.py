"""The one task that drives the engine: receive, step, send, sync, send the rest, answer; then sleep until woken.

The order within a pass is the heart of durability and belongs to the engine's contract (:mod:`.types`). Blocking
work is done by threads: one writes the log, others write and load snapshots. An exception in a pass or a failed sync
ends the process at once, by ``os._exit``: what is in memory may not be what is on the disk any more.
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
from discovery.raft.protocol import messages as codec
from discovery.raft.protocol.types import EngineAPI, Job, Machine, Output, SnapshotStore, run_job

_log: Final = logging.getLogger(__name__)
_CLOSE_TIMEOUT_S: Final = 5.0
_FATAL_LOG_TIMEOUT_S: Final = 1.0
_SWITCH_INTERVAL_S: Final = 0.001


class WritableLog(Protocol):
    """The log, as far as the writing thread needs it."""

    def write(self, batch: bytes) -> None:
        """Append and sync; blocks."""


class PeerTransport(Protocol):
    """The transport, as far as the driver needs it."""

    def send(self, peer: str, frames: list[bytes]) -> bool:
        """Hand frames to the stream of the peer."""

    def mark_processed(self) -> None:
        """All that was received is done."""


def abort_process(what: str, error: BaseException) -> NoReturn:
    """Log and exit with code 1, now: no handler, no flush of half-true state."""
    # Whatever blocks the log (a full pipe, a lock that another thread holds) must not keep this process alive.
    last = threading.Timer(_FATAL_LOG_TIMEOUT_S, os._exit, (1,))
    last.daemon = True
    last.start()
    _log.critical("%s: the node stops at once", what, exc_info=error)
    for handler in (*logging.getLogger().handlers, *logging.getLogger("discovery").handlers):
        handler.flush()
    os._exit(1)


class LogWriter:
    """A thread that writes batches in order; cheaper and steadier than a pool for something that never overlaps."""

    def __init__(self, wal: WritableLog, fatal: Callable[[str, BaseException], object]) -> None:
        self._wal = wal
        self._fatal = fatal
        self._batches: queue.SimpleQueue[tuple[bytes, asyncio.Future[None]] | None] = queue.SimpleQueue()
        self._loop = asyncio.get_running_loop()
        self._thread = threading.Thread(target=self._run, name="log writer", daemon=True)
        self._thread.start()

    def write(self, batch: bytes) -> asyncio.Future[None]:
        """Done when the batch is on the disk; raises DiskFull. Any other failure ends the process instead."""
        done: asyncio.Future[None] = self._loop.create_future()
        self._batches.put((batch, done))
        return done

    def close(self) -> None:
        """Finish what was given and end the thread."""
        self._batches.put(None)
        self._thread.join(_CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        while (work := self._batches.get()) is not None:
            batch, done = work
            full: DiskFull | None = None
            try:
                self._wal.write(batch)
            except DiskFull as error:
                full = error
            except BaseException as error:
                self._fatal("the log cannot be written", error)
                return
            self._loop.call_soon_threadsafe(_resolve, done, full)


class Driver:
    """Runs an engine.

    Args:
        stream: where frames go.
        fatal: what ends the process (a test gives another).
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
        # A thread that builds a snapshot must not keep the loop waiting for 5 ms whenever it wants to go on.
        sys.setswitchinterval(min(sys.getswitchinterval(), _SWITCH_INTERVAL_S))
        self._writer = LogWriter(wal, fatal)
        self._workers = ThreadPoolExecutor(2, "snapshot")
        self._jobs: set[asyncio.Future[object]] = set()
        self._wakeup = asyncio.Event()
        self._stopping = False
        self._epochs: dict[str, int] = {}
        self._pass_waiters: list[asyncio.Future[None]] = []
        self._task: asyncio.Task[None] | None = None
        self.after_pass: Callable[[], None] = _noop
        """Called when a pass has ended, with what it wrote on the disk."""
        self.passes = 0
        self._disk_full = False
        self.disk_full_count = 0
        self.syncs = 0
        self.sync_s = 0.0
        self.pass_s_max = 0.0
        self._sync_started_at: float | None = None

    def start(self) -> None:
        """Begin."""
        self._task = self._loop.create_task(self._run(), name="raft driver")

    async def stop(self) -> None:
        """Stop after a last pass that writes the commit index. Wait up to :data:`_CLOSE_TIMEOUT_S` for running jobs."""
        self._stopping = True
        self.wake()
        if self._task is not None:
            await asyncio.wait([self._task])
        await self._loop.run_in_executor(None, self._writer.close)
        self._workers.shutdown(wait=False, cancel_futures=True)
        if self._jobs:  # whoever uses the directory next clears away what is unfinished
            await asyncio.wait(self._jobs, timeout=_CLOSE_TIMEOUT_S)

    async def next_pass(self) -> None:
        """Return when a pass has ended that is not over yet."""
        watcher: asyncio.Future[None] = self._loop.create_future()
        self._pass_waiters.append(watcher)
        await watcher

    @property
    def pending_sync_s(self) -> float:
        """Seconds since the write that is under way was given to the disk; 0 when none is."""
        return 0.0 if self._sync_started_at is None else self._clock() - self._sync_started_at

    # -- events ---------------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Something was given to the engine: run a pass soon."""
        self._wakeup.set()

    def receive(self, peer: str, message: codec.RaftMessage) -> None:
        """A Raft message of a member."""
        self._engine.receive(peer, message)
        self._wakeup.set()

    def connected(self, peer: str, incarnation: str = "") -> None:
        """A stream to a node of this cluster begins."""
        self._epochs[peer] = self._epochs.get(peer, 0) + 1
        self._engine.connected(peer, incarnation)
        self._wakeup.set()

    def disconnected(self, peer: str, hint: bool) -> None:
        """It ended."""
        self._epochs[peer] = self._epochs.get(peer, 0) + 1
        self._engine.disconnected(peer, hint)
        self._wakeup.set()

    # -- the loop ---------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        try:
            while not self._stopping:
                # One turn of the loop for the others first: whoever was just answered can join this pass's batch.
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
        begin = self._clock()
        output = self._engine.step()
        self._send(output.early, epochs)
        for job in output.jobs:
            self._start_job(job)
        self.passes += 1
        self.pass_s_max = max(self.pass_s_max, self._clock() - begin)
        if output.batch is None or await self._sync(output.batch):
            self._engine.synced()
            self._send(output.late, epochs)
        _resolve_futures(output)
        self.after_pass()
        watchers, self._pass_waiters = self._pass_waiters, []
        for watcher in watchers:
            _resolve(watcher)

    async def _sync(self, batch: bytes) -> bool:
        """Whether the batch is on the disk; without room the engine is told instead, and nothing of it is sent."""
        begin = self._sync_started_at = self._clock()
        try:
            await self._writer.write(batch)
        except DiskFull as error:
            self.disk_full_count += 1
            if not self._disk_full:
                _log.error("no writes, no votes and no leadership for now: %s", error.detail)
            self._disk_full = True
            self._engine.sync_failed(error.detail)
            return False
        finally:
            self._sync_started_at = None
        if self._disk_full:
            _log.warning("the disk has room again: this node takes part as before")
        self._disk_full = False
        self.syncs += 1
        self.sync_s += self._clock() - begin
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

    def _send(self, messages: Iterable[tuple[str, codec.RaftMessage]], epochs: dict[str, int]) -> None:
        """Send, a write a peer; what was meant for a stream that ended since the pass began is dropped with it."""
        if not messages:
            return
        encoded: dict[int, bytes] = {}
        frames: dict[str, list[bytes]] = {}
        for peer, message in messages:
            if self._epochs.get(peer) != epochs.get(peer):
                continue
            frame = encoded.get(id(message))
            if frame is None:
                frame = encoded[id(message)] = codec.frame(codec.encode(message))
            frames.setdefault(peer, []).append(frame)
        for peer, group in frames.items():
            self._transport.send(peer, group)

    # -- jobs -------------------------------------------------------------------------------------------------------

    def _start_job(self, job: Job) -> None:
        work = self._loop.run_in_executor(self._workers, run_job, job, self._snapshots, self._machine)
        self._jobs.add(work)
        work.add_done_callback(lambda done: self._on_job_done(job, done))

    def _on_job_done(self, job: Job, done: asyncio.Future[object]) -> None:
        self._jobs.discard(done)
        if done.cancelled():
            return
        error = done.exception()
        if isinstance(error, DiskFull):
            _log.error("a snapshot cannot be kept for now; it is tried again: %s", error.detail)
        elif error is not None and not isinstance(error, CorruptData):
            self._fatal("a snapshot cannot be written or loaded", error)
            return
        self._engine.job_done(job, error if error is not None else done.result())
        self._wakeup.set()


def _noop() -> None:
    """Nobody asked."""


def _resolve_futures(output: Output) -> None:
    for answers in (output.resolved, output.confirmed, output.readable):
        for token, result in answers:
            if not isinstance(token, asyncio.Future):
                raise InvalidInput(f"the engine answered a token that is none: {token!r}")
            _resolve(token, result)


def _resolve(future: asyncio.Future[object] | asyncio.Future[None], result: object = None) -> None:
    """Give the result to whoever still waits."""
    if future.done():
        return
    if isinstance(result, Exception):
        future.set_exception(result)
    else:
        future.set_result(result)  # type: ignore[arg-type]
