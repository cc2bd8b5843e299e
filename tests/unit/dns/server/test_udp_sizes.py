"""Loopback clients get large UDP responses, and no cache passes one to another client."""

from collections import Counter

import dnslib
import pytest

from discovery.base.model import Policy, Service
from discovery.dns.forward.cache import CacheKey
from discovery.dns.forward.handler import ForwardHandler
from discovery.dns.protocol import codes, edns, name
from discovery.dns.protocol.cookies import Cookies
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.server.deferred import DeferringServer
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.server.responder import Responder
from discovery.dns.transport.loop import Loop
from discovery.dns.zone.instance import rdata
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_buffers import Buffers
from harness.fakes.dns_case import Registry, instance, query_packet

LOCAL, REMOTE = "127.0.0.1", "192.0.2.1"
WEB = "web.default.svc.cluster.local"
QUESTIONS = [(WEB, "A"), (f"_http._tcp.{WEB}", "SRV"), ("web.service.consul", "A"), ("_web._tcp.service.consul", "SRV")]
REPEATS = 12  # enough to fill a cache entry and to be served from it


def registry_of(count: int, policy: Policy | None = None) -> Registry:
    """Return instances of which the first has the tag ``v2``, and the others ``v1``."""
    instances = [
        instance("web", f"w{number}", f"10.0.0.{number}", ports={"http": 80}, tags=("v1" if number else "v2",))
        for number in range(count)
    ]
    return Registry().put(*instances, Service("default", "web", policy=policy))


def server_of(registry: Registry, **fields: object) -> Responder:
    settings = DnsSettings(consul_zone="consul", **fields)  # type: ignore[arg-type]
    server = NetworkResponder(settings, "", Cookies(b"secret"))
    server.install(registry.zone(settings))
    return server


def with_cookie(packet: bytes) -> bytes:
    option = edns.option(edns.COOKIE, b"01234567")
    return packet[:-2] + len(option).to_bytes(2) + option


def send(server: Responder, packet: bytes, client: str) -> bytes:
    buffers = Buffers([packet], [client])
    server.serve_buffers(buffers, 1)
    return buffers.reply(0)


def answer_count(reply: bytes) -> int:
    return int.from_bytes(reply[6:8])


def is_truncated(reply: bytes) -> bool:
    return bool(reply[2] & 2)


@pytest.mark.parametrize(("text", "rtype"), QUESTIONS)
@pytest.mark.parametrize("policy", [None, Policy(use_weight=True)], ids=["plain", "policy"])
@pytest.mark.parametrize("networks", [{}, {"all": ("0.0.0.0/0",)}], ids=["no networks", "one network"])
@pytest.mark.parametrize("clients", [(LOCAL, REMOTE), (REMOTE, LOCAL)], ids=["loopback first", "remote first"])
def test_each_client_gets_its_own_size_from_the_caches(
    text: str, rtype: str, policy: Policy | None, networks: dict[str, object], clients: tuple[str, str]
) -> None:
    server = server_of(registry_of(90, policy), networks=networks)
    packet = query_packet(text, rtype, edns=8192)
    forms = [packet] * REPEATS + [query_packet(text.title(), rtype, edns=8192), with_cookie(packet)]
    for client in clients * 2:
        for reply in [send(server, form, client) for form in forms]:
            assert is_truncated(reply) == (client == REMOTE)
            assert len(reply) <= 1232 if client == REMOTE else answer_count(reply) == 90
    general_queries = server.general_queries
    for client in clients:
        send(server, packet, client)
    assert server.general_queries == general_queries


@pytest.mark.parametrize(
    ("client", "size", "udp_max", "records"),
    [
        ("127.8.9.10", 8192, 0, 508),
        ("::1", 8192, 0, 508),
        (LOCAL, 65535, 0, 508),
        (LOCAL, 4096, 0, 252),
        (LOCAL, 3000, 0, 183),
        (LOCAL, 1232, 0, 73),
        (LOCAL, None, 0, 29),
        (LOCAL, 8192, 1232, 73),
        ("10.0.0.1", 8192, 0, 73),
        ("7f00::1", 8192, 0, 73),
        (REMOTE, 8192, 8192, 508),
    ],
)
def test_size_limit(client: str, size: int | None, udp_max: int, records: int) -> None:
    registry = Registry().put(*(instance("web", f"w{n}", f"10.0.{n // 256}.{n % 256}") for n in range(600)))
    server = server_of(registry, udp_max=udp_max, max_answers=1000)
    packet = query_packet(WEB, edns=size)
    assert {answer_count(send(server, packet, client)) for _ in range(REPEATS)} == {records}
    [(reply, _)] = server.serve([(packet, (client, 5353))])
    assert answer_count(reply) == records


def test_loopback_gets_the_addresses_of_srv_targets_that_others_lack() -> None:
    server, packet = server_of(registry_of(20)), query_packet("_web._tcp.service.consul", "SRV", edns=4096)
    for _ in range(REPEATS):
        remote = dnslib.DNSRecord.parse(send(server, packet, REMOTE))
    assert len(remote.rr) == 20
    assert len(remote.ar) < 21
    assert len(dnslib.DNSRecord.parse(send(server, packet, LOCAL)).ar) == 21


def test_small_response_is_shared_under_the_bytes_of_its_query() -> None:
    server, packet = server_of(registry_of(3)), query_packet(WEB, edns=4096)
    for _ in range(REPEATS):
        send(server, packet, LOCAL)
    assert list(server._cache.ready) == [packet[2:]]


def test_change_invalidates_a_large_response() -> None:
    server, packet = server_of(registry_of(90)), query_packet(WEB, edns=8192)
    for _ in range(REPEATS):
        send(server, packet, LOCAL)
    assert server.catalog is not None
    roster = server.catalog.find(b"default", b"web")
    assert roster is not None
    roster.put(instance("web", "new", "10.0.1.1"))
    assert answer_count(send(server, packet, LOCAL)) == 91


@pytest.mark.parametrize("has_cookie", [False, True])
def test_split_keeps_its_shares_if_only_one_answer_is_large(has_cookie: bool) -> None:
    server = server_of(registry_of(90, Policy(split=(("v1", 5000), ("v2", 5000)))))
    packet = with_cookie(query_packet(WEB, edns=8192)) if has_cookie else query_packet(WEB, edns=8192)
    counts = Counter(answer_count(send(server, packet, LOCAL)) for _ in range(400))
    assert counts.keys() == {1, 89}
    assert 180 <= counts[89] <= 220
    assert all(is_truncated(send(server, packet, REMOTE)) for _ in range(REPEATS))


def test_large_forwarded_response_is_not_passed_to_another_client() -> None:
    server = server_of(Registry(), forward=("/dev/null",))
    assert server.catalog is not None
    handler = ForwardHandler(Loop(), server, server.catalog.origin, [], lambda: 0.0)
    key = CacheKey(name.from_text("example.com"), codes.TXT, False, False, ())
    handler.forwarder.cache.put(key, Response(answer=[RRSet(codes.TXT, 50, [rdata(bytes(2000))])]), 50, 0.0)
    packet = query_packet("example.com", "TXT", edns=4096, rd=True)
    for form in (packet, packet, query_packet("Example.com", "TXT", edns=4096, rd=True), with_cookie(packet)):
        (local, _), (other, _) = DeferringServer(handler).serve([(form, (LOCAL, 5353)), (form, ("10.0.0.1", 5353))])
        assert answer_count(local) == 1
        assert is_truncated(other)
        assert len(other) <= 1232
