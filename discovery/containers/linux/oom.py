"""Detect OOM kills in a container through the counter of its memory cgroup.

Podman does not report OOM kills, and Docker reports them late. The counter file is opened while the container runs. It
stays readable until the runtime removes the cgroup, a few milliseconds after the exit.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_READ_BYTES: Final = 4096


class OomKillCounter:
    """The OOM kill counter of one process's memory cgroup."""

    def __init__(self, pid: int) -> None:
        self._fd = _open(pid)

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
