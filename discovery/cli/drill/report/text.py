"""Render a report as plain text for a terminal. No I/O."""

from collections.abc import Iterator, Sequence
from itertools import groupby

from discovery.base.text import printable
from discovery.cli.drill.report.evaluation import QUORUM_LOSS, WITH_QUORUM, Measure
from discovery.cli.drill.report.impact import AtRisk, Impact, Resource
from discovery.cli.drill.report.model import INCONCLUSIVE, PASSED, SKIPPED, DrillReport, Result

LINES_MAX = 40  # of one list in the terminal; the JSON and HTML reports are complete
NAMES_PER_LINE_MAX = 10
INDENT = " " * 9
FIGURES = {
    "write_gap": "write pause",
    "dns_gap": "DNS pause",
    "lateness": "eviction delay",
    "return_delay": "return",
    "failover": "failover",
}


def summary(report: DrillReport) -> str:
    """Return one line per scenario with its main figures, every failure in full, and the overall verdict."""
    notes = map(printable, blind_spots(report.at_risk, report.unqueried_edges))
    return "\n".join([*_lines(report), "", *notes, verdict(report)])


def verdict(report: DrillReport) -> str:
    """Return the overall verdict as one sentence."""
    total = len(report.executed)
    passed = sum(result.verdict == PASSED for result in report.executed)
    if not total:
        return "Interrupted before any scenario ran." if report.interrupted else "No scenario ran."
    tally = f"{passed} of {total} scenarios passed"
    if inconclusive := sum(result.verdict == INCONCLUSIVE for result in report.executed):
        tally += f", {inconclusive} inconclusive because the drill was overloaded"
    if report.real_services_affected:
        tally += f"; {printable(impact_totals(report))}"
    scope = "apart from the overload, " if inconclusive else ""
    instances = "healthy instances" if report.real_services_affected is False else "of the drill's own instances"
    lost, wrong, evicted = (report.total(key) for key in ("lost_writes", "wrong_answers", "false_evictions"))
    return (
        f"{outcome(report).upper()}: {tally}; {scope}{lost} of {report.writes:,} acknowledged writes lost, "
        f"{wrong} of {report.answers:,} DNS answers wrong, {evicted} {instances} evicted."
    )


def outcome(report: DrillReport) -> str:
    """Return the verdict of a drill in words. It is a plain "passed" only if no real service was affected."""
    if report.interrupted:
        return "interrupted"
    if report.ok and report.real_services_affected is None:
        return "passed, impact unknown"
    return "passed with impact" if report.ok and report.real_services_affected else report.verdict


def result_outcome(result: Result) -> str:
    """Return the verdict of a scenario in words."""
    return "passed with impact" if result.verdict == PASSED and result.impact else result.verdict


def impact_totals(report: DrillReport) -> str:
    """Name the services that were unreachable, and count the affected instances and sessions. The caller escapes it."""
    impacts = [result.impact for result in report.results]
    left = {absence.instance for impact in impacts for absence in impact.left_dns}
    suspected = {absence.instance for impact in impacts for absence in impact.suspected}
    ended = sum(len(impact.ended_sessions) for impact in impacts)
    counts = f"left DNS: {len(left):,}, marked suspect: {len(suspected):,}, sessions ended: {ended:,}"
    services = sorted({outage.service for impact in impacts for outage in impact.unreachable_services})
    if not services:
        return f"real instances that {counts}"
    return f"services that had no reachable instance: {_some(services)}; real instances that {counts}"


def impact_lines(impact: Impact) -> Iterator[str]:
    """Name each affected service, instance and session. The caller escapes the lines."""
    for outage in impact.unreachable_services:
        ending = "" if outage.returned else " and still has none"
        yield f"{outage.service} had no reachable instance for {outage.seconds:.1f} s{ending}"
    for absence in impact.left_dns:
        ending = "" if absence.returned else " and has not returned"
        yield f"{_located(absence.instance)} left DNS for {absence.seconds:.1f} s{ending} ({absence.reason})"
    for session in impact.ended_sessions:
        yield f"the session {_located(session)} ended"
    for absence in impact.suspected:
        ending = "" if absence.returned else " and still is"
        yield f"{_located(absence.instance)} was marked suspect for {absence.seconds:.1f} s{ending}"


def overload_note(result: Result) -> str:
    """Describe the overload of the drill, with the remedy."""
    return f"{result.overload}: run it on a less busy machine, or lower --mass or --readers"


def risk_lines(at_risk: AtRisk) -> Iterator[str]:
    """List the real instances and sessions by host. The caller escapes the lines."""
    for title, resources in (
        ("Real instances that may leave DNS", at_risk.instances),
        ("Sessions that may end and lose their locks", at_risk.sessions),
    ):
        if resources or not at_risk.unknown:
            yield f"{title}: {len(resources):,}"
        hosts = [
            f"{host or 'no host'}: {_some([resource.name for resource in group])}"
            for host, group in groupby(resources, key=lambda resource: resource.host)
        ]
        yield from (f"  {line}" for line in _shortened(hosts, LINES_MAX))


def blind_spots(at_risk: AtRisk, unqueried_edges: Sequence[str]) -> Iterator[str]:
    """Say what the drill cannot observe. The caller escapes the lines."""
    yield from (f"Warning: {message}" for message in at_risk.unknown)
    if unqueried_edges:
        yield (
            f"Edges not queried: {_some(unqueried_edges)}. "
            "Run the drill on an edge's host, or add its DNS address to [edges] in the --config file."
        )


def _located(resource: Resource) -> str:
    return f"{resource.name} on {resource.host}" if resource.host else resource.name


def _some(names: Sequence[str]) -> str:
    return ", ".join(_shortened(names, NAMES_PER_LINE_MAX))


def _shortened(items: Sequence[str], limit: int) -> Sequence[str]:
    if len(items) <= limit:
        return items
    return [*items[:limit], f"and {len(items) - limit:,} more (see --json)"]


def _label(result: Result) -> str:
    return SKIPPED if result.skipped else result_outcome(result).upper().ljust(len(SKIPPED))


def _lines(report: DrillReport) -> Iterator[str]:
    width = max((len(result.name) for result in report.results), default=0)
    label_width = max((len(_label(result)) for result in report.results), default=0)
    for result in report.results:
        yield f"{_label(result).ljust(label_width)}  {result.name.ljust(width)}  {_figures(result)}".rstrip()
        if result.failure:
            yield f"{INDENT}{printable(result.failure)}"
        yield from (f"{INDENT}{_format_violation(measure)}" for measure in result.measures if not measure.ok)
        yield from (f"{INDENT}{line}" for line in _once_lines(result))
        if result.overload:
            yield f"{INDENT}{overload_note(result)}"
        yield from (f"{INDENT}{printable(line)}" for line in _shortened(list(impact_lines(result.impact)), LINES_MAX))


def _once_lines(result: Result) -> Iterator[str]:
    measures = {measure.key: measure for measure in result.measures}
    if failed := measures.get("failed_once_calls"):
        figure = f"{format_value(failed)} of {format_value(measures['once_calls'])} calls failed"
        yield f"a client that resolves once: {figure} ({printable(failed.detail)})"


def _format_violation(measure: Measure) -> str:
    detail = f" ({printable(measure.detail)})" if measure.detail else ""
    return f"{measure.label}: {format_value(measure)}, limit {format_limit(measure)}{detail}"


def _figures(result: Result) -> str:
    if result.skipped:
        return printable(result.skipped)
    figures = [f"{label} {figure}" for key, label in FIGURES.items() if (figure := worst_figure(result, key))]
    values = {measure.key: format_value(measure) for measure in result.measures}
    if "calls" in values:
        figures.append("{failed_calls} of {calls} calls failed, {misdirected_calls} misdirected".format_map(values))
    if result.sandboxed:
        figures.append("on a temporary cluster")
    return ", ".join(figures)


def worst_figure(result: Result, key: str) -> str:
    """Format the worst value of a scenario's measures with this key. It is empty if there is none."""
    worst = result.worst(key)
    if worst is None:
        return ""
    if key == "write_gap" and result.name == QUORUM_LOSS:
        return f"{format_value(worst)} {WITH_QUORUM}"
    return format_value(worst)


def format_value(measure: Measure) -> str:
    """Format a measure's value."""
    if measure.value is None:
        return "never" if measure.limit is not None else "-"
    if not measure.unit:
        return f"{measure.value:,.0f}"
    return f"{measure.value:.2f} {measure.unit}"


def format_limit(measure: Measure) -> str:
    """Format a measure's limit."""
    if measure.limit is None:
        return "-"
    return f"{measure.limit:g} {measure.unit}".strip()
