"""Interval arithmetic and formatting of a drill's observations."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from discovery.drill.report.observations import Span, distribution, longest_gap, subtract_spans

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


def test_distribution_format() -> None:
    assert distribution([]) == "no values"
    assert distribution([0.3, 0.1, 0.2]) == "min 0.100 p50 0.200 p90 0.300 max 0.300 s (n=3)"
