"""Measure the heap that a node or edge process has in use, which only the process itself can tell.

Its resident memory swings by several MiB under a steady load, because the large buffers of snapshots fragment the C
heap. That would hide a small leak.
"""

import ctypes
import random
import sys
import threading
import time
from pathlib import Path
from typing import Final

BLOCK_BYTES: Final = 64  # an estimate, because Python counts its small blocks but not their sizes
_SITECUSTOMIZE: Final = """\
import os, sys

if {{"discovery.node", "discovery.edge"}} & set(sys.orig_argv):
    from harness.soak import heap

    heap.start_reporting(f"{folder}/{{os.getpid()}}")
"""


class _Mallinfo2(ctypes.Structure):
    """The result of mallinfo2(3)."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in (
            "arena",
            "ordblks",
            "smblks",
            "hblks",
            "hblkhd",
            "usmblks",
            "fsmblks",
            "uordblks",
            "fordblks",
            "keepcost",
        )
    )


class HeapReports:
    """A folder into which the processes that start with ``prefix`` write their heap in use."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        (folder / "sitecustomize.py").write_text(_SITECUSTOMIZE.format(folder=folder))
        self._folder = folder
        self.prefix = ("env", f"PYTHONPATH={folder}")

    def mib(self, pid: int) -> float:
        """Return the latest report of a process, which is at most about a second old."""
        return int((self._folder / str(pid)).read_text()) / 2**20


def start_reporting(path: str) -> None:
    """Keep the number of bytes that this process has in use in a file."""
    threading.Thread(target=_report, args=(Path(path),), daemon=True).start()


def _report(path: Path) -> None:
    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = _Mallinfo2
    draft = path.with_suffix(".new")
    while True:
        c_heap = mallinfo2()
        in_use = c_heap.uordblks + c_heap.hblkhd + sys.getallocatedblocks() * BLOCK_BYTES
        draft.write_text(str(in_use))
        draft.replace(path)
        time.sleep(random.random())  # noqa: S311 - a fixed period could follow the cycle of the load
