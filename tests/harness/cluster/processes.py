"""Inspect, stop and schedule processes, using ``/proc``."""

import contextlib
import os
import signal
import time
from collections import Counter
from collections.abc import Iterable, Iterator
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


@contextlib.contextmanager
def ahead_of_other_tests() -> Iterator[None]:
    """Run this process and its descendants before all others, for a step that must meet a deadline of the product.

    An edge must restart before its lease expires, for example, but parallel tests can slow its start tenfold.
    ``nice`` does not help: Linux divides the cores among sessions first, and each process of a daemon has its own.
    Without the right to real-time scheduling, the step runs as usual.
    """
    _schedule(os.SCHED_RR)
    try:
        yield
    finally:
        _schedule(os.SCHED_OTHER)


def _schedule(policy: int) -> None:
    """Set the policy of all threads of this process and its descendants. New ones inherit it."""
    priority = os.sched_param(os.sched_get_priority_min(policy))
    done: set[int] = set()
    while threads := _own_threads() - done:  # repeat for those that started meanwhile, with the old policy
        for thread in threads:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.sched_setscheduler(thread, policy, priority)
        done |= threads


def _own_threads() -> set[int]:
    threads = set()
    for pid in (os.getpid(), *descendants(os.getpid())):
        with contextlib.suppress(OSError):  # the process has exited
            threads |= {int(thread.name) for thread in Path(f"/proc/{pid}/task").iterdir()}
    return threads
