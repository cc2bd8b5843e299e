"""After a restore, secondaries must see the zone serial as newer than any that they have seen."""

from hypothesis import given
from hypothesis import strategies as st

from discovery.cluster.store.apply.restore import STEP
from discovery.cluster.store.snapshot.backup import SERIALS_PER_S, restored_serial

DAY_S = 86_400
NOW_S = 1_800_000_000


def serial_after_restore(serial: int, at_s: int) -> int:
    """Return the serial of a cluster after restoring a backup with ``serial``."""
    return restored_serial(serial, at_s * 1000) + STEP


def newer(serial: int, than: int) -> bool:
    """Compare serials as secondaries do (RFC 1982)."""
    return 0 < (serial - than) % 2**32 < 2**31


@given(st.integers(0, 2**33), st.integers(0, 2**33), st.integers(0, STEP - 1))
def test_restored_serial_is_newer_than_all_earlier_serials(serial: int, at_s: int, changes_since: int) -> None:
    assert newer(serial_after_restore(serial, at_s), serial + changes_since)


@given(
    st.integers(0, 75 * DAY_S),
    st.lists(st.integers(1, 15 * DAY_S), min_size=3, max_size=3),
    st.booleans(),
    st.floats(0, 1),
    st.floats(0, 0.99),
)
def test_second_restore_is_newer_than_first_for_any_backup_order(
    ahead_s: int, after_s: list[int], later_first: bool, busy: float, busy_again: float
) -> None:
    """``ahead_s`` is the clock's offset from the serial within its period. It does not wrap during the test."""
    between_s, until_first_s, until_second_s = after_s
    serial = (NOW_S - ahead_s) * SERIALS_PER_S
    backups = [serial, serial + int(busy * between_s * SERIALS_PER_S)]
    first, second = reversed(backups) if later_first else backups
    first_s = NOW_S + between_s + until_first_s
    seen = serial_after_restore(first, first_s) + int(busy_again * until_second_s * SERIALS_PER_S)
    assert newer(serial_after_restore(second, first_s + until_second_s), seen)
