"""The lock that keeps a second container process from starting, and that tells the process id of the first."""

import fcntl
import os
import struct
from pathlib import Path
from typing import Final

_FILE: Final = "lock"
_FLOCK: Final = struct.Struct("hhqqi4x")  # struct flock: type, whence, start, length, pid


def acquire(directory: Path) -> None:
    """Hold the lock until this process exits or executes a program. Raises BlockingIOError if another has it."""
    descriptor = os.open(directory / _FILE, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)


def holder(directory: Path) -> int | None:
    """Return the id of the process that has the lock."""
    try:
        with (directory / _FILE).open("rb") as file:
            found = fcntl.fcntl(file, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 1, 0))
    except FileNotFoundError:
        return None
    pid: int = _FLOCK.unpack(found)[-1]
    return pid if pid > 0 else None
