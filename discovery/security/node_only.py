"""Keep the identity of a service from passing as a node's or an operator's certificate.

The cluster's CA signs both, and OpenSSL cannot tell them apart. The ``ssl`` module has no verification callback, so
the check runs at the end of the handshake, before any data is sent or read.
"""

from __future__ import annotations

import ssl
from typing import Any, Final

_SERVICE_PREFIX: Final = "spiffe://discovery/ns/"
IS_SERVICE: Final = 50
"""The ``verify_code`` of the refusal: X509_V_ERR_APPLICATION_VERIFICATION."""


def refuse_services(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make the context's handshakes fail if the verified peer is a service, and return the context."""
    context.sslobject_class, context.sslsocket_class = _Object, _Socket
    return context


class _Object(ssl.SSLObject):
    def do_handshake(self) -> None:
        super().do_handshake()
        _check(self.getpeercert())


class _Socket(ssl.SSLSocket):
    def do_handshake(self, block: bool = False) -> None:
        super().do_handshake(block)
        _check(self.getpeercert())

    def recv(self, buflen: int = 1024, flags: int = 0) -> bytes:
        try:
            return super().recv(buflen, flags)
        except ConnectionError:
            if self.version() is None:  # older Pythons leak a socket that was reset before ``wrap_socket`` (gh-113280)
                self.close()
            raise


def _check(certificate: dict[str, Any] | None) -> None:
    for kind, name in (certificate or {}).get("subjectAltName", ()):
        if kind == "URI" and name.startswith(_SERVICE_PREFIX):
            message = f"it is the identity of a service ({name}), which is valid only between services"
            error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, f"certificate verify failed: {message}")
            error.library, error.reason = "SSL", "CERTIFICATE_VERIFY_FAILED"
            error.verify_code, error.verify_message = IS_SERVICE, message
            raise error
