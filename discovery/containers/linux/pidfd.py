"""The death of processes, as the kernel tells it: a descriptor for each that becomes readable when it ends.

``pidfd_open(2)`` (Linux 5.3) knows no engine: it sees what engines miss when they are down or their helpers are killed.
How a process ended stands in ``/proc`` until its parent reaps it; from then on ``PIDFD_GET_INFO`` (Linux 6.15) tells.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import select
import socket
import struct
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Final

from discovery.containers.linux import oom

_GET_INFO: Final = 0xC040FF0B  # _IOWR(0xFF, 11, struct pidfd_info) of the first 64 bytes, which are all we need
_INFO: Final = struct.Struct("<QQ11Ii")  # mask, cgroup id, eleven ids of process and owner, exit code
_INFO_EXIT: Final = 1 << 3
_SIZE: Final = 64
PID_REUSE_MARGIN_S: Final = 60.0  # a container's process begins about when the engine says; clocks are set now and then
_PEER: Final = struct.Struct("3i")  # struct ucred


class ProcessGone(Exception):
    """There is no such process (any more)."""


def shares_pid_namespace(path: str) -> bool:
    """Whether the process that listens at a Unix socket is one of our PID namespace, so that its pids mean the same.

    The kernel translates the peer's pid into our namespace, and says 0 when it is not in there (``SO_PEERCRED``,
    unix(7)). Raises OSError when nobody listens.
    """
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(1.0)
        sock.connect(path)
        return int(_PEER.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size))[0]) > 0


def exit_code(fd: int) -> int | None:
    """Exit code of the process behind a pidfd as shells write it (137: killed by signal 9).

    ``None`` while it lives, or when the kernel does not tell.
    """
    if fd < 0 or not _has_exited(fd):
        return None
    for ask in (_status_of_zombie, _status_of_reaped):  # in this order: it may be reaped between the two
        if (status := ask(fd)) is not None:
            return 128 + os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)
    return None


def _status_of_zombie(fd: int) -> int | None:
    """Field 52 of its ``stat`` (proc(5)), in the form of waitpid(2)."""
    try:
        folder = _proc_directory(fd)
        (folder / "ns/pid").readlink()  # refused to just those whom ``stat`` would show a 0 instead of the truth
        status = _stat_field(folder, 52)
        return status if _proc_directory(fd) == folder else None  # once it is reaped, the pid may be another's
    except (OSError, IndexError):
        return None


def _stat_field(folder: Path, field: int) -> int:
    """A field of a process's ``stat`` behind its name, numbered as in proc(5). Raises OSError."""
    return int((folder / "stat").read_bytes().rpartition(b")")[2].split()[field - 3])


def _proc_directory(fd: int) -> Path:
    """Where ``/proc`` shows the process behind a pidfd: at -1, which is nowhere, once it is reaped."""
    return Path("/proc", Path(f"/proc/self/fdinfo/{fd}").read_text().partition("\nPid:")[2].split()[0])


def _status_of_reaped(fd: int) -> int | None:
    buffer = bytearray(_INFO.pack(_INFO_EXIT, *[0] * 13).ljust(_SIZE, b"\0"))
    try:
        fcntl.ioctl(fd, _GET_INFO, buffer)
    except OSError:
        return None
    mask, *_, status = _INFO.unpack_from(buffer)
    return int(status) if mask & _INFO_EXIT else None


def is_pid_reused(pid: int, id: str, started_at: str) -> bool:
    """Whether a process surely is not of the container ``id``, which its engine started at ``started_at``.

    An engine whose helper was killed says "running" for ever, and the pid it names may be another's by now. Two things
    must agree: the process began well after the container, and its control groups name another container, not this.
    """
    try:
        text = Path(f"/proc/{pid}/cgroup").read_text()
        began = _start_timestamp(pid)
        claimed = datetime.fromisoformat(started_at).timestamp()
    except (OSError, ValueError):
        return False
    groups = [line.split(":", 2)[2] for line in text.splitlines() if line.count(":") >= 2]
    return (
        began > claimed + PID_REUSE_MARGIN_S and id not in text and any(_is_container_cgroup(group) for group in groups)
    )


def _start_timestamp(pid: int) -> float:
    """When a process began, Unix seconds (proc(5): ``starttime`` of its ``stat``, ``btime``). Raises OSError."""
    ticks = _stat_field(Path(f"/proc/{pid}"), 22)
    boot = next(line for line in Path("/proc/stat").read_text().splitlines() if line.startswith("btime "))
    return int(boot.split()[1]) + ticks / os.sysconf("SC_CLK_TCK")


def _is_container_cgroup(group: str) -> bool:
    """Whether a control group's path ends in the id of a container: 64 hexadecimal digits, with words around them."""
    for part in group.split("/"):
        word = part.removesuffix(".scope").rpartition("-")[2]
        if len(word) == 64 and all(letter in "0123456789abcdef" for letter in word):
            return True
    return False


def _has_exited(fd: int) -> bool:
    """Whether the process behind a pidfd has ended, reaped or not."""
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    return bool(poll.poll(0))


class ProcessWatch:
    """Waits for the death of one process. :attr:`oom_kills` counts what its container lost for want of memory.

    Args:
        pid: in our PID namespace.
        died: called once, in the loop, when it has died; not after :meth:`close`.

    Raises:
        Gone: it has died already.
        OSError: the kernel refuses (no more descriptors).
    """

    def __init__(self, pid: int, on_exit: Callable[[], None]) -> None:
        try:
            self.fd = os.pidfd_open(pid)
        except ProcessLookupError:
            raise ProcessGone from None
        if _has_exited(self.fd):  # and nobody asked how yet: for long, where the engine's helper was killed
            os.close(self.fd)
            raise ProcessGone
        self.oom_kills = oom.OomKillCounter(pid)
        self._on_exit = on_exit
        self._loop = asyncio.get_running_loop()
        self._waiting = True
        self._loop.add_reader(self.fd, self._on_readable)

    def _on_readable(self) -> None:
        self.cancel()
        self._on_exit()

    def cancel(self) -> None:
        """Wait no longer; the descriptor stays open, for :func:`exit_code`."""
        if self._waiting:
            self._waiting = False
            self._loop.remove_reader(self.fd)

    def close(self) -> None:
        """Wait no longer, and close the descriptors."""
        self.cancel()
        self.oom_kills.close()
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1
