"""Keep the identity of a service from passing as a node's or an operator's certificate.

The cluster's CA signs both, and OpenSSL cannot tell them apart. The ``ssl`` module has no verification callback, so
the check runs at the end of the handshake, before any data is sent or read.
"""

import functools
import ssl
from typing import Any, Final

_SERVICE_PREFIX: Final = "spiffe://discovery/ns/"
IS_SERVICE: Final = 50
"""The ``verify_code`` of the refusal: X509_V_ERR_APPLICATION_VERIFICATION."""


def refuse_services(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make the context's handshakes fail if the verified peer is a service, and return the context."""
    context.sslobject_class = _Object
    context.sslsocket_class = _checking(type(context).sslsocket_class)  # type: ignore[arg-type]
    return context


class _Object(ssl.SSLObject):
    def do_handshake(self) -> None:
        super().do_handshake()
        _check(self.getpeercert())


@functools.cache
def _checking(base: type[ssl.SSLSocket]) -> type[ssl.SSLSocket]:
    """Return a subclass that checks the peer. gevent's contexts have their own class, with other signatures."""

    class Socket(base):  # type: ignore[valid-type,misc]
        def do_handshake(self, *args: Any, **kwargs: Any) -> None:
            super().do_handshake(*args, **kwargs)
            _check(self.getpeercert())

        def recv(self, *args: Any, **kwargs: Any) -> Any:
            try:
                return super().recv(*args, **kwargs)
            except ConnectionError:
                # Older Pythons leak a socket that was reset before ``wrap_socket`` (gh-113280).
                if self.version() is None:
                    self.close()
                raise

    return Socket


def _check(certificate: dict[str, Any] | None) -> None:
    for kind, name in (certificate or {}).get("subjectAltName", ()):
        if kind == "URI" and name.startswith(_SERVICE_PREFIX):
            message = f"it is the identity of a service ({name}), which is valid only between services"
            error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, f"certificate verify failed: {message}")
            error.library, error.reason = "SSL", "CERTIFICATE_VERIFY_FAILED"
            error.verify_code, error.verify_message = IS_SERVICE, message
            raise error
