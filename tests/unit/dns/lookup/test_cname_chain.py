"""CNAME loops: a name in one gets the addresses of its instances' nodes, and no response holds one."""

import random

import dnslib
import pytest

from discovery.base.model import Mirror, Policy, Service
from discovery.base.reserved_keys import core_keys
from discovery.cluster.feed.catalog_keys import dns_instance
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Case, Registry, check, instance, query_packet, responder

SETTINGS = DnsSettings(consul_zone="consul")
SVC = "default.svc.cluster.local"
NODES = {"n1": "10.9.0.1", "n2": "10.9.0.2", "named": "host.example", "odd": "vault.service.consul"}


def ask(registry, name, rtype="A"):
    """Return the RCODE and the sorted record data, on which the DNS port and the API must agree."""
    reply = dnslib.DNSRecord.parse(responder(registry, SETTINGS).handle_datagram(query_packet(name, rtype)))
    served = (dnslib.RCODE[reply.header.rcode], sorted(str(record.rdata) for record in reply.rr))
    resolved = Resolver("cluster.local", SETTINGS, lambda: registry, bool).query(name, rtype)
    assert (resolved["rcode"], sorted(record["data"] for record in resolved["answers"])) == served
    return served


def vault(address, *others):
    return Registry(nodes=NODES).put(
        instance("vault", "a", address, ports={"": 8200}, node="n1", tags=("active",)),
        instance("vault", "b", address, ports={"": 8201}, node="n2", tags=("standby",)),
        *others,
    )


@pytest.mark.parametrize("policy", [None, Policy(use_weight=True)])
@pytest.mark.parametrize(
    "name", ["vault.service.consul", "vault.service.dc1.consul", f"vault.{SVC}", "secrets.cluster.local"]
)
def test_service_whose_address_is_its_own_name_resolves_to_its_nodes(name, policy) -> None:
    registry = vault(name, Service("default", "vault", aliases=("secrets.cluster.local",), policy=policy))
    assert ask(registry, name) == ("NOERROR", ["10.9.0.1", "10.9.0.2"])
    assert ask(registry, name, "AAAA") == ask(registry, name, "CNAME") == ("NOERROR", [])
    targets = ["1 1 8200 n1.node.dc1.consul.", "1 1 8201 n2.node.dc1.consul."]
    assert ask(registry, "_vault._tcp.service.consul", "SRV") == ("NOERROR", targets)


def test_srv_target_follows_the_address_of_the_node() -> None:
    registry = Registry(nodes=NODES).put(instance("vault", "a", "vault.service.consul", ports={"": 8200}, node="n1"))
    server = responder(registry, SETTINGS)
    srv = "vault.service.consul. 5 IN SRV 1 1 8200 n1.node.dc1.consul."
    check(server, Case("vault.service.consul SRV", srv, extra="n1.node.dc1.consul. 5 IN A 10.9.0.1"))
    server.handle_datagram(query_packet("vault.service.consul", "SRV"))
    server.catalog.put_instance(dns_instance(f"{core_keys.NODES}n1", b'{"name": "n1", "address": "10.9.0.7"}'))
    reply = dnslib.DNSRecord.parse(server.handle_datagram(query_packet("vault.service.consul", "SRV")))
    assert [str(record.rdata) for record in reply.ar] == ["10.9.0.7"]


def test_address_with_a_tag_leads_to_the_instances_that_have_it() -> None:
    registry = vault("active.vault.service.consul")
    assert ask(registry, "active.vault.service.consul") == ("NOERROR", ["10.9.0.1"])
    assert ask(registry, "vault.service.consul") == ("NOERROR", ["10.9.0.1", "active.vault.service.consul."])
    targets = ["1 1 8200 n1.node.dc1.consul.", "1 1 8201 active.vault.service.consul."]
    assert ask(registry, "vault.service.consul", "SRV") == ("NOERROR", targets)


def test_loop_through_two_services_ends_at_the_first_that_has_a_node() -> None:
    registry = Registry(nodes=NODES).put(
        instance("a", "a", "b.service.consul", node="n1"),
        instance("b", "b", f"a.{SVC}", host="n2"),
        instance("c", "c", f"ext.{SVC}", node="n1"),
        Service("default", "ext", "external", external_name="c.service.consul"),
    )
    assert ask(registry, f"a.{SVC}") == ("NOERROR", ["10.9.0.1"])
    assert ask(registry, "b.service.consul") == ("NOERROR", ["10.9.0.2"])
    assert ask(registry, f"ext.{SVC}") == ("NOERROR", ["10.9.0.1", "c.service.consul."])


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"node": "named"}, ("NOERROR", ["host.example."])),
        ({"mirror": Mirror("consul", "far", "10.8.0.1")}, ("NOERROR", ["10.8.0.1"])),
        ({"node": "odd"}, ("SERVFAIL", [])),
        ({"node": "gone"}, ("SERVFAIL", [])),
        ({}, ("SERVFAIL", [])),
    ],
)
def test_node_without_an_ip_address_of_its_own(fields, expected) -> None:
    registry = Registry(nodes=NODES).put(instance("vault", "a", "vault.service.consul", **fields))
    assert ask(registry, "vault.service.consul") == expected


def test_instance_in_a_loop_gives_way_to_the_others() -> None:
    registry = Registry().put(instance("db", "a", "db.service.consul"), instance("db", "b", "db.example.com"))
    server = responder(registry, SETTINGS)
    for _ in range(8):
        check(server, Case("db.service.consul A", "db.service.consul. 5 IN CNAME db.example.com."))


def test_each_node_comes_first_for_clients_that_ask_for_both_families() -> None:
    server, firsts = responder(vault("vault.service.consul"), SETTINGS), set()
    for _ in range(12):
        firsts.add(server.handle_datagram(query_packet("vault.service.consul"))[-1])
        server.handle_datagram(query_packet("vault.service.consul", "AAAA"))
    assert firsts == {1, 2}


@pytest.mark.parametrize("seed", range(10))
def test_no_response_leads_back_to_one_of_its_names(seed) -> None:
    rng = random.Random(seed)
    services = [f"s{number}" for number in range(rng.choice([2, 4, 12]))]
    names = [f"{service}.{suffix}" for service in services for suffix in ("service.consul", SVC)]
    registry = Registry(nodes=NODES)
    for service in services:
        for number in range(rng.randint(1, 2)):
            registry.put(instance(service, f"i{number}", rng.choice(names), node=rng.choice(["", "", "n1", "named"])))
    resolver = Resolver("cluster.local", SETTINGS, lambda: registry, bool)
    for name in names[:6]:
        result = resolver.query(name, rng.choice(["A", "AAAA", "CNAME", "ANY"]))
        chain = [f"{name}.", *(record["data"] for record in result["answers"] if record["type"] == "CNAME")]
        assert len(set(chain)) == len(chain)
        assert result["rcode"] == "NOERROR" or (result["rcode"], result["answers"]) == ("SERVFAIL", [])
