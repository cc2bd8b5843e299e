"""Aliases, static records and extra zones, through the responder with its caches and through the resolver."""

import random
from typing import Any

import dnslib
import pytest
from msgspec.structs import replace

from discovery.base import limits
from discovery.base.model import Instance, Policy, Port, Service
from discovery.base.naming import static_records
from discovery.base.naming.static_records import StaticRecords
from discovery.dns.forward.policy import ForwardPolicy, Routes
from discovery.dns.lookup.answer import resolve
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.protocol import codes, name
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Registry, instance, lines, query_packet
from harness.fakes.static_names import load_static
from tests.unit.dns.zone.test_catalog import apply

SETTINGS = DnsSettings(extra_zones=("corp.internal",), ns_addresses=("10.0.0.53",))
WEB = instance("web", "web-0", "10.0.0.1", "fd00::1", ports={"http": 80, "https": 443})
DB = instance("db", "db-0", "10.0.0.2", ports={"sql": 5432})
EMPTY, MISSING = ("NOERROR", []), ("NXDOMAIN", [])


def aliased(service: str, *aliases: str, **fields: Any) -> Service:
    return Service("default", service, aliases=aliases, **fields)


class Server:
    """A worker's responder and a node's resolver on the same registry."""

    def __init__(
        self, *specs: Instance | Service, static: StaticRecords = static_records.NONE, settings: DnsSettings = SETTINGS
    ) -> None:
        self.registry = Registry().put(*specs)
        self.zone = self.registry.zone(settings, static=static)
        self.responder = NetworkResponder(settings, "")
        self.responder.install(self.zone)
        self.resolver = Resolver("cluster.local", settings, lambda: self.registry, lambda: False, static)

    def change(self, *steps: Instance | Service | tuple[str, str, str]) -> None:
        for step in steps:
            apply(self.zone, self.registry, step)
            self.zone.serial = self.registry.serial = self.registry.serial + 1

    def message(self, text: str, rtype: str = "A", client: str = "127.0.0.1") -> Any:
        [(reply, _)] = self.responder.serve([(query_packet(text, rtype, edns=1232), (client, 53))])
        return dnslib.DNSRecord.parse(reply)

    def ask(self, text: str, rtype: str = "A", client: str = "127.0.0.1") -> tuple[str, list[str]]:
        """Return the resolver's RCODE and record data, and check that a first and a cached response agree."""
        result = self.resolver.query(text, rtype, client)
        uncached = dnslib.DNSRecord.parse(self.responder.handle_message(query_packet(text, rtype), client))
        assert (dnslib.RCODE[uncached.header.rcode], len(uncached.rr)) == (result["rcode"], len(result["answers"]))
        served = self.responder.serve([(query_packet(text, rtype, edns=1232), (client, 53))] * 3)
        assert len(served) == 3
        for message in map(dnslib.DNSRecord.parse, {reply for reply, _ in served}):
            assert message.header.rcode == uncached.header.rcode, text
            assert (lines(message.rr), lines(message.auth)) == (lines(uncached.rr), lines(uncached.auth)), text
        if rtype == "A":
            assert sorted(str(record.rdata) for record in uncached.rr) == sorted(r["data"] for r in result["answers"])
        assert not self.responder.errors
        return result["rcode"], sorted(record["data"] for record in result["answers"])


@pytest.mark.parametrize("alias", ["www.cluster.local", "corp.internal", "a.b.corp.internal", "*.shop.cluster.local"])
@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"policy": Policy(use_priority=True)},
        {"type": "virtual", "virtual_ips": ("10.9.0.1",), "ports": (Port("http", 8080),)},
    ],
    ids=["headless", "policy", "virtual"],
)
def test_alias_answers_like_its_service(alias: str, fields: dict[str, Any]) -> None:
    standby = instance("web", "web-1", "10.0.0.9", ports={"http": 80}, priority=1)
    server = Server(WEB, standby, aliased("web", alias, **fields))
    own, text = "web.default.svc.cluster.local", alias.replace("*", "x.y")
    for prefix in ("", "_tcp.", "_http._tcp."):
        for rtype in ("A", "AAAA", "SRV", "HTTPS", "TXT"):
            assert server.ask(prefix + text, rtype) == server.ask(prefix + own, rtype)
    assert len(server.ask(f"_http._tcp.{text}", "SRV")[1]) == (1 if fields else 2)
    assert {str(record.rname) for record in server.message(text.upper()).rr} == {f"{text.upper()}."}
    assert server.ask(f"_sql._tcp.{text}", "SRV") == (EMPTY if "*" in alias else MISSING)


def test_alias_follows_the_network_of_the_client() -> None:
    spec = instance("web", "web-0", "10.1.0.7", "10.2.0.7", networks=("blue", "green"))
    settings = replace(SETTINGS, networks={"blue": ("10.1.0.0/16",)})
    server = Server(spec, DB, aliased("web", "*.corp.internal"), settings=settings)
    assert server.ask("a.corp.internal", client="10.1.0.20") == ("NOERROR", ["10.1.0.7"])
    server.change(aliased("db", "a.corp.internal"))
    assert server.ask("a.corp.internal", client="10.1.0.20") == ("NOERROR", ["10.0.0.2"])


def test_extra_zone_has_soa_ns_and_empty_non_terminals() -> None:
    server = Server(WEB, aliased("web", "corp.internal", "a.b.corp.internal"))
    assert server.ask("corp.internal", "NS") == ("NOERROR", ["ns.dns.cluster.local."])
    assert server.ask("corp.internal", "SOA") == server.ask("cluster.local", "SOA")
    assert (server.ask("b.corp.internal"), server.ask("c.corp.internal")) == (EMPTY, MISSING)
    for text in ("b.corp.internal", "c.corp.internal"):
        message = server.message(text)
        assert (message.header.aa, [str(record.rname) for record in message.auth]) == (1, ["corp.internal."])
    assert server.ask("internal")[0] == "REFUSED", "NXDOMAIN would deny the zone"


def test_alias_without_ready_instance_hides_the_wildcard_and_keeps_names_below() -> None:
    server = Server(WEB, DB, aliased("web", "*.corp.internal", "x.db.corp.internal"), aliased("db", "db.corp.internal"))
    assert server.ask("db.corp.internal") == ("NOERROR", ["10.0.0.2"])
    server.change(replace(DB, status="not_ready"))
    assert (server.ask("db.corp.internal"), server.ask("_http._tcp.db.corp.internal", "SRV")) == (EMPTY, MISSING)
    assert server.ask("x.db.corp.internal") == ("NOERROR", ["10.0.0.1"])
    source = {"kind": "alias", "name": "db.corp.internal", "namespace": "default", "service": "db"}
    assert server.resolver.query("db.corp.internal", "A")["source"] == source


@pytest.mark.parametrize(
    ("text", "rtype", "expected"),
    [
        ("host3.example", "MX", ("NOERROR", ["10 host1.example."])),
        ("host3.example", "A", EMPTY),
        ("foo.bar.example", "TXT", ("NOERROR", ['"wild"'])),
        ("host1.example", "MX", EMPTY),
        ("sub.*.example", "MX", EMPTY),
        ("_telnet._tcp.host1.example", "SRV", MISSING),
        ("_telnet._tcp.host2.example", "SRV", MISSING),
        ("_telnet._tcp.host3.example", "TXT", ("NOERROR", ['"wild"'])),
        ("host2.example", "TXT", EMPTY),
        ("host.subdel.example", "A", ("REFUSED", [])),
        ("ghost.*.example", "MX", MISSING),
        ("*.example", "TXT", ("NOERROR", ['"wild"'])),
    ],
)
def test_wildcard_cases_of_rfc_4592(text: str, rtype: str, expected: tuple[str, list[str]]) -> None:
    """The cases of sections 2.2.1 and 3.3.2. A forward zone stands in for the delegation."""
    static = load_static(
        "$ORIGIN example.\n@ SOA ns admin 1 2 3 4 5\n* TXT wild\n* MX 10 host1\nsub.* TXT tame\nhost1 A 192.0.2.1\n"
        "_ssh._tcp.host1 SRV 0 0 22 host1\n_ssh._tcp.host2 SRV 0 0 22 host2\n"
    )
    server = Server(static=static, settings=DnsSettings(forward=("subdel.example=127.0.0.1:1",)))
    assert server.ask(text, rtype) == expected


def test_aliases_that_the_local_zones_do_not_allow_are_ignored() -> None:
    names = ("*.cluster.local", "db.default.svc.cluster.local", "x.dns.cluster.local", "cluster.local", "a.example")
    server = Server(WEB, aliased("web", *names, "web.service.consul"), settings=DnsSettings(consul_zone="consul"))
    answers = [server.ask(text.replace("*", "x")) for text in names]
    assert answers == [MISSING, MISSING, MISSING, EMPTY, ("REFUSED", [])]
    assert all(server.resolver.alias_rule(text) and not server.resolver.service_of_alias(text) for text in names)


def test_alias_that_resembles_a_service_name_is_not_confused_with_it() -> None:
    server = Server(WEB, DB, aliased("db", "web.default.shop.cluster.local", "a.b.cluster.local"))
    assert server.ask("web.default.svc.cluster.local") == ("NOERROR", ["10.0.0.1"])
    assert server.ask("web.default.shop.cluster.local") == ("NOERROR", ["10.0.0.2"])
    assert resolve(server.zone, (b"a.b", b"cluster", b"local"), codes.A).rcode == codes.NXDOMAIN


def test_inner_zones_keep_their_names_and_only_forward_zones_are_forwarded() -> None:
    settings = DnsSettings(extra_zones=("local", "in.x.local"), forward=("127.0.0.1:1", "ad.y.local=127.0.0.1:1"))
    server = Server(WEB, aliased("web", "*.local"), static=load_static(hosts="10.0.0.5 nas.example"), settings=settings)
    assert server.ask("other.local") == ("NOERROR", ["10.0.0.1"])
    assert [server.ask(text) for text in ("a.cluster.local", "a.in.x.local", "x.local", "y.local")] == [
        MISSING, MISSING, EMPTY, EMPTY,
    ]  # fmt: skip
    policy = ForwardPolicy(lambda: server.zone.origin, Routes([(), name.from_text("ad.y.local")]), ())
    texts = ("a.in.x.local", "a.y.local", "dc.ad.y.local", "nas.example", "www.nas.example")
    forwarded = [
        text
        for text in texts
        if policy.target(labels := name.from_text(text), codes.AAAA, resolve(server.zone, labels, codes.AAAA))
    ]
    assert forwarded == ["dc.ad.y.local", "www.nas.example"]


def test_static_addresses_override_an_alias_and_other_types_add_to_it() -> None:
    static = load_static(
        "$ORIGIN corp.internal.\n@ MX 10 mail\nmail A 10.0.0.25\n* A 10.0.0.80", extra=["corp.internal"]
    )
    server = Server(WEB, static=static)
    assert (server.ask("corp.internal"), server.ask("www.corp.internal")) == (EMPTY, ("NOERROR", ["10.0.0.80"]))
    server.change(aliased("web", "corp.internal", "mail.corp.internal", "www.corp.internal"))
    assert server.ask("corp.internal") == server.ask("www.corp.internal") == ("NOERROR", ["10.0.0.1"])
    assert server.ask("corp.internal", "MX") == ("NOERROR", ["10 mail.corp.internal."])
    assert [server.resolver.query("corp.internal", type)["source"]["kind"] for type in ("A", "MX")] == [
        "alias",
        "static",
    ]
    assert server.ask("mail.corp.internal") == ("NOERROR", ["10.0.0.25"])
    assert server.ask("mail.corp.internal", "AAAA") == EMPTY
    assert server.resolver.query("mail.corp.internal", "A")["source"] == {
        "kind": "static",
        "name": "mail.corp.internal",
    }
    assert [server.resolver.has_static(text) for text in ("mail.corp.internal", "corp.internal")] == [True, False]


def test_cname_chain_leads_through_static_records_and_aliases() -> None:
    static = load_static(
        "$ORIGIN cluster.local.\nold CNAME ext.corp.internal.\nloop CNAME loop\nstore CNAME nas.", hosts="10.0.0.5 nas"
    )
    external = aliased("ext", "ext.corp.internal", type="external", external_name="a.shop.cluster.local")
    server = Server(WEB, aliased("web", "*.shop.cluster.local"), external, static=static)
    assert server.ask("old.cluster.local") == ("NOERROR", ["10.0.0.1", "a.shop.cluster.local.", "ext.corp.internal."])
    assert server.ask("store.cluster.local") == ("NOERROR", ["10.0.0.5", "nas."])
    assert server.ask("loop.cluster.local") == ("SERVFAIL", [])


def test_zone_file_keeps_its_own_soa_in_cached_negative_responses() -> None:
    static = load_static("$ORIGIN corp.internal.\n@ 60 SOA ns admin 77 2 3 4 30\n@ NS ns\nns A 10.0.0.53")
    server = Server(DB, aliased("db", "db.corp.internal"), static=static)
    for text in ("db.corp.internal", "ns.corp.internal", "none.corp.internal"):
        server.ask(text, "AAAA")
        assert [(soa.ttl, soa.rdata.times[0]) for soa in server.message(text, "AAAA").auth] == [(30, 77)]
    assert server.ask("corp.internal", "NS") == ("NOERROR", ["ns.corp.internal."])


def test_hosts_names_outside_the_zones_and_their_reverse_names() -> None:
    reverse = "$ORIGIN 2.0.192.in-addr.arpa.\n@ SOA ns. admin. 77 2 3 4 5\n9 PTR nine.example."
    server = Server(WEB, static=load_static(reverse, hosts="10.0.0.1 nas.lan nas\n10.7.0.2 nas\n198.51.100.1 far"))
    assert server.ask("nas") == ("NOERROR", ["10.0.0.1", "10.7.0.2"])
    assert len({str(server.message("nas").rr[0].rdata) for _ in range(2)}) == 2, "the records rotate"
    assert (server.ask("nas", "AAAA"), server.ask("lan")[0], server.ask("other")) == (EMPTY, "REFUSED", MISSING)
    names = [str(record.rdata) for record in server.message("1.0.0.10.in-addr.arpa", "PTR").rr]
    assert names == ["web-0.web.default.svc.cluster.local.", "nas.lan."]
    assert server.ask("1.100.51.198.in-addr.arpa", "PTR") == ("NOERROR", ["far."])
    assert (server.ask("7.10.in-addr.arpa"), server.ask("2.0.7.10.in-addr.arpa", "TXT")) == (EMPTY, EMPTY)
    assert server.ask("9.2.0.192.in-addr.arpa", "PTR") == ("NOERROR", ["nine.example."])
    missing = server.message("8.2.0.192.in-addr.arpa", "PTR")
    assert (missing.header.rcode, missing.auth[0].rdata.times[0]) == (codes.NXDOMAIN, 77)


@pytest.mark.parametrize("zone", ["cluster.local", "corp.internal"])
def test_cached_responses_follow_random_changes_of_aliases(zone: str) -> None:
    rng = random.Random(zone)
    names = [f"{text}.{zone}" for text in ("a", "*.a", "b.a", "*.b.a", "c.b.a", "b.c")]
    queries = [(text.replace("*", "x"), "A") for text in names] + [(f"_http._tcp.{text}", "SRV") for text in names[:3]]
    server, owners = Server(), dict[str, str]()
    for _ in range(60):
        service, alias = rng.choice("uvw"), rng.choice(names)
        if rng.random() < 0.25:
            spec = instance(service, "i", f"10.0.0.{ord(service)}", ports={"http": ord(service)})
            server.change(spec if rng.random() < 0.8 else ("default", service, "i"))
        else:
            previous = owners.pop(alias, service)
            owners |= {alias: service} if rng.random() < 0.6 else {}
            for key in rng.sample([previous, service], 2):  # within one revision, either may come first
                server.change(aliased(key, *[text for text, owner in owners.items() if owner == key]))
        for query in queries:
            server.ask(*query)
    assert server.responder.cache_hits > 200


@pytest.mark.parametrize("soa", ["", "@ SOA ns admin 77 2 3 4 30"], ids=["generated", "zone file"])
def test_repeated_query_is_cached_until_an_alias_changes(soa: str) -> None:
    """A resolver with the zone in its search list sends many queries for names that do not exist."""
    static = load_static(f"$ORIGIN corp.internal.\n{soa}\n*.build A 10.0.0.80", extra=["corp.internal"])
    server = Server(WEB, aliased("web", "a.eu.corp.internal", "a.shop.cluster.local"), static=static)
    names = [f"{text}.corp.internal" for text in ("example.org", "b.eu", "eu", "x.build")] + ["b.shop.cluster.local"]
    assert [server.ask(text) for text in names] == [MISSING, MISSING, EMPTY, ("NOERROR", ["10.0.0.80"]), MISSING]
    server.change(DB)
    general, counts = server.responder.general_queries, server.responder.responses_by_rcode()
    serials = [record.rdata.times[0] for text in names for record in server.message(text).auth]
    assert serials == [77 if soa else server.zone.serial] * 3 + [server.zone.serial]
    assert server.responder.general_queries == general
    assert server.responder.responses_by_rcode() == {0: counts[0] + 2, 3: counts[3] + 3}

    server.change(aliased("web", "*.corp.internal", "a.eu.corp.internal", "x.build.corp.internal", names[-1]))
    web = ("NOERROR", ["10.0.0.1"])
    assert [server.ask(text) for text in names] == [web, MISSING, EMPTY, web, web]
    server.change(aliased("web", "*.corp.internal"))
    assert [server.ask(text) for text in names] == [web, web, web, ("NOERROR", ["10.0.0.80"]), MISSING]


def test_random_names_under_a_wildcard_do_not_displace_other_services(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DNS_FREE_NAME_RESPONSES_MAX", 20)
    server = Server(WEB, DB, aliased("web", "*.corp.internal"), aliased("db", "db.corp.internal"))
    server.ask("db.corp.internal")
    for number in range(200):
        assert server.ask(f"r{number}.corp.internal", "A" if number % 2 else "TXT")[1] == ["10.0.0.1"] * (number % 2)
    assert len(server.responder._cache.ready) <= 21
    general = server.responder.general_queries
    server.message("db.corp.internal"), server.message("r199.corp.internal")
    assert server.responder.general_queries == general


@pytest.mark.parametrize(
    ("alias", "text"), [("db.corp.internal", "db.corp.internal"), ("*.db.corp.internal", "a.db.corp.internal")]
)
def test_alias_without_ready_instance_gets_nxdomain_like_its_service(alias: str, text: str) -> None:
    server = Server(WEB, aliased("web", "*.corp.internal"), aliased("db", alias))
    assert server.ask(text) == MISSING
    server.change(DB)
    assert server.ask(text) == ("NOERROR", ["10.0.0.2"])


@pytest.mark.parametrize("alias", ["corp.internal", "db.corp.internal"])
def test_empty_alias_that_must_exist_has_a_record_with_the_negative_ttl(alias: str) -> None:
    server = Server(aliased("db", alias, f"*.{alias}"))
    assert server.ask(alias) == EMPTY
    assert lines(server.message(alias).ar[:-1]) == ["cluster.local. 1 IN NS ns.dns.cluster.local."]
