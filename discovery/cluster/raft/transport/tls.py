"""TLS 1.3 for a peer connection, on memory buffers. No I/O.

OpenSSL runs in the event loop and in stream order, so there is no extra queue between a frame and its socket. Once the
peer's certificate is verified, :attr:`TlsStream.names` identifies the peer.
"""

import contextlib
import ssl
from typing import Final

from discovery.base import limits
from discovery.base.credentials.server_tls import dns_names
from discovery.cluster.raft.transport.handshake import Refused

_RECORD_BYTES: Final = 16 * 1024  # the maximum record size (RFC 8446, section 5.1)
RECORD_PREFIXES: Final = (b"\x15\x03", b"\x16\x03")
"""The first bytes of a TLS alert and of a TLS handshake record (RFC 8446, section 5.1)."""

# OpenSSL's verification errors for the peer's certificate, with remedies.
_VERIFY_ERRORS: Final[dict[int, str]] = {
    9: "presented a certificate that is not valid yet: compare the clocks of both hosts",
    10: "presented a certificate that has expired: renew it on that node",
    26: "presented a certificate with the wrong extended key usage: it must allow server and client authentication",
} | dict.fromkeys((2, 18, 19, 20, 21), "presented a certificate from an untrusted CA: compare --tls-ca on both nodes")

# The peer's alerts about this node's certificate. A dialer receives them after its own handshake has completed.
_PEER_ALERTS: Final[dict[str, str]] = {
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "requires a certificate from this node: set --tls-cert and --tls-key",
    "TLSV1_ALERT_UNKNOWN_CA": "does not trust the CA of this node's certificate: compare --tls-ca on both nodes",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "rejected this node's certificate as expired: renew it on this node",
    "SSLV3_ALERT_BAD_CERTIFICATE": "rejected this node's certificate; see its log for the reason",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": (
        "rejected this node's certificate: it must allow server and client authentication"
    ),
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "rejected this node's certificate; see its log for the reason",
}
_REASONS: Final[dict[str, str]] = _PEER_ALERTS | {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "presented no certificate: it needs --tls-cert, --tls-key and --tls-ca",
    "TLSV1_ALERT_PROTOCOL_VERSION": "does not support TLS 1.3",
    "UNSUPPORTED_PROTOCOL": "does not support TLS 1.3",
    "WRONG_VERSION_NUMBER": "does not use TLS: like this node, it needs --tls-cert, --tls-key and --tls-ca",
}


class TlsStream:
    """One side of a TLS session.

    Args:
        context: holds this node's certificate and the trusted CAs for this role.
        server: whether this side accepted the connection.
    """

    def __init__(self, context: ssl.SSLContext, *, server: bool) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server)
        self._received = 0
        self.names: frozenset[str] | None = None
        """The DNS names in the peer's certificate; ``None`` until the handshake is complete."""
        if not server:
            with contextlib.suppress(ssl.SSLWantReadError):
                self._tls.do_handshake()

    def receive(self, data: bytes) -> bytes:
        """Process received bytes and return their plaintext. Send :meth:`outgoing` afterward, even on an error.

        Raises:
            Refused: the peer is not trusted, sent invalid data, or closed the session.
        """
        self._incoming.write(data)
        try:
            if self.names is None:
                self._continue_handshake(len(data))
            return self._read()
        except ssl.SSLWantReadError:
            return b""
        except ssl.SSLError as error:
            raise Refused(_describe_error(error, established=self.names is not None)) from error

    def encrypt(self, data: bytes) -> None:
        """Encrypt ``data`` for the next :meth:`outgoing`."""
        write = self._tls.write
        sent = write(data)
        if sent < len(data):
            with memoryview(data) as view:
                while sent < len(data):
                    sent += write(view[sent:])

    def outgoing(self) -> bytes:
        """Return the bytes to send next."""
        return self._outgoing.read()

    def _continue_handshake(self, size: int) -> None:
        self._received += size
        if self._received > limits.PEER_TLS_HANDSHAKE_BYTES_MAX:
            raise Refused(f"sent more than {limits.PEER_TLS_HANDSHAKE_BYTES_MAX} bytes during the TLS handshake")
        self._tls.do_handshake()
        self.names = dns_names(self._tls.getpeercert() or {})

    def _read(self) -> bytes:
        read, incoming, tls = self._tls.read, self._incoming, self._tls
        first = b""
        parts: list[bytes] = []
        with contextlib.suppress(ssl.SSLWantReadError):
            while incoming.pending or tls.pending():
                part = read(_RECORD_BYTES)
                if not part:
                    raise Refused("closed the TLS session")
                if first:
                    parts.append(part)
                else:
                    first = part
        return b"".join((first, *parts)) if parts else first


def _describe_error(error: ssl.SSLError, *, established: bool) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        description = _VERIFY_ERRORS.get(error.verify_code)
        return description or f"presented an invalid certificate: {error.verify_message}"
    reason = error.reason or str(error)
    if established and reason not in _PEER_ALERTS:
        return f"sent an invalid TLS record ({reason})"
    return _REASONS.get(reason) or f"failed the TLS handshake ({reason})"
