"""Instances whose address is a host name: their records, caching and transfers."""

from collections import Counter

import dnslib
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.model import Instance, Service
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.protocol import codes, name
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import DnsSettings
from discovery.integrations.dns_primary import transfer
from harness.fakes.dns_case import Case, Registry, check, content, instance, query_packet, responder
from harness.scale import scaled
from tests.unit.dns.zone.test_catalog import apply
from tests.unit.integrations.dns_primary.test_transfer import (
    TRANSFER_ORIGIN,
    change,
    make_zone,
    resolved_rows,
    rows,
    soa_row,
)

SETTINGS = DnsSettings(consul_zone="consul", udp_max=4096, networks={"blue": ("10.1.0.0/16",)})
SVC = "default.svc.cluster.local"
SOA = "cluster.local. 1 IN SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 1"
ODD = name.unique_label("pg/1").decode()


def sample_registry() -> Registry:
    return Registry().put(
        instance("db", "a", "db.example.com", ports={"https": 443}, dns_ttl=3, tags=("v1",), networks=("blue",)),
        instance("db", "b", "db.example.com", ports={"https": 443}, dns_ttl=3),
        instance("mixed", "a", "10.example.com", ports={"http": 80}, tags=("named",)),
        instance("mixed", "b", "192.168.0.2", ports={"http": 80}),
        instance("local", "a", "mixed.service.consul"),
        instance("odd", "pg/1", "_" + "x" * 62 + ".example.com"),
        Service("default", "vip", "virtual", ("172.16.0.1",)),
        instance("vip", "a", "db.example.com"),
    )


def cname(owner: str, rtype: str, target: str = "db.example.com", ttl: int = 3) -> Case:
    return Case(f"{owner} {rtype}", f"{owner}. {ttl} IN CNAME {target}.")


CASES = [
    *(cname(f"db.{SVC}", rtype) for rtype in ("A", "AAAA", "CNAME", "TXT", "HTTPS", "ANY")),
    cname(f"a.db.{SVC}", "A"),
    cname(f"a.db.{SVC}", "SRV"),
    cname(f"{ODD}.odd.{SVC}", "A", "_" + "x" * 62 + ".example.com", 5),
    cname(f"odd.{SVC}", "SRV", "_" + "x" * 62 + ".example.com", 5),
    cname("db.service.consul", "A"),
    cname("v1.db.service.consul", "AAAA"),
    *(
        Case(f"{owner}.{SVC} SRV", f"{owner}.{SVC}. 3 IN SRV 0 1 443 db.example.com.")
        for owner in ("db", "_https._tcp.db", "a._https._tcp.db")
    ),
    Case("db.service.consul SRV", "db.service.consul. 3 IN SRV 1 1 443 db.example.com."),
    # a mixed service
    Case(f"mixed.{SVC} A", f"mixed.{SVC}. 5 IN A 192.168.0.2"),
    Case(f"mixed.{SVC} AAAA", authority=SOA),
    cname(f"a.mixed.{SVC}", "A", "10.example.com", 5),
    cname("named.mixed.service.consul", "A", "10.example.com", 5),
    Case(
        f"_http._tcp.mixed.{SVC} SRV",
        f"""_http._tcp.mixed.{SVC}. 5 IN SRV 0 1 80 10.example.com.
        _http._tcp.mixed.{SVC}. 5 IN SRV 0 1 80 b.mixed.{SVC}.""",
        extra=f"b.mixed.{SVC}. 5 IN A 192.168.0.2",
    ),
    # others
    Case(f"local.{SVC} A", f"local.{SVC}. 5 IN CNAME mixed.service.consul.\nmixed.service.consul. 5 IN A 192.168.0.2"),
    Case(f"vip.{SVC} A", f"vip.{SVC}. 5 IN A 172.16.0.1"),
    Case("vip.service.consul A", "vip.service.consul. 5 IN A 172.16.0.1"),
]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.question)
def test_response_matches_table(case: Case) -> None:
    check(responder(sample_registry(), SETTINGS), case)
    resolver = Resolver("cluster.local", SETTINGS, sample_registry, lambda: False)
    for client in ("", "10.1.0.9"):
        result = resolver.query(*case.question.split(), client)
        assert (result["rcode"], len(result["answers"])) == (case.rcode, len(case.answer.splitlines()))


def test_svcb_has_host_name_as_target_and_no_hints() -> None:
    resolver = Resolver("cluster.local", SETTINGS, sample_registry, lambda: False)
    [record] = resolver.query(f"_https._tcp.db.{SVC}", "SVCB")["answers"]
    assert record["data"].replace('"', "") == "1 db.example.com. port=443"


def test_host_name_that_starts_like_address_makes_no_reverse_name() -> None:
    registry = Registry().put(instance("db", "a", "10.1.example.com"))
    assert (
        Resolver("cluster.local", SETTINGS, lambda: registry, bool).query("1.10.in-addr.arpa", "PTR")["rcode"]
        == "NXDOMAIN"
    )


@pytest.mark.parametrize("count", [2, 3, 4])
@pytest.mark.parametrize("types", [["A"], ["A", "AAAA"], ["A", "AAAA", "HTTPS"]])
def test_cname_is_spread_over_best_priority_for_any_query_pattern(count: int, types: list[str]) -> None:
    specs = [instance("db", f"i{number}", f"h{number}.example") for number in range(count)]
    server = responder(Registry().put(*specs, instance("db", "spare", "spare.example", priority=1)))
    packets = [query_packet(f"db.{SVC}", rtype) for rtype in types]
    replies = [server.handle_datagram(packet) for packet in packets * 60 * count][:: len(types)]
    targets = Counter(str(dnslib.DNSRecord.parse(reply).rr[0].rdata) for reply in replies)
    assert targets.keys() == {f"h{number}.example." for number in range(count)}
    assert all(50 <= hits <= 70 for hits in targets.values())


def changes(*host_names: str) -> st.SearchStrategy[list[Instance | tuple[str, str, str]]]:
    ids = st.sampled_from("abc")
    put = st.builds(
        lambda id, address, **fields: instance("db", id, address, ports={"https": 443}, **fields),
        ids,
        st.sampled_from([*host_names, *host_names, "10.0.0.1", "fd00::1"]),
        hostname=st.sampled_from([None, "shared"]),
        status=st.sampled_from(["ready", "ready", "ready", "not_ready"]),
        priority=st.integers(0, 1),
        dns_ttl=st.sampled_from([None, 2]),
        tags=st.sampled_from([(), ("v1",)]),
    )
    return st.lists(st.one_of(put, put, ids.map(lambda id: ("default", "db", id))), min_size=2, max_size=8)


OWNERS = [*(f"{label}db.{SVC}" for label in ("", "a.", "shared.", "_https._tcp.")), "v1.db.service.consul"]
PACKETS = [query_packet(owner, rtype, edns=4096) for owner in OWNERS for rtype in ("A", "AAAA", "SRV")]


@settings(max_examples=scaled(20, 40), deadline=None)
@given(changes("db.example"))
def test_cached_responses_follow_changes(steps: list[Instance | tuple[str, str, str]]) -> None:
    registry, server = Registry(), Responder(SETTINGS)
    zone = registry.zone(SETTINGS)
    server.install(zone)
    for step in steps:
        apply(zone, registry, step)
        fresh = responder(registry, SETTINGS)
        for packet in PACKETS:
            expected = content(fresh.handle_message(packet))
            assert all(content(server.handle_datagram(packet)) == expected for _ in range(3))
    assert not server.errors


def test_cached_nodata_becomes_cname_when_last_ip_instance_leaves() -> None:
    server = Responder(SETTINGS)
    zone = sample_registry().zone(SETTINGS)
    server.install(zone)
    packet = query_packet(f"mixed.{SVC}", "AAAA")
    server.handle_datagram(query_packet(f"vip.{SVC}", "AAAA"))  # lets the fast path take the next query
    assert [content(server.handle_datagram(packet))[1] for _ in range(2)] == [[], []]
    assert server.cache_hits == 1
    zone.drop_instance("default", "mixed", "b")
    assert "CNAME" in content(server.handle_datagram(packet))[1][0]


@settings(max_examples=scaled(20, 40), deadline=None)
@given(changes("a.example", "b.example"), changes("a.example", "b.example"))
def test_transfers_have_lone_cnames_and_ixfr_matches_axfr(before: list[Instance], after: list[Instance]) -> None:
    zone = make_zone(before)
    old, serial = rows(transfer.axfr(zone, TRANSFER_ORIGIN))[1:-1], zone.serial
    change(zone, *after)
    new = rows(transfer.axfr(zone, TRANSFER_ORIGIN))[1:-1]
    assert len(new) == len(set(new))
    owners = Counter(row[0] for row in new)
    for row in new:
        if row[1] == codes.CNAME:
            assert owners[row[0]] == 1
        assert any(row in resolved_rows(zone, row[0], row[1]) for _ in range(4))
    delta = rows(transfer.ixfr(zone, TRANSFER_ORIGIN, serial))
    middle = delta.index(soa_row(zone.serial), 1)
    assert (set(old) - set(delta[2:middle])) | set(delta[middle + 1 : -1]) == set(new)
