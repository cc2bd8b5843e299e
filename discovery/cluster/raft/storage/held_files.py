"""Keeps small files open, so that they can be put back after their directory was deleted.

A node cannot start without its certificates, and may have the only CA key. An open file outlives its name, so the keys
need not stay in the memory of the process.
"""

import contextlib
import os
import stat
from collections.abc import Sequence
from pathlib import Path

from discovery.base.system import atomic_file


class HeldFiles:
    """The files in a directory that match some glob patterns. All methods block, and may raise OSError."""

    def __init__(self, directory: Path, patterns: Sequence[str]) -> None:
        self._directory = directory
        self._patterns = patterns
        self._descriptors: dict[Path, int] = {}
        self._missing: set[Path] = set()

    def refresh(self) -> None:
        """Follow the files that the daemon has added, replaced or removed."""
        present = {path for pattern in self._patterns for path in self._directory.glob(pattern) if path.is_file()}
        for path in present:
            with contextlib.suppress(FileNotFoundError, PermissionError):  # a temporary file, or not the daemon's
                self._hold(path)
        # A file is held for one more round, because its removal may be the start of `rm -r`.
        missing = self._descriptors.keys() - present
        for path in missing & self._missing:
            os.close(self._descriptors.pop(path))
        self._missing = missing

    def _hold(self, path: Path) -> None:
        held = self._descriptors.get(path)
        if held is not None and os.path.samestat(os.fstat(held), path.stat()):
            return
        self._descriptors[path] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        if held is not None:
            os.close(held)

    def restore(self) -> None:
        """Put back the files that are missing."""
        for path, descriptor in self._descriptors.items():
            if path.exists():
                continue
            status = os.fstat(descriptor)
            path.parent.mkdir(mode=0o700, exist_ok=True)
            atomic_file.write(path, os.pread(descriptor, status.st_size, 0), stat.S_IMODE(status.st_mode))

    def close(self) -> None:
        """Let go of all files."""
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])
