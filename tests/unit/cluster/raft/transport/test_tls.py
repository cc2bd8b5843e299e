"""Peer TLS without sockets: accepted and refused certificates, error messages, and stream integrity."""

import contextlib
import ssl

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base import limits
from discovery.base.credentials import server_tls
from discovery.cluster.raft.transport.handshake import Dialer, Listener, Refused
from discovery.cluster.raft.transport.tls import RECORD_PREFIXES, TlsStream
from harness.cluster.certificates import Authority

from .test_handshake import announcement, dialer, listener


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def credentials(authority):
    return {node: server_tls.load(authority.files(node), node) for node in ("n1", "n2")}


def pair(client, server):
    return TlsStream(client.client, server=False), TlsStream(server.server, server=True)


def run_handshake(one, other, limit=10):
    """Exchange bytes until the handshake is done, and return the plaintext that each side received."""
    received = {one: b"", other: b""}
    for _ in range(limit):
        for source, target in ((one, other), (other, one)):
            if data := source.outgoing():
                received[target] += target.receive(data)
    return received[one], received[other]


def test_both_sides_learn_the_peers_certificate_names(credentials):
    one, other = pair(credentials["n1"], credentials["n2"])
    assert run_handshake(one, other) == (b"", b"")
    assert one.names == {"n2"}
    assert other.names == {"n1"}
    assert one._tls.version() == "TLSv1.3"


@given(
    parts=st.lists(st.tuples(st.booleans(), st.binary(min_size=1, max_size=70_000)), max_size=8),
    chunk=st.integers(1, 5000),
)
@settings(max_examples=30)
def test_bytes_arrive_in_order_however_the_stream_is_split(credentials, parts, chunk):
    one, other = pair(credentials["n1"], credentials["n2"])
    run_handshake(one, other)
    sent = {one: b"", other: b""}
    received = {one: b"", other: b""}
    for forward, data in parts:
        source, target = (one, other) if forward else (other, one)
        source.encrypt(data)
        sent[target] += data
        wire = source.outgoing()
        for offset in range(0, len(wire), chunk):
            received[target] += target.receive(wire[offset : offset + chunk])
    assert received == sent


def test_partial_tls_writes_are_completed(credentials):
    writes = []

    class PartialWriter:
        """An SSL object that accepts only three bytes per write."""

        def write(self, data):
            writes.append(bytes(data[:3]))
            return len(writes[-1])

    one, _ = pair(credentials["n1"], credentials["n2"])
    one._tls = PartialWriter()
    one.encrypt(b"vote for me")
    assert writes == [b"vot", b"e f", b"or ", b"me"]


def refusals(client, server):
    """Return each side's refusal: from the side that rejects first, and from the other when it gets the alert."""
    one, other = pair(client, server)
    errors = {}
    for _ in range(6):
        for name, source, target in (("listener", one, other), ("dialer", other, one)):
            data = source.outgoing()
            if data and name not in errors:
                try:
                    target.receive(data)
                except Refused as error:
                    errors[name] = str(error)
    return errors


def test_untrusted_ca_is_reported_on_both_sides(credentials, tmp_path):
    other = Authority(tmp_path / "other")
    stranger = server_tls.load(other.files("n2"), "n2")
    assert refusals(credentials["n1"], stranger) == {
        "dialer": "presented a certificate from an untrusted CA: compare --tls-ca on both nodes",
        "listener": "does not trust the CA of this node's certificate: compare --tls-ca on both nodes",
    }


def test_listener_refuses_a_dialer_from_an_untrusted_ca(credentials, authority, tmp_path):
    files = Authority(tmp_path / "other").files("n1")
    stranger = server_tls.load(files, "n1")
    stranger.client.load_verify_locations(str(authority.ca))  # it trusts our CA, but we do not trust its CA
    errors = refusals(stranger, credentials["n2"])
    assert "from an untrusted CA" in errors["listener"]
    assert "does not trust the CA of this node's certificate" in errors["dialer"]


@pytest.mark.parametrize(("age_days", "fragment"), [(3, "has expired"), (-1, "is not valid yet: compare the clocks")])
def test_certificate_outside_its_validity_period_is_refused(credentials, authority, age_days, fragment):
    files = authority.files("n3", days=1, age_days=age_days)
    invalid = server_tls.load(files, "n3")
    assert fragment in refusals(credentials["n1"], invalid)["dialer"]
    assert fragment in refusals(invalid, credentials["n2"])["listener"]
    if age_days > 0:
        assert "rejected this node's certificate as expired" in refusals(invalid, credentials["n2"])["dialer"]


def test_dialer_without_a_certificate_is_refused(credentials, authority):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(str(authority.ca))
    bare = server_tls.Credentials(credentials["n1"].server, context, 0, 0)
    errors = refusals(bare, credentials["n2"])
    assert errors["listener"].startswith("presented no certificate")
    assert errors["dialer"].startswith("requires a certificate from this node")


def test_tls_1_2_is_refused(credentials, authority):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.load_verify_locations(str(authority.ca))
    errors = refusals(server_tls.Credentials(credentials["n1"].server, context, 0, 0), credentials["n2"])
    assert errors["listener"] == "does not support TLS 1.3"


@pytest.mark.parametrize(
    "garbage", [b"\x00\x00\x00\x2a" + bytes(50), b"GET / HTTP/1.1\r\n\r\n" * 5, b"SSH-2.0-x\r\n" * 5]
)
def test_non_tls_data_is_refused(credentials, garbage):
    with pytest.raises(Refused):
        TlsStream(credentials["n1"].server, server=True).receive(garbage)


def test_plaintext_hello_is_recognized(credentials):
    hello = dialer().hello()
    with pytest.raises(Refused, match="does not use TLS: like this node, it needs --tls-cert"):
        TlsStream(credentials["n1"].server, server=True).receive(len(hello).to_bytes(4, "big") + hello)


def test_tls_starts_with_a_known_record_prefix(credentials):
    assert TlsStream(credentials["n1"].client, server=False).outgoing().startswith(RECORD_PREFIXES)


def test_tls_handshake_size_is_limited(credentials):
    one, other = pair(credentials["n1"], credentials["n2"])
    client_hello = one.outgoing()
    other.receive(client_hello[:-1])
    other._received = limits.PEER_TLS_HANDSHAKE_BYTES_MAX
    with pytest.raises(Refused, match="bytes during the TLS handshake"):
        other.receive(client_hello[-1:])


@given(at=st.integers(0, 10_000), flip=st.integers(1, 255))
@settings(max_examples=40)
def test_altered_record_yields_no_plaintext(credentials, at, flip):
    one, other = pair(credentials["n1"], credentials["n2"])
    run_handshake(one, other)
    one.encrypt(b"vote for me" * 30)
    wire = bytearray(one.outgoing())
    wire[at % len(wire)] ^= flip
    with contextlib.suppress(Refused):
        assert other.receive(bytes(wire)) == b""  # the length was increased, so it waits for more


def test_replayed_or_dropped_record_is_refused(credentials):
    one, other = pair(credentials["n1"], credentials["n2"])
    run_handshake(one, other)
    one.encrypt(b"first")
    first = one.outgoing()
    one.encrypt(b"second")
    second = one.outgoing()
    assert other.receive(first) == b"first"
    with pytest.raises(Refused, match="sent an invalid TLS record"):
        other.receive(first)
    with pytest.raises(Refused):
        other.receive(second)


def test_clean_tls_shutdown_closes_the_connection(credentials):
    one, other = pair(credentials["n1"], credentials["n2"])
    run_handshake(one, other)
    with pytest.raises(ssl.SSLWantReadError):
        one._tls.unwrap()
    with pytest.raises(Refused, match="closed the TLS session"):
        other.receive(one.outgoing())


# -- node id and certificate names ------------------------------------------------------------------------------------


def test_id_missing_from_the_certificate_is_refused_on_both_sides():
    with pytest.raises(Refused, match="presented a certificate for n3, not for n2"):
        dialer().set_certificate_names(frozenset({"n3"}))
    other = listener()
    other.set_certificate_names(frozenset({"n3", "n1.example.net", "*"}))
    with pytest.raises(Refused, match=r"presented a certificate for \*, n1.example.net, n3, not for n1"):
        other.feed(dialer().hello())


def test_matching_certificate_still_needs_the_secret():
    one, other = dialer(b"one secret of sixteen"), listener(b"another secret of sixteen")
    one.set_certificate_names(frozenset({"n2", "host2.example.net"}))
    other.set_certificate_names(frozenset({"n1"}))
    welcome = other.feed(one.hello())
    with pytest.raises(Refused, match="does not know the cluster secret"):
        one.feed(welcome)


def test_certificate_without_names_is_refused():
    with pytest.raises(Refused, match="presented a certificate for no name"):
        dialer().set_certificate_names(frozenset())


def test_certificate_names_bind_the_entire_handshake():
    """The id that a listener finally accepts must be the one that the certificate named."""
    other = Listener("n2", ("n1", "n0"), announcement("n2"), None, b"l" * 32)
    other.set_certificate_names(frozenset({"n1"}))
    one = Dialer("n1", "n2", announcement("n1"), None, b"d" * 32)
    confirm = one.feed(other.feed(one.hello()))
    other.feed(confirm)
    assert other.peer == announcement("n1")
    second_listener = Listener("n2", ("n1", "n0"), announcement("n2"), None, b"l" * 32)
    second_listener.set_certificate_names(frozenset({"n1"}))
    with pytest.raises(Refused):
        second_listener.feed(Dialer("n0", "n2", announcement("n0"), None, b"d" * 32).hello())
