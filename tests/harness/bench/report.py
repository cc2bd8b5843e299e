"""What a benchmark found, as a page shows it: tables in Markdown, and of each promise whether it holds.

Pure.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import Final, NamedTuple

BEGIN: Final = "<!-- figures begin -->"
END: Final = "<!-- figures end -->"
EN_DASH: Final = "\u2013"
GOAL_COLUMNS: Final = ("promise", "goal", "figure", "range", "holds")


class Range(NamedTuple):
    """A figure with the least and the most that single rounds gave."""

    median: float
    minimum: float
    maximum: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Range:
        """The median of some values; of none nothing that holds."""
        if not values:
            return cls(math.nan, math.nan, math.nan)
        return cls(statistics.median(values), min(values), max(values))

    def __str__(self) -> str:
        return f"{self.median:.2f} ({self.minimum:.2f}{EN_DASH}{self.maximum:.2f})"


class Report:
    """Tables that fill row by row; they are shown in the order in which they were begun."""

    def __init__(self) -> None:
        self._tables: dict[str, list[tuple[str, ...]]] = {}
        self._notes: list[str] = []
        self._goals: list[tuple[str, ...]] = [GOAL_COLUMNS]

    def note(self, text: str) -> None:
        """A paragraph before the tables: where and when."""
        self._notes.append(text)

    def table(self, title: str, *head: str) -> None:
        """Begin a table, unless it has been begun."""
        self._tables.setdefault(title, [head])

    def row(self, title: str, *cells: str) -> None:
        """A row of a table that was begun."""
        self._tables[title].append(cells)

    def check_goal(
        self, promise: str, found: Range, goal: float, unit: str = "", *, invalid: str = "", at_least: bool = False
    ) -> bool:
        """Whether a figure is at most what was promised; it is noted.

        Args:
            void: why this run cannot tell, when it cannot.
            least: more is better: it must be at least that.
        """
        holds = not invalid and (found.median >= goal if at_least else found.median <= goal)
        digits = 0 if unit else 2
        figure, lowest, highest = (f"{value:,.{digits}f}" for value in found)
        verdict = f"not judged: {invalid}" if invalid else "yes" if holds else "**no**"
        shown = (
            f"{'≥' if at_least else '≤'} {goal:,.{digits}f}{unit}" if unit else f"{'≥' if at_least else '≤'} {goal:g}"
        )
        self._goals.append((promise, shown, figure + unit, f"{lowest}{EN_DASH}{highest}", verdict))
        return holds

    def text(self) -> str:
        """All of it, verdicts first."""
        parts = list(self._notes)
        if len(self._goals) > 1:
            parts.append(_markdown(self._goals))
        parts += [f"**{title}**\n\n{_markdown(rows)}" for title, rows in self._tables.items() if len(rows) > 1]
        return "\n\n".join(parts) + "\n"


def _markdown(rows: Sequence[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in rows]
    lines.insert(1, f"|{' --- |' * len(rows[0])}")
    return "\n".join(lines)


def insert_results(page: str, text: str) -> str:
    """The page with ``text`` in the place of what stood between :data:`BEGIN` and :data:`END`.

    Raises:
        ValueError: the page has no such place.
    """
    before, begin, rest = page.partition(BEGIN)
    _, end, after = rest.partition(END)
    if not begin or not end:
        raise ValueError(f"no place for figures, between {BEGIN} and {END}")
    return f"{before}{BEGIN}\n\n{text.strip()}\n\n{END}{after}"
