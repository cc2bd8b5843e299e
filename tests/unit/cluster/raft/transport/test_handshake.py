"""The peer handshake and frame tags: peers that share a secret connect, and nothing can be forged or replayed."""

import contextlib
import itertools
import pickle

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.cluster.raft.protocol.bootstrap import Announcement
from discovery.cluster.raft.transport.handshake import Dialer, Hello, Listener, Refused, encode_announcement

SECRET = b"sixteen bytes and more"


def announcement(node):
    return Announcement(node, f"inc-{node}", "", "cluster.local", ("n1", "n2"), (), "127.0.0.1:1", "http://h", "0.1")


def dialer(secret=SECRET, node="n1", to="n2", nonce=b"d" * 32):
    return Dialer(node, to, announcement(node), secret, nonce)


def listener(secret=SECRET, node="n2", peers=("n1", "n3"), nonce=b"l" * 32):
    return Listener(node, peers, announcement(node), secret, nonce)


def run_handshake(one, other):
    payload, turn = one.hello(), [other, one]
    while payload is not None:
        payload = turn[0].feed(payload)
        turn.reverse()


@pytest.mark.parametrize("secret", [SECRET, None])
def test_handshake_exchanges_announcements(secret):
    one, other = dialer(secret), listener(secret)
    run_handshake(one, other)
    assert one.done
    assert other.done
    assert one.peer == announcement("n2")
    assert other.peer == announcement("n1")


@pytest.mark.parametrize(("one", "other"), [(SECRET, b"another secret, as long"), (SECRET, None), (None, SECRET)])
def test_different_secrets_are_refused(one, other):
    left, right = dialer(one), listener(other)
    with pytest.raises(Refused, match="secret"):
        run_handshake(left, right)
    assert not left.done
    assert not right.done


@pytest.mark.parametrize("old", [SECRET, None])
@pytest.mark.parametrize("dialer_is_ahead", [False, True])
def test_peers_in_adjacent_phases_of_a_rotation_connect(old, dialer_is_ahead):
    new = b"the secret that replaces it"
    phases = [(old,), (old, new), (new, old), (new,)]
    for pair in itertools.pairwise(phases):
        first, second = pair[::-1] if dialer_is_ahead else pair
        one, other = dialer(first[0]), listener(second[0])
        one.other_secrets, other.other_secrets = first[1:], second[1:]
        if old is None:  # a first secret is introduced only over TLS
            one.set_certificate_names(frozenset({"n2"}))
            other.set_certificate_names(frozenset({"n1"}))
        run_handshake(one, other)
        assert (one.done, other.done) == (True, True)
        if old is not None:
            for sender, receiver in zip(one.frame_macs(), other.frame_macs()[::-1], strict=True):
                assert sender.tag(b"frame") == receiver.tag(b"frame")


def test_signature_cannot_be_replayed_on_another_connection():
    one, other = dialer(), listener()
    confirm = one.feed(other.feed(one.hello()))
    later = listener(nonce=b"m" * 32)
    later.feed(one.hello())
    with pytest.raises(Refused, match="secret"):
        later.feed(confirm)


def test_listeners_signature_cannot_be_reflected():
    other = listener()
    one = dialer()
    welcome = msgspec.msgpack.decode(other.feed(one.hello()))
    reflected = msgspec.msgpack.encode(["proof", welcome[3], welcome[4]])
    with pytest.raises(Refused):
        other.feed(reflected)


def test_announcement_cannot_be_altered_in_transit():
    one, other = dialer(), listener()
    welcome = msgspec.msgpack.decode(other.feed(one.hello()))
    welcome[3] = encode_announcement(msgspec.structs.replace(announcement("n2"), incarnation="forged"))
    with pytest.raises(Refused, match="secret"):
        one.feed(msgspec.msgpack.encode(welcome))


def test_reflected_nonce_is_refused():
    with pytest.raises(Refused, match="nonce"):
        listener(nonce=b"d" * 32).feed(dialer().hello())


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        (Hello(3, "n1", "n2", b"d" * 32), "protocol 3"),
        (Hello(1, "n1", "n2", b"d" * 32), "no cluster secret"),
        (Hello(2, "n1", "n3", b"d" * 32), "leads to this node"),
        (Hello(2, "n9", "n2", b"d" * 32), "not a peer"),
        (Hello(2, "n3", "n2", b"d" * 32), "not a peer that may dial"),
        (Hello(2, "n1", "n2", b"short"), "nonce"),
    ],
)
def test_invalid_hello_is_refused_before_the_welcome(hello, reason):
    with pytest.raises(Refused, match=reason):
        listener().feed(msgspec.msgpack.encode(hello))


def test_dialer_detects_that_it_reached_another_node():
    one = dialer(to="n3")
    welcome = ["welcome", "n2", b"l" * 32, encode_announcement(announcement("n2")), b""]
    with pytest.raises(Refused, match="leads to another node"):
        one.feed(msgspec.msgpack.encode(welcome))


def test_announcement_with_a_different_id_is_refused():
    one, other = dialer(None), Listener("n2", ("n1",), announcement("n5"), None, b"l" * 32)
    with pytest.raises(Refused, match="identified itself as both"):
        run_handshake(one, other)


@pytest.mark.parametrize("turn", ["accepted", "proof"])
def test_unexpected_frames_are_refused(turn):
    frame = {"accepted": ["accepted"], "proof": ["proof", b"", b""]}[turn]
    with pytest.raises(Refused, match="sent an unexpected"):
        dialer().feed(msgspec.msgpack.encode(frame))
    with pytest.raises(Refused, match="sent an unexpected"):
        listener().feed(msgspec.msgpack.encode(frame))


class Bomb:
    def __reduce__(self):
        return (pytest.fail, ("executed",))


@pytest.mark.parametrize("payload", [b"", b"\x00", b"GET / HTTP/1.1\r\n\r\n", pickle.dumps(Bomb())])
def test_garbage_and_pickles_are_refused_and_nothing_runs(payload):
    with pytest.raises(Refused):
        listener().feed(payload)


@given(st.binary(max_size=200))
def test_any_bytes_are_refused(payload):
    with pytest.raises(Refused):
        listener().feed(payload)


def test_oversized_announcement_cannot_be_encoded():
    with pytest.raises(ValueError, match="too many for a handshake"):
        encode_announcement(msgspec.structs.replace(announcement("n1"), http="h" * 5000))


# -- frame tags -------------------------------------------------------------------------------------------------------


def connect_macs(one, other):
    """Complete a handshake and return the (sender, receiving) MACs of each direction."""
    run_handshake(one, other)
    (from_one, to_one), (from_other, to_other) = one.frame_macs(), other.frame_macs()
    return (from_one, to_other), (from_other, to_one)


def test_each_direction_has_its_own_tag_key():
    there, back = connect_macs(dialer(), listener())
    for number in range(3):
        frame = b"frame %d" % number
        for sender, receiver in (there, back):
            receiver.check(frame, sender.tag(frame))
    assert there[0].tag(b"x") != back[0].tag(b"x")


@given(st.binary(max_size=300), st.integers(0, 10_000), st.integers(1, 255))
def test_altered_frame_or_tag_is_refused(frame, position, flip):
    (sender, receiver), _ = connect_macs(dialer(), listener())
    data = bytearray(frame + sender.tag(frame))
    data[position % len(data)] ^= flip
    with pytest.raises(Refused, match="invalid authentication tag"):
        receiver.check(bytes(data[:-16]), bytes(data[-16:]))


@pytest.mark.parametrize("order", [(0, 0), (1,), (0, 2), (1, 0)], ids=["replayed", "cut", "one left out", "swapped"])
def test_replayed_dropped_or_reordered_frame_is_refused(order):
    (sender, receiver), _ = connect_macs(dialer(), listener())
    tagged = [(b"same", sender.tag(b"same")) for _ in range(3)]
    *first, last = (tagged[position] for position in order)
    with contextlib.suppress(Refused):
        for one in first:
            receiver.check(*one)
    with pytest.raises(Refused, match="altered or lost in transit"):
        receiver.check(*last)


def test_tag_from_another_connection_or_direction_is_refused():
    (sender, receiver), (_, own) = connect_macs(dialer(), listener())
    (later, _), _ = connect_macs(dialer(nonce=b"e" * 32), listener())
    with pytest.raises(Refused):
        receiver.check(b"x", later.tag(b"x"))
    with pytest.raises(Refused):
        own.check(b"x", sender.tag(b"x"))


@pytest.mark.parametrize("secret", [SECRET, None])
def test_frames_have_no_tags_over_tls_or_without_a_secret(secret):
    one, other = dialer(secret), listener(secret)
    if secret is not None:
        one.set_certificate_names(frozenset({"n2"}))
        other.set_certificate_names(frozenset({"n1"}))
    run_handshake(one, other)
    assert (one.done, other.done, one.frame_macs(), other.frame_macs()) == (True, True, None, None)


def test_downgrade_to_the_untagged_protocol_is_refused():
    one, other = dialer(), listener()
    weaker = msgspec.msgpack.decode(one.hello())
    weaker[1] = 1
    with pytest.raises(Refused, match="no cluster secret, or runs a version that does not authenticate messages"):
        other.feed(msgspec.msgpack.encode(weaker))
