"""A small JSON file that one process writes, and that others may read."""

import contextlib
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from discovery.base.system import atomic_file

logger: Final = logging.getLogger(__name__)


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
        self._size = 0  # of the file that had ``value``, if there was one
        self.refresh()

    def refresh(self) -> bool:
        """Read the file if it was written or touched since the last call, and return whether it was."""
        with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):
            status = self.path.stat()
            stamp = (status.st_ino, status.st_mtime_ns)
            if stamp != self._stamp:
                self.value = self._decode(self.path.read_bytes())
                self._stamp = stamp
                self._size = status.st_size
                return True
        return False

    def is_lost(self) -> bool:
        """Return whether the file has been deleted or truncated since it was last read or saved."""
        try:
            return self.path.stat().st_size < self._size
        except FileNotFoundError, NotADirectoryError:
            return self._size > 0
        except OSError:  # a failed disk shows at the next write
            return False

    def save(self, value: T, *, durable: bool = True) -> None:
        """Replace the file, unless it has this value. Raises OSError."""
        is_lost = self.is_lost()
        if value != self.value or is_lost or not self.path.exists():
            content = msgspec.json.encode(value)
            # The reader may be another user. The directory decides who that can be.
            atomic_file.write(self.path, content, atomic_file.PUBLIC, durable=durable)
            self.value = value
            self._size = len(content)
        if is_lost:
            logger.warning("wrote %s again from memory, because it was deleted or truncated", self.path)
