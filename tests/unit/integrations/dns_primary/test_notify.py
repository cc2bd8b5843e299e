"""The NOTIFY schedule, in virtual time."""

import itertools
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.integrations.dns_primary.notify import DELAY_S, INTERVAL_S, RETRY_S_MAX, NotifySchedule


@given(st.lists(st.tuples(st.floats(0, 3), st.booleans()), min_size=1, max_size=30))
def test_changes_are_coalesced_and_notified_within_a_second(steps: list[tuple[float, bool]]) -> None:
    """Each step is the delay before the next change, and whether the secondary responds in that time."""
    schedule, now, serial, times, open_since = NotifySchedule(), 0.0, 1, list[float](), {1: 0.0}
    for pause_s, responds in [*steps, (3.0, True)]:
        end = now + pause_s
        while (wait_s := schedule.seconds_until_due(serial, now)) <= end - now:
            now += wait_s
            if schedule.seconds_until_due(serial, now):
                continue
            schedule.record_sent(serial, now)
            times.append(now)
            assert now - min(open_since.values(), default=now) <= DELAY_S + INTERVAL_S + 1e-9
            open_since.clear()
            if responds:
                schedule.record_response()
                assert schedule.seconds_until_due(serial, now) == math.inf
        now = end
        serial += 1
        open_since.setdefault(serial, now)
        schedule.seconds_until_due(serial, now)
    assert all(later - earlier >= INTERVAL_S - 1e-9 for earlier, later in itertools.pairwise(times))


def test_silent_secondary_is_retried_forever_with_backoff() -> None:
    schedule, now, waits = NotifySchedule(), 0.0, []
    schedule.seconds_until_due(7, now)
    now += DELAY_S
    schedule.record_sent(7, now)
    for _ in range(12):
        wait_s = schedule.seconds_until_due(7, now)
        now += wait_s
        if not schedule.seconds_until_due(7, now):
            schedule.record_sent(7, now)
        waits.append(wait_s)
    assert waits[-12:] == pytest.approx([1, 2, 4, 8, 16, 32, *[RETRY_S_MAX] * 6])
    schedule.record_response()
    assert schedule.seconds_until_due(7, now) == math.inf
