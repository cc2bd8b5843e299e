"""DNS cookies: the RFC 9018 format, validation and expiry."""

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base import limits
from discovery.dns.protocol.cookies import AGE_S_MAX, AHEAD_S_MAX, FULL_BYTES, KEY_LIFETIME_S, RENEW_AFTER_S, Cookies

CLIENT_COOKIE = bytes.fromhex("2464c4abcf10c957")
CLIENT = bytes((198, 51, 100, 100))
NOW = 1_559_731_985
RFC_KEY = "e5e973e5a6b2a43f48e7dc849e37bfcf"


@pytest.mark.parametrize(
    ("key", "client", "now", "received", "expected"),
    [
        (RFC_KEY, "198.51.100.100", NOW, "2464c4abcf10c957", "010000005cf79f111f8130c3eee29480"),
        (
            RFC_KEY, "198.51.100.100", 1_559_734_385, "2464c4abcf10c957010000005cf79f111f8130c3eee29480",
            "010000005cf7a871d4a564a1442aca77",
        ),
        (
            RFC_KEY, "203.0.113.203", 1_559_734_700, "fc93fc62807ddb8601abcdef5cf78f71a314227b6679ebf5",
            "010000005cf7a9acf73a7810aca2381e",
        ),
        (
            "445536bcd2513298075a5d379663c962", "2001:db8:220:1:59de:d0f4:8769:82b8", 1_559_741_961,
            "22681ab97d52c298010000005cf7c57926556bd0934c72f8", "010000005cf7c609a6bb79d16625507a",
        ),
    ],
)  # fmt: skip
def test_cookie_matches_rfc_9018_example(
    monkeypatch: pytest.MonkeyPatch, key: str, client: str, now: int, received: str, expected: str
) -> None:
    """Appendix A.1 to A.4: the same secret, address and time make the same bytes."""
    cookies = Cookies(b"any")
    monkeypatch.setattr(cookies, "_key", lambda day: bytes.fromhex(key))
    cookie = cookies.issue(bytes.fromhex(received), ipaddress.ip_address(client).packed, now)
    assert cookie.hex() == received[:16] + expected


secrets = st.binary(min_size=1, max_size=80)
addresses = st.one_of(st.binary(min_size=4, max_size=4), st.binary(min_size=16, max_size=16))


@given(secrets, st.binary(min_size=8, max_size=8), addresses, st.integers(0, 2**33), st.integers(0, AGE_S_MAX))
def test_cookie_is_valid_for_an_hour_on_any_worker(
    secret: bytes, client_cookie: bytes, client: bytes, now: int, later: int
) -> None:
    full_cookie = Cookies(secret).issue(client_cookie, client, now)
    other = Cookies(secret)  # another worker, another node
    assert len(full_cookie) == FULL_BYTES
    assert full_cookie[:8] == client_cookie
    assert other.is_valid(full_cookie, client, now + later)
    assert other.is_valid(full_cookie, client, now - min(later, AHEAD_S_MAX))
    assert not other.is_valid(full_cookie, client, now + AGE_S_MAX + 1)
    assert not other.is_valid(full_cookie, client, now - AHEAD_S_MAX - 1)
    assert (other.issue(full_cookie, client, now + later) == full_cookie) == (later <= RENEW_AFTER_S)


@given(st.binary(max_size=45), addresses)
def test_random_cookie_is_invalid(cookie: bytes, client: bytes) -> None:
    assert not Cookies(b"secret").is_valid(cookie, client, NOW)


@pytest.mark.parametrize("offset", range(FULL_BYTES))
def test_cookie_with_flipped_bit_is_invalid(offset: int) -> None:
    cookies = Cookies(b"secret")
    full_cookie = bytearray(cookies.issue(CLIENT_COOKIE, CLIENT, NOW))
    full_cookie[offset] ^= 1
    assert not cookies.is_valid(bytes(full_cookie), CLIENT, NOW)


def test_cookie_is_bound_to_address_and_secret() -> None:
    full_cookie = Cookies(b"secret").issue(CLIENT_COOKIE, CLIENT, NOW)
    assert not Cookies(b"secret").is_valid(full_cookie, bytes((198, 51, 100, 101)), NOW)
    assert not Cookies(b"another").is_valid(full_cookie, CLIENT, NOW)


def test_remembered_cookie_is_bound_to_address_and_expires() -> None:
    cookies, other = Cookies(b"secret"), bytes((198, 51, 100, 101))
    full_cookie = cookies.issue(CLIENT_COOKIE, CLIENT, NOW)
    assert cookies.issue(full_cookie, CLIENT, NOW) == full_cookie
    assert not cookies.is_valid(full_cookie, other, NOW)
    assert not cookies.is_valid(full_cookie, CLIENT, NOW + AGE_S_MAX + 1)
    for received in (CLIENT_COOKIE, full_cookie):
        assert cookies.issue(received, other, NOW) == Cookies(b"secret").issue(CLIENT_COOKIE, other, NOW)
        assert cookies.issue(received, CLIENT, NOW + RENEW_AFTER_S) == full_cookie
        for now in (NOW + RENEW_AFTER_S + 1, NOW - AHEAD_S_MAX - 1):
            assert cookies.issue(received, CLIENT, now) == Cookies(b"secret").issue(CLIENT_COOKIE, CLIENT, now)


def test_replaced_cookie_does_not_become_valid() -> None:
    cookies = Cookies(b"secret")
    wrong = Cookies(b"another").issue(CLIENT_COOKIE, CLIENT, NOW)
    assert cookies.issue(wrong, CLIENT, NOW) != wrong
    assert not cookies.is_valid(wrong, CLIENT, NOW)


def test_remembered_cookies_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DNS_ASKERS_MAX", 10)
    cookies = Cookies(b"secret")
    for number in range(50):
        cookies.issue(number.to_bytes(8, "big"), CLIENT, NOW)
        assert len(cookies._issued) <= 10


def test_keys_rotate_daily_and_few_are_cached() -> None:
    cookies = Cookies(b"secret")
    midnight = NOW // KEY_LIFETIME_S * KEY_LIFETIME_S
    before, after = (cookies.issue(CLIENT_COOKIE, CLIENT, midnight + offset) for offset in (-1, 0))
    assert cookies._key(midnight // KEY_LIFETIME_S) != cookies._key(midnight // KEY_LIFETIME_S - 1)
    assert cookies.is_valid(before, CLIENT, midnight + 60)
    assert cookies.is_valid(after, CLIENT, midnight - 60)
    for day in range(100):
        cookies.issue(CLIENT_COOKIE, CLIENT, NOW + day * KEY_LIFETIME_S)
    assert len(cookies._keys) <= 3
