"""The measures of an edge partition."""

from __future__ import annotations

import pytest

from discovery.drill.report.edge import EdgeObservations
from discovery.drill.report.evaluation import Limits, Observations, evaluate
from discovery.drill.report.observations import NO_ANSWER, Reply, Span


def measures(edge="LD LD L L L L", node="LD - - - L L", holder_stopped=1.0):
    """Evaluate one answer a second, with the live (L) and the dying (D) instance. The heal is at 2.5 s."""

    def replies(answers):
        return [
            Reply(second, second, NO_ANSWER if text == "?" else 0, frozenset(text) - {"-", "?"}, 53)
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
