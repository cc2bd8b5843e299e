"""From what the clients noted to measures with a verdict. Pure.

What must never happen has the limit 0. What takes time has the goal of the house, and as limit ten times the goal: a
rehearsal on a busy or distant cluster is no benchmark. Flags of ``discovery drill`` tighten it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Final

from discovery.drill.report.observations import (
    NO_ANSWER,
    SERVFAIL,
    ReadCounts,
    Reply,
    Span,
    WriteAttempt,
    longest_gap,
    subtract_spans,
)

TOLERANCE: Final = 10.0
DNS_GAP_S_GOAL: Final = 0.25
LATENESS_S_GOAL: Final = 0.25
WRITE_GAP_S_GOALS: Final[Mapping[str, float]] = {  # longest pause in writes, by scenario
    "leader-kill": 0.40,
    "leader-pause": 1.2,
    "partition": 1.2,
    "node-kill": 0.25,
    "heartbeat-stop": 0.25,
    "mass-expiry": 0.25,
    "read-storm": 0.5,
    "rolling-restart": 0.1,
}
ELECTION_LATENESS_S_GOAL: Final = 1.5  # the leader dies 1 s after the last heartbeat of what is to be evicted
STORM_LATENESS_S_GOAL: Final = 1.0
MASS_LATENESS_S_GOALS: Final = ((5_000, 0.3), (1_000_000, 1.0))  # up to so many at once: the last one late by
SPAN_S_MIN: Final = 0.05  # a shorter stretch of time says nothing about a probe of 100 questions a second


@dataclass(frozen=True)
class Limits:
    """What a measure may be. Seconds; ``None``: goal times ``tolerance``."""

    write_gap_s: float | None = None
    dns_gap_s: float | None = None
    lateness_s: float | None = None
    tolerance: float = TOLERANCE

    def resolve(self, given: float | None, goal: float) -> float:
        """The limit for a measure with that goal."""
        return goal * self.tolerance if given is None else given


@dataclass(frozen=True)
class Measure:
    """One figure of one scenario.

    Args:
        key: for programs.
        label: for people.
        value: seconds or a count; ``None`` when it never came true (an instance that never left).
        unit: ``s`` or empty.
        goal: what we aim at.
        limit: what it may be; ``None``: shown, not judged.
        detail: how it came about.
    """

    key: str
    label: str
    value: float | None
    unit: str = ""
    goal: float | None = None
    limit: float | None = None
    detail: str = ""

    @property
    def ok(self) -> bool:
        """Whether it is within its limit."""
        return self.limit is None or (self.value is not None and self.value <= self.limit)


@dataclass(frozen=True)
class Removal:
    """How one dead service left the answers of one node, in seconds after last acknowledged heartbeat + TTL.

    Args:
        first: the first answer that lacked an instance; negative: too early. ``None``: none ever did.
        last: the first answer without any; ``None``: there still was one when the drill gave up.
    """

    node: str
    service: str
    first: float | None
    last: float | None


@dataclass
class Observations:
    """All that is known of one scenario.

    Args:
        replies: node → name → answers.
        expected: name → the addresses of instances that live.
        outages: node → when the drill itself had it down.
        evicted: living instances that were evicted.
        lost: acknowledged keys that a node does not hold, ``NODE: KEY``.
        risen: refused (503) keys that are there.
        leavings: of instances that stopped heartbeating.
        doomed: how many those were.
        stall_s: longest time in which the drill's own process did not get to run.
        reads: the outcomes of a read storm, by URL.
        elections: how far the Raft term advanced.
    """

    span: Span
    attempts: Sequence[WriteAttempt] = ()
    replies: Mapping[str, Mapping[str, Sequence[Reply]]] = field(default_factory=dict)
    expected: Mapping[str, frozenset[str]] = field(default_factory=dict)
    outages: Mapping[str, Sequence[Span]] = field(default_factory=dict)
    evicted: Sequence[str] = ()
    lost: Sequence[str] = ()
    applied_rejections: Sequence[str] = ()
    removals: Sequence[Removal] = ()
    expiring: int = 0
    stall_s: float = 0.0
    reads: Mapping[str, ReadCounts] = field(default_factory=dict)
    elections: int = 0


def evaluate(scenario: str, evidence: Observations, limits: Limits) -> list[Measure]:
    """Every measure of a scenario, in the order to read them."""
    measures = [_write_gap(scenario, evidence, limits)]
    measures += [_dns_gap(node, evidence, limits) for node in sorted(evidence.replies)]
    measures += [_wrong_answers(evidence)]
    measures += [_must_be_zero("false_evictions", "Living instances evicted", evidence.evicted)]
    measures += [_must_be_zero("lost_writes", "Acknowledged writes lost", evidence.lost)]
    measures += [_must_be_zero("risen_writes", "Refused writes that took effect", evidence.applied_rejections)]
    if evidence.removals:
        measures += _lateness(scenario, evidence, limits)
    if evidence.reads:
        measures += _storm_measures(evidence)
    stall = "gaps shorter than this may be the drill's own"
    return [
        *measures,
        Measure("client_stall", "Longest stall of the drill itself", evidence.stall_s, "s", detail=stall),
    ]


def is_answer(reply: Reply) -> bool:
    """Whether a node answered the question; SERVFAIL says that it cannot yet."""
    return reply.rcode not in (NO_ANSWER, SERVFAIL)


def is_wrong(name: str, reply: Reply, expected: Mapping[str, frozenset[str]]) -> bool:
    """Whether an answer leaves out a living instance, or names one that is none."""
    return is_answer(reply) and reply.addresses != expected.get(name, reply.addresses)


def _write_gap(scenario: str, evidence: Observations, limits: Limits) -> Measure:
    span, goal = evidence.span, WRITE_GAP_S_GOALS[scenario]
    inside = [attempt for attempt in evidence.attempts if span.contains(attempt.answered)]
    acknowledged = [attempt.answered for attempt in inside if attempt.acknowledged]
    detail = f"{len(acknowledged):,} of {len(inside):,} writes acknowledged"
    gap = longest_gap(acknowledged, span.begin, span.end)
    limit = limits.resolve(limits.write_gap_s, goal)
    return Measure("write_gap", "Longest pause in writes", gap, "s", goal, limit, detail)


def _dns_gap(node: str, evidence: Observations, limits: Limits) -> Measure:
    outages = evidence.outages.get(node, ())
    spans = [span for span in subtract_spans(evidence.span, outages) if span.seconds >= SPAN_S_MIN]
    answered = [r.answered for replies in evidence.replies[node].values() for r in replies if is_answer(r)]
    gap = max((longest_gap(answered, span.begin, span.end) for span in spans), default=None)
    detail = f"{sum(evidence.span.contains(moment) for moment in answered):,} answers"
    if outages:
        detail += f"; {sum(outage.seconds for outage in outages):.1f} s in which it was down do not count"
    limit = limits.resolve(limits.dns_gap_s, DNS_GAP_S_GOAL) if spans else None
    return Measure(f"dns_gap.{node}", f"Longest pause in DNS at {node}", gap, "s", DNS_GAP_S_GOAL, limit, detail)


def _wrong_answers(evidence: Observations) -> Measure:
    found = [
        f"{node}: {name}"
        for node, names in evidence.replies.items()
        for name, replies in names.items()
        for reply in replies
        if evidence.span.contains(reply.answered) and is_wrong(name, reply, evidence.expected)
    ]
    return _must_be_zero("wrong_answers", "Wrong DNS answers", found)


def _storm_measures(evidence: Observations) -> list[Measure]:
    reads = evidence.reads.values()
    deferred = f"{sum(counts.deferred for counts in reads):,} more were told to retry"
    errors = _summarize(f"{url}: {counts.error}" for url, counts in evidence.reads.items() if counts.failed)
    return [
        Measure("elections", "Leader elections", evidence.elections, "", 0, 0),
        Measure("failed_reads", "Failed reads", sum(counts.failed for counts in reads), "", 0, 0, errors),
        Measure("answered_reads", "Answered reads", sum(counts.answered for counts in reads), detail=deferred),
    ]


def _must_be_zero(key: str, label: str, found: Sequence[str]) -> Measure:
    return Measure(key, label, len(found), "", 0, 0, _summarize(found))


def _summarize(found: Iterable[str], most: int = 3) -> str:
    """The first few, for people."""
    distinct = list(dict.fromkeys(found))
    more = f" and {len(distinct) - most} more" if len(distinct) > most else ""
    return ", ".join(distinct[:most]) + more


def _lateness(scenario: str, evidence: Observations, limits: Limits) -> list[Measure]:
    early = [f"{one.service} at {one.node}" for one in evidence.removals if one.first is not None and one.first < 0]
    stayed = [f"{one.service} at {one.node}" for one in evidence.removals if one.last is None]
    late = [one.last for one in evidence.removals if one.last is not None]
    goal = lateness_goal(scenario, evidence.expiring)
    detail = f"{evidence.expiring:,} instances stopped; half of the services left after {median(late or [0]):.2f} s"
    if stayed:
        detail = f"still answered: {_summarize(stayed)}"
    last, limit = None if stayed else max(late), limits.resolve(limits.lateness_s, goal)
    return [
        _must_be_zero("early_evictions", "Evicted before their time", early),
        Measure("lateness", "Last dead one gone, after its TTL", last, "s", goal, limit, detail),
    ]


def lateness_goal(scenario: str, expiring: int) -> float:
    """By when what is dead shall be gone from every node, in seconds after its TTL."""
    if scenario == "leader-kill":
        return ELECTION_LATENESS_S_GOAL
    if scenario == "read-storm":
        return STORM_LATENESS_S_GOAL
    if scenario == "mass-expiry":
        return next(goal for most, goal in MASS_LATENESS_S_GOALS if expiring <= most)
    return LATENESS_S_GOAL
