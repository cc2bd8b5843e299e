"""Linux system calls and C library functions that some or all Python builds lack.

Python offers them only if the C library's headers had them at build time. Portable builds, such as conda-forge's, use
old headers. The functions here then call the running system's C library.
"""

import contextlib
import errno
import functools
import os
import signal
from typing import Final
lazy import ctypes

_MFD_CLOEXEC: Final = 1  # linux/memfd.h
_M_ARENA_MAX: Final = -8  # malloc.h
# glibc has wrappers for these only since 2.36. The numbers are the same on all architectures except Alpha and MIPS.
_SYS_PIDFD_SEND_SIGNAL: Final = 424
_SYS_PIDFD_OPEN: Final = 434


def memfd_create(name: str) -> int:
    """Return a close-on-exec descriptor of a new file in memory (memfd_create(2))."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    return _call("memfd_create", os.fsencode(name), _MFD_CLOEXEC)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to a process (pidfd_open(2))."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _call("syscall", _SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to the process that ``pidfd`` refers to (pidfd_send_signal(2))."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, number)
    else:
        _call("syscall", _SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def setns(fd: int, kind: int) -> None:
    """Move the calling thread into the namespace that ``fd`` refers to (setns(2))."""
    _call("setns", fd, kind)


def release_free_memory() -> None:
    """Return the free pages of the C heap to the kernel (malloc_trim(3)). Only glibc needs and has this function."""
    with contextlib.suppress(OSError):
        _call("malloc_trim", 0)


def share_one_heap() -> None:
    """Make the threads that start from now on use the main C heap (mallopt(3)). Only glibc needs this.

    A heap of its own would keep the largest buffers that a thread ever freed, such as those of a snapshot. It would
    gain little, because Python runs one thread at a time.
    """
    with contextlib.suppress(OSError):
        _call("mallopt", _M_ARENA_MAX, 1)


@functools.cache
def _libc() -> ctypes.CDLL:
    """Return the C library. Each such object defines a class, which only the rare garbage collections would free."""
    return ctypes.CDLL(None, use_errno=True)


def _call(name: str, *arguments: int | bytes) -> int:
    """Call a function of the C library. Raises the subclass of :class:`OSError` that matches ``errno``."""
    function = getattr(_libc(), name, None)
    if function is None:
        raise OSError(errno.ENOSYS, f"the C library has no {name}(); use glibc 2.27 or newer")
    result: int = function(*(ctypes.c_long(each) if isinstance(each, int) else each for each in arguments))
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
