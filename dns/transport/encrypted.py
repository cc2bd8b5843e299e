"""The encrypted transports of a worker: DNS over TLS and over HTTPS, with one certificate.

Imported only where there is a listener for them: OpenSSL and HTTP/2 take memory, and the time of a start.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from discovery.dns.transport.loop import NestedLoop, Loop
from discovery.dns.transport.tcp import TcpServer
from discovery.dns.transport.tls import Certificate, TlsTransport
from discovery.dns.zone.settings import Settings
from discovery.feed import frames


class EncryptedListeners:
    """All of it, for one worker.

    Args:
        loop: of the worker.
        clock: monotonic seconds.
        tls, https: inherited listening sockets, by descriptor.
    """

    def __init__(
        self, loop: Loop, clock: Callable[[], float], settings: Settings, tls: Sequence[int], https: Sequence[int]
    ) -> None:
        aside = NestedLoop(loop, clock)
        self._certificate = Certificate(settings.tls_cert, settings.tls_key)
        self._tls = TlsTransport(self._certificate, aside)
        self._listeners = [(fd, self._tls) for fd in tls]
        self._refused: Callable[[], int] = lambda: 0
        self._transports = {"tls": self._tls} if tls else {}
        if https:
            from discovery.dns.transport.https import HttpsTransport

            served = HttpsTransport(self._certificate, aside)
            self._listeners += [(fd, served) for fd in https]
            self._refused = lambda: served.refused
            self._transports["https"] = served

    def listen(self, server: TcpServer) -> None:
        """Let connections come. They count as others of TCP."""
        for fd, kind in self._listeners:
            server.listen(fd, kind.connect)

    def tick(self) -> None:
        """To be called about once a second: follow the files of the certificate."""
        self._certificate.poll()

    def samples(self) -> tuple[frames.Sample, ...]:
        """What ``/metrics`` shows, counted since the start."""
        each = [
            frames.Sample(name, (("transport", transport),), count)
            for transport, shared in self._transports.items()
            for name, count in (
                ("dns_encrypted_queries_total", shared.queries),
                ("dns_tls_failures_total", shared.failures),
            )
        ]
        return (*each, frames.Sample("dns_https_refused_total", (), self._refused()))
