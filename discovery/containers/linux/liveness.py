"""Whether a container lives: its process, or who is in its network namespace. Linux only, standard library only.

A process is known by its id *and* the moment it began, for ids are used again; a pidfd (pidfd_open(2)) stays with the
one process and becomes readable at the moment it dies, whoever is or is not there to report it. A network namespace
is known by the device and inode of its file.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress

NamespaceId = tuple[int, int]  # st_dev and st_ino of a namespace
_RESOURCE_ERRORS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)  # ours or the host's: they say nothing of the process


def start_time(pid: int) -> int | None:
    """When a process began, in clock ticks since boot (proc(5), field 22); ``None`` when it does not live.

    Raises :class:`OSError` when that cannot be told for want of descriptors or memory.
    """
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            state, *fields = file.read().rpartition(b")")[2].split()
    except OSError as problem:
        if problem.errno in _RESOURCE_ERRORS:
            raise
        return None
    return None if state in (b"Z", b"X") else int(fields[18])


def open_pidfd(pid: int, began_at: int | None = None) -> int | None:
    """A pidfd of the process that began then; ``None`` when that one does not live any more.

    Raises :class:`OSError` as :func:`start_time`.
    """
    try:
        fd = os.pidfd_open(pid)
    except OSError as problem:  # also EINVAL: the number is that of a mere thread now
        if problem.errno in _RESOURCE_ERRORS:
            raise
        return None
    meant = False
    try:
        now = start_time(pid)  # after the fd is there: it cannot become another's any more
        meant = now is not None and began_at in (None, now)
    finally:
        if not meant:
            os.close(fd)
    return fd if meant else None


def netns_id(path: str) -> NamespaceId | None:
    """The network namespace behind a file, ``/proc/PID/ns/net`` for instance; ``None`` when there is no such file."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_dev, found.st_ino


def oldest_processes(wanted: set[NamespaceId]) -> dict[NamespaceId, int]:
    """The eldest process of each wanted network namespace that has one, as far as descriptors suffice to look."""
    eldest: dict[NamespaceId, tuple[int, int]] = {}
    with suppress(OSError):
        for pid in [int(name) for name in os.listdir("/proc") if name.isdecimal()]:
            space = netns_id(f"/proc/{pid}/ns/net")
            if space is None or space not in wanted or (at := start_time(pid)) is None:
                continue
            eldest[space] = min(eldest.get(space, (at, pid)), (at, pid))
    return {space: pid for space, (_, pid) in eldest.items()}
