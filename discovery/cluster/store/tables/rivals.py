"""The processes that have lost an instance ID, and may still send requests for it. Only nodes have this table.

It outlasts the instance: a process that expired while it was cut off must not renew the next one when it returns.
:mod:`discovery.base.holders` has the rules.
"""

from collections.abc import Iterable, Iterator

from discovery.base import limits
from discovery.base.model import Rival
from discovery.cluster.store.tables.instance_index import Names

RivalsRow = tuple[Names, tuple[Rival, ...]]


class Rivals:
    """The rivals of the IDs that have changed most recently.

    Attributes:
        by_instance: the row that has changed last is the last.
        rebuilt_ms: when a rebuild or a recovery lost track of the running processes, in Unix ms, or 0.
    """

    __slots__ = ("by_instance", "rebuilt_ms")

    def __init__(self) -> None:
        self.by_instance: dict[Names, tuple[Rival, ...]] = {}
        self.rebuilt_ms = 0

    def of(self, names: Names) -> tuple[Rival, ...]:
        """Return the rivals for an instance, which need not be registered."""
        return self.by_instance.get(names, ())

    def put(self, names: Names, rivals: tuple[Rival, ...]) -> None:
        """Replace the rivals for an instance, and forget those of the oldest one if there are too many."""
        rows = self.by_instance
        rows.pop(names, None)
        if rivals:
            rows[names] = rivals
        if len(rows) > limits.INSTANCES_WITH_RIVALS_MAX:
            del rows[next(iter(rows))]

    def load(self, rows: Iterable[RivalsRow]) -> None:
        """Add the rows of a snapshot."""
        self.by_instance.update(rows)

    def load_rebuild(self, rows: list[int]) -> None:
        """Take the time of the last rebuild from a snapshot."""
        self.rebuilt_ms = max(rows, default=0)

    def heard_since(self, time_ms: int) -> Iterator[Names]:
        """Yield the instances of which a rival may have been heard since a time."""
        for names, rivals in self.by_instance.items():
            if rivals[-1].heard_ms >= time_ms:  # the rival that was heard last is the last
                yield names
