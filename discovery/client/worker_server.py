"""What a worker process can find out about the server that manages it, such as gunicorn or ``uvicorn --workers``."""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
import threading
import time
from collections.abc import Collection
from pathlib import Path
from typing import Final

_GUNICORN: Final = "gunicorn.arbiter"
_LISTEN: Final = "0A"  # the state in /proc/net/tcp
_SPAWN_S: Final = 0.5  # workers that start within this time belong to one generation
_BOOT_S: Final = 10.0  # an older worker is not expected to register any more


def name() -> str:
    """Return a name for the server that manages this process and replaces its workers, or an empty string."""
    spawner = sys.modules.get("multiprocessing.process")
    is_worker = _GUNICORN in sys.modules or (spawner is not None and spawner.parent_process() is not None)
    return f"{os.getppid()}/{os.getpgrp()}" if is_worker else ""


def will_replace_worker(ports: Collection[int]) -> bool:
    """Return whether this worker is exiting while its server is known to keep accepting connections on a port.

    A gunicorn master that stops closes its listeners before it signals its workers. Uvicorn's does not, and only Linux
    shows the sockets of another process. Those of another user are hidden, so then only a reload is recognized.
    """
    parent = str(os.getppid())
    with contextlib.suppress(OSError):
        if _GUNICORN in sys.modules and (listeners := _listeners(ports)):
            if threading.main_thread().is_alive() and listeners & _open_files("self"):
                return False
            try:
                is_master = os.path.samefile(f"/proc/{parent}/exe", "/proc/self/exe")
                return is_master and bool(listeners & _open_files(parent))
            except PermissionError:
                return _has_new_child(parent)
    return False


def _has_new_child(parent: str) -> bool:
    """Return whether the parent has just started another process, as gunicorn does before it stops the old workers."""
    since_s = max(_started_s("self") + _SPAWN_S, time.clock_gettime(time.CLOCK_BOOTTIME) - _BOOT_S)
    for pid in Path(f"/proc/{parent}/task/{parent}/children").read_bytes().split():
        with contextlib.suppress(OSError):
            if _started_s(pid.decode()) > since_s:
                return True
    return False


def _started_s(pid: str) -> float:
    """Return the start of a process, in seconds since the boot."""
    return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19]) / os.sysconf("SC_CLK_TCK")


def _listeners(ports: Collection[int]) -> set[str]:
    """Return the sockets that listen on the ports. The kernel lists all listeners before the first connection."""
    found = set()
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(OSError), open(f"/proc/net/{table}", encoding="ascii") as lines:
            rows = itertools.takewhile(lambda row: row[3] == _LISTEN, map(str.split, itertools.islice(lines, 1, None)))
            found |= {f"socket:[{row[9]}]" for row in rows if int(row[1].partition(":")[2], 16) in ports}
    return found


def _open_files(pid: str) -> set[str]:
    links = set()
    for fd in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(OSError):
            links.add(os.readlink(f"/proc/{pid}/fd/{fd}"))
    return links
