"""Inspect and stop processes, using ``/proc``."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

_BUSY_SAMPLES = 50


def children(pid: int) -> list[int]:
    """Return the children of a process, excluding zombies."""
    pids = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            with contextlib.suppress(OSError):
                state, parent = (entry / "stat").read_text().rpartition(")")[2].split()[:2]
                if int(parent) == pid and state != "Z":
                    pids.append(int(entry.name))
    return sorted(pids)


def descendants(pid: int) -> list[int]:
    """Return the children of a process, their children, and so on."""
    found = []
    for child in children(pid):
        found += [child, *descendants(child)]
    return found


def busy(pids: Iterable[int]) -> set[int]:
    """Watch processes for about a second, and return those with a thread that hardly ever sleeps.

    A thread that waits for a core counts as running, so a loaded machine does not hide a loop that spins.
    """
    threads = [(pid, stat) for pid in pids for stat in Path(f"/proc/{pid}/task").glob("*/stat")]
    running: Counter[tuple[int, Path]] = Counter()
    for _ in range(_BUSY_SAMPLES):
        time.sleep(1 / _BUSY_SAMPLES)
        running.update((pid, stat) for pid, stat in threads if _state(stat) == "R")
    return {pid for (pid, _), count in running.items() if count >= 0.9 * _BUSY_SAMPLES}


def _state(stat: Path) -> str:
    """Return the state letter of proc(5) from a ``stat`` file, which is ``X`` once the process is gone."""
    try:
        return stat.read_text().rpartition(")")[2].split()[0]
    except OSError:
        return "X"


def alive(pid: int) -> bool:
    """Return whether a process has a thread that is not a zombie.

    The main thread can exit first, and the process keeps its ports and locks until the last one has.
    """
    try:
        threads = list(Path(f"/proc/{pid}/task").iterdir())
    except OSError:
        return False
    return any(_state(thread / "stat") not in "ZX" for thread in threads)


def freeze(pid: int) -> None:
    """Stop a child process with SIGSTOP, and wait until all its threads have stopped. Until then it may respond."""
    os.kill(pid, signal.SIGSTOP)
    os.waitid(os.P_PID, pid, os.WSTOPPED)


def traced(pid: int) -> bool:
    """Return whether a tracer has attached to all threads of a process; it does so one by one. Raises OSError."""
    return all("TracerPid:\t0" not in (task / "status").read_text() for task in Path(f"/proc/{pid}/task").iterdir())
