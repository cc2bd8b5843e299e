"""Render a report as a self-contained HTML page with light and dark themes and no scripts. No I/O.

All text from the cluster or the operator is escaped here. The Content-Security-Policy blocks scripts in case an escape
is missed.
"""

from collections.abc import Iterator
from html import escape
from typing import Final

from discovery.cli.drill.report.evaluation import Measure
from discovery.cli.drill.report.model import FAILED, INCONCLUSIVE, PASSED, DrillReport, Result
from discovery.cli.drill.report.plot import to_svg
from discovery.cli.drill.report.text import (
    blind_spots,
    format_limit,
    format_value,
    impact_lines,
    impact_totals,
    outcome,
    overload_note,
    result_outcome,
    worst_figure,
)

_DURATION_KEYS: Final = ("write_gap", "dns_gap", "lateness")  # JSON keys: write pause, DNS pause, eviction delay
NO_VALUE: Final = "\N{EN DASH}"
WARNING: Final = "warning"  # a CSS class, like the verdicts
CONTENT_SECURITY_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'"
TILES: Final = (  # the summary figures at the top: JSON key of the measure, label, whether the value is a count
    ("lost_writes", "acknowledged writes lost", True),
    ("wrong_answers", "wrong DNS answers", True),
    ("false_evictions", "healthy test instances evicted", True),
    ("write_gap", "longest pause in writes with a quorum", False),
    ("dns_gap", "longest pause in DNS at a running node", False),
    ("lateness", "longest eviction delay after the TTL", False),
)
LEGEND: Final = (
    ("acknowledged", "write acknowledged"),
    ("failed", "write failed or rejected"),
    ("correct", "correct DNS answers"),
    ("servfail", "SERVFAIL (node not ready)"),
    ("timeout", "no DNS response"),
    ("wrong", "wrong DNS answer"),
    ("down", "taken down by the drill"),
    ("no-query", "no queries sent (the drill stalled)"),
)
# The variables at the top define the light and dark color schemes.
STYLE: Final = """\
:root { --paper: #ffffff; --ink: #1d2430; --soft: #5b6675; --line: #d9dfe7; --wash: #f4f6f9;
  --good: #1b7f5c; --bad: #c02b2b; --warn: #c98a10; --blue: #3569b8; --pale: #e4e9f0; --on: #ffffff;
  --lead0: #56688a; --lead1: #7d6a94; --lead2: #4b7f88; }
@media (prefers-color-scheme: dark) { :root { --paper: #14181f; --ink: #e4e9f0; --soft: #9aa6b5; --line: #323b48;
  --wash: #1c222c; --good: #4cc096; --bad: #ff7b72; --warn: #e6b450; --blue: #6fa3ee; --pale: #2a323e;
  --on: #10141a; --lead0: #93a6cc; --lead1: #b7a1d1; --lead2: #83bac4; } }
* { box-sizing: border-box; }
body { margin: 0; background: var(--paper); color: var(--ink); font: 16px/1.55 system-ui, sans-serif; }
main { max-width: 1040px; margin: 0 auto; padding: 40px 28px 64px; }
h1 { font-size: 30px; line-height: 1.2; margin: 4px 0 16px; }
h2 { font-size: 21px; margin: 0 0 6px; }
h2 small { font-size: 14px; font-weight: 600; margin-left: 8px; }
.kicker { margin: 0; color: var(--soft); font-size: 14px; letter-spacing: .06em; text-transform: uppercase; }
.passed { color: var(--good); } .failed { color: var(--bad); } .skipped { color: var(--soft); }
.warning { color: var(--warn); }
.note { border-left: 3px solid currentColor; padding-left: 12px; }
.tiles { display: grid; grid-template-columns: repeat(auto-fit, minmax(150px, 1fr)); gap: 12px; margin: 24px 0; }
.tile { background: var(--wash); border-radius: 8px; padding: 14px 16px; border-top: 3px solid currentColor; }
.tile b { display: block; font-size: 26px; line-height: 1.2; }
.tile span, .tile small { display: block; color: var(--ink); line-height: 1.35; }
.tile small { color: var(--soft); font-size: 13px; margin-top: 4px; }
.wide { overflow-x: auto; }
table { border-collapse: collapse; width: 100%; font-size: 14.5px; }
th { text-align: left; color: var(--soft); font-weight: 600; }
th, td { padding: 7px 12px 7px 0; border-bottom: 1px solid var(--line); vertical-align: top; }
td.n { white-space: nowrap; font-variant-numeric: tabular-nums; }
td.passed, td.failed { font-weight: 600; }
a { color: inherit; }
section { margin-top: 44px; padding-top: 28px; border-top: 1px solid var(--line); }
figure { margin: 18px 0; }
figure .wide svg { display: block; min-width: 720px; width: 100%; height: auto; }
figcaption { font-size: 14px; color: var(--soft); }
.marks { columns: 280px 3; margin: 8px 0 12px; padding-left: 26px; }
.marks li { break-inside: avoid; } .marks .action { color: var(--ink); } .marks b { font-weight: 600; }
.legend { display: flex; flex-wrap: wrap; gap: 4px 18px; list-style: none; margin: 0; padding: 0; }
.legend svg { width: 13px; height: 13px; margin-right: 6px; vertical-align: -1px; }
svg text { font: 12px system-ui, sans-serif; fill: var(--ink); }
svg .lane { text-anchor: end; font-weight: 600; } svg .small { text-anchor: end; fill: var(--soft); font-size: 11px; }
svg .tick { text-anchor: middle; fill: var(--soft); font-size: 11px; }
svg .on { text-anchor: middle; fill: var(--on); font-size: 11.5px; font-weight: 600; }
svg .grid { stroke: var(--line); } svg .base { stroke: var(--soft); }
svg .leader0 { fill: var(--lead0); } svg .leader1 { fill: var(--lead1); } svg .leader2 { fill: var(--lead2); }
svg .no-leader { fill: var(--bad); }
svg .acknowledged { fill: var(--blue); } svg .failed { fill: var(--warn); }
svg .correct { fill: var(--good); } svg .servfail { fill: var(--warn); } svg .wrong { fill: var(--bad); }
svg .timeout { fill: var(--pale); stroke: var(--soft); stroke-dasharray: 2 2; }
svg .no-query { fill: none; stroke: var(--line); }
svg .down { fill: var(--soft); fill-opacity: .78; stroke: var(--ink); }
svg .action line { stroke: var(--ink); stroke-width: 1.5; }
svg .event line { stroke: var(--soft); stroke-dasharray: 3 3; }
svg .action circle { fill: var(--ink); } svg .event circle { fill: var(--paper); stroke: var(--soft); }
svg .action text { fill: var(--paper); text-anchor: middle; font-size: 10.5px; font-weight: 600; }
svg .event text { fill: var(--ink); text-anchor: middle; font-size: 10.5px; }
footer { margin-top: 52px; padding-top: 24px; border-top: 1px solid var(--line); }
footer { color: var(--soft); font-size: 14.5px; }
footer h2 { font-size: 17px; color: var(--ink); }
dt { color: var(--ink); font-weight: 600; margin-top: 8px; } dd { margin: 0; }
@media print { section { break-inside: avoid; } main { max-width: none; padding: 0; } }
"""


def to_html(report: DrillReport) -> str:
    """Return the report as an HTML document."""
    body = "\n".join([*_header(report), *_overview(report), *(part for r in report.results for part in _section(r))])
    return (
        '<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{CONTENT_SECURITY_POLICY}">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        '<meta name="color-scheme" content="light dark">\n'
        f"<title>Failure drill: {outcome(report)}</title>\n<style>\n{STYLE}</style>\n</head>\n"
        f"<body>\n<main>\n{body}\n{_footer(report)}\n</main>\n</body>\n</html>\n"
    )


def _header(report: DrillReport) -> Iterator[str]:
    total = len(report.executed)
    passed = sum(result.verdict == PASSED for result in report.executed)
    yield '<p class="kicker">Failure drill</p>'
    scenarios = f"all {total} scenarios" if total > 1 else "the scenario"
    if report.interrupted:
        yield f'<h1 class="{FAILED}"><span>✗</span> Interrupted: {passed} of {total} scenarios passed</h1>'
    elif outcome(report) not in (PASSED, FAILED):
        yield f'<h1 class="{WARNING}">{outcome(report).capitalize()}: {passed} of {total} scenarios passed</h1>'
    elif report.ok:
        yield f'<h1 class="{PASSED}"><span>✓</span> The cluster passed {scenarios}</h1>'
    else:
        yield f'<h1 class="{FAILED}"><span>✗</span> The cluster passed {passed} of {total} scenarios</h1>'
    nodes = ", ".join(f"<b>{escape(node)}</b> ({escape(url)})" for node, url in report.nodes.items())
    yield (
        f"<p>This drill started on {escape(_date(report.started))} and ran for {_duration(report.seconds)} against a "
        "live cluster. Throughout, clients wrote to the cluster and sent DNS queries to every node: "
        f"{report.writes:,} writes were acknowledged and {report.answers:,} DNS queries were answered. "
        f"Nodes: {nodes}.</p>"
    )
    if report.edges:
        yield f"<p>The drill also queried these edges: {escape(', '.join(report.edges))}.</p>"
    if report.real_services_affected:
        yield f'<p class="note {WARNING}">Impact: {escape(impact_totals(report))}. The scenarios below name them.</p>'
    for note in blind_spots(report.at_risk, report.unqueried_edges):
        yield f'<p class="note">{escape(note)}</p>'
    yield '<div class="tiles">'
    for key, label, is_count in TILES:
        yield from _tile(report, key, label, is_count)
    yield "</div>"


def _label(result: Result) -> str:
    return "FAILED" if result.verdict == FAILED else result_outcome(result)


def _result_class(result: Result) -> str:
    has_reservation = result.verdict == INCONCLUSIVE or (result.verdict == PASSED and result.impact)
    return WARNING if has_reservation else result.verdict


def _measure_class(measure: Measure) -> str:
    if measure.inconclusive:
        return WARNING
    return PASSED if measure.ok else FAILED


def _date(started: str) -> str:
    """Format ``2026-11-24T13:22:41+00:00`` as ``2026-11-24 at 13:22 UTC``."""
    return started[:16].replace("T", " at ") + " UTC"


def _duration(seconds: float) -> str:
    return f"{seconds:.0f} seconds" if seconds < 120 else f"{seconds / 60:.0f} minutes"


def _tile(report: DrillReport, key: str, label: str, is_count: bool) -> Iterator[str]:
    worst = report.worst(key)
    if worst is None:
        return
    value = f"{report.total(key):,}" if is_count else format_value(worst)
    allowed = "none allowed" if is_count else f"limit in that scenario: {format_limit(worst)}"
    kind = _measure_class(worst)
    yield f'<div class="tile {kind}"><b>{escape(value)}</b><span>{escape(label)}</span>'
    yield f"<small>{escape(allowed)}</small></div>"


def _overview(report: DrillReport) -> Iterator[str]:
    yield '<div class="wide"><table><thead><tr><th>scenario</th><th>result</th>'
    yield "<th>write pause</th><th>DNS pause</th><th>eviction delay</th><th>violations</th></tr></thead><tbody>"
    for result in report.results:
        anchor = f'<a href="#{escape(result.name)}">{escape(result.title)}</a>'
        yield f'<tr><td>{anchor}</td><td class="{_result_class(result)}">{_label(result)}</td>'
        yield "".join(f'<td class="n">{escape(worst_figure(result, key) or NO_VALUE)}</td>' for key in _DURATION_KEYS)
        yield f'<td class="n">{_violations(result)}</td></tr>'
    yield "</tbody></table></div>"


def _violations(result: Result) -> str:
    """Return the formatted total of the measures whose limit is 0."""
    counts = [int(measure.value or 0) for measure in result.measures if measure.limit == 0]
    return f"{sum(counts):,}" if counts else NO_VALUE


def _section(result: Result) -> Iterator[str]:
    yield f'<section id="{escape(result.name)}"><h2>{escape(result.title)} '
    yield f'<small class="{_result_class(result)}">{_label(result)}</small></h2>'
    if result.description:
        yield f"<p>{escape(result.description)}</p>"
    if result.skipped:
        yield f'<p class="note">Skipped: {escape(result.skipped)}</p>'
    if result.failure:
        yield f'<p class="note {_result_class(result)}">The scenario did not complete: {escape(result.failure)}</p>'
    if result.overload:
        yield f'<p class="note {WARNING}">Overload: {escape(overload_note(result))}</p>'
    if result.impact:
        yield f'<p class="note {WARNING}">Real services were affected:</p><ul>'
        yield from (f"<li>{escape(line)}</li>" for line in impact_lines(result.impact))
        yield "</ul>"
    if result.timeline is not None:
        yield '<figure><div class="wide">'
        yield to_svg(result.timeline, f"Timeline of {result.title}: {_label(result)}")
        yield "</div>"
        yield from _caption(result)
        yield "</figure>"
    if result.measures:
        yield from _table(result)
    yield "</section>"


def _caption(result: Result) -> Iterator[str]:
    assert result.timeline is not None
    yield '<figcaption><ol class="marks">'
    for mark in result.timeline.marks:
        kind = "action" if mark.is_action else "event"
        yield f'<li class="{kind}"><b>{mark.at:.1f} s</b> {escape(mark.text)}</li>'
    yield '</ol><ul class="legend">'
    for kind, label in LEGEND:
        yield '<li><svg viewBox="0 0 14 14" aria-hidden="true">'
        yield f'<rect class="{kind}" width="14" height="14"/></svg>{label}</li>'
    yield "</ul></figcaption>"


def _table(result: Result) -> Iterator[str]:
    yield '<div class="wide"><table><thead><tr><th>measure</th><th>value</th><th>limit</th><th>goal</th>'
    yield "<th>details</th></tr></thead><tbody>"
    for measure in result.measures:
        kind = "" if measure.limit is None else _measure_class(measure)
        goal = NO_VALUE if measure.goal is None else f"{measure.goal:g} {measure.unit}".strip()
        marker = "" if measure.ok else "✗ "  # so that color is not the only indication
        value = marker + format_value(measure)
        limit = format_limit(measure).replace("-", NO_VALUE)
        yield f'<tr><td>{escape(measure.label)}</td><td class="n {kind}">{escape(value)}</td>'
        yield f'<td class="n">{escape(limit)}</td><td class="n">{escape(goal)}</td>'
        yield f"<td>{escape(measure.detail)}</td></tr>"
    yield "</tbody></table></div>"


def _footer(report: DrillReport) -> str:
    return (
        "<footer><h2>How to read this report</h2><dl>"
        "<dt>acknowledged write</dt><dd>A change that the cluster confirmed as stored. After each scenario, the drill "
        "checked that every node had every acknowledged write.</dd>"
        "<dt>pause in writes</dt><dd>The longest interval in which no node acknowledged a write. A client that "
        "retries on another node sees a delay of that length instead of an error.</dd>"
        "<dt>pause in DNS</dt><dd>The longest interval in which a running node answered no query. Every node is "
        "queried. Time in which the drill had taken a node down is shaded and does not count.</dd>"
        "<dt>eviction delay</dt><dd>How long an instance stayed in DNS after its TTL had expired.</dd>"
        "<dt>wrong answer</dt><dd>A DNS answer that omits a healthy instance or contains an unexpected address.</dd>"
        "<dt>violations</dt><dd>The number of events that must never happen, such as lost writes, wrong answers and "
        "evictions of healthy instances.</dd>"
        "<dt>leader</dt><dd>The node that orders all writes. If it fails, the other nodes elect a new one.</dd>"
        "<dt>goal and limit</dt><dd>The goal is the target on an idle machine. A scenario fails if a value exceeds "
        "its limit, which is ten times the goal unless the operator set another.</dd></dl>"
        f"<p>discovery {escape(report.version)}; zone {escape(report.zone)}; fault injection: "
        f"{escape(report.injector)}.</p></footer>"
    )
