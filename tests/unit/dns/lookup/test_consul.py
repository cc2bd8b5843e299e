"""The Consul zone: its records, and that cached and uncached responses agree."""

from __future__ import annotations

import dnslib
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.core import consul_names
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.protocol.name import to_text
from discovery.dns.server.responder import Responder
from discovery.dns.zone.catalog import Zone
from discovery.dns.zone.settings import Settings
from discovery.model import Instance, Port, Service
from harness.fakes.dns_case import Case, Registry, check, content, instance, query_packet, responder

SETTINGS = Settings(consul_zone="consul", ns_addresses=("192.0.2.53",), udp_max=4096)
SOA = "consul. 1 IN SOA ns.consul. hostmaster.consul. 7 7200 1800 86400 1"
NODATA = {"authority": SOA}
NXDOMAIN = {"authority": SOA, "rcode": "NXDOMAIN"}


NODES = {"Router.a": "192.0.2.1", "six": "fd00::1", "named": "host.example", "n1": "9.9.9.9"}
QUERIES = {
    "Best": {"service": "Web", "tags": ["!v2.1", "V1"], "ttl_ms": 2500},
    "all": {"service": "web"},
    "v2.only": {"service": "web", "service_meta": {"rack": "a"}},
    "none": {"service": "web", "tags": ["v1", "!v1"]},
    "sure": {"service": "web", "only_passing": True},
}


def sample_registry() -> Registry:
    return Registry(serial=7, nodes=NODES, queries=QUERIES).put(
        instance("web", "a", "10.0.0.1", ports={"": 8080}, tags=("v1", "Blue")),
        instance(
            "web",
            "b",
            "10.0.0.2",
            ports={"http": 80, "admin": 81},
            tags=("v2.1",),
            weight=9,
            priority=3,
            meta=(("rack", "a"),),
        ),
        instance("web", "c", "10.0.0.3", status="not_ready", tags=("v3",)),
        instance("six", "a", "fd00::7"),
        instance("two", "a", "10.0.0.1", ports={"": 1}),
        instance("two", "b", "10.0.0.1", ports={"": 1}),
        instance(consul_names.label("My_Service"), "a", "10.0.0.9"),
        instance("down", "a", "10.0.0.4", status="maintenance"),
        instance("other", "a", "10.0.0.5", namespace="prod"),
        Service("default", "vip", "virtual", ("10.96.0.1",), (Port("http", 80),)),
        Service("default", "ext", "external", external_name="web.default.svc.cluster.local"),
        Service("default", "far", "external", external_name="db.example.com"),
        instance("discovery", "n1", "10.9.0.1", namespace="system", ports={"http": 8500, "raft": 8300}, hostname="n1"),
        instance("discovery", "n2", "10.9.0.2", namespace="system", ports={"http": 8500, "raft": 8301}, hostname="n2"),
    )


WEB_A = "{0}.consul. 5 IN A 10.0.0.1\n{0}.consul. 5 IN A 10.0.0.2"
WEB_SRV = (
    "{0}.consul. 5 IN SRV 1 1 8080 0a000001.addr.dc1.consul.\n{0}.consul. 5 IN SRV 4 9 80 0a000002.addr.dc1.consul."
)
GLUE = "0a000001.addr.dc1.consul. 5 IN A 10.0.0.1\n0a000002.addr.dc1.consul. 5 IN A 10.0.0.2"
WEB_NAMES = [
    "web.service",
    "web.service.dc1",
    "web.service.dc1.dc",
    "_web._tcp.service",
    "_web._tcp.service.dc1",
    "_web._tcp",
]
CASES = [
    *(Case(f"{name}.consul A", WEB_A.format(name)) for name in WEB_NAMES),
    *(Case(f"{name}.consul SRV", WEB_SRV.format(name), extra=GLUE) for name in WEB_NAMES),
    Case("web.service.consul AAAA", **NODATA),
    Case("web.service.consul TXT", **NODATA),
    # tags, in any case and with dots
    Case("v1.web.service.consul A", "v1.web.service.consul. 5 IN A 10.0.0.1"),
    Case("blue.web.service.dc1.consul A", "blue.web.service.dc1.consul. 5 IN A 10.0.0.1"),
    Case("v2.1.web.service.consul A", "v2.1.web.service.consul. 5 IN A 10.0.0.2"),
    Case("_web._v1.service.consul A", "_web._v1.service.consul. 5 IN A 10.0.0.1"),
    Case(
        "_web._v1.service.consul SRV",
        "_web._v1.service.consul. 5 IN SRV 1 1 8080 0a000001.addr.dc1.consul.",
        extra="0a000001.addr.dc1.consul. 5 IN A 10.0.0.1",
    ),
    Case("v1.web.service.consul AAAA", **NODATA),
    Case("v3.web.service.consul A", **NXDOMAIN),
    Case("v9.web.service.consul A", **NXDOMAIN),
    # others
    Case("six.service.consul AAAA", "six.service.consul. 5 IN AAAA fd00::7"),
    Case(
        "six.service.consul SRV",
        "six.service.consul. 5 IN SRV 1 1 0 fd000000000000000000000000000007.addr.dc1.consul.",
        extra="fd000000000000000000000000000007.addr.dc1.consul. 5 IN AAAA fd00::7",
    ),
    Case(
        "two.service.consul SRV",
        "two.service.consul. 5 IN SRV 1 1 1 0a000001.addr.dc1.consul.",
        extra="0a000001.addr.dc1.consul. 5 IN A 10.0.0.1",
    ),
    Case("my_service.service.consul A", "my_service.service.consul. 5 IN A 10.0.0.9"),
    Case("vip.service.consul A", "vip.service.consul. 5 IN A 10.96.0.1"),
    Case(
        "ext.service.consul A",
        """ext.service.consul. 5 IN CNAME web.default.svc.cluster.local.
        web.default.svc.cluster.local. 5 IN A 10.0.0.1
        web.default.svc.cluster.local. 5 IN A 10.0.0.2""",
    ),
    Case("far.service.consul A", "far.service.consul. 5 IN CNAME db.example.com."),
    Case("down.service.consul A", **NXDOMAIN),
    Case("other.service.consul A", **NXDOMAIN),
    Case("web.service.dc2.consul A", **NXDOMAIN),
    Case("web.connect.consul A", **NXDOMAIN),
    Case("web.consul A", **NXDOMAIN),
    Case("a._web._tcp.service.consul A", **NXDOMAIN),
    Case("a._tcp.service.consul A", **NXDOMAIN),
    # servers and nodes
    Case("consul.service.consul A", "consul.service.consul. 5 IN A 10.9.0.1\nconsul.service.consul. 5 IN A 10.9.0.2"),
    Case(
        "consul.service.consul SRV",
        """consul.service.consul. 5 IN SRV 1 1 8300 0a090001.addr.dc1.consul.
        consul.service.consul. 5 IN SRV 1 1 8301 0a090002.addr.dc1.consul.""",
        extra="0a090001.addr.dc1.consul. 5 IN A 10.9.0.1\n0a090002.addr.dc1.consul. 5 IN A 10.9.0.2",
    ),
    Case("n1.node.consul A", "n1.node.consul. 5 IN A 10.9.0.1"),
    Case("n2.node.dc1.consul A", "n2.node.dc1.consul. 5 IN A 10.9.0.2"),
    Case("n1.node.consul AAAA", **NODATA),
    Case("n3.node.consul A", **NXDOMAIN),
    Case("discovery.node.consul A", "discovery.node.consul. 5 IN A 10.9.0.1\ndiscovery.node.consul. 5 IN A 10.9.0.2"),
    Case("router.a.node.dc1.consul A", "router.a.node.dc1.consul. 5 IN A 192.0.2.1"),
    Case("six.node.consul AAAA", "six.node.consul. 5 IN AAAA fd00::1"),
    Case("six.node.consul A", **NODATA),
    Case("named.node.consul A", **NXDOMAIN),
    Case("1.2.0.192.in-addr.arpa PTR", rcode="NXDOMAIN", authoritative=False),
    # prepared queries
    Case("best.query.consul A", "best.query.consul. 2 IN A 10.0.0.1"),
    Case("_Best._tcp.query.dc1.consul AAAA", **NODATA),
    Case("all.query.consul A", WEB_A.replace("{0}", "all.query")),
    Case("v2.only.query.consul A", "v2.only.query.consul. 5 IN A 10.0.0.2"),
    Case("none.query.consul A", **NXDOMAIN),
    Case("nobody.query.consul A", **NXDOMAIN),
    Case("sure.query.consul A", rcode="REFUSED", authoritative=False),
    # addresses
    Case("0a000007.addr.dc1.consul A", "0a000007.addr.dc1.consul. 5 IN A 10.0.0.7"),
    Case("0a000007.addr.consul AAAA", **NODATA),
    Case(
        "fd000000000000000000000000000007.addr.dc1.consul AAAA",
        "fd000000000000000000000000000007.addr.dc1.consul. 5 IN AAAA fd00::7",
    ),
    *(Case(f"{bad}.addr.dc1.consul A", **NXDOMAIN) for bad in ("0a0000", "0a00000g", "0a0000071", "x.0a000007")),
    # the apex and empty non-terminals
    Case("consul SOA", SOA.replace("1 IN", "5 IN", 1)),
    Case("consul NS", "consul. 5 IN NS ns.consul.", extra="ns.consul. 5 IN A 192.0.2.53"),
    Case("consul A", **NODATA),
    Case("ns.consul A", "ns.consul. 5 IN A 192.0.2.53"),
    *(
        Case(f"{name}.consul A", **NODATA)
        for name in ("service", "node", "addr", "query", "dc1", "service.dc1", "dc1.dc", "dc", "_tcp.service", "_tcp")
    ),
    # the main zone is unaffected
    Case("web.default.svc.cluster.local A", WEB_A.replace("{0}.consul", "web.default.svc.cluster.local")),
]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.question)
def test_response_matches_table(case: Case) -> None:
    check(responder(sample_registry(), SETTINGS), case)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.question)
def test_resolver_matches_table(case: Case) -> None:
    name, rtype = case.question.split()
    resolver = Resolver("cluster.local", SETTINGS, sample_registry, lambda: False)
    result = resolver.query(name, rtype)
    assert result["rcode"] == case.rcode
    assert len(result["answers"]) == len(case.answer.splitlines())


def test_consul_zone_is_refused_unless_configured() -> None:
    server = responder(sample_registry(), Settings())
    check(server, Case("web.service.consul A", rcode="REFUSED", authoritative=False))
    assert all(view.tag_index is None for view in server.catalog._services.values())  # type: ignore[union-attr]


# Cached responses compared with new ones

tagged = st.builds(
    lambda number, address, tags, status, port: Instance(
        "default", "web", f"w{number}", (address,), (Port(None, port),), tags=tags, status=status
    ),
    st.integers(0, 12),
    st.sampled_from([*(f"10.0.0.{n}" for n in range(1, 12)), "fd00::1"]),
    st.sampled_from([(), ("v1",), ("V1", "v2"), ("a.b",), ("v1", "v1")]),
    st.sampled_from(["ready", "ready", "ready", "maintenance"]),
    st.sampled_from([80, 81]),
)
NAMES = [
    "web.service",
    "WEB.service.dc1",
    "v1.web.service",
    "a.b.web.service",
    "_web._v2.service",
    "_web._tcp",
    "no.web.service",
    "q.query",
]
QUESTIONS = [query_packet(f"{name}.consul", rtype, edns=4096) for name in NAMES for rtype in ("A", "AAAA", "SRV")]


@settings(max_examples=60, deadline=None)
@given(st.lists(st.one_of(tagged, st.integers(0, 12), st.sampled_from(QUESTIONS)), min_size=6, max_size=30))
def test_cached_responses_follow_changes(steps: list[object]) -> None:
    """Interleave changes and queries, and compare each response with one from a new responder."""
    registry = Registry(queries={"q": {"service": "web", "tags": ["v1", "!v2"]}})
    zone = registry.zone(SETTINGS)
    server = Responder(SETTINGS)
    server.install(zone)
    packets: dict[bytes, None] = {}
    for step in steps:
        if isinstance(step, bytes):
            packets[step] = None
        else:
            _change(registry, zone, step)
        for packet in packets:
            expected = content(responder(registry, SETTINGS).handle_datagram(packet))
            assert all(content(server.handle_datagram(packet)) == expected for _ in range(3))
    assert not server.errors


def _change(registry: Registry, zone: Zone, step: object) -> None:
    if isinstance(step, Instance):
        registry.put(step)
        zone.put_instance(step)
    else:
        registry.specs.pop(("default", "web", f"w{step}"), None)
        zone.drop_instance("default", "web", f"w{step}")


def test_consul_names_are_cached() -> None:
    server = responder(sample_registry(), SETTINGS)
    packet = query_packet("v1.web.service.consul")
    assert len({server.handle_datagram(packet) for _ in range(5)}) == 1
    assert server.cache_hits == 4


LABELS = st.one_of(
    st.sampled_from(
        [b"web", b"v1", b"service", b"node", b"addr", b"dc1", b"dc", b"_tcp", b"_web", b"consul", b"n1", b"0a000007"]
    ),
    st.binary(min_size=1, max_size=20),
)


@settings(max_examples=300, deadline=None)
@given(st.lists(LABELS, max_size=7), st.sampled_from(["A", "AAAA", "SRV", "ANY", "TXT"]))
def test_any_name_gets_response_and_nxdomain_is_not_cached(below: list[bytes], rtype: str) -> None:
    server = responder(sample_registry(), SETTINGS)
    name = b"".join(bytes((len(item),)) + item for item in (*below, b"consul")) + b"\0"
    packet = b"\0\1\0\0\0\1\0\0\0\0\0\0" + name + dnslib.QTYPE.reverse[rtype].to_bytes(2, "big") + b"\0\1"
    reply = server.handle_datagram(packet)
    assert reply is not None, to_text(tuple(below))
    assert not server.errors
    assert reply[3] & 15 in (0, 3)
    if reply[3] & 15 == 3:
        assert not len(server._cache)
        assert server.handle_datagram(packet) == server._general_path_guarded(packet) == reply, (
            "the fast path must agree with the general path"
        )
        assert server.responses_by_rcode()[3] == 3
