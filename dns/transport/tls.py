"""DNS over TLS (RFC 7858), layered on the connections of :mod:`discovery.dns.transport.tcp`.

A worker without an encrypted listener never imports this module or OpenSSL. A handshake costs as much as several
hundred UDP queries, so these connections run in a nested loop with a limited time slice.
"""

import contextlib
import logging
import socket
import ssl
from typing import Final

from discovery.base import limits
from discovery.base.credentials.server_tls import InvalidCertificate, TlsFiles, load_https
from discovery.base.system import file_changes
from discovery.dns.protocol import padding
from discovery.dns.protocol.message import HEADER_BYTES, find_opt
from discovery.dns.transport.loop import NestedLoop
from discovery.dns.transport.tcp import Connection, TcpServer

logger: Final = logging.getLogger(__name__)

_ALPN_PROTOCOLS: Final = ["dot", "h2"]
_CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"  # for TLS 1.2; HTTP/2 forbids nearly all others (RFC 9113 appendix A)
_READ_BYTES: Final = 64 * 1024


class Certificate:
    """The server certificate, reloaded when its files change.

    Args:
        cert, key: paths of PEM files. The node process reads the same files and reports their errors.

    Attributes:
        context: the context for new connections. Until the files are valid, every handshake fails.
    """

    def __init__(self, cert: str, key: str) -> None:
        self._files = TlsFiles(cert, key, "")
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._changes = file_changes.ChangeDetector(file_changes.versions((cert, key)))
        self._load()

    def poll(self) -> None:
        """Reload the files if they have changed and have been stable since the last poll. Blocks briefly."""
        if self._changes.poll(file_changes.versions((self._files.cert, self._files.key))):
            self._load()

    def _load(self) -> None:
        try:
            context = load_https(self._files, "").server
        except InvalidCertificate as error:
            logger.debug("cannot load TLS certificate: %s", error)
            return
        context.minimum_version = ssl.TLSVersion.TLSv1_2  # RFC 8310 section 8.2; some resolvers lack TLS 1.3
        context.set_ciphers(_CIPHERS)
        context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
        context.num_tickets = 0  # each worker would have different ticket keys
        context.set_alpn_protocols(_ALPN_PROTOCOLS)
        self.context = context


class TlsTransport:
    """The state shared by a worker's encrypted connections.

    Attributes:
        loop: the event loop that they use.
        queries: queries received.
        failures: failed handshakes.
    """

    def __init__(self, certificate: Certificate, loop: NestedLoop) -> None:
        self.certificate = certificate
        self.loop = loop
        self.queries = 0
        self.failures = 0

    def connect(self, server: TcpServer, sock: socket.socket, client: str) -> TlsConnection:
        """Create the connection for an accepted socket."""
        return TlsConnection(server, sock, client, self)


class TlsConnection(Connection):
    """One TLS connection. OpenSSL works on memory buffers, and the base class does the socket I/O."""

    def __init__(self, server: TcpServer, sock: socket.socket, client: str, shared: TlsTransport) -> None:
        self._shared = shared
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = shared.certificate.context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._established = False
        self._pad_responses = False
        super().__init__(server, sock, client, shared.loop)
        self.deadline = server.clock() + limits.DNS_TLS_HANDSHAKE_S_MAX

    def close(self) -> None:
        """Close now. Send close_notify or a pending alert first, if the socket accepts it (RFC 8446 section 6.1)."""
        if self.sock.fileno() >= 0:
            with contextlib.suppress(OSError):
                self._session.unwrap()
            with contextlib.suppress(OSError):
                self.sock.send(bytes(self._out) + self._outgoing.read())
        super().close()

    def _read(self) -> bytes:
        self._incoming.write(super()._read())
        try:
            if not self._established:
                self._handshake()
            return self._decrypt()
        finally:
            self._out += self._outgoing.read()

    def _handshake(self) -> None:
        """Continue the handshake. Raise ``OSError`` if it fails."""
        try:
            self._session.do_handshake()
        except ssl.SSLWantReadError:
            return
        except ssl.SSLError:
            self._shared.failures += 1
            raise
        self._established = True
        self._reset_deadline()

    def _decrypt(self) -> bytes:
        """Return all available plaintext. Data left inside OpenSSL would never cause an epoll event."""
        parts = []
        with contextlib.suppress(ssl.SSLWantReadError):
            while data := self._session.read(_READ_BYTES):
                parts.append(data)
            self._eof = True  # the client sent close_notify
        return b"".join(parts)

    def _reset_deadline(self) -> None:
        if self._established:  # traffic does not extend the handshake deadline
            super()._reset_deadline()

    def _handle(self, message: bytes) -> bytes | None:
        self._inspect_query(message)
        return super()._handle(message)

    def _inspect_query(self, message: bytes) -> None:
        """Count a query. Pad responses if the query is padded (RFC 7830 section 4)."""
        self._shared.queries += 1
        query_edns = find_opt(message) if len(message) >= HEADER_BYTES else None
        self._pad_responses = query_edns is not None and query_edns.padded

    def _queue(self, message: bytes) -> None:
        message = self._pad(message)
        self._encrypt(len(message).to_bytes(2, "big") + message)

    def _pad(self, reply: bytes) -> bytes:
        return padding.pad(reply) if self._pad_responses else reply

    def _encrypt(self, data: bytes) -> None:
        """Encrypt ``data`` into the output buffer. Never raises; a failed session discards it and is about to close."""
        remaining = memoryview(data)
        with contextlib.suppress(ssl.SSLError):
            while remaining:
                remaining = remaining[self._session.write(remaining) :]
        self._out += self._outgoing.read()
