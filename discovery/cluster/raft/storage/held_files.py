"""Keeps small files open, so that they can be put back after they were deleted.

A node cannot start without its certificates, and may have the only CA key. An open file outlives its name, so the keys
need not stay in the memory of the process.
"""

import contextlib
import os
import stat
from collections.abc import Collection, Sequence
from pathlib import Path

from discovery.base.system import atomic_file


class HeldFiles:
    """Some files in a directory. All methods block, and may raise OSError.

    Args:
        needed: the names of the files whose loss is damage, once they have existed.
        patterns: glob patterns of others, which a command or an operator may delete. They come back only together with
            files that were lost at the same time.
        mutex: a lock, if one thread may call :meth:`delete` while another checks the files.
    """

    def __init__(
        self,
        directory: Path,
        needed: Collection[str] = (),
        patterns: Sequence[str] = (),
        mutex: contextlib.AbstractContextManager[object] | None = None,
    ) -> None:
        self._directory = directory
        self._needed = {directory / name for name in needed}
        self._patterns = patterns
        self._descriptors: dict[Path, int] = {}
        self._missing: set[Path] = set()
        self._mutex = mutex or contextlib.nullcontext()

    def damage(self) -> str:
        """Follow the files that were added, replaced or removed. Name a needed one that is gone, or return ""."""
        with self._mutex:
            matches = {path for pattern in self._patterns for path in self._directory.glob(pattern)}
            for path in filter(Path.is_file, matches | self._needed):
                with contextlib.suppress(FileNotFoundError, PermissionError):  # just deleted, or not the daemon's
                    self._hold(path)

            missing = {path for path in self._descriptors if not os.path.lexists(path)}
            if lost := missing & self._needed:
                return f"{min(lost)} was deleted"

            # A file is held for one more round, because its removal may be the start of `rm -r`.
            for path in missing & self._missing:
                os.close(self._descriptors.pop(path))
            self._missing = missing
            return ""

    def _hold(self, path: Path) -> None:
        held = self._descriptors.get(path)
        if held is not None and os.path.samestat(os.fstat(held), path.stat()):
            return
        self._descriptors[path] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        if held is not None:
            os.close(held)

    def delete(self, path: Path) -> None:
        """Delete a file for good."""
        with self._mutex:
            path.unlink(missing_ok=True)
            if path in self._descriptors:
                os.close(self._descriptors.pop(path))

    def restore(self) -> None:
        """Put back the files that are missing."""
        with self._mutex:
            for path, descriptor in self._descriptors.items():
                if not os.path.lexists(path):
                    _put_back(path, descriptor)

    def close(self) -> None:
        """Let go of all files."""
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])


def _put_back(path: Path, descriptor: int) -> None:
    status = os.fstat(descriptor)
    content = os.pread(descriptor, status.st_size, 0)
    path.parent.mkdir(mode=0o700, exist_ok=True)
    temporary = path.with_name(f".{path.name}.held")
    with atomic_file.staged(temporary, content, stat.S_IMODE(status.st_mode)):
        if not os.path.lexists(path):  # an operator may have put a new certificate there during the sync
            atomic_file.publish(temporary, path)
