"""The options of the Consul zone: ``only_passing`` and several names."""

import random

import dnslib
import pytest

from discovery.base.model import Policy, Service
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.zone import service
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Case, Registry, check, instance, query_packet, responder

PASSING = DnsSettings(consul_zone="consul", only_passing=True)
TWO_ZONES = DnsSettings(consul_zone="consul,consul.example.com")


def ask(server, name, rtype="A"):
    reply = dnslib.DNSRecord.parse(server.handle_datagram(query_packet(name, rtype, edns=1232)))
    return dnslib.RCODE[reply.header.rcode], sorted(str(record.rdata) for record in reply.rr)


def web(number, **fields):
    return instance("web", f"i{number}", f"10.0.0.{number}", ports={"": 80}, **fields)


def test_only_passing_applies_to_the_services_of_the_consul_zone() -> None:
    registry = Registry(queries={"q": {"service": "web"}}).put(web(1), web(2, warning=True, tags=("v2",)))
    server, both = responder(registry, PASSING), ("NOERROR", ["10.0.0.1", "10.0.0.2"])
    assert ask(server, "web.service.consul") == ("NOERROR", ["10.0.0.1"])
    assert ask(server, "_web._tcp.consul", "SRV") == ("NOERROR", ["1 1 80 0a000001.addr.dc1.consul."])
    assert ask(server, "v2.web.service.consul") == ("NXDOMAIN", [])
    assert ask(server, "web.default.svc.cluster.local") == ask(server, "q.query.consul") == both
    assert ask(responder(registry, DnsSettings(consul_zone="consul")), "web.service.consul") == both
    query = Resolver("cluster.local", PASSING, lambda: registry, bool).query
    resolved = query("web.service.consul", "A")
    assert ([record["data"] for record in resolved["answers"]], resolved["only_passing"]) == (["10.0.0.1"], True)
    assert "only_passing" not in query("web.default.svc.cluster.local", "A")


def test_only_passing_applies_before_the_policy() -> None:
    settings = Service("default", "web", policy=Policy(use_priority=True, failover=("east",)))
    registry = Registry().put(settings, web(1, warning=True), web(2, priority=5), web(3, namespace="default@east"))
    server = responder(registry, PASSING)
    assert ask(server, "web.service.consul") == ("NOERROR", ["10.0.0.2"])
    server.catalog.put_instance(web(2, priority=5, warning=True))
    assert ask(server, "web.service.consul") == ("NOERROR", ["10.0.0.3"])


@pytest.mark.parametrize("packed_max", [0, 64])
@pytest.mark.parametrize("policy", [None, Policy(use_priority=True)])
def test_cached_answers_follow_warnings(policy, packed_max, monkeypatch) -> None:
    monkeypatch.setattr(service, "PACKED_INSTANCES_MAX", packed_max)
    rng, specs = random.Random(1), {}
    server = responder(Registry().put(Service("default", "web", policy=policy)), PASSING)
    for _ in range(25):
        number = rng.randint(1, 3)
        specs[number] = web(number, warning=rng.random() < 0.5, tags=rng.choice([(), ("V1.x",), ("PASSING",)]))
        server.catalog.put_instance(specs[number])
        passing = [spec for _, spec in sorted(specs.items()) if not spec.warning]
        for name, chosen in (("web", passing), ("v1.x.web", [spec for spec in passing if "V1.x" in spec.tags])):
            expected = ("NOERROR" if chosen else "NXDOMAIN", [spec.addresses[0] for spec in chosen])
            assert ask(server, f"{name}.service.consul") == expected


@pytest.mark.parametrize("zone", ["consul", "consul.example.com"])
def test_each_name_of_the_zone_has_its_own_targets_and_soa(zone) -> None:
    server = responder(Registry().put(web(1)), TWO_ZONES)
    target, soa = f"0a000001.addr.dc1.{zone}.", f"{zone}. 1 IN SOA ns.{zone}. hostmaster.{zone}. 1 7200 1800 86400 1"
    srv = f"web.service.{zone}. 5 IN SRV 1 1 80 {target}"
    check(server, Case(f"web.service.{zone} SRV", srv, extra=f"{target} 5 IN A 10.0.0.1"))
    check(server, Case(f"db.service.{zone} A", rcode="NXDOMAIN", authority=soa))
    assert ask(server, f"web.service.{zone}") == ask(server, target) == ("NOERROR", ["10.0.0.1"])
    general = server.general_queries
    assert ask(server, f"db.service.{zone}") == ("NXDOMAIN", [])
    assert server.general_queries == general, "the fast path must answer"
    assert ask(server, "example.com") == ("REFUSED", [])


def multi(number, **fields):
    return instance("web", f"i{number}", f"10.0.0.{number}", ports={"http": 80, "admin": 9000 + number}, **fields)


@pytest.mark.parametrize(
    "name",
    [
        "web.service.admin.port",
        "web.service.Admin.port.dc1",
        "web.service.admin.port.dc1.dc",
        "v1.web.service.admin.port",
        "_web._tcp.service.admin.port",
        "_web._v1.admin.port",
    ],
)
def test_port_name_selects_the_instances_that_have_the_port(name) -> None:
    server = responder(Registry().put(multi(1, tags=("v1",)), web(2, tags=("v1",))), TWO_ZONES)
    for _ in range(3):  # also from the cache
        assert ask(server, f"{name}.consul", "SRV") == ("NOERROR", ["1 1 9001 0a000001.addr.dc1.consul."])
        assert ask(server, f"{name}.consul") == ("NOERROR", ["10.0.0.1"])
        assert ask(server, f"{name}.consul", "AAAA") == ("NOERROR", [])


@pytest.mark.parametrize(
    ("name", "rcode"),
    [
        ("web.service.other.port", "NXDOMAIN"),
        ("v2.web.service.admin.port", "NXDOMAIN"),
        ("db.service.admin.port", "NXDOMAIN"),
        ("0a000001.addr.admin.port", "NXDOMAIN"),
        ("web.service.port", "NXDOMAIN"),
        ("service.admin.port", "NOERROR"),
        ("admin.port", "NOERROR"),
        ("port.dc1", "NOERROR"),
    ],
)
def test_names_around_a_port_name_have_no_records(name, rcode) -> None:
    server = responder(Registry().put(multi(1)), TWO_ZONES)
    for rtype in ("SRV", "SRV", "A"):
        assert ask(server, f"{name}.consul", rtype) == (rcode, [])


def test_port_name_follows_the_policy_and_only_passing() -> None:
    settings = Service("default", "web", policy=Policy(use_priority=True))
    server = responder(Registry().put(settings, multi(1, warning=True), multi(2), multi(3, priority=1)), PASSING)
    assert ask(server, "web.service.admin.port.consul", "SRV") == ("NOERROR", ["1 1 9002 0a000002.addr.dc1.consul."])
    assert ask(server, "web.service.admin.port.consul") == ("NOERROR", ["10.0.0.2"])


def test_port_name_rotates_its_addresses() -> None:
    server = responder(Registry().put(multi(1), multi(2), multi(3)), TWO_ZONES)
    replies = [server.handle_datagram(query_packet("web.service.admin.port.consul")) for _ in range(6)]
    assert len({str(dnslib.DNSRecord.parse(reply).rr[0].rdata) for reply in replies}) == 3


def test_port_name_of_another_site() -> None:
    settings = Service("default", "web", policy=Policy(failover=("east",)))
    server = responder(Registry().put(settings, web(1), multi(2, namespace="default@east")), TWO_ZONES)
    assert ask(server, "web.service.admin.port.east.consul") == ("NOERROR", ["10.0.0.2"])
    assert ask(server, "web.service.admin.port.consul") == ("NOERROR", ["10.0.0.2"])
