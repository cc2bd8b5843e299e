"""A response that cannot hold every instance holds those with the best priority."""

import random
from ipaddress import IPv4Address

import dns.flags
import dns.message
import pytest

from discovery.base import limits
from discovery.base.model import Instance
from discovery.dns.protocol.message import TCP_BYTES_MAX, parse_query
from discovery.dns.server.responder import Responder
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Registry, instance, query_packet, responder
from harness.scale import scaled

WEB = "web.default.svc.cluster.local"
PORT = f"_https._tcp.{WEB}"
PRIMARY = 77
QUERIES = [  # name, type, text of the primary's record
    (PORT, "SRV", "w77."),
    (WEB, "SRV", "w77."),
    (WEB, "SVCB", "w77."),
    (WEB, "HTTPS", "w77."),
    (PORT, "PTR", "w77."),
    (WEB, "A", "10.0.0.77"),
    (WEB, "AAAA", "fd00::77"),
    ("web.service.consul", "SRV", "0a00004d."),
    ("v1.web.service.consul", "A", "10.0.0.77"),
]


def web(number: int, priority: int) -> Instance:
    addresses = str(IPv4Address("10.0.0.0") + number), f"fd00::{number}"
    return instance("web", f"w{number}", *addresses, ports={"https": 443, "admin": 81}, priority=priority, tags=("v1",))


def serving(count: int, max_answers: int) -> Responder:
    specs = [web(number, 0 if number == PRIMARY else 10) for number in range(1, count + 1)]
    return responder(Registry().put(*specs), DnsSettings(max_answers=max_answers, consul_zone="consul"))


def records(server: Responder, name: str, rtype: str, transport: str = "tcp") -> list[str]:
    packet = query_packet(name, rtype)
    reply = server.handle_message(packet) if transport == "tcp" else server.handle_datagram(packet)
    assert reply is not None
    return [record.to_text() for rrset in dns.message.from_wire(reply).answer for record in rrset]


@pytest.mark.parametrize(("name", "rtype", "primary"), QUERIES)
@pytest.mark.parametrize(("transport", "max_answers"), [("tcp", 100), ("udp", 100), ("udp", 3), ("udp", 500)])
def test_every_answer_has_the_primary(name: str, rtype: str, primary: str, transport: str, max_answers: int) -> None:
    server = serving(150, max_answers)
    for _ in range(scaled(4, 12)):
        assert any(primary in record for record in records(server, name, rtype, transport))


@pytest.mark.parametrize(("name", "rtype"), [(PORT, "SRV"), (WEB, "A"), ("web.service.consul", "SRV")])
def test_cached_partial_answers_rotate_through_all_standbys(name: str, rtype: str) -> None:
    server = serving(80, 3)
    replies = {server.handle_datagram(query_packet(name, rtype)) for _ in range(800)}
    assert len({record for reply in replies if reply for record in dns.message.from_wire(reply).answer[0]}) == 80


@pytest.mark.parametrize("transport", ["tcp", "udp"])
def test_complete_address_answers_rotate_regardless_of_priority(transport: str) -> None:
    server = responder(Registry().put(web(1, 0), web(2, 5), web(3, 9)))
    assert len({records(server, WEB, "A", transport)[0] for _ in range(3)}) == 3


@pytest.mark.parametrize("seed", scaled([0, 3], range(5)))
def test_answers_follow_random_changes_of_priority_and_shared_addresses(seed: int) -> None:
    rng, settings = random.Random(seed), DnsSettings(max_answers=4)
    zone, server = Registry().zone(settings), responder(Registry(), settings)
    server.install(zone)
    specs: dict[str, Instance] = {}
    for _ in range(150):
        id, address = f"w{rng.randrange(12)}", f"10.0.0.{rng.randint(1, 9)}"
        status = rng.choice(["ready", "ready", "draining"])
        specs[id] = instance("web", id, address, ports={"https": 443}, priority=rng.randint(0, seed), status=status)
        zone.put_instance(specs[id])
        ready = sorted((spec.priority, spec.addresses[0]) for spec in specs.values() if spec.status == "ready")
        answered = [int(record.split()[0]) for record in records(server, PORT, "SRV", "udp")]
        assert sorted(answered) == [priority for priority, _ in ready[:4]]
        best = {address: priority for priority, address in reversed(ready)}
        assert sorted(best[address] for address in records(server, WEB, "A", "udp")) == sorted(best.values())[:4]


def test_highest_answer_limit_fills_a_tcp_message_without_truncation() -> None:
    server = serving(4200, limits.DNS_ANSWERS_MAX)
    for name, rtype, primary in ((PORT, "SRV", "w77."), (WEB, "A", "10.0.0.77")):
        packet = query_packet(name, rtype)
        reply = server.handle_message(packet)
        assert reply is not None
        assert TCP_BYTES_MAX - 100 < len(reply) <= TCP_BYTES_MAX
        message = dns.message.from_wire(reply)
        assert not message.flags & dns.flags.TC
        assert primary in message.answer[0][0].to_text()
        assert primary in records(server, name, rtype, "udp")[0]
        query = parse_query(packet)
        assert query is not None
        assert 65_000 < len(server.respond_locally(query, 10.0, reserved_bytes=200)) <= TCP_BYTES_MAX - 200, (
            "space for TSIG"
        )
