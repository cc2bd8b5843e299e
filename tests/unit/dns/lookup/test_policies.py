"""Selection policies in DNS: which instances are served, and how often."""

import itertools
import random
import struct
import tracemalloc
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

import dnslib
import pytest
from msgspec.structs import replace

from discovery.base.model import Instance, Policy, Service, host_name
from discovery.base.traffic import selection
from discovery.base.traffic.selection import TIERS, Position, select
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.protocol.cookies import Cookies
from discovery.dns.server.responder import Responder
from discovery.dns.zone import build, plan, selector, service
from discovery.dns.zone.packed import PACKED_UPDATES_MAX
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone
from harness.fakes.dns_case import ZONE, Registry, instance, query_packet, responder
from harness.fakes.dns_selection import answer_shares, selected_groups
from harness.scale import scaled

WEB = f"web.default.svc.{ZONE}"
HERE = DnsSettings(node="n1", locality="eu/a", consul_zone="consul")
CANARY = Policy(split=(("v1", 9000), ("v2", 1000)))


def web(policy: Policy | None, *specs: Instance, **fields: Any) -> Registry:
    return Registry().put(Service("default", "web", policy=policy, **fields), *specs)


def versions(first: int, second: int, **fields: Any) -> list[Instance]:
    """Return instances with the tags v1 and v2. The second number of an address is the version."""
    return [
        instance("web", f"v{v}-{n}", f"10.{v}.{n >> 8}.{n & 255}", f"fd00:{v}::{n + 1:x}", tags=(f"v{v}",), **fields)
        for v, size in ((1, first), (2, second))
        for n in range(size)
    ]


parse = lru_cache(1024)(dnslib.DNSRecord.parse)


def zone_of(server: Responder) -> Zone:
    assert isinstance(server.catalog, Zone)
    return server.catalog


def answers(server: Responder, question: str, queries: int = 50) -> set[frozenset[str]]:
    """Return the distinct answers to a question over UDP and TCP, regardless of the order of their records."""
    packet = query_packet(*question.split(), edns=4096)
    shares = answer_shares(server.handle_datagram, packet, queries) | answer_shares(server.handle_message, packet, 20)
    return set(map(frozenset, shares))


def sets(*groups: str) -> set[frozenset[str]]:
    return {frozenset(group.split(",") if group else ()) for group in groups}


def first_address(reply: bytes | None) -> bytes:
    """Return the data of the first answer record, faster than a parser."""
    assert reply is not None
    start = reply.index(0, 12) + 5 + 12
    return reply[start : start + reply[start - 1]]


def with_cookie(packet: bytes) -> bytes:
    return packet[:-2] + struct.pack("!HHH", 12, 10, 8) + b"abcdefgh"


# Which instances are served


def test_standby_is_served_only_without_a_primary_even_if_it_has_another_family() -> None:
    specs = [
        instance("web", "main", "10.0.0.1"),
        instance("web", "spare", "10.0.0.2", "fd00::2", priority=1, dns_ttl=1),
    ]
    server = responder(web(Policy(use_priority=True), *specs))
    assert (answers(server, f"{WEB} A"), answers(server, f"{WEB} AAAA")) == (sets("10.0.0.1"), sets(""))
    assert dnslib.DNSRecord.parse(server.handle_datagram(query_packet(WEB))).a.ttl == 5
    assert answers(server, f"spare.{WEB} A") == sets("10.0.0.2")
    zone_of(server).put_instance(replace(specs[0], status="not_ready"))
    assert (answers(server, f"{WEB} A"), answers(server, f"{WEB} AAAA")) == (sets("10.0.0.2"), sets("fd00::2"))


@pytest.mark.parametrize(
    ("first", "second", "a", "aaaa"),
    [
        ("10.0.0.1 fd00::1", "10.0.0.2", sets("10.0.0.1", "10.0.0.2"), sets("")),
        ("10.0.0.1", "fd00::2", sets("10.0.0.1"), sets("fd00::2")),
        ("10.0.0.1", "b.example.com", sets("10.0.0.1"), sets("")),
        ("a.example.com", "b.example.com", *[sets("a.example.com.", "b.example.com.")] * 2),
    ],
)
def test_split_never_alternates_between_data_and_nodata(first: str, second: str, a: object, aaaa: object) -> None:
    specs = [instance("web", tag, *text.split(), tags=(tag,)) for tag, text in (("v1", first), ("v2", second))]
    server = responder(web(CANARY, *specs))
    assert (answers(server, f"{WEB} A"), answers(server, f"{WEB} AAAA")) == (a, aaaa)


def test_split_uses_the_lowest_ttl_of_all_groups() -> None:
    first, second = versions(1, 1)
    server = responder(web(CANARY, first, replace(second, dns_ttl=2), instance("web", "other", "10.3.0.1", dns_ttl=1)))
    assert {dnslib.DNSRecord.parse(server.handle_datagram(query_packet(WEB))).a.ttl for _ in range(20)} == {2}


def test_policy_skips_browsing_and_virtual_addresses() -> None:
    specs = [instance("web", f"w{n}", f"10.0.0.{n}", ports={"http": 80}, priority=n, tags=("t",)) for n in (1, 2)]
    registry = web(Policy(use_priority=True), *specs)
    registry.queries["all"] = {"service": "web"}
    server = responder(registry, HERE)
    assert answers(server, f"_http._tcp.{WEB} PTR") == sets(f"w1._http._tcp.{WEB}.,w2._http._tcp.{WEB}.")
    assert answers(server, "all.query.consul A") == sets("10.0.0.1")
    assert answers(server, "2.0.0.10.in-addr.arpa PTR") == sets(f"w2.{WEB}.")
    zone_of(server).put_service(replace(registry.settings["default", "web"], type="virtual", virtual_ips=("10.9.0.1",)))
    assert answers(server, f"{WEB} A") == answers(server, "web.service.consul A") == sets("10.9.0.1")
    assert answers(server, f"t._tag.{WEB} A") == answers(server, "t.web.service.consul A") == sets("10.0.0.1")


def test_policy_applies_to_svcb_and_https() -> None:
    specs = [instance("web", f"w{n}", f"10.0.0.{n}", ports={"https": 443}, priority=n) for n in (1, 2)]
    server = responder(web(Policy(use_priority=True), instance("web", "portless", "10.0.0.9"), *specs))
    expected = responder(web(None, specs[0]))
    for owner, rtype in ((WEB, 64), (WEB, 65), (f"_https._tcp.{WEB}", 64)):
        packet = query_packet(owner)[:-4] + struct.pack("!HH", rtype, 1)
        reply = expected.handle_datagram(packet)
        assert reply is not None
        assert reply[7] == 1
        assert [server.handle_datagram(packet) for _ in range(3)] == [reply] * 3


def test_policy_applies_together_with_client_networks() -> None:
    specs = [
        instance("web", f"w{n}", f"10.1.0.{n}", f"10.2.0.{n}", networks=("blue", "green"), locality=locality)
        for n, locality in ((1, "eu/a"), (2, "eu/b"))
    ]
    settings = replace(HERE, networks={"blue": ("10.1.0.0/16",), "green": ("10.2.0.0/16",)})
    registry = web(Policy(prefer=("zone",)), *specs)
    server, zone = responder(Registry(), settings), registry.zone(settings)
    server.install(zone)

    def served(client: str) -> set[str]:
        replies = server.serve([(query_packet(WEB), (client, 53))] * 3)
        return {str(record.rdata) for reply, _ in replies for record in dnslib.DNSRecord.parse(reply).rr}

    assert [served(f"10.{n}.9.9") for n in (1, 2, 3)] == [{"10.1.0.1"}, {"10.2.0.1"}, {"10.1.0.1", "10.2.0.1"}]
    result = Resolver(ZONE, settings, lambda: registry, lambda: False).query(WEB, "A", "10.2.9.9")
    assert [record["data"] for record in result["answers"]] == ["10.2.0.1"]
    zone.drop_instance("default", "web", "w1")
    assert served("10.2.9.9") == {"10.2.0.2"}


def test_large_answer_is_filled_by_priority_after_the_weighted_first_record() -> None:
    specs = [instance("web", f"w{n}", f"10.0.{n % 2}.{n}", priority=n % 2, tags=("t",)) for n in range(80)]
    plain = responder(web(None, *specs))
    reply = dnslib.DNSRecord.parse(plain.handle_datagram(query_packet(f"t._tag.{WEB}")))
    assert reply.header.tc
    assert {record.rdata.data[2] for record in reply.rr} == {0}
    server = responder(web(Policy(use_weight=True), *specs), DnsSettings(max_answers=4))
    shares = answer_shares(server.handle_message, query_packet(WEB), 100)
    assert {len(set(answer)) for answer in shares} == {4}
    assert {data.split(".")[2] for answer in shares for data in answer[1:]} == {"0"}
    assert sum(share for answer, share in shares.items() if answer[0].startswith("10.0.1.")) == pytest.approx(50, abs=3)


def random_instance(rng: random.Random, number: int) -> Instance:
    v4, v6 = f"10.0.0.{number % 11}", f"fd00::{number + 1}"
    addresses = rng.choice([[v4], [v4], [v4, v6], [v4, f"10.0.1.{number}"], [v6], [f"h{number}.example"]])
    return instance(
        "web",
        f"w{number}",
        *addresses,
        ports=rng.choice([{}, {"": 9}, {"http": 80}, {"http": 80, "dns/udp": 53}]),
        tags=tuple(rng.sample(["v1", "v2", "v3", "EU"], rng.randint(0, 3))),
        priority=rng.choice([0, 0, 0, 1]),
        weight=rng.choice([0, 1, 5]),
        dns_ttl=rng.choice([None, None, None, 2, 3]),
        host=rng.choice(["", "n1", "n2"]),
        locality=rng.choice(["", "eu", "eu/a", "eu/b", "us/a"]),
        status=rng.choice(["ready", "ready", "ready", "not_ready", "draining"]),
    )


def random_settings(rng: random.Random) -> Service:
    split = rng.choice([(), (), (("v1", 5000), ("v2", 5000)), (("v1", 4000), ("v2", 0), ("v3", 6000))])
    prefer = tuple(tier for tier in TIERS if rng.random() < 0.4)
    policy = Policy(prefer, rng.choice([1, 1, 2]), rng.random() < 0.5, rng.random() < 0.5, split)
    return Service(
        "default", "web", policy=policy if rng.random() < 0.9 else None, publish_not_ready=rng.random() < 0.2
    )


def expected_addresses(groups: Sequence[Sequence[Instance]], rtype: str) -> list[list[tuple[Instance, str]]]:
    """Return the instances and the record data of each possible answer."""
    families = {
        family: [
            [(spec, a) for spec in group for a in spec.addresses if not host_name(spec) and (":" in a) == is_v6]
            for group in groups
        ]
        for family, is_v6 in (("A", False), ("AAAA", True))
    }
    if not any(map(any, families.values())):
        best = [[spec for spec in group if spec.priority == min(s.priority for s in group)] for group in groups]
        return [[(spec, f"{spec.addresses[0]}.")] for group in best for spec in group]
    if not all(families[rtype]) and any(map(all, families.values())):
        return [[]]
    return [group for group in families[rtype] if group] or [[]]


def expected_answers(
    registry: Registry, owner: str, rtype: str, tags: set[str]
) -> tuple[str, list[list[tuple[Instance, str]]]]:
    """Compute the RCODE and the possible answers with ``select``. The data of an SRV record is its target."""
    settings = registry.settings["default", "web"]
    specs = [spec for spec in registry.specs.values() if service.is_published(spec, settings)]
    specs = [spec for spec in specs if tags <= {tag.lower() for tag in spec.tags}]
    if owner.startswith("_http"):
        specs = [spec for spec in specs if any(port.name == "http" for port in spec.ports)]
    if not specs:
        return "NXDOMAIN", [[]]
    is_consul = owner.endswith("consul")
    candidates = [spec for spec in specs if spec.ports or is_consul] if rtype == "SRV" else []
    groups = select(candidates or specs, settings.policy, Position(HERE.node, HERE.locality), by_tag=bool(tags)).members
    if not candidates:
        possible = expected_addresses(groups, "A" if rtype == "SRV" else rtype)
        return "NOERROR", possible if rtype != "SRV" or all(map(host_name, itertools.chain(*groups))) else [[]]

    def target(spec: Instance) -> str:
        if host_name(spec):
            return f"{spec.addresses[0]}."
        packed = dnslib.AAAA(spec.addresses[0]) if ":" in spec.addresses[0] else dnslib.A(spec.addresses[0])
        return f"{bytes(packed.data).hex()}.addr.dc1.consul." if is_consul else f"{spec.id}.{WEB}."

    return "NOERROR", [[(spec, target(spec)) for spec in group] for group in groups]


QUESTIONS = [
    *[(WEB, rtype, set()) for rtype in ("A", "AAAA", "SRV")],
    *[(f"eu._tag.{WEB}", rtype, {"eu"}) for rtype in ("A", "AAAA", "SRV")],
    (f"_http._tcp.{WEB}", "SRV", set()),
    (f"v1.eu._tag.{WEB}", "A", {"v1", "eu"}),
    (f"_http._tcp.v2._tag.{WEB}", "SRV", {"v2"}),
    ("web.service.consul", "A", set()),
    ("_web._tcp.service.consul", "SRV", set()),
    ("v1.web.service.consul", "AAAA", {"v1"}),
    ("_web._eu.service.consul", "SRV", {"eu"}),
]


@pytest.mark.parametrize("seed", scaled([0, 3, 5, 6], range(8)))  # each pair of the limits below in all four states
def test_worker_answers_match_select_under_changes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(build, "INSTANCES_PER_STEP", 2)
    monkeypatch.setattr(build, "AT_ONCE_MAX", 2)
    if seed % 2:
        monkeypatch.setattr(service, "PACKED_INSTANCES_MAX", 0)
    if seed > 3:
        monkeypatch.setattr(selector, "CANDIDATES_PER_LOOKUP", 1)
    if seed % 4 > 1:
        monkeypatch.setattr(plan, "MERGED_MAX", 2)
    size = rng.choice([4, 8, 24])
    registry = Registry().put(random_settings(rng), *[random_instance(rng, number) for number in range(size)])
    server = responder(registry, replace(HERE, udp_max=4096))
    zone = zone_of(server)
    for _ in range(25):
        number, action = rng.randrange(size), rng.random()
        if action < 0.25:
            registry.put(settings := random_settings(rng))
            for _ in zone.prepare_service(settings, lambda: rng.random() < 0.5):
                pass
            zone.put_service(settings)
        elif action < 0.4:
            registry.specs.pop(("default", "web", f"w{number}"), None)
            zone.drop_instance("default", "web", f"w{number}")
        elif action < 0.9:
            registry.put(spec := random_instance(rng, number))
            zone.put_instance(spec)
        else:
            zone.budget.clear()
        for owner, rtype, tags in QUESTIONS:
            rcode, possible = expected_answers(registry, owner, rtype, tags)
            packet = query_packet(owner, rtype, edns=4096)
            replies = [server.handle_datagram(packet) for _ in range(12)] + [server.handle_message(packet)]
            distinct = {bytes(sorted(reply or b"")): reply for reply in replies}  # parse one rotation of each
            messages = [parse(reply) for reply in distinct.values()]
            assert {dnslib.RCODE[message.header.rcode] for message in messages} == {rcode}, (owner, rtype)
            served = {frozenset(str(record.rdata).split()[-1] for record in message.rr) for message in messages}
            expected = {frozenset(data for _, data in group) for group in possible}
            if any(record.rtype == dnslib.QTYPE.CNAME for record in messages[0].rr):
                assert served <= expected, (owner, rtype)
            else:
                assert served == expected, (owner, rtype)
                ttl = min([5, *(spec.dns_ttl or 5 for group in possible for spec, _ in group)])
                assert {record.ttl for message in messages for record in message.rr} <= {ttl}
    assert not server.errors
    assert server.cache_hits


# How often they are served


def test_selected_groups_reports_instances_and_shares() -> None:
    specs = versions(2, 1, ports={"http": 80})
    expected = {
        frozenset({"v1-0", "v1-1"}): pytest.approx(90, abs=0.3),
        frozenset({"v2-0"}): pytest.approx(10, abs=0.3),
    }
    settings = Service("default", "web", policy=CANARY)
    assert selected_groups(settings, specs, Position()) == expected
    assert selected_groups(settings, specs, Position(), port="http") == expected
    assert selected_groups(settings, specs, Position(), ["v2"]) == {frozenset({"v2-0"}): pytest.approx(100)}


def client(server: Responder, kind: str) -> Iterator[bytes | None]:
    """Yield the responses to the A queries of one kind of client."""
    zone, rng = zone_of(server), random.Random(1)
    a, aaaa, with_edns = query_packet(WEB), query_packet(WEB, "AAAA"), query_packet(WEB, edns=1232)
    variants = [a, with_edns, with_cookie(with_edns), query_packet(WEB.upper()), query_packet(WEB.title(), edns=4096)]
    for number in itertools.count():
        if kind.startswith("change") and number % int(kind[-1]) == 0:
            zone.put_instance(instance("web", "other", f"10.3.0.{number % 7}", weight=0))
        if kind == "rebuild":
            zone.budget.clear()
        if kind == "A and AAAA":
            server.handle_datagram(aaaa)
        if kind in ("tcp", "rebuild"):
            yield server.handle_message(a)
        else:
            yield server.handle_datagram(rng.choice(variants) if kind == "variants" else with_edns)


CLIENTS = ["udp", "tcp", "variants", "A and AAAA", "change 1", "change 3", "rebuild"]


@pytest.mark.parametrize("kind", CLIENTS)
@pytest.mark.parametrize("sizes", [(2, 1), (70, 10)])
def test_split_is_accurate_in_every_short_run(kind: str, sizes: tuple[int, int]) -> None:
    server = responder(web(CANARY, *versions(*sizes)), DnsSettings(max_answers=12))
    server.options.cookies = Cookies(bytes(16))
    server._sender = ("192.0.2.1", 53)
    canaries = [first_address(reply)[1] == 2 for reply in itertools.islice(client(server, kind), 600)]
    assert sum(canaries) / 6 == pytest.approx(10, abs=1)
    assert all(5 <= sum(canaries[start : start + 100]) <= 15 for start in range(500))


@pytest.mark.parametrize("kind", CLIENTS)
@pytest.mark.parametrize("copies", scaled([1, 20], [1, 3, 20]))
def test_first_record_follows_the_weights_of_instances(kind: str, copies: int) -> None:
    specs = [
        instance("web", f"w{weight}-{n}", *[f"10.{weight}.{n}.{a}" for a in range(addresses)], weight=weight)
        for weight, addresses in ((0, 1), (1, 3), (3, 1), (6, 2))
        for n in range(copies)
    ]
    server = responder(web(Policy(use_weight=True), *specs), DnsSettings(max_answers=24))
    queries = 3000 if kind in ("udp", "variants", "A and AAAA") else 400
    replies = list(itertools.islice(client(server, kind), queries))
    shares = Counter(first_address(reply)[1] for reply in replies)
    assert {weight: 100 * count / queries for weight, count in shares.items()} == pytest.approx(
        {1: 10, 3: 30, 6: 60}, abs=2
    )
    assert len({first_address(reply)[1::2] for reply in replies}) == 6  # each address of an instance comes first
    assert len({str(record.rdata) for record in dnslib.DNSRecord.parse(replies[0]).rr}) == min(24, 6 * copies)


def test_small_shares_and_weights_are_served() -> None:
    first, second = versions(1, 1)
    for policy, heavy, expected in (
        (Policy(split=(("v1", 9950), ("v2", 50))), 1, 0.5),
        (Policy(use_weight=True), 1000, 0.1),
    ):
        server = responder(web(policy, replace(first, weight=heavy), second))
        shares = answer_shares(server.handle_datagram, query_packet(WEB), 10_000)
        light = sum(share for answer, share in shares.items() if answer[0] == "10.2.0.0")
        assert light == pytest.approx(expected, abs=0.03)
        assert server.cache_hits == 9_999


def test_instances_that_all_have_weight_zero_share_evenly() -> None:
    server = responder(web(Policy(use_weight=True), *versions(2, 2, weight=0)))
    assert list(answer_shares(server.handle_datagram, query_packet(WEB), 400).values()) == pytest.approx(
        [25] * 4, abs=1
    )


@pytest.mark.parametrize("owner", [WEB, "web.service.consul"])
@pytest.mark.parametrize("size", [4, 9, 14, 15])
def test_every_instance_of_every_group_comes_first_equally_often(owner: str, size: int) -> None:
    server = responder(
        web(Policy(split=(("v1", 5000), ("v2", 5000))), *versions(size, size)),
        replace(HERE, max_answers=max(4, size - size % 2)),
    )
    packet = query_packet(owner)
    firsts = Counter(first_address(server.handle_datagram(packet)) for _ in range(400 * size))
    assert list(firsts.values()) == pytest.approx([200] * 2 * size, rel=0.15)
    assert server.cache_hits > 0.98 * 400 * size


def test_resolve_api_follows_split_and_weights() -> None:
    specs = [replace(spec, weight=weight) for spec, weight in zip(versions(2, 1), (1, 2, 1), strict=True)]
    registry = web(replace(CANARY, use_weight=True), *specs)
    resolver, firsts = Resolver(ZONE, HERE, lambda: registry, lambda: False), Counter[str]()
    for _ in range(400):
        firsts[resolver.query(WEB, "A")["answers"][0]["data"]] += 1
        resolver.query(WEB, "AAAA")
    assert firsts == pytest.approx({"10.1.0.0": 120, "10.1.0.1": 240, "10.2.0.0": 40}, abs=8)


def test_cname_follows_the_split() -> None:
    specs = [instance("web", tag, f"{tag}.example.com", tags=(tag,)) for tag in ("v1", "v2")]
    shares = answer_shares(responder(web(CANARY, *specs)).handle_datagram, query_packet(WEB), 300)
    assert shares == pytest.approx({("v1.example.com.",): 90, ("v2.example.com.",): 10}, abs=1)


@pytest.mark.parametrize(
    ("size", "packet"),
    [(40, query_packet(WEB)), *[(size, with_cookie(query_packet(WEB, edns=512))) for size in (26, 27, 28, 29)]],
    ids=lambda value: str(value) if isinstance(value, int) else "",
)
def test_split_holds_if_only_one_group_fits_in_a_datagram(size: int, packet: bytes) -> None:
    server = responder(web(CANARY, *versions(size, 2)))
    server.options.cookies = Cookies(bytes(16))
    canaries = 0
    for _ in range(300):
        [(reply, _)] = server.serve([(packet, ("192.0.2.1", 53))])
        canaries += first_address(server.handle_message(packet, "192.0.2.1") if reply[2] & 2 else reply)[1] == 2
    assert canaries / 3 == pytest.approx(10, abs=2)


# Cost


def test_change_in_a_large_service_visits_only_that_instance(monkeypatch: pytest.MonkeyPatch) -> None:
    specs = [replace(spec, tags=(*spec.tags, spec.id, "all")) for spec in versions(600, 300)]
    server = responder(web(replace(CANARY, use_weight=True, prefer=("host",)), *specs), HERE)
    packets = [query_packet(owner, edns=4096) for owner in (WEB, f"all._tag.{WEB}")]
    for packet in packets:
        server.handle_datagram(packet)
    visited, profile = [], selection.profile
    monkeypatch.setattr(selection, "profile", lambda spec, *rest: visited.append(spec.id) or profile(spec, *rest))
    for host in ("n1", "n2"):
        zone_of(server).put_instance(replace(specs[0], host=host))
        shares = answer_shares(server.handle_message, packets[1], 5)
        assert {len(answer) for answer in shares if answer[0].startswith("10.1.")} == {1 if host == "n1" else 100}
    policy = Policy(("host",), use_weight=True, split=(("v1", 1), ("v2", 9999)))
    zone_of(server).put_service(Service("default", "web", policy=policy))
    assert first_address(server.handle_datagram(packets[0]))[1] == 2
    assert visited == [specs[0].id] * 2


def test_change_in_a_small_service_visits_only_that_instance(monkeypatch: pytest.MonkeyPatch) -> None:
    specs = versions(5, 5)
    server = responder(web(Policy(split=(("v1", 10_000),)), *specs))
    zone = zone_of(server)
    server.handle_datagram(query_packet(WEB))
    visited, profile = [], selection.profile
    monkeypatch.setattr(selection, "profile", lambda spec, *rest: visited.append(spec.id) or profile(spec, *rest))
    sizes = []
    for number in range(3 * (PACKED_UPDATES_MAX + 1)):
        zone.put_instance(replace(specs[0], addresses=(f"10.9.0.{number}",)))
        assert bytes((10, 9, 0, number)) in (server.handle_datagram(query_packet(WEB)) or b"")
        sizes.append(zone.budget.bytes)
    assert visited.count(specs[1].id) == 3
    assert max(sizes) < 3 * min(sizes)


def test_new_tag_combination_of_a_large_service_is_built_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selector, "CANDIDATES_PER_LOOKUP", 50)
    specs = [replace(spec, tags=(*spec.tags, "a", "b")) for spec in versions(1000, 1)]
    server = responder(web(CANARY, *specs), DnsSettings(max_answers=4))
    added, extend = [], selector._Cell.extend
    monkeypatch.setattr(selector._Cell, "extend", lambda cell, alike: added.extend(alike) or extend(cell, alike))
    packet, served, canaries = query_packet(f"a.b._tag.{WEB}"), set(), 0
    for number in range(1500):
        added.clear()
        reply = server.handle_message(packet) or b""
        assert len(added) <= 52
        canaries += first_address(reply)[1] == 2
        served.update(reply[start : start + 4] for start in range(len(packet) + 12, len(reply), 16))
        if number == 99:
            assert canaries == pytest.approx(10, abs=2)
    assert len(served) == len(specs)


def test_weights_hold_while_a_pool_grows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selector, "CANDIDATES_PER_LOOKUP", 2)
    specs = [replace(spec, tags=("a",), weight=100 if "v2" in spec.tags else 1) for spec in versions(2000, 5)]
    server = responder(web(Policy(use_weight=True), *specs), DnsSettings(max_answers=4))
    heavy = [first_address(server.handle_message(query_packet(f"a._tag.{WEB}")))[1] == 2 for _ in range(200)]
    assert sum(heavy) / 2 == pytest.approx(20, abs=3)


@pytest.mark.parametrize("seed", range(4))
def test_growing_pool_serves_only_selected_instances_under_changes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selector, "CANDIDATES_PER_LOOKUP", 1)
    rng, policy = random.Random(seed), Policy(("zone",), 2 + 10 * seed, use_priority=True)

    def random_spec(number: int) -> Instance:
        return instance(
            "web",
            f"w{number}",
            f"10.0.0.{number % (3 if seed == 3 else 250)}",
            priority=int(rng.random() < 0.5),
            tags=tuple(tag for tag in "abc" if rng.random() < 0.8),
            locality=rng.choice(["eu/a", "eu/b"]),
        )

    specs = {number: random_spec(number) for number in range(200)}
    server = responder(web(policy, *specs.values()), replace(HERE, max_answers=4))
    for _ in range(100):
        number = rng.randrange(200)
        specs[number] = random_spec(number)
        zone_of(server).put_instance(specs[number])
        tags = rng.sample("abc", 2)
        candidates = [spec for spec in specs.values() if set(tags) <= set(spec.tags)]
        [members] = select(candidates, policy, Position(HERE.node, HERE.locality), by_tag=True).members
        expected = {spec.addresses[0] for spec in members}
        reply = dnslib.DNSRecord.parse(server.handle_datagram(query_packet(".".join([*tags, "_tag", WEB]))))
        served = {str(record.rdata) for record in reply.rr}
        assert served <= expected
        assert len(served) == min(4, len(expected))
    assert not server.errors


@pytest.mark.parametrize("steps", [0, 2, 100])
def test_large_service_is_classified_outside_queries(steps: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build, "INSTANCES_PER_STEP", 64)
    monkeypatch.setattr(build, "AT_ONCE_MAX", 128)
    specs = [replace(spec, priority=int(spec.tags == ("v1",))) for spec in versions(255, 1)]
    server = responder(web(Policy(use_priority=True), *specs), DnsSettings(max_answers=1))
    visited, profile = [], selection.profile
    monkeypatch.setattr(selection, "profile", lambda spec, *rest: visited.append(spec.id) or profile(spec, *rest))
    assert first_address(server.handle_message(query_packet(WEB)))[1] == 2
    assert not visited
    settings, time_left = Service("default", "web", policy=Policy(split=(("v1", 10_000),))), iter([True] * steps)
    for _ in zone_of(server).prepare_service(settings, lambda: next(time_left, False)):
        assert first_address(server.handle_message(query_packet(WEB)))[1] == 2
    assert len(visited) == min(256, 64 * steps)
    zone_of(server).put_service(settings)
    added, extend = [], selector._Cell.extend
    monkeypatch.setattr(selector._Cell, "extend", lambda cell, alike: added.extend(alike) or extend(cell, alike))
    assert first_address(server.handle_message(query_packet(WEB)))[1] == 1
    assert len(added) == max(0, 256 - 64 * steps)
    assert len(visited) == 256


@pytest.mark.parametrize("policy", [Policy(use_priority=True), CANARY, replace(CANARY, use_weight=True)])
def test_cache_counts_the_memory_of_planned_responses(policy: Policy) -> None:
    registry = Registry()
    for number in range(100):
        registry.put(Service("default", f"s{number}", policy=policy))
        registry.put(*[replace(spec, service=f"s{number}") for spec in versions(5, 5, priority=1)[2:]])
    server = responder(registry)
    packets = [query_packet(f"s{number}.default.svc.{ZONE}") for number in range(100)]
    tracemalloc.start()
    try:
        for packet in packets:
            server.handle_datagram(packet)
        zone_of(server).budget.clear()
        size, with_cache = server._cache.size, tracemalloc.get_traced_memory()[0]
        server._cache.clear()
        freed = with_cache - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0.9 * freed <= size <= 1.4 * freed
