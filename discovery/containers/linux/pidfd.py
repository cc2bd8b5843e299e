"""Detect process exits with pidfds, which become readable when the process exits.

``pidfd_open(2)`` (Linux 5.3) is independent of the engine, so it works when the engine is down or its shim was killed.
The exit status is in ``/proc`` until the parent reaps the process. After that, ``PIDFD_GET_INFO`` (Linux 6.15) returns
it.

An engine's pids name other processes here, or none, if it or the tracker runs in a container or virtual machine of its
own. They are trusted only on positive evidence, because a socket can be a relay to any engine.
"""

import asyncio
import contextlib
import fcntl
import os
import re
import select
import socket
import struct
from collections.abc import Callable
from datetime import datetime
from functools import cache
from pathlib import Path
from typing import Final

from discovery.base.system import syscalls

_GET_INFO: Final = 0xC040FF0B  # _IOWR(0xFF, 11, struct pidfd_info), limited to the first 64 bytes
_INFO: Final = struct.Struct("<QQ11Ii")  # mask, cgroup id, eleven process and user ids, exit code
_INFO_EXIT: Final = 1 << 3
PID_REUSE_MARGIN_S: Final = 60.0  # allowance for clock steps between the engine's and the kernel's start times
CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_READ_BYTES: Final = 4096
_PEER: Final = struct.Struct("3i")  # struct ucred
_CONTAINER_CGROUP: Final = re.compile(r"(?m)[/-][0-9a-f]{64}(\.scope)?(/|$)")  # a component ends in a container id
_ENGINE_PROGRAMS: Final = frozenset({"dockerd", "podman"})


class ProcessGone(Exception):
    """The process has exited or does not exist."""


def exit_code(fd: int) -> int | None:
    """Return the exit code of a pidfd's process in shell convention (137 means killed by signal 9).

    Return ``None`` if the process is still running or the kernel does not provide the status.
    """
    if fd < 0 or not _has_exited(fd):
        return None
    for read_status in (_status_of_zombie, _status_of_reaped):  # in this order: it may be reaped in between
        if (status := read_status(fd)) is not None:
            return 128 + os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)
    return None


def _status_of_zombie(fd: int) -> int | None:
    """Return the wait status of a zombie from field 52 of its ``stat`` file (proc(5))."""
    try:
        directory = _proc_directory(fd)
        # Without ptrace access, `stat` reports the status as 0. Reading this link fails in exactly that case.
        (directory / "ns/pid").readlink()
        status = _stat_field(directory, 52)
        return status if _proc_directory(fd) == directory else None  # after reaping, the pid may have been reused
    except OSError, IndexError:
        return None


def _stat_field(directory: Path, field: int) -> int:
    """Return a ``stat`` field that follows the process name, numbered as in proc(5). Raises OSError."""
    return int((directory / "stat").read_bytes().rpartition(b")")[2].split()[field - 3])


def _proc_directory(fd: int) -> Path:
    """Return the ``/proc`` directory of a pidfd's process. After reaping this is the nonexistent ``/proc/-1``."""
    return Path("/proc", Path(f"/proc/self/fdinfo/{fd}").read_text().partition("\nPid:")[2].split()[0])


def _status_of_reaped(fd: int) -> int | None:
    buffer = bytearray(_INFO.pack(_INFO_EXIT, *[0] * 13))
    try:
        fcntl.ioctl(fd, _GET_INFO, buffer)
    except OSError:
        return None
    mask, *_, status = _INFO.unpack_from(buffer)
    return int(status) if mask & _INFO_EXIT else None


def is_pid_reused(pid: int, id: str, started_at: str) -> bool:
    """Return whether ``pid`` definitely no longer belongs to the container ``id``, started at ``started_at``.

    If a container's shim is killed, the engine reports it as running forever, and the pid may be reused. The pid counts
    as reused only if the process started well after the container and its cgroups name a different container.
    """
    try:
        text = Path(f"/proc/{pid}/cgroup").read_text()
        process_start = _start_timestamp(pid)
        container_start = datetime.fromisoformat(started_at).timestamp()
    except OSError, ValueError:
        return False
    is_later = process_start > container_start + PID_REUSE_MARGIN_S
    return is_later and id not in text and _CONTAINER_CGROUP.search(text) is not None


def _start_timestamp(pid: int) -> float:
    """Return a process's start time as a Unix timestamp (proc(5): ``starttime`` and ``btime``). Raises OSError."""
    ticks = _stat_field(Path(f"/proc/{pid}"), 22)
    boot = next(line for line in Path("/proc/stat").read_text().splitlines() if line.startswith("btime "))
    return int(boot.split()[1]) + ticks / os.sysconf("SC_CLK_TCK")


def _has_exited(fd: int) -> bool:
    """Return whether a pidfd's process has exited, whether or not it has been reaped."""
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    return bool(poll.poll(0))


class ProcessWatch:
    """A watch for the exit of one process. :attr:`oom_kills` is the OOM kill counter of its cgroup.

    Args:
        pid: a pid in this PID namespace.
        on_exit: called once in the event loop when the process exits; never called after :meth:`close`.

    Raises:
        ProcessGone: the process has already exited.
        OSError: the pidfd cannot be opened, for example because file descriptors are exhausted.
    """

    def __init__(self, pid: int, on_exit: Callable[[], None]) -> None:
        try:
            self.fd = syscalls.pidfd_open(pid)
        except ProcessLookupError:
            raise ProcessGone from None
        if _has_exited(self.fd):  # a zombie; it can remain one for long if the engine's shim was killed
            os.close(self.fd)
            raise ProcessGone
        self.oom_kills = OomKillCounter(pid)
        self._on_exit = on_exit
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self.fd, self._on_readable)

    @property
    def identity(self) -> int:
        """A number that no other process of this boot has, if the kernel :func:`has_identities`."""
        return os.fstat(self.fd).st_ino

    def _on_readable(self) -> None:
        self._loop.remove_reader(self.fd)  # the pidfd stays open for exit_code
        self._on_exit()

    def close(self) -> None:
        """Stop watching and close the descriptors."""
        self.oom_kills.close()
        if self.fd >= 0:
            self._loop.remove_reader(self.fd)
            os.close(self.fd)
            self.fd = -1


def has_identities() -> bool:
    """Return whether each process's pidfds have an inode of their own (Linux 6.9)."""
    try:
        with open(syscalls.pidfd_open(os.getpid()), "rb") as own, select.epoll() as anonymous:
            return not os.path.sameopenfile(own.fileno(), anonymous.fileno())  # before, all such files share one
    except OSError:
        return False


@cache
def pid_space() -> str:
    """Name this boot and PID namespace, in which alone a pid has a meaning."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot} {Path('/proc/self/ns/pid').readlink()}"


# OOM kills


class OomKillCounter:
    """The OOM kill counter of one process's memory cgroup.

    Podman does not report OOM kills, and Docker reports them late. The counter file is opened while the container runs.
    It stays readable until the runtime removes the cgroup, a few milliseconds after the exit.
    """

    def __init__(self, pid: int) -> None:
        self._fd = _open_counter(pid)

    def count(self) -> int | None:
        """Return the number of OOM kills since the cgroup was created, or ``None`` if the counter is unavailable."""
        if self._fd < 0:
            return None
        try:
            text = os.pread(self._fd, _READ_BYTES, 0).decode("ascii", "replace")
        except OSError:  # the cgroup was removed
            return None
        return next((int(line.split()[1]) for line in text.splitlines() if line.startswith("oom_kill ")), None)

    def close(self) -> None:
        """Close the file."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _open_counter(pid: int) -> int:
    with contextlib.suppress(OSError):
        for path in counter_paths(Path(f"/proc/{pid}/cgroup").read_text()):
            with contextlib.suppress(OSError):
                return os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    return -1


def counter_paths(groups: str) -> list[Path]:
    """Return the possible paths of the counter, cgroup v1 before v2 (cgroups(7)). No I/O.

    Args:
        groups: the contents of ``/proc/PID/cgroup``.
    """
    paths: list[Path] = []
    for line in groups.splitlines():
        number, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        relative = path.lstrip("/")
        if "memory" in controllers.split(","):
            paths.insert(0, CGROUP_ROOT / "memory" / relative / "memory.oom_control")
        elif number == "0" and not controllers and relative:
            paths.append(CGROUP_ROOT / relative / "memory.events")
    return paths


# Whether an engine's pids are valid here


def is_in_container_cgroup(pid: int, id: str) -> bool:
    """Return whether the process ``pid`` is in a control group that is named after the container ``id``."""
    try:
        return _proc_is_ours() and id.encode(errors="replace") in Path(f"/proc/{pid}/cgroup").read_bytes()
    except OSError:
        return False


def is_local_engine(path: str) -> bool:
    """Return whether an engine in exactly this PID namespace listens on a Unix socket itself.

    This covers engines that use no control groups, and those whose containers have all lost their processes.
    """
    try:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.setblocking(False)
            sock.connect(path)
            pid = _PEER.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size))[0]
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
        status = {name: value.split() for name, _, value in (line.partition(":") for line in lines)}
        # NSpid has one entry for each PID namespace from ours down to the process's own (proc(5)).
        return _proc_is_ours() and " ".join(status["Name"]) in _ENGINE_PROGRAMS and status["NSpid"] == [str(pid)]
    except OSError, KeyError:
        return False


def _proc_is_ours() -> bool:
    """Return whether ``/proc`` was mounted for this PID namespace. Raises OSError."""
    return Path("/proc/self").readlink().name == str(os.getpid())
