"""Keeps the zones from *strangers*, the clients outside ``dns.clients``. No I/O.

The check comes before the responder, because its caches do not look at the client. Only the source address counts.
A stranger's message reaches the responder only if the response cannot come from a zone, or needs a valid signature.
"""

import ipaddress
import struct
from collections.abc import Callable, Iterator
from typing import Any, Final

from discovery.base import limits
from discovery.cluster.feed import frames
from discovery.dns.lookup.answer import is_in_zone
from discovery.dns.protocol import codes, edns, message, name
from discovery.dns.protocol.message import Query
from discovery.dns.protocol.sections import Response
from discovery.dns.server.edns_options import packed_address
from discovery.dns.server.rate_limit import serve_other_buffers
from discovery.dns.server.responder import Responder
from discovery.dns.server.site_clients import ClientList
from discovery.dns.transport.mmsg import Buffers
from discovery.dns.transport.tcp import MessageHandler
from discovery.dns.transport.udp import Server

PERSISTENT_QUERIES: Final = 5  # a stranger keeps asking once it has sent this many queries for the zones
FORGET_AFTER_S: Final = 600.0
REPORTED_MAX: Final = 3
_NODE_ID: Final = (b"id", b"server")  # `discovery status` asks for it, from wherever it runs


class Admission:
    """Refuses the queries of strangers, and remembers those who keep asking.

    Args:
        responder: counts the refusals.
        clients: the clients that get the zones.
        update_clients: brings that list up to date. A new host or container asks at once.
        clock: returns monotonic seconds.

    Attributes:
        is_for_upstreams: returns whether a stranger's query is for an outside name and may be forwarded.
    """

    def __init__(
        self, responder: Responder, clients: ClientList, update_clients: Callable[[], None], clock: Callable[[], float]
    ) -> None:
        self.responder: Final = responder
        self.clients: Final = clients
        self.is_for_upstreams: Callable[[Query], bool] = lambda query: False
        self._update_clients = update_clients
        self._clock = clock
        self._refused = 0
        self._strangers: dict[bytes, tuple[int, float]] = {}  # queries and time of the last one, oldest first

    def admits(self, client: bytes) -> bool:
        """Return whether a client gets the zones."""
        if self.clients.allows(client):
            return True
        self._update_clients()
        return self.clients.allows(client)

    def refusal(self, packet: bytes, client: bytes) -> bytes | None:
        """Return the response to a stranger's message, or ``None`` to leave the message to the responder.

        The response is never longer than the message, so it is useless for amplification.
        """
        try:
            query = message.parse_query(packet)
        except message.QueryRejected as rejection:
            if _is_signed(packet):
                return None
            self.responder.responses[rejection.rcode] += 1
            return message.error_response(packet, rejection.rcode)
        if query is None:
            return None  # the responder drops it
        query.client = client
        is_probe = query.rclass == codes.CH and query.labels == _NODE_ID
        if is_probe or self.is_for_upstreams(query):
            return None

        self._count(query)
        reply = self._encode_refusal(query, codes.EDE_PROHIBITED)
        return reply if len(reply) <= len(packet) else self._encode_refusal(query, None)

    def _encode_refusal(self, query: Query, ede: int | None) -> bytes:
        opt = b""
        if query.edns is not None:
            opt = edns.write(self.responder.settings.udp_size, codes.REFUSED, query.edns.dnssec_ok, ede)
        response = Response(rcode=codes.REFUSED, authoritative=False)
        return message.encode_response(query, response, message.TCP_BYTES_MAX, opt)

    def _count(self, query: Query) -> None:
        self._refused += 1
        self.responder.responses[codes.REFUSED] += 1
        catalog = self.responder.catalog
        if catalog is None or not is_in_zone(catalog.origin, query.labels):  # scanners ask for outside names
            return
        now = self._clock()
        count, last_s = self._strangers.pop(query.client, (0, now))
        if now - last_s > FORGET_AFTER_S:
            count = 0
        if len(self._strangers) >= limits.DNS_REFUSED_CLIENTS_MAX:
            del self._strangers[next(iter(self._strangers))]
        self._strangers[query.client] = (count + 1, now)

    def samples(self) -> Iterator[frames.Sample]:
        """Yield the number of refusals, and the strangers that have asked most often."""
        yield frames.Sample("dns_refused_total", (), self._refused)
        since_s = self._clock() - FORGET_AFTER_S
        persistent = [
            (count, client)
            for client, (count, last_s) in self._strangers.items()
            if count >= PERSISTENT_QUERIES and last_s >= since_s and not self.clients.allows(client)
        ]
        for count, client in sorted(persistent, reverse=True)[:REPORTED_MAX]:
            yield frames.Sample("dns_refused_client", (("client", str(ipaddress.ip_address(client))),), count)

    def respond(self, packet: bytes, client: bytes) -> bytes | None:
        """Like :meth:`refusal`, for any client. The responder will not see a refused query, so this counts it."""
        reply = None if self.admits(client) else self.refusal(packet, client)
        if reply is not None:
            self.responder.general_queries += 1
        return reply

    def around_stream(self, handler: MessageHandler) -> MessageHandler:
        """Return a handler for TCP, TLS and HTTPS that passes only the permitted messages to ``handler``."""

        def handle(packet: bytes, host: str, idle_s: float | None) -> bytes | None:
            return self.respond(packet, packed_address((host,))) or handler(packet, host, idle_s)

        return handle


class AdmittingServer:
    """A UDP server that passes only the permitted datagrams to another."""

    def __init__(self, server: Server, admission: Admission) -> None:
        self._server = server
        self._admission = admission
        self._are_known = admission.clients.known.issuperset

    def serve(self, batch: list[tuple[bytes, Any]]) -> list[tuple[bytes, Any]]:
        """Return the responses to a batch of datagrams, each with its destination."""
        permitted, refusals = [], []
        for packet, address in batch:
            reply = self._admission.respond(packet, packed_address(address))
            if reply is None:
                permitted.append((packet, address))
            else:
                refusals.append((reply, address))
        return self._server.serve(permitted) + refusals

    def serve_buffers(self, buffers: Buffers, count: int) -> int:
        """Like :meth:`serve`, for the buffers of one ``recvmmsg`` call. Return how many got no response."""
        clients = buffers.clients(count)
        if self._are_known(clients):  # one call for the whole batch
            return self._server.serve_buffers(buffers, count)
        refusals = {}
        for index, client in enumerate(clients):
            if self._admission.admits(client):
                continue
            reply = self._admission.refusal(buffers.datagrams[index][: buffers.sizes[index]], client)
            if reply is not None:
                refusals[index] = reply
        self._admission.responder.dropped -= len(refusals)  # the responder counts their empty buffers as dropped
        return serve_other_buffers(self._server, buffers, count, refusals)


def _is_signed(packet: bytes) -> bool:
    """Return whether a message has a TSIG record. No cache holds one, so it is verified before it gets any data."""
    try:
        return any(record.rtype == codes.TSIG for record in message.records(packet))
    except name.BadName, struct.error:
        return False
