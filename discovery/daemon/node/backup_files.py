"""The names of a node's backup files, and the choice of those to delete. No I/O.

A *history* is the id of the revision sequence that a bootstrap, a restore or a recovery starts. ``backup.keep`` counts
only the files of the current one, so a new or wrongly restored cluster does not rotate the good backups away.
"""

import re
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import Final, NamedTuple

from discovery.base import limits
from discovery.base.config.schema import Backup

DIRECTORY: Final = "backups"
"""The default place of the files, inside the data directory."""
DAYS_MAX: Final = 7
_DAY_S: Final = 86_400
_DAILY_SHARE: Final = 4  # at most one in this many of the kept backups is a daily one
_TIME: Final = "%Y%m%dT%H%M%SZ"
_REPLACED: Final = ".replaced"


class File(NamedTuple):
    """A backup of one node.

    Args:
        time_s: when it was taken, in Unix time.
        is_replaced: it is the state that a restore has replaced, and not a scheduled backup.
    """

    time_s: int
    history: str
    is_replaced: bool = False
    size: int = 0

    def name(self, node: str) -> str:
        """Return the name of the file. Nodes can share a directory, because it includes their id."""
        taken = datetime.fromtimestamp(self.time_s, UTC).strftime(_TIME)
        return f"discovery-{taken}-{node}-{self.history}{_REPLACED if self.is_replaced else ''}.snapshot"


def parse(name: str, node: str) -> File | None:
    """Reverse :meth:`File.name`. Return ``None`` for any other file."""
    match = re.fullmatch(rf"discovery-(\w+)-{re.escape(node)}-(\w+)({re.escape(_REPLACED)})?\.snapshot", name)
    if match is None:
        return None
    try:
        taken = datetime.strptime(match[1], _TIME).replace(tzinfo=UTC)
    except ValueError:
        return None
    file = File(int(taken.timestamp()), match[2], bool(match[3]))
    return file if file.name(node) == name else None


def scheduled(files: Iterable[File], history: str, now_s: float) -> list[File]:
    """Return the scheduled backups of a history, oldest first.

    Files dated in the future are skipped, so that a clock error neither postpones nor displaces new backups.
    """
    return sorted(file for file in files if file.history == history and not file.is_replaced and file.time_s <= now_s)


def regular(backups: Sequence[File], interval_s: int) -> list[File]:
    """Return the backups that are a whole interval apart. The others were taken because the node had started."""
    spaced: list[File] = []
    for file in backups:
        if not spaced or file.time_s - spaced[-1].time_s >= interval_s:
            spaced.append(file)
    return spaced


def undoable(files: Iterable[File], now_s: float) -> list[File]:
    """Return the replaced states that are too recent to be deleted."""
    return [file for file in files if file.is_replaced and now_s - file.time_s < limits.BACKUP_UNDO_S]


def surplus(files: Sequence[File], history: str, config: Backup, bytes_max: int, now_s: float) -> list[File]:
    """Return the files to delete, so that ``backup.keep`` holds and the rest has at most ``bytes_max``.

    The newest regular backup and the :func:`undoable` files stay, whatever their size.
    """
    current = scheduled(files, history, now_s)
    spaced = regular(current, config.interval)
    daily = _first_of_days(spaced[:-1], min(DAYS_MAX, config.keep // _DAILY_SHARE))
    recent = [file for file in spaced if file not in daily][len(daily) - config.keep :]
    after_start = set(current[-1:]).difference(spaced)
    deleted = set(current).difference(daily, recent, after_start)

    earlier = sorted(set(files).difference(current))
    last_of_history = {(file.history, file.is_replaced): file for file in earlier}
    milestones = {*daily, *last_of_history.values()}
    candidates = set(files).difference(deleted, spaced[-1:], undoable(files, now_s))
    excess = sum(file.size for file in files if file not in deleted) - bytes_max
    for file in sorted(candidates, key=lambda file: (file not in after_start, file in milestones, file.time_s)):
        if excess <= 0:
            break
        deleted.add(file)
        excess -= file.size
    return sorted(deleted)


def _first_of_days(backups: Sequence[File], days: int) -> set[File]:
    """Return the first backup of each of the last days that have one. They outlast a weekend's unnoticed mistake."""
    first = {file.time_s // _DAY_S: file for file in reversed(backups)}
    return set(list(first.values())[:days])
