"""Forwarded names and queries with cookies are served without parsing, and get the responses of the general path."""

import random
import tracemalloc
from collections.abc import Iterator
from functools import cache

import dnslib
import pytest

from discovery.base.model import Service
from discovery.dns.forward.cache import CacheKey, ForwardCache
from discovery.dns.forward.handler import ForwardHandler
from discovery.dns.protocol import codes, edns, name
from discovery.dns.protocol.cookies import Cookies
from discovery.dns.protocol.sections import Response, RRSet
from discovery.dns.server.deferred import DeferringServer
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.server.rate_limit import RateLimitedServer, RateLimiter
from discovery.dns.server.responder import Responder
from discovery.dns.transport.loop import Loop
from discovery.dns.zone.instance import address_rdata, rdata
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone
from harness.fakes.dns_case import Registry, instance, query_packet

WEB = "web.default.svc.cluster.local"
OUTSIDE = "www.example.com"
ALLOWED, ALSO_ALLOWED, DENIED = "10.0.0.1", "fd00::1", "198.51.100.1"
COOKIE = b"01234567"
TTL_S = 50


def addresses(count: int, ttl: int = TTL_S, owner: bytes | None = None) -> RRSet:
    return RRSet(codes.A, ttl, [address_rdata(f"192.0.2.{number}") for number in range(count)], owner)


TARGET = name.to_wire((b"cdn", b"example", b"net"))
SOA = RRSet(codes.SOA, TTL_S, [rdata(bytes(22))], b"\0")
UPSTREAM = {
    OUTSIDE: Response(answer=[addresses(3)]),
    "alias.example.com": Response(answer=[RRSet(codes.CNAME, 900, [rdata(TARGET)]), addresses(2, owner=TARGET)]),
    "missing.example.com": Response(codes.NXDOMAIN, authority=[SOA]),
    "nodata.example.com": Response(authority=[SOA]),
    "short-glue.example.com": Response(answer=[addresses(1)], additional=[addresses(1, 7, TARGET)]),
    "many.example.com": Response(answer=[addresses(40)]),
    "almost-full.example.com": Response(answer=[RRSet(codes.TXT, TTL_S, [rdata(bytes(440))])]),
    "too-long.example.com": Response(answer=[RRSet(codes.TXT, TTL_S, [rdata(bytes(600))])]),
    "placeholder.example.com": Response(answer=[RRSet(codes.A, TTL_S, [address_rdata("255.254.253.252")])]),
}
LOCAL = [
    WEB,
    f"w0.{WEB}",
    "ext.default.svc.cluster.local",
    f"{OUTSIDE}.svc.cluster.local",
    "new.default.svc.cluster.local",
]


@cache
def query(text: str, size: int | None = None, cookie: bytes = b"", rd: bool = True, rtype: str = "A") -> bytes:
    packet = query_packet(text, rtype, rd=rd)
    if size is None:
        return packet
    options = edns.option(edns.COOKIE, cookie) if cookie else b""
    return packet[:11] + b"\1" + packet[12:] + edns.write(size, 0, False, None, options)


class Worker:
    """A responder and a forwarder with a fake clock. The forwarder has no upstreams, so it serves only its cache."""

    def __init__(self, **fields: object) -> None:
        self.now = 1000.0
        self.settings = DnsSettings(forward=("/dev/null",), consul_auto=True, **fields)  # type: ignore[arg-type]
        self.registry = Registry().put(
            instance("web", "w0", "10.0.0.1"), Service("default", "ext", type="external", external_name=OUTSIDE)
        )
        kind = NetworkResponder if self.settings.networks else Responder
        self.responder = kind(self.settings, "", Cookies(b"secret"), lambda: self.now)
        self.zone: Zone = self.registry.zone(self.settings)
        self.responder.install(self.zone)
        self.handler = ForwardHandler(Loop(), self.responder, self.zone.origin, [], lambda: self.now)
        self.server = DeferringServer(self.handler)
        for text, response in UPSTREAM.items():
            self.learn(text, response)

    def learn(self, text: str, response: Response, rtype: int = codes.A) -> None:
        """Cache a response as if an upstream had sent it."""
        key = CacheKey(name.from_text(text), rtype, False, False, ())
        self.handler.forwarder.cache.put(key, response, TTL_S, self.now)

    def send(self, packet: bytes, host: str = ALLOWED) -> bytes:
        ((reply, _),) = self.server.serve([(packet, (host, 5353))])
        return reply

    def send_to_general_path(self, packet: bytes, host: str) -> bytes | None:
        reply = self.responder.handle_message(packet, host, None)
        return reply or self.handler.handle(packet, host, lambda _: None, None)

    def warm(self, packet: bytes) -> bytes:
        """Send a query until it is served without parsing, and return the response."""
        self.send(packet)
        before = self.responder.general_queries
        reply = self.send(packet)
        assert self.responder.general_queries == before
        return reply


def random_query(rng: random.Random, cookies: list[bytes]) -> bytes:
    text = rng.choice([*UPSTREAM, *LOCAL])
    size, rtype = rng.choice([None, 512, 1232]), rng.choice("AAAB").replace("B", "AAAA")
    packet = query(rng.choice([text, text, text.title()]), size, rng.choice(cookies), rng.random() < 0.9, rtype)
    if rng.random() < 0.05:
        offset = rng.randrange(3, len(packet))
        return packet[:offset] + bytes((rng.choice([0, 1, 10, 41]),)) + packet[offset + 1 :]
    return packet


def random_change(rng: random.Random, workers: tuple[Worker, Worker]) -> None:
    kind, text, number = rng.randrange(5), rng.choice(list(UPSTREAM)), rng.randrange(1, 9)
    for worker in workers:
        worker.now += number / 4
        worker.zone.serial += 1
        if kind == 0:
            worker.zone.put_instance(instance("new" if number > 6 else "web", "w0", f"10.0.0.{number}"))
        elif kind == 1:
            worker.zone.drop_instance("default", "new", "w0")
            worker.responder.stale = number > 5
        else:
            worker.learn(text, UPSTREAM[text] if kind > 2 else Response(answer=[addresses(number)]))


@pytest.mark.parametrize("networks", [{}, {"lan": ("10.0.0.0/8",)}], ids=["plain", "networks"])
def test_responses_and_counters_equal_those_of_general_path(networks: dict[str, tuple[str, ...]]) -> None:
    rng = random.Random(1)
    fast, slow = workers = Worker(networks=networks), Worker(networks=networks)
    issued = fast.send(query(WEB, 1232, COOKIE))[-24:]
    slow.send(query(WEB, 1232, COOKIE))
    for _ in range(3000):
        if rng.random() < 0.03:
            random_change(rng, workers)
        packet = random_query(rng, [b"", COOKIE, issued, issued[:-1] + b"x", issued[:16]])
        host = rng.choice([ALLOWED, ALLOWED, ALSO_ALLOWED, DENIED])
        assert fast.send(packet, host) == slow.send_to_general_path(packet, host), packet
    assert fast.responder.general_queries < 0.8 * slow.responder.general_queries
    assert fast.responder.queries == slow.responder.queries
    assert fast.responder.truncated == slow.responder.truncated > 0
    assert fast.responder.responses_by_rcode() == slow.responder.responses_by_rcode()
    assert fast.handler.forwarder.cache_hits == slow.handler.forwarder.cache_hits
    assert fast.handler.refused == slow.handler.refused > 0


@pytest.mark.parametrize("text", [WEB, WEB.title(), OUTSIDE, OUTSIDE.title(), f"{OUTSIDE}.cluster.local"])
@pytest.mark.parametrize("stale", [False, True])
def test_each_client_gets_its_own_cookie_without_parsing(text: str, stale: bool) -> None:
    worker = Worker()
    worker.responder.stale = stale
    worker.warm(query(text, 1232, COOKIE))
    before = worker.responder.general_queries
    for host, packed in ((ALLOWED, bytes((10, 0, 0, 1))), ("10.0.0.2", bytes((10, 0, 0, 2)))):
        for cookie in (COOKIE, b"76543210"):
            expected = Cookies(b"secret").issue(cookie, packed, int(worker.now))
            for sent in (cookie, expected):
                (opt,) = dnslib.DNSRecord.parse(worker.send(query(text, 1232, sent), host)).ar
                assert [option.data for option in opt.rdata if option.code == edns.COOKIE] == [expected]
    assert COOKIE not in worker.send(query(text, 1232))
    assert worker.responder.general_queries == before


def test_forwarded_ttl_counts_down_and_addresses_rotate() -> None:
    worker = Worker()
    worker.warm(query(OUTSIDE))
    before, first_addresses = worker.responder.general_queries, set()
    for ttl in range(TTL_S, 0, -1):
        records = dnslib.DNSRecord.parse(worker.send(query(OUTSIDE))).rr
        assert [record.ttl for record in records] == [ttl] * 3
        first_addresses.add(str(records[0].rdata))
        worker.now += 1
    assert len(first_addresses) == 3
    assert worker.responder.general_queries == before
    assert worker.handler.forwarder.cache_hits == TTL_S + 2
    worker.send(query(OUTSIDE))
    assert worker.handler.forwarder.stale_responses == 1


def test_cached_forwarded_name_needs_allowed_client_and_rd() -> None:
    worker = Worker()
    worker.warm(query(OUTSIDE))
    assert worker.send(query(OUTSIDE), DENIED)[3] & 0xF == codes.REFUSED
    assert worker.send(query(OUTSIDE, rd=False))[3] & 0xF == codes.REFUSED


def test_cached_forwarded_name_is_rate_limited() -> None:
    worker = Worker()
    worker.warm(query(OUTSIDE))
    server = RateLimitedServer(worker.server, worker.responder, RateLimiter(5, 0, (), lambda: 0.0))
    assert len(server.serve([(query(OUTSIDE), (ALLOWED, 5353))] * 20)) == 5


def test_forwarded_name_that_becomes_local_is_answered_locally() -> None:
    worker = Worker()
    worker.learn("web.service.consul", UPSTREAM[OUTSIDE])
    worker.warm(query("web.service.consul"))
    worker.registry.consul_zone = True
    worker.responder.install(worker.registry.zone(worker.settings))
    assert dnslib.DNSRecord.parse(worker.send(query("web.service.consul"))).header.aa


def test_reverse_name_is_answered_locally_once_its_address_is_registered() -> None:
    worker = Worker()
    packet = query("9.9.9.9.in-addr.arpa", rtype="PTR")
    worker.learn("9.9.9.9.in-addr.arpa", Response(answer=[RRSet(codes.PTR, TTL_S, [rdata(TARGET)])]), codes.PTR)
    assert TARGET in worker.send(packet)
    worker.zone.put_instance(instance("web", "w1", "9.9.9.9"))
    assert TARGET not in worker.send(packet)


def test_encoded_responses_count_toward_size_limit_and_hits_keep_them() -> None:
    worker = Worker()
    forwarder = worker.handler.forwarder
    forwarder.cache = ForwardCache(bytes_max=300_000)
    worker.responder.use_forwarded(worker.handler)

    def flood() -> Iterator[int]:
        for number in range(150):
            worker.now += 0.25
            worker.learn(f"n{number}.example.com", Response(answer=[addresses(8)]))
            yield len(worker.warm(packets[number])) + len(worker.warm(packets[0]))

    packets = [query(f"n{number}.example.com") for number in range(150)]
    tracemalloc.start()
    try:
        assert all(flood())
        used = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 200_000 < used <= forwarder.cache.bytes <= 300_000
    assert packets[1][2:] not in worker.handler.cached_queries
    assert not forwarder.forwarded, "the name that was hit all the time must not be evicted"
