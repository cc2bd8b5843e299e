"""A small JSON file that one process writes, and that others may read."""

import contextlib
from collections.abc import Callable
from pathlib import Path

import msgspec

from discovery.base.system import atomic_file


class StateFile[T]:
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
