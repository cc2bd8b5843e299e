"""Create a directory for a Unix socket, and remove those that killed processes have left behind."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

from discovery.system.process import PrivateDirectory

DIRECTORY_PREFIX: Final = "discovery-feed-"
BASE_BYTES_MAX: Final = 107 - len("/discovery-feed-xxxxxxxx/feed")  # longest parent path; see create


def create(base: str | None = None) -> PrivateDirectory:
    """Create and lock a directory of mode 0700. Its owner removes it on exit, or the next start does after a SIGKILL.

    An unlocked directory of the same user is a leftover. A socket's path is limited to 107 bytes (unix(7)), which a
    path in the data directory or in ``$TMPDIR`` could exceed.
    """
    base = base or os.environ.get("RUNTIME_DIRECTORY", "").split(":")[0] or tempfile.gettempdir()
    base = base if len(os.fsencode(base)) <= BASE_BYTES_MAX else "/tmp"  # noqa: S108 -- mkdtemp in it is safe
    _remove_leftovers(Path(base))
    path = tempfile.mkdtemp(prefix=DIRECTORY_PREFIX, dir=base)
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    return PrivateDirectory(fd, path)


def _remove_leftovers(base: Path) -> None:
    for path in base.glob(f"{DIRECTORY_PREFIX}*"):
        with contextlib.suppress(OSError):
            _remove_if_unlocked(path)


def _remove_if_unlocked(path: Path) -> None:
    """Remove a leftover directory. Skip those younger than a minute, which another process may be about to lock."""
    stat = path.lstat()
    if stat.st_uid != os.getuid() or time.time() - stat.st_mtime < 60:
        return
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        shutil.rmtree(path, ignore_errors=True)
    finally:
        os.close(fd)
