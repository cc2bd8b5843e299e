"""The responder's handling of flags, EDNS, classes and errors."""

import struct

import dnslib
import pytest

from discovery.dns.protocol import codes
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Registry, instance, query_packet, responder

WEB = "web.default.svc.cluster.local"
QUESTION = b"\3web\7default\3svc\7cluster\5local\0\0\1\0\1"


def packet(flags: int = 0, opt: bytes = b"", body: bytes = QUESTION) -> bytes:
    return struct.pack("!HHHHHH", 99, flags, 1, 0, 0, 1 if opt else 0) + body + opt


def opt(size: int = 1232, version: int = 0, flags: int = 0, options: bytes = b"") -> bytes:
    return b"\0" + struct.pack("!HHBBHH", codes.OPT, size, 0, version, flags, len(options)) + options


def make_server() -> Responder:
    registry = Registry().put(*(instance("web", f"web-{n}", f"10.0.0.{n}", ports={"http": 80}) for n in range(3)))
    return responder(registry, DnsSettings(node="n1"))


def parsed(reply: bytes | None) -> dnslib.DNSRecord:
    assert reply is not None
    return dnslib.DNSRecord.parse(reply)


def ede(reply: bytes | None) -> list[int]:
    """Return the extended error codes in a response's OPT record."""
    options = [option for record in parsed(reply).ar if record.rtype == codes.OPT for option in record.rdata]
    return [int.from_bytes(option.data[:2], "big") for option in options if option.code == 15]


@pytest.mark.parametrize(
    ("query_flags", "response_flags"),
    [
        (0x0000, 0x8400),
        (0x0100, 0x8500),  # RD is copied
        (0x0010, 0x8410),  # CD too
        (0x0120, 0x8500),  # AD, which dig sends by default, is cleared
        (0x0040, 0x8400),  # Z is cleared
        (0x0080, 0x8400),  # RA is cleared, because forwarding is off
        (0x0600, 0x8400),  # AA and TC in a query are ignored
        (0x000F, 0x8400),  # so is its RCODE
    ],
)
def test_flags(query_flags: int, response_flags: int) -> None:
    server = make_server()
    for _ in range(5):  # uncached, then cached
        reply = server.handle_datagram(packet(query_flags))
        assert reply is not None
        assert struct.unpack_from("!HH", reply) == (99, response_flags)


def test_letter_case_is_preserved() -> None:
    server = make_server()
    for body in (QUESTION, QUESTION.upper(), b"\3wEb\7DEfault\3svC\7clusTer\5LOCal\0\0\1\0\1"):
        for _ in range(4):
            reply = server.handle_datagram(packet(body=body))
            assert reply is not None
            assert reply[12 : 12 + len(body)] == body
            assert len(parsed(reply).rr) == 3


def test_type_https_of_a_lower_case_name_is_not_type_97() -> None:
    reply = make_server().handle_datagram(packet(body=QUESTION[:-3] + b"\x41\0\1"))
    assert reply is not None
    assert parsed(reply).q.qtype == 65
    assert parsed(reply).header.rcode == codes.NOERROR
    assert parsed(reply).rr == []


def test_response_has_opt_only_if_query_did() -> None:
    server = make_server()
    assert parsed(server.handle_datagram(packet())).ar == []
    reply = parsed(server.handle_datagram(packet(opt=opt(4096))))
    assert [(record.rtype, record.rclass) for record in reply.ar] == [(codes.OPT, 1232)]


def test_dnssec_ok_is_copied() -> None:
    for flags in (0x8000, 0):
        reply = make_server().handle_datagram(packet(opt=opt(flags=flags)))
        assert reply is not None
        assert parsed(reply).ar[0].ttl == flags


def test_unknown_edns_version_gets_badvers() -> None:
    reply = parsed(make_server().handle_datagram(packet(opt=opt(version=1))))
    assert reply.header.rcode == 0
    assert reply.ar[0].ttl >> 24 == 1, "BADVERS is 16: one in the upper bits"
    assert reply.ar[0].ttl >> 16 & 0xFF == 0
    assert reply.rr == []


@pytest.mark.parametrize("options", [b"\0\x0a\0\x08abcdefgh", b"\0\x0b\0\0", b"\xff\xff\0\1x", b"\0\x0c\0\4\0\0\0\0"])
def test_unsupported_options_are_ignored(options: bytes) -> None:
    """The cases are a cookie with cookies disabled, keepalive over UDP, an unknown option, and padding."""
    server = make_server()
    for _ in range(4):
        reply = parsed(server.handle_datagram(packet(0x0120, opt(options=options))))
        assert len(reply.rr) == 3
        assert reply.ar[0].rdata == []


def test_stale_ede_follows_stale_flag_at_once() -> None:
    server = make_server()
    request = packet(opt=opt())
    for _ in range(5):
        assert ede(server.handle_datagram(request)) == []
    server.stale = True
    for _ in range(5):
        assert ede(server.handle_datagram(request)) == [codes.EDE_STALE]
        assert parsed(server.handle_datagram(packet())).ar == []
        assert len(parsed(server.handle_datagram(request)).rr) == 3
    server.stale = False
    assert ede(server.handle_datagram(request)) == []


def test_servfail_before_first_sync() -> None:
    server = Responder(DnsSettings())
    for name in (WEB, "gone.default.svc.cluster.local", "web", "cluster.local"):
        reply = server.handle_datagram(query_packet(name, edns=1232))
        assert parsed(reply).header.rcode == codes.SERVFAIL
        assert ede(reply) == [codes.EDE_NOT_READY]
    assert parsed(server.handle_message(query_packet(WEB))).header.rcode == codes.SERVFAIL


def test_out_of_zone_names_get_not_authoritative_ede() -> None:
    server = make_server()
    reply = server.handle_datagram(query_packet("example.com", edns=1232))
    assert (parsed(reply).header.rcode, ede(reply)) == (codes.REFUSED, [codes.EDE_NOT_AUTHORITATIVE])
    reply = server.handle_datagram(query_packet("web", edns=1232))
    assert (parsed(reply).header.rcode, ede(reply)) == (codes.NXDOMAIN, [codes.EDE_NOT_AUTHORITATIVE])


@pytest.mark.parametrize("rtype", ["AXFR", "IXFR"])
def test_transfers_are_refused(rtype: str) -> None:
    for handle in (make_server().handle_datagram, make_server().handle_message):
        reply = parsed(handle(query_packet("cluster.local", rtype)))
        assert (reply.header.rcode, reply.rr) == (codes.REFUSED, [])


def chaos(name: bytes, rtype: int = codes.TXT, rclass: int = codes.CH) -> dnslib.DNSRecord:
    return parsed(make_server().handle_datagram(packet(body=name + struct.pack("!HH", rtype, rclass))))


def test_chaos_class_returns_version_and_node() -> None:
    for name, expected in ((b"\7VERSION\4bind\0", "discovery 0.1.0"), (b"\2id\6server\0", "n1")):
        reply = chaos(name)
        assert [str(record.rdata) for record in reply.rr] == [f'"{expected}"']
        assert reply.rr[0].rclass == codes.CH
    assert chaos(b"\7authors\4bind\0").header.rcode == codes.REFUSED
    assert chaos(b"\7version\4bind\0", codes.A).header.rcode == codes.REFUSED


@pytest.mark.parametrize("rclass", [0, 2, 4, 254])
def test_other_classes_are_refused(rclass: int) -> None:
    assert chaos(QUESTION[:-4], codes.A, rclass).header.rcode == codes.REFUSED


def test_class_any_gets_the_records_of_class_in() -> None:
    reply = chaos(QUESTION[:-4], codes.A, codes.ANY)
    assert reply.q.qclass == codes.ANY
    assert [record.rclass for record in reply.rr] == [codes.IN] * 3


def test_internal_error_gives_servfail_and_limited_logging(caplog: pytest.LogCaptureFixture) -> None:
    server = make_server()
    server.catalog = object()  # type: ignore[assignment]
    server._cache.get = lambda key, serial: None  # type: ignore[method-assign]
    server.catalog = type("Broken", (), {"serial": 1})()
    replies = [server.handle_message(packet()) for _ in range(100)]
    assert {parsed(reply).header.rcode for reply in replies} == {codes.SERVFAIL}
    assert server.errors == 100
    assert len(caplog.records) == 7, "logged at powers of two only"


def test_batch_keeps_order_and_omits_dropped_messages() -> None:
    server = make_server()
    batch = [(packet(), "a"), (b"", "b"), (packet(0x8000), "c"), (packet(0x2800), "d"), (packet(), "e")]
    replies = server.serve(batch)
    assert [address for _, address in replies] == ["a", "d", "e"]
    assert server.dropped == 2


def test_burst_in_one_batch_gets_different_first_addresses() -> None:
    replies = make_server().serve([(packet(), number) for number in range(6)])
    assert len({str(parsed(reply).rr[0].rdata) for reply, _ in replies}) == 3


def test_alternating_a_and_aaaa_both_rotate() -> None:
    registry = Registry().put(*(instance("web", f"w{n}", f"10.0.0.{n}", f"fd00::{n}") for n in range(1, 3)))
    server = responder(registry)
    firsts = {"A": set(), "AAAA": set()}
    for _ in range(4):
        for rtype, seen in firsts.items():
            seen.add(str(parsed(server.handle_datagram(query_packet(WEB, rtype))).rr[0].rdata))
    assert {len(seen) for seen in firsts.values()} == {2}
