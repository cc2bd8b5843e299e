"""Exponential backoff."""

import math

import pytest

from discovery.base.retry.backoff import retry_delay_s


def test_delay_doubles_up_to_maximum():
    assert [retry_delay_s(failures) for failures in range(1, 8)] == pytest.approx([0.1, 0.2, 0.4, 0.8, 1.6, 2, 2])
    assert [retry_delay_s(failures, 5, min_s=1) for failures in range(1, 6)] == [1, 2, 4, 5, 5]


def test_delay_stays_finite_in_long_outage():
    assert retry_delay_s(10**6, math.inf, min_s=1) == 1024
