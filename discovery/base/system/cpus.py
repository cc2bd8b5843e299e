"""The number of CPUs that this process may use, given its affinity mask and the CPU quotas of its cgroups."""

import os
import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

_OCTAL_ESCAPE: Final = re.compile(r"\\([0-7]{3})")


def available(proc: Path = Path("/proc/self")) -> int:
    """Return the number of whole CPUs available, and at least 1. A quota that cannot be read does not count.

    Args:
        proc: the process's directory in procfs.
    """
    groups = cgroup_directories(_read(proc / "cgroup"), _read(proc / "mountinfo"))
    quotas = (quota for quota in map(_quota, groups) if quota is not None)
    return max(1, min([len(os.sched_getaffinity(0)), *quotas]))


def cgroup_directories(cgroups: str, mounts: str) -> Iterator[Path]:
    """Yield the directories of a process's CPU cgroups and of their visible ancestors. No I/O.

    Args:
        cgroups, mounts: the contents of its ``cgroup`` and ``mountinfo`` files; see cgroups(7) and proc(5).
    """
    paths = {}  # by file system type
    for line in cgroups.splitlines():
        match line.split(":", 2):
            case [_, "", path]:
                paths["cgroup2"] = PurePosixPath(path)
            case [_, controllers, path] if "cpu" in controllers.split(","):
                paths["cgroup"] = PurePosixPath(path)
    for line in mounts.splitlines():
        match line.split(" "):
            case [_, _, _, root, mount_point, *_, "-", kind, _, options] if kind in paths:
                if kind == "cgroup2" or "cpu" in options.split(","):
                    yield from _ancestry(paths[kind], _unescape(root), Path(_unescape(mount_point)))


def _ancestry(group: PurePosixPath, root: str, mount_point: Path) -> list[Path]:
    """Return the directories from ``group`` up to ``root``, the cgroup that is mounted, if it contains the group."""
    if not group.is_relative_to(root) or ".." in group.parts:
        return []
    relative = group.relative_to(root)
    return [mount_point / path for path in (relative, *relative.parents)]


def _quota(directory: Path) -> int | None:
    """Return a cgroup's quota in whole CPUs, or ``None`` if it has none."""
    fields = _read(directory / "cpu.max").split() or [
        _read(directory / "cpu.cfs_quota_us"),
        _read(directory / "cpu.cfs_period_us"),
    ]
    try:
        quota_us, period_us = map(int, fields)
    except ValueError:  # version 2 writes "max" for no quota, and version 1 writes -1
        return None
    return quota_us // period_us if quota_us > 0 and period_us > 0 else None


def _unescape(path: str) -> str:
    return _OCTAL_ESCAPE.sub(lambda escape: chr(int(escape[1], 8)), path)


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
