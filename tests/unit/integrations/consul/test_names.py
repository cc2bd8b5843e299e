"""The Consul zone: its records, and that cached and uncached responses agree."""

from typing import Any

import dnslib
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.model import Instance, Port, Service
from discovery.base.reserved_keys import catalog_names, core_keys
from discovery.cluster.feed.catalog_keys import dns_instance
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.protocol.name import to_text
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.tag_index import Criteria
from discovery.dns.zone.zone import Zone
from harness.fakes.dns_case import Case, Registry, check, content, instance, query_packet, responder
from harness.scale import scaled

SETTINGS = DnsSettings(consul_zone="consul", ns_addresses=("192.0.2.53",), udp_max=4096)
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
        instance(catalog_names.label("My_Service"), "a", "10.0.0.9"),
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
    Case("named.node.consul A", "named.node.consul. 5 IN CNAME host.example."),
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
    server = responder(sample_registry(), DnsSettings())
    check(server, Case("web.service.consul A", rcode="REFUSED", authoritative=False))


def test_only_services_that_need_a_tag_index_get_one() -> None:
    server = responder(sample_registry(), SETTINGS)
    for name, rtype in (
        ("two.default.svc.cluster.local", "SRV"),
        ("two.service.consul", "A"),
        ("web.service.consul", "SRV"),
    ):
        server.handle_datagram(query_packet(name, rtype))
    rosters = server.catalog.rosters()  # type: ignore[union-attr]
    assert [roster.name for roster in rosters if roster._form.index and roster._form.index.tags] == [b"web"]


@pytest.mark.parametrize(
    ("options", "zone", "setting", "served"),
    [
        (DnsSettings(consul_auto=True), "cluster.local", True, True),
        (DnsSettings(consul_auto=True), "cluster.local", False, False),
        (DnsSettings(), "cluster.local", True, False),
        (DnsSettings(consul_zone="consul"), "cluster.local", False, True),
        (DnsSettings(consul_auto=True), "main.consul", True, False),
        (DnsSettings(consul_auto=True, forward=("Consul.=127.0.0.2",)), "cluster.local", True, False),
        (DnsSettings(consul_auto=True, forward=("dc2.consul=127.0.0.2",)), "cluster.local", True, True),
        (DnsSettings(consul_auto=True, forward=("DC1.consul=127.0.0.2",)), "cluster.local", True, False),
        (DnsSettings(consul_auto=True, forward=("db.service.consul=127.0.0.2",)), "cluster.local", True, False),
        (DnsSettings(consul_auto=True, forward=("127.0.0.2", "myconsul=127.0.0.2")), "cluster.local", True, True),
    ],
)
def test_automatic_zone_follows_cluster_setting(options: DnsSettings, zone: str, setting: bool, served: bool) -> None:
    registry = sample_registry()
    registry.consul_zone = setting
    rcode = "NOERROR" if served else "REFUSED"
    reply = responder(registry, options, zone).handle_datagram(query_packet("web.service.consul"))
    assert dnslib.RCODE[content(reply)[0]] == rcode
    assert Resolver(zone, options, lambda: registry, lambda: False).query("web.service.consul", "A")["rcode"] == rcode


# Agents, in another datacenter

AGENT_SETTINGS = DnsSettings(consul_zone="consul", datacenter="eu-west", txt_meta="all")
LONG_NODE = "n" * 64


def agent_registry() -> Registry:
    def on(node: str, service: str, address: str, **fields: Any) -> Instance:
        return instance(service, node, address, ports={"": 80}, node=node, **{"inherits_address": True, **fields})

    def template(service: str, **fields: Any) -> dict[str, Any]:
        return {"service": service, "template": True, **fields}

    return Registry(
        serial=7,
        nodes={
            "n1": {"address": "10.9.1.1", "role": "node", "meta": {"rack": "a"}},
            "n2": {"address": "10.9.0.2", "role": "node"},
            "E1": {"address": "10.9.0.4", "role": "edge", "meta": {"rack": "b", "k": "v`=q", "rfc1035-x": "raw"}},
            "dual": {"address": "10.9.0.5", "tagged_addresses": {"lan_ipv4": "10.9.9.9", "lan_ipv6": "FD00::5"}},
            "far": {"address": "DB.example.com.", "meta": {"rack": "b"}},
        },
        queries={
            "sure": {"service": "api", "only_passing": True},
            "rack-b": {"service": "api", "node_meta": {"rack": "b"}},
            "servers": {"service": "consul", "node_meta": {"rack": "a"}},
            "ignoring": {"service": "api", "ignored": ["disk"]},
            "id-1": {"name": "Named", "service": "own"},
            "t-": template("${name.suffix}"),
            "t-exact": {"service": "own"},
            "t-rack-": template("api", node_meta={"rack": "${name.suffix}"}),
            "Geo-": template(
                "${match(1)}", regexp="^geo-([a-z]+)-?(.*)$", tags=["${match(2)}"], remove_empty_tags=True
            ),
            "strict-": template("api", tags=["${name.suffix}"]),
            "broken-": template("${lower(name.full)}"),
        },
    ).put(
        on("n1", "api", "10.9.1.1", tags=("v1",)),
        on("E1", "api", "10.9.0.4", warning=True, weight=3),
        on("n1", "own", "10.0.0.5", inherits_address=False),
        on("far", "db", "db.example.com"),
        on(LONG_NODE, "long", "10.0.0.6"),
        instance(catalog_names.label("_foo"), "a", "10.0.0.7", tags=("t",)),
        instance("discovery", "n1", "10.9.0.1", namespace="system", ports={"raft": 8300}, hostname="n1"),
        instance("discovery", "n2", "10.9.0.2", namespace="system", ports={"raft": 8300}, hostname="n2"),
    )


def records(question: str, *data: str, extra: str = "") -> Case:
    """Build a case in the Consul zone. Each item of ``data`` is a type and its RDATA."""
    name, rtype = question.split()
    return Case(f"{name}.consul {rtype}", "\n".join(f"{name}.consul. 5 IN {item}" for item in data), extra=extra)


AGENT_CASES = [
    records(
        "api.service.eu-west SRV",
        "SRV 1 1 80 n1.node.eu-west.consul.",
        "SRV 1 3 80 e1.node.eu-west.consul.",
        extra="n1.node.eu-west.consul. 5 IN A 10.9.1.1\ne1.node.eu-west.consul. 5 IN A 10.9.0.4",
    ),
    records(
        "own.service SRV",
        "SRV 1 1 80 0a000005.addr.eu-west.consul.",
        extra="0a000005.addr.eu-west.consul. 5 IN A 10.0.0.5",
    ),
    records(
        "long.service SRV",
        "SRV 1 1 80 0a000006.addr.eu-west.consul.",
        extra="0a000006.addr.eu-west.consul. 5 IN A 10.0.0.6",
    ),
    records("db.service SRV", "SRV 1 1 80 db.example.com."),
    records(
        "consul.service SRV",
        "SRV 1 1 8300 0a090001.addr.eu-west.consul.",
        "SRV 1 1 8300 n2.node.eu-west.consul.",
        extra="0a090001.addr.eu-west.consul. 5 IN A 10.9.0.1\nn2.node.eu-west.consul. 5 IN A 10.9.0.2",
    ),
    Case("api.service.dc1.consul A", **NXDOMAIN),
    Case("eu-west.consul A", **NODATA),
    # nodes
    records("n1.node A", "A 10.9.1.1"),
    records("e1.node.eu-west.dc A", "A 10.9.0.4"),
    records("e1.node TXT", 'TXT "rack=b"', 'TXT "k=v``=q"', 'TXT "raw"'),
    Case("n2.node.consul TXT", **NODATA),
    records("dual.node A", "A 10.9.0.5"),
    records("dual.node AAAA", "AAAA fd00::5"),
    records("far.node AAAA", "CNAME db.example.com."),
    records("far.node TXT", 'TXT "rack=b"'),
    # a service whose name starts with an underscore
    *(records(f"{name} A", "A 10.0.0.7") for name in ("_foo.service", "t._foo.service", "__foo._tcp.service")),
    Case("_bar.service.consul A", **NODATA),
    Case("_foo.consul A", **NODATA),
    # prepared queries
    records("sure.query A", "A 10.9.1.1"),
    records("rack-b.query A", "A 10.9.0.4"),
    records("servers.query A", "A 10.9.0.1"),
    *(records(f"{name}.query A", "A 10.0.0.5") for name in ("named", "id-1", "t-own", "t-exact", "geo-own")),
    records("t-db.query A", "CNAME db.example.com."),
    records("t-rack-a.query A", "A 10.9.1.1"),
    records("geo-api.query A", "A 10.9.1.1", "A 10.9.0.4"),
    records("geo-api-v1.query A", "A 10.9.1.1"),
    *(
        Case(f"{name}.query.consul A", **NXDOMAIN)
        for name in ("t-", "t-none", "t-rack-c", "geo-api-v2", "geo-1", "strict-", "other")
    ),
    *(Case(f"{name}.query.consul A", rcode="REFUSED", authoritative=False) for name in ("ignoring", "broken-x")),
]


@pytest.mark.parametrize("case", AGENT_CASES, ids=lambda case: case.question)
def test_agent_names_match_table(case: Case) -> None:
    check(responder(agent_registry(), AGENT_SETTINGS), case)
    result = Resolver("cluster.local", AGENT_SETTINGS, agent_registry, lambda: False).query(*case.question.split())
    assert (result["rcode"], len(result["answers"])) == (case.rcode, len(case.answer.splitlines()))


def test_long_node_metadata_is_split_into_strings() -> None:
    registry = Registry(nodes={"a": {"address": "10.0.0.1", "meta": {"k": "v" * 512}}})
    server = responder(registry, AGENT_SETTINGS)
    [record] = dnslib.DNSRecord.parse(server.handle_message(query_packet("a.node.consul", "TXT"))).rr
    assert b"".join(record.rdata.data) == b"k=" + b"v" * 512


def test_made_up_template_names_do_not_scan_service(monkeypatch: pytest.MonkeyPatch) -> None:
    registry = agent_registry()
    registry.queries["m-"] = {"service": "api", "template": True, "service_meta": {"v": "${name.suffix}"}}
    registry.queries["not-"] = {"service": "api", "template": True, "tags": ["!${name.suffix}"]}
    server = responder(registry, AGENT_SETTINGS)
    scanned, match = [], Criteria.match
    monkeypatch.setattr(Criteria, "match", lambda self, instance: scanned.append(instance) or match(self, instance))
    for number in range(100):
        for prefix in ("m-", "not-", "strict-", "t-rack-"):
            server.handle_datagram(query_packet(f"{prefix}x{number}.query.consul"))
    assert len(scanned) == 2, "one pass over the service, for the query that excludes nothing"
    server.handle_datagram(query_packet("strict-v1.query.consul"))
    assert len(scanned) == 3, "only the instance with that tag"
    assert not server.errors


# Cached responses compared with new ones

tagged = st.builds(
    lambda number, address, tags, status, port, node, warning: Instance(
        "default",
        "web",
        f"w{number}",
        (address,),
        (Port(None, port),),
        tags=tags,
        status=status,
        node=node,
        warning=warning,
    ),
    st.integers(0, 12),
    st.sampled_from([*(f"10.0.0.{n}" for n in range(1, 12)), "fd00::1"]),
    st.sampled_from([(), ("v1",), ("V1", "v2"), ("a.b",), ("v1", "v1")]),
    st.sampled_from(["ready", "ready", "ready", "maintenance"]),
    st.sampled_from([80, 81]),
    st.sampled_from(["", "a", "b"]),
    st.booleans(),
)
node_racks = st.tuples(st.sampled_from("ab"), st.sampled_from("xy"))
NAMES = [
    "web.service",
    "WEB.service.dc1",
    "v1.web.service",
    "a.b.web.service",
    "_web._v2.service",
    "_web._tcp",
    "no.web.service",
    "q.query",
    "sure.query",
    "rack-x.query",
    "a.node",
]
QUESTIONS = [
    query_packet(f"{name}.consul", rtype, edns=4096) for name in NAMES for rtype in ("A", "AAAA", "SRV", "TXT")
]


@settings(max_examples=scaled(15, 60), deadline=None)
@given(st.lists(st.one_of(tagged, node_racks, st.integers(0, 12), st.sampled_from(QUESTIONS)), min_size=6, max_size=30))
def test_cached_responses_follow_changes(steps: list[object]) -> None:
    """Interleave changes and queries, and compare each response with one from a new responder."""
    registry = Registry(
        nodes={"n1": {"address": "10.9.0.1", "role": "node"}},
        queries={
            "q": {"service": "web", "tags": ["v1", "!v2"]},
            "sure": {"service": "web", "only_passing": True},
            "rack-": {"service": "web", "template": True, "node_meta": {"rack": "${name.suffix}"}},
        },
    )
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
    elif isinstance(step, tuple):
        registry.nodes[step[0]] = {"address": "10.9.0.2", "meta": {"rack": step[1]}}
        [(key, record)] = registry.keys(core_keys.NODES + step[0])
        zone.put_instance(dns_instance(key, record.value))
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


@settings(max_examples=scaled(100, 300), deadline=None)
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
