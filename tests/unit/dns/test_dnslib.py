"""The two codecs of decision 035: the query path's encoder agrees with dnslib, and dnslib never gets unsafe input."""

import contextlib
import random
import struct
import time
from ipaddress import IPv4Address, IPv6Address
from typing import Any

import dns.update
import dnslib
import pytest

from discovery.base import limits
from discovery.base.credentials.tsig_keyfile import Key
from discovery.dns.lookup import dnssd, svcb
from discovery.dns.protocol import codes, name, tsig
from discovery.dns.protocol.message import TCP_BYTES_MAX, encode_response, parse_query
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.server.deferred import DeferringServer
from discovery.dns.zone.instance import address_rdata, rdata, srv_rdata
from discovery.dns.zone.settings import DnsSettings
from discovery.integrations.dns_primary import records, update
from discovery.integrations.dns_primary.handler import TsigHandler
from discovery.integrations.dns_primary.notify import notify_message
from harness.fakes.dns_case import Registry, instance, query_packet, responder
from tests.unit.dns.test_fuzz import Mutator

ORIGIN = records.transfer_origin("cluster.local", DnsSettings())
WEB = "web.default.svc.cluster.local"
SEEDS = pytest.mark.parametrize("seed", range(5))


# The encoder of the query path


def random_name(rng: random.Random) -> tuple[bytes, ...]:
    """Return a name from a small alphabet, so that names often share a suffix and are compressed."""
    return tuple(rng.choices([b"a", b"web-0", b"_tcp", b"svc", b"x" * 40], k=rng.randint(1, 5)))


def random_rdata(rng: random.Random, rtype: int) -> tuple[bytes, Any]:
    """Return the same RDATA twice: from the server's encoders, and as a dnslib object."""
    target, (priority, weight, port) = random_name(rng), rng.choices(range(65536), k=3)
    if rtype == codes.A:
        address = str(IPv4Address(rng.getrandbits(32)))
        return address_rdata(address), dnslib.A(address)
    if rtype == codes.AAAA:
        ipv6 = IPv6Address(rng.getrandbits(128))
        return address_rdata(str(ipv6)), dnslib.AAAA(tuple(ipv6.packed))
    if rtype == codes.SRV:
        return srv_rdata(priority, weight, port, name.to_wire(target)), dnslib.SRV(priority, weight, port, target)
    if rtype == codes.TXT:
        return rdata(dnssd.txt_rdata([("port", str(port)), ("v", "")])), dnslib.TXT([f"port={port}", "v="])
    if rtype == codes.HTTPS:
        params = [(1, b"\2h2"), (3, port.to_bytes(2, "big")), (4, b"\x0a\0\0\1")]
        encoded = svcb.encode(priority, name.to_wire(target), [b"h2"], port, [address_rdata("10.0.0.1")])
        return encoded, dnslib.HTTPS(priority, list(target), params)
    if rtype == codes.SOA:
        times = (port, 7200, 1800, 86400, 1)
        return ORIGIN.soa(port), dnslib.SOA("ns.dns.cluster.local", "hostmaster.cluster.local", times)
    return rdata(name.to_wire(target)), getattr(dnslib, codes.TYPE_TEXT[rtype])(target)


def random_section(rng: random.Random, qname: tuple[bytes, ...], expected: list[Any]) -> list[RRSet]:
    """Return random RRsets, and append the same records to the dnslib section ``expected``."""
    types = [codes.A, codes.AAAA, codes.SRV, codes.TXT, codes.HTTPS, codes.SOA, codes.CNAME, codes.NS, codes.PTR]
    rrsets = []
    for rtype in rng.choices(types, k=rng.randint(0, 3)):
        owner, ttl = rng.choice([None, random_name(rng)]), rng.getrandbits(31)
        pairs = [random_rdata(rng, rtype) for _ in range(rng.randint(1, 3))]
        rrsets.append(RRSet(rtype, ttl, [data for data, _ in pairs], None if owner is None else name.to_wire(owner)))
        expected += [dnslib.RR(owner or qname, rtype, ttl=ttl, rdata=record) for _, record in pairs]
    return rrsets


def repacked(reply: bytes | None) -> bytes:
    """Parse and encode a message with dnslib, which normalizes its name compression."""
    return bytes(dnslib.DNSRecord.parse(reply).pack())


@SEEDS
def test_encode_response_matches_dnslib(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(60):
        qname, rcode, authoritative = random_name(rng), rng.choice([0, 2, 3, 5]), rng.random() < 0.5
        header = dnslib.DNSHeader(id=rng.getrandbits(16), rd=rng.getrandbits(1), cd=rng.getrandbits(1))
        request = dnslib.DNSRecord(header, q=dnslib.DNSQuestion(qname, rng.choice(list(codes.TYPE_TEXT))))
        query = parse_query(bytes(request.pack()))
        assert query is not None
        expected = request.reply(ra=0, aa=int(authoritative))
        expected.header.rcode = rcode
        answer, authority, additional = (
            random_section(rng, qname, section) for section in (expected.rr, expected.auth, expected.ar)
        )
        reply = encode_response(query, Response(rcode, answer, authority, additional, authoritative), TCP_BYTES_MAX)
        assert repacked(reply) == expected.pack()


@SEEDS
def test_fast_path_and_cache_match_dnslib(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(20):
        count, ttl = rng.randint(1, 5), rng.randint(1, 5)
        addresses = [str(IPv4Address(number)) for number in rng.sample(range(2**24, 2**31), count)]
        ports = rng.sample(range(1, 65536), count)
        hosts = [f"w{number}.{WEB}" for number in range(count)]
        specs = [instance("web", f"w{n}", addresses[n], ports={"http": ports[n]}, dns_ttl=ttl) for n in range(count)]
        server = responder(Registry().put(*specs))
        glue = [dnslib.RR(hosts[n], ttl=ttl, rdata=dnslib.A(addresses[n])) for n in range(count)]
        cases = [
            (WEB, "A", [dnslib.A(address) for address in addresses], []),
            (f"_http._tcp.{WEB}", "SRV", [dnslib.SRV(0, 1, ports[n], hosts[n]) for n in range(count)], glue),
        ]
        for qname, rtype, answers, additional in cases:
            server.handle_datagram(query_packet("cluster.local", rtype))  # creates the template
            general_queries, packet = server.general_queries, query_packet(qname, rtype)
            for _ in range(count + 1):
                reply = dnslib.DNSRecord.parse(server.handle_datagram(packet))
                expected = dnslib.DNSRecord.parse(packet).reply(ra=0)
                expected.add_answer(*(dnslib.RR(qname, codes.TYPES[rtype], ttl=ttl, rdata=item) for item in answers))
                expected.add_ar(*additional)
                for section in (reply.rr, reply.ar, expected.rr, expected.ar):
                    section.sort(key=str)
                assert reply.pack() == expected.pack()
            assert server.general_queries == general_queries


# NOTIFY


@pytest.mark.parametrize("ident", [0, 0x1234])
def test_notify_message_bytes(ident: int) -> None:
    header = struct.pack("!6H", ident, 0x2400, 1, 1, 0, 0)
    answer = b"\xc0\x0c\0\6\0\1\0\0\0\5" + ORIGIN.soa(7)
    assert notify_message(ORIGIN, 2**32 + 7, ident) == header + ORIGIN.wire + b"\0\6\0\1" + answer


# UPDATE


def valid_update() -> bytes:
    request = dns.update.UpdateMessage("cluster.local", id=1)
    request.absent(f"w0.{WEB}.")
    request.add(f"w0.{WEB}.", 5, "A", "10.0.0.7")
    request.add(f"_http._tcp.{WEB}.", 5, "SRV", f"0 1 80 w0.{WEB}.")
    return request.to_wire()


def raw_update(*encoded_records: bytes, count: int | None = None) -> bytes:
    header = struct.pack("!6H", 1, 0x2800, 1, 0, len(encoded_records) if count is None else count, 0)
    return header + ORIGIN.wire + b"\0\6\0\1" + b"".join(encoded_records)


def raw_record(owner: bytes, rtype: int, data: bytes) -> bytes:
    return owner + struct.pack("!HHI", rtype, codes.IN, 5) + rdata(data)


def pointer(offset: int) -> bytes:
    return (0xC000 | offset).to_bytes(2, "big")


APEX = pointer(12)
FIRST_RECORD = len(raw_update())
FIRST_RDATA = FIRST_RECORD + len(raw_record(APEX, codes.SRV, b""))
MALFORMED = {
    "owner points to itself": raw_update(raw_record(pointer(FIRST_RECORD), codes.A, bytes(4))),
    "owner loops through a label": raw_update(raw_record(b"\1a" + pointer(FIRST_RECORD), codes.A, bytes(4))),
    "owner points forward": raw_update(raw_record(pointer(FIRST_RDATA), codes.A, bytes(4))),
    "target loops": raw_update(raw_record(APEX, codes.SRV, bytes(6) + b"\1a" + pointer(FIRST_RDATA + 6))),
    "target too long": raw_update(raw_record(APEX, codes.SRV, bytes(6) + b"\1a" * 128 + b"\0")),
    "target label too long": raw_update(raw_record(APEX, codes.SRV, bytes(6) + b"\x40" + b"a" * 64 + b"\0")),
    "target outside its RDATA": raw_update(raw_record(APEX, codes.SRV, bytes(6)) + b"\0"),
    "data after the target": raw_update(raw_record(APEX, codes.SRV, bytes(8))),
    "SRV too short": raw_update(raw_record(APEX, codes.SRV, bytes(3))),
    "missing record": raw_update(count=1),
}


@pytest.fixture(name="no_recursive_decoder")
def _no_recursive_decoder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dnslib.DNSBuffer, "decode_name", lambda *args: pytest.fail("dnslib decoded a name"))


def rejection(message: bytes) -> int:
    with pytest.raises(update.UpdateRejected) as error:
        update.read(message, ORIGIN.labels)
    return error.value.rcode


@pytest.mark.usefixtures("no_recursive_decoder")
@pytest.mark.parametrize("case", MALFORMED)
def test_malformed_update_gets_formerr(case: str) -> None:
    assert rejection(MALFORMED[case]) == codes.FORMERR


@pytest.mark.usefixtures("no_recursive_decoder")
def test_truncated_update_gets_formerr() -> None:
    message = valid_update()
    assert {rejection(message[:size]) for size in range(len(message))} == {codes.FORMERR}


def test_update_record_count_is_checked_before_parsing() -> None:
    assert rejection(raw_update(count=limits.DNS_UPDATE_RECORDS_MAX + 1)) == codes.REFUSED


def update_with_pointer_chain(pointers: int) -> tuple[bytes, int]:
    """Return an update whose SRV target is reached through that many pointers, and the offset of the second one."""
    chain = APEX + b"".join(pointer(FIRST_RDATA + 2 * step) for step in range(pointers - 2))
    last = FIRST_RDATA + len(chain) - 2
    return raw_update(raw_record(APEX, 65280, chain), raw_record(APEX, codes.SRV, bytes(6) + pointer(last))), last


def test_update_pointer_chain_is_limited() -> None:
    """Without a limit, every record of a message could walk the same chain of thousands of pointers."""
    message, _ = update_with_pointer_chain(127)
    assert update.read(message, ORIGIN.labels).updates[1].target == ORIGIN.labels
    assert rejection(update_with_pointer_chain(128)[0]) == codes.FORMERR
    message, last = update_with_pointer_chain(8000)
    buffer = dnslib.DNSBuffer(message)
    buffer.offset = last
    with pytest.raises(RecursionError):  # the reason why dnslib's name decoder is replaced
        buffer.decode_name()


@SEEDS
@pytest.mark.usefixtures("no_recursive_decoder")
def test_mutated_update_is_planned_or_rejected(seed: int) -> None:
    rng, message = random.Random(seed), valid_update()
    for _ in range(400):
        mutant = bytearray(message)
        for _ in range(rng.randint(1, 3)):
            mutant[rng.randrange(len(mutant))] = rng.choice([0, 0xC0, 0xFF, rng.randrange(256)])
        with contextlib.suppress(update.UpdateRejected):
            update.plan(
                update.read(bytes(mutant), ORIGIN.labels), ORIGIN, Registry(), lambda spec: spec.checks is not None
            )


def test_unauthenticated_packets_never_reach_dnslib(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only an update that a write key has signed is passed to the node, which parses it."""
    keys = {key: Key(key, "hmac-sha256", key.encode() * 8) for key in ("reader", "writer")}
    wrong_secret = Key("writer", "hmac-sha256", bytes(48))
    server, submitted = responder(Registry().put(instance("web", "w0", "10.0.0.1"))), []
    handler = TsigHandler(
        server,
        keys,
        "cluster.local",
        lambda: None,
        time.monotonic,
        time.time,
        update=lambda message, *args: submitted.append(message),
        writers=["writer"],
    )
    mutator, updates, now = Mutator(1), [valid_update(), *MALFORMED.values()], int(time.time())
    mutator.corpus += updates
    packets = [*updates, *(mutator.packet() for _ in range(2000))]
    packets += [tsig.sign_request(message, key, now) for message in updates for key in (keys["reader"], wrong_secret)]
    monkeypatch.setattr(dnslib.Buffer, "__init__", lambda *args: pytest.fail("dnslib was given a packet"))
    udp = DeferringServer(handler)
    for packet in packets:
        udp.serve([(packet, ("192.0.2.1", 53))])
        server.handle_message(packet, "192.0.2.1")
    assert (submitted, server.errors) == ([], 0)
    udp.serve([(tsig.sign_request(updates[0], keys["writer"], now), ("192.0.2.1", 53))])
    assert submitted == [updates[0]]
