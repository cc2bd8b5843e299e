"""Use a disk from code that cannot await, without waiting for a disk that hangs.

This module does without asyncio, because the supervisor and the DNS workers import it.
"""

import contextlib
import errno
import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import Final

WAIT_S: Final = 0.1  # well below the pause that makes a node lose its leadership
IDLE_S: Final = 10.0


def no_response() -> TimeoutError:
    """Return the error for a disk that hangs."""
    return TimeoutError(errno.ETIMEDOUT, "the disk does not respond")


def start_thread(name: str, run: Callable[[], None]) -> bool:
    """Start a thread that does not delay the exit. Return false if the process table is full.

    It takes no signals. Otherwise it would get those that the main thread blocks in order to keep them across an exec.
    """
    with contextlib.ExitStack() as stack:
        if sys.platform != "win32":  # the client runs there too, without signal masks
            previous = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, previous)
        try:
            threading.Thread(target=run, name=name, daemon=True).start()
        except RuntimeError:
            return False
    return True


class _Job:
    def __init__(self, action: Callable[[], object]) -> None:
        self._action = action
        self.done = threading.Event()
        self.error: Exception | None = None

    def run(self) -> None:
        try:
            self._action()
        except Exception as error:  # the caller raises it, if it still waits
            self.error = error
        del self._action  # the idle thread must not keep the action's owner alive
        self.done.set()


class DiskThread:
    """A thread for one recurring job, such as saving a file. It ends while there is nothing to do."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._reset()

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._next: _Job | None = None
        self._last: _Job | None = None
        self._has_thread = False
        self._thread: threading.Thread | None = None
        self._is_ending = False

    def run(self, action: Callable[[], object], wait_s: float = WAIT_S) -> None:
        """Call ``action`` in the thread, and raise what it raises.

        Only the first call that meets a hanging disk waits. Once the disk is back, the newest action runs.

        Raises:
            TimeoutError: it has not finished yet. This is an OSError.
        """
        if self._pid != os.getpid():  # a client has forked, and the thread has stayed with its parent
            self._reset()
        is_busy = self._last is not None and not self._last.done.is_set()
        if not (job := self._submit(action)).done.wait(0 if is_busy else wait_s):
            raise no_response()
        if job.error is not None:
            raise job.error

    def end(self) -> None:
        """End the thread now, unless the disk hangs. A later job starts another."""
        if self._pid != os.getpid() or self._thread is None:
            return
        with self._changed:
            self._is_ending = True
            self._changed.notify()
        self._thread.join(WAIT_S)

    def _submit(self, action: Callable[[], object]) -> _Job:
        job = self._last = _Job(action)
        with self._changed:
            self._is_ending = False
            self._has_thread = self._has_thread or start_thread(self._name, self._work)
            if self._has_thread:
                self._next = job
                self._changed.notify()
                return job
        job.run()  # a full process table must not stop the job, and the disk probably works
        return job

    def _work(self) -> None:
        self._thread = threading.current_thread()
        while job := self._take():
            job.run()

    def _take(self) -> _Job | None:
        with self._changed:
            self._changed.wait_for(lambda: self._next or self._is_ending, IDLE_S)
            job, self._next = self._next, None
            self._has_thread = job is not None
            return job
