"""The drill report as data: scenarios with their measures and timelines. No I/O.

The field names of these classes are the keys of the JSON report, except for those in ``_JSON_KEYS``. The keys must not
change.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Final

from discovery.base.text import printable_json
from discovery.cli.drill.report.evaluation import Measure, Observations, is_wrong
from discovery.cli.drill.report.impact import AtRisk, Impact
from discovery.cli.drill.report.observations import SERVFAIL, LeaderTerm, Mark, Reply, Span

BUCKETS_MAX: Final = 300
BUCKET_S_MIN: Final = 0.1
# The letters of Timeline.dns.
DNS_NO_QUERY: Final = " "
DNS_CORRECT: Final = "r"
DNS_SERVFAIL: Final = "s"
DNS_TIMEOUT: Final = "-"
DNS_WRONG: Final = "w"
_DNS_PRECEDENCE: Final = (DNS_WRONG, DNS_CORRECT, DNS_SERVFAIL, DNS_TIMEOUT, DNS_NO_QUERY)

PASSED: Final = "passed"
FAILED: Final = "failed"
INCONCLUSIVE: Final = "inconclusive"
SKIPPED: Final = "skipped"

_JSON_KEYS: Final = {  # field name -> key in the JSON report, where they differ
    "description": "story",
    "injector": "acting",
    "interrupted": "called_off",
    "is_action": "act",
    "leader_terms": "reigns",
}


@dataclass(frozen=True)
class Timeline:
    """One scenario divided into equal time buckets. Times are seconds since the scenario started.

    Args:
        seconds: the duration of the scenario.
        step_s: the width of a bucket.
        acknowledged: the number of acknowledged writes per bucket.
        failed: the number of failed or rejected writes per bucket.
        dns: by node, one of the ``DNS_*`` letters per bucket.
        down: by node, the intervals in which the drill had taken it down.
        marks: the actions and events.
        leader_terms: the sequence of leaders.
    """

    seconds: float
    step_s: float
    acknowledged: Sequence[int]
    failed: Sequence[int]
    dns: Mapping[str, str]
    down: Mapping[str, Sequence[Span]]
    marks: Sequence[Mark]
    leader_terms: Sequence[LeaderTerm]


@dataclass(frozen=True)
class Result:
    """The result of one scenario.

    Args:
        description: what the scenario did; empty unless the scenario completed.
        skipped: the reason why it was skipped; empty if it ran.
        failure: the error that prevented it from completing; empty if it completed.
        overload: the signs that the drill itself was overloaded; empty if it was not.
        failure_inconclusive: that overload may have caused ``failure``.
        impact: what happened to real instances and sessions. It does not change the verdict.
        sandboxed: it ran on a temporary cluster.
    """

    name: str
    title: str
    description: str
    measures: Sequence[Measure] = ()
    timeline: Timeline | None = None
    skipped: str = ""
    failure: str = ""
    overload: str = ""
    failure_inconclusive: bool = False
    impact: Impact = field(default_factory=Impact)
    sandboxed: bool = False

    @property
    def verdict(self) -> str:
        """``passed``, ``failed``, ``inconclusive`` or ``skipped``."""
        if self.skipped:
            return SKIPPED
        violations = [measure for measure in self.measures if not measure.ok]
        if self.failure and not self.failure_inconclusive:
            return FAILED
        if any(not measure.inconclusive for measure in violations):
            return FAILED
        return INCONCLUSIVE if self.failure or violations else PASSED

    def worst(self, key: str) -> Measure | None:
        """Return the worst measure with the key ``key`` or ``key.NODE``: failures first, then the highest value."""
        measures = [m for m in self.measures if m.key.partition(".")[0] == key and m.limit is not None]
        return max(measures, key=_severity, default=None)


@dataclass(frozen=True)
class DrillReport:
    """The report of a drill.

    Args:
        started: the start time in UTC (RFC 3339).
        nodes: the HTTP URL of each node.
        injector: a description of the fault injector.
        writes: the total number of acknowledged writes.
        answers: the total number of DNS answers.
        interrupted: whether the drill was interrupted.
        at_risk: the real instances and sessions before the drill.
        edges: the edges whose DNS was queried.
        unqueried_edges: the other live edges.
    """

    version: str
    started: str
    seconds: float
    nodes: Mapping[str, str]
    zone: str
    injector: str
    writes: int
    answers: int
    results: Sequence[Result] = field(default_factory=tuple)
    interrupted: bool = False
    at_risk: AtRisk = field(default_factory=AtRisk)
    edges: Sequence[str] = ()
    unqueried_edges: Sequence[str] = ()

    @property
    def verdict(self) -> str:
        """``passed``, ``failed`` or ``inconclusive``."""
        verdicts = {result.verdict for result in self.executed}
        if self.interrupted or not verdicts or FAILED in verdicts:
            return FAILED
        return INCONCLUSIVE if INCONCLUSIVE in verdicts else PASSED

    @property
    def real_services_affected(self) -> bool | None:
        """Whether a real instance or session was affected, or ``None`` if the drill cannot tell."""
        if any(result.impact for result in self.results):
            return True
        return None if self.at_risk.unknown else False

    @property
    def executed(self) -> list[Result]:
        """The results of the scenarios that were not skipped."""
        return [result for result in self.results if result.verdict != SKIPPED]

    @property
    def ok(self) -> bool:
        """Whether at least one scenario ran, all that ran passed, and the drill was not interrupted."""
        return self.verdict == PASSED

    def worst(self, key: str) -> Measure | None:
        """Return the worst of all scenarios' :meth:`Result.worst`."""
        return max(filter(None, (result.worst(key) for result in self.executed)), key=_severity, default=None)

    def total(self, key: str) -> int:
        """Return the sum of a count over all scenarios, without the inconclusive values."""
        measures = [measure for result in self.results for measure in result.measures if measure.key == key]
        return sum(int(measure.value or 0) for measure in measures if not measure.inconclusive)


def _severity(measure: Measure) -> tuple[bool, bool, float]:
    is_failure = not measure.ok and not measure.inconclusive
    return is_failure, not measure.ok, float("inf") if measure.value is None else measure.value


def to_json(report: DrillReport) -> str:
    """Return the report as JSON, including the computed verdicts."""
    document = asdict(report, dict_factory=lambda fields: {_JSON_KEYS.get(name, name): value for name, value in fields})
    document["verdict"] = report.verdict
    document["real_services_affected"] = report.real_services_affected
    for result_json, result in zip(document["results"], report.results, strict=True):
        result_json["verdict"] = result.verdict
        for measure_json, measure in zip(result_json["measures"], result.measures, strict=True):
            measure_json["ok"] = measure.ok
    return printable_json(json.dumps(document, ensure_ascii=False, indent=1)) + "\n"


def build_timeline(observations: Observations, marks: Sequence[Mark], terms: Sequence[LeaderTerm]) -> Timeline:
    """Return the timeline of a scenario."""
    span = observations.span
    step = max(BUCKET_S_MIN, span.seconds / BUCKETS_MAX)
    count = max(1, int(span.seconds / step) + 1)
    acknowledged = [0] * count
    failed = [0] * count
    for attempt in observations.attempts:
        if span.contains(attempt.answered):
            row = acknowledged if attempt.acknowledged else failed
            row[int((attempt.answered - span.begin) / step)] += 1
    return Timeline(
        span.seconds,
        step,
        acknowledged,
        failed,
        {node: _dns_buckets(observations, node, step, count) for node in observations.replies},
        {node: _relative_spans(outages, span) for node, outages in observations.outages.items()},
        [
            Mark(mark.at - span.begin, mark.text, mark.is_action)
            for mark in sorted(marks, key=lambda mark: mark.at)
            if span.contains(mark.at)
        ],
        _relative_terms(terms, span),
    )


def _dns_buckets(observations: Observations, node: str, step: float, count: int) -> str:
    """Return one letter per bucket: ``DNS_WRONG`` if any answer was wrong, otherwise the best outcome."""
    span = observations.span
    letters = [DNS_NO_QUERY] * count
    for name, replies in observations.replies[node].items():
        for reply in replies:
            moment = reply.answered if reply.is_answer or reply.rcode == SERVFAIL else reply.sent
            if span.contains(moment):
                bucket = int((moment - span.begin) / step)
                letter = _classify(name, reply, observations.expected)
                letters[bucket] = min(letters[bucket], letter, key=_DNS_PRECEDENCE.index)
    return "".join(letters)


def _classify(name: str, reply: Reply, expected: Mapping[str, frozenset[str]]) -> str:
    if is_wrong(name, reply, expected):
        return DNS_WRONG
    if reply.is_answer:
        return DNS_CORRECT
    return DNS_SERVFAIL if reply.rcode == SERVFAIL else DNS_TIMEOUT


def _relative_spans(outages: Sequence[Span], span: Span) -> list[Span]:
    return [
        Span(max(0.0, outage.begin - span.begin), min(span.end, outage.end) - span.begin)
        for outage in outages
        if outage.end > span.begin and outage.begin < span.end
    ]


def _relative_terms(terms: Sequence[LeaderTerm], span: Span) -> list[LeaderTerm]:
    """Return the leader terms in a span, with relative times. The term in effect at its start begins at 0."""
    before = [term for term in terms if term.since <= span.begin][-1:]
    inside = [term for term in terms if span.begin < term.since <= span.end]
    return [LeaderTerm(max(0.0, term.since - span.begin), term.leader, term.term) for term in [*before, *inside]]
