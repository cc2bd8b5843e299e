"""Rotation, extension and the warnings before expiry."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.access import join_token
from discovery.base.access import token_lifecycle as lifecycle
from discovery.base.errors import Conflict
from discovery.base.model import Token

HOUR = 3_600_000
DAY = 24 * HOUR
NOW = 1_000 * DAY


def digest(number):
    return bytes([number]) * 32


def token(ttl_ms=None, rule="read"):
    return Token("web", digest(0), (rule,), NOW, 0 if ttl_ms is None else NOW + ttl_ms)


def working(subject, now_ms):
    return {row.digest[0] for row in lifecycle.secrets_of([subject]) if not lifecycle.is_expired(row, now_ms)}


@given(st.lists(st.tuples(st.integers(0, 3), st.none() | st.integers(0, 5)), max_size=12))
def test_a_secret_works_until_the_first_overlap_after_its_replacement_ends(steps):
    """An overlap of ``None`` is a rotation that was interrupted before its second request."""
    subject, now, ends = token(), NOW, {0: float("inf")}
    for number, (wait, overlap) in enumerate(steps, 1):
        now += wait * HOUR
        subject = lifecycle.rotate(subject, digest(number), None, now)
        if overlap is not None:
            subject = lifecycle.retire(subject, overlap * HOUR, now)
            ends = {secret: min(end, now + overlap * HOUR) for secret, end in ends.items()}
        ends[number] = float("inf")
        for later in range(now, now + 7 * HOUR, HOUR):
            assert working(subject, later) == {secret for secret, end in ends.items() if later < end}
    rows = lifecycle.secrets_of([subject])
    assert len({row.name for row in rows}) == len(rows)
    assert lifecycle.secrets_of(rows) == rows, "an edge passes them on to an edge that follows it"
    assert all(row == row.basic() and lifecycle.name_of(row.name) == "web" for row in rows)


def test_neither_rotation_nor_extension_revives_a_replaced_secret():
    assert working(lifecycle.rotate(token(HOUR), digest(1), DAY, NOW + HOUR), NOW + HOUR) == {1}
    rotated = lifecycle.retire(lifecycle.rotate(token(), digest(1), HOUR, NOW), DAY, NOW)
    assert working(rotated, NOW + HOUR) == set()
    assert working(lifecycle.extend(rotated, DAY, NOW + HOUR), NOW + HOUR) == {1}
    assert working(lifecycle.set_overlap(lifecycle.extend(rotated, None, NOW), DAY, NOW + DAY), NOW + DAY) == {1}


def test_overlap_of_zero_also_ends_the_secret_on_a_slow_clock():
    assert working(lifecycle.retire(lifecycle.rotate(token(), digest(1), None, NOW), 0, NOW), NOW - HOUR) == {1}


def test_too_many_rotations_are_refused_instead_of_dropping_a_secret():
    subject = token()
    for number in range(limits.TOKEN_OLD_SECRETS_MAX):
        subject = lifecycle.rotate(subject, digest(number + 1), None, NOW)
    with pytest.raises(Conflict, match="--overlap 0"):
        lifecycle.rotate(subject, digest(99), None, NOW)


@pytest.mark.parametrize(
    ("before", "ttl", "after"),
    [(DAY, 2 * DAY, 2 * DAY), (2 * DAY, DAY, 2 * DAY), (None, DAY, None), (DAY, None, None), (None, None, None)],
)
def test_extension_never_shortens(before, ttl, after):
    assert lifecycle.extend(token(before), ttl, NOW).expires_ms == token(after).expires_ms


@pytest.mark.parametrize(
    ("subject", "age", "state"),
    [
        (token(), 900 * DAY, "valid"),
        (token(28 * DAY), 20 * DAY, "valid"),
        (token(28 * DAY), 21 * DAY, "expiring"),
        (token(28 * DAY), 28 * DAY, "expired"),
        (token(365 * DAY), 334 * DAY, "valid"),
        (token(365 * DAY), 335 * DAY, "expiring"),
        (token(DAY + 50), DAY, "valid"),
        (token(28 * DAY, join_token.RULES["edge"]), 27 * DAY, "valid"),
        (token(28 * DAY, join_token.RULES["node"]), 27 * DAY, "valid"),
    ],
)
def test_only_long_lived_tokens_warn_before_they_expire(subject, age, state):
    assert lifecycle.state(subject, NOW + age) == state


def test_vouchers_outlast_a_rotation_but_not_a_new_token_of_that_name():
    rows = lifecycle.secrets_of([lifecycle.rotate(token(), digest(1), None, NOW + DAY)])
    assert [row.name for row in rows] == ["web", "web~1"]
    assert set(map(lifecycle.voucher_subject, rows)) == {f"web.{NOW}."}


def test_text_that_could_hold_a_secret_is_recognized():
    shortest = "s" * limits.TOKEN_SECRET_CHARS_MIN
    assert lifecycle.may_be_secret(shortest)
    assert lifecycle.may_be_secret("web.s")
    assert not lifecycle.may_be_secret(shortest[1:])


@pytest.mark.parametrize(("overlap", "end"), [(HOUR, HOUR), (3 * HOUR, 3 * HOUR), (2 * DAY, DAY)])
def test_overlap_can_be_moved_up_to_the_end_of_the_token(overlap, end):
    subject = lifecycle.rotate(token(), digest(1), DAY, NOW)
    assert lifecycle.overlap_end_ms(subject, subject.old_secrets[0]) == 0
    subject = lifecycle.set_overlap(lifecycle.retire(subject, 2 * HOUR, NOW), overlap, NOW)
    assert lifecycle.overlap_end_ms(subject, subject.old_secrets[0]) == NOW + end


def test_lifetime_counts_from_the_last_renewal():
    assert lifecycle.lifetime_ms(token()) is None
    assert lifecycle.lifetime_ms(lifecycle.extend(token(DAY), DAY, NOW + HOUR)) == DAY
    assert lifecycle.lifetime_ms(lifecycle.rotate(token(), digest(1), DAY, NOW + HOUR)) == DAY


@pytest.mark.parametrize("ttl_ms", [None, HOUR])
def test_permanent_and_short_lived_tokens_need_no_notice(ttl_ms):
    assert lifecycle.notice_ms(token(ttl_ms)) == 0


def test_token_that_may_do_more_than_join_warns_before_it_expires():
    assert lifecycle.notice_ms(replace(token(28 * DAY), rules=("read", join_token.RULES["edge"]))) == 7 * DAY


@pytest.mark.parametrize(
    ("change", "is_expiring", "host"),
    [
        ({}, True, ""),
        ({"expires_ms": 0}, False, ""),
        ({"creator": "admin"}, False, ""),
        ({"creator": "jwt:ci@h1"}, False, "h1"),
        ({"creator": "jwt:ci@h1", "name": "jwt-ci-0123456789ab-01234567-x"}, False, ""),
    ],
)
def test_login_is_recognized_by_its_name_and_its_creator(change, is_expiring, host):
    login = replace(token(HOUR), name="jwt-ci-0123456789ab-01234567", creator="jwt:ci")
    subject = replace(login, **change)
    assert lifecycle.is_expiring_login(subject) is is_expiring
    assert lifecycle.login_host(subject) == host


def test_only_a_later_version_of_the_same_token_supersedes_a_backup():
    saved = token(DAY)
    rotated = lifecycle.rotate(saved, digest(1), DAY, NOW)
    assert lifecycle.supersedes(rotated, saved)
    assert lifecycle.supersedes(lifecycle.extend(saved, None, NOW), saved)
    assert not lifecycle.supersedes(saved, rotated)
    assert not lifecycle.supersedes(replace(saved, digest=digest(2)), saved)
    assert not lifecycle.supersedes(replace(rotated, created_ms=NOW + 1), saved)
