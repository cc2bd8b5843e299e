"""A DNS worker with its responder and its forwarder, without sockets, and with a scripted upstream."""

from collections.abc import Sequence
from typing import Any, cast

import dnslib
import msgspec
import pytest

from discovery.base.reserved_keys import service_addresses
from discovery.base.traffic.hosts import HostNetwork, NetworkedHost
from discovery.cluster.feed import catalog_keys
from discovery.dns.forward import handler
from discovery.dns.server.admission import Admission, AdmittingServer
from discovery.dns.server.deferred import DeferringServer, IndexWaiter
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.server.site_clients import ClientList
from discovery.dns.zone.settings import DnsSettings
from harness.fakes.dns_case import Registry, instance, query_packet

CONTAINER, MEMBER, STRANGER = "172.17.0.5", "10.0.0.2", "10.0.0.99"
NETWORK = HostNetwork(bridges=("172.17.0.0/16",), tracks_containers=True)
OUTSIDE = {
    "real.shop.": "192.0.2.1",
    "nas.": "192.0.2.2",
    "corp.": "192.0.2.3",
    "db.example.net.": "192.0.2.4",
    "acme.real.shop.": "192.0.2.5",
}


class Server:
    """A worker without sockets. It is also its forwarder's transport, and the socket of its deferred responses."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, clients: Sequence[str] = ("0.0.0.0/0", "::/0")) -> None:
        self.now_s = 0.0
        monkeypatch.setattr(handler, "SocketTransport", lambda *_: self)
        settings = DnsSettings(forward=("192.0.2.53", "corp=192.0.2.54"), subnets_host="n1")
        registry = Registry().put(instance("web", "a", "10.1.0.1"), instance("cart", "a", "10.1.0.2", namespace="shop"))
        self.zone = registry.zone(settings)
        self.zone.hosts.set_own(NetworkedHost("n1", "10.0.0.1", NETWORK))
        self.zone.hosts.put("n1", self.zone.hosts.own)
        self.zone.hosts.put("n2", NetworkedHost("n2", MEMBER, NETWORK))
        self.responder = NetworkResponder(settings, "")
        self.responder.install(self.zone)
        self.admission = Admission(self.responder, ClientList(clients), lambda: None, lambda: self.now_s)
        admits = self.admission.admits
        self.handler = handler.ForwardHandler(
            cast(Any, None), self.responder, self.zone.origin, [], lambda: self.now_s, lambda: self.zone, admits
        )
        self.admission.is_for_upstreams = self.handler.is_for_upstreams
        self.attempts: list[Any] = []
        self.forwarded: list[str] = []
        self.replies: list[tuple[bytes, Any]] = []
        self.has_upstream = True
        self.is_authoritative = False  # the last response

    def start(self, attempt: Any) -> bool:
        if self.has_upstream:
            self.attempts.append(attempt)
        return self.has_upstream

    def stop(self, attempt: Any) -> None:
        pass

    def fileno(self) -> int:
        return 0

    def sendto(self, reply: bytes, sender: Any) -> None:
        self.replies.append((reply, sender))

    def keep_address(self, namespace: str, service: str) -> None:
        """Give a service an address, which outlasts its instances."""
        record = msgspec.json.encode(service_addresses.AddressRecord("10.210.255.5"))
        carrier = catalog_keys.dns_instance(service_addresses.key(namespace, service), record)
        assert carrier is not None
        self.zone.put_instance(carrier)

    def ask(self, name: str, client: str = CONTAINER, rtype: str = "A") -> str:
        """Return the data of the last record, or else the RCODE, ``held`` if the query waits, or ``silence``."""
        self.handler.tick()
        waiter = IndexWaiter(self.responder, self.handler, lambda: self.now_s) if self.responder.may_postpone else None
        server = DeferringServer(waiter or self.handler)
        server.sock = cast(Any, self)
        batch = [(query_packet(name, rtype, rd=True), (client, 5353))]
        self.replies = AdmittingServer(server, self.admission).serve(batch)
        while self.attempts:
            self._answer_as_upstream(self.attempts.pop())
        if self.responder.waiting_queries:
            self.responder.waiting_queries.clear()
            return "held"
        if not self.replies:
            return "silence"
        [(reply, _)] = self.replies
        message = dnslib.DNSRecord.parse(reply)
        self.is_authoritative = bool(message.header.aa)
        if not message.rr:
            return str(dnslib.RCODE[message.header.rcode])
        assert message.rr[0].rname == name
        return str(message.rr[-1].rdata)

    def _answer_as_upstream(self, attempt: Any) -> None:
        response = dnslib.DNSRecord.parse(attempt.query.packet).reply()
        name = str(response.q.qname).lower()
        self.forwarded.append(name)
        if name in OUTSIDE:
            response.add_answer(*dnslib.RR.fromZone(f"{name} 60 A {OUTSIDE[name]}"))
        else:
            response.header.rcode = dnslib.RCODE.NXDOMAIN
            response.add_auth(*dnslib.RR.fromZone(". 60 SOA ns. mail. 1 60 60 60 60"))
        self.handler.forwarder.received(attempt, bytes(response.pack()), 0.0)
