"""A bounded queue between a process and its log, so that a hanging disk or log reader stops nothing.

``logging.handlers.QueueListener`` does not fit. Its queue drops the newest lines, which explain a crash, and it waits
without a limit when it stops.
"""

import contextlib
import fcntl
import os
import select
import stat
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from discovery.base.system.disk_thread import start_thread

BYTES_MAX: Final = 2**20
FLUSH_S: Final = 0.8
LAST_BYTES: Final = 32 * 1024  # what a process that is about to end still tries to give to a slow reader


class LogQueue:
    """The lines that wait for a descriptor. When it is full, it drops the oldest.

    Attributes:
        dropped: the number of lines that were dropped, or that the descriptor has refused.
        describe_gap: returns the line that stands in for so many dropped ones.
    """

    def __init__(self, fd: int) -> None:
        self.dropped = 0
        self.describe_gap: Callable[[int], bytes] = lambda count: b""
        self._fd = fd
        self._lines: deque[bytes] = deque()
        self._bytes = 0
        self._reported = 0  # of the dropped lines
        self._writing_since: float | None = None
        self._changed = threading.Condition()  # reentrant, because a signal handler or a finalizer may log
        self._has_thread = False
        self._is_appending = False

    def start(self) -> bool:
        """Start the writer, unless it runs. Return false if the process table is full."""
        with self._changed:
            self._has_thread = self._has_thread or start_thread("log", self._run)
            return self._has_thread

    def put(self, line: bytes) -> None:
        """Queue a line with its end."""
        if not self.start():
            self._write([line])  # better a small risk of waiting than no log at all
            return
        with self._changed:
            self._lines.append(line)
            self._bytes += len(line)
            self._trim(BYTES_MAX)
            self._changed.notify_all()

    def blocked_s(self) -> float:
        """Return for how long the current write has lasted."""
        since = self._writing_since
        return 0.0 if since is None else time.monotonic() - since

    def flush(self) -> None:
        """Wait at most :data:`FLUSH_S` until all is written. If the reader is slow, the last lines go first."""
        with self._changed:
            if not self._changed.wait_for(self._is_empty, FLUSH_S / 2):
                self._trim(LAST_BYTES)
                self._changed.wait_for(self._is_empty, FLUSH_S / 2)

    def _is_empty(self) -> bool:
        return not self._lines and self._writing_since is None

    def _trim(self, bytes_max: int) -> None:
        while self._bytes > bytes_max and len(self._lines) > 1:
            self._bytes -= len(self._lines.popleft())
            self.dropped += 1

    def _run(self) -> None:
        self._is_appending = _make_appending(self._fd)
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines)
                batch = self._take()
                dropped = self.dropped
                self._writing_since = time.monotonic()
            if dropped > self._reported and self._send(self.describe_gap(dropped - self._reported)):
                self._reported = dropped
            self._write(batch)
            with self._changed:
                self._writing_since = None
                self._changed.notify_all()

    def _take(self) -> list[bytes]:
        """Remove as many lines as a pipe takes in one piece, so that those of other processes cannot split one."""
        batch = [self._lines.popleft()]
        size = len(batch[0])
        while self._lines and size + len(self._lines[0]) <= select.PIPE_BUF:
            size += len(self._lines[0])
            batch.append(self._lines.popleft())
        self._bytes -= size
        return batch

    def _write(self, lines: list[bytes]) -> None:
        if not self._send(b"".join(lines)):
            with self._changed:
                self.dropped += len(lines)

    def _send(self, data: bytes) -> bool:
        while data:
            try:
                written = os.pwrite(self._fd, data, 0) if self._is_appending else os.write(self._fd, data)
                data = data[written:]
            except BlockingIOError:  # another program has made the shared descriptor non-blocking
                select.select([], [self._fd], [])
            except OSError:
                return False
        return True


def _make_appending(fd: int) -> bool:
    """Return whether ``pwrite`` now appends to a file, as Linux does with O_APPEND.

    All processes of a daemon share the file's position. A ``write`` that hangs keeps that locked, and no new process
    could start, because Python asks for the position.
    """
    with contextlib.suppress(OSError):
        if sys.platform == "linux" and stat.S_ISREG(os.fstat(fd).st_mode):
            fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) | os.O_APPEND)
            return True
    return False
