"""SVCB and HTTPS records, parsed with dnspython."""

import dns.message
import dns.rdatatype
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.model import Port, Service
from discovery.dns.lookup import svcb
from discovery.dns.protocol import codes, presentation
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Registry, instance, query_packet, responder
from harness.scale import scaled

WEB = "web.default.svc.cluster.local"
BOTH = {"https": 8443, "http": 8080}


def sample_registry() -> Registry:
    return Registry().put(
        instance("web", "web-0", "10.0.0.1", "fd00::1", ports=BOTH, meta=(("alpn.https", "h2, http/1.1"),)),
        instance("web", "web-1", "10.0.0.2", ports={"https": 9443}, priority=5, dns_ttl=3),
        instance("plain", "p", "10.0.1.1", ports={"http": 80}, meta=(("alpn", "http/1.1"),)),
        instance("bare", "b", "10.0.2.1"),
        instance("quic", "q", "10.0.3.1", ports={"https": 443, "doq/udp": 853}, meta=(("alpn", "h3,h2"),)),
        Service("default", "vip", "virtual", ("10.9.0.1", "fd00::9"), (Port("https", 443), Port("dns", 53, "udp"))),
        Service("default", "ext", "external", external_name=WEB),
    )


def query(server: Responder, name: str, rtype: str) -> dns.message.Message:
    reply = server.handle_message(query_packet(name, rtype))
    assert reply is not None
    return dns.message.from_wire(reply)


def records(server: Responder, name: str, rtype: str) -> list[str]:
    message = query(server, name, rtype)
    assert message.rcode() == 0
    expected = dns.rdatatype.from_text(rtype)
    return sorted(rr.to_text() for rrset in message.answer if rrset.rdtype == expected for rr in rrset)


def test_https_has_port_alpn_and_hints_per_instance() -> None:
    expected = [
        f'1 web-0.{WEB}. alpn="h2,http/1.1" port="8443" ipv4hint="10.0.0.1" ipv6hint="fd00::1"',
        f'6 web-1.{WEB}. port="9443" ipv4hint="10.0.0.2"',
    ]
    assert records(responder(sample_registry()), WEB, "HTTPS") == expected


def test_target_addresses_are_additional_and_ttl_is_minimum() -> None:
    message = query(responder(sample_registry()), WEB, "HTTPS")
    assert message.answer[0].ttl == 3
    assert {(str(rrset.name), rrset.rdtype) for rrset in message.additional} == {
        (f"web-0.{WEB}.", dns.rdatatype.A),
        (f"web-0.{WEB}.", dns.rdatatype.AAAA),
        (f"web-1.{WEB}.", dns.rdatatype.A),
    }


@pytest.mark.parametrize("name", ["plain", "bare"])
def test_https_requires_port_named_https(name: str) -> None:
    """RFC 9460 section 9.5: such a record turns http:// into https://."""
    message = query(responder(sample_registry()), WEB.replace("web", name), "HTTPS")
    assert (message.rcode(), message.answer) == (0, [])
    assert [rrset.rdtype for rrset in message.authority] == [dns.rdatatype.SOA]


def test_svcb_lists_all_named_ports_or_one() -> None:
    server = responder(sample_registry())
    assert records(server, WEB.replace("web", "quic"), "SVCB") == [
        '1 q.quic.default.svc.cluster.local. alpn="h3,h2" port="443" ipv4hint="10.0.3.1"',
        '1 q.quic.default.svc.cluster.local. alpn="h3,h2" port="853" ipv4hint="10.0.3.1"',
    ]
    assert records(server, f"_http._tcp.{WEB}", "SVCB") == [
        f'1 web-0.{WEB}. port="8080" ipv4hint="10.0.0.1" ipv6hint="fd00::1"'
    ]
    assert records(server, WEB.replace("web", "bare"), "SVCB") == []
    assert query(server, f"_gone._tcp.{WEB}", "SVCB").rcode() == codes.NXDOMAIN


def test_virtual_service_is_its_own_target() -> None:
    server, vip = responder(sample_registry()), WEB.replace("web", "vip")
    assert records(server, vip, "HTTPS") == ['1 . port="443" ipv4hint="10.9.0.1" ipv6hint="fd00::9"']
    assert len(records(server, vip, "SVCB")) == 2
    assert records(server, f"_dns._udp.{vip}", "SVCB") == ['1 . port="53" ipv4hint="10.9.0.1" ipv6hint="fd00::9"']


def test_cname_inside_zone_is_followed() -> None:
    assert len(records(responder(sample_registry()), WEB.replace("web", "ext"), "HTTPS")) == 2


def test_records_are_limited_by_max_answers() -> None:
    registry = Registry().put(*(instance("web", f"w{n}", f"10.0.0.{n}", ports=BOTH) for n in range(40)))
    for rtype in ("HTTPS", "SVCB"):
        assert len(records(responder(registry, DnsSettings(max_answers=7)), WEB, rtype)) == 7


def test_change_invalidates_cached_response() -> None:
    server = responder(sample_registry())
    for _ in range(12):
        assert server.handle_datagram(query_packet(WEB, "HTTPS")) is not None
    server.catalog.put_instance(instance("web", "web-1", "10.0.0.2", ports={"https": 1}))  # type: ignore[union-attr]
    for _ in range(12):
        reply = server.handle_datagram(query_packet(WEB, "HTTPS"))
        assert reply is not None
        assert any('port="1"' in rr.to_text() for rr in dns.message.from_wire(reply).answer[0])


@settings(max_examples=scaled(60, 200), deadline=None)
@given(st.text(max_size=60), st.integers(0, 65535), st.integers(1, 65535))
def test_any_alpn_meta_gives_valid_record(alpn: str, priority: int, port: int) -> None:
    registry = Registry().put(
        instance("web", "w", "10.0.0.1", ports={"https": port}, priority=priority, meta=(("alpn", alpn),))
    )
    (record,) = records(responder(registry), WEB, "HTTPS")
    assert record.startswith(f"{min(priority + 1, 65535)} w.{WEB}. ")
    assert f'port="{port}"' in record


def test_presentation_format() -> None:
    data = svcb.encode(2, b"\1a\0", [b"h2", b"h3"], 443, [b"\0\4\x0a\0\0\1", b"\0\x10" + bytes(15) + b"\1"])
    assert presentation.rdata(codes.HTTPS, data[2:]) == "2 a. alpn=h2,h3 port=443 ipv4hint=10.0.0.1 ipv6hint=::1"
