"""EDNS padding, the HTTP cache lifetime of a response, and transfer detection."""

import dns.message
import dnslib
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.dns.protocol import codes, edns, padding
from discovery.dns.protocol.message import TCP_BYTES_MAX, Query, encode_response, parse_query
from discovery.dns.protocol.sections import Response, RRSet
from harness.fakes.dns_case import query_packet
from harness.scale import scaled

QUESTION = query_packet("web.default.svc.cluster.local")


def address(ttl: int, count: int = 1) -> RRSet:
    return RRSet(codes.A, ttl, [b"\0\4\n\0\0" + bytes((n,)) for n in range(count)])


def soa(ttl: int, minimum: int) -> RRSet:
    return RRSet(codes.SOA, ttl, [b"\0\x16\0\0" + bytes(16) + minimum.to_bytes(4, "big")])


def reply(response: Response, *, with_opt: bool = True, options: bytes = b"") -> bytes:
    query = parse_query(QUESTION)
    assert isinstance(query, Query)
    opt = edns.write(1232, response.rcode, False, None, options) if with_opt else b""
    return encode_response(query, response, TCP_BYTES_MAX, opt)


@given(st.integers(1, scaled(40, 250)), st.binary(max_size=600))
def test_padding_preserves_content_and_fills_blocks(count: int, nsid: bytes) -> None:
    plain = reply(Response(answer=[address(5, count)]), options=edns.option(edns.NSID, nsid))
    padded = padding.pad(plain)
    assert len(padded) % padding.BLOCK_BYTES == 0
    assert 4 <= len(padded) - len(plain) < padding.BLOCK_BYTES + 4
    before, after = dns.message.from_wire(plain), dns.message.from_wire(padded)
    assert after.answer == before.answer
    first, last = after.options
    assert first == before.options[0]
    assert (last.otype, set(last.to_wire() or b"")) in ((edns.PADDING, {0}), (edns.PADDING, set()))


@given(st.integers(65535 - 2 * padding.BLOCK_BYTES, 65535))
def test_padding_never_exceeds_tcp_message_size(size: int) -> None:
    bare = len(reply(Response()))
    plain = reply(Response(), options=edns.option(edns.NSID, bytes(size - bare - 4)))
    assert len(plain) == size
    padded = padding.pad(plain)
    assert len(plain) <= len(padded) <= TCP_BYTES_MAX
    dnslib.DNSRecord.parse(padded)


def test_response_without_final_opt_is_not_padded() -> None:
    for plain in (reply(Response(answer=[address(5)]), with_opt=False), reply(Response(), with_opt=False)):
        assert padding.pad(plain) == plain
    signed = dnslib.DNSRecord.parse(reply(Response()))
    signed.add_ar(dnslib.RR("key", codes.TSIG, 255, 0, dnslib.RD(b"mac")))
    packed = bytes(signed.pack())
    assert padding.pad(packed) == packed


@pytest.mark.parametrize(
    ("response", "max_age_s"),
    [
        (Response(answer=[address(5)]), 5),
        (Response(answer=[RRSet(codes.CNAME, 3, [b"\0\1\0"]), address(5)]), 3),
        (Response(answer=[address(5)], authority=[soa(1, 1)]), 5),
        (Response(codes.NXDOMAIN, authority=[soa(30, 1)]), 1),
        (Response(authority=[soa(2, 60)]), 2),
        (Response(codes.NXDOMAIN), 0),
        (Response(codes.SERVFAIL, answer=[address(5)]), 0),
        (Response(codes.REFUSED), 0),
        (Response(answer=[address(5)], truncated=True), 0),
    ],
)
def test_max_age_follows_record_ttls(response: Response, max_age_s: int) -> None:
    assert padding.max_age_s(reply(response)) == max_age_s


def test_is_transfer_detects_axfr_and_ixfr() -> None:
    assert padding.is_transfer(query_packet("cluster.local", "AXFR"))
    assert padding.is_transfer(query_packet("cluster.local", "IXFR"))
    assert not padding.is_transfer(QUESTION)


@given(st.binary(min_size=12))
def test_is_transfer_accepts_any_bytes(message: bytes) -> None:
    padding.is_transfer(message)
