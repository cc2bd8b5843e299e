"""Linux process facilities, using only the standard library: parent-death signals, file limits, a private directory."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import platform
import re
import resource
import shutil
import signal
import socket
import tempfile
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from discovery.errors import ConfigError

KERNEL_MIN: Final = (5, 4)
OPEN_FILES_WANTED: Final = 65_536
DIRECTORY_PREFIX: Final = "discovery-feed-"
BASE_BYTES_MAX: Final = 107 - len("/discovery-feed-xxxxxxxx/feed")  # longest parent path; see PrivateDirectory
_PR_SET_PDEATHSIG: Final = 1  # linux/prctl.h
_libc: Final = ctypes.CDLL(None, use_errno=True)


def check_kernel(release: str = "") -> None:
    """Require Linux 5.4 or newer. :mod:`discovery.cli` checks the operating system and the Python version.

    Args:
        release: the kernel release as printed by ``uname -r``; empty for the running kernel.

    Raises:
        ConfigError: the kernel is too old.
    """
    release = release or platform.release()
    numbers = re.match(r"(\d+)\.(\d+)", release)
    if numbers and (int(numbers[1]), int(numbers[2])) < KERNEL_MIN:
        raise ConfigError(f"discovery serve needs Linux {_dotted(KERNEL_MIN)} or newer; this kernel is {release}")


def _dotted(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))


def die_with_parent(parent: int) -> None:
    """Have the kernel kill this process when ``parent`` dies (prctl(2)). Call it in a new child, before exec.

    Exit immediately if the parent has already died.
    """
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)


def open_standard_files() -> None:
    """Open ``/dev/null`` for any of stdin, stdout and stderr that is closed.

    Otherwise a socket would get that descriptor number, and a child's redirections would overwrite it.
    """
    for number in (0, 1, 2):
        try:
            os.fstat(number)
        except OSError:
            fd = os.open(os.devnull, os.O_RDWR)
            if fd != number:
                os.dup2(fd, number)
                os.close(fd)


@contextlib.contextmanager
def signal_pipe(numbers: Collection[signal.Signals]) -> Iterator[socket.socket]:
    """Yield a socket that receives the number of each signal as one byte, like a portable signalfd.

    Signals that were blocked across a re-execution are unblocked once the handlers are installed.
    """
    reader, writer = socket.socketpair()
    reader.setblocking(False)
    writer.setblocking(False)
    previous_fd = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    previous = {number: signal.signal(number, lambda *_: None) for number in numbers}
    signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
    try:
        yield reader
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(previous_fd)
        reader.close()
        writer.close()


def raise_file_limit() -> int:
    """Raise the soft limit on open files for 8,192 HTTP connections, as far as the hard limit allows.

    Returns:
        The new soft limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = OPEN_FILES_WANTED if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_WANTED)
    if soft != resource.RLIM_INFINITY and soft < target:
        resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
        return target
    return soft


class PrivateDirectory:
    """A directory of mode 0700 for a Unix socket. It is removed on exit, or by the next start after a SIGKILL.

    The owner holds a lock on it, so an unlocked directory of the same user is a leftover. A socket's path is limited to
    107 bytes (unix(7)), which a path in the data directory or in ``$TMPDIR`` could exceed.
    """

    def __init__(self, base: str | None = None) -> None:
        base = base or os.environ.get("RUNTIME_DIRECTORY", "").split(":")[0] or tempfile.gettempdir()
        base = base if len(os.fsencode(base)) <= BASE_BYTES_MAX else "/tmp"  # noqa: S108 -- mkdtemp in it is safe
        _remove_leftovers(Path(base))
        self.path = Path(tempfile.mkdtemp(prefix=DIRECTORY_PREFIX, dir=base))
        self._fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)

    @classmethod
    def adopt(cls, fd: int, path: str) -> PrivateDirectory:
        """Take over the directory and its lock after a re-execution."""
        directory = cls.__new__(cls)
        directory.path, directory._fd = Path(path), fd
        os.set_inheritable(fd, False)
        return directory

    @property
    def fd(self) -> int:
        """The descriptor that holds the lock."""
        return self._fd

    def remove(self) -> None:
        """Delete the directory and its contents."""
        shutil.rmtree(self.path, ignore_errors=True)
        os.close(self._fd)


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
