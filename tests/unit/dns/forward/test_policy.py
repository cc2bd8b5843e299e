"""The forwarding policy: which names are forwarded, to which zone, and for which clients."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.base.model import Service
from discovery.dns.forward.policy import ForwardPolicy, Routes, is_special_use, quota_key, special_use_response
from discovery.dns.lookup.answer import is_in_zone, resolve
from discovery.dns.protocol import codes, message, name
from discovery.dns.protocol.name import Labels
from discovery.dns.server.edns_options import packed_address
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import FORWARD_CLIENTS, DnsSettings
from discovery.dns.zone.zone import Zone
from harness.fakes.dns_case import Registry, instance, query_packet

LABEL = st.sampled_from(
    [b"a", b"web", b"default", b"svc", b"cluster", b"local", b"com", b"arpa", b"in-addr", b"10", b"7"]
)


def zone(suffix: str = "cluster.local") -> Zone:
    registry = Registry().put(
        instance("web", "web-0", "10.0.0.7", "203.0.113.9"),
        Service("default", "out", type="external", external_name="www.example.com"),
        Service("default", "in", type="external", external_name="web.default.svc.cluster.local"),
        Service("default", "hidden", type="external", external_name="printer.local"),
    )
    return registry.zone(zone=suffix)


def policy(*zones: str, suffix: str = "cluster.local") -> ForwardPolicy:
    return ForwardPolicy(lambda: zone(suffix).origin, Routes([name.from_text(item) for item in zones]), FORWARD_CLIENTS)


def target(rules: ForwardPolicy, text: str, rtype: int = codes.A, suffix: str = "cluster.local") -> str | None:
    labels = name.from_text(text)
    result = rules.target(labels, rtype, resolve(zone(suffix), labels, rtype))
    return None if result is None else name.to_text(result)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("www.example.com", "www.example.com."),
        ("short", "short."),
        (".", "."),
        ("web.default.svc.cluster.local", None),
        ("absent.default.svc.cluster.local", None),
        ("cluster.local", None),
        ("local", None),  # an ancestor of the zone: NXDOMAIN would deny the zone too (RFC 8020)
        ("other.local", "other.local."),
        ("out.default.svc.cluster.local", "www.example.com."),
        ("hidden.default.svc.cluster.local", "printer.local."),
        ("in.default.svc.cluster.local", None),
        ("7.0.0.10.in-addr.arpa", None),
        ("8.0.0.10.in-addr.arpa", None),
        ("9.113.0.203.in-addr.arpa", None),
        ("8.113.0.203.in-addr.arpa", "8.113.0.203.in-addr.arpa."),
        ("8.8.8.8.in-addr.arpa", "8.8.8.8.in-addr.arpa."),
    ],
)
def test_forward_target(text: str, expected: str | None) -> None:
    assert target(policy("."), text) == expected


def test_cname_query_is_not_forwarded() -> None:
    assert target(policy("."), "out.default.svc.cluster.local", codes.CNAME) is None
    assert target(policy("."), "out.default.svc.cluster.local", codes.AAAA) == "www.example.com."


def test_without_default_upstream_only_forward_zones_are_forwarded() -> None:
    rules = policy("corp.example", "8.0.0.10.in-addr.arpa")
    assert target(rules, "files.corp.example") == "files.corp.example."
    assert target(rules, "www.example.com") is None
    assert target(rules, "out.default.svc.cluster.local") is None
    assert target(rules, "8.0.0.10.in-addr.arpa") == "8.0.0.10.in-addr.arpa."
    assert target(rules, "7.0.0.10.in-addr.arpa") is None
    assert target(rules, "9.0.0.10.in-addr.arpa") is None


def test_zone_ancestors_are_forwarded() -> None:
    assert target(policy("."), "corp.example", suffix="k8s.corp.example") == "corp.example."
    assert target(policy("."), "web.corp.example", suffix="k8s.corp.example") == "web.corp.example."


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("7.0.0.10.in-addr.arpa", None),
        ("9.113.0.203.in-addr.arpa", None),  # may be registered
        ("10.in-addr.arpa", None),
        ("d.f.ip6.arpa", None),
        ("1.168.192.in-addr.arpa", "1.168.192.in-addr.arpa."),  # has a forward zone
        ("www.example.com", "www.example.com."),
        ("a.invalid", "a.invalid."),
    ],
)
def test_reverse_names_are_not_denied_before_first_sync(text: str, expected: str | None) -> None:
    server = Responder(DnsSettings(), "")  # has no catalog yet
    query = message.parse_query(query_packet(text, "PTR", rd=True))
    assert query is not None
    local = server.resolve_locally(query)
    assert (local.rcode, local.ede) == (codes.SERVFAIL, codes.EDE_NOT_READY)
    result = policy(".", "168.192.in-addr.arpa").target(query.labels, codes.PTR, local)
    assert (None if result is None else name.to_text(result)) == expected


@pytest.mark.parametrize("rtype", [0, codes.OPT, codes.TSIG, codes.AXFR, codes.IXFR, 128])
def test_meta_types_are_not_forwarded(rtype: int) -> None:
    assert target(policy("."), "www.example.com", rtype) is None


@pytest.mark.parametrize(
    "text",
    [
        "localhost", "a.localhost", "a.invalid", "x.y.onion", "a.test", "tv.local", "a.alt", "box.home.arpa",
        "_dns.resolver.arpa", "1.0.0.10.in-addr.arpa", "1.0.31.172.in-addr.arpa", "1.168.192.in-addr.arpa",
        "1.254.169.in-addr.arpa", "1.64.100.in-addr.arpa", "1.0.0.127.in-addr.arpa", "d.f.ip6.arpa", "0.8.e.f.ip6.arpa",
    ],
)  # fmt: skip
def test_special_use_names_need_their_own_forward_zone(text: str) -> None:
    labels = name.from_text(text)
    assert Routes([()]).zone(labels) is None
    assert Routes([(), labels]).zone(labels) == labels


@pytest.mark.parametrize("text", ["example", "onion.example", "localhost.example", "1.0.32.172.in-addr.arpa", "arpa"])
def test_names_resembling_special_use_are_forwarded(text: str) -> None:
    assert Routes([()]).zone(name.from_text(text)) == ()


def test_localhost_is_loopback_and_other_special_names_are_nxdomain() -> None:
    assert special_use_response(name.from_text("a.localhost"), codes.A).answer[0].data == [b"\0\4\x7f\0\0\1"]
    assert special_use_response((b"localhost",), codes.AAAA).answer[0].data == [b"\0\x10" + bytes(15) + b"\1"]
    assert special_use_response((b"localhost",), codes.TXT).answer == []
    assert special_use_response(name.from_text("a.onion"), codes.A).rcode == codes.NXDOMAIN


@given(st.lists(LABEL, max_size=6).map(tuple), st.sets(st.lists(LABEL, max_size=4).map(tuple)))
def test_longest_forward_zone_wins(labels: Labels, zones: set[Labels]) -> None:
    candidates = [
        candidate
        for candidate in zones
        if labels[len(labels) - len(candidate) :] == candidate and len(candidate) <= len(labels)
    ]
    longest = max(candidates, key=len, default=None)
    expected = None if longest == () and is_special_use(labels) else longest
    assert Routes(zones).zone(labels) == expected


@given(st.lists(LABEL, max_size=4).map(tuple), st.sampled_from([codes.A, codes.PTR, codes.CNAME, codes.ANY]))
def test_names_in_zone_are_never_forwarded(below: Labels, rtype: int) -> None:
    labels = (*below, b"cluster", b"local")
    response = resolve(zone(), labels, rtype)
    result = policy(".", "com", "10.in-addr.arpa").target(labels, rtype, response)
    assert result is None or not is_in_zone(zone().origin, result)


@pytest.mark.parametrize(
    ("server", "allowed"),
    [
        ("127.0.0.1", True), ("::1", True), ("10.1.2.3", True), ("172.31.0.1", True), ("192.168.9.9", True),
        ("fd00::1", True), ("fe80::1%eth0", True), ("::ffff:10.0.0.1", True), ("169.254.1.1", True),
        ("8.8.8.8", False), ("172.32.0.1", False), ("2001:db8::1", False), ("::ffff:8.8.8.8", False), ("", False),
    ],
)  # fmt: skip
def test_only_loopback_and_private_clients_are_allowed(server: str, allowed: bool) -> None:
    rules = policy(".")
    assert rules.allows(packed_address((server,))) is allowed
    assert rules.allows(packed_address((server,))) is allowed


def test_quota_key_groups_ipv6_by_64() -> None:
    assert quota_key("10.0.0.1") != quota_key("10.0.0.2")
    assert quota_key("fd00::1") == quota_key("fd00::2:3%eth0")
    assert quota_key("fd00::1") != quota_key("fd00:0:0:1::1")


def test_forwarding_is_off_by_default() -> None:
    assert DnsSettings().forward == ()
