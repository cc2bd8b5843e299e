"""HTTPS: the certificate of the moment for every new connection, whichever was in use when the socket was opened."""

from __future__ import annotations

import ssl
from collections.abc import Callable


def context(current: Callable[[], ssl.SSLContext | None], *, require_client_cert: bool) -> ssl.SSLContext:
    """For listening sockets; connections that stand go on with what they began with.

    Args:
        current: with the certificate, and the authorities of clients; ``None``: there is none that fits.
        asks: whether clients must show one.
    """

    def choose(connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, former: ssl.SSLContext) -> int | None:
        chosen = current()
        if chosen is None:
            return ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
        connection.context = chosen
        return None

    front = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    front.minimum_version = ssl.TLSVersion.TLSv1_3
    front.verify_mode = ssl.CERT_REQUIRED if require_client_cert else ssl.CERT_NONE
    front.num_tickets = 0  # every connection shows its certificate anew
    front.sni_callback = choose
    return front
