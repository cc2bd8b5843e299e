"""Answers for the names that only zone files can have: escaped names, and those of classless reverse zones."""

import dnslib
import pytest

from discovery.dns.lookup.resolver import Resolver
from discovery.dns.protocol import name
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Registry, instance
from harness.fakes.static_names import load_static

SOA = "@ SOA ns.example. admin.example. 1 2 3 4 5\n"
REVERSE = "2.0.192.in-addr.arpa."
FORWARD = (f"128-255.{REVERSE[:-1]}=127.0.0.1:1",)
FILES = (
    f"""$ORIGIN {REVERSE}\n{SOA}0/25 NS ns.example.\n128-255 NS ns.other.\n$GENERATE 1-3 $ CNAME $.0/25
4 CNAME 4.rev.cluster.local.\n5 CNAME 5.other.\n6 CNAME 6\n129 CNAME 129.128-255\n* PTR unknown.example.""",
    f"$ORIGIN 0/25.{REVERSE}\n{SOA}1 PTR one.example.\n",
    "$ORIGIN cluster.local.\n4.rev PTR four.example.\n"
    "_ipp._tcp PTR Lab\\ 2\\.1._ipp._tcp\nLab\\0322\\.1._ipp._tcp TXT found\n\\255\\.x TXT top\n",
)


@pytest.fixture(scope="module")
def ask():
    """Return a function that gives the RCODE and the data of the answer, on which DNS and the API must agree."""
    settings, static = DnsSettings(forward=FORWARD), load_static(*FILES, forward=FORWARD)
    registry = Registry().put(instance("web", "a", "192.0.2.3"), instance("web", "b", "192.0.2.30"))
    responder = NetworkResponder(settings, "")
    responder.install(registry.zone(settings, static=static))
    resolver = Resolver("cluster.local", settings, lambda: registry, lambda: False, static)

    def ask(text, rtype):
        result = resolver.query(text, rtype)
        question = name.to_wire(name.from_text(text)) + getattr(dnslib.QTYPE, rtype).to_bytes(2) + b"\0\1"
        packet = b"\0\1\0\0\0\1" + bytes(6) + question
        for reply, _ in responder.serve([(packet, ("127.0.0.1", 53))] * 3):
            assert (dnslib.RCODE[reply[3] & 15], reply[7]) == (result["rcode"], len(result["answers"]))
        owners = [record["name"] for record in result["answers"][1:]]
        assert owners == [record["data"] for record in result["answers"][:-1]]
        return " ".join([result["rcode"], *(record["data"] for record in result["answers"])])

    return ask


@pytest.mark.parametrize(
    ("host", "rtype", "expected"),
    [
        ("1", "PTR", f"NOERROR 1.0/25.{REVERSE} one.example."),
        ("1", "CNAME", f"NOERROR 1.0/25.{REVERSE}"),
        ("1", "TXT", f"NOERROR 1.0/25.{REVERSE}"),
        ("2", "PTR", f"NXDOMAIN 2.0/25.{REVERSE}"),
        ("3", "PTR", "NOERROR a.web.default.svc.cluster.local."),
        ("3", "CNAME", "NOERROR"),
        ("4", "PTR", "NOERROR 4.rev.cluster.local. four.example."),
        ("5", "PTR", "NOERROR 5.other."),
        ("6", "PTR", "SERVFAIL"),
        ("7", "PTR", "NOERROR unknown.example."),
        ("30", "PTR", "NOERROR b.web.default.svc.cluster.local."),
        ("129", "PTR", f"NOERROR 129.128-255.{REVERSE}"),
        ("129.128-255", "PTR", "NXDOMAIN"),  # which the forward zone overrides
    ],
)
def test_reverse_zone_has_cnames_and_wildcards(ask, host, rtype, expected):
    assert ask(f"{host}.{REVERSE}", rtype) == expected


def test_escaped_names_match_label_by_label(ask):
    assert ask("_ipp._tcp.cluster.local", "PTR") == r"NOERROR Lab\0322\0461._ipp._tcp.cluster.local."
    assert ask(r"lab\ 2\.1._ipp._tcp.cluster.local", "TXT") == 'NOERROR "found"'
    assert ask(r"\255\046X.cluster.local", "TXT") == 'NOERROR "top"'
    for other in ("lab 2.1._ipp._tcp", "lab 2?1._ipp._tcp", r"\255.x"):
        assert ask(f"{other}.cluster.local", "TXT") == "NXDOMAIN"
