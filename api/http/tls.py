"""TLS for the HTTP listener. Each new connection gets the current certificate, so a reload needs no new socket."""

import ssl
from collections.abc import Callable

from discovery.base.credentials.node_only import refuse_services


def context(current: Callable[[], ssl.SSLContext | None], *, require_client_cert: bool) -> ssl.SSLContext:
    """Return the context for listening sockets. Established connections keep their certificate.

    Args:
        current: returns the context with the certificate and client CAs, or ``None`` if there is no valid certificate.
        require_client_cert: whether clients must present a certificate.
    """

    def select_context(
        connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, _initial: ssl.SSLContext
    ) -> int | None:
        selected = current()
        if selected is None:
            return ssl.ALERT_DESCRIPTION_INTERNAL_ERROR
        connection.context = selected
        return None

    listening = refuse_services(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    listening.minimum_version = ssl.TLSVersion.TLSv1_3
    listening.verify_mode = ssl.CERT_REQUIRED if require_client_cert else ssl.CERT_NONE
    listening.num_tickets = 0  # no session resumption, so certificates are verified on every connection
    listening.sni_callback = select_context
    return listening
