"""The lag of a loop is the longest delay of the last minute."""

import random

from discovery.base.system.loop_lag import WINDOW_S, LoopLag


def test_lag_is_the_longest_delay_within_the_window() -> None:
    rng, lag, now = random.Random(1), LoopLag(), 0
    delays = {}
    for _ in range(300):
        now += rng.randrange(1, 20)
        delays[now] = rng.randrange(-3, 10)
        lag.note(now - delays[now], now)
        assert lag.seconds == max(0, *(delay for at, delay in delays.items() if at >= now - WINDOW_S))
