"""As the second name server of a host, a worker delays its denials and the addresses on that host's bridges."""

import math
import random
import select
import socket

import dnslib
import pytest

from discovery import limits
from discovery.dns.forward import handler
from discovery.dns.server.deferred import DeferringServer
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.server.second_server import DELAY_S, DelayedResponses, DelayingServer
from discovery.dns.transport.udp import make_exchange
from discovery.dns.zone.settings import DnsSettings
from discovery.traffic.hosts import Host, HostNetwork
from harness.fakes.container_hosts import DOCKER, container
from harness.fakes.dns_case import Registry, instance, query_packet

WEB = "web.default.svc.cluster.local"
ON_BRIDGE, ON_IPV6_BRIDGE = "172.17.0.2", "fd00:17::2"
H2, STRANGER = "127.0.0.2", "127.0.0.9"
SETTINGS = DnsSettings(node="h1", consul_zone="consul", forward=("192.0.2.53",), subnets_host="h1")


def h2(bridges=(DOCKER, "fd00:17::/64"), **fields):
    defaults = {"tracks_containers": True, "name_servers": ("127.0.0.1:53", "10.0.0.2:53")}
    return Host("h2", H2, HostNetwork((H2,), bridges, **defaults | fields))


class Worker:
    """The DNS worker of h1 on a loopback socket. It is also its forwarder's transport. h2 runs the service `web`."""

    def __init__(self, monkeypatch, sock, batched):
        monkeypatch.setattr(handler, "SocketTransport", lambda *_: self)
        self.now = 0.0
        self.attempts = []
        web = container("a", "h2", ON_BRIDGE, ON_IPV6_BRIDGE, cluster_address="10.210.2.2")
        self.zone = Registry().put(web, instance("db", "a", "10.1.0.1")).zone(SETTINGS)
        self.zone.hosts.put("h2", h2())  # h1 is not described, because all loopback clients would be on it
        self.responder = NetworkResponder(SETTINGS, "")
        self.responder.install(self.zone)
        self.forwarding = handler.ForwardHandler(
            None, self.responder, self.zone.origin, [], lambda: self.now, lambda: self.zone
        )
        self.delayed = DelayedResponses(self.responder, lambda: self.now)
        deferring = DeferringServer(self.forwarding, delayed=self.delayed)
        deferring.sock = self.sock = sock
        self.server = DelayingServer(deferring, self.delayed, deferring.send)
        self.exchange = make_exchange(sock, self.server, wildcard=False, batched=batched)

    def start(self, attempt):
        self.attempts.append(attempt)
        return True

    def stop(self, attempt):
        pass

    def serve(self, count=1):
        """Handle this many queries. The upstream knows no name."""
        while count:
            assert select.select([self.sock], [], [], 30)[0]
            count -= self.exchange.run_batch()
        while self.attempts:
            attempt = self.attempts.pop()
            denial = dnslib.DNSRecord.parse(attempt.query.packet).reply()
            denial.header.rcode = dnslib.RCODE.NXDOMAIN
            self.forwarding.forwarder.received(attempt, bytes(denial.pack()), self.now)

    def wait(self, seconds):
        self.now += seconds
        return self.delayed.tick()


class Client:
    def __init__(self, worker, sock):
        self._worker = worker
        self._sock = sock

    def send(self, name=WEB, rtype="A", **options):
        self._sock.sendto(query_packet(name, rtype, rd=True, **options), self._worker.sock.getsockname())

    def addresses(self):
        """Return the addresses in each response that has arrived. A last datagram proves that none is under way."""
        self._worker.sock.sendto(b"end", self._sock.getsockname())
        messages = map(dnslib.DNSRecord.parse, iter(lambda: self._sock.recv(4096), b"end"))
        types = (dnslib.QTYPE.A, dnslib.QTYPE.AAAA)
        return [[str(record.rdata) for record in each.rr + each.ar if record.rtype in types] for each in messages]

    def ask(self, name=WEB, rtype="A", **options):
        self.send(name, rtype, **options)
        self._worker.serve()
        return self.addresses()


@pytest.fixture(params=[True, False], ids=["batched", "plain"])
def worker(request, monkeypatch):
    with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
        sock.bind(("127.0.0.1", 0))
        yield Worker(monkeypatch, sock, request.param)


def client_at(worker, address):
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind((address, 0))
        sock.settimeout(30)
        yield Client(worker, sock)


@pytest.fixture
def on_h2(worker):
    yield from client_at(worker, H2)


@pytest.fixture
def stranger(worker):
    yield from client_at(worker, STRANGER)


@pytest.mark.parametrize(
    ("name", "rtype", "address"),
    [
        (WEB, "A", ON_BRIDGE),
        (WEB, "AAAA", ON_IPV6_BRIDGE),
        (WEB.upper(), "A", ON_BRIDGE),
        (f"a.{WEB}", "A", ON_BRIDGE),
        (f"_http._tcp.{WEB}", "SRV", ON_BRIDGE),
        ("web.service.consul", "A", ON_BRIDGE),
        ("web.dns.discovery", "A", ON_BRIDGE),
        ("web.default", "A", ON_BRIDGE),  # it is answered after the upstream has denied it
    ],
)
def test_address_on_the_bridge_of_the_clients_host_is_delayed(worker, on_h2, name, rtype, address):
    for _ in range(3):  # the later responses come from a cache
        assert on_h2.ask(name, rtype) == []
        assert worker.wait(DELAY_S / 2) == DELAY_S / 2
        assert on_h2.addresses() == []
        assert worker.wait(DELAY_S / 2) == math.inf
        [addresses] = on_h2.addresses()
        assert address in addresses
    assert worker.responder.dropped == 0


def test_other_responses_of_the_same_batch_are_sent_at_once(worker, on_h2, stranger):
    on_h2.send()
    stranger.send()
    on_h2.send("db.default.svc.cluster.local")
    stranger.send("missing.default.svc.cluster.local")

    worker.serve(4)

    assert stranger.addresses() == [[ON_BRIDGE], []]
    assert on_h2.addresses() == [["10.1.0.1"]]


@pytest.mark.parametrize(
    ("name", "rtype"),
    [
        ("missing.default.svc.cluster.local", "A"),
        ("db.default.svc.cluster.local", "AAAA"),
        ("missing.dns.discovery", "A"),
        ("missing.shop", "A"),
    ],
)
def test_denial_is_delayed_unless_the_client_uses_edns(worker, on_h2, name, rtype):
    for _ in range(3):  # the later responses come from a cache
        assert on_h2.ask(name, rtype) == []
        worker.wait(DELAY_S)
        assert on_h2.addresses() == [[]]
        assert on_h2.ask(name, rtype, edns=1232) == [[]]


def test_denial_is_delayed_for_a_host_whose_containers_all_use_its_network(worker, on_h2):
    worker.zone.hosts.put("h2", h2(bridges=()))

    assert on_h2.ask("missing.default.svc.cluster.local") == []
    worker.wait(DELAY_S)
    assert on_h2.addresses() == [[]]
    assert on_h2.ask("db.default.svc.cluster.local") == [["10.1.0.1"]]


def test_address_is_delayed_although_a_later_query_of_its_batch_clears_the_audiences(
    worker, on_h2, stranger, monkeypatch
):
    monkeypatch.setattr(limits, "DNS_AUDIENCES_MAX", 1)
    on_h2.send()
    stranger.send()
    stranger.send("db.dns.discovery")

    worker.serve(3)

    assert on_h2.addresses() == []
    worker.wait(DELAY_S)
    assert on_h2.addresses() == [[ON_BRIDGE]]


def test_cluster_address_is_sent_at_once(worker, on_h2):
    worker.zone.hosts.put("h2", h2(has_overlay=True))
    assert on_h2.ask() == [["10.210.2.2"]]


def test_hosts_own_daemon_answers_at_once(worker, on_h2):
    worker.zone.hosts.set_own(h2())
    assert on_h2.ask() == [[ON_BRIDGE]]


@pytest.mark.parametrize("servers", [(), ("10.0.0.2:8600",), ("127.0.0.1:53", "[::1]:53")])
def test_host_whose_containers_cannot_ask_their_own_daemon_is_answered_at_once(worker, on_h2, servers):
    assert on_h2.ask() == []
    worker.zone.hosts.put("h2", h2(name_servers=servers))
    assert on_h2.ask() == [[ON_BRIDGE]]


def test_responses_beyond_the_limit_are_dropped(worker, on_h2, monkeypatch):
    monkeypatch.setattr(limits, "DNS_DELAYED_RESPONSES_MAX", 2)
    for _ in range(3):
        assert on_h2.ask() == []

    worker.wait(DELAY_S)

    assert on_h2.addresses() == [[ON_BRIDGE], [ON_BRIDGE]]
    assert worker.responder.dropped == 1


def test_no_damaged_query_gets_the_address_at_once(worker):
    generator = random.Random(1)
    for _ in range(500):
        packet = bytearray(query_packet(WEB, "A"))
        packet[generator.randrange(len(packet))] = generator.randrange(256)
        for reply, _ in worker.server.serve([(bytes(packet), (H2, 5353))]):
            assert socket.inet_aton(ON_BRIDGE) not in reply
    assert worker.delayed.tick() == DELAY_S
