"""The wire codec: rejection of invalid queries, size limits, and parsing by dnslib and dnspython."""

import contextlib
import random
import struct

import dns.flags
import dns.message
import dns.rdatatype
import dnslib
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.dns.protocol import codes, message
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Registry, instance, query_packet, responder
from harness.scale import scaled

WEB = b"\3web\7default\3svc\7cluster\5local\0"
A_IN = b"\0\1\0\1"
OPT = b"\0\0\x29\x04\xd0\0\0\0\0\0\0"


def packet(*, flags: int = 0, counts: tuple[int, int, int, int] = (1, 0, 0, 0), body: bytes = WEB + A_IN) -> bytes:
    return struct.pack("!HHHHHH", 4711, flags, *counts) + body


INVALID = [
    ("an opcode that is not QUERY", packet(flags=0x2800), codes.NOTIMP),
    ("NOTIFY", packet(flags=4 << 11), codes.NOTIMP),
    ("no question", packet(counts=(0, 0, 0, 0), body=b""), codes.FORMERR),
    ("two questions", packet(counts=(2, 0, 0, 0), body=(WEB + A_IN) * 2), codes.FORMERR),
    ("an answer record", packet(counts=(1, 1, 0, 0), body=WEB + A_IN + OPT), codes.FORMERR),
    ("an authority record", packet(counts=(1, 0, 1, 0), body=WEB + A_IN + OPT), codes.FORMERR),
    ("five additional records", packet(counts=(1, 0, 0, 5), body=WEB + A_IN + OPT * 5), codes.FORMERR),
    ("65535 additional records", packet(counts=(1, 0, 0, 65535)), codes.FORMERR),
    ("missing record", packet(counts=(1, 0, 0, 1)), codes.FORMERR),
    ("junk after the question", packet(body=WEB + A_IN + b"x"), codes.FORMERR),
    ("junk after OPT", packet(counts=(1, 0, 0, 1), body=WEB + A_IN + OPT + b"x"), codes.FORMERR),
    ("two OPT", packet(counts=(1, 0, 0, 2), body=WEB + A_IN + OPT * 2), codes.FORMERR),
    ("OPT not owned by the root", packet(counts=(1, 0, 0, 1), body=WEB + A_IN + b"\1a" + OPT), codes.FORMERR),
    ("truncated OPT", packet(counts=(1, 0, 0, 1), body=WEB + A_IN + OPT[:-1]), codes.FORMERR),
    ("OPT longer than the packet", packet(counts=(1, 0, 0, 1), body=WEB + A_IN + OPT[:-1] + b"\4"), codes.FORMERR),
    ("an option longer than OPT",
     packet(counts=(1, 0, 0, 1), body=WEB + A_IN + OPT[:-1] + b"\4\0\x0a\0\x08"), codes.FORMERR),
    ("half an option", packet(counts=(1, 0, 0, 1), body=WEB + A_IN + OPT[:-1] + b"\3\0\x0a\0"), codes.FORMERR),
    ("truncated question", packet(body=WEB + b"\0\1\0"), codes.FORMERR),
    ("truncated name", packet(body=WEB[:9]), codes.FORMERR),
    ("a pointer to itself", packet(body=b"\xc0\x0c" + A_IN), codes.FORMERR),
    ("a label of 64", packet(body=b"\x40" + b"a" * 64 + b"\0" + A_IN), codes.FORMERR),
    ("a name of 256 octets", packet(body=(b"\x3f" + b"a" * 63) * 4 + b"\0" + A_IN), codes.FORMERR),
    ("a signature", packet(counts=(1, 0, 0, 1), body=WEB + A_IN + b"\0\0\xfa\0\xff\0\0\0\0\0\0"), codes.NOTAUTH),
]  # fmt: skip


@pytest.mark.parametrize(("data", "rcode"), [row[1:] for row in INVALID], ids=[row[0] for row in INVALID])
def test_invalid_query_gets_header_only_error(data: bytes, rcode: int) -> None:
    with pytest.raises(message.QueryRejected) as error:
        message.parse_query(data)
    assert error.value.rcode == rcode
    reply = message.error_response(data, rcode)
    assert len(reply) == 12
    header = dnslib.DNSRecord.parse(reply).header
    assert (header.id, header.qr, header.rcode) == (4711, 1, rcode)
    assert header.opcode == (data[2] >> 3) & 15, "the opcode must be copied"


@pytest.mark.parametrize("data", [b"", b"\0", packet()[:11], packet(flags=0x8000), packet(flags=0x8580), b"\xff" * 600])
def test_responses_and_short_packets_are_dropped(data: bytes) -> None:
    assert message.parse_query(data) is None


def test_ixfr_query_may_carry_soa() -> None:
    record = dnslib.DNSRecord.question("cluster.local", "IXFR")
    record.add_auth(dnslib.RR("cluster.local", dnslib.QTYPE.SOA, rdata=dnslib.SOA("a.", "b.", (1, 2, 3, 4, 5))))
    query = message.parse_query(bytes(record.pack()))
    assert query is not None
    assert query.rtype == codes.IXFR


def test_lower_casing_affects_only_the_name() -> None:
    """Type 65 (HTTPS) is the byte "A", and must not become 97. An OPT size of 0x4141 must not change either."""
    body = WEB.upper() + b"\0\x41\0\1" + b"\0\0\x29\x41\x41\0\0\0\0\0\0"
    query = message.parse_query(packet(counts=(1, 0, 0, 1), body=body))
    assert query is not None
    assert query.edns is not None
    assert (query.rtype, query.edns.size) == (65, 0x4141)
    assert query.labels == (b"web", b"default", b"svc", b"cluster", b"local")
    assert query.question == WEB.upper() + b"\0\x41\0\1", "the original case must be preserved"


@settings(max_examples=scaled(150, 500))
@given(st.binary(max_size=600))
def test_any_bytes_are_parsed_rejected_or_dropped(data: bytes) -> None:
    with contextlib.suppress(message.QueryRejected):
        message.parse_query(data)


def test_random_and_mutated_packets_never_raise() -> None:
    registry = Registry().put(*(instance("web", f"w-{n}", f"10.0.0.{n}", ports={"http": 80}) for n in range(60)))
    server = responder(registry)
    rng = random.Random(20_261_124)
    names = ["web.default.svc.cluster.local", "_http._tcp.web.default.svc.cluster.local", "1.0.0.10.in-addr.arpa", "x"]
    seeds = [query_packet(n, t, edns=e) for n in names for t in ("A", "SRV", "PTR", "ANY") for e in (None, 1232)]
    answered, packets = 0, scaled(15_000, 100_000)
    for number in range(packets):
        if number % 4 == 0:
            data = rng.randbytes(rng.randrange(80))
        else:
            mutated = bytearray(rng.choice(seeds))
            for _ in range(rng.randrange(1, 6)):
                mutated[rng.randrange(len(mutated))] = rng.randrange(256)
            data = bytes(mutated[: rng.randrange(len(mutated) + 1)]) if rng.random() < 0.2 else bytes(mutated)
        reply = server.handle_datagram(data)
        if reply is not None:
            answered += 1
            assert 12 <= len(reply) <= 1232
            assert reply[:2] == data[:2]
            assert reply[2] & 0x80
    assert server.errors == 0
    assert answered > packets / 2


# Encoding

OWNERS = st.sampled_from(
    [
        b"\3web\7default\3svc\7cluster\5local\0",
        b"\1a\3web\7default\3svc\7cluster\5local\0",
        b"\7cluster\5local\0",
        b"\1x\0",
    ]
)
RDATA = st.integers(0, 0xFFFFFFFF).map(lambda value: b"\0\4" + value.to_bytes(4, "big"))
SETS = st.builds(
    RRSet,
    st.just(codes.A),
    st.integers(0, 9),
    st.lists(RDATA, min_size=1, max_size=40, unique=True),
    st.none() | OWNERS,
)


def distinct(sets: list[RRSet]) -> list[RRSet]:
    return list({rrset.owner or WEB: rrset for rrset in sets}.values())


SECTION = st.lists(SETS, max_size=4).map(distinct)


@settings(max_examples=scaled(40, 150), deadline=None)
@given(SECTION, SECTION, SECTION, st.integers(512, 4096), st.booleans())
def test_response_fits_and_parses_with_dnslib_and_dnspython(
    answer: list[RRSet], authority: list[RRSet], additional: list[RRSet], size: int, with_opt: bool
) -> None:
    query = message.parse_query(packet(flags=0x0100))
    assert query is not None
    opt = OPT if with_opt else b""
    reply = message.encode_response(
        query, Response(answer=answer, authority=authority, additional=additional), size, opt
    )
    assert len(reply) <= size
    by_dnslib = dnslib.DNSRecord.parse(reply)
    by_dnspython = dns.message.from_wire(reply, raise_on_truncation=False)
    sections = ((by_dnslib.rr, by_dnspython.answer), (by_dnslib.auth, by_dnspython.authority))
    for parsed, foreign in sections:
        assert len(parsed) == sum(map(len, foreign))
    expected = [(rrset.owner, data) for rrset in answer for data in rrset.data]
    assert by_dnslib.header.tc == (len(by_dnslib.rr) < len(expected)), (
        "TC must be set exactly if answer records are missing"
    )
    addresses = [record.rdata.data for record in by_dnslib.rr]
    assert [bytes(data) for data in addresses] == [data[2:] for _, data in expected][: len(addresses)], (
        "complete records, in order"
    )
    if by_dnslib.header.tc:
        assert addresses, "a truncated response must have at least one record"
        assert not by_dnslib.auth
        assert [record.rtype for record in by_dnslib.ar] == [codes.OPT] * with_opt
    labels = [str(record.rname) for record in by_dnslib.rr]
    owners = [dnslib.DNSBuffer(owner or WEB).decode_name() for owner, _ in expected]
    assert labels == [str(owner) for owner in owners][: len(labels)]


@pytest.mark.parametrize("records", [1, 150, 200, 1500])
@pytest.mark.parametrize("complete", [True, False], ids=["in ADDITIONAL", "in ANSWER"])
def test_response_fits_beyond_pointer_range(records: int, complete: bool) -> None:
    """A pointer has 14 bits, so beyond 16 KiB every record of an RRset repeats the full owner name."""
    query = message.parse_query(packet())
    assert query is not None
    filler = RRSet(codes.A, 5, [b"\0\4" + number.to_bytes(4, "big") for number in range(1100)])
    owner = (b"\x3c" + b"h" * 60) * 4 + b"\0"
    beyond = RRSet(codes.AAAA, 5, [b"\0\x10" + number.to_bytes(16, "big") for number in range(records)], owner)
    answer = Response(answer=[filler], additional=[beyond]) if complete else Response(answer=[filler, beyond])
    reply = message.encode_response(query, answer, message.TCP_BYTES_MAX)
    assert len(reply) <= message.TCP_BYTES_MAX
    parsed = dnslib.DNSRecord.parse(reply)
    fits = records <= 150
    assert parsed.header.tc == (not complete and not fits)
    assert len(parsed.ar) == (records if complete and fits else 0)


class Server:
    """Queries the A or SRV records of ``web`` and summarizes the response."""

    def __init__(self, server: Responder) -> None:
        self.server = server

    def query(self, rtype: str = "A", edns: int | None = None, tcp: bool = False) -> tuple[int, bool, int, int]:
        """Return the answer count, the TC bit, the additional count without OPT, and the size in bytes."""
        name = "web.default.svc.cluster.local" if rtype == "A" else "_http._tcp.web.default.svc.cluster.local"
        data = query_packet(name, rtype, edns=edns)
        reply = self.server.handle_message(data) if tcp else self.server.handle_datagram(data)
        assert reply is not None
        parsed = dnslib.DNSRecord.parse(reply)
        extra = [record for record in parsed.ar if record.rtype != codes.OPT]
        return len(parsed.rr), bool(parsed.header.tc), len(extra), len(reply)


def server_of(count: int, settings: DnsSettings | None = None) -> Server:
    registry = Registry().put(
        *(instance("web", f"web-{n}", f"10.0.{n // 256}.{n % 256}", ports={"http": 80}) for n in range(count))
    )
    return Server(responder(registry, settings))


@pytest.mark.parametrize(
    ("instances", "edns", "records", "tc"),
    [
        (28, None, 28, False),
        (29, None, 29, False),
        (30, None, 29, True),
        (60, None, 29, True),
        (29, 0, 28, True),  # a size below 512 means 512; OPT takes 11 bytes
        (60, 1232, 60, False),
        (73, 1232, 73, False),
        (74, 1232, 73, True),
        (74, 65535, 73, True),  # udp_max is 1232
    ],
)
def test_udp_size_limit(instances: int, edns: int | None, records: int, tc: bool) -> None:
    server = server_of(instances)
    for _ in range(scaled(6, 2 * instances)):  # the full run covers every rotation, including cached ones
        count, truncated, _, size = server.query(edns=edns)
        assert (count, truncated) == (records, tc)
        assert size <= (1232 if edns and edns > 512 else 512)


def test_larger_udp_max_allows_larger_responses() -> None:
    server = server_of(100, DnsSettings(udp_max=4096))
    assert server.query(edns=4096)[:2] == (100, False)
    assert server.query(edns=1232)[:2] == (73, True)
    assert server.query(edns=None)[:2] == (29, True)


def test_additional_is_dropped_before_anything_is_truncated() -> None:
    server = server_of(8)
    count, tc, extra, size = server.query("SRV")
    assert (count, tc) == (8, False)
    assert 0 <= extra < 8
    assert size <= 512
    assert server.query("SRV", edns=1232)[:3] == (8, False, 8)


def test_large_srv_response_is_truncated_at_record_boundary() -> None:
    count, tc, extra, size = server_of(40).query("SRV")
    assert 5 < count < 12
    assert tc
    assert extra == 0
    assert size <= 512


@pytest.mark.parametrize(("instances", "records"), [(99, 99), (100, 100), (101, 100), (300, 100)])
def test_rrset_is_limited_to_100_records(instances: int, records: int) -> None:
    server = server_of(instances)
    assert server.query(tcp=True)[:2] == (records, False)
    assert server.query("SRV", tcp=True)[:2] == (records, False)


def test_every_instance_of_large_service_comes_first() -> None:
    """The cache must not leave all load on the few instances that its rotations start with."""
    server = server_of(300).server
    firsts = set()
    for _ in range(9000):
        reply = server.handle_datagram(query_packet("web.default.svc.cluster.local"))
        assert reply is not None
        # the first address, after the header, question and record header
        firsts.add(reply[12 + len(WEB + A_IN) + 12 :][:4])
    assert len(firsts) == 300


@pytest.mark.parametrize(("qtype", "questions"), [("A", 8), ("SRV", 80)])
def test_truncated_responses_cover_all_instances_quickly(qtype: str, questions: int) -> None:
    """512 bytes hold 29 addresses or 8 SRV records. musl before 1.2.4 and HAProxy use such truncated responses."""
    server = server_of(60).server
    name = "web.default.svc.cluster.local"
    seen = set()
    for _ in range(questions):
        reply = server.handle_datagram(query_packet(name if qtype == "A" else f"_http._tcp.{name}", qtype))
        assert reply is not None
        seen |= {str(record.rdata) for record in dnslib.DNSRecord.parse(reply).rr}
    assert len(seen) == 60


def test_longest_names_fit_one_record_in_512_bytes() -> None:
    zone = "z" * 28 + "." + "y" * 28
    service, namespace, host = "s" * 63, "n" * 63, "h" * 63
    registry = Registry().put(
        instance(service, "x", "10.0.0.1", namespace=namespace, hostname=host, ports={"p" * 15: 1})
    )
    server = responder(registry, zone=zone)
    name = f"_{'p' * 15}._tcp.{service}.{namespace}.svc.{zone}"
    reply = server.handle_datagram(query_packet(name, "SRV"))
    assert reply is not None
    assert len(dnslib.DNSRecord.parse(reply).rr) == 1
    assert len(reply) <= 512
    target = f"{host}.{service}.{namespace}.svc.{zone}"
    reply = server.handle_datagram(query_packet(target, "A"))
    assert reply is not None
    assert len(dnslib.DNSRecord.parse(reply).rr) == 1
