"""Liveness of a container's process or network namespace. Linux only; imports only the standard library.

Pids are reused, so a process is identified by its pid and start time. A pidfd (pidfd_open(2)) refers to exactly one
process and becomes readable when it exits, without help from a runtime. A network namespace is identified by the device
and inode of its file.
"""

import errno
import os
from contextlib import suppress

from discovery.base.system import syscalls

NamespaceId = tuple[int, int]  # st_dev and st_ino of a namespace
_RESOURCE_ERRORS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)  # these do not imply that the process is gone


def start_time(pid: int) -> int | None:
    """Return a process's start time in clock ticks since boot (proc(5), field 22), or ``None`` if it has exited.

    Raises :class:`OSError` if file descriptors or memory are exhausted.
    """
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            state, *fields = file.read().rpartition(b")")[2].split()
    except OSError as error:
        if error.errno in _RESOURCE_ERRORS:
            raise
        return None
    threads, started = int(fields[16]), int(fields[18])
    has_exited = state in (b"Z", b"X") and threads <= 1  # the state is that of the main thread, which may end first
    return None if has_exited else started


def open_pidfd(pid: int, expected_start: int | None = None) -> int | None:
    """Return a pidfd for the process with that pid and start time, or ``None`` if it has exited.

    Raises :class:`OSError` if file descriptors or memory are exhausted.
    """
    try:
        fd = syscalls.pidfd_open(pid)
    except OSError as error:  # includes EINVAL: the pid now belongs to a thread
        if error.errno in _RESOURCE_ERRORS:
            raise
        return None
    matches = False
    try:
        actual_start = start_time(pid)  # read after opening the pidfd, so that a reused pid is detected
        matches = actual_start is not None and expected_start in (None, actual_start)
    finally:
        if not matches:
            os.close(fd)
    return fd if matches else None


def netns_id(path: str) -> NamespaceId | None:
    """Return the id of the network namespace at a path such as ``/proc/PID/ns/net``, or ``None`` if it is missing."""
    try:
        stat = os.stat(path)
    except OSError:
        return None
    return stat.st_dev, stat.st_ino


def oldest_processes(namespace_ids: set[NamespaceId]) -> dict[NamespaceId, int]:
    """Return the pid of the oldest process in each of the network namespaces that has one.

    The result is incomplete if file descriptors are exhausted.
    """
    oldest: dict[NamespaceId, tuple[int, int]] = {}
    with suppress(OSError):
        for pid in [int(name) for name in os.listdir("/proc") if name.isdecimal()]:
            namespace_id = netns_id(f"/proc/{pid}/ns/net")
            if namespace_id is None or namespace_id not in namespace_ids or (started := start_time(pid)) is None:
                continue
            oldest[namespace_id] = min(oldest.get(namespace_id, (started, pid)), (started, pid))
    return {namespace_id: pid for namespace_id, (_, pid) in oldest.items()}
