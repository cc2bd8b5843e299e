"""Runs the TSIG handler and the notifier in the loop of a DNS worker."""

import math
import time
lazy from random import SystemRandom

from discovery.dns.server.deferred import DeferredHandler
from discovery.dns.server.feed_client import FeedClient
from discovery.dns.transport.loop import Loop
from discovery.dns.transport.tcp import TcpServer
from discovery.dns.zone.origin import Origin
from discovery.integrations.dns_primary.handler import KeyFiles, TsigHandler
lazy from discovery.integrations.dns_primary.notify import Notifier


class Primary:
    """A worker's zone transfers, dynamic updates and NOTIFY. It implements :class:`discovery.dns.worker.Primary`.

    Args:
        tcp: its signed messages are redirected to the handler.
        fallback: handles the other messages to which the responder returns no response.
        index: the worker's index.
    """

    def __init__(
        self, loop: Loop, origin: Origin, feed: FeedClient, tcp: TcpServer, fallback: DeferredHandler, index: int
    ) -> None:
        settings = origin.settings
        self._feed = feed
        self._key_files = KeyFiles(settings.tsig_keys)
        keys = self._key_files.keys

        self.handler: TsigHandler | None = None
        if settings.tsig_keys:
            self.handler = TsigHandler(
                fallback.responder,
                keys,
                origin.name,
                lambda: None if fallback.responder.is_expired else feed.zone,
                time.monotonic,
                time.time,
                fallback,
                feed.update,
                settings.update_keys,
            )
            tcp.defer = self.handler.handle_stream

        self._notifier: Notifier | None = None
        if settings.notify and index == 0:  # only one worker per node sends NOTIFY
            random = SystemRandom().getrandbits
            self._notifier = Notifier(loop, origin, settings.notify, keys, time.monotonic, time.time, random)

    def tick(self) -> float:
        """Send each NOTIFY that is due. Return the seconds until there is more to do."""
        wait_s = math.inf
        if self._notifier is not None and self._feed.zone is not None:
            wait_s = self._notifier.tick(self._feed.zone.serial)
        if self.handler is not None and self.handler.pending:
            return 0.0
        return wait_s

    def work(self) -> None:
        """Continue a zone transfer."""
        if self.handler is not None:
            self.handler.work()

    def reload(self) -> None:
        """Reload the key files that have changed."""
        if self.handler is not None and self._key_files.reload():
            self.handler.set_keys(self._key_files.keys)

    def counts(self) -> tuple[int, int]:
        """Return the numbers of transfers and of refused signatures."""
        if self.handler is None:
            return 0, 0
        return self.handler.transfers, self.handler.refused

    def close(self) -> None:
        """Close the sockets of NOTIFY."""
        if self._notifier is not None:
            self._notifier.close()
