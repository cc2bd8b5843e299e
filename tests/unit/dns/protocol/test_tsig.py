"""TSIG, checked against dnspython in both directions."""

import base64
import contextlib
import time
from collections.abc import Callable

import dns.exception
import dns.message
import dns.name
import dns.rcode
import dns.rdataclass
import dns.tsig
import dns.tsigkeyring
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.credentials.tsig_keyfile import ALGORITHMS, Key
from discovery.dns.protocol import codes, tsig

SECRET = bytes(range(32))
KEY = Key("transfer.example", "hmac-sha256", SECRET)
KEYS = tsig.Keys({KEY.name: KEY})


def now() -> int:
    return int(time.time())


def ring(secret: bytes = SECRET, name: str = "transfer.example") -> dict[dns.name.Name, dns.tsig.Key]:
    return dns.tsigkeyring.from_text({name: base64.b64encode(secret).decode()})


def signed_query(
    algorithm: str = "hmac-sha256", *, secret: bytes = SECRET, name: str = "transfer.example"
) -> dns.message.Message:
    query = dns.message.make_query("Web.default.svc.cluster.local", "A")
    query.use_tsig(ring(secret, name), algorithm=algorithm)
    query.to_wire()
    return query


def verify(packet: bytes, keys: tsig.Keys = KEYS, shift_s: int = 0) -> tsig.Signer:
    record = tsig.split(packet)
    assert record is not None
    return keys.verify(record, now() + shift_s)


def response_to(query: dns.message.Message, rcode: dns.rcode.Rcode = dns.rcode.NOERROR) -> bytes:
    """Return an unsigned response."""
    reply = dns.message.make_response(dns.message.from_wire(tsig.split(query.wire).message))  # type: ignore[union-attr]
    reply.set_rcode(rcode)
    return reply.to_wire()


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_signatures_interoperate_with_dnspython(algorithm: str) -> None:
    key = Key("transfer.example", algorithm, SECRET)
    query = signed_query(algorithm)
    signer = verify(query.wire, tsig.Keys({key.name: key}))
    reply = response_to(query)
    signed = signer.sign(reply, now())
    assert len(signed) - len(reply) <= signer.size
    parsed = dns.message.from_wire(signed, keyring=ring(), request_mac=query.mac)
    assert parsed.had_tsig


def test_chained_messages_cannot_be_omitted() -> None:
    query = signed_query()
    signer = verify(query.wire)
    signed = [signer.sign(response_to(query), now()) for _ in range(3)]

    def read(parts: list[bytes]) -> None:
        context = None
        for part in parts:
            message = dns.message.from_wire(
                part, keyring=ring(), request_mac=query.mac, xfr=True, tsig_ctx=context, multi=True
            )
            context = message.tsig_ctx

    read(signed)
    with pytest.raises(dns.tsig.BadSignature):
        read([signed[0], signed[2]])


@pytest.mark.parametrize(
    ("make_query", "shift_s", "error"),
    [
        (lambda: signed_query(name="other.example"), 0, tsig.BADKEY),
        (lambda: signed_query("hmac-sha512"), 0, tsig.BADKEY),
        (lambda: signed_query(secret=b"x" * 32), 0, tsig.BADSIG),
        (signed_query, 301, tsig.BADTIME),
        (signed_query, -302, tsig.BADTIME),
    ],
)
def test_verification_failure_gives_tsig_error(
    make_query: Callable[[], dns.message.Message], shift_s: int, error: int
) -> None:
    query = make_query()
    with pytest.raises(tsig.VerificationFailed) as refused:
        verify(query.wire, shift_s=shift_s)
    assert refused.value.error == error
    signed = refused.value.signer.sign(response_to(query, dns.rcode.NOTAUTH), now() + shift_s, error)
    expected = {
        tsig.BADKEY: dns.tsig.PeerBadKey,
        tsig.BADSIG: dns.tsig.PeerBadSignature,
        tsig.BADTIME: dns.tsig.PeerBadTime,
    }[error]
    with pytest.raises(expected):
        dns.message.from_wire(signed, keyring=query.keyring, request_mac=query.mac)
    record = tsig.split(signed)
    assert record is not None
    assert (record.error, bool(record.mac)) == (error, error == tsig.BADTIME), (
        "only an authenticated client may get a MAC"
    )


def test_truncated_mac_is_rejected() -> None:
    record = tsig.split(signed_query().wire)
    assert record is not None
    for size, expected in ((16, tsig.VerificationFailed), (15, tsig.MalformedTsig), (0, tsig.MalformedTsig)):
        short = tsig.append(record.message, tsig.Record(*_with(record, record.mac[:size])))
        with pytest.raises(expected):
            verify(short)


def _with(record: tsig.Record, mac: bytes) -> list[object]:
    values = [getattr(record, field) for field in record.__struct_fields__]
    values[record.__struct_fields__.index("mac")] = mac
    return values


def verifies(packet: bytes) -> bool:
    with contextlib.suppress(tsig.MalformedTsig, tsig.VerificationFailed):
        if (record := tsig.split(packet)) is not None:
            KEYS.verify(record, now())
            return True
    return False


def test_any_changed_byte_fails_except_case_of_tsig_names() -> None:
    wire = signed_query().wire
    names = {
        wire.index(word) + offset for word in (b"transfer", b"example", b"hmac", b"sha") for offset in range(len(word))
    }
    for offset in range(2, len(wire)):  # skip the ID, which is replaced by the original ID from the TSIG record
        accepted = [
            bits for bits in range(256) if verifies(wire[:offset] + bytes([wire[offset] ^ bits]) + wire[offset + 1 :])
        ]
        assert accepted == ([0, 0x20] if offset in names else [0]), offset


PACKET = signed_query().wire
TSIG_AT = PACKET.index(b"\x08transfer")


@given(st.binary(max_size=200))
def test_any_bytes_are_parsed_or_rejected(noise: bytes) -> None:
    for packet in (PACKET[:12] + noise, PACKET[:TSIG_AT] + noise, noise.rjust(12, b"\1")):
        with contextlib.suppress(tsig.MalformedTsig):
            tsig.split(packet)


def test_unsigned_message_has_no_tsig() -> None:
    plain = dns.message.make_query("web.default.svc.cluster.local", "A").to_wire()
    assert tsig.split(plain) is None


def test_signature_that_is_not_last_is_malformed() -> None:
    opt = b"\0\0\x29\x04\xd0\0\0\0\0\0\0"
    packet = PACKET[:11] + b"\2" + PACKET[12:] + opt
    with pytest.raises(tsig.MalformedTsig):
        tsig.split(packet)


def test_signed_request_verifies_with_dnspython() -> None:
    query = dns.message.make_query("cluster.local", "SOA")
    signed = tsig.sign_request(query.to_wire(), KEY, now())
    assert dns.message.from_wire(signed, keyring=ring()).had_tsig
    assert codes.TSIG == 250
