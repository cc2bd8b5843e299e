"""When secondaries are told, in virtual time."""

from __future__ import annotations

import itertools
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.dns.primary.notify import DELAY_S, INTERVAL_S, RETRY_S_MAX, NotifySchedule


@given(st.lists(st.tuples(st.floats(0, 3), st.booleans()), min_size=1, max_size=30))
def test_every_change_is_told_within_a_second_and_many_are_one_message(steps: list[tuple[float, bool]]) -> None:
    """``steps``: how long after the one before the zone changes, and whether the secondary answers then."""
    told, now, serial, times, open_since = NotifySchedule(), 0.0, 1, list[float](), {1: 0.0}
    for pause_s, answers in [*steps, (3.0, True)]:
        end = now + pause_s
        while (wait_s := told.seconds_until_due(serial, now)) <= end - now:
            now += wait_s
            if told.seconds_until_due(serial, now):
                continue
            told.record_sent(serial, now)
            times.append(now)
            assert now - min(open_since.values(), default=now) <= DELAY_S + INTERVAL_S + 1e-9
            open_since.clear()
            if answers:
                told.record_response()
                assert told.seconds_until_due(serial, now) == math.inf
        now = end
        serial += 1
        open_since.setdefault(serial, now)
        told.seconds_until_due(serial, now)
    assert all(later - earlier >= INTERVAL_S - 1e-9 for earlier, later in itertools.pairwise(times))


def test_who_is_silent_is_told_again_less_and_less_often_but_for_ever() -> None:
    told, now, waits = NotifySchedule(), 0.0, []
    told.seconds_until_due(7, now)
    now += DELAY_S
    told.record_sent(7, now)
    for _ in range(12):
        wait_s = told.seconds_until_due(7, now)
        now += wait_s
        if not told.seconds_until_due(7, now):
            told.record_sent(7, now)
        waits.append(wait_s)
    assert waits[-12:] == pytest.approx([1, 2, 4, 8, 16, 32, *[RETRY_S_MAX] * 6])
    told.record_response()
    assert told.seconds_until_due(7, now) == math.inf
