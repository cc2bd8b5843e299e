"""Signs of life: a page of memory in which each child of the supervisor keeps noting the time.

A process that hangs dies of nothing and closes nothing, so its parent does not hear of it. Here its main loop writes
the monotonic time into a slot of its own about once a second, and the parent looks. No message, no descriptor to wait
for, nothing that could block: the page is a memfd that the children inherit.
"""

from __future__ import annotations

import mmap
import os
import struct
import time
from typing import Final

INTERVAL_S: Final = 1.0  # how often a child notes the time
_SLOT: Final = struct.Struct("=d")
SLOTS: Final = mmap.PAGESIZE // _SLOT.size


class LivenessTable:
    """The parent's view of the page. ``fd`` is for children to inherit."""

    def __init__(self) -> None:
        self.fd = os.memfd_create("pulses")
        os.ftruncate(self.fd, mmap.PAGESIZE)
        self._page = mmap.mmap(self.fd, mmap.PAGESIZE)

    def clear(self, slot: int) -> None:
        """Forget what was noted: the next process begins."""
        _SLOT.pack_into(self._page, slot * _SLOT.size, 0.0)

    def silent_s(self, slot: int, now: float) -> float:
        """Seconds since its process last noted the time; 0 for one that has not begun to."""
        noted: float = _SLOT.unpack_from(self._page, slot * _SLOT.size)[0]
        return max(0.0, now - noted) if noted else 0.0


class LivenessSlot:
    """A child's slot, as the parent named it on the command line: ``FD:SLOT``; without one, nobody looks."""

    def __init__(self, named: str) -> None:
        self._page: mmap.mmap | None = None
        self._offset = 0
        if named:
            fd, slot = map(int, named.split(":"))
            self._page, self._offset = mmap.mmap(fd, mmap.PAGESIZE), slot * _SLOT.size
            os.close(fd)

    def touch(self) -> None:
        """Note that the caller's loop goes round."""
        if self._page is not None:
            _SLOT.pack_into(self._page, self._offset, time.monotonic())
