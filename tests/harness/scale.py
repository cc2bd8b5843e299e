"""The number of examples and seeds: few by default, and all in ``make test-long``, which sets ``TESTS_FULL``."""

from __future__ import annotations

import os
from typing import TypeVar

_T = TypeVar("_T")


def scaled(quick: _T, full: _T) -> _T:
    """Return the count or the cases for this run. ``quick`` must still reach every branch that the test is about."""
    return full if os.environ.get("TESTS_FULL") == "1" else quick
