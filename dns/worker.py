"""The DNS worker process, ``python -m discovery.dns.worker``. The supervisor starts and monitors it.

A worker serves DNS from its own copy of the registry. The node process keeps that copy current through the *feed*, a
stream of changes on a Unix socket. Each connection to the feed starts with a full sync, unless it can resume.

With ``--join first``, a worker binds its ports after the first sync. If that takes too long, it binds them anyway and
responds with SERVFAIL. With ``--join synced`` (all other workers, and replacements), it binds them only when it is as
current as the workers that already serve. Except after a reboot, both kinds also wait for the container tracker.

A worker exits with its parent. On SIGTERM it first responds to the queries that it has already received.

The modules of optional features are imported at start-up, and only if the settings enable them.
"""

import argparse
import gc
import ipaddress
import logging
import os
import signal
import socket
import time
from collections.abc import Sequence
from functools import partial
from typing import Final, Protocol

from discovery.base.system import libraries

if __name__ == "__main__":
    libraries.import_msgspec()

import msgspec

import discovery
from discovery.base.errors import ConfigError
from discovery.base.system import liveness, process, shared_range, syscalls
from discovery.base.system import log as logs
from discovery.base.system.loop_lag import LoopLag
from discovery.base.system.socket_keeper import Depositor
from discovery.cluster.feed import frames
from discovery.dns import mounted
from discovery.dns.protocol import codes
from discovery.dns.protocol.cookies import Cookies
from discovery.dns.server.admission import Admission, AdmittingServer
from discovery.dns.server.deferred import (
    HELD_RETRY_S,
    DeferredHandler,
    DeferringServer,
    IndexWaiter,
    handle_stream_message,
)
from discovery.dns.server.feed_client import FeedClient
from discovery.dns.server.network_responder import NetworkResponder
from discovery.dns.server.query_log import LoggedHandler, LoggedServer, QueryLog
from discovery.dns.server.rate_limit import RateLimitedServer, RateLimiter
from discovery.dns.server.site_clients import ClientList, SiteClients
from discovery.dns.transport.loop import READ, Loop
from discovery.dns.transport.tcp import TcpServer
from discovery.dns.transport.udp import Server, UdpSocket
from discovery.dns.zone import static_file
from discovery.dns.zone.origin import Origin
from discovery.dns.zone.settings import DnsSettings
from discovery.dns.zone.zone import Zone
lazy from discovery.dns.forward.handler import ForwardHandler
lazy from discovery.dns.server.watched_files import WatchedFiles
lazy from discovery.dns.transport.encrypted import EncryptedListeners

logger: Final = logging.getLogger("discovery.dns.worker")  # not __main__

REPORT_INTERVAL_S: Final = 1.0
# How long the first worker keeps its ports closed for the first sync, once the node process has opened the feed. A
# closed port makes clients retry or fail over, whereas SERVFAIL makes nginx and others give up.
SYNC_S_MAX: Final = 3.0
# How long it keeps them closed in all. On a busy host, the node process needs several seconds to open the feed.
CLOSED_S_MAX: Final = 15.0
LINGER_S: Final = 1.0  # how long shutdown waits for upstream responses, indexes and open connections
COOKIE_SECRET_BYTES: Final = 32
_GC_THRESHOLD: Final = 50_000  # allocations; the worker's data has no cycles, so a collection frees almost nothing


class Primary(Protocol):
    """Zone transfers, dynamic updates and NOTIFY, which an integration provides."""

    @property
    def handler(self) -> DeferredHandler | None:
        """Handles signed messages, and passes on the others. ``None`` without keys."""

    def tick(self) -> float:
        """Run the timers. Return the seconds until there is more to do."""

    def work(self) -> None:
        """Do a part of the pending work."""

    def reload(self) -> None:
        """Reload the files that have changed."""

    def counts(self) -> tuple[int, int]:
        """Return the numbers of transfers and of refused signatures."""

    def close(self) -> None:
        """Close the sockets."""


def _plain_zone_class(settings: DnsSettings) -> type[Zone]:
    return Zone


def _no_primary(
    loop: Loop, origin: Origin, feed: FeedClient, tcp: TcpServer, fallback: DeferredHandler, index: int
) -> Primary | None:
    return None


_zone_class: Final = mounted.function("zone_class", _plain_zone_class)
_start_primary: Final = mounted.function("start_primary", _no_primary)


class Worker:
    """A DNS worker: its sockets, its feed client and its periodic tasks.

    Args:
        options: the command line, see :func:`parse`.
    """

    def __init__(self, options: argparse.Namespace) -> None:
        self.loop = Loop()
        self.options = options
        self._parent = os.getppid()
        self._liveness = liveness.LivenessStamp(options.pulse)
        settings = msgspec.json.decode(options.settings, type=DnsSettings)
        logs.setup(settings.log_format, settings.log_level, process=f"dns-{options.index}")

        self.responder = NetworkResponder(settings, discovery.__version__, _cookies(settings.cookie_fd))
        self._site_clients = SiteClients([host for host, _ in options.listen])
        exempt = self._site_clients.expand(settings.rate_exempt)
        self._limiter = RateLimiter(settings.rate_limit, settings.rate_slip, exempt, time.monotonic)
        origin = Origin(options.zone.lower(), settings, static=static_file.read(settings))
        self.feed = FeedClient(
            self.loop, options.feed, options.index, origin, self.responder, time.monotonic, _zone_class(settings)
        )
        clients = ClientList(self._site_clients.expand(settings.clients, for_zones=True))
        self._admission = Admission(self.responder, clients, self._follow_site_clients, time.monotonic)
        self.tcp = TcpServer(self.loop, self._admission.around_stream(self.responder.handle_message), time.monotonic)

        self.forwarding: ForwardHandler | None = None
        if settings.forward:
            self.forwarding = ForwardHandler(
                self.loop,
                self.responder,
                origin,
                options.listen,
                time.monotonic,
                lambda: self.feed.zone,
                clients.allows,
            )
            self._admission.is_for_upstreams = self.forwarding.is_for_upstreams
        self._follow_site_clients()

        self._waiter = IndexWaiter(self.responder, self.forwarding, time.monotonic)
        self._deferred: DeferredHandler = self._waiter
        self._query_log = QueryLog(settings.query_log, time.monotonic) if settings.query_log else None
        if self._query_log is not None:
            self._deferred = LoggedHandler(self._waiter, self._query_log)
            self.tcp.handler = self._query_log.around_stream(self.tcp.handler)
        self.tcp.defer = partial(handle_stream_message, self._deferred)

        self.primary = _start_primary(self.loop, origin, self.feed, self.tcp, self._deferred, options.index)
        self.encrypted: EncryptedListeners | None = None
        if options.tls_fd or options.https_fd:
            # Imported late, so that only workers with a TLS or HTTPS listener load OpenSSL.
            self.encrypted = EncryptedListeners(self.loop, time.monotonic, settings, options.tls_fd, options.https_fd)

        self._files: WatchedFiles | None = None
        if settings.forward or settings.tsig_keys or self.encrypted is not None:
            self._files = WatchedFiles(settings, with_certificate=self.encrypted is not None)
        self._lag = LoopLag()
        self.udp: list[UdpSocket] = []
        self._depositor = None if settings.keeper_fd is None else Depositor(settings.keeper_fd)
        self._stopping = False
        self._report_at = time.monotonic() + REPORT_INTERVAL_S
        self._reported_age = (False, False)  # whether the copy was stale, and expired
        self._listen_deadline = float("inf")
        if options.join == "first":
            self._listen_deadline = time.monotonic() + CLOSED_S_MAX
            # Declare the ports bound now and open them before the first acknowledgment. The node then waits for this
            # worker, and never reports a write as visible in DNS while the ports are closed.
            self.feed.bound = True
            self.feed.on_full_sync = self._start_listening
        self._wakeup_read, self._wakeup_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def run(self) -> None:
        """Serve until SIGTERM or until the parent process exits."""
        self._install_signal_handlers()
        gc.set_threshold(_GC_THRESHOLD, 50, 100)
        self._liveness.touch()
        frozen_at_sync = -1
        while not self._stopping:
            # At startup and after each full sync, exclude the zone from garbage collection.
            if frozen_at_sync != self.feed.full_syncs:
                frozen_at_sync = self.feed.full_syncs
                gc.freeze()
            self._run_once()
        self._shut_down()

    def _install_signal_handlers(self) -> None:
        """Make SIGTERM wake the loop through a pipe. Ignore SIGINT, which the supervisor handles."""
        signal.set_wakeup_fd(self._wakeup_write, warn_on_full_buffer=False)
        signal.signal(signal.SIGTERM, self._on_sigterm)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        self.loop.add(self._wakeup_read, READ, self._on_wake)

    def _on_wake(self, events: int) -> None:
        os.read(self._wakeup_read, 4096)

    def _on_sigterm(self, number: int, frame: object) -> None:
        self._stopping = True

    def _run_once(self) -> None:
        """Wait for queries and changes until the next timer, and then do a part of the pending work."""
        wait_s = self.feed.tick()
        if self.forwarding is not None:
            wait_s = min(wait_s, self.forwarding.tick())
        if self.primary is not None:
            wait_s = min(wait_s, self.primary.tick())
        if not self.udp and not self._awaits_tracker():
            has_waiting_queries = bool(self.responder.settings.parked_fds)  # they need the state, not SERVFAIL
            if self.options.join == "first" and self.feed.connected and not has_waiting_queries:
                self._listen_deadline = min(self._listen_deadline, time.monotonic() + SYNC_S_MAX)
            wait_s = min(wait_s, max(0.0, self._listen_deadline - time.monotonic()))

        if self.responder.waiting_queries:
            wait_s = min(wait_s, HELD_RETRY_S)
        if self.feed.pending or self._waiter.pending:
            self.loop.poll(0)
        else:
            self.loop.poll(min(wait_s, self._report_at - time.monotonic()))

        if self.feed.pending:
            self.feed.work()
        self._waiter.work()
        if self.primary is not None:
            self.primary.work()
        if not self.udp and (self.feed.node_waits_for_acks or time.monotonic() >= self._listen_deadline):
            self._start_listening()
        age = (self.responder.stale, self.responder.is_expired)  # `discovery status` must see a change at once
        if age != self._reported_age or time.monotonic() >= self._report_at:
            self._run_periodic_tasks()

    def _run_periodic_tasks(self) -> None:
        """Show that the worker is alive, run timeouts, reload changed files, and report the metrics."""
        self._reported_age = (self.responder.stale, self.responder.is_expired)
        self._lag.note(self._report_at, time.monotonic())
        self._report_at = time.monotonic() + REPORT_INTERVAL_S
        self._liveness.touch()
        if os.getppid() != self._parent:
            self._stopping = True

        self.tcp.tick()
        if self.feed.zone is not None:
            self.feed.zone.former_names.tick(time.monotonic())
        self._follow_site_clients()
        if self._query_log is not None:
            self._query_log.admit(0)  # reports what was skipped before a pause
        if self._files is not None and self._files.have_changed():
            self._reload_files()
        self.feed.report(self._samples())

    def _reload_files(self) -> None:
        if self.primary is not None:
            self.primary.reload()
        if self.forwarding is not None:
            self.forwarding.reload()
        if self.encrypted is not None:
            self.encrypted.tick()

    def _follow_site_clients(self) -> None:
        """Update the lists of clients that include the default."""
        hosts = None if self.feed.zone is None else self.feed.zone.hosts
        has_changed = self._site_clients.update(hosts, is_in_shared_range=shared_range.has_host())
        if not has_changed:
            return
        settings = self.responder.settings
        self._admission.clients.set_ranges(self._site_clients.expand(settings.clients, for_zones=True))
        self._limiter.set_exempt(self._site_clients.expand(settings.rate_exempt))
        if self.forwarding is not None:
            self.forwarding.set_clients(self._site_clients.expand(settings.forward_clients))

    def _awaits_tracker(self) -> bool:
        """Return whether the ports must stay closed until the container tracker has reported.

        After a restart, an address in the zone may belong to another container. The node process limits the wait.
        """
        own = None if self.feed.zone is None else self.feed.zone.hosts.own
        return own is not None and own.awaits_tracker and self.feed.connected

    def _start_listening(self) -> None:
        """Bind the UDP ports and accept on the inherited listeners. Do nothing if that is done or not yet due."""
        if self.udp or self._awaits_tracker():
            return
        self._follow_site_clients()
        syscalls.release_free_memory()  # of the imports and the first sync, while no query can be delayed

        batched = self.responder.settings.udp_batches
        tsig_handler = None if self.primary is None else self.primary.handler
        only_postponed = tsig_handler is None and self.forwarding is None
        handler = tsig_handler or self._deferred
        offered = self._sockets_of_predecessor()
        for host, port in self.options.listen:
            deferring = DeferringServer(handler, only_postponed=only_postponed)
            server = self._udp_server(host, deferring)
            udp = UdpSocket(self.loop, host, port, server, batched=batched, bound=offered.get((host, port)))
            deferring.sock = udp.sock
            self.udp.append(udp)
        if self._depositor is not None:
            self._depositor.deposit([udp.sock for udp in self.udp])

        for fd in self.options.tcp_fd:
            self.tcp.listen(fd)
        if self.encrypted is not None:
            self.encrypted.listen(self.tcp)

        self.feed.mark_bound()
        self._report_at = time.monotonic()  # the node process watches for silence from the first report
        logger.info("DNS worker is listening", extra={"synced": self.feed.synced})

    def _sockets_of_predecessor(self) -> dict[tuple[str, int], socket.socket]:
        """Return the UDP sockets that an earlier worker or daemon has left open, by host and port."""
        sockets = [socket.socket(fileno=fd) for fd in self.responder.settings.parked_fds]
        for sock in sockets:
            sock.setblocking(False)
        if self._depositor is not None:
            sockets += self._depositor.accept_offer()
        return {sock.getsockname()[:2]: sock for sock in sockets}

    def _udp_server(self, host: str, server: Server) -> Server:
        """Return the server for one UDP address.

        Only loopback clients reach a loopback address, so it needs no rate limiter if loopback is exempt.
        """
        settings = self.responder.settings
        server = AdmittingServer(server, self._admission)
        address = ipaddress.ip_address(host)
        exempt = map(ipaddress.ip_network, self._site_clients.expand(settings.rate_exempt))
        is_exempt = address.is_loopback and any(address in network for network in exempt)
        if settings.rate_limit and not is_exempt:
            server = RateLimitedServer(server, self.responder, self._limiter)
        if self._query_log is not None:
            server = LoggedServer(server, self._query_log)
        return server

    def _shut_down(self) -> None:
        """Respond to the queries already received, then close.

        Deferred queries get ``LINGER_S`` to finish. So do open connections, whose query may still be on its way.
        """
        self.tcp.stop_accepting()
        end = time.monotonic() + LINGER_S
        while (self._has_deferred() or len(self.tcp)) and time.monotonic() < end:
            self._run_once()

        if self.forwarding is not None:
            self.forwarding.close()
        if self.primary is not None:
            self.primary.close()
        if self._depositor is None or not self._depositor.is_kept():  # otherwise the successor serves their queues
            for sock in self.udp:
                sock.close()
        self.tcp.close()

    def _has_deferred(self) -> bool:
        is_forwarding = self.forwarding is not None and bool(self.forwarding.forwarder.waiting)
        return self._waiter.pending or bool(self.responder.waiting_queries) or is_forwarding

    def _samples(self) -> tuple[frames.Sample, ...]:
        """Return this worker's metrics. Counters are totals since the worker started."""
        responder = self.responder
        by_rcode = [
            frames.Sample("dns_responses_total", (("rcode", codes.RCODE_TEXT.get(rcode, str(rcode))),), count)
            for rcode, count in sorted(responder.responses_by_rcode().items())
        ]
        transfers, refused_signatures = (0, 0) if self.primary is None else self.primary.counts()
        unlabeled = {
            "dns_queries_total": responder.queries,
            "dns_cache_hits_total": responder.cache_hits + responder.lowercase_hits,
            "dns_dropped_total": responder.dropped,
            "dns_rate_slipped_total": self._limiter.slipped,
            "dns_rate_dropped_total": self._limiter.dropped,
            "dns_truncated_total": responder.truncated,
            "dns_errors_total": responder.errors + self.tcp.errors + sum(sock.errors for sock in self.udp),
            "dns_send_failures_total": sum(sock.lost for sock in self.udp),
            "dns_tcp_connections": len(self.tcp),
            "dns_tcp_refused_total": self.tcp.refused,
            "dns_transfers_total": transfers,
            "dns_signatures_refused_total": refused_signatures,
            "dns_stale": int(responder.stale),
            "dns_expired": int(responder.is_expired),
            "dns_revision": self.feed.revision,
            "dns_loop_lag_seconds": self._lag.seconds,
            "dns_log_dropped_lines_total": logs.queue.dropped,
        }
        forwarded = self.forwarding.samples() if self.forwarding is not None else ()
        encrypted = self.encrypted.samples() if self.encrypted is not None else ()
        return (
            *by_rcode,
            *self._admission.samples(),
            *forwarded,
            *encrypted,
            *(frames.Sample(name, (), value) for name, value in unlabeled.items()),
        )


def _cookies(secret_fd: int | None) -> Cookies | None:
    """Return the issuer of cookies, or ``None`` if its library is missing. Cookies are optional (RFC 7873)."""
    try:
        return Cookies(_cookie_secret(secret_fd))
    except ConfigError as error:
        logger.error("DNS cookies are disabled", extra={"error": error.detail})
        return None


def _cookie_secret(fd: int | None) -> bytes:
    """Read the cookie secret that the supervisor shares with all workers, or generate one if ``fd`` is ``None``."""
    if fd is None:
        return os.urandom(COOKIE_SECRET_BYTES)
    with os.fdopen(fd, "rb") as file:
        return os.pread(file.fileno(), COOKIE_SECRET_BYTES, 0)


def _parse_address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host.strip("[]"), int(port)


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Parse the command line. Exit with code 2 if it is invalid."""
    formatter = partial(argparse.HelpFormatter, width=120)  # measuring the terminal would import shutil, bz2 and lzma
    parser = argparse.ArgumentParser("discovery.dns.worker", description="A DNS worker.", formatter_class=formatter)
    parser.add_argument("--index", type=int, required=True, help="index of this worker, starting at 0")
    parser.add_argument("--feed", required=True, help="Unix socket of the node's feed")
    parser.add_argument(
        "--listen", type=_parse_address, action="append", required=True, help="UDP HOST:PORT (repeatable)"
    )
    parser.add_argument("--tcp-fd", type=int, action="append", default=[], help="inherited TCP listener (repeatable)")
    for protocol in ("tls", "https"):
        text = f"inherited listener for DNS over {protocol.upper()} (repeatable)"
        parser.add_argument(f"--{protocol}-fd", type=int, action="append", default=[], help=text)
    parser.add_argument("--zone", required=True, help="name of the zone, such as cluster.local")
    parser.add_argument("--settings", default="{}", help="JSON, see dns/zone/settings.py")
    parser.add_argument("--pulse", default="", help="FD:POSITION of the shared memory page for liveness timestamps")
    parser.add_argument(
        "--join",
        choices=("first", "synced"),
        default="first",
        help="when to bind the ports: after the first sync (first), or once as current as the other workers (synced)",
    )
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a worker until it is stopped."""
    process.die_with_parent(os.getppid())
    Worker(parse(arguments)).run()


if __name__ == "__main__":
    main()
