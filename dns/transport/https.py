"""DNS over HTTPS (RFC 8484): each question is a request of its own, answered as soon as its answer is there.

HTTP/2 costs some ten times as much as a question in a frame of TCP, so what a client sends is worked off in small
parts, between which others have their turn.
"""

from __future__ import annotations

import contextlib
import socket
from typing import Final

from discovery.dns.protocol import padding
from discovery.dns.transport import doh
from discovery.dns.transport.http2 import Http2Session, ConnectionEnded, Request
from discovery.dns.transport.loop import NestedLoop
from discovery.dns.transport.tcp import TcpServer
from discovery.dns.transport.tls import Certificate, TlsTransport, TlsConnection

CHUNK_BYTES: Final = 128  # a question or two, about a millisecond


class HttpsTransport(TlsTransport):
    """What the connections of a worker share.

    Attributes:
        refused: requests that held no question.
    """

    def __init__(self, certificate: Certificate, loop: NestedLoop) -> None:
        super().__init__(certificate, loop)
        self.refused = 0

    def connect(self, server: TcpServer, sock: socket.socket, client: str) -> HttpsConnection:
        """A connection that was accepted."""
        return HttpsConnection(server, sock, client, self)


class HttpsConnection(TlsConnection):
    """One client."""

    def __init__(self, server: TcpServer, sock: socket.socket, client: str, shared: HttpsTransport) -> None:
        self._http = Http2Session()
        self._https = shared
        super().__init__(server, sock, client, shared)

    def close(self) -> None:
        """Close now; the client is told which questions were taken."""
        if self.sock.fileno() >= 0:
            with contextlib.suppress(Exception):  # it may end because its HTTP/2 is in no state to speak
                self._encrypt(self._http.goaway())
        super().close()

    def _read(self) -> bytes:
        return b"" if self._in else super()._read()

    def _process(self) -> None:
        """Work off a part of what was read. Raises ``ValueError`` when the client has left."""
        if self._in and self.has_capacity():
            part = bytes(self._in[:CHUNK_BYTES])
            del self._in[:CHUNK_BYTES]
            self._process_chunk(part)
        self._encrypt(self._http.to_send())
        self._send()

    def _process_chunk(self, part: bytes) -> None:
        had_begun = self._has_partial_query()
        try:
            for request in self._http.receive(part):
                self._handle_request(request)
        except ConnectionEnded as left:
            raise ValueError(str(left)) from left
        if self._has_partial_query() and not had_begun:
            self._start_query_timeout()

    def _has_partial_query(self) -> bool:
        return self._http.has_partial_request

    def _has_complete_query(self) -> bool:
        return bool(self._in)

    def _handle_request(self, request: Request) -> None:
        try:
            message = doh.extract_query(request.headers, bytes(request.body))
            self._inspect_query(message)
            reply = self._server.handler(message, self.client, None if padding.is_transfer(message) else self.idle_s)
            if reply is not None:
                self.respond(request.stream, reply)
            elif not self._defer_request(message, request.stream):
                raise doh.InvalidRequest(400, "not a DNS question")
        except doh.InvalidRequest as unfit:
            self._https.refused += 1
            self._http.respond(request.stream, doh.error_response(unfit))
        self._reset_deadline()

    def _defer_request(self, message: bytes, stream: int) -> bool:
        """Whether the answer comes later, or has come by now."""
        self.deferred += 1
        if self._server.defer is not None and self._server.defer(message, _RequestChannel(self, stream)):
            return True
        self.deferred -= 1
        return False

    def respond(self, stream: int, reply: bytes) -> None:
        """Answer a question."""
        self._http.respond(stream, doh.dns_response(self._pad(reply)))


class _RequestChannel:
    """Whom a late answer goes to: one request. See :class:`discovery.dns.transport.tcp.ReplyChannel`."""

    def __init__(self, connection: HttpsConnection, stream: int) -> None:
        self.client = connection.client
        self._connection = connection
        self._stream = stream

    @property
    def idle_s(self) -> float:
        """How long the connection may be idle."""
        return self._connection.idle_s

    def queue_deferred(self, message: bytes) -> None:
        """Put an answer that was owed behind the others."""
        self._connection.deferred -= 1
        self._connection.respond(self._stream, message)

    def send_deferred(self, message: bytes) -> None:
        """Send an answer that was owed. Never raises; a connection that is gone takes none."""
        if self._connection.sock.fileno() >= 0:
            self._connection.run_guarded(lambda: self.queue_deferred(message))
            self._connection.wake()
