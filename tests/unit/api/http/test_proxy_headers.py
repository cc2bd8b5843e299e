"""Which client the headers of proxies name."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from multidict import CIMultiDict

from discovery.api.http.proxies import TrustedProxies, is_proxied

TRUSTED = TrustedProxies(["10.9.0.0/16", "127.0.0.1", "fd00::/8"])
PEER = "10.9.0.1"
CLIENT = "192.0.2.11"


def client(*lines: str, peer: str = PEER) -> str:
    return TRUSTED.client(peer, CIMultiDict(tuple(line.split(": ", 1)) for line in lines))


@pytest.mark.parametrize(
    ("lines", "address"),
    [
        ([f"X-Forwarded-For: {CLIENT}"], CLIENT),
        ([f"X-Forwarded-For: {CLIENT}:4711"], CLIENT),
        ([f"X-Forwarded-For: ::ffff:{CLIENT}"], CLIENT),
        (["X-Forwarded-For: 2001:DB8:0::1, fd00::2"], "2001:db8::1"),
        ([f"X-Forwarded-For: 198.51.100.1, {CLIENT}, 10.9.0.2"], CLIENT),
        (["X-Forwarded-For: 198.51.100.1", f"X-Forwarded-For: {CLIENT}"], CLIENT),
        ([f"X-Forwarded-For: {CLIENT}, 127.0.0.1"], CLIENT),
        (["X-Forwarded-For: 10.9.0.3, 10.9.0.2", "X-Real-IP: 10.9.0.2"], "10.9.0.3"),
        (["X-Forwarded-For: 127.0.0.1"], PEER),
        (["X-Forwarded-For: ::1, 10.9.0.2"], "10.9.0.2"),
        ([f"X-Real-IP: {CLIENT}"], CLIENT),
        ([f"X-Forwarded-For: {CLIENT}, 10.9.0.2", "X-Real-IP: 10.9.0.2"], CLIENT),
        ([f"Forwarded: proto=https;For={CLIENT}, for=10.9.0.2"], CLIENT),
        (['Forwarded: for="[2001:db8::1]:4711"'], "2001:db8::1"),
        ([f'Forwarded: for="198.51.100.1, for={CLIENT}'], CLIENT),
        (["Forwarded: proto=https", f"X-Forwarded-For: {CLIENT}"], CLIENT),
    ],
    ids=str,
)
def test_client_is_the_rightmost_address_that_is_not_trusted(lines, address):
    assert client(*lines) == address


@pytest.mark.parametrize(
    "lines",
    [
        ["X-Forwarded-Proto: https"],
        ["X-Forwarded-For: "],
        ["X-Forwarded-For: 0.0.0.0"],
        [f"X-Forwarded-For: {CLIENT}, unknown"],
        [f"Forwarded: for={CLIENT}, for=_hidden"],
        [f"Forwarded: for={CLIENT}, proto=https"],
        [f"X-Forwarded-For: {CLIENT}", "Forwarded: for=198.51.100.1"],
        [f"X-Real-IP: {CLIENT}", "X-Forwarded-For: 198.51.100.1"],
    ],
    ids=str,
)
def test_headers_that_name_no_client_or_two_name_none(lines):
    assert client(*lines) == ""


def test_other_peer_names_no_client():
    assert client(f"X-Forwarded-For: {CLIENT}", peer="10.8.0.1") == ""


def test_ordinary_request_is_not_proxied():
    assert not is_proxied(CIMultiDict({"Host": "n1", "X-Consul-Token": "a", "X-Request-Id": "1"}))


HEADERS = {"X-Forwarded-For": "{}", "Forwarded": "for={}", "X-Real-IP": "{}"}
OWN_LINES = st.lists(
    st.tuples(st.sampled_from(list(HEADERS)), st.text() | st.sampled_from(["198.51.100.1", "for=10.9.0.5", "::1"]))
)


@given(own=OWN_LINES, name=st.sampled_from(list(HEADERS)), inner=st.lists(st.sampled_from(["10.9.0.2", "127.0.0.1"])))
def test_clients_own_headers_never_give_it_another_address(own, name, inner):
    headers = CIMultiDict(own)
    headers.extend((name, HEADERS[name].format(hop)) for hop in [CLIENT, *inner])

    assert TRUSTED.client(PEER, headers) in (CLIENT, "")
