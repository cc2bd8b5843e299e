"""Linux process facilities, using only the standard library: parent-death signals, file limits, exited children."""

import atexit
import contextlib
import ctypes
import os
import re
import resource
import signal
import socket
import time
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from discovery.base.errors import ConfigError

KERNEL_MIN: Final = (5, 4)
OPEN_FILES_WANTED: Final = 65_536
_PR_SET_PDEATHSIG: Final = 1  # linux/prctl.h
_PR_SET_NAME: Final = 15
_PR_GET_NAME: Final = 16
_NAME_BYTES: Final = 16
_libc: Final = ctypes.CDLL(None, use_errno=True)


def check_kernel(release: str = "") -> None:
    """Require Linux 5.4 or newer. :mod:`discovery.cli` checks the operating system and the Python version.

    Args:
        release: the kernel release as printed by ``uname -r``; empty for the running kernel.

    Raises:
        ConfigError: the kernel is too old.
    """
    release = release or os.uname().release
    numbers = re.match(r"(\d+)\.(\d+)", release)
    if numbers and (int(numbers[1]), int(numbers[2])) < KERNEL_MIN:
        major, minor = KERNEL_MIN
        raise ConfigError(f"discovery serve needs Linux {major}.{minor} or newer; this kernel is {release}")


def die_with_parent(parent: int, number: signal.Signals = signal.SIGKILL) -> None:
    """Have the kernel kill this process when ``parent`` dies (prctl(2)). Call it in a new child, before exec.

    Exit immediately if the parent has already died.
    """
    _libc.prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)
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
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)  # gets the lowest free number, which is this one


class SignalFlag:
    """A flag that signals set. A handler must not set a ``threading.Event``, whose lock its own thread may hold."""

    def __init__(self, *numbers: signal.Signals) -> None:
        self.is_set = False
        self.set_on(*numbers)

    def set_on(self, *numbers: signal.Signals) -> None:
        """Replace the handlers of these signals."""
        for number in numbers:
            signal.signal(number, lambda *_: setattr(self, "is_set", True))

    def is_set_after(self, seconds: float) -> bool:
        """Sleep unless the flag is set, and return it."""
        if not self.is_set:
            time.sleep(seconds)
        return self.is_set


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


@contextlib.contextmanager
def blocked(*numbers: signal.Signals) -> Iterator[None]:
    """Postpone signals until the end of the block. A program that is started within it keeps them blocked."""
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def discard_sighup() -> None:
    """Survive SIGHUP without passing that on to script checks, which would inherit a blocked or ignored signal."""
    signal.signal(signal.SIGHUP, lambda *_: None)
    atexit.register(signal.signal, signal.SIGHUP, signal.SIG_IGN)  # Python removes its handlers as it exits
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})


def name() -> bytes:
    """Return the name that ``ps`` and ``pgrep`` show for this process. It changes with each ``execve``."""
    buffer = ctypes.create_string_buffer(_NAME_BYTES)
    _libc.prctl(_PR_GET_NAME, buffer, 0, 0, 0)
    return buffer.value


def set_name(new: bytes) -> None:
    """Set the name that :func:`name` returns."""
    _libc.prctl(_PR_SET_NAME, new, 0, 0, 0)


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


class PrivateDirectory(NamedTuple):
    """A directory from ``system.private_directory.create``, and the descriptor that holds its lock."""

    fd: int
    path: str

    def remove(self) -> None:
        """Delete the directory and its files. The next start deletes whatever remains."""
        with contextlib.suppress(OSError):
            for entry in os.listdir(self.fd):
                os.unlink(entry, dir_fd=self.fd)
            os.rmdir(self.path)
        os.close(self.fd)


def reap_children() -> Iterator[tuple[int, int]]:
    """Yield the pid and exit code of each child that has exited, also of adopted ones. A signal's code is negative."""
    with contextlib.suppress(ChildProcessError):
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            yield exited[0], os.waitstatus_to_exitcode(exited[1])
