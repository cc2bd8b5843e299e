"""Liveness timestamps in a shared memory page, which let the supervisor detect a hung child.

A hung process neither exits nor closes anything, so its parent gets no signal. Instead, each child's main loop writes
the monotonic time to its own position at least once a second, and the parent polls the page. That is an inherited
memfd, so nothing can block. The end of the page carries the supervisor's metrics the other way.
"""

import contextlib
import mmap
import os
import struct
import time
from typing import Final

from discovery.base.system import syscalls

_NAME: Final = "pulses"  # the same in all releases, as is the layout of the page
_STAMP: Final = struct.Struct("=d")
_METRICS: Final = struct.Struct("=dQ")  # the supervisor's lag and dropped log lines
_METRICS_OFFSET: Final = mmap.PAGESIZE - _METRICS.size


class LivenessTable:
    """The parent's view of the page. Children inherit ``fd``."""

    def __init__(self) -> None:
        self.fd = syscalls.memfd_create(_NAME)
        os.ftruncate(self.fd, mmap.PAGESIZE)
        self._page = mmap.mmap(self.fd, mmap.PAGESIZE)

    def clear(self, position: int) -> None:
        """Reset a timestamp for a new process."""
        _STAMP.pack_into(self._page, position * _STAMP.size, 0.0)

    def publish(self, lag_s: float, dropped_lines: int) -> None:
        """Leave the supervisor's metrics for the child that serves them."""
        _METRICS.pack_into(self._page, _METRICS_OFFSET, lag_s, dropped_lines)

    def silent_s(self, position: int, now: float) -> float:
        """Return the seconds since a timestamp was updated, or 0 if it never was."""
        return silent_s(self._page, position, now)


def silent_s(page: mmap.mmap, position: int, now: float) -> float:
    """Return the seconds since a timestamp of a page was updated, or 0 if it never was."""
    updated_at: float = _STAMP.unpack_from(page, position * _STAMP.size)[0]
    return max(0.0, now - updated_at) if updated_at else 0.0


def page_of(pid: int) -> mmap.mmap | None:
    """Map the page to which a child writes. Return ``None`` if it has exited or cannot be inspected.

    A supervisor loses its own mapping when it executes itself again, but each child's mapping keeps a descriptor.
    """
    with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as descriptors:
        for descriptor in descriptors:
            with contextlib.suppress(FileNotFoundError):  # the child has just closed this one
                if os.readlink(descriptor).startswith(f"/memfd:{_NAME}"):
                    with open(descriptor, "rb") as file:
                        return mmap.mmap(file.fileno(), mmap.PAGESIZE, access=mmap.ACCESS_READ)
    return None


class LivenessStamp:
    """A child's timestamp, given on its command line as ``FD:POSITION``. An empty argument disables it."""

    def __init__(self, argument: str) -> None:
        self._page: mmap.mmap | None = None
        self._offset = 0
        if argument:
            fd, position = map(int, argument.split(":"))
            self._page, self._offset = mmap.mmap(fd, mmap.PAGESIZE), position * _STAMP.size
            os.close(fd)

    def supervisor_metrics(self) -> tuple[float, int]:
        """Return what the supervisor has passed to :meth:`LivenessTable.publish`."""
        return (0.0, 0) if self._page is None else _METRICS.unpack_from(self._page, _METRICS_OFFSET)

    def touch(self) -> None:
        """Record that the caller's loop is running."""
        if self._page is not None:
            _STAMP.pack_into(self._page, self._offset, time.monotonic())
