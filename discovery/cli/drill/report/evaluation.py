"""Turn a scenario's observations into measures with pass/fail limits. No I/O.

A safety violation has the limit 0. A duration has a goal, and its default limit is ten times the goal, because a drill
on a busy or distant cluster is not a benchmark. The flags of ``discovery drill`` can change the limits.

"Lateness", as in the flag and the JSON key, is the eviction delay: how long an instance stays in DNS after its TTL.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median
from typing import Final

from discovery.base.text import brief
from discovery.cli.drill.report.observations import (
    CallObservations,
    EdgeObservations,
    Mark,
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
QUORUM_LOSS: Final = "quorum-loss"
WITH_QUORUM: Final = "after the quorum returned"  # qualifies its pause in writes, which leaves out the loss itself
WRITE_GAP_S_GOALS: Final[Mapping[str, float]] = {  # longest pause in writes, by scenario
    "leader-kill": 0.40,
    "leader-pause": 1.2,
    "partition": 1.2,
    "node-kill": 0.25,
    "heartbeat-stop": 0.25,
    "mass-expiry": 0.25,
    "read-storm": 0.5,
    "rolling-restart": 0.1,
    "edge-partition": 0.25,
    "quorum-loss": 1.2,
    "host-loss": 1.2,
    "container-death": 0.25,
}
FAILOVER_S_GOALS: Final[Mapping[str, float]] = {"host-loss": 3.0, "container-death": 1.0}
RETURN_S_GOAL: Final = 5.0
# In leader-kill, the leader is killed 1 s after the instances' last heartbeat.
LATENESS_S_GOALS: Final[Mapping[str, float]] = {"leader-kill": 1.5, "read-storm": 1.0}
MASS_LATENESS_S_GOALS: Final = ((5_000, 0.3), (1_000_000, 1.0))  # (maximum instance count, lateness goal)
OVERLOAD_STALL_S: Final = 1.0  # the timeout of the drill's DNS queries, and of its most frequent heartbeats
OVERLOAD_WRITE_SHARE: Final = 0.5
# The measures that a slow client can spoil by itself. A lost write, for example, is never the client's fault.
LOAD_DEPENDENT: Final = frozenset(
    {
        "write_gap",
        "dns_gap",
        "lateness",
        "return_delay",
        "false_evictions",
        "failed_reads",
        "missing_at_edge",
        "unexpected_failed_calls",
    }
)
_ADDRESS_ADVICE: Final = (
    "this is expected without a service address; to get one, run the drill on a host with the container network, "
    "with `discovery settings --service-addresses` on"
)
SPAN_S_MIN: Final = 0.05  # a shorter span is too short to evaluate at 100 queries a second


@dataclass(frozen=True)
class Limits:
    """The limits of the duration measures, in seconds. ``None`` means the goal times ``tolerance``."""

    write_gap_s: float | None = None
    dns_gap_s: float | None = None
    lateness_s: float | None = None
    tolerance: float = TOLERANCE

    def resolve(self, configured: float | None, goal: float) -> float:
        """Return the configured limit, or the default limit for ``goal``."""
        return goal * self.tolerance if configured is None else configured


@dataclass(frozen=True)
class Measure:
    """One measured value of a scenario. The field names appear in the JSON report.

    Args:
        key: a stable identifier.
        label: the name shown in reports.
        value: seconds or a count; ``None`` if the event never happened (an instance was never removed).
        unit: ``s``, or empty for a count.
        goal: the target value.
        limit: the highest value that passes; ``None`` if the measure is only informational.
        detail: additional context for the reader.
        inconclusive: the value exceeds the limit, but the drill's own overload may be the cause.
    """

    key: str
    label: str
    value: float | None
    unit: str = ""
    goal: float | None = None
    limit: float | None = None
    detail: str = ""
    inconclusive: bool = False

    @property
    def ok(self) -> bool:
        """Whether the value is within the limit."""
        return self.limit is None or (self.value is not None and self.value <= self.limit)


@dataclass(frozen=True)
class Removal:
    """The removal of one expired service from one node's DNS, in seconds after the last heartbeat plus the TTL.

    Args:
        first: the first response that lacked an instance; negative if too early, ``None`` if there was none.
        last: the first response without instances; ``None`` if instances remained when the drill stopped waiting.
    """

    node: str
    service: str
    first: float | None
    last: float | None


@dataclass
class Observations:
    """Everything observed during one scenario.

    Args:
        replies: the DNS replies by node and name.
        expected: the addresses of the live instances by name.
        outages: by node, the intervals in which the drill had taken it down.
        evicted: the live instances that were evicted.
        lost: the acknowledged keys that a node lacks, as ``NODE: KEY``.
        applied_rejections: the keys that exist although their write was rejected with 503.
        removals: the removals of the instances that stopped sending heartbeats.
        expiring: the number of those instances.
        stall_s: the longest stall of the drill's own process.
        reads: the outcomes of a read storm, by URL.
        elections: how far the Raft term advanced.
        edges: the partitions of an edge.
        writes_sent: the number of writes that the drill started.
        writes_planned: the number that it should have started.
        calls: the calls by name, for each fault.
        marks: the actions and events for the timeline.
    """

    span: Span
    attempts: Sequence[WriteAttempt] = ()
    replies: Mapping[str, Mapping[str, Sequence[Reply]]] = field(default_factory=dict)
    expected: Mapping[str, frozenset[str]] = field(default_factory=dict)
    outages: dict[str, list[Span]] = field(default_factory=dict)
    evicted: Sequence[str] = ()
    lost: Sequence[str] = ()
    applied_rejections: Sequence[str] = ()
    removals: list[Removal] = field(default_factory=list)
    expiring: int = 0
    stall_s: float = 0.0
    reads: dict[str, ReadCounts] = field(default_factory=dict)
    elections: int = 0
    edges: list[EdgeObservations] = field(default_factory=list)
    writes_sent: int = 0
    writes_planned: int = 0
    calls: list[CallObservations] = field(default_factory=list)
    marks: list[Mark] = field(default_factory=list)


def evaluate(scenario: str, observations: Observations, limits: Limits) -> list[Measure]:
    """Return all measures of a scenario, in display order."""
    measures = [_write_gap(scenario, observations, limits)]
    measures += [_dns_gap(node, observations, limits) for node in sorted(observations.replies)]
    measures += [_wrong_answers(observations)]
    measures += [_must_be_zero("false_evictions", "Healthy instances evicted", observations.evicted)]
    measures += [_must_be_zero("lost_writes", "Acknowledged writes lost", observations.lost)]
    measures += [_must_be_zero("risen_writes", "Rejected writes that were applied", observations.applied_rejections)]
    if observations.removals:
        measures += _lateness(scenario, observations, limits)
    if observations.reads:
        measures += _storm_measures(observations)
    if observations.edges:
        measures += _edge_measures(observations.edges, limits)
    if observations.calls:
        measures += _call_measures(scenario, observations, limits)
    if overload(observations):
        measures = [replace(measure, inconclusive=_overload_explains(measure, observations)) for measure in measures]
    stall = "shorter pauses may be caused by the drill itself"
    return [
        *measures,
        Measure("client_stall", "Longest stall of the drill process", observations.stall_s, "s", detail=stall),
    ]


def overload(observations: Observations) -> str:
    """Return the signs that the drill could not keep up with its own workload, or an empty string."""
    signs = []
    if observations.stall_s >= OVERLOAD_STALL_S:
        signs.append(f"stalled for {observations.stall_s:.1f} s")
    if observations.writes_sent < OVERLOAD_WRITE_SHARE * observations.writes_planned:
        signs.append(f"sent only {observations.writes_sent:,} of {observations.writes_planned:,} planned writes")
    return f"the drill's own process {' and '.join(signs)}" if signs else ""


def _overload_explains(measure: Measure, observations: Observations) -> bool:
    if measure.ok:
        return False
    if measure.key == "failover":
        return measure.value is not None  # a slow client does not keep a dead provider in DNS
    if measure.key != "wrong_answers":
        return measure.key.partition(".")[0] in LOAD_DEPENDENT
    # Late heartbeats explain only that a service with an eviction lacks addresses.
    services = {instance.partition("/")[0] for instance in observations.evicted}
    return all(
        name.partition(".")[0] in services and reply.addresses < observations.expected[name]
        for _, name, reply in _wrong_replies(observations)
    )


def is_wrong(name: str, reply: Reply, expected: Mapping[str, frozenset[str]]) -> bool:
    """Return whether an answer omits a live instance or contains an unexpected address."""
    return reply.is_answer and reply.addresses != expected.get(name, reply.addresses)


def _write_gap(scenario: str, observations: Observations, limits: Limits) -> Measure:
    span = observations.span
    goal = WRITE_GAP_S_GOALS[scenario]
    inside = [attempt for attempt in observations.attempts if span.contains(attempt.answered)]
    acknowledged = [attempt.answered for attempt in inside if attempt.acknowledged]
    detail = f"{len(acknowledged):,} of {len(inside):,} writes acknowledged"
    outages = [seen.write_outage for seen in observations.calls if seen.write_outage]
    if outages:
        detail += f"; {sum(outage.seconds for outage in outages):.1f} s without a quorum excluded"
    gap = max((longest_gap(acknowledged, part.begin, part.end) for part in subtract_spans(span, outages)), default=0.0)
    limit = limits.resolve(limits.write_gap_s, goal)
    label = f"Longest pause in writes {WITH_QUORUM}" if scenario == QUORUM_LOSS else "Longest pause in writes"
    return Measure("write_gap", label, gap, "s", goal, limit, detail)


def _dns_gap(node: str, observations: Observations, limits: Limits) -> Measure:
    outages = observations.outages.get(node, ())
    spans = [span for span in subtract_spans(observations.span, outages) if span.seconds >= SPAN_S_MIN]
    answered = [r.answered for replies in observations.replies[node].values() for r in replies if r.is_answer]
    gap = max((longest_gap(answered, span.begin, span.end) for span in spans), default=None)
    detail = f"{sum(observations.span.contains(moment) for moment in answered):,} answers"
    if outages:
        detail += f"; {sum(outage.seconds for outage in outages):.1f} s of planned downtime excluded"
    limit = limits.resolve(limits.dns_gap_s, DNS_GAP_S_GOAL) if spans else None
    return Measure(f"dns_gap.{node}", f"Longest pause in DNS at {node}", gap, "s", DNS_GAP_S_GOAL, limit, detail)


def _wrong_replies(observations: Observations) -> list[tuple[str, str, Reply]]:
    return [
        (node, name, reply)
        for node, names in observations.replies.items()
        for name, replies in names.items()
        for reply in replies
        if observations.span.contains(reply.answered) and is_wrong(name, reply, observations.expected)
    ]


def _wrong_answers(observations: Observations) -> Measure:
    wrong = [f"{node}: {name}" for node, name, _ in _wrong_replies(observations)]
    return _must_be_zero("wrong_answers", "Wrong DNS answers", wrong)


def _storm_measures(observations: Observations) -> list[Measure]:
    reads = observations.reads.values()
    deferred = f"{sum(counts.deferred for counts in reads):,} more were deferred with Retry-After"
    errors = _summarize(f"{url}: {counts.error}" for url, counts in observations.reads.items() if counts.failed)
    return [
        Measure("elections", "Leader elections", observations.elections, "", 0, 0),
        Measure("failed_reads", "Failed reads", sum(counts.failed for counts in reads), "", 0, 0, errors),
        Measure("answered_reads", "Answered reads", sum(counts.answered for counts in reads), detail=deferred),
    ]


def _edge_measures(edges: Sequence[EdgeObservations], limits: Limits) -> list[Measure]:
    delays = [delay for edge in edges if (delay := edge.return_delay_s()) is not None]
    slowest = max(delays) if len(delays) == len(edges) else None
    limit = limits.resolve(None, RETURN_S_GOAL)
    missing = [name for edge in edges for name in edge.missing_at_edge()]
    overlaps = ["the first holder had not stopped when the second started" for edge in edges if edge.two_holders()]
    return [
        Measure("return_delay", "Return of live instances after the heal", slowest, "s", RETURN_S_GOAL, limit),
        _must_be_zero("missing_at_edge", "Live instances missing from the edge's answers", missing),
        _must_be_zero("dead_instances", "Dead instances in DNS", [name for edge in edges for name in edge.undead()]),
        _must_be_zero("lock_overlaps", "Locks with two holders", overlaps),
    ]


def _call_measures(scenario: str, observations: Observations, limits: Limits) -> list[Measure]:
    rounds = observations.calls
    calls = [call for seen in rounds for call in seen.calls]
    errors = [call.error for call in calls if call.error]
    unexpected = [error for seen in rounds for error in seen.unexpected_errors()]
    measures = [
        Measure("calls", "Calls by name", len(calls)),
        Measure("failed_calls", "Failed calls", len(errors), detail=_summarize(errors)),
        _must_be_zero("unexpected_failed_calls", "Failed calls to live providers", unexpected),
        _must_be_zero("misdirected_calls", "Misdirected calls", [call.stranger for call in calls if call.stranger]),
        *_once_measures(rounds),
    ]
    if deaths := [seen for seen in rounds if seen.victim_left is not None]:
        measures.append(_failover(scenario, deaths, limits))
    if spans := [seen.no_quorum for seen in rounds if seen.no_quorum]:
        measures.append(_minority_writes(observations.attempts, spans))
    return measures


def _once_measures(rounds: Sequence[CallObservations]) -> list[Measure]:
    """Describe the client that resolves only once. It has no limit, because DNS alone cannot help it."""
    calls = [call for seen in rounds for call in seen.once_calls]
    failures = [call.error or call.stranger for call in calls if call.error or call.stranger]
    has_address = all(seen.has_service_address for seen in rounds)
    has_missed_victim = any(seen.fault is not None for seen in rounds) and not any(call.to_victim for call in calls)
    if has_address and has_missed_victim and not failures:
        detail = "its service address never led to the provider that died, so this shows nothing"
    elif has_address:
        detail = "it had a service address" + (f": {_summarize(failures)}" if failures else "")
    elif reasons := [seen.address_failure for seen in rounds if seen.address_failure]:
        detail = f"the drill could not give it a service address: {_summarize(reasons)}"
    elif failures:
        detail = _ADDRESS_ADVICE
    else:
        detail = "it had no service address"
    return [
        Measure("once_calls", "Calls of a client that resolves once", len(calls)),
        Measure("failed_once_calls", "Failed calls of a client that resolves once", len(failures), detail=detail),
    ]


def _failover(scenario: str, deaths: Sequence[CallObservations], limits: Limits) -> Measure:
    slowest: float | None
    if all(seen.victim_left for seen in deaths):
        slowest = max(seen.failover_s() for seen in deaths)
        detail = ""
    else:
        slowest = None
        detail = "it stayed in DNS; see `discovery status` and the cluster setting `suspects`"
    goal = FAILOVER_S_GOALS[scenario]
    label = "Time until calls avoided the dead provider"
    return Measure("failover", label, slowest, "s", goal, limits.resolve(None, goal), detail)


def _minority_writes(attempts: Sequence[WriteAttempt], without_quorum: Sequence[Span]) -> Measure:
    keys = []
    for span in without_quorum:
        for attempt in attempts:
            # A write that began earlier or ended later may have had a quorum.
            if attempt.acknowledged and span.contains(attempt.sent) and span.contains(attempt.answered):
                keys.append(attempt.key)
    return _must_be_zero("minority_writes", "Writes acknowledged without a quorum", keys)


def _must_be_zero(key: str, label: str, violations: Sequence[str]) -> Measure:
    return Measure(key, label, len(violations), "", 0, 0, _summarize(violations))


def _summarize(items: Iterable[str]) -> str:
    """Join the first few distinct items, and count the rest."""
    return brief(dict.fromkeys(items), limit=3)


def _lateness(scenario: str, observations: Observations, limits: Limits) -> list[Measure]:
    early_evictions = [
        f"{removal.service} at {removal.node}"
        for removal in observations.removals
        if removal.first is not None and removal.first < 0
    ]
    remaining = [f"{removal.service} at {removal.node}" for removal in observations.removals if removal.last is None]
    delays = [removal.last for removal in observations.removals if removal.last is not None]
    goal = lateness_goal(scenario, observations.expiring)
    detail = f"{observations.expiring:,} instances expired; median delay per service {median(delays or [0]):.2f} s"
    if remaining:
        detail = f"still in DNS: {_summarize(remaining)}"
    last = None if remaining else max(delays)
    limit = limits.resolve(limits.lateness_s, goal)
    return [
        _must_be_zero("early_evictions", "Services evicted before their TTL", early_evictions),
        Measure("lateness", "Longest eviction delay after the TTL", last, "s", goal, limit, detail),
    ]


def lateness_goal(scenario: str, expiring: int) -> float:
    """Return the goal for removing expired instances from every node, in seconds after their TTL."""
    if scenario == "mass-expiry":
        return next(goal for count_max, goal in MASS_LATENESS_S_GOALS if expiring <= count_max)
    return LATENESS_S_GOALS.get(scenario, LATENESS_S_GOAL)
