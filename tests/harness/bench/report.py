"""Format benchmark results as Markdown tables and compare them with goals. No I/O."""

import math
import re
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

EN_DASH: Final = "\u2013"
GOAL_COLUMNS: Final = ("measurement", "goal", "result", "range", "met")
COMPARISONS: Final = "Comparison (above 1, discovery is better)"
COMPARISON_COLUMNS: Final = ("Measurement", "discovery", "Peer", "Ratio")
NOT_MEASURED: Final = "Not measured yet."
_RUN: Final = re.compile(r"(?m)^(All figures are for )(.+)\.$")
_BEGIN: Final = re.compile(r"<!-- (.+) results begin -->")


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
        spread = "" if self.minimum == self.maximum else f" ({self.minimum:.2f}{EN_DASH}{self.maximum:.2f})"
        return f"{self.median:.2f}{spread}"


class Report:
    """The results of one benchmark: full tables for the terminal, and a few headline rows for the performance page.

    Args:
        programs: the name and version of each other program that takes part, such as ``etcd 3.4.23``.
    """

    def __init__(self, programs: Iterable[str] = ()) -> None:
        self.programs = tuple(programs)
        self._headlines: dict[tuple[str, ...], dict[str, tuple[str, ...]]] = {}  # by columns, and then by first cell
        self._advantages: dict[str, float] = {}  # of the published comparisons, by measurement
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

    def headline(self, cells: Mapping[str, str]) -> None:
        """Add a row to the performance page, as cells by column. Rows with the same columns form one table.

        It replaces a row with the same first cell.
        """
        row = tuple(cells.values())
        self._headlines.setdefault(tuple(cells), {})[row[0]] = row

    def compare(
        self, name: str, peer: str, figures: Sequence[str], advantage: Range | None, *, headline: bool = False
    ) -> None:
        """Add a row to the table of comparisons. It is also a headline if discovery is worse than the peer.

        Of several peers in one measurement, only the strongest is a headline.

        Args:
            peer: the other server. Each of :attr:`programs` that it names gets its version.
            figures: our result and the peer's.
            advantage: our rate divided by its rate, or its cost divided by our cost. NaN adds no row. ``None``
                gives the figures without a ratio, for those whose ratio would mislead.
            headline: publish the row even if discovery is better.
        """
        if advantage and math.isnan(advantage.median):
            return
        ours, theirs = figures
        ratio = str(advantage) if advantage else EN_DASH
        cells = name, ours, f"{self._with_versions(peer)}: {theirs}", ratio
        self.table(COMPARISONS, *COMPARISON_COLUMNS)
        self.row(COMPARISONS, *cells)
        median = advantage.median if advantage else 1.0
        is_strongest = median < self._advantages.get(name, math.inf)
        if is_strongest and (headline or median < 1):
            self._advantages[name] = median
            self.headline(dict(zip(COMPARISON_COLUMNS, cells, strict=True)))

    def _with_versions(self, peer: str) -> str:
        for name, version in (program.split(" ", 1) for program in self.programs):
            peer = re.sub(rf"\b{name}\b", rf"\g<0> {version}", peer, flags=re.IGNORECASE)
        return peer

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

    def text(self) -> str:
        """Return the notes, the table of goals, and the full tables in the order in which they were added."""
        parts = list(self._notes)
        if len(self._goals) > 1:
            parts.append(_markdown(self._goals))
        parts += [f"**{title}**\n\n{_markdown(rows)}" for title, rows in self._tables.items() if len(rows) > 1]
        return "\n\n".join(parts) + "\n"

    def headlines(self) -> str:
        """Return the tables for the performance page."""
        return "\n\n".join(_markdown([columns, *rows.values()]) for columns, rows in self._headlines.items())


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


def set_run(page: str, run: str) -> str:
    """Return the page with this build and machine. It loses the results of any other, so that it never mixes two.

    Raises:
        ValueError: the page has no line that names them.
    """
    match = _RUN.search(page)
    if match is None:
        raise ValueError('cannot name the run: the page needs a line "All figures are for ...."')
    if match[2] == run:
        return page
    page = page.replace(match[0], f"{match[1]}{run}.")
    for benchmark in _BEGIN.findall(page):
        page = insert_results(page, benchmark, NOT_MEASURED)
    return page
