"""The fast path and the caches must return the same bytes as the general path."""

import random
import struct
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path

import dns.message
import dnslib
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base import limits
from discovery.base.model import Instance, Port, Service
from discovery.dns.protocol import codes
from discovery.dns.protocol import edns as edns_module
from discovery.dns.protocol.name import Kind, parse
from discovery.dns.server import fast_path, nxdomain_cache
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone
from harness.fakes.dns_buffers import Buffers
from harness.fakes.dns_case import Registry, instance, query_packet, responder
from harness.scale import scaled

WEB = "web.default.svc.cluster.local"
ZONE = b"\7cluster\5local\0"
SEEDS = Path(__file__).parents[1] / "packets.txt"
LABELS = [
    b"web", b"db", b"ext", b"vip", b"default", b"other", b"svc", b"pod", b"dns", b"ns", b"dns-version", b"_http",
    b"_dns", b"_tcp", b"_udp", b"_", b"w0", b"w1", b"same", b"gone", b"cluster", b"local", b"i-2bd5c1f2", b"10-0-0-1",
    b"a\0b", b"\0", b"\3svc\7cluster\5local\0", b"x\7cluster\5local", b"A" * 63, b"\xff\xc3\x28", b"w.0",
]  # fmt: skip
TYPES = [1, 28, 33, 16, 65, 64, 255, 5, 6, 12, 2, 257, 41, 65000]


def serve_batch(server: Responder, packets: Sequence[bytes]) -> list[bytes | None]:
    buffers = Buffers(packets)
    dropped = server.serve_buffers(buffers, len(packets))
    assert dropped == buffers.lengths.count(0)
    return buffers.replies()


def general(server: Responder, packet: bytes) -> bytes | None:
    """Return the response from the general path."""
    return server._general_path_guarded(packet)


def without_cache(server: Responder) -> Responder:
    """Disable the response cache, so that two responders rotate in step."""
    server._cache.put = lambda *rest: None  # type: ignore[method-assign]
    server._cache.put_all = lambda *rest: None  # type: ignore[method-assign]
    server._cache.put_negative = lambda *rest: None  # type: ignore[method-assign]
    return server


# Catalogs and queries

instances = st.builds(
    lambda service, number, addresses, ports, hostname, status, ttl, weight: Instance(
        "default", service, f"w{number}", addresses, ports, hostname=hostname, status=status, dns_ttl=ttl, weight=weight
    ),
    st.sampled_from(["web", "db", "ext", "vip"]),
    st.integers(0, 12),
    st.sampled_from(
        [("10.0.0.1",), ("10.0.0.2",), ("10.0.0.3",), ("fd00::1",), ("10.0.0.4", "fd00::2"), ("fd00::3", "10.0.0.5")]
    ),
    st.sampled_from(
        [(), (Port("http", 80, "tcp"),), (Port("http", 81, "tcp"), Port("dns", 53, "udp")), (Port(None, 9, "tcp"),)]
    ),
    st.sampled_from([None, None, "same", "w0"]),
    st.sampled_from(["ready", "ready", "ready", "not_ready"]),
    st.sampled_from([None, None, 1, 3, 60]),
    st.integers(0, 3),
)
services = st.one_of(
    st.builds(Service, st.just("default"), st.sampled_from(["web", "db"]), dns_ttl=st.sampled_from([None, 2])),
    st.builds(
        lambda name, ports: Service("default", name, type="virtual", virtual_ips=("10.9.0.1", "fd00::9"), ports=ports),
        st.sampled_from(["vip", "db"]),
        st.sampled_from([(), (Port("http", 80, "tcp"),)]),
    ),
    st.sampled_from([WEB, "elsewhere.example"]).map(
        lambda target: Service("default", "ext", type="external", external_name=target)
    ),
)
registries = st.builds(
    lambda item, two: Registry().put(*item, *two),
    st.lists(services, max_size=3, unique_by=lambda s: s.name),
    st.lists(instances, max_size=24, unique_by=lambda i: (i.service, i.id)),
)


def wire_name(labels: Sequence[bytes]) -> bytes:
    return b"".join(bytes((len(label),)) + label for label in labels)


@st.composite
def packets(draw: st.DrawFn) -> bytes:
    """Generate mostly realistic queries for existing names, in any case, and sometimes corrupt ones."""
    likely = st.sampled_from(
        [
            b"\3web\7default\3svc", b"\2db\7default\3svc", b"\3vip\7default\3svc", b"\3ext\7default\3svc",
            b"\5_http\4_tcp\3web\7default\3svc", b"\4_dns\4_udp\3web\7default\3svc", b"\4_tcp\3web\7default\3svc",
            b"\5_http\4_tcp\3vip\7default\3svc", b"\2w0\3web\7default\3svc", b"\4same\3web\7default\3svc",
            b"\4nope\3web\7default\3svc", b"\4nope\7default\3svc", b"\7default\3svc", b"\2ns\3dns", b"",
        ]
    )  # fmt: skip
    below = draw(st.one_of(likely, likely, st.lists(st.sampled_from(LABELS), max_size=6).map(wire_name)))
    name = below + draw(st.sampled_from([ZONE, ZONE, ZONE, ZONE, b"\5local\0", b"\0", b"\7cluster\5locam\0"]))
    cased = draw(st.integers(0, 2**64 - 1)) if draw(st.booleans()) else 0
    bits = random.Random(cased)
    if cased:
        name = bytes(b ^ 0x20 if 97 <= b <= 122 and bits.random() < 0.5 else b for b in name)
    rtype = draw(st.sampled_from(TYPES))
    rclass = draw(st.sampled_from([1, 1, 1, 1, 1, 3, 255]))
    flags = draw(st.sampled_from([0, 0x100, 0x120, 0x110, 0x8000, 0x2800, 0x40, 0x0200]))
    opt = draw(st.sampled_from([None, None, 0, 512, 1232, 4096, 0x4141, 65535]))
    ttl = draw(st.sampled_from([0, 0, 0x8000, 0x10000, 0x4000]))
    options = draw(st.sampled_from([b"", b"", b"\0\x0a\0\x08abcdefgh", b"\0\x0a\0\x09short"]))
    tail = b"" if opt is None else b"\0" + struct.pack("!HHIH", 41, opt, ttl, len(options)) + options
    packet = struct.pack("!HHHHHH", 7, flags, 1, 0, 0, int(opt is not None)) + name + struct.pack("!HH", rtype, rclass)
    packet += tail
    if draw(st.integers(0, 9)) == 0:
        offset = draw(st.integers(0, len(packet) - 1))
        packet = packet[:offset] + draw(st.binary(max_size=2)) + packet[offset + draw(st.integers(0, 2)) :]
    return packet


@settings(max_examples=scaled(80, 200), deadline=None)
@given(registries, st.lists(packets(), min_size=1, max_size=12), st.booleans())
def test_fast_path_and_general_path_return_same_bytes(registry: Registry, queries: list[bytes], stale: bool) -> None:
    fast, slow = without_cache(responder(registry)), responder(registry)
    fast.stale = slow.stale = stale
    for packet in [*queries, *queries]:  # the second pass has all templates
        expected = general(slow, packet)
        assert serve_batch(fast, [packet]) == [expected]
    assert fast.errors == slow.errors == 0


USUAL = [
    query_packet(name, rtype, edns=edns)
    for name in (
        WEB, WEB.replace("web", "db"), WEB.replace("web", "vip"), f"W0.{WEB}", f"same.{WEB}", f"_http._tcp.{WEB}"
    )
    for rtype in ("A", "AAAA", "SRV")
    for edns in (None, 1232)
]  # fmt: skip
usual = st.sampled_from(USUAL)


@lru_cache(4096)
def content(reply: bytes, *, additional: bool) -> object:
    """Return a response's content regardless of record order, optionally with its additional section."""
    parsed = dns.message.from_wire(reply, one_rr_per_rrset=True)
    sections = [sorted(rrset.to_text() for rrset in section) for section in parsed.sections]
    head = (reply[:10], reply[10:12]) if additional else (reply[:10],)
    compared = sections if additional else sections[:3]
    return (*head, compared, parsed.edns, parsed.ednsflags, parsed.payload, parsed.options)


@lru_cache(4096)
def additional_fits(packet: bytes, reply: bytes) -> bool:
    """Return whether the additional section is certainly complete. Near the limit it depends on the rotation."""
    try:
        limit = max(512, dns.message.from_wire(packet, ignore_trailing=True).payload)
    except dns.exception.DNSException:
        limit = 512
    return len(reply) + ADDITIONAL_SET_MAX <= min(limit, 4096)


ADDITIONAL_SET_MAX = 160  # the size of one target's address records in these tests


@settings(max_examples=scaled(25, 60), deadline=None)
@given(
    registries,
    st.lists(st.one_of(usual, usual, packets(), instances, services), min_size=8, max_size=25),
)
def test_cached_responses_follow_changes(registry: Registry, steps: list[object]) -> None:
    """Interleave queries and changes. Each query is sent three times, so that the last one hits the cache."""
    zone = registry.zone()
    fast, slow = Responder(DnsSettings(udp_max=4096)), Responder(DnsSettings(udp_max=4096))
    fast.install(zone)
    slow.install(registry.zone())
    queries: dict[bytes, None] = {}
    for number, step in enumerate(steps):
        for server in (fast, slow):
            server_zone = server.catalog
            assert server_zone is not None
            if isinstance(step, Instance):
                server_zone.put_instance(step)  # type: ignore[attr-defined]
            elif isinstance(step, Service):
                server_zone.put_service(step)  # type: ignore[attr-defined]
            server_zone.serial = number  # type: ignore[misc]
        if isinstance(step, bytes):
            queries[step] = None
        for packet in queries:
            expected = general(slow, packet)
            for reply in serve_batch(fast, [packet] * 3):
                if expected is None or reply is None or len(expected) == 12 or expected[2] & 2:
                    assert (reply or b"")[:12] == (expected or b"")[:12]
                else:
                    complete = additional_fits(packet, expected) and additional_fits(packet, reply)
                    assert content(reply, additional=complete) == content(expected, additional=complete)


@given(st.lists(st.sampled_from(LABELS), max_size=6), registries)
@settings(max_examples=60, deadline=None)
def test_is_nxdomain_implies_nxdomain(labels: list[bytes], registry: Registry) -> None:
    zone = registry.zone()
    if fast_path.is_nxdomain(zone, labels):
        server = responder(registry)
        packet = b"\0\1\0\0\0\1\0\0\0\0\0\0" + wire_name(labels) + ZONE + b"\0\1\0\1"
        reply = general(server, packet)
        assert reply is not None
        assert reply[3] & 15 == codes.NXDOMAIN or len(wire_name(labels)) > 240
        assert parse(tuple(labels)).kind not in (Kind.APEX, Kind.VERSION, Kind.NAME_SERVER, Kind.EMPTY_NON_TERMINAL)


# Specific hazards


def web_registry(count: int) -> Registry:
    return Registry().put(*(instance("web", f"w{n}", f"10.0.{n >> 8}.{n & 255}") for n in range(count)))


@lru_cache(4096)
def answers(reply: bytes | None) -> list[str]:
    assert reply is not None
    return [str(record.rdata) for record in dnslib.DNSRecord.parse(reply).rr]


@pytest.mark.parametrize(
    "first",
    [
        b"\3web", b"\4nope", b"\4_tcp", b"\4_udp", b"\5_http", b"\1_", b"\4no\0e", b"\1\0", b"\x3f" + b"a" * 63,
        b"\x40" + b"a" * 64, b"\xc0" + b"a" * 192, b"", b"\3web\3web",
    ],
)  # fmt: skip
def test_known_suffix_does_not_change_responses(first: bytes) -> None:
    """Once the suffix ``.default.svc.cluster.local`` is known, names that end with it are not split again."""
    registry = Registry().put(instance("web", "w0", "10.0.0.1", ports={"http": 80}))
    fast, slow = without_cache(responder(registry)), responder(registry)
    for label in (b"\3web", b"\3web", first, first):
        for namespace in (b"\7default", b"\5other"):
            packet = query_packet(".")[:12] + label + namespace + b"\3svc" + ZONE + b"\0\1\0\1"
            assert serve_batch(fast, [packet]) == [general(slow, packet)]
    assert list(fast._fast_path._namespaces.values()) == [b"default"], "only existing namespaces may be stored"


@pytest.mark.parametrize(
    "label", [b"web", b"WEB", b"wEb", b"nOp", b"_dn", b"a\0b", b"\0\0\0", b"\1a\1", b"\xffaa", b"sip", b"_"], ids=repr
)
@pytest.mark.parametrize("edns", [None, 1232])
def test_nxdomain_cache_never_denies_existing_names(label: bytes, edns: int | None) -> None:
    """After an NXDOMAIN is cached, a query with a label of equal length is checked only by that label."""
    registry = Registry().put(instance("web", "w0", "10.0.0.1"), instance("sip", "s0", "10.0.0.2"))
    fast, slow = without_cache(responder(registry)), responder(registry)
    other = bytearray(query_packet("zzz.default.svc.cluster.local", edns=edns))
    for serial in (5, 6):
        for server in (fast, slow):
            server.catalog.serial = serial  # type: ignore[union-attr, misc]
        for _ in range(3):  # stores the template, then the namespace, then the response
            assert serve_batch(fast, [bytes(other)]) == [general(slow, bytes(other))]
        assert len(fast._fast_path.nxdomain_cache) == 1
        packet = other[:12] + bytes((len(label),)) + label + other[16:]
        assert serve_batch(fast, [bytes(packet)]) == [general(slow, bytes(packet))]
    assert fast.responses_by_rcode() == slow.responses_by_rcode()


SEARCH_MISSES = [
    "api.example.com.default.svc", "api.example.com.svc", "api.example.com", "web.com.svc", "web.com",
    "w0.web.com.svc", "w1.web.com.svc", "_p._tcp.web.com.svc", "a.b.c.d.web.com.svc", "com.svc", "org.svc", "ns.dns",
    "web.web.com.svc", "xx.dns", "svc", "xyz", "api.my_app.com.svc",
]  # fmt: skip


def test_search_list_misses_are_cached_until_their_service_exists() -> None:
    registry = Registry().put(instance("db", "d0", "10.0.0.1"))
    fast, slow = without_cache(responder(registry)), responder(registry)
    packets = [query_packet(f"{text}.cluster.local") for text in SEARCH_MISSES]
    services = [("com", "web"), ("com", "example"), ("default", "com"), ("com", "web")]
    for serial, (namespace, service) in enumerate(services * 2, 2):
        for packet in packets * 2 + packets[::-1]:
            assert serve_batch(fast, [packet]) == [general(slow, packet)]
        for server in (fast, slow):
            zone = server.catalog
            assert isinstance(zone, Zone)
            zone.serial = serial
            if zone.find(namespace.encode(), service.encode()) is None:
                label = "w0" if service == "web" else "api"
                zone.put_instance(instance(service, label, "10.0.0.2", namespace=namespace, ports={"p": 80}))
            else:
                zone.drop_instance(namespace, service, "w0" if service == "web" else "api")
    assert fast.responses_by_rcode() == slow.responses_by_rcode()
    cache = fast._fast_path.nxdomain_cache
    hits = cache.hits + cache.ready_hits
    serve_batch(fast, packets[:3])
    assert cache.hits + cache.ready_hits == hits + 3, "a new serial must not discard the entries"
    assert min(cache.hits, cache.ready_hits) > 20


def test_nxdomain_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nxdomain_cache, "ENTRIES_MAX", 8)
    server = responder(web_registry(1))
    for size in range(1, 60):
        for namespace in ("default", f"n{size}"):
            for _ in range(3):
                assert serve_batch(server, [query_packet(f"{'x' * size}.{namespace}.svc.cluster.local")])[0] is not None
    assert 0 < len(server._fast_path.nxdomain_cache) <= 8
    assert 0 < len(server._cache.ready) <= 8


def test_lower_casing_affects_only_the_name() -> None:
    """Type 65 and an EDNS size of 0x4141 contain the byte "A", and must not be converted."""
    server = responder(web_registry(3))
    body = b"\3WeB\7DEFAULT\3svc\7cLuster\5local\0\0\x41\0\1\0\0\x29\x41\x41\0\0\0\0\0\0"
    packet = b"\0\7\1\0\0\1\0\0\0\0\0\1" + body
    for reply in serve_batch(server, [packet] * 4):
        assert reply is not None
        assert reply[12 : 12 + 35] == body[:35]
        assert dnslib.DNSRecord.parse(reply).q.qtype == 65


def test_all_rotations_are_cached_at_once() -> None:
    """This includes SRV, whose additional records do not change, because their offsets do not depend on the order."""
    registry = Registry().put(
        *(instance("web", f"w{n}", f"10.0.0.{n}", f"fd00::{n}", ports={"http": 80 + n}) for n in range(1, 5))
    )
    server = responder(registry)
    for rtype, name in (("A", WEB), ("AAAA", WEB), ("SRV", f"_http._tcp.{WEB}")):
        replies = serve_batch(server, [query_packet(name, rtype, edns=1232)] * 9)[
            1:
        ]  # the first query creates the template
        firsts = [answers(reply)[0] for reply in replies]
        assert firsts[:4] == firsts[4:]
        assert len(set(firsts)) == 4
        assert len({repr(content(reply or b"", additional=True)) for reply in replies}) == 1


@pytest.mark.parametrize("size", [None, *sorted(edns_module.COMMON_SIZES)])
def test_letter_case_is_ignored_only_in_the_name(size: int | None) -> None:
    """The EDNS size 1368 and the type 97 look like 1400 and HTTPS in another case."""
    registry = Registry().put(instance("web", "w0", "10.0.0.1"))
    fast, slow = responder(registry), responder(registry)
    for rtype in ("A", "HTTPS", "AAAA"):
        packet, name_end = query_packet(WEB, rtype, edns=size), 14 + len(WEB)
        serve_batch(fast, [packet] * 3)
        mixed = query_packet(WEB.title(), rtype, edns=size)
        hits = fast.lowercase_hits
        assert serve_batch(fast, [mixed]) == [general(slow, mixed)]
        assert fast.lowercase_hits == hits + 1
        for offset in (*range(2, 12), *range(name_end, len(packet))):
            other = mixed[:offset] + bytes((mixed[offset] ^ 0x20,)) + mixed[offset + 1 :]
            assert serve_batch(fast, [other]) == [general(slow, other)]
            assert fast.lowercase_hits == hits + 1


def test_no_cached_type_looks_like_a_lower_case_letter() -> None:
    """``serve_buffers`` relies on this when it converts an entire query to lower case."""
    assert not [rtype for rtype in codes.TYPE_TEXT if rtype.to_bytes(2).upper() != rtype.to_bytes(2)]


def test_random_case_shares_one_entry_and_rotates() -> None:
    server = responder(web_registry(3))
    replies = []
    for number in range(64):
        packet = bytearray(query_packet(WEB))
        for bit in range(6):
            packet[13 + bit * 2] ^= 0x20 if number >> bit & 1 and 97 <= packet[13 + bit * 2] <= 122 else 0
        replies += serve_batch(server, [bytes(packet)])
        assert (replies[-1] or b"")[12 : len(packet)] == packet[12:]
    assert len(server._cache) == 1
    assert {answers(reply)[0] for reply in replies} == {"10.0.0.0", "10.0.0.1", "10.0.0.2"}
    assert server.lowercase_hits > 50


@pytest.mark.parametrize(
    "name",
    [
        b"\x11web\3svc\7cluster" + b"\5local\0",  # a label that includes the next length octet
        b"\x13x\3svc\7cluster\5local" + b"\0",
        b"\x0ea\7cluster\5local\7cluster\5local\0",
        b"\3a\0b\7default\3svc\7cluster\5local\0",
        b"\4\0web\7default\3svc\7cluster\5local\0",
        b"\x40" + b"w" * 64 + b"\3svc\7cluster\5local\0",
        b"\xc0\x0c\3svc\7cluster\5local\0",
        b"\3web\7default\3svc\7cluster\5local",  # no root label
    ],
)
def test_zone_suffix_matches_only_on_label_boundaries(name: bytes) -> None:
    fast, slow = without_cache(responder(web_registry(3))), responder(web_registry(3))
    serve_batch(fast, [query_packet(f"x.{WEB}")])  # creates the template
    packet = b"\0\7\0\0\0\1\0\0\0\0\0\0" + name + b"\0\1\0\1"
    assert serve_batch(fast, [packet] * 2) == [general(slow, packet)] * 2


@pytest.mark.parametrize(
    ("edns", "size_max", "records"), [(None, 512, 29), (100, 512, 28), (1232, 1232, 73), (4096, 1232, 73)]
)
def test_size_limit_holds_for_every_template_and_rotation(edns: int | None, size_max: int, records: int) -> None:
    packet = query_packet(WEB, edns=edns)
    for count in (records - 1, records, records + 1, 2 * records):
        replies = serve_batch(responder(web_registry(count), DnsSettings(max_answers=1000)), [packet] * scaled(20, 100))
        for reply in replies:
            assert reply is not None
            assert len(reply) <= size_max
            assert bool(reply[2] & 2) == (count > records)
            assert len(answers(reply)) == min(count, records)
        assert len({answers(reply)[0] for reply in replies}) >= min(count, 8)


def test_oversized_datagram_gets_no_response() -> None:
    server = responder(web_registry(1))
    cut = query_packet(WEB, edns=1232)[:-2] + struct.pack("!H", 4065 - 11 + 4 - 4)
    buffers = Buffers([query_packet(WEB), cut + bytes(limits.DNS_UDP_BYTES_MAX - len(cut)), query_packet(WEB)])
    buffers.truncated = {1}
    assert server.serve_buffers(buffers, 3) == 1
    assert [bool(reply) for reply in buffers.replies()] == [True, False, True]
    assert server.dropped == 1


def test_batch_and_single_queries_are_counted_alike() -> None:
    queries = [
        query_packet(WEB),
        b"",
        query_packet(WEB)[:5],
        query_packet("gone." + WEB),
        query_packet("x.example"),
        b"\0\1\x80" + bytes(9),
    ]
    batch, single = responder(web_registry(2)), responder(web_registry(2))
    for _ in range(5):
        serve_batch(batch, queries)
        for packet in queries:
            single.handle_datagram(packet)
    for server in (batch, single):
        assert (server.queries, server.dropped) == (30, 15)
        assert server.responses_by_rcode() == {codes.NOERROR: 5, codes.NXDOMAIN: 5, codes.REFUSED: 5}
    assert batch.cache_hits == single.cache_hits > 0


def test_templates_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fast_path, "TEMPLATES_MAX", 20)
    server = responder(web_registry(2))
    for rtype in codes.TYPES:
        for flags in (0, 0x100, 0x120, 0x130):
            packet = bytearray(query_packet(WEB, rtype))
            packet[2:4] = flags.to_bytes(2, "big")
            server.handle_datagram(bytes(packet))
            assert len(server._fast_path._templates) <= 20


def test_namespace_suffixes_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fast_path, "NAMESPACES_MAX", 8)
    server = responder(Registry())
    zone = server.catalog
    assert isinstance(zone, Zone)
    for number in range(50):
        zone.put_instance(Instance(f"n{number}", "web", "w0", ("10.0.0.1",)))
        for _ in range(2):
            assert serve_batch(server, [query_packet(f"nope.n{number}.svc.cluster.local")])[0] is not None
        zone.drop_instance(f"n{number}", "web", "w0")
    assert 0 < len(server._fast_path._namespaces) <= 8


def test_internal_error_in_fast_path_gives_servfail(caplog: pytest.LogCaptureFixture) -> None:
    server = responder(web_registry(2))
    server._fast_path.respond = lambda *rest: 1 // 0  # type: ignore[method-assign, assignment, return-value]
    for reply in serve_batch(server, [query_packet(WEB)] * 3):
        assert reply is not None
        assert (reply[:2], reply[3] & 15) == (query_packet(WEB)[:2], codes.SERVFAIL)
    assert server.errors == 3


# The corpus


def seeds() -> list[bytes]:
    lines = SEEDS.read_text().splitlines()
    return [
        bytes.fromhex(line.partition("#")[0]) for line in lines if line.partition("#")[0].strip() or "#" not in line
    ]


def mutated(packet: bytes, rng: random.Random) -> bytes:
    data = bytearray(packet)
    for _ in range(rng.randrange(1, 4)):
        offset = rng.randrange(len(data) + 1)
        match rng.randrange(4):
            case 0 if data:
                data[offset % len(data)] = rng.randrange(256)
            case 1 if data:
                del data[offset : offset + rng.randrange(1, 5)]
            case 2:
                data[offset:offset] = rng.randbytes(rng.randrange(1, 5))
            case _ if data:
                data[offset % len(data)] ^= 1 << rng.randrange(8)
    return bytes(data)


def test_corpus_and_mutations_match_general_path() -> None:
    registry = web_registry(3).put(instance("db", "d0", "10.1.0.1", ports={"http": 80}))
    fast, slow = without_cache(responder(registry)), responder(registry)
    rng = random.Random(20261124)
    corpus = seeds()
    assert len(corpus) > 20
    noise = [rng.randbytes(rng.randrange(64)) for _ in range(2000)]
    mutants = [mutated(rng.choice(corpus), rng) for _ in range(5000)]
    for packet in [*corpus, *corpus, *noise, *mutants]:
        assert serve_batch(fast, [packet]) == [general(slow, packet)], packet.hex()
    assert fast.errors == slow.errors == 0
    assert len(fast._fast_path._templates) <= fast_path.TEMPLATES_MAX
