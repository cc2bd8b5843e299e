"""Response rate limiting: limits, slip responses, exemptions, cookies and cost."""

import ipaddress
import random
import struct
import sys
from collections import Counter
from collections.abc import Callable
from functools import lru_cache
from typing import Any, cast

import dns.flags
import dns.message
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base import limits
from discovery.dns.protocol import codes
from discovery.dns.protocol.cookies import Cookies
from discovery.dns.protocol.message import RA, Query
from discovery.dns.server import rate_limit
from discovery.dns.server.rate_limit import Action, RateLimitedServer, RateLimiter
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import FORWARD_CLIENTS, DnsSettings
from harness.fakes.dns_buffers import Buffers
from harness.fakes.dns_case import Registry, instance, query_packet
from harness.scale import scaled

WEB = "web.default.svc.cluster.local"
QUERY = query_packet(WEB, edns=1232, rd=True)
PLAIN = query_packet(WEB)
REMOTE = ("198.51.100.7", 5353)
NOW = 1_700_000_000
Batch = list[tuple[bytes, tuple[str, int]]]
Serve = Callable[[RateLimitedServer, Batch], Batch]


class Clock:
    """A manual monotonic clock."""

    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


def make_server(
    rate: int = 10, slip: int = 2, exempt: tuple[str, ...] = FORWARD_CLIENTS
) -> tuple[RateLimitedServer, Clock]:
    clock = Clock()
    responder = Responder(DnsSettings(), "", Cookies(b"secret"), lambda: NOW)
    responder.install(Registry().put(*(instance("web", f"w{n}", f"10.0.0.{n}") for n in range(20))).zone())
    return RateLimitedServer(responder, responder, RateLimiter(rate, slip, exempt, clock)), clock


def with_cookie(cookie: bytes) -> bytes:
    options = struct.pack("!HH", 10, len(cookie)) + cookie
    return QUERY[:-2] + struct.pack("!H", len(options)) + options


def in_buffers(server: RateLimitedServer, batch: Batch) -> Batch:
    buffers = Buffers([packet for packet, _ in batch], [address[0] for _, address in batch])
    dropped = server.serve_buffers(cast(Any, buffers), len(batch))
    assert dropped == buffers.lengths.count(0)
    return [(reply, address) for reply, (_, address) in zip(buffers.replies(), batch, strict=True) if reply]


@pytest.fixture(name="serve", params=["plain", "batched"])
def _serve(request: pytest.FixtureRequest) -> Serve:
    return in_buffers if request.param == "batched" else lambda server, batch: server.serve(list(batch))


parse = lru_cache(256)(dns.message.from_wire)


def kinds(replies: Batch) -> tuple[int, int, int]:
    """Count the complete, truncated and BADCOOKIE responses."""
    parsed = [parse(reply) for reply, _ in replies]
    truncated = sum(bool(message.flags & dns.flags.TC) for message in parsed)
    bad = sum(message.rcode() == codes.BADCOOKIE for message in parsed)
    return len(parsed) - truncated - bad, truncated, bad


def test_every_second_query_above_limit_gets_tc(serve: Serve) -> None:
    server, _ = make_server()
    replies = serve(server, [(QUERY, REMOTE)] * 30)
    assert kinds(replies) == (10, 10, 0)
    assert (server._limiter.slipped, server._limiter.dropped) == (10, 10)


def test_slip_response_repeats_question_without_amplification(serve: Serve) -> None:
    for packet in (QUERY, PLAIN, query_packet(WEB.upper(), edns=512)):
        server, _ = make_server(rate=1, slip=1)
        replies = serve(server, [(packet, REMOTE)] * 3)
        slipped = dns.message.from_wire(replies[-1][0])
        assert slipped.flags & dns.flags.TC
        assert slipped.answer == []
        assert slipped.question == dns.message.from_wire(packet).question
        assert slipped.edns == dns.message.from_wire(packet).edns
        assert len(replies[-1][0]) <= len(packet)


def test_slip_response_has_ra_flag(serve: Serve) -> None:
    server, _ = make_server(rate=1, slip=1)
    server._responder.ra_flag = RA
    for packet in (QUERY, PLAIN):
        *_, (reply, _) = serve(server, [(packet, REMOTE)] * 3)
        slipped = dns.message.from_wire(reply)
        assert slipped.flags & dns.flags.TC
        assert slipped.flags & dns.flags.RA


def test_limit_resets_every_second(serve: Serve) -> None:
    server, clock = make_server()
    for _ in range(3):
        assert kinds(serve(server, [(QUERY, REMOTE)] * 30)) == (10, 10, 0)
        clock.now += 1.0


@pytest.mark.parametrize("slip", [0, 1, 3])
def test_slip_is_configurable(serve: Serve, slip: int) -> None:
    server, _ = make_server(slip=slip)
    assert kinds(serve(server, [(QUERY, REMOTE)] * 40)) == (10, 30 // slip if slip else 0, 0)


@pytest.mark.parametrize(
    ("item", "other", "together"),
    [
        ("198.51.100.7", "198.51.100.200", True),
        ("198.51.100.7", "198.51.101.7", False),
        ("2001:db8:0:0::1", "2001:db8:0:ff::1", True),
        ("2001:db8:0:0::1", "2001:db8:0:100::1", False),
    ],
)
def test_clients_are_counted_by_network(serve: Serve, item: str, other: str, together: bool) -> None:
    server, _ = make_server(slip=0)
    batch = [(QUERY, (item, 1)), (QUERY, (other, 2))] * 10
    assert len(serve(server, batch)) == (10 if together else 20)


@pytest.mark.parametrize("client", ["127.0.0.1", "10.1.2.3", "172.17.0.2", "192.168.1.1", "fd00::1", "::1", "fe80::1"])
def test_private_networks_are_exempt_by_default(serve: Serve, client: str) -> None:
    server, _ = make_server()
    assert kinds(serve(server, [(QUERY, (client, 1))] * 60)) == (60, 0, 0)


def test_client_cookie_gets_badcookie_and_server_cookie_bypasses_limit(serve: Serve) -> None:
    server, _ = make_server(slip=1)
    first_query = with_cookie(b"abcdefgh")
    replies = serve(server, [(first_query, REMOTE)] * 20)
    assert kinds(replies) == (10, 0, 10)
    (option,) = dns.message.from_wire(replies[-1][0]).options
    cookie = option.to_wire()
    assert kinds(serve(server, [(with_cookie(cookie), REMOTE)] * 50)) == (50, 0, 0)
    stolen = serve(server, [(with_cookie(cookie), ("203.0.113.5", 1))] * 20)
    assert kinds(stolen) == (10, 0, 10), "a cookie is valid only for its own address"


def test_addresses_are_not_inspected_below_limit() -> None:
    server, _ = make_server(rate=50)
    buffers = Buffers([QUERY] * 50, [REMOTE[0]] * 50)
    server.serve_buffers(cast(Any, buffers), 50)
    assert buffers.inspected == []


def test_invalid_messages_above_limit_are_dropped(serve: Serve) -> None:
    server, _ = make_server(rate=1, slip=1)
    response = QUERY[:2] + b"\x80" + QUERY[3:]
    assert len(serve(server, [(QUERY, REMOTE)] * 2)) == 2
    assert serve(server, [(QUERY[:-3], REMOTE), (response, REMOTE), (b"", REMOTE)] * 5) == []


def test_memory_is_bounded_under_spoofed_flood(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DNS_RATE_COUNTS_MAX", 256)
    limiter = RateLimiter(1, 2, (), Clock())
    for number in range(20_000):
        limiter.check(number.to_bytes(4, "little"))
    assert len(limiter._counts) <= 256


def test_check_creates_no_address_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    limiter = RateLimiter(1, 2, FORWARD_CLIENTS, Clock())
    monkeypatch.setattr("ipaddress.ip_address", lambda value: pytest.fail("an object for each address"))
    actions = [limiter.check(number.to_bytes(4, "big")) for number in range(1 << 31, (1 << 31) + 1000)]
    assert 1 <= actions.count(Action.ANSWER) <= 4  # 4 networks, which may share counters


@given(
    st.lists(
        st.one_of(
            st.tuples(st.ip_addresses(v=4), st.integers(0, 32)), st.tuples(st.ip_addresses(v=6), st.integers(0, 128))
        ),
        max_size=4,
    ),
    st.ip_addresses(),
    st.integers(0, 128),
)
def test_exemption_matches_ipaddress(networks: list[tuple[Any, int]], address: Any, prefix: int) -> None:
    around = f"{address}/{min(prefix, address.max_prefixlen)}"
    for texts in ([f"{server}/{size}" for server, size in networks], [around]):
        limiter = RateLimiter(1, 0, texts, Clock())
        limiter.check(address.packed)
        inside = any(address in ipaddress.ip_network(text, strict=False) for text in texts)
        assert (limiter.check(address.packed) is Action.ANSWER) == inside


def test_exempt_client_does_not_use_its_networks_limit(serve: Serve) -> None:
    server, _ = make_server(rate=5, slip=0, exempt=("198.51.100.53/32",))
    batch = [(QUERY, ("198.51.100.53", 1))] * 100 + [(QUERY, REMOTE)] * 5
    assert kinds(serve(server, batch)) == (105, 0, 0)


@pytest.mark.parametrize(
    ("query_bytes", "slip", "parsed"),
    [(PLAIN, 0, 0), (PLAIN, 1, 20), (QUERY, 0, 20), (with_cookie(b"abcdefgh"), 1, 20)],
    ids=["no OPT, dropped", "no OPT, slipped", "OPT, dropped", "cookie, slipped"],
)
def test_limited_query_is_parsed_at_most_once_and_only_if_needed(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, query_bytes: bytes, slip: int, parsed: int
) -> None:
    server, _ = make_server(rate=10, slip=slip)
    seen: list[bytes] = []
    read = rate_limit.message.valid_query

    def counting(packet: bytes) -> Query | None:
        seen.append(packet)
        return read(packet)

    monkeypatch.setattr(rate_limit.message, "valid_query", counting)
    serve(server, [(query_bytes, REMOTE)] * 30)
    assert len(seen) == parsed


packets = st.one_of(
    st.sampled_from([QUERY, PLAIN, with_cookie(b"abcdefgh"), QUERY[:20], b"", QUERY[:2] + b"\x80" + QUERY[3:]]),
    st.binary(max_size=64),
)
hosts = st.sampled_from(["198.51.100.7", "198.51.100.9", "203.0.113.1", "10.0.0.1"])


@settings(max_examples=scaled(40, 150), deadline=None)
@given(st.lists(st.lists(st.tuples(packets, hosts), min_size=1, max_size=30), max_size=4), st.integers(0, 3))
def test_batched_and_plain_udp_limit_alike(batches: list[list[tuple[bytes, str]]], slip: int) -> None:
    plain_server, batched_server = make_server(rate=5, slip=slip)[0], make_server(rate=5, slip=slip)[0]
    batched_server._limiter._key = plain_server._limiter._key  # or two networks may share a counter in only one
    for batch in batches:
        datagrams = [(packet, (item, 1)) for packet, item in batch]
        plain, batched = plain_server.serve(list(datagrams)), in_buffers(batched_server, datagrams)
        assert len(plain) == len(batched)
        assert all(len(reply) >= 12 and reply[2] & 0x80 for reply, _ in plain + batched)
    counts = [(item._limiter.slipped, item._limiter.dropped) for item in (plain_server, batched_server)]
    assert counts[0] == counts[1]


@pytest.mark.parametrize("rate", [1, 7, 60, 3000])
def test_deferred_counting_limits_exactly_the_queries_above_the_rate(rate: int) -> None:
    """The reference counts each query at once. IPv6 queries, which are never deferred, come in between."""
    clock, rng, counts = Clock(), random.Random(rate), Counter[bytes]()
    limiter = RateLimiter(rate, 0, ("198.51.100.53/32", "10.0.0.0/8"), clock)
    limiter._key = 0x9E3779B97F4A7C15  # these networks then share no counter
    texts = ["198.51.100.53", "10.0.0.1", "198.51.100.7", "198.51.100.9", "203.0.113.1"]
    v4, v6 = [ipaddress.ip_address(text).packed for text in texts], [ipaddress.ip_address("2001:db8::1").packed]
    exempt, limited = v4[:2], 0
    for number in range(1500):
        if number % 500 == 0 or rng.random() < 1 / rate / 5:
            clock.now += 1.0
            counts.clear()
        if number == 1010:
            limiter.set_exempt(())
            exempt = []
        clients = rng.choices(v6 if rng.random() < 0.02 else v4, k=rng.randint(1, min(rate, 64)))
        expected = []
        for index, client in enumerate(clients):
            counts[client[:3]] += client not in exempt
            if client not in exempt and counts[client[:3]] > rate:
                expected.append((index, Action.DROP))
        limiter.is_busy(len(clients))
        prefixes = [int.from_bytes(client[:8], sys.byteorder) for client in clients]
        assert limiter.check_batch(prefixes, len(clients[0]), clients.__getitem__) == expected
        assert len(limiter._deferred) <= rate_limit.DEFERRED_MAX
        limited += len(expected)
    assert limited


@settings(max_examples=100, deadline=None)
@given(st.lists(st.integers(1, 40), max_size=20), st.integers(1, 20))
def test_network_gets_at_most_twice_the_limit_per_second(bursts: list[int], rate: int) -> None:
    """Queries that arrive before the worker becomes busy are not counted."""
    limiter = RateLimiter(rate, 0, (), Clock())
    answered = 0
    for burst in bursts:
        busy = limiter.is_busy(burst)
        actions = [limiter.check(b"\xc6\x33\x64\x07") if busy else Action.ANSWER for _ in range(burst)]
        answered += actions.count(Action.ANSWER)
    assert answered <= 2 * rate
