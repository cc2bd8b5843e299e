"""Create a directory for a Unix socket, and remove those that killed processes have left behind."""

import contextlib
import fcntl
import os
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

from discovery.base.errors import ConfigError
from discovery.base.system.process import PrivateDirectory

DIRECTORY_PREFIX: Final = "discovery-feed-"
BASE_BYTES_MAX: Final = 107 - len("/discovery-feed-xxxxxxxx/feed")  # longest parent path; see create
_FALLBACKS: Final = ("/tmp", "/dev/shm")  # noqa: S108 -- mkdtemp in them is safe


def create(base: str | None = None) -> PrivateDirectory:
    """Create and lock a directory of mode 0700. Its owner removes it on exit, or the next start does after a SIGKILL.

    An unlocked directory of the same user is a leftover. A socket's path is limited to 107 bytes (unix(7)), which a
    path in the data directory or in ``$TMPDIR`` could exceed.

    Raises:
        ConfigError: no directory is writable.
    """
    base = base or os.environ.get("RUNTIME_DIRECTORY", "").split(":")[0]
    with contextlib.suppress(FileNotFoundError):  # as with a read-only root
        base = base or tempfile.gettempdir()
    bases = [path for path in (base, *_FALLBACKS) if 0 < len(os.fsencode(path)) <= BASE_BYTES_MAX]
    for candidate in bases:
        with contextlib.suppress(OSError):
            return _create_in(candidate)
    raise ConfigError(
        f"cannot create a directory for its sockets in {', '.join(bases)}; "
        f"set TMPDIR to a writable directory whose path has at most {BASE_BYTES_MAX} bytes"
    )


def _create_in(base: str) -> PrivateDirectory:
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
