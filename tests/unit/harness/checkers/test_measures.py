"""The summary of a test's measurements."""

from harness.checkers.measures import distribution


def test_distribution_format() -> None:
    assert distribution([]) == "no values"
    assert distribution([0.3, 0.1, 0.2]) == "min 0.100 p50 0.200 p90 0.300 max 0.300 s (n=3)"
