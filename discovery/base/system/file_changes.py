"""Notice that files have changed, by polling their metadata.

Polling follows symbolic links, so it also sees a Kubernetes volume swap a link above the file. It works on every file
system. Calls block, so an event loop makes them in a thread.
"""

import hashlib
import os
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from discovery.base.system.user_files import UserPath

POLL_INTERVAL_S: Final = 2.0
SHRUNK_POLLS: Final = 5
EMPTIED_POLLS: Final = 30


class Version(NamedTuple):
    """The metadata that changes when a file does. The ctime also covers permissions, and a copy that keeps times."""

    size: int
    inode: int
    mtime_ns: int
    ctime_ns: int


Versions = Mapping[bytes, Version | None]
"""The version of each path, or ``None`` for a missing file."""


def version(path: UserPath | bytes) -> Version | None:
    """Return the version of a file, or ``None`` if it is missing or out of reach."""
    try:
        stat = os.stat(path)
    except OSError, ValueError:
        return None
    return Version(stat.st_size, stat.st_ino, stat.st_mtime_ns, stat.st_ctime_ns)


def versions(paths: Iterable[UserPath | bytes]) -> Versions:
    """Return the versions of several files."""
    return {os.fsencode(path): version(path) for path in paths}


def digest(versions: Versions) -> str:
    """Return a short text that is the same only for the same versions."""
    return hashlib.sha256(repr(sorted(versions.items())).encode()).hexdigest()


class ChangeDetector:
    """The decision when to read files again: once they have changed, and then stayed the same for one poll. No I/O.

    Args:
        read: the versions from just before the files were last read.
        may_be_partial: whether the beginning of a file is a valid file too. A file that has shrunk, become empty or
            disappeared must then stay so for longer, because its writer may still be at work.
    """

    def __init__(self, read: Versions, *, may_be_partial: bool = False) -> None:
        self.read = read
        self._may_be_partial = may_be_partial
        self._polled = read
        self._quiet_polls = 0

    def poll(self, current: Versions) -> bool:
        """Return whether to read the files now. If so, ``current`` counts as read."""
        self._quiet_polls = self._quiet_polls + 1 if current == self._polled else 0
        self._polled = current
        if current == self.read or self._quiet_polls < self._polls_needed(current):
            return False
        self.read = current
        return True

    def _polls_needed(self, current: Versions) -> int:
        if not self._may_be_partial:
            return 1
        return max((_polls_needed(old, current.get(path)) for path, old in self.read.items()), default=1)


def _polls_needed(old: Version | None, new: Version | None) -> int:
    if new == old:
        return 1
    if new is None:
        return SHRUNK_POLLS
    if not new.size:
        return EMPTIED_POLLS
    return SHRUNK_POLLS if old is not None and new.size < old.size else 1
