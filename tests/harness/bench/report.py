"""Format benchmark results as Markdown tables and compare them with goals. No I/O."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import Final, NamedTuple

EN_DASH: Final = "\u2013"
GOAL_COLUMNS: Final = ("measurement", "goal", "result", "range", "met")
COMPARISONS: Final = "Comparison (above 1, discovery is better)"


class Range(NamedTuple):
    """The median, minimum and maximum over the rounds of a measurement."""

    median: float
    minimum: float
    maximum: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Range:
        """Summarize values. Without values the result is NaN, which meets no goal."""
        if not values:
            return cls(math.nan, math.nan, math.nan)
        return cls(statistics.median(values), min(values), max(values))

    @classmethod
    def of_ratios(cls, values: Sequence[float], baseline: Sequence[float]) -> Range:
        """Summarize the ratios of adjacent rounds."""
        return cls.of([value / base for value, base in zip(values, baseline, strict=True)])

    def inverse(self) -> Range:
        """Return the reciprocal, which turns a ratio of costs into a ratio of speeds."""
        return Range(1 / self.median, 1 / self.maximum, 1 / self.minimum)

    def __str__(self) -> str:
        return f"{self.median:.2f} ({self.minimum:.2f}{EN_DASH}{self.maximum:.2f})"


class Report:
    """A set of result tables, printed in the order in which they were added."""

    def __init__(self) -> None:
        self._tables: dict[str, list[tuple[str, ...]]] = {}
        self._notes: list[str] = []
        self._goals: list[tuple[str, ...]] = [GOAL_COLUMNS]

    def note(self, text: str) -> None:
        """Add a paragraph before the tables."""
        self._notes.append(text)

    def table(self, title: str, *head: str) -> None:
        """Add a table unless it already exists."""
        self._tables.setdefault(title, [head])

    def row(self, title: str, *cells: str) -> None:
        """Add a row to an existing table."""
        self._tables[title].append(cells)

    def compare(self, name: str, other: str, advantage: Range) -> None:
        """Add a row to the table of comparisons, from which the plot on the performance page is drawn.

        Args:
            other: the name of the other server.
            advantage: our rate divided by its rate, or its cost divided by our cost. NaN adds no row.
        """
        if not math.isnan(advantage.median):
            self.table(COMPARISONS, "measurement", "against", "ratio (range)")
            self.row(COMPARISONS, name, other, str(advantage))

    def check_goal(
        self, name: str, result: Range, goal: float, unit: str = "", *, invalid: str = "", at_least: bool = False
    ) -> bool:
        """Record and return whether the median is at most ``goal``.

        Args:
            invalid: the reason why this run cannot be evaluated, if any.
            at_least: higher is better, so the median must be at least ``goal``.
        """
        met = not invalid and (result.median >= goal if at_least else result.median <= goal)
        digits = 0 if unit else 2
        median, lowest, highest = (f"{value:,.{digits}f}" for value in result)
        status = f"invalid: {invalid}" if invalid else "yes" if met else "**no**"
        goal_text = (
            f"{'≥' if at_least else '≤'} {goal:,.{digits}f}{unit}" if unit else f"{'≥' if at_least else '≤'} {goal:g}"
        )
        self._goals.append((name, goal_text, median + unit, f"{lowest}{EN_DASH}{highest}", status))
        return met

    def text(self, *, goals: bool = True) -> str:
        """Return the notes, the table of goals unless ``goals`` is false, and the other tables."""
        parts = list(self._notes)
        if goals and len(self._goals) > 1:
            parts.append(_markdown(self._goals))
        parts += [f"**{title}**\n\n{_markdown(rows)}" for title, rows in self._tables.items() if len(rows) > 1]
        return "\n\n".join(parts) + "\n"


def _markdown(rows: Sequence[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in rows]
    lines.insert(1, f"|{' --- |' * len(rows[0])}")
    return "\n".join(lines)


def insert_results(page: str, benchmark: str, text: str) -> str:
    """Return the page with ``text`` between the benchmark's markers, replacing the previous results.

    Raises:
        ValueError: the page has no markers for this benchmark.
    """
    begin, end = f"<!-- {benchmark} results begin -->", f"<!-- {benchmark} results end -->"
    before, _, rest = page.partition(begin)
    if end not in rest:
        raise ValueError(f"cannot insert the results: the page needs the markers {begin} and {end}")
    return f"{before}{begin}\n\n{text.strip()}\n\n{end}{rest.partition(end)[2]}"
