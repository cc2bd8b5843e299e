"""Evaluation of a drill. Every measure has a passing and a failing case."""

import pytest

from discovery.cli.drill.report.evaluation import Limits, Measure, Observations, Removal, evaluate, lateness_goal
from discovery.cli.drill.report.observations import NO_ANSWER, SERVFAIL, Reply, Span, WriteAttempt

NAME = "live0.drill.svc.cluster.local"
EXPECTED = {NAME: frozenset({"10.9.0.1", "10.9.0.2"})}
NO_SPAN = Span(-1, -1)
BOTH = ("10.9.0.1", "10.9.0.2")


def write(answered: float, status: int = 200) -> WriteAttempt:
    return WriteAttempt("k", b"v", answered - 0.01, answered, status)


def reply(answered: float, addresses: tuple[str, ...] = BOTH, rcode: int = 0) -> Reply:
    return Reply(answered - 0.001, answered, rcode, frozenset(addresses))


def steady(begin: float = 0, end: float = 10, *, but: Span = NO_SPAN) -> list[float]:
    moments = [begin + number * 0.1 for number in range(round((end - begin) * 10) + 1)]
    return [moment for moment in moments if not but.contains(moment)]


def evaluate_with(scenario: str = "node-kill", limits: Limits | None = None, **fields: object) -> dict[str, Measure]:
    arguments = {"attempts": [write(m) for m in steady()], "expected": EXPECTED, **fields}
    if "replies" not in arguments:
        arguments["replies"] = {"n1": {NAME: [reply(moment) for moment in steady()]}}
    measures = evaluate(scenario, Observations(Span(0, 10), **arguments), limits or Limits())  # type: ignore[arg-type]
    return {measure.key: measure for measure in measures}


def test_healthy_cluster_passes() -> None:
    measures = evaluate_with()
    assert all(measure.ok for measure in measures.values())
    assert measures["write_gap"].value == pytest.approx(0.1)
    assert measures["dns_gap.n1"].value == pytest.approx(0.1)


@pytest.mark.parametrize(("seconds", "ok"), [(3.0, True), (4.5, False)])
def test_write_gap_limit_is_ten_times_the_goal(seconds: float, ok: bool) -> None:
    attempts = [write(moment) for moment in steady(but=Span(2.05, 2 + seconds))]
    gap = evaluate_with("leader-kill", attempts=attempts)["write_gap"]
    assert gap.limit == 4.0
    assert gap.ok is ok


def test_rejected_write_does_not_end_a_gap() -> None:
    attempts = [write(0, 200), *(write(moment, 503) for moment in steady(0.1, 9.9)), write(10, 200)]
    assert evaluate_with(attempts=attempts)["write_gap"].value == 10


@pytest.mark.parametrize(
    ("limits", "limit"),
    [(Limits(), 4.0), (Limits(write_gap_s=1.5), 1.5), (Limits(tolerance=1), 0.4), (Limits(1.5, tolerance=1), 1.5)],
)
def test_flags_tighten_the_limit(limits: Limits, limit: float) -> None:
    assert evaluate_with("leader-kill", limits)["write_gap"].limit == pytest.approx(limit)


def test_dns_gap_excludes_planned_downtime() -> None:
    replies = {"n1": {NAME: [reply(moment) for moment in steady(but=Span(3, 7))]}}
    assert not evaluate_with(replies=replies)["dns_gap.n1"].ok
    with_outage = evaluate_with(replies=replies, outages={"n1": [Span(2.9, 7.1)]})["dns_gap.n1"]
    assert with_outage.ok
    assert "4.2 s of planned downtime excluded" in with_outage.detail


@pytest.mark.parametrize("rcode", [NO_ANSWER, SERVFAIL])
def test_timeout_and_servfail_count_as_gap_but_not_as_wrong(rcode: int) -> None:
    replies = {"n1": {NAME: [reply(moment, (), rcode) for moment in steady()]}}
    measures = evaluate_with(replies=replies)
    assert measures["dns_gap.n1"].value == 10
    assert measures["wrong_answers"].value == 0


@pytest.mark.parametrize(
    "bad",
    [reply(5, BOTH[:1]), reply(5, (*BOTH, "10.66.0.1")), reply(5, ()), reply(5, (), rcode=3), reply(5, (), rcode=5)],
    ids=["one left out", "one too many", "nodata", "nxdomain", "refused"],
)
def test_wrong_answer_fails_even_during_planned_downtime(bad: Reply) -> None:
    replies = {"n1": {NAME: [*(reply(moment) for moment in steady()), bad]}}
    measure = evaluate_with(replies=replies, outages={"n1": [Span(4, 6)]})["wrong_answers"]
    assert (measure.value, measure.ok) == (1, False)
    assert measure.detail == f"n1: {NAME}"


@pytest.mark.parametrize(
    ("key", "fields"),
    [
        ("false_evictions", {"evicted": ["live0/i1"]}),
        ("lost_writes", {"lost": ["n2: drill/1"]}),
        ("risen_writes", {"applied_rejections": ["n2: drill/2"]}),
        ("early_evictions", {"removals": [Removal("n1", "dead0", -0.2, 0.1)]}),
        ("lateness", {"removals": [Removal("n1", "dead0", 3.0, 3.1)]}),
        ("lateness", {"removals": [Removal("n1", "dead0", 0.1, 0.1), Removal("n2", "dead0", None, None)]}),
    ],
)
def test_violation_fails_only_its_own_measure(key: str, fields: dict[str, object]) -> None:
    measures = evaluate_with("heartbeat-stop", expiring=5, **fields)
    assert [measure.key for measure in measures.values() if not measure.ok] == [key]


def test_lateness_uses_slowest_node() -> None:
    removals = [Removal("n1", "dead0", 0.02, 0.03), Removal("n2", "dead0", 0.05, 0.9)]
    late = evaluate_with("heartbeat-stop", removals=removals, expiring=5)["lateness"]
    assert (late.value, late.ok) == (0.9, True)


@pytest.mark.parametrize(
    ("scenario", "expiring", "goal"),
    [("heartbeat-stop", 5, 0.25), ("leader-kill", 5, 1.5), ("mass-expiry", 5000, 0.3), ("mass-expiry", 20_000, 1.0)],
)
def test_lateness_goals(scenario: str, expiring: int, goal: float) -> None:
    assert lateness_goal(scenario, expiring) == goal


def test_client_stall_is_informational() -> None:
    stall = evaluate_with(stall_s=9.0)["client_stall"]
    assert (stall.value, stall.limit, stall.ok) == (9.0, None, True)


def test_long_detail_list_is_abbreviated() -> None:
    lost = evaluate_with(lost=[f"n1: k{number}" for number in range(9)])["lost_writes"]
    assert lost.detail == "n1: k0, n1: k1, n1: k2 and 6 more"
