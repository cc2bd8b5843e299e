"""Reduce the faults of a failing run by removing parts of the list while the run still fails (delta debugging).

Removing a fault changes the rest of the run, so the result shows only that the remaining faults are sufficient.
"""

from collections.abc import Callable, Sequence
from typing import Final

RUNS_MAX: Final = 150


def shrink(numbers: Sequence[int], fails: Callable[[tuple[int, ...]], bool], runs_max: int = RUNS_MAX) -> list[int]:
    """Return a list from which no item can be removed, or the smallest one found within ``runs_max`` runs.

    Args:
        numbers: a list that fails.
        fails: runs with a list and returns whether it fails in the same way.
    """
    remaining, parts, runs = list(numbers), 2, 0
    while remaining and runs < runs_max:
        size = max(1, len(remaining) // parts)
        for start in range(0, len(remaining), size):
            candidate = remaining[:start] + remaining[start + size :]
            runs += 1
            if runs <= runs_max and fails(tuple(candidate)):
                remaining, parts = candidate, max(2, parts - 1)
                break
        else:
            if size == 1:
                break
            parts = min(len(remaining), 2 * parts)
    return remaining


def failure_signature(error: BaseException) -> str:
    """Return a key for comparing failures: the type and the first words of the message, without names or numbers."""
    words = [word for word in str(error).split() if word.isalpha()]
    return f"{type(error).__name__} {' '.join(words[:6])}"
