"""Let running processes lack CPU, processes, descriptors or a reader of their log. :mod:`.disks` freezes their disk.

Each limit lasts for a ``with`` block. Pass :func:`processes_of` for a whole daemon, or the pids of single processes.
"""

import contextlib
import fcntl
import os
import resource
import tempfile
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from harness.cluster.nodes import Node
from harness.cluster.processes import children
from harness.cluster.requirements import require, require_root
from harness.waiting import eventually

_GROUPS: Final = Path("/sys/fs/cgroup")
_PERIOD_US: Final = 100_000
_PIPE_BYTES: Final = 4096


def processes_of(node: Node) -> list[int]:
    """Return the supervisor of a daemon and its children."""
    return [node.supervisor, *children(node.supervisor)]


@contextlib.contextmanager
def control_group(controller: str, pids: Sequence[int]) -> Iterator[Path]:
    """Move processes into a new cgroup (version 1), and yield its folder. Their new children start in it too."""
    require_root()
    root = _GROUPS / controller
    require(os.access(root / "cgroup.procs", os.W_OK), f"a writable cgroup v1 hierarchy for {controller}")
    group = Path(tempfile.mkdtemp(prefix="discovery-", dir=root))
    origin = root / _group_of(pids[0], controller)
    try:
        _move(pids, group)
        yield group
    finally:
        if controller == "freezer":
            (group / "freezer.state").write_text("THAWED")
        eventually(lambda: _dissolve(group, origin), what="an empty control group")


def _group_of(pid: int, controller: str) -> str:
    lines = (line.split(":", 2) for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    return next(path.lstrip("/") for _, controllers, path in lines if controller in controllers.split(","))


def _move(pids: Sequence[int], group: Path) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            (group / "cgroup.procs").write_text(str(pid))


def _dissolve(group: Path, origin: Path) -> bool:
    """Empty and remove a group. Raises OSError if a process has started in it meanwhile."""
    _move([int(pid) for pid in (group / "cgroup.procs").read_text().split()], origin)
    group.rmdir()
    return True


@contextlib.contextmanager
def cpu_limit(pids: Sequence[int], cores: float) -> Iterator[Path]:
    """Let processes share this part of a core, at least 0.01. Yield their cgroup, whose ``cpu.stat`` has the effect."""
    with control_group("cpu", pids) as group:
        (group / "cpu.cfs_period_us").write_text(str(_PERIOD_US))
        (group / "cpu.cfs_quota_us").write_text(str(round(cores * _PERIOD_US)))
        yield group


@contextlib.contextmanager
def full_process_table(pids: Sequence[int]) -> Iterator[None]:
    """Make every attempt of these processes to start a process or a thread fail with EAGAIN."""
    with control_group("pids", pids) as group:
        (group / "pids.max").write_text("0")
        yield


@contextlib.contextmanager
def descriptor_limit(pids: Sequence[int], limit: int = 0) -> Iterator[None]:
    """Lower the limit of open files. By default, the processes keep their files and can open no others."""
    with contextlib.ExitStack() as stack:
        for pid in pids:
            soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (limit, hard))
            stack.callback(_restore_limit, pid, (soft, hard))
        yield


def _restore_limit(pid: int, limits: tuple[int, int]) -> None:
    with contextlib.suppress(ProcessLookupError):
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)


class LogPipe:
    """A named pipe for a daemon's log, with a reader that can hang. Start the daemon with :attr:`prefix`."""

    def __init__(self, path: Path) -> None:
        os.mkfifo(path)
        self.prefix = ("sh", "-c", 'exec "$@" 2>"$0"', str(path))
        self._fd = os.open(path, os.O_RDWR | os.O_NONBLOCK)  # also a writer, so that restarts do not end the pipe
        fcntl.fcntl(self._fd, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        self._received = bytearray()
        self._may_read = threading.Lock()
        self._closed = threading.Event()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        while not self._closed.wait(0.005):
            with self._may_read, contextlib.suppress(BlockingIOError):
                while True:
                    self._received += os.read(self._fd, _PIPE_BYTES)

    def text(self) -> str:
        """Return all that the reader has received."""
        return self._received.decode(errors="replace")

    @contextlib.contextmanager
    def unread(self) -> Iterator[None]:
        """Stop reading, and fill the pipe with empty lines, so that the very next write blocks."""
        with self._may_read:
            with contextlib.suppress(BlockingIOError):
                while True:
                    os.write(self._fd, b"\n")
            yield

    def close(self) -> None:
        """Stop the reader."""
        self._closed.set()
        self._reader.join()
        os.close(self._fd)
