"""Plot the comparisons on the performance page as SVG. No I/O.

The page is the only input, so the plot cannot disagree with the tables.
"""

import math
import re
from collections.abc import Iterator, Sequence
from html import escape
from typing import Final, NamedTuple

from harness.bench.report import COMPARISON_COLUMNS, COMPARISONS, EN_DASH, Range

PLOT: Final = "pictures/performance.svg"  # relative to the page
_ROW: Final = re.compile(rf"\| (.+) \| .+ \| (.+): .+ \| ([\d.]+)(?: \(([\d.]+){EN_DASH}([\d.]+)\))? \|")
_WIDTH: Final = 900
_LABELS_END: Final = 400
_EQUAL_X: Final = 630
_PER_DOUBLING: Final = 54
_DOUBLINGS: Final = 3  # the axis goes from 1/8 to 8
_LINE: Final = 19
_STYLE: Final = (
    "text{font:12px sans-serif;fill:#1f2328}.end{text-anchor:end}.middle{text-anchor:middle}.head{font-weight:bold}"
    ".grid{stroke:#d8dee4}.range{stroke:#1f2328}.better{fill:#6aa9e0}.worse{fill:#f0a05a}"
)


class Comparison(NamedTuple):
    """One row of a table of comparisons. Above 1, discovery is better than the other server."""

    name: str
    other: str
    advantage: Range


def read_comparisons(page: str) -> list[Comparison]:
    """Return the rows of all tables of comparisons on a page."""
    tables = [rest.partition("\n\n")[0] for rest in page.split(f"| {' | '.join(COMPARISON_COLUMNS)} |\n")[1:]]
    return [
        Comparison(name, other, Range(float(median), float(minimum or median), float(maximum or median)))
        for table in tables
        for name, other, median, minimum, maximum in _ROW.findall(table)
    ]


def to_svg(comparisons: Sequence[Comparison]) -> str:
    """Return a bar chart with a logarithmic axis, grouped by the other server."""
    others = list(dict.fromkeys(row.other for row in comparisons))
    height = _LINE * (len(comparisons) + len(others) + 3)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {height}" width="{_WIDTH}" role="img">',
        f"<title>{COMPARISONS}</title><style>{_STYLE}</style>",
        f'<rect width="{_WIDTH}" height="{height}" fill="#fff"/>',
        *_axis(height),
    ]
    y = 2 * _LINE
    for other in others:
        parts.append(_text(8, y := y + _LINE, f"Against {other}", "head"))
        for row in comparisons:
            if row.other == other:
                parts += _bar(row, y := y + _LINE)
    return "\n".join([*parts, "</svg>\n"])


def _x(ratio: float) -> int:
    """Return the position of a ratio. Ratios beyond the axis stop at its end."""
    limit = 2**_DOUBLINGS
    return round(_EQUAL_X + _PER_DOUBLING * math.log2(min(max(ratio, 1 / limit), limit)))


def _text(x: int, y: int, text: str, css_class: str) -> str:
    return f'<text x="{x}" y="{y}" class="{css_class}">{escape(text)}</text>'


def _axis(height: int) -> Iterator[str]:
    yield _text(_EQUAL_X - 12, _LINE, "discovery is worse", "end")
    yield _text(_EQUAL_X + 12, _LINE, "discovery is better", "start")
    for power in range(-_DOUBLINGS, _DOUBLINGS + 1):
        x = _x(2.0**power)
        yield _text(x, 2 * _LINE, str(2**power) if power >= 0 else f"1/{2**-power}", "middle")
        yield f'<path d="M{x} {2 * _LINE + 6}V{height - 8}" class="{"grid" if power else "range"}"/>'


def _bar(row: Comparison, y: int) -> Iterator[str]:
    median, minimum, maximum = row.advantage
    left, right = sorted((_EQUAL_X, _x(median)))
    css_class = "better" if median >= 1 else "worse"
    yield _text(_LABELS_END, y, row.name, "end")
    yield _text(_LABELS_END + 50, y, f"{median:.2f}", "end")
    yield f'<rect x="{left}" y="{y - 11}" width="{right - left}" height="14" class="{css_class}"/>'
    yield f'<path d="M{_x(minimum)} {y - 4}H{_x(maximum)}" class="range"/>'
