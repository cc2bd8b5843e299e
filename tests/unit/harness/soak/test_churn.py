"""The load of the soak test, compared with the limits of the tables that it fills."""

from discovery.base import limits
from harness.soak import churn
from harness.soak.runner import ROUNDS_PER_S

FIRST_THIRD_ROUNDS = ROUNDS_PER_S * 40 * 60


def test_tables_that_outlast_a_run_are_full_well_before_the_judged_half() -> None:
    """The heap settles for some minutes after a table is full. In the second half, that would look like a leak."""
    revocations_per_round = 1 + churn._EXTRA_TOKENS
    unseen_departures_per_round = 2
    losses_per_round = 1 + 1 / 3  # every third native service expires too

    assert FIRST_THIRD_ROUNDS * revocations_per_round > 1.1 * limits.REVOCATIONS_MAX
    assert FIRST_THIRD_ROUNDS * unseen_departures_per_round > 1.1 * limits.DEPARTURES_MAX
    assert FIRST_THIRD_ROUNDS * losses_per_round > 1.1 * limits.LOSSES_MAX
