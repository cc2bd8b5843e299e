"""The histories from which a cluster descends. No I/O.

A *history* is the id of a sequence of revisions, and the backups of every release name theirs. A backup is a cluster's
own if the cluster has that history or descends from it. A rebuilt cluster therefore owns the backups of its
predecessor, but a cluster does not own those of a copy that was made from it. If a step is missing, the earlier backups
count as another cluster's.

The table is stored from feature level 17. For older states and backups, :mod:`.legacy_lineage` builds it.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from discovery.base import limits


class Origin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How a history began.

    Args:
        time_ms: the leader's wall clock in Unix ms.
        source: the history of the restored backup or of the recovered state; empty for an empty start.
        replaced: the history that the cluster had until a restore; empty after a rebuild or a recovery.
        is_undo: the restore was an undo, so ``replaced`` is no ancestor.
    """

    history: str
    time_ms: int = 0
    source: str = ""
    replaced: str = ""
    is_undo: bool = False

    @property
    def parents(self) -> set[str]:
        """The histories from which this one descends directly."""
        parents = {self.source} if self.is_undo else {self.source, self.replaced}
        return parents - {""}


_UNKNOWN: Final = Origin("")


class Lineage:
    """The known origins, by history. A stored table is never empty, because it has the current history."""

    __slots__ = ("origins",)

    def __init__(self, rows: Iterable[Origin] = ()) -> None:
        self.origins: dict[str, Origin] = {}
        self.load(rows)

    def load(self, rows: Iterable[Origin]) -> None:
        """Add rows of a snapshot or a backup."""
        self.origins.update((row.history, row) for row in rows)

    def with_history(self, current: Origin, restored: Iterable[Origin] = ()) -> Lineage:
        """Return the table to store for a current history. It also gets the origins that only a backup knows."""
        known = {row.history: row for row in (*restored, *self.origins.values()) if row.parents}
        known.pop(current.history, None)
        earlier = sorted(known.values(), key=lambda row: (row.time_ms, row.history))
        return Lineage([*earlier, current][-limits.ORIGINS_MAX :])

    def own_histories(self, history: str) -> set[str]:
        """Return a history and its ancestors."""
        found, pending = {history}, [history]
        while pending:
            parents = self.origins.get(pending.pop(), _UNKNOWN).parents - found
            found |= parents
            pending += parents
        return found

    def lived_histories(self, history: str) -> set[str]:
        """Return a history and those that restores have replaced on the way. No other running cluster has them."""
        found = set()
        while history and history not in found:
            found.add(history)
            history = self.replaced_by(history)
        return found

    def replacement_ms(self, history: str) -> int:
        """Return when a restore replaced a history, in Unix ms, or 0 if that is not known."""
        return min((row.time_ms for row in self.origins.values() if row.replaced == history), default=0)

    def has_returned(self, history: str, source: str) -> bool:
        """Return whether a history began with an undo that returned to ``source``."""
        origin = self.origins.get(history, _UNKNOWN)
        return origin.is_undo and origin.source == source

    def replaced_by(self, history: str) -> str:
        """Return the history that a restore has replaced with this one, or an empty string if it is not known."""
        return self.origins.get(history, _UNKNOWN).replaced
