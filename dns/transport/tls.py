"""DNS over TLS (RFC 7858): the connections of :mod:`discovery.dns.transport.tcp`, encrypted.

A worker without a listener for it never imports this module, and so not OpenSSL either. A handshake costs as much as
some hundred questions by UDP, so these connections have a loop of their own, which gets a slice of each round.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import ssl
from typing import Final

from discovery import limits
from discovery.dns.protocol import message as wire
from discovery.dns.protocol import padding
from discovery.dns.transport.loop import NestedLoop
from discovery.dns.transport.tcp import Connection, TcpServer
from discovery.security.server_tls import TlsFiles, InvalidCertificate, load_https

log: Final = logging.getLogger(__name__)

_ALPN_PROTOCOLS: Final = ["dot", "h2"]
_CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"  # of TLS 1.2; HTTP/2 forbids nearly all others (RFC 9113 appendix A)
_READ_BYTES: Final = 64 * 1024


class Certificate:
    """The certificate that clients are shown, for every new connection as it is then.

    Args:
        cert, key: paths of PEM files; the node process reads the same ones and tells of their faults.

    Attributes:
        context: to begin connections with; before the files fit it has no certificate, and every handshake fails.
    """

    def __init__(self, cert: str, key: str) -> None:
        self._files = TlsFiles(cert, key, "")
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._loaded_version = self._polled_version = self._version()
        self._load()

    def poll(self) -> None:
        """Read the files again if they are others and have stayed the same since the last look. Blocks for a moment."""
        seen, self._polled_version = self._polled_version, self._version()
        if self._polled_version != self._loaded_version and self._polled_version == seen:
            self._loaded_version = self._polled_version
            self._load()

    def _load(self) -> None:
        try:
            context = load_https(self._files, "").server
        except InvalidCertificate as problem:
            log.debug("certificate: %s", problem)
            return
        context.minimum_version = ssl.TLSVersion.TLSv1_2  # RFC 8310 section 8.2: some resolvers have no other
        context.set_ciphers(_CIPHERS)
        context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
        context.num_tickets = 0  # each worker would have keys of its own
        context.set_alpn_protocols(_ALPN_PROTOCOLS)
        self.context = context

    def _version(self) -> tuple[tuple[int, ...], ...]:
        return tuple(_file_version(path) for path in (self._files.cert, self._files.key))


def _file_version(path: str) -> tuple[int, ...]:
    """What changes when the file does."""
    with contextlib.suppress(OSError):
        found = os.stat(path)
        return found.st_ino, found.st_mtime_ns, found.st_size
    return ()


class TlsTransport:
    """What the encrypted connections of a worker share.

    Attributes:
        loop: that they are registered with.
        questions: that came.
        failures: handshakes that were begun and came to nothing.
    """

    def __init__(self, certificate: Certificate, loop: NestedLoop) -> None:
        self.certificate = certificate
        self.loop = loop
        self.queries = 0
        self.failures = 0

    def connect(self, server: TcpServer, sock: socket.socket, client: str) -> TlsConnection:
        """A connection that was accepted."""
        return TlsConnection(server, sock, client, self)


class TlsConnection(Connection):
    """One client. OpenSSL sees bytes only; what it makes of them is read and sent as without it."""

    def __init__(self, server: TcpServer, sock: socket.socket, client: str, shared: TlsTransport) -> None:
        self._shared = shared
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = shared.certificate.context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._established = False
        self._pad_responses = False
        super().__init__(server, sock, client, shared.loop)
        self.deadline = server.clock() + limits.DNS_TLS_HANDSHAKE_S_MAX

    def close(self) -> None:
        """Close now; the client is told (RFC 8446 section 6.1), and why, if that still fits."""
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
        """Go on with the handshake. Raises OSError when it has failed."""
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
        """All that can be read now: nothing must stay behind in OpenSSL, where no event would tell of it."""
        parts = []
        with contextlib.suppress(ssl.SSLWantReadError):
            while data := self._session.read(_READ_BYTES):
                parts.append(data)
            self._eof = True  # told so by the client
        return b"".join(parts)

    def _reset_deadline(self) -> None:
        if self._established:  # a handshake has its time, however many bytes it takes
            super()._reset_deadline()

    def _handle(self, message: bytes) -> bytes | None:
        self._inspect_query(message)
        return super()._handle(message)

    def _inspect_query(self, message: bytes) -> None:
        """Answers are padded for who pads his questions (RFC 7830 section 4)."""
        self._shared.queries += 1
        asked = wire.find_opt(message) if len(message) >= wire.HEADER_BYTES else None
        self._pad_responses = asked is not None and asked.padded

    def _queue(self, message: bytes) -> None:
        message = self._pad(message)
        self._encrypt(len(message).to_bytes(2, "big") + message)

    def _pad(self, reply: bytes) -> bytes:
        return padding.pad(reply) if self._pad_responses else reply

    def _encrypt(self, data: bytes) -> None:
        """Encrypt what is to be sent. Never raises; a session that has failed takes nothing and is about to close."""
        rest = memoryview(data)
        with contextlib.suppress(ssl.SSLError):
            while rest:
                rest = rest[self._session.write(rest) :]
        self._out += self._outgoing.read()
