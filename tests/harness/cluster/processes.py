"""Processes as Linux shows them, below ``/proc``."""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path


def children(pid: int) -> list[int]:
    """The living children of a process (zombies are dead)."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            with contextlib.suppress(OSError):
                state, parent = (entry / "stat").read_text().rpartition(")")[2].split()[:2]
                if int(parent) == pid and state != "Z":
                    found.append(int(entry.name))
    return sorted(found)


def alive(pid: int) -> bool:
    """Whether a process exists and is no zombie."""
    try:
        return (Path("/proc") / str(pid) / "stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False


def freeze(pid: int) -> None:
    """Stop a child of ours by SIGSTOP; returns when each of its threads has stopped: until then it may answer."""
    os.kill(pid, signal.SIGSTOP)
    os.waitid(os.P_PID, pid, os.WSTOPPED)


def traced(pid: int) -> bool:
    """Whether a tracer has attached to every thread of a process: it takes them one by one. Raises OSError."""
    return all("TracerPid:\t0" not in (one / "status").read_text() for one in Path(f"/proc/{pid}/task").iterdir())
