"""Format an explanation for a terminal. Every line is escaped, because names and outputs are users' text. No I/O."""

import textwrap
from collections.abc import Iterable, Iterator
from typing import Final

from discovery.api.schema.responses.calls import Calls
from discovery.base.text import brief, printable
from discovery.cli.common import callers, output
from discovery.cli.explain import policy
from discovery.cli.explain.diagnosis import Explanation
from discovery.cli.explain.facts import Finding, HostResolver
from discovery.cli.explain.host_diagnosis import is_about_resolver
from discovery.cli.explain.instances import InstanceReport, has_failed_probe

RECORDS_MAX: Final = 10
LINE_CHARS_MAX: Final = 600
_LIST_CHARS: Final = 118  # per line of a list
_EXCLUSIONS: Final = {"split": "no share", "priority": "standby", "weight": "weight 0", "locality": "farther tier"}


class _TableRow(str):
    """A line of :func:`output.table`, which has escaped the cells and may have added color."""

    __slots__ = ()


def render(explanation: Explanation, calls: Calls | None = None, *, verbose: bool = False) -> str:
    """Return the verdict and the findings, followed by each section of details that has content."""
    shows_resolver = verbose or explanation.kind == "outside"
    findings = explanation.findings if shows_resolver else _without_resolver_details(explanation)
    sections = {
        "Findings": _findings(findings),
        "Source address that the server sees": _sources(explanation),
        f"DNS answer of {explanation.server}": _answers(explanation),
        _selection_heading(explanation): _selection(explanation),
        _instances_heading(explanation): _instances(explanation),
        "Recent callers": _callers(calls),
        "Mesh": _mesh(explanation),
        "Other sites": _sites(explanation),
        "Recently removed": _removals(explanation),
        "Similar names": iter(explanation.similar),
        "This host": _host(explanation.resolver if shows_resolver else None),
    }
    blocks = [_line(explanation.verdict)]
    for heading, content in sections.items():
        if lines := [f"  {_line(line)}" for line in content]:
            blocks.append("\n".join([f"{_line(heading)}:", *lines]))
    return "\n\n".join(blocks)


def _line(text: str) -> str:
    return text if isinstance(text, _TableRow) else printable(output.shortened(text, LINE_CHARS_MAX))


def _sources(explanation: Explanation) -> Iterator[str]:
    for source in explanation.call.sources if explanation.call else ():
        address = f"{source.address}, " if source.address else ""
        yield f"{source.caller} calling {source.server_host}: {address}{source.meaning}"


def _answers(explanation: Explanation) -> Iterator[str]:
    answers = explanation.answers
    for record in answers[:RECORDS_MAX]:
        yield f"{record.name} {record.ttl} IN {record.type} {record.data}"
    if len(answers) > RECORDS_MAX:
        yield f"and {len(answers) - RECORDS_MAX} more"
    if explanation.rcode and (not answers or explanation.rcode != "NOERROR"):
        yield explanation.rcode + ("" if answers else ", no records")


def _selection_heading(explanation: Explanation) -> str:
    selection = explanation.selection
    return f"Selection for {policy.describe_position(selection.position)}" if selection else "Selection"


def _selection(explanation: Explanation) -> Iterator[str]:
    for step in explanation.selection.steps if explanation.selection else ():
        yield f"{step.rule}: {step.detail}"


def _placement_cells(placement: policy.Placement) -> tuple[str, ...]:
    if placement.selected:
        tags = f" as {', '.join(placement.tags)}" if placement.tags else ""
        result = f"yes, {placement.percent:g}%{tags}"
    else:
        result = f"no, {_EXCLUSIONS.get(placement.rule, placement.rule)}" if placement.rule else "no"
    return placement.host or "-", placement.locality or "-", result


def _instances_heading(explanation: Explanation) -> str:
    if (service := explanation.service) is None:
        return "Instances"
    shown = f", {len(explanation.instances)} shown" if len(explanation.instances) < service.instances else ""
    counts = f"{service.ready} of {service.instances} ready{shown}"
    if suspects := sum(report.cause.startswith("suspect_") for report in explanation.instances):
        counts += f", {suspects} of them suspect"
    return f"Instances of {service.namespace}/{service.name} ({counts})"


def _instances(explanation: Explanation) -> Iterator[str]:
    reports = explanation.instances
    if not reports:
        return
    headings: tuple[str, ...] = ("IN DNS",)
    cells: list[tuple[str, ...]] = [("yes" if report.in_dns else "no",) for report in reports]
    if explanation.selection is not None:
        headings, cells = ("HOST", "LOCALITY", "SELECTED"), list(map(_placement_cells, explanation.selection.instances))
    rows = [
        (
            report.id,
            _line(output.addresses(report)),
            _line(output.ports(report.ports)),
            report.status,
            *result,
            _lease(report),
        )
        for report, result in zip(reports, cells, strict=True)
    ]
    heading, *lines = output.table(("ID", "ADDRESSES", "PORTS", "STATUS", *headings, "LEASE"), rows).split("\n")
    yield heading
    for report, line in zip(reports, lines, strict=True):
        yield _TableRow(line)
        if report.reason:
            yield f"  {report.reason}"
        for check in report.checks:
            text = check.output.strip()
            if not text or text not in report.reason:
                text = text if text.startswith(check.name) else f"{check.name}: {text}".removesuffix(": ")
                status = "still passing, but its last probe failed" if has_failed_probe(check) else check.status
                yield f"  check {status}: {text}"


def _callers(calls: Calls | None) -> Iterator[str]:
    if calls and (rows := callers.latest_first(calls.calls)):
        yield from callers.table(rows[: callers.LISTED_MAX]).split("\n")
        if len(rows) > callers.LISTED_MAX:
            yield f"and {len(rows) - callers.LISTED_MAX:,} more"
        yield f"Not every call is counted. For details, run: discovery calls {callers.callee(rows[0])}"


def _mesh(explanation: Explanation) -> Iterator[str]:
    report = explanation.mesh
    if report is not None and report.allow_from is not None:
        callers = f"allow_from: {', '.join(report.allow_from) or 'nobody'}"
        yield from textwrap.wrap(
            callers, _LIST_CHARS, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False
        )
        yield f"ready ports: {brief(report.ports) or 'none'}"


def _sites(explanation: Explanation) -> Iterator[str]:
    for site in explanation.sites:
        yield f"{site.site}: {site.ready} of {site.instances} ready{', stale' if site.stale else ''}"


def _lease(report: InstanceReport) -> str:
    if not report.has_lease:
        return "none"
    if report.cause == "braked" or report.remaining_s == 0:
        return "expired"
    if report.last_heartbeat_s is None:
        return "time left is known only at nodes that have a leader"
    return f"last heartbeat {report.last_heartbeat_s:.1f} s ago, {report.remaining_s:.1f} s left"


def _removals(explanation: Explanation) -> Iterator[str]:
    for event in explanation.removals:
        heartbeat = event.last_heartbeat and f"last heartbeat {event.last_heartbeat}"
        actor = event.actor and f"by {event.actor}"
        yield "  ".join(filter(None, (event.time, event.id, event.kind, heartbeat, actor, event.detail)))


def _host(host: HostResolver | None) -> Iterator[str]:
    if host is None:
        return
    yield f"nameserver {brief(host.nameservers) or 'none'}; search {brief(host.search) or 'none'}; ndots {host.ndots}"
    for lookup in filter(None, (host.short, host.name)):
        yield f"{lookup.name}: {brief(lookup.addresses) or lookup.error}"


def _without_resolver_details(explanation: Explanation) -> list[Finding]:
    """Return the findings with at most one about this host's resolver, which can be the cause only of a good name."""
    about_resolver = [each for each in explanation.findings if is_about_resolver(each)]
    omitted = about_resolver[1:] if explanation.resolves else about_resolver
    findings = [each for each in explanation.findings if each not in omitted]
    if any(each.severity == "warning" for each in omitted):
        findings.append(Finding("note", "resolver_more", "--verbose has more findings about this host's resolver."))
    return findings


def _findings(findings: Iterable[Finding]) -> Iterator[str]:
    for finding in findings:
        yield f"{finding.severity}: {finding.message}"
        if finding.remedy:
            yield f"  {finding.remedy}"
