"""The delay of a feed's frames, measured without comparing two clocks."""

import pytest

from discovery.daemon.edge.feed_client import Transit

DAY_S = 86_400


@pytest.mark.parametrize("node_clock_s", [0, 10**6])
def test_delay_is_the_time_that_a_frame_spent_in_a_queue(node_clock_s):
    transit = Transit()
    assert transit.delay_s(node_clock_s * 1000, 500.02) == 0
    assert transit.delay_s((node_clock_s + 1) * 1000, 507.02) == pytest.approx(6, abs=0.01)
    assert transit.delay_s((node_clock_s + 8) * 1000, 508.02) == 0


@pytest.mark.parametrize("rate", [0.9995, 1.0005])
def test_drift_of_the_clocks_is_no_delay(rate):
    transit = Transit()
    delays = [transit.delay_s(int(second * rate * 1000), second) for second in range(0, DAY_S, 10)]
    assert max(delays) < 0.01


def test_node_of_an_earlier_release_shows_no_delay():
    assert Transit().delay_s(None, 500.0) == 0
