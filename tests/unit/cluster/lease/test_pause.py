"""The pause of lease expiry while clients reject the leader's certificate."""

import pytest

from discovery.cluster.lease.lessor import LeaseClock
from discovery.cluster.lease.pause import GRACE_S, PAUSE_S_MAX, CertificatePause


def test_pause_lasts_from_the_expiry_until_after_the_replacement() -> None:
    pause = CertificatePause()
    assert [pause.update((0, 100), now, now) for now in (99, 100, 200)] == [False, True, True]
    assert [pause.update((0, 999), now, now) for now in (201, 200 + GRACE_S)] == [True, False]


@pytest.mark.parametrize("validity", [None, (1e9, 2e9), (-5, 0)])
def test_pause_is_bounded(validity: tuple[float, float] | None) -> None:
    pause = CertificatePause()
    assert [pause.update(validity, now, now) for now in (0, PAUSE_S_MAX - 1, PAUSE_S_MAX)] == [True, True, False]


def test_restart_does_not_extend_the_pause_of_an_expired_certificate() -> None:
    assert not CertificatePause().update((0, 100), 100 + PAUSE_S_MAX, 0)


def test_paused_lease_time_stands_still_and_is_no_stall() -> None:
    clock = LeaseClock(0)
    times = [clock.now(step / 8, paused) for step, paused in enumerate((False, False, True, True, False))]
    assert (times, clock.stalls) == ([0, 0.125, 0.125, 0.125, 0.25], 0)


def test_each_pause_has_its_own_limit_and_no_grace_after_it() -> None:
    pause = CertificatePause()
    for start in (10 * PAUSE_S_MAX, 20 * PAUSE_S_MAX):
        assert pause.update(None, 0, start)
        assert pause.update(None, 0, start + PAUSE_S_MAX - 1)
        assert not pause.update(None, 0, start + PAUSE_S_MAX)
        assert not pause.update((0, 100), 0, start + PAUSE_S_MAX)


def test_pause_starts_when_a_certificate_expires_at_a_real_date() -> None:
    assert CertificatePause().update((1e9, 2e9), 2e9, 0)
