"""The response cache: invalidation, rotation and size limits."""

import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.model import Service
from discovery.dns.protocol import message
from discovery.dns.server import cache
from discovery.dns.server.cache import ResponseCache
from discovery.dns.server.responder import Responder
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.service import ServiceRoster
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone
from harness.fakes.dns_case import Registry, content, instance, query_packet, responder
from harness.scale import scaled

WEB = "web.default.svc.cluster.local"
CLIENT = ("127.0.0.1", 5353)
ORIGIN = Origin("cluster.local", DnsSettings())
NAMES = [
    WEB,
    f"_http._tcp.{WEB}",
    f"w0.{WEB}",
    f"w1.{WEB}",
    f"same.{WEB}",
    f"_tcp.{WEB}",
    "alias.default.svc.cluster.local",
    "default.svc.cluster.local",
]
STEP = st.one_of(
    st.tuples(
        st.just("put"),
        st.integers(0, 3),
        st.sampled_from(["ready", "ready", "not_ready"]),
        st.none() | st.integers(1, 4),
        st.sampled_from(
            [("10.0.0.1",), ("10.0.0.2",), ("fd00::1",), ("10.0.0.3", "fd00::2"), ("10.0.0.1", "10.0.0.4")]
        ),
        st.sampled_from([None, None, "same", "w1"]),
        st.sampled_from([{}, {"http": 80}, {"http": 81, "dns/udp": 53}]),
    ),
    st.tuples(st.just("settings"), st.sampled_from(["headless", "virtual", "none"]), st.none() | st.integers(1, 4)),
    st.tuples(st.just("drop"), st.integers(0, 3)),
    st.tuples(st.just("serial"), st.integers(1, 3)),
    st.tuples(st.just("stale"), st.booleans()),
    st.tuples(st.just("swap"), st.just(0)),
)


def external(name: str, target: str) -> Service:
    return Service("default", name, type="external", external_name=target)


@settings(max_examples=scaled(40, 60), deadline=None)
@given(st.lists(STEP, max_size=15))
def test_cached_response_equals_new_response(steps: list[tuple[object, ...]]) -> None:
    registry = Registry().put()
    zone = Zone(ORIGIN)
    cached, fresh = Responder(DnsSettings()), Responder(DnsSettings())
    cached.install(zone)
    fresh.install(zone)
    for step in steps:
        match step:
            case ("put", int(number), status, ttl, tuple(addresses), hostname, dict(ports)):
                spec = instance(
                    "web", f"w{number}", *addresses, ports=ports, status=status, dns_ttl=ttl, hostname=hostname
                )
                zone.put_instance(spec)
                registry.put(spec)
            case ("settings", "none", _):
                zone.set_service("default", "web", None)
                list(zone.republish())
                registry.settings.clear()
            case ("settings", kind, ttl):
                virtual = ("10.9.0.1",) if kind == "virtual" else ()
                put = Service("default", "web", type=kind, virtual_ips=virtual, dns_ttl=ttl)  # type: ignore[arg-type]
                zone.put_service(put)
                registry.put(put)
            case ("drop", int(number)):
                zone.drop_instance("default", "web", f"w{number}")
                registry.specs.pop(("default", "web", f"w{number}"), None)
            case ("serial", int(serial)):
                zone.serial += serial
            case ("stale", bool(stale)):
                cached.stale = fresh.stale = stale
            case _:
                serial, zone = zone.serial, registry.zone()
                zone.serial = serial
                cached.install(zone)
                fresh.install(zone)
        for name in NAMES:
            for rtype in ("A", "AAAA", "SRV"):
                packet = query_packet(name, rtype, edns=1232)
                expected = content(fresh.handle_message(packet))
                assert content(cached.handle_datagram(packet)) == expected
                assert content(cached.handle_datagram(packet)) == expected


def test_repeated_query_hits_cache() -> None:
    server = responder(Registry().put(instance("web", "w0", "10.0.0.1")))
    for ident in range(10):
        reply = server.handle_datagram(query_packet(WEB, ident=ident))
        assert reply is not None
        assert int.from_bytes(reply[:2], "big") == ident
    assert server.cache_hits == 9


def test_flood_of_unusual_queries_is_not_cached() -> None:
    registry = Registry().put(*(instance("web", f"w{n}", f"10.0.0.{n}") for n in range(3)))
    server = responder(registry)
    for number in range(scaled(300, 2000)):
        server.handle_datagram(query_packet(f"x{number}.default.svc.cluster.local"))
        server.handle_datagram(query_packet(f"x{number}.example.com"))
        server.handle_datagram(query_packet(f"x{number}"))
        server.handle_datagram(query_packet(f"{number % 250}.0.0.10.in-addr.arpa", "PTR"))
        server.handle_datagram(query_packet(WEB, edns=number + 513))
        mixed = bytearray(query_packet(WEB))
        mixed[13:16] = bytes(byte ^ (0x20 if number >> bit & 1 else 0) for bit, byte in enumerate(b"web"))
        server.handle_datagram(bytes(mixed))
        typed = bytearray(query_packet(WEB))
        typed[-4:-2] = (number + 1000).to_bytes(2, "big")
        server.handle_datagram(bytes(typed))
        flagged = bytearray(query_packet(WEB))
        flagged[3] = number & 0xFF
        server.handle_datagram(bytes(flagged))
    assert len(server._cache) < 30


def roster(name: str = "web") -> ServiceRoster:
    return ServiceRoster("default", name, b"\0")


def change(source: ServiceRoster) -> None:
    """Add or move an instance, which invalidates the entries for the entire service and for its A records."""
    source.put(instance("web", "w0", f"10.0.0.{len(source.published) + 1}"))


def ready(response_cache: ResponseCache, key: bytes) -> bytes | None:
    """Return the next cached response, as the responder does."""
    next_reply = response_cache.ready.get(key)
    if next_reply is None:
        return None
    try:
        return next_reply()
    except StopIteration:
        response_cache.remove(key)
        return None


def test_full_cache_evicts_oldest_services_gradually() -> None:
    response_cache = ResponseCache(bytes_max=200_000)
    sizes = []
    for number in range(1000):
        response_cache.put(b"%d" % number, roster(f"s{number}"), 1, b"x" * 100)
        sizes.append(response_cache.size)
    assert 190_000 < min(sizes[500:]) <= max(sizes) <= 200_000
    assert list(response_cache.ready) == [b"%d" % number for number in range(1000 - len(response_cache), 1000)]


@pytest.mark.parametrize(("instances", "host"), [(1, ""), (5, ""), (10, ""), (1, "i0.")])
def test_cache_size_matches_allocated_memory(instances: int, host: str) -> None:
    services = range(170)
    specs = [instance(f"s{s}", f"i{n}", f"10.{n}.{s >> 8}.{s & 255}") for s in services for n in range(instances)]
    server = responder(Registry().put(*specs))
    packets = [
        query_packet(f"{host}s{s}.default.svc.cluster.local", rtype) for s in services for rtype in ("A", "AAAA")
    ]
    server.serve([(packet, CLIENT) for packet in packets])  # builds whatever the zone builds on demand
    server._cache.clear()
    tracemalloc.start()
    try:
        server.serve([(packet, CLIENT) for packet in packets * 8])
        used = tracemalloc.get_traced_memory()[0]
        size = server._cache.size
        server._cache.clear()
        used -= tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 2 / 3 * size < used <= size


def test_small_rrset_cycles_and_large_rrset_expires() -> None:
    response_cache, small = ResponseCache(), roster()
    for number in range(3):
        assert ready(response_cache, b"k") is None
        response_cache.put(b"k", small, 3, b"%d" % number)
    assert [ready(response_cache, b"k") for _ in range(4)] == [b"0", b"1", b"2", b"0"]
    big = roster("big")
    sizes = set()
    for _ in range(3):
        for number in range(cache.ROTATIONS_MAX):
            assert ready(response_cache, b"big") is None
            response_cache.put(b"big", big, 50, b"%d" % number)
        hits = 0
        while ready(response_cache, b"big") is not None:
            hits += 1
        assert hits == cache.LARGE_SET_USES
        sizes.add(response_cache.size)
    assert len(sizes) == 1, "a rebuilt entry must be counted only once"


def test_responses_not_tied_to_one_service_are_not_cached() -> None:
    """These are followed CNAMEs, reverse names, and the zone's own names."""
    server = responder(Registry().put(instance("web", "w0", "10.0.0.1"), external("alias", WEB)))
    for name in ("alias.default.svc.cluster.local", "cluster.local", "ns.dns.cluster.local", "1.0.0.10.in-addr.arpa"):
        for rtype in ("A", "PTR", "SOA"):
            server.handle_datagram(query_packet(name, rtype))
    assert len(server._cache) == 0


def test_change_invalidates_only_its_service() -> None:
    response_cache, source, other = ResponseCache(), roster(), roster("other")
    response_cache.put(b"k", source, 1, b"x")
    response_cache.put(b"half", source, 2, b"one rotation of two")
    response_cache.put(b"o", other, 1, b"z")
    assert ready(response_cache, b"k") == b"x"
    change(source)
    assert (ready(response_cache, b"k"), ready(response_cache, b"o")) == (None, b"z")
    response_cache.put(b"k", source, 1, b"y")
    assert ready(response_cache, b"k") == b"y"
    change(source)
    change(other)
    assert len(response_cache) == 0
    assert response_cache.size == 0
    assert response_cache._index == {}


def test_change_invalidates_only_dependent_entries() -> None:
    """When one of three instances moves, only its own name and the service's A and SRV records are rebuilt."""
    registry = Registry().put(*(instance("web", f"w{n}", f"10.0.0.{n}", ports={"http": 80}) for n in range(3)))
    zone = registry.zone()
    server = Responder(DnsSettings())
    server.install(zone)
    affected = [
        query_packet(WEB),
        query_packet(f"w0.{WEB}"),
        query_packet(f"w0.{WEB}", "AAAA"),
        query_packet(f"_http._tcp.{WEB}", "SRV"),
    ]
    unaffected = [
        query_packet(WEB, "AAAA"),
        *(query_packet(f"w{n}.{WEB}", rtype) for n in (1, 2) for rtype in ("A", "AAAA")),
    ]
    for packet in (affected + unaffected) * 2:
        server.handle_datagram(packet)
    assert len(server._cache) == len(affected + unaffected)
    zone.put_instance(instance("web", "w0", "10.0.0.9", ports={"http": 80}))
    assert len(server._cache) == len(unaffected)
    hits = server.cache_hits
    for packet in unaffected:
        server.handle_datagram(packet)
    assert server.cache_hits == hits + len(unaffected)


def test_removed_names_leave_no_entries() -> None:
    server = responder(Registry().put(instance("web", "stays", "10.0.0.1")))
    zone = server.catalog
    assert isinstance(zone, Zone)
    for number in range(300):
        zone.put_instance(instance("web", f"w{number}", "10.0.0.2"))
        for name in (WEB, f"w{number}.{WEB}", f"stays.{WEB}"):
            for rtype in ("A", "AAAA"):
                server.handle_datagram(query_packet(name, rtype))
        zone.drop_instance("default", "web", f"w{number}")
    assert sum(map(len, server._cache._index.values())) == len(server._cache) <= 6
    assert list(server._cache._labels.values()) == [{b"stays"}]
    zone.drop_instance("default", "web", "stays")
    assert (server._cache._index, server._cache.size, len(server._cache)) == ({}, 0, 0)


def test_change_after_clear_is_harmless() -> None:
    response_cache, source = ResponseCache(), roster()
    response_cache.put(b"k", source, 1, b"x")
    response_cache.clear()
    response_cache.put(b"k", roster("other"), 1, b"y")
    change(source)
    assert ready(response_cache, b"k") == b"y"


def test_negative_response_has_current_serial() -> None:
    response_cache, source = ResponseCache(), roster()
    for opt in (b"", b"O" * 11):
        response_cache.serial[:] = b"old!"
        response_cache.put_negative(b"k" + opt, source, b"before" + b"old!" + bytes(16) + opt, len(opt))
        assert ready(response_cache, b"k" + opt) == b"before" + b"old!" + bytes(16) + opt
        response_cache.serial[:] = b"new!"
        assert ready(response_cache, b"k" + opt) == b"before" + b"new!" + bytes(16) + opt
    change(source)
    assert len(response_cache) == 0


def test_unused_opt_bits_create_no_entries() -> None:
    server = responder(Registry().put(instance("web", "w0", "10.0.0.1")))
    packet = bytearray(query_packet(WEB, edns=1232))
    for number in range(1, 300):
        packet[-3:-2] = (number & 0x7F).to_bytes(1, "big")  # the Z bits of its flags
        server.handle_datagram(bytes(packet))
    assert len(server._cache) <= 1
    assert len(server._fast_path._templates) <= 1


def test_common_form_is_lower_case_and_has_common_edns_size() -> None:
    mixed = message.parse_query(query_packet(WEB.title(), rd=True, edns=1232))
    assert mixed is not None
    common = cache.common_form(mixed)
    assert common is not None
    assert cache.cache_key(common) == query_packet(WEB, rd=True, edns=1232)[2:]
    odd = message.parse_query(query_packet(WEB, edns=1231))
    assert odd is not None
    assert cache.common_form(odd) is None
