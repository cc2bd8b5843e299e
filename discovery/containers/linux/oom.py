"""Whether processes of a container were killed for want of memory, as its memory control group counts it.

Podman does not tell, Docker tells late. The file is opened while the container lives: it can be read until the group
is removed, which its runtime does some milliseconds after the death.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_READ_BYTES: Final = 4096


class OomKillCounter:
    """The counter of one process's memory control group. ``count()`` is ``None`` where nobody knows."""

    def __init__(self, pid: int) -> None:
        self._fd = _open(pid)

    def count(self) -> int | None:
        """How many processes of the group were killed since it was made."""
        if self._fd < 0:
            return None
        try:
            text = os.pread(self._fd, _READ_BYTES, 0).decode("ascii", "replace")
        except OSError:  # the group is gone
            return None
        return next((int(line.split()[1]) for line in text.splitlines() if line.startswith("oom_kill ")), None)

    def close(self) -> None:
        """Close the file."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _open(pid: int) -> int:
    try:
        groups = Path(f"/proc/{pid}/cgroup").read_text()
    except OSError:
        return -1
    for path in counter_paths(groups):
        try:
            return os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            continue
    return -1


def counter_paths(groups: str) -> list[Path]:
    """Where the counter may be: in version 1 of control groups, then in version 2 (cgroups(7)). Pure.

    Args:
        groups: ``/proc/PID/cgroup``.
    """
    found: list[Path] = []
    for line in groups.splitlines():
        number, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        inner = path.lstrip("/")
        if "memory" in controllers.split(","):
            found.insert(0, CGROUP_ROOT / "memory" / inner / "memory.oom_control")
        elif number == "0" and not controllers and inner:
            found.append(CGROUP_ROOT / inner / "memory.events")
    return found
