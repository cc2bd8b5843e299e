"""Render a scenario's timeline as inline SVG, with lanes for the leader, writes and each node's DNS. No I/O.

Colors are CSS classes, so the page's style sheet provides the light and dark themes. Color is never the only
indication.
"""

from collections.abc import Iterator, Sequence
from html import escape
from itertools import groupby
from statistics import median
from typing import Final

from discovery.cli.drill.report.model import DNS_CORRECT, DNS_NO_QUERY, DNS_SERVFAIL, DNS_TIMEOUT, DNS_WRONG, Timeline

WIDTH: Final = 960
LEFT_EDGE: Final = 104
RIGHT_EDGE: Final = 944
BADGE_WIDTH: Final = 18
BADGE_ROW_HEIGHT: Final = 20
LEADER_HEIGHT: Final = 22
WRITES_HEIGHT: Final = 84
DNS_HEIGHT: Final = 20
GAP: Final = 10
AXIS_HEIGHT: Final = 34
WRITES_HEADROOM: Final = 2  # the lane is this many times as high as the median write count
TICKS_MAX: Final = 12
TICK_STEPS_S: Final = (0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600)
CSS_CLASSES: Final = {DNS_CORRECT: "correct", DNS_SERVFAIL: "servfail", DNS_TIMEOUT: "timeout", DNS_WRONG: "wrong"}
DNS_LABELS: Final = {
    DNS_CORRECT: "correct answers",
    DNS_SERVFAIL: "SERVFAIL (not ready)",
    DNS_TIMEOUT: "no response",
    DNS_WRONG: "WRONG ANSWER",
}


def to_svg(timeline: Timeline, label: str) -> str:
    """Return the timeline as an SVG element.

    Args:
        label: the accessible name for screen readers.
    """
    rows = badge_rows(timeline)
    top = BADGE_ROW_HEIGHT * (max(rows, default=0) + 1) + GAP
    height = top + LEADER_HEIGHT + GAP + WRITES_HEIGHT + GAP + len(timeline.dns) * (DNS_HEIGHT + GAP) + AXIS_HEIGHT
    parts = [
        f'<svg viewBox="0 0 {WIDTH} {height}" role="img" aria-label="{escape(label)}">',
        *_grid(timeline, top, height - AXIS_HEIGHT),
        *_leaders(timeline, top),
        *_writes(timeline, top + LEADER_HEIGHT + GAP),
        *_dns(timeline, top + LEADER_HEIGHT + GAP + WRITES_HEIGHT + GAP),
        *_marks(timeline, rows, height - AXIS_HEIGHT),
        "</svg>",
    ]
    return "\n".join(parts)


def x(timeline: Timeline, moment: float) -> float:
    """Return the x coordinate of a time."""
    fraction = min(1.0, max(0.0, moment / timeline.seconds)) if timeline.seconds else 0.0
    return round(LEFT_EDGE + fraction * (RIGHT_EDGE - LEFT_EDGE), 1)


def badge_rows(timeline: Timeline) -> list[int]:
    """Return a row for each mark's numbered badge, such that no two badges overlap."""
    ends: list[float] = []
    rows = []
    for mark in timeline.marks:
        left = x(timeline, mark.at)
        row = next((index for index, end in enumerate(ends) if end <= left), len(ends))
        ends[row : row + 1] = [left + BADGE_WIDTH]
        rows.append(row)
    return rows


def _label(text: str, y: float) -> str:
    truncated = text if len(text) <= 14 else text[:13] + "…"
    return f'<text class="lane" x="{LEFT_EDGE - 10}" y="{y}">{escape(truncated)}<title>{escape(text)}</title></text>'


def _bar_label(text: str, center: float, y: float) -> str:
    return f'<text class="on" x="{center:.1f}" y="{y}">{escape(text)}</text>'


def _rect(kind: str, left: float, top: float, width: float, height: float, title: str = "") -> str:
    box = f'<rect class="{kind}" x="{left}" y="{top}" width="{max(0.8, round(width, 1))}" height="{height}"'
    return f"{box}><title>{escape(title)}</title></rect>" if title else f"{box}/>"


def _grid(timeline: Timeline, top: int, bottom: int) -> Iterator[str]:
    step = next((step for step in TICK_STEPS_S if timeline.seconds / step <= TICKS_MAX), TICK_STEPS_S[-1])
    for number in range(int(timeline.seconds / step) + 1):
        position = x(timeline, number * step)
        yield f'<line class="grid" x1="{position}" y1="{top}" x2="{position}" y2="{bottom}"/>'
        yield f'<text class="tick" x="{position}" y="{bottom + 18}">{number * step:g} s</text>'


def _leaders(timeline: Timeline, top: int) -> Iterator[str]:
    yield _label("leader", top + 15)
    nodes = sorted({term.leader for term in timeline.leader_terms if term.leader})
    ends = [*(term.since for term in timeline.leader_terms[1:]), timeline.seconds]
    for term, end in zip(timeline.leader_terms, ends, strict=False):  # `ends` is not empty even without terms
        left, right = x(timeline, term.since), x(timeline, end)
        kind = f"leader{nodes.index(term.leader) % 3}" if term.leader else "no-leader"
        name = term.leader or "no leader"
        title = f"{name} from {term.since:.1f} s to {end:.1f} s, term {term.term}"
        yield _rect(kind, left, top, right - left, LEADER_HEIGHT, title)
        if right - left > 40:
            yield _bar_label(name, (left + right) / 2, top + 15)


def _writes(timeline: Timeline, top: int) -> Iterator[str]:
    totals = [
        acknowledged + failed for acknowledged, failed in zip(timeline.acknowledged, timeline.failed, strict=True)
    ]
    typical = max(1, median([count for count in totals if count] or [1]))
    ceiling = WRITES_HEADROOM * typical  # clip bursts of delayed writes, which would flatten the rest
    yield _label("writes", top + 14)
    middle = top + WRITES_HEIGHT * (1 - 1 / WRITES_HEADROOM)
    yield f'<line class="grid" x1="{LEFT_EDGE}" y1="{middle}" x2="{RIGHT_EDGE}" y2="{middle}"/>'
    yield f'<text class="small" x="{LEFT_EDGE - 10}" y="{middle + 4:.0f}">{typical / timeline.step_s:.0f}/s</text>'
    bottom = top + WRITES_HEIGHT
    yield f'<line class="base" x1="{LEFT_EDGE}" y1="{bottom}" x2="{RIGHT_EDGE}" y2="{bottom}"/>'
    for kind, lower, upper in (
        ("acknowledged", [0] * len(totals), timeline.acknowledged),
        ("failed", timeline.acknowledged, totals),
    ):
        yield f'<path class="{kind}" d="{_bars(timeline, lower, upper, ceiling, top)}"/>'


def _bars(timeline: Timeline, lower: Sequence[int], upper: Sequence[int], ceiling: float, top: int) -> str:
    """Return one SVG path with a bar for each bucket."""
    parts = []
    for number, (low, high) in enumerate(zip(lower, upper, strict=True)):
        if high > low:
            left, right = x(timeline, number * timeline.step_s), x(timeline, (number + 1) * timeline.step_s)
            bar_top, bar_bottom = (
                round(top + WRITES_HEIGHT * (1 - min(1.0, count / ceiling)), 1) for count in (high, low)
            )
            parts.append(f"M{left} {bar_bottom}V{bar_top}H{right}V{bar_bottom}Z")
    return "".join(parts)


def _dns(timeline: Timeline, top: int) -> Iterator[str]:
    for number, (node, letters) in enumerate(sorted(timeline.dns.items())):
        y = top + number * (DNS_HEIGHT + GAP)
        yield _label(f"DNS {node}", y + 14)
        index = 0
        for letter, run in groupby(letters):
            count = len(list(run))
            begin, end = index * timeline.step_s, (index + count) * timeline.step_s
            index += count
            if letter != DNS_NO_QUERY:
                left, right = x(timeline, begin), x(timeline, end)
                title = f"{node}: {DNS_LABELS[letter]} from {begin:.1f} s to {end:.1f} s"
                yield _rect(CSS_CLASSES[letter], left, y, right - left, DNS_HEIGHT, title)
        for span in timeline.down.get(node, ()):
            left, right = x(timeline, span.begin), x(timeline, span.end)
            title = f"{node} was taken down by the drill for {span.seconds:.1f} s"
            yield _rect("down", left, y, right - left, DNS_HEIGHT, title)
            if right - left > 40:
                yield _bar_label("down", (left + right) / 2, y + 14)


def _marks(timeline: Timeline, rows: Sequence[int], bottom: int) -> Iterator[str]:
    for number, (mark, row) in enumerate(zip(timeline.marks, rows, strict=True), 1):
        position, y = x(timeline, mark.at), row * BADGE_ROW_HEIGHT + 10
        kind = "action" if mark.is_action else "event"
        yield f'<g class="{kind}"><line x1="{position}" y1="{y + 8}" x2="{position}" y2="{bottom}"/>'
        yield f'<circle cx="{position}" cy="{y}" r="8"/><text x="{position}" y="{y + 3.5}">{number}</text>'
        yield f"<title>{mark.at:.1f} s: {escape(mark.text)}</title></g>"
