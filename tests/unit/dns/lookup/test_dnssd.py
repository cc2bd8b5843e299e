"""DNS-SD (RFC 6763): browsing from a namespace to its service types and their instances."""

import dns.message
import dns.rdatatype
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.model import Port, Service
from discovery.dns.lookup.dnssd import TXT_BYTES_MAX, txt_rdata
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Case, Registry, check, instance, query_packet, responder
from harness.scale import scaled

NS = "default.svc.cluster.local."
SOA = "cluster.local. 1 IN SOA ns.dns.cluster.local. hostmaster.cluster.local. 1 7200 1800 86400 1"
NXDOMAIN = {"authority": SOA, "rcode": "NXDOMAIN"}
NODATA = {"authority": SOA}


def sample_registry() -> Registry:
    return Registry().put(
        instance("web", "web-0", "10.0.0.1", ports={"http": 80, "dns/udp": 53}, meta=(("path", "/a"), ("v", "2"))),
        instance("api", "0", "10.0.1.1", ports={"http": 81}, dns_ttl=3, weight=7),
        instance("api", "x", "10.0.1.2", ports={"wire/sctp": 1}),
        instance("far", "far-0", "10.0.2.1", ports={"http": 82}, namespace="other"),
        instance("plain", "p", "10.0.3.1", namespace="bare"),
        Service("default", "vip", "virtual", ("10.9.0.1",), (Port("https", 443),)),
    )


CASES = [
    Case(f"_services._dns-sd._udp.{NS} PTR", f"""
        _services._dns-sd._udp.{NS} 5 IN PTR _http._tcp.{NS}
        _services._dns-sd._udp.{NS} 5 IN PTR _dns._udp.{NS}
        _services._dns-sd._udp.{NS} 5 IN PTR _https._tcp.{NS}"""),
    Case("_services._dns-sd._udp.bare.svc.cluster.local. PTR", **NODATA),
    Case("_services._dns-sd._udp.gone.svc.cluster.local. PTR", **NXDOMAIN),
    Case(f"_services._dns-sd._udp.{NS} A", **NODATA),
    Case(f"b._dns-sd._udp.{NS} PTR", f"b._dns-sd._udp.{NS} 5 IN PTR {NS}"),
    Case(f"lb._dns-sd._udp.{NS} PTR", f"lb._dns-sd._udp.{NS} 5 IN PTR {NS}"),
    Case(f"x._dns-sd._udp.{NS} PTR", **NXDOMAIN),
    Case(f"_http._tcp.{NS} PTR", f"""
        _http._tcp.{NS} 3 IN PTR web-0._http._tcp.web.{NS}
        _http._tcp.{NS} 3 IN PTR 0._http._tcp.api.{NS}""",
        extra=f"""
        web-0._http._tcp.web.{NS} 5 IN SRV 0 1 80 web-0.web.{NS}
        web-0._http._tcp.web.{NS} 5 IN TXT "path=/a","v=2"
        web-0.web.{NS} 5 IN A 10.0.0.1
        0._http._tcp.api.{NS} 3 IN SRV 0 7 81 0.api.{NS}
        0._http._tcp.api.{NS} 3 IN TXT ""
        0.api.{NS} 3 IN A 10.0.1.1"""),
    Case(f"_http._tcp.web.{NS} PTR", f"_http._tcp.web.{NS} 5 IN PTR web-0._http._tcp.web.{NS}", extra=f"""
        web-0._http._tcp.web.{NS} 5 IN SRV 0 1 80 web-0.web.{NS}
        web-0._http._tcp.web.{NS} 5 IN TXT "path=/a","v=2"
        web-0.web.{NS} 5 IN A 10.0.0.1"""),
    Case(f"_http._tcp.{NS} SRV", **NODATA),
    Case(f"_gone._tcp.{NS} PTR", **NXDOMAIN),
    Case(f"_wire._sctp.{NS} PTR", **NXDOMAIN),
    Case(f"_wire._sctp.api.{NS} PTR", **NODATA),
    Case(f"web-0._http._tcp.web.{NS} SRV", f"web-0._http._tcp.web.{NS} 5 IN SRV 0 1 80 web-0.web.{NS}",
         extra=f"web-0.web.{NS} 5 IN A 10.0.0.1"),
    Case(f"web-0._http._tcp.web.{NS} TXT", f'web-0._http._tcp.web.{NS} 5 IN TXT "path=/a","v=2"'),
    Case(f"0._http._tcp.api.{NS} TXT", f'0._http._tcp.api.{NS} 3 IN TXT ""'),
    Case(f"web-0._http._tcp.web.{NS} A", **NODATA),
    Case(f"web-1._http._tcp.web.{NS} SRV", **NXDOMAIN),
    Case(f"web-0._https._tcp.web.{NS} SRV", **NXDOMAIN),
    Case(f"web-0._http._tcp.gone.{NS} SRV", **NXDOMAIN),
    Case(f"_https._tcp.{NS} PTR", f"_https._tcp.{NS} 5 IN PTR vip._https._tcp.vip.{NS}"),
    Case(f"vip._https._tcp.vip.{NS} SRV", f"vip._https._tcp.vip.{NS} 5 IN SRV 0 1 443 vip.{NS}"),
    Case(f"vip._https._tcp.vip.{NS} TXT", f'vip._https._tcp.vip.{NS} 5 IN TXT ""'),
    Case(f"other._https._tcp.vip.{NS} TXT", **NXDOMAIN),
    # empty non-terminals (RFC 8020)
    Case(f"_tcp.{NS} PTR", **NODATA),
    Case(f"_udp.{NS} PTR", **NODATA),
    Case(f"_dns-sd._udp.{NS} PTR", **NODATA),
    Case("_tcp.bare.svc.cluster.local. A", **NXDOMAIN),
    Case("_udp.bare.svc.cluster.local. A", **NODATA),
    Case("_udp.gone.svc.cluster.local. A", **NXDOMAIN),
]  # fmt: skip


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.question.replace(" ", "/"))
def test_response_matches_table(case: Case) -> None:
    check(responder(sample_registry(), DnsSettings(txt_meta="all")), case)


def pointers(server: Responder, name: str) -> set[str]:
    reply = server.handle_datagram(query_packet(name, "PTR", edns=1232))
    assert reply is not None
    return {str(rr.target) for rrset in dns.message.from_wire(reply).answer for rr in rrset}


def test_browsing_finds_every_instance_of_namespace() -> None:
    server = responder(sample_registry())
    endpoints = set()
    for kind in pointers(server, f"_services._dns-sd._udp.{NS}"):
        for name in pointers(server, kind):
            reply = server.handle_message(query_packet(name, "SRV"))
            assert reply is not None
            (rrset,) = dns.message.from_wire(reply).answer
            endpoints |= {(name.split(".")[0], rr.port) for rr in rrset}
    assert endpoints == {("web-0", 80), ("web-0", 53), ("0", 81), ("vip", 443)}


def test_listing_follows_changes_at_once() -> None:
    """This must hold for repeated queries too, which may be cached."""
    server = responder(sample_registry())
    zone = server.catalog
    for number in range(20):
        spec = instance(f"new{number}", "n", "10.1.0.1", ports={"http": 80})
        assert len(pointers(server, f"_http._tcp.{NS}")) == 2
        zone.put_instance(spec)  # type: ignore[union-attr]
        assert f"n._http._tcp.new{number}.{NS}" in pointers(server, f"_http._tcp.{NS}")
        zone.drop_instance("default", f"new{number}", "n")  # type: ignore[union-attr]


def test_listing_of_one_service_is_updated_when_second_appears() -> None:
    server = responder(sample_registry())
    kind = "_http._tcp.other.svc.cluster.local."
    for _ in range(3):
        assert pointers(server, kind) == {"far-0._http._tcp.far.other.svc.cluster.local."}
    server.catalog.put_instance(  # type: ignore[union-attr]
        instance("near", "n", "10.0.4.1", ports={"http": 1}, namespace="other")
    )
    assert len(pointers(server, kind)) == 2


def test_large_listing_is_limited_and_rotates() -> None:
    specs = [instance(f"s{n % 30}", f"i{n}", f"10.0.{n}.1", ports={"http": 80}) for n in range(120)]
    server = responder(Registry().put(*specs), DnsSettings(max_answers=10))
    seen: set[str] = set()
    for _ in range(60):
        names = pointers(server, f"_http._tcp.{NS}")
        assert len(names) == 10
        seen |= names
    assert len(seen) == 120


@settings(max_examples=scaled(60, 200), deadline=None)
@given(st.lists(st.tuples(st.text(max_size=40), st.text(max_size=300)), max_size=64))
def test_txt_holds_only_complete_meta_pairs(pairs: list[tuple[str, str]]) -> None:
    data = txt_rdata(pairs)
    assert 1 <= len(data) <= TXT_BYTES_MAX
    strings = dns.rdata.from_wire("IN", "TXT", data, 0, len(data)).strings
    expected = {f"{key}={value}".encode() for key, value in pairs}
    assert strings == (b"",) or set(strings) <= expected
