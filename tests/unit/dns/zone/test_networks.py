"""Clients on a network are told the addresses on it: who is where, what each is answered, that nothing is mixed up."""

from __future__ import annotations

import functools
import ipaddress
import mmap
import sys
from collections.abc import Callable, Sequence

import dnslib
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery import limits
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.protocol import codes, name
from discovery.dns.protocol.message import parse_query
from discovery.dns.server.edns_options import packed_address
from discovery.dns.server.network_responder import NetworkResponder, make_responder
from discovery.dns.server.responder import Responder
from discovery.dns.zone.catalog import Zone
from discovery.dns.zone.instance import visible_addresses
from discovery.dns.zone.networks import Networks
from discovery.dns.zone.settings import Settings
from discovery.model import Instance, Port, Service
from harness.fakes.dns_case import Registry, content, instance, query_packet

NETWORKS = {"blue": ("10.1.0.0/16", "fd01::/64"), "green": ("10.2.0.0/16", "10.1.9.0/24")}
SETTINGS = Settings(networks=NETWORKS, udp_max=4096)
CLIENTS = {"10.1.0.20": "blue", "fd01::20": "blue", "10.2.0.20": "green", "10.1.9.20": "green", "10.3.0.20": None}
WEB = "web.default.svc.cluster.local"


def server(registry: Registry) -> tuple[Responder, Zone]:
    made, zone = make_responder(SETTINGS, "1"), registry.zone(SETTINGS)
    made.install(zone)
    return made, zone


def on(service: str, id: str, *places: str, **fields: object) -> Instance:
    """An instance with addresses such as ``10.1.0.7@blue``."""
    pairs = [place.partition("@")[::2] for place in places]
    networks = tuple(network or None for _, network in pairs)
    spec = instance(service, id, *(address for address, _ in pairs), **fields)  # type: ignore[arg-type]
    return replace(spec, networks=networks if any(networks) else ())


def ask(host: Responder, client: str, asked: str, rtype: str = "A") -> list[str]:
    """Records of the answer to a datagram, then of ADDITIONAL."""
    packet = query_packet(asked, rtype, edns=1232)
    [(reply, _)] = host.serve([(packet, (client, 53))])
    message = dnslib.DNSRecord.parse(reply)
    assert message.header.rcode == 0, message
    return [str(one.rdata) for one in message.rr] + sorted(
        str(one.rdata) for one in message.ar if one.rtype != codes.OPT
    )


# Who is where


@pytest.mark.parametrize(
    ("client", "network"),
    [*CLIENTS.items(), ("::ffff:10.1.0.20", "blue"), ("fd01:0:0:1::1", None), ("fe80::1%eth0", None), ("", None)],
)
def test_a_client_is_on_the_network_with_the_longest_prefix(client: str, network: str | None) -> None:
    assert Networks(NETWORKS).match(packed_address((client,))) == network


ranges = st.one_of(
    st.tuples(st.integers(0, 2**32 - 1), st.sampled_from([0, 8, 24, 31, 32])).map(
        lambda pair: ipaddress.ip_network(pair, strict=False)
    ),
    st.integers(0, 32).map(lambda bits: ipaddress.ip_network((0x0A010203, bits), strict=False)),
    st.integers(0, 128).map(lambda bits: ipaddress.ip_network((0xFD010000 << 96, bits), strict=False)),
)


@given(st.lists(st.tuples(st.sampled_from("abc"), ranges), unique_by=lambda pair: pair[1]), st.data())
def test_networks_are_found_as_by_looking_at_each(parts: list[tuple[str, ipaddress.IPv4Network]], data: st.DataObject):
    known: dict[str, list[str]] = {}
    for network, part in parts:
        known.setdefault(network, []).append(str(part))
    spot = st.sampled_from([part.network_address for _, part in parts] or [ipaddress.ip_address("10.1.2.3")])
    client = data.draw(st.one_of(spot, st.ip_addresses()))
    holding = [(part.prefixlen, network) for network, part in parts if client in part]
    mapped = getattr(client, "ipv4_mapped", None)
    if mapped is None:
        assert Networks(known).match(client.packed) == (max(holding)[1] if holding else None)


# What is chosen


@pytest.mark.parametrize(
    ("places", "network", "chosen"),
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
def test_an_instance_shows_a_client_what_is_on_his_network(places: list[str], network: str, chosen: list[str]) -> None:
    assert list(visible_addresses(network, on("web", "w", *places))) == chosen


def naive(spec: Instance, network: str | None) -> tuple[str, ...]:
    """The same, in the words of docs/reference/dns.md."""
    if network is None:
        return spec.addresses
    pairs = list(zip(spec.addresses, spec.networks or [None] * len(spec.addresses), strict=True))
    shown = []
    for address, _ in pairs:
        family = [pair for pair in pairs if (":" in pair[0]) == (":" in address)]
        near = [one for one, where in family if where in (None, network)]
        if address in near or not near:
            shown.append(address)
    return tuple(shown)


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
def test_no_client_loses_a_family_or_the_order_and_what_is_the_same_is_not_copied(spec: Instance) -> None:
    for network in (None, "blue", "green", "nowhere"):
        shown = visible_addresses(network, spec)
        assert shown == naive(spec, network)
        assert {":" in one for one in shown} == {":" in one for one in spec.addresses}
        assert shown is spec.addresses or len(shown) < len(spec.addresses)


# What is answered


BOTH = ("10.1.0.7@blue", "10.2.0.7@green")


def test_every_kind_of_answer_shows_a_client_his_addresses() -> None:
    host, _ = server(
        Registry().put(
            on("web", "w1", *BOTH, "fd01::7@blue", "fd02::7@green", ports={"https": 443}),
            on("web", "w2", "10.2.0.8@green"),
        )
    )
    for _ in range(3):  # made in general, quickly, taken from the cache
        assert sorted(ask(host, "10.1.0.20", WEB)) == ["10.1.0.7", "10.2.0.8"]
        assert sorted(ask(host, "10.2.0.20", WEB)) == ["10.2.0.7", "10.2.0.8"]
        assert sorted(ask(host, "10.3.0.20", WEB)) == ["10.1.0.7", "10.2.0.7", "10.2.0.8"]
        assert ask(host, "10.1.0.20", WEB, "AAAA") == ask(host, "fd01::20", WEB, "AAAA") == ["fd01::7"]
        assert ask(host, "10.1.0.20", f"w1.{WEB}") == ["10.1.0.7"]
        assert ask(host, "10.1.0.20", f"_https._tcp.{WEB}", "SRV")[1:] == ["10.1.0.7", "fd01::7"]
        assert ask(host, "10.2.0.20", f"_https._tcp.{WEB}", "SRV")[1:] == ["10.2.0.7", "fd02::7"]
        hints = ask(host, "10.1.0.20", WEB, "HTTPS")
        assert "ipv4hint" not in hints[0] or "10.1.0.7" in hints[0]
        assert hints[1:] == ["10.1.0.7", "fd01::7"]
        assert "10.1.0.7" in ask(host, "10.1.0.20", "_https._tcp.default.svc.cluster.local", "PTR")
        assert "10.2.0.7" not in ask(host, "10.1.0.20", "_https._tcp.default.svc.cluster.local", "PTR")
        for client in CLIENTS:
            assert ask(host, client, "7.0.1.10.in-addr.arpa", "PTR") == [f"w1.{WEB}."], "an address has its name"


def test_the_hints_of_a_binding_are_those_addresses() -> None:
    host, _ = server(Registry().put(on("web", "w1", *BOTH, ports={"https": 443})))
    packet = query_packet(WEB, "HTTPS", edns=1232)
    for client, near, far in (("10.1.0.20", b"\x0a\1\0\7", b"\x0a\2\0\7"), ("10.2.0.20", b"\x0a\2\0\7", b"\x0a\1\0\7")):
        [(reply, _)] = host.serve([(packet, (client, 53))])
        assert near in reply
        assert far not in reply


def test_a_question_that_may_be_sent_on_is_its_clients() -> None:
    host, _ = server(Registry().put(on("web", "w1", *BOTH)))
    query = parse_query(query_packet(WEB))
    assert query is not None
    for client, data in (("10.1.0.20", b"\0\4\x0a\1\0\7"), ("10.2.0.20", b"\0\4\x0a\2\0\7")):
        query.client = packed_address((client,))
        assert host.resolve_locally(query).answer[0].data == [data]


def test_large_sets_are_kept_for_each_network_dealt_anew_and_never_mixed() -> None:
    host, _ = server(Registry().put(*(on("web", f"w{n}", f"10.1.0.{n}@blue", f"10.2.0.{n}@green") for n in range(20))))
    packet, clients = query_packet(WEB, edns=1232), ["10.1.0.20", "10.2.0.20"] * 32
    seen: dict[str, set[str]] = {"10.1.0.20": set(), "10.2.0.20": set()}
    for _ in range(12):
        slots = Slots([packet] * len(clients), clients)
        assert host.serve_slots(slots, len(clients)) == 0  # type: ignore[arg-type]
        for slot, client in enumerate(clients):
            records = [str(one.rdata) for one in dnslib.DNSRecord.parse(slots.reply(slot)).rr]
            assert {one[:5] for one in records} == {client[:5]}
            seen[client].add(records[0])
    assert len(host._cache) == 2
    assert host.cache_hits > 600, "most of 768 were ready"
    assert all(len(firsts) > limits.DNS_ANSWERS_DEFAULT / 10 for firsts in seen.values()), "not always the same begin"


def test_clients_of_one_64_may_be_on_different_networks() -> None:
    """A batch has only the first eight bytes of IPv6 addresses at hand as numbers."""
    near = replace(SETTINGS, networks={"blue": ("fd01::/112",), "green": ("fd01::1:0/112",)})
    host, registry = make_responder(near, "1"), Registry().put(on("web", "w1", *BOTH))
    host.install(registry.zone(near))
    clients, packet = ["fd01::7", "fd01::1:7"] * 3, query_packet(WEB)
    slots = Slots([packet] * 6, clients)
    assert host.serve_slots(slots, 6) == 0  # type: ignore[arg-type]
    found = [str(dnslib.DNSRecord.parse(slots.reply(slot)).rr[0].rdata) for slot in range(6)]
    assert found == ["10.1.0.7", "10.2.0.7"] * 3


def test_over_tcp_it_is_the_same() -> None:
    host, _ = server(Registry().put(on("web", "w1", *BOTH)))
    packet = query_packet(WEB)
    for client, address in (("10.1.0.20", "10.1.0.7"), ("10.2.0.20", "10.2.0.7")):
        assert str(dnslib.DNSRecord.parse(host.handle_message(packet, client) or b"").rr[0].rdata) == address


def test_the_name_of_an_instance_does_not_depend_on_who_asks() -> None:
    """It is the dashed address where the id is no label: that of the first address, not of the first that is shown."""
    host, _ = server(Registry().put(on("web", "a.b", *BOTH, ports={"http": 80})))
    for client in CLIENTS:
        assert "10-1-0-7" in ask(host, client, f"_http._tcp.{WEB}", "SRV")[0]
        assert ask(host, client, f"10-1-0-7.{WEB}")


def test_the_addresses_on_a_network_are_dealt_in_rotation() -> None:
    host, _ = server(Registry().put(*(on("web", f"w{n}", f"10.1.0.{n}@blue", f"10.2.0.{n}@green") for n in range(3))))
    firsts = [ask(host, "10.1.0.20", WEB)[0] for _ in range(7)][1:]
    assert sorted(firsts[:3]) == sorted(firsts[3:]) == ["10.1.0.0", "10.1.0.1", "10.1.0.2"]


def test_the_first_address_on_a_network_ends_what_was_ready_for_it() -> None:
    host, zone = server(Registry().put(on("web", "w1", "10.0.0.1")))
    for _ in range(3):
        assert ask(host, "10.1.0.20", WEB) == ask(host, "10.2.0.20", WEB) == ["10.0.0.1"]
    zone.put_instance(on("web", "w1", "10.0.0.1", "10.2.0.1@green"))
    for _ in range(3):
        assert ask(host, "10.1.0.20", WEB) == ["10.0.0.1"]
        assert sorted(ask(host, "10.2.0.20", WEB)) == ["10.0.0.1", "10.2.0.1"]
    zone.put_instance(on("web", "w1", "10.0.0.3"))
    assert ask(host, "10.2.0.20", WEB) == ["10.0.0.3"]


def test_an_address_may_come_to_be_on_another_network() -> None:
    host, zone = server(Registry().put(on("web", "w1", *BOTH)))
    assert ask(host, "10.1.0.20", WEB) == ["10.1.0.7"]
    zone.put_instance(on("web", "w1", "10.1.0.7@green", "10.2.0.7@blue"))
    assert ask(host, "10.1.0.20", WEB) == ["10.2.0.7"]


def test_what_is_not_ready_when_networks_come_is_shown_as_they_see_it_once_it_is_published() -> None:
    host, zone = server(Registry().put(on("web", "w1", *BOTH, status="not_ready"), on("web", "w2", *BOTH)))
    zone.drop_instance("default", "web", "w2")
    zone.put_service(Service("default", "web", publish_not_ready=True))
    assert ask(host, "10.1.0.20", WEB) == ["10.1.0.7"]
    zone, host = (
        Registry().put(on("web", "w1", "10.0.0.1", status="not_ready")).zone(SETTINGS),
        make_responder(SETTINGS, ""),
    )
    host.install(zone)
    zone.put_instance(on("web", "w2", *BOTH))
    zone.put_service(Service("default", "web", publish_not_ready=True))
    assert sorted(ask(host, "10.1.0.20", WEB)) == ["10.0.0.1", "10.1.0.7"]


def test_services_whose_addresses_are_the_same_for_all_are_held_once() -> None:
    _, zone = server(Registry().put(on("web", "w1", "10.1.0.7@blue"), on("db", "d1", *BOTH)))
    assert zone.find(b"default", b"web").network_views == {}  # type: ignore[union-attr]
    assert set(zone.find(b"default", b"db").network_views) == {"blue", "green"}  # type: ignore[union-attr]


def test_a_node_that_knows_no_networks_answers_everybody_with_all() -> None:
    host = make_responder(Settings(), "1")
    assert type(host) is Responder
    host.install(zone := Registry().put(on("web", "w1", *BOTH)).zone())
    assert sorted(ask(host, "10.1.0.20", WEB)) == ["10.1.0.7", "10.2.0.7"]
    assert zone.find(b"default", b"web").network_views == {}  # type: ignore[union-attr]


# That nothing is mixed up


class Slots:
    """A batch in memory, as the sockets hand it over, of these clients."""

    def __init__(self, packets: Sequence[bytes], clients: Sequence[str]) -> None:
        self.memory = mmap.mmap(-1, limits.DNS_UDP_BYTES_MAX * len(packets))
        self.starts = [limits.DNS_UDP_BYTES_MAX * slot + 2 for slot in range(len(packets))]
        self.sizes = [len(packet) for packet in packets]
        self.lengths = [99] * len(packets)
        self._clients = [ipaddress.ip_address(client).packed for client in clients]
        self.address_bytes = len(self._clients[0])
        for start, packet in zip(self.starts, packets, strict=True):
            self.memory[start - 2 : start - 2 + len(packet)] = packet

    def is_truncated(self, slot: int) -> bool:
        return False

    def address_prefixes(self, count: int) -> list[int]:
        return [int.from_bytes(client[:8], sys.byteorder) for client in self._clients[:count]]

    def client(self, slot: int) -> bytes:
        return self._clients[slot]

    def reply(self, slot: int) -> bytes:
        start = self.starts[slot] - 2
        return self.memory[start : start + self.lengths[slot]]


def as_all_see(registry: Registry, network: str | None) -> Registry:
    """A catalogue whose instances have no addresses but those that clients on a network are shown, by naive words."""
    made = Registry(settings=registry.settings, serial=registry.serial)
    for spec in registry.specs.values():
        made.put(replace(spec, addresses=naive(spec, network), networks=(), hostname=name.hostname(spec)))
    return made


services = st.one_of(
    st.builds(Service, st.just("default"), st.just("web"), publish_not_ready=st.booleans()),
    st.sampled_from([Service("default", "db", type="virtual", virtual_ips=("10.9.0.1",)), Service("default", "db")]),
)
drops = st.tuples(st.sampled_from(["web", "db"]), st.sampled_from(["10.w", "w1", "w2", "w3"]))
QUESTIONS = [
    query_packet(*asked.split(), edns=4096)
    for asked in (
        f"{WEB} A", f"{WEB} AAAA", f"{WEB} HTTPS", f"w1.{WEB} A", f"same.{WEB} A", f"_http._tcp.{WEB} SRV",
        WEB.replace("web", "db") + " A", "_http._tcp.default.svc.cluster.local PTR",
    )
]  # fmt: skip


def changed(registry: Registry, zone: Zone, step: object) -> None:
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
    """A server that answers all alike, each question anew in the general way."""
    made = Responder(Settings(udp_max=4096))
    made.install(registry.zone())
    return made.handle_message


read = functools.lru_cache(4096)(content)


@settings(max_examples=25, deadline=None)
@given(st.lists(st.one_of(instances, instances, instances, services, drops), min_size=8, max_size=16))
def test_ready_quick_or_general_each_client_is_answered_as_if_only_his_addresses_were_there(
    steps: list[object],
) -> None:
    registry = Registry()
    host, zone = server(registry)
    families = [[client for client in CLIENTS if (":" in client) == v6] * 3 for v6 in (False, True)]
    for step in steps:
        changed(registry, zone, step)
        plain = {network: general(as_all_see(registry, network)) for network in (None, "blue", "green")}
        for packet in QUESTIONS:
            expected = {network: content(ask_plain(packet)) for network, ask_plain in plain.items()}
            for clients in families:
                slots = Slots([packet] * len(clients), clients)
                assert host.serve_slots(slots, len(clients)) == 0  # type: ignore[arg-type]
                for slot, client in enumerate(clients):
                    assert read(slots.reply(slot)) == expected[CLIENTS[client]], client
    assert host.errors == 0


@settings(max_examples=40, deadline=None)
@given(st.lists(instances, max_size=8, unique_by=lambda spec: (spec.service, spec.id)), services)
def test_over_http_a_client_is_told_the_same(specs: list[Instance], service: Service) -> None:
    registry = Registry().put(*specs, service)
    ours = Resolver("cluster.local", SETTINGS, lambda: registry, lambda: False)
    for client, network in CLIENTS.items():
        seen = as_all_see(registry, network)
        plain = Resolver("cluster.local", Settings(), lambda seen=seen: seen, lambda: False)  # type: ignore[misc]
        for asked, rtype in ((WEB, "A"), (WEB, "AAAA"), (f"_http._tcp.{WEB}", "SRV"), (f"w1.{WEB}", "A")):
            found, expected = ours.query(asked, rtype, client), plain.query(asked, rtype)
            assert found["rcode"] == expected["rcode"]
            assert sorted(map(str, found["answers"])) == sorted(map(str, expected["answers"]))


def test_a_question_that_looks_like_the_key_of_another_network_is_not_answered_as_there() -> None:
    host, _ = server(Registry().put(on("web", "w1", *BOTH)))
    ask(host, "10.1.0.20", WEB)
    asked = query_packet(WEB, edns=1232)
    [key] = host._cache.ready
    assert key == b"\1" + asked[2:]
    forged = asked[:2] + key
    assert all(b"\x0a\1\0\7" not in reply for reply, _ in host.serve([(forged, ("10.3.0.20", 53))]))


def test_made_up_clients_fill_no_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DNS_ASKERS_MAX", 10)
    host, _ = server(Registry().put(on("web", "w1", *BOTH)))
    assert isinstance(host, NetworkResponder)
    for number in range(100):
        assert ask(host, f"10.1.0.{number}", WEB) == ["10.1.0.7"]
        assert len(host._tags) <= 10
