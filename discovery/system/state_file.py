"""A small JSON file that one process writes, and that others may follow."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final, Generic, TypeVar

import msgspec

from discovery.system import atomic_file, syscalls

POLL_S: Final = 0.2
RENEW_S: Final = 5.0
_EVENT_BYTES: Final = 65_536
_IN_MOVED_TO: Final = 0x80  # sys/inotify.h

T = TypeVar("T", bound=msgspec.Struct)


class StateFile(Generic[T]):
    """The file at ``path``. While it is missing or damaged, ``value`` is the last good one, or else ``default``.

    Args:
        decode: replaces the plain JSON decoder.
    """

    def __init__(self, path: Path, default: T, decode: Callable[[bytes], T] | None = None) -> None:
        self._decode = decode or msgspec.json.Decoder(type(default)).decode
        self.path = path
        self.value = default
        self._stamp = (0, 0)
        self.refresh()

    def refresh(self) -> bool:
        """Read the file if it was written or touched since the last call, and return whether it was."""
        with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):
            status = self.path.stat()
            stamp = (status.st_ino, status.st_mtime_ns)
            if stamp != self._stamp:
                self.value = self._decode(self.path.read_bytes())
                self._stamp = stamp
                return True
        return False

    def save(self, value: T, *, durable: bool = True) -> None:
        """Replace the file, unless it has this value. Raises OSError."""
        if value != self.value or not self.path.exists():
            # The reader may be another user. The directory decides who that can be.
            atomic_file.write(self.path, msgspec.json.encode(value), atomic_file.PUBLIC, durable=durable)
            self.value = value


async def follow_directory(directory: Path, check: Callable[[], object]) -> None:
    """Call ``check`` as soon as a file in a directory is replaced, until canceled.

    Without a watch, as when the directory is missing or the user has no inotify instance left, this polls.
    """
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as stack:
        fd = -1
        with contextlib.suppress(OSError):
            fd = syscalls.inotify_init()
            stack.callback(os.close, fd)
            loop.add_reader(fd, _on_events, fd, check)
            stack.callback(loop.remove_reader, fd)
        while True:
            try:
                syscalls.inotify_add_watch(fd, directory, _IN_MOVED_TO)
                pause_s = RENEW_S  # the directory itself may be replaced
            except OSError:
                pause_s = POLL_S
            check()
            await asyncio.sleep(pause_s)


def _on_events(fd: int, check: Callable[[], object]) -> None:
    with contextlib.suppress(BlockingIOError):
        os.read(fd, _EVENT_BYTES)
    check()
