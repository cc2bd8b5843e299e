"""The zone's serial after a restore: secondaries must take it for newer than all that they have seen."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from discovery.store.apply.restore import STEP
from discovery.store.snapshot.backup import SERIALS_PER_S, restored_serial

DAY_S = 86_400
NOW_S = 1_800_000_000


def begun(serial: int, at_s: int) -> int:
    """The serial of a cluster into which a backup with ``serial`` was restored."""
    return restored_serial(serial, at_s * 1000) + STEP


def newer(serial: int, than: int) -> bool:
    """As secondaries judge (RFC 1982)."""
    return 0 < (serial - than) % 2**32 < 2**31


@given(st.integers(0, 2**33), st.integers(0, 2**33), st.integers(0, STEP - 1))
def test_a_restore_is_newer_than_all_that_was_before(serial: int, at_s: int, changes_since: int) -> None:
    assert newer(begun(serial, at_s), serial + changes_since)


@given(
    st.integers(0, 75 * DAY_S),
    st.lists(st.integers(1, 15 * DAY_S), min_size=3, max_size=3),
    st.booleans(),
    st.floats(0, 1),
    st.floats(0, 0.99),
)
def test_a_second_restore_is_newer_than_the_first_whichever_backup_each_takes(
    ahead_s: int, after_s: list[int], later_first: bool, busy: float, busy_again: float
) -> None:
    """``ahead_s``: where the clock stands in its round, seen from the serial; it does not pass it meanwhile."""
    between_s, until_first_s, until_second_s = after_s
    serial = (NOW_S - ahead_s) * SERIALS_PER_S
    backups = [serial, serial + int(busy * between_s * SERIALS_PER_S)]
    first, second = reversed(backups) if later_first else backups
    first_s = NOW_S + between_s + until_first_s
    seen = begun(first, first_s) + int(busy_again * until_second_s * SERIALS_PER_S)
    assert newer(begun(second, first_s + until_second_s), seen)
