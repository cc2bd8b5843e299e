"""Several sites in DNS: failover, the cluster set, and sites and mirrored nodes in the Consul zone."""

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import dnslib
import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.errors import InvalidInput
from discovery.base.model import Instance, Mirror, MirroredCheck, Policy, Service
from discovery.base.naming import sites, static_records
from discovery.cluster.feed import catalog_keys
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.server.responder import Responder
from discovery.dns.zone import service
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone
from harness.fakes.dns_case import ZONE, Case, Registry, check, instance, query_packet, responder
from harness.scale import scaled

WEB = f"web.default.svc.{ZONE}"
SET = "web.default.svc.clusterset.local"
ALIAS = f"www.{ZONE}"
HERE = DnsSettings(consul_zone="consul", datacenter="Home", locality="eu/a", udp_max=4096, txt_meta="rack")
SITES = ("east", "north", "west")
Outcome = tuple[str, frozenset[str]]
"""An RCODE, and the data of the answer. An SRV record is represented by its target."""
NXDOMAIN: Outcome = ("NXDOMAIN", frozenset())
NODATA: Outcome = ("NOERROR", frozenset())
REFUSED: Outcome = ("REFUSED", frozenset())


def at(site: str, id: str, *addresses: str, service: str = "web", **fields: Any) -> Instance:
    """Return an instance at a site, or a local one if the site is empty."""
    if site:
        fields = {"namespace": f"default@{site}", "mirror": Mirror(f"cluster/{site}"), **fields}
    return instance(service, id, *addresses, **fields)


def failing_over(*failover: str, **fields: Any) -> Service:
    return Service("default", "web", policy=Policy(failover=failover), **fields)


def found(*data: str) -> Outcome:
    return "NOERROR", frozenset(data)


def outcome(reply: bytes | None) -> Outcome:
    message = dnslib.DNSRecord.parse(reply)
    return dnslib.RCODE[message.header.rcode], frozenset(str(record.rdata).split()[-1] for record in message.rr)


def ask(server: Responder, name: str, rtype: str = "A") -> Outcome:
    return outcome(server.handle_datagram(query_packet(name, rtype, edns=4096)))


def ask_api(registry: Registry, name: str, rtype: str = "A", settings: DnsSettings = HERE) -> Outcome:
    result = Resolver(ZONE, settings, lambda: registry, lambda: False).query(name, rtype)
    return result["rcode"], frozenset(record["data"].split()[-1] for record in result["answers"])


def zone_of(server: Responder) -> Zone:
    assert isinstance(server.catalog, Zone)
    return server.catalog


# A reference model


class Model:
    """The expected answers for the service ``web``, computed from the registry without any index."""

    def __init__(self, registry: Registry) -> None:
        self.registry = registry
        self.policy = registry.settings.get(("default", "web"), Service("default", "web")).policy
        self.has_zone = bool(registry.all_sites() or registry.stale_sites or (self.policy and self.policy.failover))

    def ready(self, site: str, tag: str = "", port: str = "") -> list[Instance]:
        records = self.registry.instances(f"default@{site}" if site else "default", "web").values()
        specs = [record.spec for record in records if record.spec.status == "ready"]
        return [s for s in specs if (not tag or tag in s.tags) and (not port or port in [p.name for p in s.ports])]

    def order(self) -> list[str]:
        listed = self.policy.failover if self.policy else ()
        named = [
            site for entry in listed for site in ([s for s in SITES if s not in listed] if entry == "*" else [entry])
        ]
        stale = self.registry.stale_sites
        return [site for site in named if site not in stale] + [site for site in named if site in stale]

    def selected(self, tag: str = "", port: str = "") -> tuple[str, Sequence[Instance]]:
        for site in ("", *self.order()):
            if candidates := self.ready(site, tag, port):
                best = min(spec.priority for spec in candidates)
                return site, [
                    s for s in candidates if not (self.policy and self.policy.use_priority) or s.priority == best
                ]
        return "", []

    def listed(self, site: str, tag: str = "", port: str = "") -> Sequence[Instance]:
        """Return the instances of a site in a flat list, which has no local standby."""
        candidates = self.ready(site, tag, port)
        return self.selected(tag, port)[1] if candidates and not site else candidates

    def cases(self) -> Iterator[tuple[str, str, Outcome]]:
        """Yield names, types and their outcomes."""
        for name, tag in (
            (WEB, ""),
            (f"v2._tag.{WEB}", "v2"),
            ("web.service.consul", ""),
            ("v2.web.service.consul", "v2"),
        ):
            yield name, "A", addresses(self.selected(tag)[1])
        has_alias = ("default", "web") in self.registry.settings
        yield ALIAS, "A", addresses(self.selected()[1]) if has_alias else NXDOMAIN
        for name, tag in ((f"_grpc._tcp.{WEB}", ""), (f"_grpc._tcp.v2._tag.{WEB}", "v2")):
            site, specs = self.selected(tag, "grpc")
            yield (
                name,
                "SRV",
                names([f"{spec.id}.{site}._site.{WEB}." if site else f"{spec.id}.{WEB}." for spec in specs]),
            )
        yield f"a.{WEB}", "A", addresses([spec for spec in self.ready("") if spec.id == "a"])
        yield "web.default@east.svc.cluster.local", "A", NXDOMAIN
        yield "1.1.0.10.in-addr.arpa", "PTR", NXDOMAIN
        east = self.ready("east")
        yield f"a.east._site.{WEB}", "A", addresses([s for s in east if s.id == "a" and "east" in self.order()])
        yield "web.service.east.consul", "A", addresses(east)
        yield "_web._v2.service.east.dc.consul", "A", addresses(self.ready("east", "v2"))
        preferred = sorted(["west", "east"], key=self.registry.stale_sites.__contains__)
        yield "q.query.consul", "A", addresses(next(filter(None, [self.listed(s, "v2") for s in ("", *preferred)]), []))
        everywhere = [spec for site in ("", *SITES) for spec in self.listed(site)]
        targets = [
            f"{spec.id}.{site or 'home'}.{SET}." for site in ("", *SITES) for spec in self.listed(site, "", "grpc")
        ]
        for name, rtype, expected in (
            (SET, "A", addresses(everywhere)),
            (SET, "AAAA", NODATA if everywhere else NXDOMAIN),
            (f"_grpc._tcp.{SET}", "SRV", names(targets)),
            (f"a.east.{SET}", "A", addresses([spec for spec in east if spec.id == "a"])),
            (f"east.{SET}", "A", NODATA if east else NXDOMAIN),
        ):
            yield name, rtype, expected if self.has_zone else REFUSED


@pytest.mark.parametrize("name", ["web.service.east.consul", SET])
def test_other_site_leaves_out_weight_0(name: str) -> None:
    registry = Registry().put(at("east", "a", "10.0.1.1"), at("east", "b", "10.0.1.2", weight=0))
    reply = responder(registry, HERE).handle_datagram(query_packet(name, "A"))
    assert outcome(reply) == found("10.0.1.1")


def names(data: Sequence[str]) -> Outcome:
    return found(*data) if data else NXDOMAIN


def addresses(specs: Sequence[Instance]) -> Outcome:
    return names([spec.addresses[0] for spec in specs])


def change(rng: random.Random, registry: Registry, zone: Zone) -> None:
    """Apply one random change to the registry and to the zone."""
    site, id, draw = rng.choice(("", "", *SITES)), rng.choice("ab"), rng.random()
    if draw < 0.35:
        spec = at(
            site,
            id,
            f"10.0.{('', *SITES).index(site)}.{rng.randrange(1, 4)}",
            "10.9.9.9",
            networks=("blue", "red"),
            ports=rng.choice([{"grpc": 81}, {"http": 80}]),
            tags=rng.choice([(), ("v2",)]),
            status=rng.choice(["ready", "ready", "ready", "not_ready"]),
            priority=rng.randrange(2),
        )
        spec = spec if zone.origin.settings.networks else replace(spec, addresses=spec.addresses[:1], networks=())
        registry.put(spec)
        zone.put_instance(spec)
    elif draw < 0.7:
        key = (sites.mirror_namespace("default", site) if site else "default", "web", id)
        registry.specs.pop(key, None)
        zone.drop_instance(*key)
    elif draw < 0.85 and site:
        key = f"sync/cluster/{site}/stale"
        registry.stale_sites ^= {site}
        mark = catalog_keys.dns_instance(key, b"{}")
        assert mark is not None
        _ = zone.put_instance(mark) if site in registry.stale_sites else zone.drop_instance("", mark.service, key)
    elif draw < 0.98:
        failover = rng.choice([(), ("east",), ("west", "east"), ("*",), ("west", "*"), ("north", "*")])
        policy = Policy(use_priority=rng.random() < 0.5, failover=failover)
        settings = Service("default", "web", policy=policy, aliases=(ALIAS,))
        registry.put(settings)
        list(zone.prepare_service(settings, lambda: True))
        zone.put_service(settings)
    else:
        registry.settings.pop(("default", "web"), None)
        zone.set_service("default", "web", None)
        list(zone.republish())


@pytest.mark.parametrize("variant", ["packed", "resident", "networks"])
@pytest.mark.parametrize("seed", range(scaled(1, 20)))
def test_cached_answers_match_model_under_changes(seed: int, variant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if variant == "resident":
        monkeypatch.setattr(service, "PACKED_INSTANCES_MAX", 0)
    settings = replace(HERE, networks={"blue": ("127.0.0.0/8",)}) if variant == "networks" else HERE
    rng = random.Random(f"{seed} {variant}")
    registry = Registry(queries={"q": {"service": "web", "tags": ["v2"], "datacenters": ["West", "east"]}})
    server, zone = NetworkResponder(settings, ""), registry.zone(settings)
    resolver = Resolver(ZONE, settings, lambda: registry, lambda: False)
    server.install(zone)
    packets = {case[:2]: query_packet(*case[:2], edns=4096) for case in Model(registry).cases()}
    outcomes: dict[bytes, Outcome] = {}
    served_by: Counter[str] = Counter()
    for step in range(scaled(75, 150)):
        origin = zone.origin
        change(rng, registry, zone)
        if zone.origin is not origin:
            server.install(zone)
        model = Model(registry)
        served_by[model.selected()[0]] += 1
        for name, rtype, expected in model.cases():
            for reply, _ in server.serve([(packets[name, rtype], ("127.0.0.1", 53))] * 3):
                actual = outcomes.get(reply) or outcomes.setdefault(reply, outcome(reply))
                assert actual == expected, (step, name, rtype, registry)
            if step % 10 == 0:
                result = resolver.query(name, rtype, "127.0.0.1")
                data = frozenset(record["data"].split()[-1] for record in result["answers"])
                assert (result["rcode"], data) == expected, (step, name, rtype, registry)
    assert len(served_by) > 1
    assert server.cache_hits > server.general_queries / 4
    assert (server.errors, server.dropped) == (0, 0)


# Failover


def test_failover_answers_are_cached_and_other_sites_do_not_invalidate_them() -> None:
    server = responder(Registry().put(failing_over("east"), at("east", "a", "10.0.1.1"), at("west", "a", "10.0.2.1")))
    assert ask(server, WEB) == found("10.0.1.1")
    zone_of(server).put_instance(at("west", "b", "10.0.2.2"))
    assert (ask(server, WEB), server.cache_hits) == (found("10.0.1.1"), 1)


def test_local_policy_and_ttl_apply_to_the_failover_site() -> None:
    specs = [at("east", f"w{n}", f"10.0.1.{n}", locality=place) for n, place in enumerate(["eu/a", "eu/b"])]
    policy = Policy(prefer=("zone",), failover=("*",))
    server = responder(Registry().put(Service("default", "web", dns_ttl=2, policy=policy), *specs), HERE)
    check(server, Case(f"{WEB} A", f"{WEB}. 2 IN A 10.0.1.0"))
    assert ask(server, "web.service.east.consul") == ask(server, SET) == found("10.0.1.0", "10.0.1.1")


def test_record_type_does_not_choose_the_site() -> None:
    remote = at("east", "a", "fd00::1", ports={"https": 443})
    server = responder(Registry().put(failing_over("east"), at("", "a", "10.0.0.1"), remote))
    assert ask(server, WEB, "AAAA") == ask(server, WEB, "SRV") == ask(server, WEB, "HTTPS") == NODATA
    assert ask(server, f"_https._tcp.{WEB}", "SRV") == found(f"a.east._site.{WEB}.")
    assert ask(server, f"_tcp.{WEB}") == ask(server, f"_site.{WEB}") == NODATA
    assert ask(server, f"_udp.{WEB}") == ask(server, f"west._site.{WEB}") == NXDOMAIN
    assert ask(server, f"east._site.{WEB}", "AAAA") == found("fd00::1")


def test_virtual_service_fails_over_only_in_tag_queries() -> None:
    settings = failing_over("east", type="virtual", virtual_ips=("10.96.0.1",))
    server = responder(Registry().put(settings, at("east", "a", "10.0.1.1", tags=("v2",), ports={"http": 80})), HERE)
    assert ask(server, WEB) == ask(server, "web.service.consul") == found("10.96.0.1")
    assert ask(server, f"_http._tcp.{WEB}", "SRV") == NXDOMAIN
    assert ask(server, f"v2._tag.{WEB}") == ask(server, "v2.web.service.consul") == found("10.0.1.1")


def test_mirrors_have_no_browsing_records() -> None:
    server = responder(Registry().put(failing_over("east"), at("east", "a", "10.0.1.1", ports={"http": 80})))
    assert ask(server, f"_http._tcp.{WEB}", "PTR") == NODATA
    for name in (f"_http._tcp.default.svc.{ZONE}", f"a._http._tcp.{WEB}", f"default@east.svc.{ZONE}"):
        assert ask(server, name, "PTR") == NXDOMAIN


@pytest.mark.parametrize(("zone", "label"), [(ZONE, "i-"), (f"{'z' * 50}.local", "")])
def test_srv_target_that_is_too_long_uses_unique_label_or_is_omitted(zone: str, label: str) -> None:
    namespace, name, site = "n" * 63, "s" * 63, "e" * 63
    spec = instance(name, "h" * 63, "10.0.1.1", ports={"http": 80}, namespace=f"{namespace}@{site}")
    server = responder(Registry().put(Service(namespace, name, policy=Policy(failover=("*",))), spec), zone=zone)
    for domain, start in ((zone, label), ("clusterset.local", "i-")):
        rcode, targets = ask(server, f"{name}.{namespace}.svc.{domain}", "SRV")
        assert (rcode, [target[:2] for target in targets]) == ("NOERROR", [start] if start else [])
        assert all(ask(server, target) == found("10.0.1.1") for target in targets)
    assert server.errors == 0


def test_full_sync_gives_the_same_zone_as_changes() -> None:
    node = Mirror("consul/old", "n9", "10.9.0.9")
    specs = [*(at("east", f"w{n}", f"10.0.1.{n}") for n in range(70)), at("west", "a", "10.0.2.1")]
    zone = Zone(Origin(ZONE, HERE))
    zone.put_service(failing_over("west"))
    list(zone.load([*specs, at("", "a", "10.9.0.9", service="db", mirror=node)]))
    server = NetworkResponder(HERE, "")
    server.install(zone)
    assert (ask(server, WEB), ask(server, SET)) == (found("10.0.2.1"), addresses(specs))
    assert ask(server, "n9.node.consul") == found("10.9.0.9")


# The cluster set

SOA = "clusterset.local. 1 IN SOA ns.dns.clusterset.local. hostmaster.clusterset.local. 1 7200 1800 86400 1"
CLUSTERSET_CASES = [
    Case("dns-version.clusterset.local TXT", 'dns-version.clusterset.local. 28800 IN TXT "1.0.0"'),
    Case("clusterset.local SOA", SOA.replace(". 1 IN", ". 5 IN")),
    Case(
        "clusterset.local NS",
        "clusterset.local. 5 IN NS ns.dns.clusterset.local.",
        extra="ns.dns.clusterset.local. 5 IN A 192.0.2.53",
    ),
    Case("ns.dns.clusterset.local A", "ns.dns.clusterset.local. 5 IN A 192.0.2.53"),
    Case(f"{SET} A", f"{SET}. 3 IN A 10.0.0.1\n{SET}. 3 IN A 10.0.1.1"),
    Case(f"{SET} AAAA", f"{SET}. 3 IN AAAA fd00::1"),
    Case(f"a.home.{SET} A", f"a.home.{SET}. 5 IN A 10.0.0.1"),
    *(
        Case(
            f"{name} SRV",
            f"{name}. 3 IN SRV 0 1 80 a.home.{SET}.\n{name}. 3 IN SRV 0 1 81 a.east.{SET}.",
            extra=f"a.home.{SET}. 5 IN A 10.0.0.1\na.east.{SET}. 3 IN A 10.0.1.1\na.east.{SET}. 3 IN AAAA fd00::1",
        )
        for name in (SET, f"_http._tcp.{SET}")
    ),
    Case("db.shop.svc.clusterset.local A", "db.shop.svc.clusterset.local. 5 IN CNAME db.example."),
    *(
        Case(f"{name}clusterset.local A", authority=SOA)
        for name in ("", "svc.", "dns.", "shop.svc.", "_tcp.web.default.svc.", "_http._tcp.web.default.svc.")
    ),
    *(
        Case(f"{name} A", rcode="NXDOMAIN", authority=SOA)
        for name in ("x.clusterset.local", "x.svc.clusterset.local", f"a.{SET}", f"b.east.{SET}", f"x.a.east.{SET}")
    ),
]


@pytest.mark.parametrize("case", CLUSTERSET_CASES, ids=lambda case: case.question)
def test_clusterset_records(case: Case) -> None:
    registry = Registry().put(
        at("", "a", "10.0.0.1", ports={"http": 80}),
        at("east", "a", "10.0.1.1", "fd00::1", ports={"http": 81}, dns_ttl=3),
        instance("db", "a", "db.example", namespace="shop@east"),
    )
    check(responder(registry, replace(HERE, ns_addresses=("192.0.2.53",))), case)


@pytest.mark.parametrize(
    ("settings", "zone", "is_served"),
    [
        (DnsSettings(forward=("127.0.0.2", "other.local=127.0.0.2")), ZONE, True),
        (DnsSettings(consul_auto=True), "corp.internal", True),
        (DnsSettings(forward=("Clusterset.local.=127.0.0.2",)), ZONE, False),
        (DnsSettings(forward=("svc.clusterset.local=127.0.0.2",)), ZONE, False),
        (DnsSettings(forward=("local=127.0.0.2",)), ZONE, False),
        (DnsSettings(extra_zones=("clusterset.local",)), ZONE, False),
        (DnsSettings(), "clusterset.local", False),
    ],
)
def test_clusterset_yields_to_configured_zones(settings: DnsSettings, zone: str, is_served: bool) -> None:
    server = responder(Registry().put(at("east", "a", "10.0.1.1")), settings, zone)
    assert (ask(server, SET) == found("10.0.1.1")) == is_served
    assert ask(server, "local") != NXDOMAIN
    assert Resolver(zone, settings, Registry, bool).service_zones == (zone, *["clusterset.local"] * is_served)


def test_clusterset_yields_to_static_records() -> None:
    zone = (
        Registry().put(at("east", "a", "10.0.1.1")).zone(static=static_records.decode(static_records.encode({SET: {}})))
    )
    assert zone.origin.clusterset is None


@pytest.mark.parametrize("sizes", [(2, 1, 3), (200, 100, 300)])
@pytest.mark.parametrize("rtype", ["A", "SRV"])
def test_clusterset_spreads_first_records_by_site_size(sizes: tuple[int, ...], rtype: str) -> None:
    specs = [
        at(site, f"w{n}", f"10.{number}.{n >> 8}.{n & 255}", ports={"http": 80 + number})
        for number, (site, size) in enumerate(zip(("", "east", "west"), sizes, strict=True))
        for n in range(size)
    ]
    server = responder(Registry().put(*specs), replace(HERE, max_answers=12))
    packet = query_packet(SET, rtype, edns=4096)
    firsts: Counter[int] = Counter()
    for reply, count in Counter([server.handle_datagram(packet) for _ in range(600)]).items():
        records = dnslib.DNSRecord.parse(reply).rr
        assert len(records) == min(12, sum(sizes))
        firsts[records[0].rdata.port - 80 if rtype == "SRV" else records[0].rdata.data[1]] += count
    assert [firsts[number] for number in range(3)] == pytest.approx([200, 100, 300], abs=30)
    assert server.cache_hits > 500


def test_first_mirror_of_a_service_invalidates_its_clusterset_answer() -> None:
    server = responder(Registry().put(at("", "a", "10.0.0.1"), at("east", "a", "10.0.1.9", service="db")))
    assert (ask(server, SET), ask(server, SET), server.cache_hits) == (found("10.0.0.1"), found("10.0.0.1"), 1)
    zone_of(server).put_instance(at("east", "a", "10.0.1.1"))
    assert ask(server, SET) == found("10.0.0.1", "10.0.1.1")


@pytest.mark.parametrize("key", ["sync/cluster/east/replica/7", "sync/cluster/east/stale"])
def test_clusterset_keeps_local_instances_while_a_synced_site_has_none(key: str) -> None:
    registry = Registry(other_keys={key}).put(at("", "a", "10.0.0.1"))
    server = responder(registry, HERE)
    assert ask(server, SET) == ask_api(registry, SET) == found("10.0.0.1")
    assert zone_of(server).mirrors.stale == ({"east"} if key.endswith("stale") else set())
    mark = catalog_keys.dns_instance(key, b"")
    assert mark is not None
    zone_of(server).drop_instance("", mark.service, key)
    assert zone_of(server).origin.clusterset is None


def test_api_follows_cname_into_clusterset() -> None:
    registry = Registry().put(at("", "a", "10.0.0.1"), Service("default", "db", type="external", external_name=SET))
    name = f"db.default.svc.{ZONE}"
    assert ask_api(registry, name) == ask(responder(registry, HERE), name) == found(f"{SET}.")
    registry.put(failing_over("east"))
    assert ask_api(registry, name) == ask(responder(registry, HERE), name) == found(f"{SET}.", "10.0.0.1")


def large_sites() -> Registry:
    """Return sites of 30 instances. The last of each differs from the others in all that a query can ask for."""
    registry = Registry()
    for number, site in enumerate(("", *SITES)):
        registry.put(*(at(site, f"w{n}", f"10.0.{number}.{n}", ports={"http": 80}, priority=1) for n in range(28)))
        registry.put(at(site, "twin", f"10.1.{number}.1", hostname="shared", priority=1))
        registry.put(at(site, "z", f"fd00::{number + 1}", hostname="shared", ports={"dns/udp": 53}))
    return registry


def test_api_indexes_only_one_answer_per_site_for_clusterset(monkeypatch: pytest.MonkeyPatch) -> None:
    registry, settings = large_sites(), replace(HERE, max_answers=4)
    server = responder(registry, settings)
    indexed: list[Instance] = []
    put = service.ServiceRoster.put
    monkeypatch.setattr(service.ServiceRoster, "put", lambda roster, spec: indexed.append(spec) or put(roster, spec))
    for name, rtype in (
        (SET, "AAAA"),
        (SET, "SRV"),
        (SET, "TXT"),
        (f"_dns._udp.{SET}", "SRV"),
        (f"_dns._udp.{SET}", "A"),
        (f"_dns._tcp.{SET}", "SRV"),
        (f"_udp.{SET}", "A"),
        (f"_sctp.{SET}", "A"),
    ):
        indexed.clear()
        assert ask_api(registry, name, rtype, settings) == ask(server, name, rtype), (name, rtype)
        assert len(indexed) <= 4 * 2 * 4
    assert {address.split(".")[2] for address in ask_api(registry, SET, "A", settings)[1]} == set("0123")


def test_api_refuses_to_index_many_failover_sites(monkeypatch: pytest.MonkeyPatch) -> None:
    registry = large_sites().put(failing_over("*"))
    assert ask_api(registry, f"v2._tag.{WEB}") == NXDOMAIN
    monkeypatch.setattr(limits, "RESOLVE_MIRRORED_MAX", 20)
    assert ask_api(registry, f"w1.west._site.{WEB}") == found("10.0.3.1")
    with pytest.raises(InvalidInput, match="query the DNS port"):
        ask_api(registry, f"v2._tag.{WEB}")
    registry.specs = {key: spec for key, spec in registry.specs.items() if sites.is_mirror(key[0])}
    assert ask_api(registry.put(failing_over("west", "east")), WEB, "AAAA") == found("fd00::4")


def test_mirrors_leave_nothing_behind() -> None:
    server = responder(Registry().put(at("east", "a", "10.0.1.1")))
    zone = zone_of(server)
    assert ask(server, SET) == found("10.0.1.1")
    zone.drop_instance("default@east", "web", "a")
    assert (zone.budget.bytes, list(zone.rosters()), zone.origin.clusterset) == (0, [], None)
    assert not any(value for value in vars(zone.mirrors).values() if value is not zone.budget)


# The Consul zone


def test_consul_site_names() -> None:
    spec = at("east", "a", "10.0.1.1", ports={"": 80}, tags=("v2",), node="n1", inherits_address=True)
    server = responder(Registry(nodes={"n1": "10.9.0.1"}).put(spec), HERE)
    for name in ("web.service.east", "v2.web.service.east.dc", "_web._tcp.east", "_web._v2.service.east"):
        assert ask(server, f"{name}.consul", "SRV") == found("0a000101.addr.home.consul.")
    assert ask(server, "0a000101.addr.home.consul") == ask(server, "0a000101.addr.east.consul") == found("10.0.1.1")
    for name in ("east", "east.dc", "service.east", "_tcp.service.east"):
        assert ask(server, f"{name}.consul") == NODATA
    for name in ("web.service", "web.service.home", "web.service.west", "v1.web.service.east", "n1.node.east"):
        assert ask(server, f"{name}.consul") == NXDOMAIN


def test_forward_zone_takes_precedence_over_mirrored_site() -> None:
    registry = Registry(consul_zone=True).put(at("east", "a", "10.0.1.1"), at("west", "a", "10.0.2.1"))
    server = responder(registry, DnsSettings(consul_auto=True, forward=("east.consul=127.0.0.2",)))
    assert [ask(server, f"web.service.{site}.consul") for site in ("east", "west")] == [REFUSED, found("10.0.2.1")]


def test_mirrored_consul_node_resolves_while_it_has_a_ready_instance() -> None:
    mirror = Mirror("consul/old", "N9", "10.9.0.9", (("rack", "a"),), checks=(MirroredCheck("c", "c", "passing"),))
    specs = [
        at("", id, address, ports={"": 80}, mirror=mirror) for id, address in (("a", "10.9.0.9"), ("b", "10.0.0.2"))
    ]
    registry = Registry().put(*specs)
    server = responder(registry, HERE)
    assert ask(server, "web.service.consul", "SRV") == found("n9.node.home.consul.", "0a000002.addr.home.consul.")
    assert ask(server, "n9.node.consul", "TXT") == found('"rack=a"')
    [record] = Resolver(ZONE, HERE, lambda: registry, lambda: False).query("n9.node.consul", "A")["answers"]
    assert record["data"] == "10.9.0.9"
    zone_of(server).drop_instance("default", "web", "a")
    assert ask(server, "n9.node.home.consul") == found("10.9.0.9")
    zone_of(server).put_instance(replace(specs[1], mirror=None))
    assert ask(server, "n9.node.home.consul") == NXDOMAIN
    registry.nodes["n9"] = "10.9.0.1"
    assert ask(responder(registry, HERE), "n9.node.consul") == found("10.9.0.1")


def test_prepared_query_matches_mirrored_node_meta_and_fails_over_to_nearest() -> None:
    def on_rack(site: str, address: str, rack: str) -> Instance:
        return at(site, address, address, mirror=Mirror("consul/old", "n1" if site else "n9", "", (("rack", rack),)))

    nodes: dict[str, Any] = {"n1": {"address": "10.9.0.1", "role": "node", "meta": {"rack": "b"}}}
    queries = {rack: {"service": "web", "node_meta": {"rack": rack}, "nearest_n": 2} for rack in "abc"}
    specs = [on_rack("", "10.0.0.1", "a"), on_rack("east", "10.0.1.1", "a"), on_rack("north", "10.0.2.1", "b")]
    server = responder(Registry(nodes=nodes, queries=queries).put(*specs, on_rack("west", "10.0.3.1", "c")), HERE)
    assert [ask(server, f"{rack}.query.consul") for rack in "abc"] == [found("10.0.0.1"), found("10.0.2.1"), NXDOMAIN]
