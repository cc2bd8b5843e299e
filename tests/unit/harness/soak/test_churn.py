"""The load of the soak test, compared with the limits of the tables that it fills."""

from __future__ import annotations

from discovery import limits
from harness.soak import churn
from harness.soak.runner import ROUNDS_PER_S

FIRST_HALF_ROUNDS = ROUNDS_PER_S * 3600


def test_first_half_fills_the_tables_that_outlast_a_run() -> None:
    """A table that still grows in the second half looks like a leak."""
    assert FIRST_HALF_ROUNDS * (1 + churn._EXTRA_TOKENS) > 1.1 * limits.REVOCATIONS_MAX
    assert FIRST_HALF_ROUNDS > 1.1 * limits.LOSSES_MAX
