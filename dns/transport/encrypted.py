"""A worker's DNS over TLS and DNS over HTTPS listeners, which share one certificate.

This module is imported only if there is such a listener, because OpenSSL and HTTP/2 cost memory and startup time.
"""

from collections.abc import Callable, Sequence

from discovery.cluster.feed import frames
from discovery.dns.transport.loop import Loop, NestedLoop
from discovery.dns.transport.tcp import TcpServer
from discovery.dns.transport.tls import Certificate, TlsTransport
from discovery.dns.zone.settings import DnsSettings
lazy from discovery.dns.transport.https import HttpsTransport


class EncryptedListeners:
    """The encrypted transports of one worker.

    Args:
        loop: the worker's event loop.
        clock: returns monotonic seconds.
        tls, https: file descriptors of the inherited listening sockets.
    """

    def __init__(
        self, loop: Loop, clock: Callable[[], float], settings: DnsSettings, tls: Sequence[int], https: Sequence[int]
    ) -> None:
        nested = NestedLoop(loop, clock)
        self._certificate = Certificate(settings.tls_cert, settings.tls_key)
        self._tls = TlsTransport(self._certificate, nested)
        self._listeners = [(fd, self._tls) for fd in tls]
        self._refused: Callable[[], int] = lambda: 0
        self._transports = {"tls": self._tls} if tls else {}
        if https:
            transport = HttpsTransport(self._certificate, nested)
            self._listeners += [(fd, transport) for fd in https]
            self._refused = lambda: transport.refused
            self._transports["https"] = transport

    def listen(self, server: TcpServer) -> None:
        """Start accepting connections. They count toward the TCP connection limits."""
        for fd, transport in self._listeners:
            server.listen(fd, transport.connect)

    def tick(self) -> None:
        """Reload the certificate if its files have changed. Call this about once a second."""
        self._certificate.poll()

    def samples(self) -> tuple[frames.Sample, ...]:
        """Return the metrics of the encrypted transports. Counters are totals since the worker started."""
        per_transport = [
            frames.Sample(name, (("transport", transport),), count)
            for transport, state in self._transports.items()
            for name, count in (
                ("dns_encrypted_queries_total", state.queries),
                ("dns_tls_failures_total", state.failures),
            )
        ]
        return (*per_transport, frames.Sample("dns_https_refused_total", (), self._refused()))
