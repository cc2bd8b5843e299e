"""The lock that keeps a second container process from starting, and that tells the process id of the first."""

import contextlib
import fcntl
import logging
import os
import signal
import struct
import time
from functools import partial
from pathlib import Path
from typing import Final

from discovery.base.system.disk_thread import start_thread

logger: Final = logging.getLogger(__name__)

CHECK_S: Final = 1.0
_FILE: Final = "lock"
_FLOCK: Final = struct.Struct("hhqqi4x")  # struct flock: type, whence, start, length, pid


def acquire(directory: Path) -> None:
    """Hold the lock until this process exits or executes a program. Raises BlockingIOError if another has it."""
    path = directory / _FILE
    start_thread("lock", partial(_keep, path, _lock(path)))


def _lock(path: Path) -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    with contextlib.ExitStack() as on_error:
        on_error.callback(os.close, descriptor)
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)
        on_error.pop_all()
    return descriptor


def _keep(path: Path, descriptor: int) -> None:
    """Lock the file again whenever it is deleted. End this process if another one was faster."""
    while True:
        time.sleep(CHECK_S)
        try:
            if not (path.exists() and os.path.samestat(os.fstat(descriptor), path.stat())):
                deleted, descriptor = descriptor, _lock(path)
                os.close(deleted)
        except BlockingIOError:
            logger.warning("stopping, because another container process has started since the lock was deleted")
            os.kill(os.getpid(), signal.SIGTERM)
            return
        except OSError:  # the daemon has yet to create the directory again
            continue


def holder(directory: Path) -> int | None:
    """Return the id of the process that has the lock."""
    try:
        with (directory / _FILE).open("rb") as file:
            found = fcntl.fcntl(file, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 1, 0))
    except FileNotFoundError:
        return None
    pid: int = _FLOCK.unpack(found)[-1]
    return pid if pid > 0 else None
