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
from discovery.dns.transport.http2 import Http2, Left, Request
from discovery.dns.transport.loop import Aside
from discovery.dns.transport.tcp import TcpServer
from discovery.dns.transport.tls import Certificate, Tls, TlsConnection

PART_BYTES: Final = 128  # a question or two, about a millisecond


class Https(Tls):
    """What the connections of a worker share.

    Attributes:
        refused: requests that held no question.
    """

    def __init__(self, certificate: Certificate, loop: Aside) -> None:
        super().__init__(certificate, loop)
        self.refused = 0

    def connect(self, server: TcpServer, sock: socket.socket, client: str) -> HttpsConnection:
        """A connection that was accepted."""
        return HttpsConnection(server, sock, client, self)


class HttpsConnection(TlsConnection):
    """One client."""

    def __init__(self, server: TcpServer, sock: socket.socket, client: str, shared: Https) -> None:
        self._http = Http2()
        self._https = shared
        super().__init__(server, sock, client, shared)

    def close(self) -> None:
        """Close now; the client is told which questions were taken."""
        if self.sock.fileno() >= 0:
            with contextlib.suppress(Exception):  # it may end because its HTTP/2 is in no state to speak
                self._seal(self._http.farewell())
        super().close()

    def _read(self) -> bytes:
        return b"" if self._in else super()._read()

    def _work(self) -> None:
        """Work off a part of what was read. Raises ``ValueError`` when the client has left."""
        if self._in and self.takes_more():
            part = bytes(self._in[:PART_BYTES])
            del self._in[:PART_BYTES]
            self._take(part)
        self._seal(self._http.to_send())
        self._send()

    def _take(self, part: bytes) -> None:
        had_begun = self._has_begun()
        try:
            for request in self._http.receive(part):
                self._respond(request)
        except Left as left:
            raise ValueError(str(left)) from left
        if self._has_begun() and not had_begun:
            self._hurry()

    def _has_begun(self) -> bool:
        return self._http.unfinished

    def _holds_question(self) -> bool:
        return bool(self._in)

    def _respond(self, request: Request) -> None:
        try:
            message = doh.question(request.headers, bytes(request.body))
            self._note(message)
            reply = self._server.answer(message, self.client, None if padding.is_transfer(message) else self.idle_s)
            if reply is not None:
                self.respond(request.stream, reply)
            elif not self._owes(message, request.stream):
                raise doh.Unfit(400, "not a DNS question")
        except doh.Unfit as unfit:
            self._https.refused += 1
            self._http.respond(request.stream, doh.refusal(unfit))
        self._progress()

    def _owes(self, message: bytes, stream: int) -> bool:
        """Whether the answer comes later, or has come by now."""
        self.owed += 1
        if self._server.later is not None and self._server.later(message, _Asker(self, stream)):
            return True
        self.owed -= 1
        return False

    def respond(self, stream: int, reply: bytes) -> None:
        """Answer a question."""
        self._http.respond(stream, doh.answer(self._finished(reply)))


class _Asker:
    """Whom a late answer goes to: one request. See :class:`discovery.dns.transport.tcp.Asker`."""

    def __init__(self, connection: HttpsConnection, stream: int) -> None:
        self.client = connection.client
        self._connection = connection
        self._stream = stream

    @property
    def idle_s(self) -> float:
        """How long the connection may be idle."""
        return self._connection.idle_s

    def give(self, message: bytes) -> None:
        """Put an answer that was owed behind the others."""
        self._connection.owed -= 1
        self._connection.respond(self._stream, message)

    def reply(self, message: bytes) -> None:
        """Send an answer that was owed. Never raises; a connection that is gone takes none."""
        if self._connection.sock.fileno() >= 0:
            self._connection.attempt(lambda: self.give(message))
            self._connection.wake()
