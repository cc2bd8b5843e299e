"""Keeps copies of small files, so that they can be put back after they were deleted or truncated.

A node cannot start without its certificates, and may have the only CA key. The copies are files in memory, so the keys
need not stay in the address space of the process.
"""

import contextlib
import os
import re
import stat
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from discovery.base.credentials.pem_files import in_memory
from discovery.base.system import atomic_file

_PEM_START: Final = b"-----BEGIN "
_CUT_STARTS: Final = tuple(b"\n" + _PEM_START[:length] for length in range(1, len(_PEM_START)))
_PEM_END: Final = re.compile(rb"-----END [^\n]*?-----")


class _Copy:
    """The last content of a file that was whole."""

    def __init__(self, content: bytes, mode: int) -> None:
        self._stack = contextlib.ExitStack()
        self._path = Path(self._stack.enter_context(in_memory(content)))
        self.mode = stat.S_IMODE(mode)

    def read(self) -> bytes:
        return self._path.read_bytes()

    def close(self) -> None:
        self._stack.close()


class HeldFiles:
    """Some files in a directory. All methods block, and may raise OSError.

    Args:
        needed: the names of the files whose loss is damage, once they have existed.
        patterns: glob patterns of others, which a command or an operator may delete. They come back only together with
            files that were lost at the same time, or if they are truncated.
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
        self._copies: dict[Path, _Copy] = {}
        self._stamps: dict[Path, tuple[int, int, int]] = {}  # of the files when they were copied
        self._missing: set[Path] = set()
        self._mutex = mutex or contextlib.nullcontext()

    def damage(self) -> str:
        """Follow the files that were added, replaced or removed. Name one that must be put back, or return ""."""
        with self._mutex:
            matches = {path for pattern in self._patterns for path in self._directory.glob(pattern)}
            for path in filter(Path.is_file, matches | self._needed):
                with contextlib.suppress(FileNotFoundError, PermissionError):  # just deleted, or not the daemon's
                    self._hold(path)

            missing = {path for path in self._copies if not os.path.lexists(path)}
            if lost := missing & self._needed:
                return f"{min(lost)} was deleted"
            if truncated := list(filter(self._is_truncated, self._copies)):
                return f"{min(truncated)} was truncated"

            # A file is held for one more round, because its removal may be the start of `rm -r`.
            for path in missing & self._missing:
                self._forget(path)
            self._missing = missing
            return ""

    def _hold(self, path: Path) -> None:
        status = path.stat()
        if self._stamps.get(path) == _stamp(status):
            return
        content = path.read_bytes()
        if _is_whole(content, self._copies[path].read() if path in self._copies else b""):
            copy = _Copy(content, status.st_mode)
            self._forget(path)
            self._copies[path] = copy
            self._stamps[path] = _stamp(status)

    def _is_truncated(self, path: Path) -> bool:
        """Return whether a file has only the start of its copy. Any other content is an operator's, and must stay."""
        try:
            if self._stamps[path] == _stamp(path.stat()):
                return False
            content = path.read_bytes()
        except FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError:
            return False
        before = self._copies[path].read()
        return before.startswith(content.strip()) and not _is_whole(content, before)

    def _forget(self, path: Path) -> None:
        if path in self._copies:
            self._copies.pop(path).close()
            del self._stamps[path]

    def delete(self, path: Path) -> None:
        """Delete a file for good."""
        with self._mutex:
            path.unlink(missing_ok=True)
            self._forget(path)

    def restore(self) -> None:
        """Put back the files that are missing or truncated."""
        with self._mutex:
            for path in filter(self._is_lost, self._copies):
                self._put_back(path)

    def _is_lost(self, path: Path) -> bool:
        return not os.path.lexists(path) or self._is_truncated(path)

    def _put_back(self, path: Path) -> None:
        copy = self._copies[path]
        target = path.resolve()  # a link to a truncated file stays a link
        target.parent.mkdir(mode=0o700, exist_ok=True)
        temporary = target.with_name(f".{target.name}.held")
        with atomic_file.staged(temporary, copy.read(), copy.mode):
            if self._is_lost(path):  # an operator may have put a new certificate there during the sync
                atomic_file.publish(temporary, target)

    def close(self) -> None:
        """Let go of all files."""
        for path in list(self._copies):
            self._forget(path)


def _stamp(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_ino, status.st_size, status.st_ctime_ns


def _is_whole(content: bytes, before: bytes) -> bool:
    """Return whether the new content of a file could load, judging by what it had before."""
    if not content.strip():
        return False
    if before.lstrip().startswith(_PEM_START):  # a bundle may lose whole certificates
        starts = content.count(_PEM_START)
        return starts > 0 and starts == len(_PEM_END.findall(content)) and not content.endswith(_CUT_STARTS)
    rest = before.removeprefix(content)
    ends_within_line = before.startswith(content) and not content.endswith(b"\n") and rest[:1].strip()
    return not ends_within_line
