"""Client networks: matching, address filtering, and separation of cached responses."""

import ipaddress
from collections.abc import Callable

import dnslib
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.model import Instance, Port, Service, is_label
from discovery.base.traffic.networks import Networks, subnet_name, visible_addresses
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.message import parse_query
from discovery.dns.server.edns_options import packed_address
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone
from harness.fakes.dns_buffers import Buffers
from harness.fakes.dns_case import Registry, content, instance, query_packet
from harness.scale import scaled

NETWORKS = {"blue": ("10.1.0.0/16", "fd01::/64"), "green": ("10.2.0.0/16", "10.1.9.0/24")}
SETTINGS = DnsSettings(networks=NETWORKS, udp_max=4096)
CLIENTS = {"10.1.0.20": "blue", "fd01::20": "blue", "10.2.0.20": "green", "10.1.9.20": "green", "10.3.0.20": None}
WEB = "web.default.svc.cluster.local"


def make_server(registry: Registry) -> tuple[Responder, Zone]:
    server, zone = NetworkResponder(SETTINGS, "1"), registry.zone(SETTINGS)
    server.install(zone)
    return server, zone


def instance_on(service: str, id: str, *endpoints: str, **fields: object) -> Instance:
    """Build an instance from addresses such as ``10.1.0.7@blue``."""
    pairs = [place.partition("@")[::2] for place in endpoints]
    networks = tuple(network or None for _, network in pairs)
    spec = instance(service, id, *(address for address, _ in pairs), **fields)  # type: ignore[arg-type]
    return replace(spec, networks=networks if any(networks) else ())


def query(server: Responder, client: str, qname: str, rtype: str = "A") -> list[str]:
    """Send a UDP query. Return the RDATA of the answer section, followed by that of the additional section."""
    packet = query_packet(qname, rtype, edns=1232)
    [(reply, _)] = server.serve([(packet, (client, 53))])
    message = dnslib.DNSRecord.parse(reply)
    assert message.header.rcode == 0, message
    return [str(record.rdata) for record in message.rr] + sorted(
        str(record.rdata) for record in message.ar if record.rtype != codes.OPT
    )


# Matching clients to networks


@pytest.mark.parametrize(
    ("client", "network"),
    [*CLIENTS.items(), ("::ffff:10.1.0.20", "blue"), ("fd01:0:0:1::1", None), ("fe80::1%eth0", None), ("", None)],
)
def test_client_is_on_the_network_with_the_longest_prefix(client: str, network: str | None) -> None:
    assert Networks(NETWORKS).match(packed_address((client,))) == network


ranges = st.one_of(
    st.tuples(st.integers(0, 2**32 - 1), st.sampled_from([0, 8, 24, 31, 32])).map(
        lambda pair: ipaddress.ip_network(pair, strict=False)
    ),
    st.integers(0, 32).map(lambda bits: ipaddress.ip_network((0x0A010203, bits), strict=False)),
    st.integers(0, 128).map(lambda bits: ipaddress.ip_network((0xFD010000 << 96, bits), strict=False)),
)


@given(st.lists(st.tuples(st.sampled_from("abc"), ranges), unique_by=lambda pair: pair[1]), st.data())
def test_match_equals_linear_search(parts: list[tuple[str, ipaddress.IPv4Network]], data: st.DataObject):
    ranges_by_name: dict[str, list[str]] = {}
    for network, part in parts:
        ranges_by_name.setdefault(network, []).append(str(part))
    boundaries = st.sampled_from([part.network_address for _, part in parts] or [ipaddress.ip_address("10.1.2.3")])
    client = data.draw(st.one_of(boundaries, st.ip_addresses()))
    candidates = [(part.prefixlen, network) for network, part in parts if client in part]
    mapped = getattr(client, "ipv4_mapped", None)
    if mapped is None:
        assert Networks(ranges_by_name).match(client.packed) == (max(candidates)[1] if candidates else None)


# Address filtering


@pytest.mark.parametrize(
    ("endpoints", "network", "expected"),
    [
        (["10.1.0.7@blue", "10.2.0.7@green"], "blue", ["10.1.0.7"]),
        (["10.1.0.7@blue", "10.2.0.7@green"], "red", ["10.1.0.7", "10.2.0.7"]),
        (["10.1.0.7@blue", "10.2.0.7@green"], None, ["10.1.0.7", "10.2.0.7"]),
        (["10.0.0.7", "10.2.0.7@green"], "blue", ["10.0.0.7"]),
        (["10.2.0.7@green", "10.0.0.7"], "green", ["10.2.0.7", "10.0.0.7"]),
        (["10.2.0.7@green"], "blue", ["10.2.0.7"]),
        (["fd01::7@blue", "10.2.0.7@green"], "blue", ["fd01::7", "10.2.0.7"]),
        (["fd01::7@blue", "fd02::7@green", "10.2.0.7@green"], "blue", ["fd01::7", "10.2.0.7"]),
    ],
)
def test_visible_addresses(endpoints: list[str], network: str, expected: list[str]) -> None:
    assert list(visible_addresses(network, instance_on("web", "w", *endpoints))) == expected


def naive(spec: Instance, network: str | None) -> tuple[str, ...]:
    """Filter addresses exactly as ``docs/reference/dns.md`` describes it."""
    if network is None:
        return spec.addresses
    pairs = list(zip(spec.addresses, spec.networks or [None] * len(spec.addresses), strict=True))
    visible = []
    for address, _ in pairs:
        family = [pair for pair in pairs if (":" in pair[0]) == (":" in address)]
        reachable = [candidate for candidate, where in family if where in (None, network)]
        if address in reachable or not reachable:
            visible.append(address)
    return tuple(visible)


addresses = st.lists(
    st.sampled_from(["10.0.0.1", "10.0.0.2", "10.1.0.1", "10.2.0.1", "fd00::1", "fd01::1"]),
    min_size=2, max_size=4, unique=True,
)  # fmt: skip
instances = st.builds(
    lambda service, number, where, networks, ports, hostname, status, ttl: Instance(
        "default", service, f"w{number}" if number else "10.w", tuple(where), ports, hostname=hostname, status=status,
        dns_ttl=ttl, networks=tuple(networks[: len(where)]) if any(networks[: len(where)]) else (),
    ),
    st.sampled_from(["web", "web", "db"]),
    st.integers(0, 3),
    st.one_of(addresses, addresses, addresses.map(lambda many: many[:1])),
    st.lists(st.sampled_from([None, "blue", "blue", "green", "red"]), min_size=4, max_size=4),
    st.sampled_from([(), (Port("http", 80),), (Port("http", 81), Port("https", 443))]),
    st.sampled_from([None, None, "same"]),
    st.sampled_from(["ready", "ready", "ready", "not_ready"]),
    st.sampled_from([None, None, 1]),
)  # fmt: skip


@given(instances)
def test_filtering_keeps_families_and_order_and_avoids_copies(spec: Instance) -> None:
    for network in (None, "blue", "green", "nowhere"):
        visible = visible_addresses(network, spec)
        assert visible == naive(spec, network)
        assert {":" in address for address in visible} == {":" in address for address in spec.addresses}
        assert visible is spec.addresses or len(visible) < len(spec.addresses)


# Responses


BOTH = ("10.1.0.7@blue", "10.2.0.7@green")


def test_every_record_type_is_filtered_by_network() -> None:
    server, _ = make_server(
        Registry().put(
            instance_on("web", "w1", *BOTH, "fd01::7@blue", "fd02::7@green", ports={"https": 443}),
            instance_on("web", "w2", "10.2.0.8@green"),
        )
    )
    for _ in range(3):  # general path, fast path, then cache
        assert sorted(query(server, "10.1.0.20", WEB)) == ["10.1.0.7", "10.2.0.8"]
        assert sorted(query(server, "10.2.0.20", WEB)) == ["10.2.0.7", "10.2.0.8"]
        assert sorted(query(server, "10.3.0.20", WEB)) == ["10.1.0.7", "10.2.0.7", "10.2.0.8"]
        assert query(server, "10.1.0.20", WEB, "AAAA") == query(server, "fd01::20", WEB, "AAAA") == ["fd01::7"]
        assert query(server, "10.1.0.20", f"w1.{WEB}") == ["10.1.0.7"]
        assert query(server, "10.1.0.20", f"_https._tcp.{WEB}", "SRV")[1:] == ["10.1.0.7", "fd01::7"]
        assert query(server, "10.2.0.20", f"_https._tcp.{WEB}", "SRV")[1:] == ["10.2.0.7", "fd02::7"]
        hints = query(server, "10.1.0.20", WEB, "HTTPS")
        assert "ipv4hint" not in hints[0] or "10.1.0.7" in hints[0]
        assert hints[1:] == ["10.1.0.7", "fd01::7"]
        assert "10.1.0.7" in query(server, "10.1.0.20", "_https._tcp.default.svc.cluster.local", "PTR")
        assert "10.2.0.7" not in query(server, "10.1.0.20", "_https._tcp.default.svc.cluster.local", "PTR")
        for client in CLIENTS:
            assert query(server, client, "7.0.1.10.in-addr.arpa", "PTR") == [f"w1.{WEB}."], (
                "PTR must not depend on the network"
            )


def test_svcb_hints_are_filtered_by_network() -> None:
    server, _ = make_server(Registry().put(instance_on("web", "w1", *BOTH, ports={"https": 443})))
    packet = query_packet(WEB, "HTTPS", edns=1232)
    for client, near, far in (("10.1.0.20", b"\x0a\1\0\7", b"\x0a\2\0\7"), ("10.2.0.20", b"\x0a\2\0\7", b"\x0a\1\0\7")):
        [(reply, _)] = server.serve([(packet, (client, 53))])
        assert near in reply
        assert far not in reply


def test_resolve_locally_uses_client_network() -> None:
    server, _ = make_server(Registry().put(instance_on("web", "w1", *BOTH)))
    query = parse_query(query_packet(WEB))
    assert query is not None
    for client, data in (("10.1.0.20", b"\0\4\x0a\1\0\7"), ("10.2.0.20", b"\0\4\x0a\2\0\7")):
        query.client = packed_address((client,))
        assert server.resolve_locally(query).answer[0].data == [data]


def test_large_rrsets_are_cached_and_rotated_per_network() -> None:
    server, _ = make_server(
        Registry().put(*(instance_on("web", f"w{n}", f"10.1.0.{n}@blue", f"10.2.0.{n}@green") for n in range(20)))
    )
    packet, clients = query_packet(WEB, edns=1232), ["10.1.0.20", "10.2.0.20"] * 32
    seen: dict[str, set[str]] = {"10.1.0.20": set(), "10.2.0.20": set()}
    for _ in range(12):
        buffers = Buffers([packet] * len(clients), clients)
        assert server.serve_buffers(buffers, len(clients)) == 0  # type: ignore[arg-type]
        for index, client in enumerate(clients):
            records = [str(item.rdata) for item in dnslib.DNSRecord.parse(buffers.reply(index)).rr]
            assert {item[:5] for item in records} == {client[:5]}
            seen[client].add(records[0])
    assert len(server._cache) == 2
    assert server.cache_hits > 600, "most of the 768 queries must hit the cache"
    assert all(len(firsts) > limits.DNS_ANSWERS_DEFAULT / 10 for firsts in seen.values()), "the first record must vary"


def test_clients_of_one_64_may_be_on_different_networks() -> None:
    """The integer prefixes of a batch cover only the first eight bytes of an IPv6 address."""
    settings = replace(SETTINGS, networks={"blue": ("fd01::/112",), "green": ("fd01::1:0/112",)})
    server, registry = NetworkResponder(settings, "1"), Registry().put(instance_on("web", "w1", *BOTH))
    server.install(registry.zone(settings))
    clients, packet = ["fd01::7", "fd01::1:7"] * 3, query_packet(WEB)
    buffers = Buffers([packet] * 6, clients)
    assert server.serve_buffers(buffers, 6) == 0  # type: ignore[arg-type]
    addresses = [str(dnslib.DNSRecord.parse(buffers.reply(index)).rr[0].rdata) for index in range(6)]
    assert addresses == ["10.1.0.7", "10.2.0.7"] * 3


def test_tcp_is_filtered_by_network() -> None:
    server, _ = make_server(Registry().put(instance_on("web", "w1", *BOTH)))
    packet = query_packet(WEB)
    for client, address in (("10.1.0.20", "10.1.0.7"), ("10.2.0.20", "10.2.0.7")):
        assert str(dnslib.DNSRecord.parse(server.handle_message(packet, client) or b"").rr[0].rdata) == address


def test_instance_name_does_not_depend_on_network() -> None:
    """If the ID is not a label, the name comes from the first registered address, not the first visible one."""
    server, _ = make_server(Registry().put(instance_on("web", "a.b", *BOTH, ports={"http": 80})))
    for client in CLIENTS:
        assert "10-1-0-7" in query(server, client, f"_http._tcp.{WEB}", "SRV")[0]
        assert query(server, client, f"10-1-0-7.{WEB}")


def test_filtered_addresses_rotate() -> None:
    server, _ = make_server(
        Registry().put(*(instance_on("web", f"w{n}", f"10.1.0.{n}@blue", f"10.2.0.{n}@green") for n in range(3)))
    )
    firsts = [query(server, "10.1.0.20", WEB)[0] for _ in range(7)][1:]
    assert sorted(firsts[:3]) == sorted(firsts[3:]) == ["10.1.0.0", "10.1.0.1", "10.1.0.2"]


def test_first_network_address_invalidates_cached_responses() -> None:
    server, zone = make_server(Registry().put(instance_on("web", "w1", "10.0.0.1")))
    for _ in range(3):
        assert query(server, "10.1.0.20", WEB) == query(server, "10.2.0.20", WEB) == ["10.0.0.1"]
    zone.put_instance(instance_on("web", "w1", "10.0.0.1", "10.2.0.1@green"))
    for _ in range(3):
        assert query(server, "10.1.0.20", WEB) == ["10.0.0.1"]
        assert sorted(query(server, "10.2.0.20", WEB)) == ["10.0.0.1", "10.2.0.1"]
    zone.put_instance(instance_on("web", "w1", "10.0.0.3"))
    assert query(server, "10.2.0.20", WEB) == ["10.0.0.3"]


def test_address_can_move_to_another_network() -> None:
    server, zone = make_server(Registry().put(instance_on("web", "w1", *BOTH)))
    assert query(server, "10.1.0.20", WEB) == ["10.1.0.7"]
    zone.put_instance(instance_on("web", "w1", "10.1.0.7@green", "10.2.0.7@blue"))
    assert query(server, "10.1.0.20", WEB) == ["10.2.0.7"]


def test_instance_published_later_is_filtered_by_network() -> None:
    server, zone = make_server(
        Registry().put(instance_on("web", "w1", *BOTH, status="not_ready"), instance_on("web", "w2", *BOTH))
    )
    zone.drop_instance("default", "web", "w2")
    zone.put_service(Service("default", "web", publish_not_ready=True))
    assert query(server, "10.1.0.20", WEB) == ["10.1.0.7"]
    zone, server = (
        Registry().put(instance_on("web", "w1", "10.0.0.1", status="not_ready")).zone(SETTINGS),
        NetworkResponder(SETTINGS, ""),
    )
    server.install(zone)
    zone.put_instance(instance_on("web", "w2", *BOTH))
    zone.put_service(Service("default", "web", publish_not_ready=True))
    assert sorted(query(server, "10.1.0.20", WEB)) == ["10.0.0.1", "10.1.0.7"]


def test_network_rosters_exist_only_when_addresses_differ() -> None:
    _, zone = make_server(Registry().put(instance_on("web", "w1", "10.1.0.7@blue"), instance_on("db", "d1", *BOTH)))
    assert zone.find(b"default", b"web").network_rosters == {}  # type: ignore[union-attr]
    assert set(zone.find(b"default", b"db").network_rosters) == {"blue", "green"}  # type: ignore[union-attr]


def test_node_without_networks_returns_all_addresses() -> None:
    server = NetworkResponder(DnsSettings(), "1")
    server.install(zone := Registry().put(instance_on("web", "w1", *BOTH)).zone())
    assert sorted(query(server, "10.1.0.20", WEB)) == ["10.1.0.7", "10.2.0.7"]
    assert zone.find(b"default", b"web").network_rosters == {}  # type: ignore[union-attr]


# Separation of networks


def prefiltered(registry: Registry, network: str | None) -> Registry:
    """Return a registry whose instances have only the addresses that :func:`naive` selects for ``network``."""
    filtered = Registry(settings=registry.settings, serial=registry.serial)
    for spec in registry.specs.values():
        filtered.put(replace(spec, addresses=naive(spec, network), networks=(), hostname=name.hostname(spec)))
    return filtered


services = st.one_of(
    st.builds(Service, st.just("default"), st.just("web"), publish_not_ready=st.booleans()),
    st.sampled_from([Service("default", "db", type="virtual", virtual_ips=("10.9.0.1",)), Service("default", "db")]),
)
drops = st.tuples(st.sampled_from(["web", "db"]), st.sampled_from(["10.w", "w1", "w2", "w3"]))
QUESTIONS = [
    query_packet(*packet.split(), edns=4096)
    for packet in (
        f"{WEB} A", f"{WEB} AAAA", f"{WEB} HTTPS", f"w1.{WEB} A", f"same.{WEB} A", f"_http._tcp.{WEB} SRV",
        WEB.replace("web", "db") + " A", "_http._tcp.default.svc.cluster.local PTR",
    )
]  # fmt: skip


def apply_step(registry: Registry, zone: Zone, step: object) -> None:
    if isinstance(step, Instance):
        zone.put_instance(step)
        registry.put(step)
    elif isinstance(step, Service):
        zone.put_service(step)
        registry.put(step)
    elif isinstance(step, tuple):
        zone.drop_instance("default", *step)
        registry.specs.pop(("default", *step), None)
    registry.serial += 1
    zone.serial = registry.serial


def general(registry: Registry) -> Callable[[bytes], bytes | None]:
    """Return the general path of a responder without networks."""
    reference = Responder(DnsSettings(udp_max=4096))
    reference.install(registry.zone())
    return reference.handle_message


@settings(max_examples=scaled(10, 25), deadline=None)
@given(st.lists(st.one_of(instances, instances, instances, services, drops), min_size=8, max_size=16))
def test_all_paths_match_a_prefiltered_registry(
    steps: list[object],
) -> None:
    registry = Registry()
    server, zone = make_server(registry)
    families = [[client for client in CLIENTS if (":" in client) == v6] * 3 for v6 in (False, True)]
    for step in steps:
        apply_step(registry, zone, step)
        plain = {network: general(prefiltered(registry, network)) for network in (None, "blue", "green")}
        for packet in QUESTIONS:
            expected = {network: content(respond(packet)) for network, respond in plain.items()}
            for clients in families:
                buffers = Buffers([packet] * len(clients), clients)
                assert server.serve_buffers(buffers, len(clients)) == 0  # type: ignore[arg-type]
                for index, client in enumerate(clients):
                    assert content(buffers.reply(index)) == expected[CLIENTS[client]], client
    assert server.errors == 0


@settings(max_examples=scaled(15, 40), deadline=None)
@given(st.lists(instances, max_size=8, unique_by=lambda spec: (spec.service, spec.id)), services)
def test_resolver_matches_a_prefiltered_registry(specs: list[Instance], service: Service) -> None:
    registry = Registry().put(*specs, service)
    resolver = Resolver("cluster.local", SETTINGS, lambda: registry, lambda: False)
    for client, network in CLIENTS.items():
        seen = prefiltered(registry, network)
        plain = Resolver("cluster.local", DnsSettings(), lambda seen=seen: seen, lambda: False)  # type: ignore[misc]
        for qname, rtype in ((WEB, "A"), (WEB, "AAAA"), (f"_http._tcp.{WEB}", "SRV"), (f"w1.{WEB}", "A")):
            actual, expected = resolver.query(qname, rtype, client), plain.query(qname, rtype)
            assert actual["rcode"] == expected["rcode"]
            assert sorted(map(str, actual["answers"])) == sorted(map(str, expected["answers"]))


def test_query_cannot_imitate_cache_key_of_another_network() -> None:
    server, _ = make_server(Registry().put(instance_on("web", "w1", *BOTH)))
    query(server, "10.1.0.20", WEB)
    packet = query_packet(WEB, edns=1232)
    [key] = server._cache.ready
    assert key == b"\0\0" + packet[2:]
    forged = packet[:2] + key
    assert all(b"\x0a\1\0\7" not in reply for reply, _ in server.serve([(forged, ("10.3.0.20", 53))]))


def test_client_table_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DNS_ASKERS_MAX", 10)
    server, _ = make_server(Registry().put(instance_on("web", "w1", *BOTH)))
    assert isinstance(server, NetworkResponder)
    for number in range(100):
        assert query(server, f"10.1.0.{number}", WEB) == ["10.1.0.7"]
        assert len(server._tags) <= 10


# Subnets of containers


TRACKING = DnsSettings(subnets_host="h1", networks={"blue": ("10.1.0.0/16",)})


def container_on(*interfaces: str, host: str = "h1", id: str = "w1") -> Instance:
    """Build an instance from interface addresses such as ``172.18.0.2/16``."""
    parsed = map(ipaddress.ip_interface, interfaces)
    return instance_on("web", id, *(f"{each.ip}@{subnet_name(host, each.network)}" for each in parsed))


@pytest.mark.parametrize("is_full_sync", [True, False])
@pytest.mark.parametrize("settings", [TRACKING, DnsSettings()], ids=["tracking", "other"])
def test_client_gets_the_address_on_its_subnet_or_else_the_first(settings: DnsSettings, is_full_sync: bool) -> None:
    specs = [
        container_on("172.18.0.2/16", "172.19.0.2/16"),
        container_on("10.5.0.3/24", "172.19.0.3/16", host="h2", id="w2"),
    ]
    server, zone = NetworkResponder(settings, "1"), Registry().zone(settings)
    list(zone.load(specs) if is_full_sync else map(zone.put_instance, specs))
    server.install(zone)
    resolver = Resolver("cluster.local", settings, lambda: Registry().put(*specs), lambda: False)
    second = "172.19.0.2" if settings.subnets_host else "172.18.0.2"
    for client, local in {
        "172.18.0.9": "172.18.0.2",
        "172.19.0.9": second,
        "10.1.0.9": "172.18.0.2",
        "::1": "172.18.0.2",
    }.items():
        for _ in range(3):  # general path, fast path, then cache
            assert sorted(query(server, client, WEB)) == ["10.5.0.3", local]
        assert sorted(answer["data"] for answer in resolver.query(WEB, "A", client)["answers"]) == ["10.5.0.3", local]


@pytest.mark.parametrize("interface", ["172.19.0.2/16", "fd00:1::2/64", "fd00:1111:2222:3333:4444:5555:6666:7777/126"])
def test_subnet_is_learned_once_from_its_name(interface: str) -> None:
    spec = container_on(interface)
    networks = Networks({}, "h1").with_subnets_of(spec)
    assert is_label(spec.networks[0])
    assert networks.match(ipaddress.ip_interface(interface).ip.packed) == spec.networks[0]
    assert networks.with_subnets_of(spec) is networks


def test_subnet_replaces_those_that_it_overlaps_but_no_configured_range() -> None:
    old, new = container_on("172.19.0.2/24"), container_on("172.19.0.2/16", "10.1.2.3/24")
    networks = Networks(TRACKING.networks, "h1").with_subnets_of(old).with_subnets_of(new)
    assert networks.names == ("blue", new.networks[0])


def test_malformed_subnet_is_ignored() -> None:
    [name] = container_on("172.19.0.2/16").networks
    assert Networks({}, "h1").with_subnets_of(instance_on("web", "w1", f"172.19.0.2@{name}0")).names == ()


def test_oldest_subnets_are_forgotten_so_that_each_network_has_a_tag() -> None:
    networks = Networks({}, "h1")
    for number in range(limits.SUBNETS_MAX + 1):
        networks = networks.with_subnets_of(container_on(f"172.19.{number}.2/24"))
    assert len(networks.names) == limits.SUBNETS_MAX < 256 - limits.NETWORKS_MAX
    assert networks.match(bytes((172, 19, 0, 9))) is None
