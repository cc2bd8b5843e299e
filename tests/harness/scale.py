"""The number of examples and seeds: few by default, and all in ``make test-long``, which sets ``TESTS_FULL``."""

import os


def scaled[T](quick: T, full: T) -> T:
    """Return the count or the cases for this run. ``quick`` must still reach every branch that the test is about."""
    return full if os.environ.get("TESTS_FULL") == "1" else quick
