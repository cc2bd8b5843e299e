"""Decide when the next round of writes to all edges may start. No I/O.

A write costs about the same whether it carries one change or twenty. So the more edges a round writes to, the longer
the next one waits, and the changes in between share it.
"""

from typing import Final

WRITES_PER_S: Final = 4_000  # about a tenth of a core
PAUSE_S_MAX: Final = 0.5  # an edge expects the node's status every second anyway
BURST_S: Final = PAUSE_S_MAX  # the unused time that is saved up, so that a lone change never waits


class Pacer:
    """A token bucket of writes, from which a whole round takes at once. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._free_at = float("-inf")

    def count_round(self, writes: int, now: float) -> None:
        """Record the start of a round. One that could not wait leaves no more debt than its own pause."""
        pause_s = min(writes / WRITES_PER_S, PAUSE_S_MAX)
        self._free_at = min(max(self._free_at, now - BURST_S), now) + pause_s

    def wait_s(self, now: float) -> float:
        """Return how long the next round must wait, or 0."""
        return max(0.0, self._free_at - now)
