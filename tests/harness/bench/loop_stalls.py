"""Measure for how much CPU time the event loop of a running daemon goes without running a timer.

The timer is added with :func:`sys.remote_exec`, so this works for any release that runs on the same interpreter.
"""

import sys
from pathlib import Path
from typing import Final

from harness.waiting import eventually

_PROBE: Final = """
import asyncio, pathlib, time

def tick(before_s, longest_s):
    stall_s = time.thread_time() - before_s
    if stall_s > longest_s:
        pathlib.Path({file!r}).write_text(str(stall_s))
    asyncio.get_running_loop().call_later(0.01, tick, time.thread_time(), max(stall_s, longest_s))

asyncio.get_running_loop().call_soon_threadsafe(tick, time.thread_time(), 0.0)
"""


def watch_stalls(pid: int, file: Path) -> None:
    """Make a process that the caller has started keep its longest stall in a file."""
    script = file.with_suffix(".py")
    script.write_text(_PROBE.format(file=str(file)))
    sys.remote_exec(pid, script)  # type: ignore[attr-defined, unused-ignore]
    eventually(file.exists, what="the probe to start")


def longest_stall_s(file: Path) -> float:
    """Return the longest stall since :func:`watch_stalls`."""
    return float(eventually(file.read_text, what="a complete figure"))
