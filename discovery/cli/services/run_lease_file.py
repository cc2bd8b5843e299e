"""Let the next ``discovery run`` on this host know that this one was killed, so that it need not wait for the lease.

Each process locks a file that is named after its lease, and removes it when it exits. The kernel releases the lock of a
process that dies. So only a file without a lock proves something. No function raises OSError.
"""

import contextlib
import fcntl
import os
from pathlib import Path
lazy import hashlib
lazy import tempfile


class LeaseFile:
    """The file of this process."""

    def __init__(self) -> None:
        self._held = contextlib.ExitStack()

    def hold(self, lease: str) -> None:
        """Take the file of a new lease."""
        self.release()
        with contextlib.suppress(OSError):
            # The file gets its name only once it is locked.
            fd, temporary = tempfile.mkstemp(prefix="discovery-run-")
            self._held.callback(os.close, fd)
            self._held.callback(Path(temporary).unlink, missing_ok=True)
            fcntl.flock(fd, fcntl.LOCK_EX)
            path = Path(temporary).rename(_path(lease))
            self._held.callback(path.unlink, missing_ok=True)

    def release(self) -> None:
        """Remove the file."""
        with contextlib.suppress(OSError):
            self._held.close()


def was_killed(lease: str) -> bool:
    """Return whether a process of this user and host has died while it held a lease. If so, remove its file."""
    with contextlib.suppress(OSError):
        path = _path(lease)
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            if os.fstat(fd).st_uid == os.geteuid():  # anyone can create a file there
                fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
                path.unlink()
                return True
        finally:
            os.close(fd)
    return False


def _path(lease: str) -> Path:
    """Return the file of a lease. Other users see its name, and must not learn the lease from it."""
    return Path(tempfile.gettempdir(), f"discovery-run-{hashlib.sha256(lease.encode()).hexdigest()[:32]}")
