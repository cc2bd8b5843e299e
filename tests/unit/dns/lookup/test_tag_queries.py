"""Tag queries in the main zone."""

import itertools
import random
import struct
import tracemalloc

import dnslib
import pytest

from discovery.base.model import Policy, Service
from discovery.base.reserved_keys import catalog_names
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.protocol import name
from discovery.dns.server import cache
from discovery.dns.server.responder import Responder
from discovery.dns.zone import selector
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone
from harness.fakes.dns_case import ZONE, Case, Registry, check, instance, query_packet, responder
from harness.fakes.dns_selection import answer_shares

SUFFIX = f"default.svc.{ZONE}"
WEB = f"web.{SUFFIX}"
NXDOMAIN, NODATA = ("NXDOMAIN", []), ("NOERROR", [])


def registry() -> Registry:
    return Registry().put(
        instance("web", "a", "10.0.0.1", ports={"http": 80}, tags=("v1", "EU")),
        instance("web", "b", "10.0.0.2", "fd00::2", ports={"http": 81, "dns/udp": 53}, tags=("v2", "eu")),
        instance("web", "c", "10.0.0.3", tags=("v2", "us", "1.2.3", "_x")),
        instance("web", "d", "10.0.0.4", tags=("v3",), status="not_ready"),
        instance("web", "e", "db.example.com", tags=("named",)),
        Service("default", "vip", type="virtual", virtual_ips=("10.9.0.1",)),
        instance("vip", "a", "10.0.1.1", ports={"http": 80}, tags=("v1",)),
        instance(catalog_names.label("my_db"), "a", "10.0.2.1", tags=("v1",)),
    )


def outcome(reply: bytes | None) -> tuple[str, list[str]]:
    message = dnslib.DNSRecord.parse(reply)
    return dnslib.RCODE[message.header.rcode], sorted(str(record.rdata) for record in message.rr)


def found(*data: str) -> tuple[str, list[str]]:
    return "NOERROR", list(data)


CASES = {
    "v2._tag.web A": found("10.0.0.2", "10.0.0.3"),
    "V2._TAG.web AAAA": found("fd00::2"),
    "eu._tag.web A": found("10.0.0.1", "10.0.0.2"),
    "v2.eu._tag.web A": found("10.0.0.2"),
    "eu.v2.eu._tag.web A": found("10.0.0.2"),
    "v2.us._x.v2.us._x.v2.us._x._tag.web A": found("10.0.0.3"),
    "v2._tag.web SRV": found(f"0 1 53 b.{WEB}.", f"0 1 81 b.{WEB}."),
    "_http._tcp.eu._tag.web SRV": found(f"0 1 80 a.{WEB}.", f"0 1 81 b.{WEB}."),
    "_http._tcp.eu.v1._tag.web SRV": found(f"0 1 80 a.{WEB}."),
    "named._tag.web A": found("db.example.com."),
    "v1._tag.web AAAA": NODATA,
    "us._tag.web SRV": NODATA,
    "v1._tag.web TXT": NODATA,
    "_http._tcp.v1._tag.web A": NODATA,
    "_tag.web A": NODATA,
    "_tag.web ANY": NODATA,
    "_tcp.v1._tag.web SRV": NODATA,
    "_udp.v1._tag.web SRV": NXDOMAIN,
    "_http._tcp.us._tag.web SRV": NXDOMAIN,
    "_http._tcp._tag.web SRV": NXDOMAIN,
    "_tcp._tag.web A": NXDOMAIN,
    "a._http._tcp.v1._tag.web SRV": NXDOMAIN,
    "v1.v2._tag.web A": NXDOMAIN,
    "v3._tag.web A": NXDOMAIN,
    "v9._tag.web A": NXDOMAIN,
    "_tag.gone A": NXDOMAIN,
    "v1._tag.gone A": NXDOMAIN,
    "1.2.3._tag.web A": found("10.0.0.3"),
    "us.1.2.3.v2._tag.web A": found("10.0.0.3"),
    "2.3._tag.web A": NODATA,
    "3.us._tag.web ANY": NODATA,
    "3.v9._tag.web A": NXDOMAIN,
    "1.2._tag.web A": NXDOMAIN,
    "v1._tag.vip A": found("10.0.1.1"),
    "_http._tcp.v1._tag.vip SRV": found(f"0 1 80 a.vip.{SUFFIX}."),
    "v1._tag.my_db A": found("10.0.2.1"),
    "_tag.my_db A": NODATA,
    "v2._tag.my_db A": NXDOMAIN,
}


@pytest.mark.parametrize("question", CASES)
def test_tag_query_gets_the_same_answer_on_every_path(question: str) -> None:
    relative, rtype = question.split()
    server, packet = responder(registry()), query_packet(f"{relative}.{SUFFIX}", rtype)
    assert outcome(server.handle_message(packet)) == CASES[question]
    server.handle_datagram(query_packet(f"other.{SUFFIX}", rtype))  # creates the template of the fast path
    assert [outcome(server.handle_datagram(packet)) for _ in range(3)] == [CASES[question]] * 3
    result = Resolver(ZONE, DnsSettings(), registry, lambda: False).query(f"{relative}.{SUFFIX}", rtype)
    assert (result["rcode"], sorted(record["data"] for record in result["answers"])) == CASES[question]


def test_tagged_srv_has_the_addresses_of_its_targets() -> None:
    owner = f"_dns._udp.v2._tag.{WEB}"
    extra = f"b.{WEB}. 5 IN A 10.0.0.2\nb.{WEB}. 5 IN AAAA fd00::2"
    server = responder(registry())
    check(server, Case(f"{owner} SRV", f"{owner}. 5 IN SRV 0 1 53 b.{WEB}.", extra=extra))
    server.handle_datagram(query_packet(f"other.{SUFFIX}", "SRV"))
    packet = query_packet(owner, "SRV")
    assert server.handle_datagram(packet) == server.handle_message(packet)
    assert server._fast_path.noerror_count == 1


def test_tag_with_dots_can_be_one_label() -> None:
    question = name.to_wire((b"1.2.3", b"_tag", *name.from_text(WEB))) + struct.pack("!HH", 1, 1)
    reply = responder(registry()).handle_datagram(struct.pack("!6H", 1, 0, 1, 0, 0, 0) + question)
    assert reply is not None
    assert (reply[6:8], reply[-4:]) == (b"\0\1", bytes((10, 0, 0, 3)))


@pytest.mark.parametrize("seed", range(5))
def test_ancestors_of_existing_tag_names_exist(seed: int) -> None:
    rng = random.Random(seed)
    words = ["a", "b", "c"]
    tags = [[".".join(rng.choices(words, k=rng.randint(1, 3))) for _ in range(2)] for _ in range(3)]
    specs = [instance("web", f"w{n}", f"10.0.0.{n}", tags=tuple(own)) for n, own in enumerate(tags)]
    resolver = Resolver(ZONE, DnsSettings(), lambda: Registry().put(*specs), lambda: False)
    exists = {(): True}
    for labels in itertools.chain.from_iterable(itertools.product(words, repeat=size) for size in range(1, 5)):
        result = resolver.query(".".join([*labels, "_tag", WEB]), "A")
        exists[labels] = result["rcode"] == "NOERROR"
        assert exists[labels[1:]] or not exists[labels], labels
        spellings = {
            spec.addresses[0]: {
                ".".join(run) for size in range(1, 5) for run in itertools.product(spec.tags, repeat=size)
            }
            for spec in specs
        }
        expected = {address for address, texts in spellings.items() if ".".join(labels) in texts}
        assert {record["data"] for record in result["answers"]} == expected, labels


@pytest.mark.parametrize("relative", ["v9._tag.web", "x.y.z.v9._tag.web", "v9._tag.new", "x.y.z.v9._tag.new"])
def test_tag_nxdomain_ends_when_an_instance_matches(relative: str) -> None:
    server, packet = responder(registry()), query_packet(f"{relative}.{SUFFIX}")
    assert [outcome(server.handle_datagram(packet)) for _ in range(4)] == [NXDOMAIN] * 4
    assert isinstance(server.catalog, Zone)
    service = relative.rpartition(".")[2]
    server.catalog.put_instance(instance(service, "n", "10.0.0.9", tags=("v9", "x", "y", "z")))
    assert [outcome(server.handle_datagram(packet)) for _ in range(2)] == [found("10.0.0.9")] * 2
    server.catalog.drop_instance("default", service, "n")
    assert outcome(server.handle_datagram(packet)) == NXDOMAIN


def test_tag_query_rotates_evenly_from_the_cache() -> None:
    server = responder(Registry().put(*[instance("web", f"w{n}", f"10.0.0.{n}", tags=("v1",)) for n in range(5)]))
    shares = answer_shares(server.handle_datagram, query_packet(f"v1._tag.{WEB}"), 100)
    assert list(shares.values()) == [20] * 5
    assert server.cache_hits == 99


def test_tag_combinations_use_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "TAGGED_ENTRIES_MAX", 16)
    tags = tuple(f"t{number}" for number in range(12))
    specs = [instance("web", f"w{n}", f"10.0.{n >> 8}.{n & 255}", tags=tags) for n in range(400)]
    server = responder(Registry().put(*specs), DnsSettings(max_answers=2))
    packets = [query_packet(".".join([*some, "_tag", WEB])) for some in itertools.combinations(tags, 2)]
    server.handle_datagram(packets[0])
    tracemalloc.start()
    try:
        assert all(len(outcome(server.handle_datagram(packet))[1]) == 2 for packet in packets)
        allocated = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert allocated < selector.TAGGED_BYTES_MIN + len(specs) * selector.TAGGED_BYTES_PER_INSTANCE
    assert len(server._cache) == len(server._cache.ready) == 16


def test_pools_of_tag_combinations_stay_bounded_while_the_service_grows() -> None:
    tags = tuple(f"t{number}" for number in range(8))
    specs = [instance("web", f"w{n}", f"10.0.{n >> 8}.{n & 255}", tags=tags) for n in range(600)]
    server = responder(Registry().put(*specs[:65]))
    for some in itertools.combinations(tags, 2):
        server.handle_message(query_packet(".".join([*some, "_tag", WEB])))
    assert isinstance(server.catalog, Zone)
    for spec in specs[65:]:
        server.catalog.put_instance(spec)
    roster = server.catalog.find(b"default", b"web")
    assert roster is not None
    size = sum(pool.bytes for pool in roster.selector(server.catalog.origin)._tagged.values())
    assert 0 < size <= selector.TAGGED_BYTES_MIN + len(specs) * selector.TAGGED_BYTES_PER_INSTANCE


@pytest.mark.parametrize("size", [2, 12, 60])
def test_selectors_are_charged_to_the_index_budget(size: int) -> None:
    zone, server = Zone(Origin(ZONE, DnsSettings())), Responder(DnsSettings())
    server.install(zone)
    policy = Policy(("zone",), 1, False, True, (("v0", 5000), ("v1", 5000)))
    services = [f"s{number}" for number in range(120 // size)]
    for service in services:
        zone.put_service(Service("default", service, policy=policy))
        for n in range(size):
            tags = (f"v{n % 2}", f"1.{n}", "all")
            zone.put_instance(instance(service, f"w{n}", f"10.0.0.{n}", ports={"http": 80}, tags=tags, weight=n % 7))
        roster = zone.find(b"default", service.encode())
        assert roster is not None
        assert roster.published
    prefixes = ("", "all._tag.", "v0.all._tag.", "1.1._tag.")
    packets = [query_packet(f"{p}{s}.{SUFFIX}", t) for s in services for p in prefixes for t in ("A", "AAAA", "SRV")]
    before = zone.budget.bytes
    tracemalloc.start()
    try:
        for packet in packets:
            server.handle_message(packet)
        allocated = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert allocated <= zone.budget.bytes - before <= 4 * allocated
    zone.budget.clear()
    assert zone.budget.bytes == 0
