"""Which upstream gets a name, and what the client gets: the real handler, with a transport that sends nothing."""

import os

import dnslib
import pytest

from discovery.base.config.loader import load_with_warnings
from discovery.base.errors import ConfigError
from discovery.base.model import Service
from discovery.dns.forward import handler as forward_handler
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Registry, instance, query_packet, responder
from harness.fakes.dns_upstream import reply_to

PRIVATE, PUBLIC = "10.0.0.53", "192.0.2.53"
SITE_NAMES = [
    "dc01.corp.local", "nas.home.arpa", "app.test", "9.3.20.10.in-addr.arpa", "7.7.64.100.in-addr.arpa",
    f"{'0.' * 30}d.f.ip6.arpa",
]  # fmt: skip
REGISTRY = Registry().put(
    instance("web", "a", "10.0.0.7", "fd00::7"),
    instance("ldap", "a", "dc01.corp.local"),
    Service("default", "out", "external", external_name="www.example.com"),
)


class Server:
    """A responder with forwarding. ``asked`` has the upstreams of the last query."""

    def __init__(self, monkeypatch, *entries, **options):
        self.attempts, self.asked = [], set()
        monkeypatch.setattr(forward_handler, "SocketTransport", lambda *_: self)
        self.responder = responder(REGISTRY, DnsSettings(forward=entries, **options))
        origin = self.responder.catalog.origin
        self.handler = forward_handler.ForwardHandler(None, self.responder, origin, [("127.0.0.1", 53)], lambda: 0.0)

    def start(self, attempt):
        self.attempts.append(attempt)
        return True

    def stop(self, attempt):
        pass

    def ask(self, name, rtype="A", *records, client="127.0.0.1", **fields):
        """Return the RCODE and the record data. Each upstream that is asked responds with ``records``."""
        packet, late, self.asked = query_packet(name, rtype, edns=1232, rd=True), [], set()
        served = self.responder.serve([(packet, (client, 1))])
        reply = served[0][0] if served else self.handler.handle(packet, client, late.append, None)
        while self.attempts:
            attempt = self.attempts.pop()
            self.asked.add(attempt.upstream.host)
            self.receiver.received(attempt, bytes(reply_to(attempt.query.packet, *records, **fields).pack()), 0.0)
        self.reply = dnslib.DNSRecord.parse(reply or late[0])
        return dnslib.RCODE[self.reply.header.rcode], [str(record.rdata) for record in self.reply.rr]


@pytest.fixture
def server(monkeypatch):
    return lambda *entries, **options: Server(monkeypatch, *entries, **options)


def write_resolv_conf(path, *hosts):
    path.with_suffix(".new").write_text("".join(f"nameserver {host}\n" for host in hosts))
    os.replace(path.with_suffix(".new"), path)
    return str(path)


@pytest.mark.parametrize("name", SITE_NAMES)
def test_site_name_goes_only_to_private_upstreams(server, name) -> None:
    mixed = server(PUBLIC, PRIVATE, "fd00::53")
    assert mixed.ask(name, "TXT", f'{name}. 60 TXT "x"') == ("NOERROR", ['"x"'])
    mixed.ask(name, "PTR", rcode="REFUSED")
    assert mixed.asked == {PRIVATE, "fd00::53"}
    public = server(PUBLIC)
    assert (public.ask(name, "PTR"), public.asked) == (("NXDOMAIN", []), set())


@pytest.mark.parametrize("name", ["db.corp.internal", "nas.lan", "dc01.corp", "nas.home", "pc.localdomain"])
@pytest.mark.parametrize("is_zone", [False, True])
def test_private_top_level_domain_goes_to_public_upstreams_only_without_others(server, tmp_path, name, is_zone) -> None:
    for hosts in ([PUBLIC, PRIVATE], [PUBLIC]):
        forwarding = server(f"{name}=" * is_zone + write_resolv_conf(tmp_path / "resolv.conf", *hosts))
        forwarding.ask(name, rcode="REFUSED")
        assert forwarding.asked == {hosts[-1]}


@pytest.mark.parametrize("name", ["local", "a.invalid", "a.onion", "1.0.0.127.in-addr.arpa", "7.0.0.10.in-addr.arpa"])
def test_other_special_names_and_registered_addresses_stay_local(server, name) -> None:
    private = server(PRIVATE)
    private.ask(name, "PTR")
    assert not private.asked


def test_denied_site_name_has_an_extended_error(server) -> None:
    public = server(PUBLIC)
    public.ask("dc01.corp.local")
    assert [(option.code, option.data) for option in public.reply.ar[0].rdata] == [(15, b"\0\x0f")]


def test_site_name_as_an_address_is_resolved(server) -> None:
    answer = server(PRIVATE).ask("ldap.default.svc.cluster.local", "A", "dc01.corp.local. 60 A 10.1.0.1")
    assert answer == ("NOERROR", ["dc01.corp.local.", "10.1.0.1"])


def test_local_reverse_zone_answers_when_forwarding_fails_or_is_not_allowed(server) -> None:
    private = server(PRIVATE)
    assert private.ask("9.3.20.10.in-addr.arpa", "PTR", rcode="SERVFAIL") == ("NXDOMAIN", [])
    assert private.ask("8.3.20.10.in-addr.arpa", "PTR", client="203.0.113.9") == ("NXDOMAIN", [])
    assert not private.asked
    assert private.ask("dc01.corp.local", rcode="SERVFAIL") == ("SERVFAIL", [])


@pytest.mark.parametrize("prefix", ["", "corp.local="])
def test_site_names_follow_the_private_servers_of_a_resolv_conf(server, tmp_path, prefix) -> None:
    file = tmp_path / "resolv=1.conf"
    following = server(prefix + write_resolv_conf(file, PUBLIC))
    steps = [([PUBLIC], set()), ([PUBLIC, PRIVATE], {PRIVATE}), ([], {PRIVATE}), (["10.0.0.54"], {"10.0.0.54"})]
    for number, (hosts, expected) in enumerate([*steps, ([PUBLIC], {"10.0.0.54"} if prefix else set())]):
        os.utime(write_resolv_conf(file, *hosts), ns=(number, number))
        following.handler.reload()
        following.ask(f"dc{number}.corp.local", rcode="REFUSED")
        assert following.asked == expected


def test_forward_zone_takes_a_relative_path_and_warns_of_public_servers(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    path = write_resolv_conf(tmp_path / "resolv.conf", PUBLIC)
    entries = ("corp.example=resolv.conf", "corp.local = ./resolv.conf", f"0/25.2.0.192.in-addr.arpa={PRIVATE}")
    config, [warning] = load_with_warnings(None, {}, {"dns_forward": entries})
    assert config.dns.forward == (f"corp.example={path}", f"corp.local ={path}", entries[2])
    assert "has no nameserver with a private address" in warning
    with pytest.raises(ConfigError, match="must not forward a zone that this server serves"):
        load_with_warnings(None, {}, {"dns_forward": (f"cluster.local={path}",)})


def test_cname_loop_through_an_upstream_gets_servfail(server) -> None:
    public = server(PUBLIC)
    back = "www.example.com. 60 CNAME OUT.default.svc.cluster.local."
    assert public.ask("out.default.svc.cluster.local", "A", back) == ("SERVFAIL", [])
    soa = "example. 60 SOA ns.example. root.example. 1 2 3 4 60"
    for _ in range(3):  # the later responses come from the cache
        answer = public.ask(
            "a.example", "A", "a.example. 60 CNAME b.example.", "b.example. 60 CNAME a.example.", authority=soa
        )
        assert answer == ("SERVFAIL", [])


def test_filter_removes_ipv6_addresses_of_forwarded_names_only(server) -> None:
    filtering = server(PUBLIC, filter_aaaa=True)
    records = (
        "www.example.com. 60 CNAME cdn.example.",
        "cdn.example. 60 A 192.0.2.1",
        "cdn.example. 60 AAAA 2001:db8::1",
    )
    for _ in range(3):  # the later responses come from the caches
        answer = filtering.ask("www.example.com", "AAAA", *records, authority="example. 60 NS ns.example.")
        assert (answer, filtering.reply.auth) == (("NOERROR", ["cdn.example."]), [])
        assert filtering.ask("www.example.com", "A") == ("NOERROR", ["cdn.example.", "192.0.2.1"])
        assert not filtering.asked
    assert filtering.ask("out.default.svc.cluster.local", "AAAA") == ("NOERROR", ["www.example.com.", "cdn.example."])
    assert filtering.ask("cdn.example", "ANY", *records[1:]) == ("NOERROR", ["192.0.2.1"])
    assert filtering.ask("absent.example", "AAAA", rcode="NXDOMAIN") == ("NXDOMAIN", [])
    assert filtering.ask("web.default.svc.cluster.local", "AAAA") == ("NOERROR", ["fd00::7"])
    assert filtering.ask("localhost", "AAAA") == ("NOERROR", ["::1"])
    assert server(PUBLIC).ask("cdn.example", "AAAA", records[2]) == ("NOERROR", ["2001:db8::1"])
