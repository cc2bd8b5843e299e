"""Encoding of upstream queries, and matching and parsing of upstream responses."""

import random

import dnslib
import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.dns.forward import message
from discovery.dns.forward.message import MalformedResponse, UpstreamQuery
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.message import CD, RD, parse_query
from discovery.dns.protocol.name import Labels
from harness.fakes.dns_upstream import reply_to

NAME = name.from_text("www.example.com")
LABELS = st.lists(st.binary(min_size=1, max_size=20).map(bytes.lower), max_size=8).map(tuple)
PATH = [b"12345678", b"abcdefgh"]


def make_query(
    labels: Labels = NAME, rtype: int = codes.A, bits: int = 0x5A5A_1234, **options: object
) -> UpstreamQuery:
    fields = {"dnssec_ok": False, "checking_disabled": False, "edns": True, "path": PATH, **options}
    return message.build_query(labels, rtype, bits=bits, **fields)  # type: ignore[arg-type]


def reply(query: UpstreamQuery, *records: str, **fields: object) -> bytes:
    return bytes(reply_to(query.packet, *records, **fields).pack())  # type: ignore[arg-type]


@given(LABELS, st.integers(0, 2**288 - 1), st.booleans(), st.booleans(), st.booleans())
def test_upstream_query_round_trips_through_parser(
    labels: Labels, bits: int, dnssec_ok: bool, checking_disabled: bool, edns: bool
) -> None:
    upstream_query = make_query(labels, bits=bits, dnssec_ok=dnssec_ok, checking_disabled=checking_disabled, edns=edns)
    query = parse_query(upstream_query.packet)
    assert query is not None
    assert (query.labels, query.rtype, query.question) == (labels, codes.A, upstream_query.question)
    assert query.flags & RD
    assert bool(query.flags & CD) == checking_disabled
    assert (query.edns is not None) == edns
    assert message.read_path(upstream_query.packet) == (PATH if edns else [])
    if query.edns is not None:
        assert (query.edns.size, query.edns.dnssec_ok) == (message.UDP_PAYLOAD_SIZE, dnssec_ok)


@given(st.binary(max_size=60), st.integers(0, 2**300))
def test_randomize_case_changes_only_case(text: bytes, bits: int) -> None:
    assert message.randomize_case(text.lower(), bits).lower() == text.lower()


def test_id_and_case_of_every_letter_are_random() -> None:
    queries = [make_query(bits=random.Random(seed).getrandbits(288)) for seed in range(64)]
    assert len({query.ident for query in queries}) > 60
    assert len({query.question for query in queries}) > 60
    for index, byte in enumerate(name.to_wire(NAME)):
        assert len({query.question[index] for query in queries}) == (2 if bytes((byte,)).isalpha() else 1)


@pytest.mark.parametrize(
    "change",
    [
        lambda packet: bytes((packet[0] ^ 1,)) + packet[1:],  # id
        lambda packet: packet[:2] + bytes((packet[2] & 0x7F,)) + packet[3:],  # QR clear
        lambda packet: packet[:2] + bytes((packet[2] | 0x28,)) + packet[3:],  # another opcode
        lambda packet: packet[:5] + b"\0" + packet[6:],  # no question
        lambda packet: packet[:5] + b"\2" + packet[6:],  # two questions
        lambda packet: packet[:13] + b"x" + packet[14:],  # another name
        lambda packet: packet[:30] + b"\x1c" + packet[31:],  # another type
        lambda packet: packet[:32] + b"\3" + packet[33:],  # another class
        lambda packet: packet[:11],
        lambda packet: b"",
    ],
)
def test_response_to_different_query_does_not_match(change: object) -> None:
    query = make_query()
    good = reply(query, "www.example.com. 9 IN A 192.0.2.1")
    assert message.matches(query, good)
    assert message.case_matches(query, good)
    assert not message.matches(query, change(good))  # type: ignore[operator]


def test_different_case_matches_but_fails_case_check() -> None:
    query = make_query()
    good = reply(query)
    other = good[:12] + good[12:28].swapcase() + good[28:]
    assert message.matches(query, other)
    assert not message.case_matches(query, other)


def test_rdata_names_are_decompressed_without_random_case() -> None:
    query = make_query(name.from_text("example.com"), codes.ANY, bits=-1 % 2**288)
    records = (
        "example.com. 60 IN CNAME x.example.com.",
        "example.com. 60 IN MX 5 mail.example.com.",
        "example.com. 60 IN SOA ns.example.com. root.example.com. 1 2 3 4 5",
        "example.com. 60 IN SRV 1 2 3 host.example.com.",
        'example.com. 60 IN TXT "text"',
    )
    response = message.parse_response(query, reply(query, *records))
    data = {rrset.rtype: rrset.data[0][2:] for rrset in response.sections[0]}
    assert data[codes.CNAME] == name.to_wire(name.from_text("x.example.com"))
    assert data[15] == b"\0\5" + name.to_wire(name.from_text("mail.example.com"))
    assert data[codes.SRV] == b"\0\1\0\2\0\3" + name.to_wire(name.from_text("host.example.com"))
    assert data[codes.SOA].startswith(name.to_wire(name.from_text("ns.example.com")))
    assert data[codes.TXT] == b"\4text"
    assert {rrset.owner for rrset in response.sections[0]} == {None}


ALIAS = "www.example.com. 3600 IN CNAME a.example.com."
SIGNED = "www.example.com. 3600 IN RRSIG CNAME 13 3 3600 20301231000000 20200101000000 1 example.com. eHh4"
SOA = "example.com. 300 IN SOA ns.example.com. root.example.com. 1 2 3 4 60"


@pytest.mark.parametrize(
    ("records", "fields", "ttl"),
    [
        (["www.example.com. 300 IN A 192.0.2.1", "www.example.com. 20 IN A 192.0.2.2"], {}, 20),
        (["www.example.com. 0 IN A 192.0.2.1"], {}, 0),
        (["www.example.com. 2147483647 IN A 192.0.2.1"], {}, 2147483647),
        (["www.example.com. 4294967295 IN A 192.0.2.1"], {}, 0),  # RFC 2181 section 8
        ([], {"rcode": "NXDOMAIN", "authority": SOA}, 60),
        ([], {"authority": SOA}, 60),
        ([], {"authority": SOA.replace(" 300 ", " 7 ")}, 7),
        ([], {"rcode": "NXDOMAIN"}, 0),
        ([], {}, 0),
        (["www.example.com. 50 IN CNAME a.example.com."], {"rcode": "NXDOMAIN", "authority": SOA}, 50),
        (["www.example.com. 50 IN A 192.0.2.1"], {"rcode": "SERVFAIL"}, 0),
        ([ALIAS], {"authority": SOA}, 60),
        ([ALIAS, SIGNED], {"authority": SOA}, 60),
        ([ALIAS, SIGNED, "a.example.com. 3600 IN A 192.0.2.1"], {"authority": SOA}, 3600),
        ([ALIAS], {}, 3600),
    ],
)
def test_cache_ttl(records: list[str], fields: dict[str, object], ttl: int) -> None:
    query = make_query()
    assert message.parse_response(query, reply(query, *records, **fields)).ttl == ttl


def test_lame_response_is_detected() -> None:
    query = make_query()
    assert message.parse_response(query, reply(query, ra=0)).lame
    assert not message.parse_response(query, reply(query, ra=0, aa=1)).lame
    assert not message.parse_response(query, reply(query, "www.example.com. 1 IN A 192.0.2.1", ra=0)).lame


def test_pointer_loops_and_bad_lengths_are_malformed() -> None:
    query = make_query()
    start = reply(query)[:6] + b"\0\1\0\0\0\0" + query.question
    for owner in (b"\xc0" + bytes((len(start),)), b"\xc0\xff", b"\1a\xc0" + bytes((len(start),)), b"\x80a", b"\x3fabc"):
        with pytest.raises(MalformedResponse):
            message.parse_response(query, start + owner + b"\0\1\0\1\0\0\0\1\0\4\1\2\3\4")
    with pytest.raises(MalformedResponse):
        message.parse_response(query, start + b"\xc0\x0c\0\1\0\1\0\0\0\1\0\5\1\2\3\4\5")  # a five-byte address


def test_long_pointer_chain_is_malformed() -> None:
    query = make_query()
    start = reply(query)[:6] + b"\0\2\0\0\0\0" + query.question
    first = len(start) + 12  # the RDATA of the first record, which has an unknown type
    chain = b"\xc0\x0c" + b"".join((0xC000 | first + 2 * step).to_bytes(2) for step in range(200))
    opaque = b"\xc0\x0c\xff\0\0\1\0\0\0\1" + len(chain).to_bytes(2) + chain

    def response(step: int) -> bytes:
        return start + opaque + (0xC000 | first + 2 * step).to_bytes(2) + b"\0\1\0\1\0\0\0\1\0\4\1\2\3\4"

    assert len(message.parse_response(query, response(100)).sections[0]) == 2
    with pytest.raises(MalformedResponse, match="too many compression pointers"):
        message.parse_response(query, response(200))


def parse_or_reject(query: UpstreamQuery, packet: bytes) -> None:
    if message.matches(query, packet):
        try:
            response = message.parse_response(query, packet)
        except MalformedResponse:
            return
        assert 0 <= response.ttl < 2**31


@given(st.binary(max_size=200))
def test_random_bytes_are_parsed_or_rejected(rest: bytes) -> None:
    query = make_query()
    parse_or_reject(query, query.packet[:2] + b"\x81\x80" + rest[:8] + query.question + rest[8:])
    parse_or_reject(query, rest)


@given(st.data())
def test_mutated_response_is_parsed_or_rejected(data: st.DataObject) -> None:
    query = make_query(rtype=codes.ANY)
    records = [SOA, "www.example.com. 60 IN MX 5 mail.example.com.", "www.example.com. 60 IN CNAME b.example.com."]
    packet = bytearray(reply(query, *records, authority=SOA))
    for _ in range(data.draw(st.integers(1, 6))):
        packet[data.draw(st.integers(0, len(packet) - 1))] = data.draw(st.integers(0, 255))
    parse_or_reject(query, bytes(packet[: data.draw(st.integers(0, len(packet)))]))


@given(st.binary(max_size=300))
def test_read_path_accepts_any_bytes(packet: bytes) -> None:
    assert all(len(item) == message.PATH_ID_BYTES for item in message.read_path(packet))


@given(st.binary(max_size=60))
def test_any_client_path_gives_valid_upstream_query(forged: bytes) -> None:
    packet = dnslib.DNSRecord.question("example.com")
    packet.add_ar(dnslib.EDNS0(opts=[dnslib.EDNSOption(message.PATH_OPTION, forged)]))
    path = message.read_path(bytes(packet.pack()))
    upstream_packet = make_query(path=[*path, b"12345678"]).packet
    assert parse_query(upstream_packet) is not None
    assert message.read_path(upstream_packet) == [*path, b"12345678"]


def test_path_is_found_among_other_options() -> None:
    packet = dnslib.DNSRecord.question("example.com")
    options = [dnslib.EDNSOption(10, b"cookie!!"), dnslib.EDNSOption(message.PATH_OPTION, b"12345678")]
    packet.add_ar(dnslib.EDNS0(opts=options))
    assert message.read_path(bytes(packet.pack())) == [b"12345678"]
