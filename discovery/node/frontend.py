"""The client-facing part of nodes and edges (read-only replicas): the HTTP API, its certificate and its resolver."""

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
EMPTY_ALLOWLIST: Final = Allowlist(())  # for an edge, which runs no checks
SHUTDOWN_TIMEOUT_S: Final = 1.0  # for requests that are still running after the drain
DRAIN_POLL_S: Final = 0.02


class Frontend:
    """The HTTP server of a node or an edge.

    Args:
        settings: the settings from the supervisor.
        registry: the registry to serve.

    Attributes:
        cert_reloader: holds the HTTPS certificate; ``None`` for plain HTTP.
        local_token: the token in the data directory; ``None`` if requests need no token.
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
        """Serve on the sockets inherited from the supervisor. The arguments are passed to :mod:`discovery.api.app`."""
        config = self._settings.config
        host = urlsplit(self._settings.http_url).hostname
        hosts = frozenset([host] if host else [])
        names = own_names(config.id, config.zone, config.dns.consul_zone)
        http = config.http
        api_settings = app.Settings(
            config.zone, hosts, http.anonymous, self.local_token, http.rate_limit, allowlist, redirect_target, names
        )
        self._server = app.make_app(self._registry, resolver=self._resolver, settings=api_settings, streams=streams)
        self._server.certificate = lambda: certificate_status(self.cert_reloader)
        listeners = [socket.socket(fileno=fd) for fd in self._settings.http_fds]
        self._runner = await app.serve(
            self._server, listeners, ssl_context=self.tls_context(), shutdown_timeout_s=SHUTDOWN_TIMEOUT_S
        )

    def tls_context(self) -> SSLContext | None:
        """Return the TLS context for listening sockets, or ``None`` for plain HTTP."""
        reloader = self.cert_reloader
        if reloader is None:
            return None
        requires_client_cert = bool(self._settings.config.http.client_ca)
        return tls.context(
            lambda: reloader.current.server if reloader.current else None, require_client_cert=requires_client_cert
        )

    def reload(self, settings: dict[str, Any], process: str) -> None:
        """Apply new DNS and log settings after SIGHUP. ``settings`` is empty if none changed."""
        if settings:
            dns = msgspec.convert(settings, DnsSettings)
            log.setup(dns.log_format, dns.log_level, process=process)
            self._resolver.set_settings(dns)
            logger.debug("applied the new DNS and log options")

    # Shutdown

    async def stop_accepting(self) -> None:
        """Stop accepting connections, disable keep-alive on open ones, and wake all blocking requests."""
        if self._runner is not None:
            for site in list(self._runner.sites):
                await site.stop()
        if self._server is not None:
            self._server.start_draining()
        self._registry.waiting.close()

    async def finish_requests(self) -> None:
        """Wait for requests in flight. aiohttp's own shutdown would discard the unread part of their bodies."""
        if self._runner is None or self._server is None:
            return
        for _ in range(round(DRAIN_TIMEOUT_S / DRAIN_POLL_S)):
            await asyncio.sleep(DRAIN_POLL_S)  # sleep first: a client that just got a response may send another request
            if not self._server.is_busy():
                break
        await self._runner.cleanup()


async def report_liveness(slot: liveness.LivenessSlot) -> None:
    """Report to the supervisor that the event loop is running.

    This stops during a graceful shutdown, which has its own deadline.
    """
    while True:
        slot.touch()
        await asyncio.sleep(liveness.INTERVAL_S)


def _create_local_token(config: Config) -> Token | None:
    """Create the node's local token, which gives this host's operators access even if all other tokens are lost."""
    if config.http.anonymous == "operate":
        return None
    try:
        return tokens.write_local_token(Path(config.data_dir), config.id)
    except OSError as error:
        logger.warning("cannot write this node's operator-token file; other API tokens still work: %s", error)
        return None


def _https_reloader(config: Config) -> CertReloader | None:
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
