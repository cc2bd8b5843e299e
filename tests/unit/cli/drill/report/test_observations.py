"""Interval arithmetic on a drill's observations, and what those of an edge's partition mean."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.cli.drill.report.evaluation import Limits, Observations, evaluate
from discovery.cli.drill.report.observations import (
    NO_ANSWER,
    EdgeObservations,
    Reply,
    Span,
    longest_gap,
    subtract_spans,
)

moments = st.floats(0, 100)
spans = st.tuples(moments, moments).map(lambda pair: Span(min(pair), max(pair)))


def test_longest_gap_includes_span_ends() -> None:
    assert longest_gap([], 2, 5) == 3
    assert longest_gap([3, 3.5], 2, 5) == 1.5
    assert longest_gap([1, 9], 2, 5) == 3, "times outside the span must be ignored"


@given(st.lists(moments), spans)
def test_longest_gap_is_bounded_by_span_and_shrinks_with_more_moments(times: list[float], span: Span) -> None:
    gap = longest_gap(times, span.begin, span.end)
    assert 0 <= gap <= span.seconds
    assert longest_gap([*times, (span.begin + span.end) / 2], span.begin, span.end) <= gap


def test_subtract_spans() -> None:
    outer = Span(0, 10)
    assert subtract_spans(outer, []) == [outer]
    assert subtract_spans(outer, [Span(8, 12), Span(2, 3), Span(2.5, 4)]) == [Span(0, 2), Span(4, 8)]
    assert subtract_spans(outer, [Span(-1, 11)]) == []


@given(spans, st.lists(spans, max_size=5), moments)
def test_subtract_spans_keeps_exactly_the_uncovered_moments(outer: Span, holes: list[Span], moment: float) -> None:
    parts = subtract_spans(outer, holes)
    inside = outer.begin < moment < outer.end
    if inside and not any(hole.contains(moment) for hole in holes):
        assert any(span.contains(moment) for span in parts)
    if any(hole.begin < moment < hole.end for hole in holes):
        assert not any(span.begin < moment < span.end for span in parts)


def measures(edge="LD LD L L L L", node="LD - - - L L", holder_stopped=1.0):
    """Evaluate one answer a second, with the live (L) and the dying (D) instance. The heal is at 2.5 s."""

    def replies(answers):
        return [
            Reply(second, second, NO_ANSWER if text == "?" else 0, frozenset(text) - {"-", "?"})
            for second, text in enumerate(answers.split())
        ]

    seen = EdgeObservations("e1", {"live": "L"}, {"dying": "D"}, {"e1": replies(edge), "n1": replies(node)})
    seen.healing = seen.healed = 2.5
    seen.holder_stopped, seen.rival_started = holder_stopped, 2.0
    found = evaluate("edge-partition", Observations(Span(0, 0), edges=[seen]), Limits())
    return {measure.key: measure for measure in found}


def test_return_delay_ends_with_the_last_gap_at_any_server():
    assert all(measure.ok for measure in measures().values())
    assert measures()["return_delay"].value == 1.5
    assert measures(node="LD - - L - L")["return_delay"].value == 2.5


@pytest.mark.parametrize(
    ("changes", "violated"),
    [
        ({"node": "LD - - - - -"}, ["return_delay"]),
        ({"node": "LD - - ? ? ?"}, ["return_delay"]),
        ({"edge": "LD LD L - L L"}, ["missing_at_edge"]),
        ({"edge": "LD LD L ? L L"}, []),
        ({"node": "LD - - LD L L"}, ["dead_instances"]),
        ({"edge": "LD LD LD LD LD LD"}, ["dead_instances"]),
        ({"edge": "LD LD LD LD L L"}, []),
        ({"holder_stopped": 2.1}, ["lock_overlaps"]),
        ({"holder_stopped": None}, ["lock_overlaps"]),
    ],
)
def test_each_violation_fails_its_measure(changes, violated):
    assert [key for key, measure in measures(**changes).items() if not measure.ok] == violated
