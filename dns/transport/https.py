"""DNS over HTTPS (RFC 8484) connections. Each query is one request and gets its response as soon as possible.

A query over HTTP/2 costs about ten times as much CPU as one over TCP. Input is therefore processed in small chunks, so
that other clients are served in between.
"""

import contextlib
import socket
from typing import Final

from discovery.dns.protocol import padding
from discovery.dns.transport import doh
from discovery.dns.transport.http2 import ConnectionEnded, Http2Session, Request
from discovery.dns.transport.loop import NestedLoop
from discovery.dns.transport.tcp import TcpServer
from discovery.dns.transport.tls import Certificate, TlsConnection, TlsTransport

CHUNK_BYTES: Final = 128  # one or two queries, about a millisecond of work


class HttpsTransport(TlsTransport):
    """The state shared by a worker's DoH connections.

    Attributes:
        refused: requests that held no valid DNS query.
    """

    def __init__(self, certificate: Certificate, loop: NestedLoop) -> None:
        super().__init__(certificate, loop)
        self.refused = 0

    def connect(self, server: TcpServer, sock: socket.socket, client: str) -> HttpsConnection:
        """Create the connection for an accepted socket."""
        return HttpsConnection(server, sock, client, self)


class HttpsConnection(TlsConnection):
    """One DoH connection."""

    def __init__(self, server: TcpServer, sock: socket.socket, client: str, shared: HttpsTransport) -> None:
        self._http = Http2Session()
        self._https = shared
        super().__init__(server, sock, client, shared)

    def close(self) -> None:
        """Close now, after a GOAWAY that tells the client which requests were processed."""
        if self.sock.fileno() >= 0:
            with contextlib.suppress(Exception):  # a broken HTTP/2 session may be the reason for closing
                self._encrypt(self._http.goaway())
        super().close()

    def _read(self) -> bytes:
        return b"" if self._in else super()._read()

    def _process(self) -> None:
        """Process one chunk of input. Raise ``ValueError`` if the connection must be closed."""
        if self._in and self.has_capacity():
            chunk = bytes(self._in[:CHUNK_BYTES])
            del self._in[:CHUNK_BYTES]
            self._process_chunk(chunk)
        self._encrypt(self._http.to_send())
        self._send()

    def _process_chunk(self, chunk: bytes) -> None:
        was_partial = self._has_partial_query()
        try:
            for request in self._http.receive(chunk):
                self._handle_request(request)
        except ConnectionEnded as error:
            raise ValueError(str(error)) from error
        if self._has_partial_query() and not was_partial:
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
                raise doh.InvalidRequest(400, "the message is not a DNS query")
        except doh.InvalidRequest as error:
            self._https.refused += 1
            self._http.respond(request.stream, doh.error_response(error))
        self._reset_deadline()

    def _defer_request(self, message: bytes, stream: int) -> bool:
        """Pass a message to the deferred handler. Return whether a response has been queued or will follow."""
        self.deferred += 1
        if self._server.defer is not None and self._server.defer(message, _RequestChannel(self, stream)):
            return True
        self.deferred -= 1
        return False

    def respond(self, stream: int, reply: bytes) -> None:
        """Queue the DNS response on a stream."""
        self._http.respond(stream, doh.dns_response(self._pad(reply)))


class _RequestChannel:
    """A :class:`discovery.dns.transport.tcp.ReplyChannel` for one DoH request."""

    def __init__(self, connection: HttpsConnection, stream: int) -> None:
        self.client = connection.client
        self._connection = connection
        self._stream = stream

    @property
    def idle_s(self) -> float:
        """The connection's idle timeout."""
        return self._connection.idle_s

    def queue_deferred(self, message: bytes) -> None:
        """Queue a deferred response."""
        self._connection.deferred -= 1
        self._connection.respond(self._stream, message)

    def send_deferred(self, message: bytes) -> None:
        """Queue a deferred response and start sending it. Never raises; does nothing if the connection is closed."""
        if self._connection.sock.fileno() >= 0:
            self._connection.run_guarded(lambda: self.queue_deferred(message))
            self._connection.wake()
