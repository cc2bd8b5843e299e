"""Strangers get nothing from the zones on any path, and a persistent one is reported."""

import random

import dns.edns
import dns.message
import dns.rcode
import dns.tsigkeyring
import pytest

from discovery.base import conditions, limits
from discovery.dns.protocol import codes
from discovery.dns.server import admission
from discovery.dns.server.admission import Admission, AdmittingServer
from discovery.dns.server.edns_options import packed_address
from discovery.dns.server.site_clients import ClientList, SiteClients
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_buffers import Buffers
from harness.fakes.dns_case import Registry, instance, query_packet, responder
from harness.fakes.forwarding_worker import CONTAINER, OUTSIDE, Server
from harness.scale import scaled

WEB = "web.default.svc.cluster.local"
MEMBER, STRANGER = "10.0.0.9", "203.0.113.9"
KEYS = dns.tsigkeyring.from_text({"unknown.": "c2VjcmV0"})
QUERIES = [
    query_packet(WEB),
    query_packet(WEB.upper(), edns=1232, rd=True),
    query_packet(f"_http._tcp.{WEB}", "SRV"),
    query_packet("missing.default.svc.cluster.local"),
    query_packet("web.service.consul"),
    query_packet("1.0.1.10.in-addr.arpa", "PTR"),
    query_packet("cluster.local", "ANY"),
    dns.message.make_query("version.bind", "TXT", "CH").to_wire(),
    dns.message.make_query(WEB, "A", options=[dns.edns.GenericOption(10, b"12345678")]).to_wire(),
    dns.message.make_query(WEB, "A", options=[dns.edns.ECSOption("10.0.0.0", 24)]).to_wire(),
    dns.message.make_query(WEB, "A", options=[dns.edns.GenericOption(3, b"")]).to_wire(),
]


class Worker:
    """The transports of a worker with the default clients."""

    def __init__(self) -> None:
        self.now_s = 0.0
        registry = Registry().put(instance("web", "a", "10.1.0.1", ports={"http": 80}))
        self.responder = responder(registry, DnsSettings(consul_zone="consul", node="n1"))
        self.clients = ClientList(SiteClients([]).expand(DnsSettings().clients, for_zones=True))
        self.admission = Admission(self.responder, self.clients, lambda: None, lambda: self.now_s)
        self.udp = AdmittingServer(self.responder, self.admission)

    def batched(self, packet, client):
        buffers = Buffers([packet], [client])
        self.udp.serve_buffers(buffers, 1)
        return buffers.reply(0)

    def plain(self, packet, client):
        return b"".join(reply for reply, _ in self.udp.serve([(packet, (client, 5353))]))

    def stream(self, packet, client):
        return self.admission.around_stream(self.responder.handle_message)(packet, client, 10.0) or b""

    def advice(self):
        samples = ((sample.name, dict(sample.labels), sample.value) for sample in self.admission.samples())
        return [condition.what.split()[-1] for condition in conditions.of_metrics(samples)]


@pytest.mark.parametrize("transport", [Worker.batched, Worker.plain, Worker.stream])
def test_stranger_gets_a_short_refusal_from_warm_caches(transport):
    worker = Worker()
    for packet in QUERIES * 3:
        assert transport(worker, packet, MEMBER)[3] & 0xF != codes.REFUSED
        reply = transport(worker, packet, STRANGER)
        response = dns.message.from_wire(reply)
        assert dns.message.from_wire(packet).is_response(response)
        assert response.rcode() == dns.rcode.REFUSED
        assert response.answer == response.authority == response.additional == []
        assert len(reply) <= len(packet)
    assert worker.responder.queries == 6 * len(QUERIES)
    assert worker.responder.responses_by_rcode()[codes.REFUSED] == 3 * len(QUERIES)
    assert worker.responder.dropped == 0


def test_damaged_message_of_a_stranger_gets_no_records_and_no_longer_response():
    worker, rng = Worker(), random.Random(1)
    signed = dns.message.make_query(WEB, "A")
    signed.use_tsig(KEYS)
    for packet in QUERIES * 3:
        worker.batched(packet, MEMBER)
    for _ in range(scaled(500, 50_000)):
        packet = bytearray(rng.choice([*QUERIES, signed.to_wire()]))
        packet[rng.randrange(len(packet))] = rng.choice([0, 1, 0x41, 0x80, rng.randrange(256)])
        packet = bytes(packet[: rng.choice([None, None, rng.randrange(len(packet))])])
        reply = worker.batched(packet, STRANGER)
        assert len(reply) <= len(packet)
        assert not any(reply[6:10]), packet.hex()


def test_batch_with_a_stranger_serves_the_others():
    buffers = Buffers([QUERIES[0], QUERIES[0], b"junk", QUERIES[0]], [MEMBER, STRANGER, STRANGER, MEMBER])
    assert Worker().udp.serve_buffers(buffers, 4) == 1
    assert [reply and reply[3] & 0xF for reply in buffers.replies()] == [0, codes.REFUSED, None, 0]


@pytest.mark.parametrize(
    ("client", "is_admitted"),
    [
        ("127.0.0.1", True), ("::1", True), ("172.31.0.1", True), ("192.168.9.9", True), ("169.254.1.1", True),
        ("100.127.0.1", True), ("fd00::1", True), ("fe80::1%eth0", True), ("::ffff:10.0.0.1", True),
        ("100.128.0.1", False), ("172.32.0.1", False), ("2001:db8::1", False), ("::ffff:203.0.113.9", False),
    ],
)  # fmt: skip
def test_default_clients(client, is_admitted):
    assert (Worker().plain(QUERIES[0], client)[3] & 0xF == codes.NOERROR) == is_admitted


def test_client_that_leaves_the_list_is_refused_at_once():
    worker = Worker()
    assert worker.batched(QUERIES[0], MEMBER)[3] & 0xF == codes.NOERROR
    worker.clients.set_ranges([])
    assert worker.batched(QUERIES[0], MEMBER)[3] & 0xF == codes.REFUSED


def test_list_is_updated_before_a_refusal():
    clients = ClientList([])
    gate = Admission(Worker().responder, clients, lambda: clients.set_ranges([STRANGER]), lambda: 0.0)
    assert gate.admits(packed_address((STRANGER,)))


def test_stranger_can_check_that_the_server_runs():
    reply = Worker().batched(dns.message.make_query("id.server", "TXT", "CH").to_wire(), STRANGER)
    assert dns.message.from_wire(reply).answer[0][0].strings == (b"n1",)


def test_stranger_that_may_forward_gets_only_outside_names(monkeypatch):
    server = Server(monkeypatch, clients=[MEMBER])
    assert server.ask("db.example.net.", CONTAINER) == OUTSIDE["db.example.net."]
    assert server.ask(f"{WEB}.", CONTAINER) == "REFUSED"
    assert server.ask("1.0.1.10.in-addr.arpa.", CONTAINER, "PTR") == "REFUSED"
    for short_name in ("web.", "cart.shop."):
        assert server.ask(short_name, CONTAINER) == "NXDOMAIN"
        assert Server(monkeypatch).ask(short_name, CONTAINER).startswith("10.1.0.")


def test_only_a_stranger_that_keeps_asking_for_the_zones_is_reported():
    worker = Worker()
    for _ in range(admission.PERSISTENT_QUERIES):
        assert worker.advice() == []
        worker.batched(QUERIES[0], STRANGER)
        worker.batched(query_packet("example.com"), "203.0.113.10")
    assert worker.advice() == [STRANGER]
    worker.now_s += admission.FORGET_AFTER_S + 1
    assert worker.advice() == []
    worker.batched(QUERIES[0], STRANGER)
    assert worker.advice() == []


def test_many_strangers_are_forgotten_and_few_are_reported(monkeypatch):
    monkeypatch.setattr(limits, "DNS_REFUSED_CLIENTS_MAX", 8)
    worker = Worker()
    for number in range(20):
        for _ in range(admission.PERSISTENT_QUERIES + 20 - number):
            worker.plain(QUERIES[0], f"203.0.113.{number}")
    assert worker.advice() == ["203.0.113.12", "203.0.113.13", "203.0.113.14"]
