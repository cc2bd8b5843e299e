"""EDNS options and compliance (RFC 6891, and the tests at ednscomp.isc.org)."""

import struct

import dns.edns
import dns.flags
import dns.message
import dns.rcode
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.dns.protocol import codes
from discovery.dns.protocol.cookies import Cookies
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Registry, instance
from harness.scale import scaled

WEB = "web.default.svc.cluster.local"
QUESTION = b"\3web\7default\3svc\7cluster\5local\0\0\1\0\1"
NOW = 1_700_000_000
CLIENT = ("192.0.2.7", 5353)
CLIENT_COOKIE = b"abcdefgh"
COOKIE = b"\0\x0a\0\x08" + CLIENT_COOKIE


def make_server(**fields: object) -> Responder:
    server = Responder(DnsSettings(node="n1", **fields), "1", Cookies(b"secret"), lambda: NOW)  # type: ignore[arg-type]
    registry = Registry().put(*(instance("web", f"web-{n}", f"10.0.0.{n}") for n in range(60)))
    server.install(registry.zone())
    return server


def packet(options: bytes = b"", *, flags: int = 0, ttl: int = 0, size: int = 1232, body: bytes = QUESTION) -> bytes:
    opt = b"\0" + struct.pack("!HHIH", codes.OPT, size, ttl, len(options)) + options
    return struct.pack("!HHHHHH", 99, flags, 1 if body else 0, 0, 0, 1) + body + opt


def query(server: Responder, packet: bytes, client: object = CLIENT) -> dns.message.Message:
    ((reply, _),) = server.serve([(packet, client)])
    return dns.message.from_wire(reply)


def options_of(message: dns.message.Message) -> dict[int, bytes]:
    return {int(option.otype): option.to_wire() or b"" for option in message.options}


def test_nsid_is_returned_on_request() -> None:
    assert options_of(query(make_server(), packet(b"\0\3\0\0"))) == {3: b"n1"}
    assert options_of(query(make_server(), packet())) == {}


def test_cookie_is_issued_and_reused_while_recent() -> None:
    server = make_server()
    full_cookie = options_of(query(server, packet(COOKIE)))[10]
    assert full_cookie[:8] == CLIENT_COOKIE
    assert len(full_cookie) == 24
    again = packet(b"\0\x0a\0\x18" + full_cookie)
    assert options_of(query(server, again))[10] == full_cookie
    assert options_of(query(server, again, ("192.0.2.8", 1)))[10] != full_cookie, (
        "another address must get another cookie"
    )
    assert query(server, again).rcode() == 0


def test_foreign_server_cookie_is_replaced() -> None:
    message = query(make_server(), packet(b"\0\x0a\0\x10" + CLIENT_COOKIE + b"whatever"))
    assert (message.rcode(), len(message.answer[0])) == (0, 60)
    assert options_of(message)[10][:8] == CLIENT_COOKIE


@pytest.mark.parametrize("length", [0, 1, 7, 9, 15, 41, 60])
def test_invalid_cookie_length_gets_formerr(length: int) -> None:
    assert query(make_server(), packet(struct.pack("!HH", 10, length) + bytes(length))).rcode() == codes.FORMERR


def test_cookie_request_without_question() -> None:
    message = query(make_server(), packet(COOKIE, body=b""))
    assert (message.rcode(), message.question, message.answer) == (0, [], [])
    assert len(options_of(message)[10]) == 24
    assert query(make_server(), packet(body=b"")).rcode() == codes.FORMERR, "a query needs a question or a cookie"


@pytest.mark.parametrize("client", [("192.0.2.7", 1), ("2001:db8::7", 1, 0, 0), ("fe80::1%eth0", 1, 0, 2)])
def test_cookie_is_same_on_every_transport(client: tuple[object, ...]) -> None:
    server = make_server()
    plain, with_control = (query(server, packet(COOKIE), sender) for sender in (client, ([], client)))
    assert options_of(plain) == options_of(with_control)
    tcp = server.handle_message(packet(COOKIE), str(client[0]))
    assert tcp is not None
    assert options_of(dns.message.from_wire(tcp)) == options_of(plain)


def test_keepalive_is_returned_only_over_tcp() -> None:
    request = packet(b"\0\x0b\0\0")
    reply = make_server().handle_message(request, "192.0.2.7", 10.0)
    assert reply is not None
    assert options_of(dns.message.from_wire(reply)) == {11: (100).to_bytes(2, "big")}
    assert options_of(query(make_server(), request)) == {}


def test_response_with_options_respects_size_limit() -> None:
    for size in (512, 700, 1232):
        ((reply, _),) = make_server().serve([(packet(COOKIE + b"\0\3\0\0", size=size), CLIENT)])
        assert len(reply) <= size
        message = dns.message.from_wire(reply)
        assert set(options_of(message)) == {3, 10}
        assert bool(message.flags & dns.flags.TC) == (size < 1232)


# The ednscomp.isc.org tests: (query, RCODE, OPT flags, whether the response has answer records)
COMPLIANCE = {
    "plain": (packet(), 0, 0, True),
    "unknown version": (packet(ttl=1 << 16), codes.BADVERS, 0, False),
    "unknown option": (packet(b"\0\x64\0\0"), 0, 0, True),
    "unknown flag": (packet(ttl=0x40), 0, 0, True),
    "unknown version with an unknown option": (packet(b"\0\x64\0\0", ttl=1 << 16), codes.BADVERS, 0, False),
    "unknown version with an unknown flag": (packet(ttl=1 << 16 | 0x40), codes.BADVERS, 0, False),
    "DNSSEC OK": (packet(ttl=0x8000), 0, 0x8000, True),
    "DNSSEC OK and an unknown flag": (packet(ttl=0x8040), 0, 0x8000, True),
    "a list of options": (packet(b"\0\3\0\0" + COOKIE + b"\0\x08\0\4\0\1\0\0"), 0, 0, True),
    "another opcode": (packet(flags=0x7800), codes.NOTIMP, 0, False),
}


@pytest.mark.parametrize(("packet", "rcode", "flags", "answered"), COMPLIANCE.values(), ids=COMPLIANCE)
def test_compliance(packet: bytes, rcode: int, flags: int, answered: bool) -> None:
    server = make_server()
    for reply in (server.serve([(packet, CLIENT)])[0][0], server.handle_message(packet, CLIENT[0], 10.0)):
        assert reply is not None
        message = dns.message.from_wire(reply)
        assert (message.rcode(), message.edns, message.ednsflags & 0xFFFF) == (rcode, 0, flags)
        assert message.payload == 1232
        assert bool(message.answer) == answered
        assert not {100, 8} & set(options_of(message)), "unknown options must not be echoed"


def test_error_response_has_opt_if_query_did() -> None:
    tsig = b"\0" + struct.pack("!HHIH", codes.TSIG, 255, 0, 0)
    signed = struct.pack("!HHHHHH", 1, 0, 1, 0, 0, 2) + QUESTION + packet()[12 + len(QUESTION) :] + tsig
    message = dns.message.from_wire(make_server().handle_datagram(signed) or b"")
    assert (message.rcode(), message.edns) == (codes.NOTAUTH, 0)
    broken = packet(b"\0\3\0\xff")
    assert dns.message.from_wire(make_server().handle_datagram(broken) or b"").edns == -1, "a malformed OPT gets none"


options = st.lists(
    st.tuples(st.sampled_from([3, 5, 8, 10, 11, 12, 15, 100, 65001]), st.binary(max_size=41)), max_size=5
)


@settings(max_examples=scaled(80, 300), deadline=None)
@given(options, st.sampled_from([0, 0x8000, 1 << 16, 0x4000]), st.integers(0, 65535), st.booleans())
def test_any_options_give_valid_response_within_size(
    given_options: list[tuple[int, bytes]], ttl: int, size: int, question: bool
) -> None:
    wire = b"".join(struct.pack("!HH", code, len(data)) + data for code, data in given_options)
    server = make_server()
    request = packet(wire, ttl=ttl, size=size, body=QUESTION if question else b"")
    ((reply, _),) = server.serve([(request, CLIENT)])
    message = dns.message.from_wire(reply)
    assert server.errors == 0
    assert len(reply) <= max(512, min(size, 1232))
    assert message.rcode() in (0, codes.FORMERR, codes.BADVERS)
    assert set(options_of(message)) <= {3, 10}
