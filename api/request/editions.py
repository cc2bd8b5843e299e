"""Choose the index of a response that shows a host's view (:mod:`discovery.host.agent.view`). No I/O.

Clients ignore a response whose index is the one that they know, but the view changes without a revision. It cannot use
a future revision, because servers would wait for it, and a client that keeps the highest index would miss later
changes. So each edition borrows a past revision, if possible from before the last change of the requested data. Any
server of any release answers that at once, so a client misses nothing when the view ends or it turns to another server.
"""

from typing import Final

OUTDATED_WAIT_S: Final = 0.5
"""The wait of a query whose index is not the view's. Without it, a client that keeps the highest index would spin."""

_FIRST: Final = 2  # clients start with 0 or 1
_CHOICES_MIN: Final = 8


def index(edition: int, committed: int, revision: int) -> int:
    """Return the index of an edition, given the store's index of the same data and the store's revision."""
    earlier = range(_FIRST, committed)
    later = range(max(_FIRST, committed + 1), revision + 1)
    choices = earlier if len(earlier) >= _CHOICES_MIN else max(earlier, later, key=len)
    if not choices:
        return max(1, committed)
    # The cycle's length is a power of two, so that it rarely changes. Each edition and revision is then one step.
    cycle = 1 << (len(choices).bit_length() - 1)
    return choices[(edition + revision) % cycle]


def wait_s(known: int, current: int, requested_s: float) -> float:
    """Return how long a query with the index ``known`` waits for a change, if the view's index is ``current``."""
    if known == current:
        return requested_s
    if known < _FIRST:
        return 0.0
    return min(requested_s, OUTDATED_WAIT_S)
