"""What clients of a host see of a node, or of an edge: HTTP API with its certificate, answers as DNS gives them.

Both processes have a registry behind it, a hub for DNS workers beside it, and a supervisor above.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable
from pathlib import Path
from ssl import SSLContext
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from discovery import limits
from discovery.api import app
from discovery.api.http import tls
from discovery.api.http.server import Server
from discovery.api.request.context import Registry
from discovery.checks.allowlist import Allowlist
from discovery.config.schema import Config
from discovery.config.validation import advertised_host
from discovery.dns.lookup.resolver import Resolver
from discovery.dns.zone.settings import Settings as DnsSettings
from discovery.model import Token
from discovery.node.self_registration import own_names
from discovery.raft.status_report import certificate_status
from discovery.registry.metrics import XdsStats
from discovery.security import tokens
from discovery.security.cert_reloader import CertReloader
from discovery.security.server_tls import TlsFiles, load_https
from discovery.store import Store
from discovery.supervisor.launch import NodeSettings
from discovery.system import liveness, log

logger: Final = logging.getLogger(__name__)

DRAIN_TIMEOUT_S: Final = 5.0
EMPTY_ALLOWLIST: Final = Allowlist(())  # where nobody runs checks
SHUTDOWN_TIMEOUT_S: Final = 1.0  # for those that are not done then
DRAIN_POLL_S: Final = 0.02


class Frontend:
    """The HTTP half of a process.

    Args:
        settings: what the process was told.
        registry: what is served.

    Attributes:
        served: keeps the certificate that clients are shown; ``None``: HTTP is plain.
        own: the token of this host, ``None`` where nobody needs one.
    """

    def __init__(self, settings: NodeSettings, registry: Registry) -> None:
        self._settings = settings
        self._registry = registry
        self._resolver = _create_resolver(settings, registry)
        self._server: Server | None = None
        self._runner: web.ServerRunner | None = None
        self.cert_reloader = _https_reloader(settings.config)
        self.local_token = _create_local_token(settings.config)

    async def start(
        self,
        allowlist: Allowlist = EMPTY_ALLOWLIST,
        streams: XdsStats | None = None,
        redirect_target: Callable[[], str] | None = None,
    ) -> None:
        """Answer on the sockets of the supervisor; the arguments are those of the API (:mod:`discovery.api.app`)."""
        config = self._settings.config
        host = urlsplit(self._settings.http_url).hostname
        known = frozenset([host] if host else [])
        names = own_names(config.id, config.zone, config.dns.consul_zone)
        http = config.http
        told = app.Settings(
            config.zone, known, http.anonymous, self.local_token, http.rate_limit, allowlist, redirect_target, names
        )
        self._server = app.make_app(self._registry, resolver=self._resolver, settings=told, streams=streams)
        self._server.certificate = lambda: certificate_status(self.cert_reloader)
        listeners = [socket.socket(fileno=fd) for fd in self._settings.http_fds]
        self._runner = await app.serve(
            self._server, listeners, ssl_context=self.tls_context(), shutdown_timeout_s=SHUTDOWN_TIMEOUT_S
        )

    def tls_context(self) -> SSLContext | None:
        """For listening sockets; ``None``: plain."""
        served = self.cert_reloader
        if served is None:
            return None
        asks = bool(self._settings.config.http.client_ca)
        return tls.context(lambda: served.current.server if served.current else None, require_client_cert=asks)

    def reload(self, settings: dict[str, Any], process: str) -> None:
        """SIGHUP: what is told of DNS and log, if anything, holds from now on."""
        if settings:
            dns = msgspec.convert(settings, DnsSettings)
            log.setup(dns.log_format, dns.log_level, process=process)
            self._resolver.set_settings(dns)
            logger.debug("the new options of DNS and log hold here")

    # The end

    async def stop_accepting(self) -> None:
        """Take no new connections, say on the others that they end, and let go of all who wait for changes."""
        if self._runner is not None:
            for site in list(self._runner.sites):
                await site.stop()
        if self._server is not None:
            self._server.start_draining()
        self._registry.waiting.close()

    async def finish_requests(self) -> None:
        """Let requests under way end: aiohttp's own shutdown would drop what is still to come of their bodies."""
        if self._runner is None or self._server is None:
            return
        for _ in range(round(DRAIN_TIMEOUT_S / DRAIN_POLL_S)):
            await asyncio.sleep(DRAIN_POLL_S)  # also at first: who has just been answered may be about to ask again
            if not self._server.is_busy():
                break
        await self._runner.cleanup()


async def report_liveness(giver: liveness.LivenessSlot) -> None:
    """Tell the supervisor that this loop goes round; it ends with the drain, which has a deadline of its own."""
    while True:
        giver.touch()
        await asyncio.sleep(liveness.INTERVAL_S)


def _create_local_token(config: Config) -> Token | None:
    """The node's own token, by which people on this host get in whatever becomes of the others."""
    if config.http.anonymous == "operate":
        return None
    try:
        return tokens.write_local_token(Path(config.data_dir), config.id)
    except OSError as error:
        logger.warning("cannot write the token of this host: %s; those of the cluster work all the same", error)
        return None


def _https_reloader(config: Config) -> CertReloader | None:
    """Of the certificate that clients are shown."""
    http = config.http
    if not http.cert:
        return None
    return CertReloader(TlsFiles(http.cert, http.key, http.client_ca), advertised_host(config), load=load_https)


def _create_resolver(settings: NodeSettings, registry: Registry) -> Resolver:
    def source() -> Store | None:
        return registry.store if registry.store.history else None

    def stale() -> bool:
        return registry.staleness_ms() >= limits.STALE_AFTER_S * 1000

    return Resolver(settings.config.zone, msgspec.convert(settings.dns, DnsSettings), source, stale)
