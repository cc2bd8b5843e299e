"""Exponential backoff. A caller that needs jitter multiplies the delay by a random factor of its own."""

from typing import Final

RETRY_S_MIN: Final = 0.1
RETRY_S_MAX: Final = 2.0
_DOUBLINGS_MAX: Final = 10  # without a limit, a long outage would overflow a float


def retry_delay_s(failures: int, max_s: float = RETRY_S_MAX, *, min_s: float = RETRY_S_MIN) -> float:
    """Return the delay after ``failures`` consecutive failures.

    It is ``min_s`` after the first. It then doubles up to ``max_s``, but at most ten times.
    """
    return min(min_s * 2.0 ** min(failures - 1, _DOUBLINGS_MAX), max_s)
