"""Rotation of ``discovery.log``, the file to which ``init`` and ``join`` redirect the daemon's output.

All processes of the daemon append to one inherited descriptor, and a crashing one does so without :mod:`logging`. The
handlers in :mod:`logging.handlers` rename the file, which would leave the other processes writing to the old one. The
supervisor therefore copies the file and truncates it in place.
"""

import fcntl
import logging
import os
from pathlib import Path
from typing import Final

from discovery.base import limits

logger: Final = logging.getLogger("discovery.supervisor")

NAME: Final = "discovery.log"
PREVIOUS_NAME: Final = f"{NAME}.1"
_STDERR: Final = 2
_BLOCK_BYTES: Final = 2**16


def rotate_if_full(data_dir: Path, descriptor: int = _STDERR) -> None:
    """Move the contents of a full log to :data:`PREVIOUS_NAME`. Do nothing if the output goes anywhere else."""
    path = data_dir / NAME
    try:
        status = os.fstat(descriptor)
        if status.st_size < limits.LOG_FILE_BYTES or not os.path.samestat(status, path.stat()):
            return
        # Without O_APPEND, as after `>` in a shell, the next write would restore the old size.
        fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_APPEND)
        try:
            _move_contents(path, descriptor, max(0, status.st_size - 2 * limits.LOG_FILE_BYTES))
        except OSError as error:
            os.ftruncate(descriptor, 0)  # on a full disk, the Raft log needs the space more
            logger.warning("cannot keep the previous log file", extra={"path": str(path), "error": str(error)})
    except OSError:
        return


def _move_contents(path: Path, descriptor: int, start: int) -> None:
    previous = path.with_name(PREVIOUS_NAME)
    previous.unlink(missing_ok=True)
    with path.open("rb") as source, open(previous, "xb", opener=_private) as target:
        source.seek(start)
        if start:
            source.readline()  # the rest of a line
        target.writelines(iter(lambda: source.read(_BLOCK_BYTES), b""))
        target.flush()
        rest = source.read()  # what arrived meanwhile; no other I/O may come between this and the truncation
        os.ftruncate(descriptor, 0)
        target.write(rest)


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)
