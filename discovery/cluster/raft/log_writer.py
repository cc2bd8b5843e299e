"""The thread that writes the Raft log, and checks between two writes that the node's files are still there."""

import asyncio
import contextlib
import queue
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from discovery.base.errors import DiskFull
from discovery.cluster.raft.protocol.types import SaveSnapshot

CHECK_INTERVAL_S: Final = 1.0


class Storage(Protocol):
    """The files of a node; see :class:`.storage.keeper.Keeper`. The methods block."""

    is_damaged: bool
    """Whether the files lack part of the state."""

    def write(self, batch: bytes) -> None:
        """Append a batch to the log and sync it."""

    def check(self) -> None:
        """Update :attr:`is_damaged`."""

    def rewrite(self, snapshot: SaveSnapshot | None) -> None:
        """Write all files again."""


class LogWriter:
    """A thread that writes batches in order. Writes never overlap, so this is cheaper and steadier than a pool.

    Args:
        on_written: called in the event loop after each write, with the error if the disk is full, or else ``None``.
            Any other failure ends the process.
        on_damaged: called in the event loop after each check that finds the files damaged.
    """

    def __init__(
        self,
        storage: Storage,
        on_written: Callable[[DiskFull | None], None],
        on_damaged: Callable[[], None],
        fatal: Callable[[str, BaseException], object],
    ) -> None:
        self._storage = storage
        self._on_written = on_written
        self._on_damaged = on_damaged
        self._fatal = fatal
        self._work: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._loop = asyncio.get_running_loop()
        self._thread = threading.Thread(target=self._run, name="log writer", daemon=True)
        self._thread.start()

    def write(self, batch: bytes) -> None:
        """Queue a batch."""
        self._work.put(partial(self._write, self._storage.write, batch))

    def rewrite(self, snapshot: SaveSnapshot | None) -> None:
        """Queue a write of all files."""
        self._work.put(partial(self._write, self._storage.rewrite, snapshot))

    async def check(self, timeout_s: float) -> None:
        """Check the files now, and wait for that unless the disk hangs."""
        is_checked = asyncio.Event()
        self._work.put(self._check)
        self._work.put(partial(self._loop.call_soon_threadsafe, is_checked.set))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(is_checked.wait(), timeout_s)

    def close(self, timeout_s: float) -> None:
        """Finish the queued writes and stop the thread."""
        self._work.put(None)
        self._thread.join(timeout_s)

    def _run(self) -> None:
        check_at = time.monotonic()
        try:
            while not self._loop.is_closed():
                wait_s = check_at - time.monotonic()
                if wait_s <= 0:
                    self._check()
                    check_at = time.monotonic() + CHECK_INTERVAL_S
                    continue
                try:
                    work = self._work.get(timeout=wait_s)
                except queue.Empty:
                    continue
                if work is None:
                    return
                work()
        except BaseException as error:
            if not self._loop.is_closed():
                self._fatal("cannot write the Raft log", error)

    def _write[T](self, write: Callable[[T], None], content: T) -> None:
        disk_full: DiskFull | None = None
        try:
            write(content)
        except DiskFull as error:
            disk_full = error
        self._loop.call_soon_threadsafe(self._on_written, disk_full)

    def _check(self) -> None:
        self._storage.check()
        if self._storage.is_damaged:
            self._loop.call_soon_threadsafe(self._on_damaged)
