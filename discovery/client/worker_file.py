"""The file through which the worker processes of a host share one registration.

Workers hold POSIX locks on single bytes of it. The kernel releases those when a worker dies, and a forked child does
not inherit them. Where there are no such locks or no temporary directory, each process acts as the only worker.
"""

import contextlib
import hashlib
import json
import logging
import os
import struct
import sys
import tempfile
import threading
import time
from collections.abc import Collection
from pathlib import Path
from typing import Final, NamedTuple

from discovery.base.system import proc_sockets
from discovery.client.forks import PerProcess
from discovery.client.registration_state import CHECK_STATUSES
from discovery.client.stop_signal import GUNICORN, remaining_s

try:
    import fcntl
except ImportError:
    _HAS_LOCKS = False
else:
    _HAS_LOCKS = True

logger: Final = logging.getLogger("discovery.client")

# The bytes that workers lock
_TURN: Final = 0  # by one worker at a time
_PRESENT: Final = 1  # shared by every worker, so an exclusive lock proves that there is no other
_READY: Final = 2  # shared by every worker that is ready

_RECORD_BYTES: Final = 256
_START: Final = struct.Struct("d")  # after the record: when the youngest worker that has ever joined was started
_SPAWN_S: Final = 0.5  # workers that start within this time belong to one generation
_BOOT_S: Final = 10.0  # an older worker is not expected to register any more
# Closing any descriptor of a file ends all locks of the process on it, so a process may open each file only once.
_users: Final[PerProcess[dict[str, WorkerFile]]] = PerProcess(dict)


class Record(NamedTuple):
    """The state that the workers share: their lease, and the last status that one of them sent."""

    lease: str | None = None
    status: str | None = None

    @property
    def is_draining(self) -> bool:
        """Whether the workers have drained the instance themselves."""
        return self.status not in (None, *CHECK_STATUSES)


class WorkerFile:
    """One worker's view of the others. No method blocks or raises OSError.

    Attributes:
        server: the name of the server that replaces workers, or an empty string.

    Args:
        identity: a JSON value that is equal for the workers of one instance.
        ports: the ports of the instance.
    """

    def __init__(self, identity: object, ports: Collection[int] = ()) -> None:
        self.server = ""
        self._identity = identity
        self._ports = ports
        self._path = ""
        self._fd: int | None = None
        self._is_alone = not _HAS_LOCKS
        self._is_present = False

    def begin_turn(self) -> bool:
        """Join the workers and take the turn. Return false if another worker has it, or is deregistering."""
        if self._is_alone:
            return True
        try:
            return self._try_turn()
        except OSError as error:
            self._give_up(error)
            return True

    def _try_turn(self) -> bool:
        if self._fd is None:
            self._open()
        if self._is_alone:
            return True
        has_turn = self._lock(_TURN, fcntl.LOCK_EX)
        if has_turn and not self._is_present:
            has_turn = self._join()
        if has_turn:
            if self.is_intact():
                return True
            self.close()  # the last worker has removed it
        self.end_turn()
        return False

    def _open(self) -> None:
        self.server = server_name()
        digest = hashlib.sha256(json.dumps([os.geteuid(), self._identity]).encode()).hexdigest()
        self._path = os.path.join(tempfile.gettempdir(), f"discovery-workers-{digest[:32]}")
        first_user = _users.get().setdefault(self._path, self)
        if first_user is not self:
            self._is_alone = True
            return
        self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        status = os.fstat(self._fd)
        if status.st_uid != os.geteuid() or status.st_nlink > 1:
            raise OSError(f"{self._path} is not a private file of this user")

    def _join(self) -> bool:
        """Become present. The first worker of a new server forgets the record of an earlier server."""
        is_first = self._lock(_PRESENT, fcntl.LOCK_EX)
        if is_first:
            record, server = self._load()
            if self._fd is not None and server != self.server:
                os.ftruncate(self._fd, _RECORD_BYTES)  # a start from before a reboot would seem to be in the future
            is_same_server = bool(self.server) and server == self.server
            if not is_same_server and not record.is_draining:
                self.write(Record())
        self._is_present = self._lock(_PRESENT, fcntl.LOCK_SH)
        with contextlib.suppress(OSError):  # only Linux tells the start of a process
            if self._fd is not None and self.server and self._is_present:
                youngest_start_s = max(self._youngest_start_s(), _started_s("self"))
                os.pwrite(self._fd, _START.pack(youngest_start_s), _RECORD_BYTES)
        return self._is_present

    def _youngest_start_s(self) -> float:
        with contextlib.suppress(OSError, struct.error):
            if self._fd is not None:
                (start_s,) = _START.unpack(os.pread(self._fd, _START.size, _RECORD_BYTES))
                return float(start_s)
        return 0.0

    def _lock(self, byte: int, mode: int) -> bool:
        """Lock or unlock a byte. Return false only if another worker's lock is in the way."""
        if self._fd is not None:
            try:
                fcntl.lockf(self._fd, mode if mode == fcntl.LOCK_UN else mode | fcntl.LOCK_NB, 1, byte)
            except BlockingIOError, PermissionError:
                return False
            except OSError as error:
                self._give_up(error)
        return True

    def _unlock(self, *bytes_: int) -> None:
        if self._fd is None:
            return
        for byte in bytes_:
            self._lock(byte, fcntl.LOCK_UN)

    def _give_up(self, error: OSError) -> None:
        level = logging.WARNING if self.server else logging.DEBUG
        logger.log(
            level, "cannot share the registration with other workers; set TMPDIR to a writable directory: %s", error
        )
        self.close()
        self._is_alone = True

    def end_turn(self) -> None:
        """Let another worker take the turn."""
        self._unlock(_TURN)

    def is_intact(self) -> bool:
        """Return whether the file is still in place, and keep the cleaners of temporary files away from it."""
        if self._fd is None:
            return True
        with contextlib.suppress(OSError):
            os.utime(self._fd)
        with contextlib.suppress(OSError):
            return os.path.samestat(os.fstat(self._fd), os.lstat(self._path))
        return False

    def _load(self) -> tuple[Record, str]:
        with contextlib.suppress(OSError, ValueError, TypeError):
            if self._fd is not None:
                lease, status, server = json.loads(os.pread(self._fd, _RECORD_BYTES, 0))
                return Record(lease, status), server
        return Record(), ""

    def read(self) -> Record:
        """Return the record."""
        record, _ = self._load()
        return record

    def write(self, record: Record) -> None:
        """Replace the record."""
        try:
            if self._fd is not None:
                os.pwrite(self._fd, json.dumps([*record, self.server]).encode().ljust(_RECORD_BYTES), 0)
        except OSError as error:
            self._give_up(error)

    def set_ready(self, is_ready: bool) -> None:
        """Tell the other workers whether this one is ready. A worker may become ready only in its turn."""
        if self._fd is not None:
            self._lock(_READY, fcntl.LOCK_SH if is_ready else fcntl.LOCK_UN)

    def any_ready(self) -> bool:
        """Return whether another worker is ready. It must be the turn of this one, which is not ready."""
        found = self._fd is not None and not self._lock(_READY, fcntl.LOCK_EX)
        self._unlock(_READY)
        return found

    def leave(self) -> bool:
        """Leave the workers, and return whether none is left. If so, none can join until :meth:`admit`."""
        self._is_present = False
        self._unlock(_TURN, _READY, _PRESENT)  # of several that leave at once, the last finds no lock
        if self._fd is None:
            return self._is_alone
        return self._lock(_PRESENT, fcntl.LOCK_EX)

    def expects_successor(self) -> bool:
        """Return whether the server is known to replace this worker."""
        return self._fd is not None and will_replace_worker(self._ports, self._youngest_start_s())

    def is_signaled(self) -> bool:
        """Return whether this worker is leaving because of SIGTERM, and serves until it has left."""
        return remaining_s() is not None

    def admit(self) -> None:
        """Let workers join again."""
        self._unlock(_PRESENT)

    def close(self, *, remove: bool = False) -> None:
        """Release all locks. Only the last worker may ``remove`` the file."""
        if self._fd is not None:
            if remove and self.is_intact():
                with contextlib.suppress(OSError):
                    os.unlink(self._path)
            os.close(self._fd)
        if _users.get().get(self._path) is self:
            del _users.get()[self._path]
        self._fd = None
        self._is_present = False


# The server that manages the workers, such as gunicorn or `uvicorn --workers`


def server_name() -> str:
    """Return a name for the server that manages this process and replaces its workers, or an empty string."""
    spawner = sys.modules.get("multiprocessing.process")
    is_worker = GUNICORN in sys.modules or (spawner is not None and spawner.parent_process() is not None)
    return f"{os.getppid()}/{os.getpgrp()}" if is_worker else ""


def will_replace_worker(ports: Collection[int], youngest_start_s: float) -> bool:
    """Return whether this worker is exiting while its server is known to keep accepting connections on a port.

    A gunicorn master that stops closes its listeners before it signals its workers. Uvicorn's does not, and only Linux
    shows the sockets of another process. Those of another user are hidden, so then only a reload is recognized.
    ``youngest_start_s`` is the start of the youngest worker that has joined.
    """
    if GUNICORN not in sys.modules:
        return False
    parent = str(os.getppid())
    with contextlib.suppress(OSError):
        listeners = _listeners(ports)
        if not listeners:
            return False
        is_exiting = remaining_s() is not None or not threading.main_thread().is_alive()
        if not is_exiting and listeners & proc_sockets.held_by("self"):
            return False  # the application has only closed its registration
        try:
            is_master = os.path.samefile(f"/proc/{parent}/exe", "/proc/self/exe")
            return is_master and bool(listeners & proc_sockets.held_by(parent))
        except PermissionError:
            return _has_new_child(parent, youngest_start_s)
    return False


def _has_new_child(parent: str, youngest_start_s: float) -> bool:
    """Return whether the parent has just started another process, as gunicorn does before it stops the old workers.

    A worker that has already joined does not count. The caller is the last one, so that worker is stopping too.
    """
    since_s = max(_started_s("self") + _SPAWN_S, youngest_start_s, time.clock_gettime(time.CLOCK_BOOTTIME) - _BOOT_S)
    for pid in Path(f"/proc/{parent}/task/{parent}/children").read_bytes().split():
        with contextlib.suppress(OSError):
            if _started_s(pid.decode()) > since_s:
                return True
    return False


def _started_s(pid: str) -> float:
    """Return the start of a process, in seconds since the boot."""
    _, _, after_name = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")  # the name may contain spaces
    start_ticks = int(after_name.split()[19])  # `starttime` in proc(5)
    return start_ticks / os.sysconf("SC_CLK_TCK")


def _listeners(ports: Collection[int]) -> set[int]:
    """Return the sockets that listen on the ports."""
    with contextlib.suppress(OSError):
        return {each.inode for each in proc_sockets.listeners() if each.port in ports}
    return set()
